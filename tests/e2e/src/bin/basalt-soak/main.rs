//! Driver of `cargo xtask soak`: PostgreSQL under pgbench in a pod, through faults and then a calm, and the
//! checks at the end. docs/develop/pod-tests.md says what is judged.
#![allow(clippy::print_stdout, reason = "the soak prints its results")]

mod backups;
mod chart;
mod database;
mod faults;
mod level;
mod pools;
mod samples;
mod schedule;

use std::fs;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use basalt_clock::SeededRandom;
use basalt_e2e::pods::{Pods, wait_until};
use clap::Parser;
use serde_json::json;

use samples::Samples;
use schedule::Fault;

/// Flags of `up`. The trash is shortened as the schedules are, or it would grow for a day.
const UP_FLAGS: [&str; 3] =
    ["--no-example", "--set=daemon.backupFolder=/run/shared", "--set=trashRetention=1m"];

/// Runs the soak; `cargo xtask soak` prepares and starts this program.
#[derive(Parser)]
struct Arguments {
    #[arg(long)]
    minutes: u32,
    #[arg(long)]
    seed: u64,
    /// Folder with postgres.tar, which gets the cluster and the results
    folder: PathBuf,
}

fn main() -> Result<ExitCode> {
    let arguments = Arguments::parse();
    let state = arguments.folder.join("cluster");
    ensure!(
        !state.join("pods").exists(),
        "another soak has a cluster: run `cargo xtask down --wipe --state-dir {}`",
        state.display()
    );
    let results = arguments.folder.join(format!("run-{}", std::time::UNIX_EPOCH.elapsed()?.as_secs()));
    fs::create_dir(&results).with_context(|| format!("cannot make {}", results.display()))?;
    println!("seed {}", arguments.seed);
    let pods = Pods::up(&state, &UP_FLAGS)?;
    let mut soak = Soak {
        pods: &pods,
        results: &results,
        verdicts: Vec::new(),
        unjudged: Vec::new(),
        faults: Vec::new(),
    };
    if let Some(acknowledged) = soak.check("start", start(&pods, &arguments.folder)) {
        soak.run(&arguments, acknowledged);
    }
    soak.save_logs("end");
    println!("\nseed {}; the chart, the samples and the logs are in {}", arguments.seed, results.display());
    for text in &soak.unjudged {
        println!("not judged: {text}");
    }
    let (passed, failed): (Vec<_>, Vec<_>) = soak.verdicts.into_iter().partition(|verdict| verdict.1);
    for (name, _) in &failed {
        println!("FAILED: {name}");
    }
    println!("{} passed, {} failed, {} not judged", passed.len(), failed.len(), soak.unjudged.len());
    Ok(ExitCode::from(u8::from(!failed.is_empty())))
}

/// Run with its findings so far.
struct Soak<'a> {
    pods: &'a Pods,
    results: &'a Path,
    /// Checks by name, with true for those that passed.
    verdicts: Vec<(String, bool)>,
    unjudged: Vec<String>,
    /// Faults by name, each until the cluster was whole again.
    faults: Vec<(String, Range<f64>)>,
}

impl Soak<'_> {
    fn run(&mut self, arguments: &Arguments, acknowledged: usize) {
        let (pods, began, seconds) = (self.pods, now(), f64::from(arguments.minutes) * 60.0);
        let (samples, calm) = std::thread::scope(|scope| {
            let (running, stop) = std::sync::mpsc::channel();
            let sampler = scope.spawn(move || Samples::collect(pods, acknowledged, &stop));
            let is_whole = self.strike_all(arguments.seed, seconds);
            self.check("a backup from the time of the faults is kept", backups::keep_newest(pods));
            let calm = now();
            if is_whole {
                self.check("no process ends in the calm", stay_calm(pods, seconds / 3.0));
            }
            drop(running);
            (sampler.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)), calm..now())
        });
        self.check("the schedules keep their pace and retention", backups::stop(pods, &samples, &calm));
        self.check("PostgreSQL has logged no error", database::no_errors(pods));
        self.check("the load stops", database::stop(pods));
        self.check("the chart is drawn", self.draw(&samples, &(began..calm.end)));
        if let Some(level) = samples.check_level(calm.start, &mut self.unjudged).transpose() {
            self.check("memory, descriptors, series and objects are level", level);
        }
        let verified = database::acknowledged(pods)
            .and_then(|count| database::verify(pods, &database::claim().name, count));
        self.check("the volume has the database", verified);
        self.check("a scrub leaves no damage", faults::scrub(pods).map(|integrity| println!("{integrity}")));
        let mut ready = self.check("the backups are listed", backups::ready(pods)).unwrap_or_default();
        ready.retain(|(name, _)| samples.backed_up.contains_key(name));
        for (claim, backup) in [("newest", ready.pop()), ("oldest", ready.first().cloned())] {
            if let Some((name, id)) = backup {
                let restored = backups::restore(pods, &id, claim, samples.backed_up[&name]);
                self.check(&format!("the {claim} backup, {name}, has the database"), restored);
            } else {
                self.unjudged.push(format!("the {claim} backup, because too few are ready"));
            }
        }
        self.check("the backups explain the store's size", backups::check_store(pods));
        self.check("the live data explains the space", backups::check_space(pods));
    }

    /// Causes faults while there is time. Returns false if the cluster has not recovered from one.
    fn strike_all(&mut self, seed: u64, seconds: f64) -> bool {
        let (pods, began, mut left, mut is_whole) = (self.pods, now(), Fault::ALL.to_vec(), true);
        for (fault, seed) in schedule::faults(seed) {
            if !is_whole || !schedule::has_time(self.faults.len(), (now() - began) / seconds) {
                break;
            }
            let (mut random, struck) = (SeededRandom::new(seed), now());
            let node = faults::victim(pods, &mut random).unwrap_or_else(|_| "node-1".to_owned());
            let name = match fault {
                Fault::Grow | Fault::Upgrade => format!("{fault:?}"),
                _ => format!("{fault:?} {node}"),
            };
            let target = database::status(pods).unwrap_or_default()["targetNode"].to_string();
            println!(
                "[{struck:.0}] {name}, with the target on {target} and the pod on {:?}",
                database::node(pods).unwrap_or_default()
            );
            left.retain(|other| *other != fault);
            match self.check(&name, faults::strike(pods, fault, &node, &mut random)) {
                Some(true) => {}
                Some(false) => self.unjudged.push(format!("{name} at {struck:.0} s, which nothing noticed")),
                None => {
                    self.check("the fault is undone", faults::undo(pods, &node));
                }
            }
            is_whole = self.check(&format!("recovery from {name}"), faults::settle(pods)).is_some();
            self.faults.push((name, struck..now()));
        }
        self.unjudged.extend(left.iter().map(|fault| format!("{fault:?}, which was not reached")));
        is_whole
    }

    /// Prints the pauses, and writes the chart and the samples.
    fn draw(&self, samples: &Samples, run: &Range<f64>) -> Result<()> {
        let commits = database::commits(self.pods)?;
        for (name, period) in &self.faults {
            let (pause, length) = (chart::longest_pause(&commits, period), period.end - period.start);
            println!("{name:<20} longest pause {pause:>5.1} s, whole after {length:>3.0} s");
        }
        fs::write(self.results.join("soak.svg"), chart::draw(run, &commits, &samples.space, &self.faults))?;
        let all = json!({"gauges": samples.gauges, "space": samples.space});
        Ok(fs::write(self.results.join("samples.json"), all.to_string())?)
    }

    /// Records a verdict. A failure prints its cause and saves the cluster's state, and the run goes on.
    fn check<T>(&mut self, name: &str, outcome: Result<T>) -> Option<T> {
        self.verdicts.push((name.to_owned(), outcome.is_ok()));
        match &outcome {
            Ok(_) => println!("[{:.0}] ok: {name}", now()),
            Err(error) => {
                println!("[{:.0}] FAILED: {name}: {error:#}", now());
                self.save_logs(&format!("failure-{:.0}", now()));
            }
        }
        outcome.ok()
    }

    /// Saves objects and logs in a folder of the results. An upgrade removes the logs of the old pods.
    fn save_logs(&self, name: &str) {
        let (pods, folder) = (self.pods, self.results.join(name));
        let reports = [
            pods.basalt(&["status"]),
            pods.basalt(&["volumes"]),
            pods.basalt(&["snapshots"]),
            Ok(pods.diagnosis()),
            pods.kubectl(&["events", "--all-namespaces"]),
            pods.kubectl(&["get", "bsc,bsn,bv,bsnap,bbk,bbt,bsched,pvc,pods", "--output=yaml"]),
        ];
        let text = reports.map(|report| report.unwrap_or_else(|error| format!("{error:#}"))).join("\n");
        let mut copy = Command::new("cp");
        copy.args(["--recursive", "--parents", "logs", "shared/soak"])
            .args(basalt_kube::Nodes::NAMES.map(|node| format!("{node}/log/pods")))
            .arg(&folder)
            .current_dir(pods.nodes().shared().join(".."));
        let written = fs::create_dir_all(&folder).and_then(|()| fs::write(folder.join("cluster.txt"), text));
        match written.and_then(|()| copy.status()) {
            Ok(_) => println!("objects and logs are in {}", folder.display()),
            Err(error) => eprintln!("cannot write to {}: {error}", folder.display()),
        }
    }
}

/// Applies the production values, and starts the load and the schedules. Returns the number of transactions
/// before the schedules.
fn start(pods: &Pods, folder: &Path) -> Result<usize> {
    // Stand-ins for the definitions of the Prometheus operator, which those values need.
    pods.apply(&["ServiceMonitor", "PrometheusRule"].map(|kind| {
        let (group, plural) = ("monitoring.coreos.com", format!("{}s", kind.to_lowercase()));
        let schema = json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true});
        json!({
            "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
            "metadata": {"name": format!("{plural}.{group}")},
            "spec": {
                "group": group, "scope": "Namespaced", "names": {"kind": kind, "plural": plural},
                "versions": [
                    {"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": schema}},
                ],
            },
        })
    }))?;
    wait_until("the definitions are served", || pods.kubectl(&["get", "servicemonitors,prometheusrules"]))?;
    change_release(pods, "--values=deploy/helm/basalt/values-production.yaml")?;
    // XFS grows without CAP_SYS_RESOURCE, which the nodes may lack.
    pods.apply(&[json!({
        "apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": {"name": "soak"},
        "provisioner": "basalt.storage", "allowVolumeExpansion": true,
        "parameters": {"attach": "fuse", "encrypted": "true", "csi.storage.k8s.io/fstype": "xfs"},
    })])?;
    database::start(pods, &folder.join("postgres.tar"))?;
    let acknowledged = database::acknowledged(pods)?;
    backups::start(pods)?;
    faults::settle(pods)?;
    Ok(acknowledged)
}

/// Lets the load run without faults. A restart would hide a leak, so no process with metrics may end.
fn stay_calm(pods: &Pods, seconds: f64) -> Result<()> {
    println!("[{:.0}] calm for {seconds:.0} s", now());
    let before = samples::processes(pods, " series");
    basalt_wait::pause("the time in which leaks show", Duration::from_secs_f64(seconds));
    let ended = &before - &samples::processes(pods, " descriptors");
    ensure!(ended.is_empty(), "{ended:?} have ended");
    database::until_committing(pods)
}

fn change_release(pods: &Pods, flag: &str) -> Result<()> {
    pods.helm(&["upgrade", "basalt", "deploy/helm/basalt", "--reset-then-reuse-values", flag]).map(drop)
}

/// Returns the machine's uptime in seconds, which is also the clock of the ledger.
fn now() -> f64 {
    let text = fs::read_to_string("/proc/uptime").unwrap_or_default();
    text.split(' ').next().and_then(|word| word.parse().ok()).expect("/proc/uptime begins with a number")
}
