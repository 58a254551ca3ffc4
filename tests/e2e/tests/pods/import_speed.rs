//! Speed of `kubectl basalt import` beside that of `qemu-img`. The figures are printed, and never judged.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow};
use basalt_e2e::pods::{Pods, TestClaim, wait_until};
use serde_json::json;

use crate::moving::Plugin;

const SIZE_MIB: u64 = 512;
/// Time between two samples of CPU time. A process that ends loses what it has used since the last one.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(200);
/// Name, environment and flags of each import.
const WAYS: [(&str, &str, &str); 3] = [
    ("direct", "", "--direct"),
    ("websocket", "", ""),
    ("spdy", "KUBECTL_REMOTE_COMMAND_WEBSOCKETS=false", ""),
];

/// Writes one image of random data to new volumes of one class, from one node.
pub(super) fn measured(pods: &Pods) -> Result<()> {
    let home = tempfile::tempdir()?;
    let plugin = Plugin { pods, home: home.path() };
    plugin.shell(&format!("head -c {SIZE_MIB}M /dev/urandom >raw; sync raw"))?;
    timed("start of a pod", || start_baseline(pods, home.path()))?;
    let in_pod = |script: &str| {
        timed(script, || pods.kubectl(&["exec", "baseline", "--", "sh", "-ec", script])).map(|it| it.0)
    };
    let convert = in_pod("qemu-img convert -n -W -t none --target-is-zero -f raw /source/raw /dev/data")?;
    let compare = in_pod("qemu-img compare -T none -f raw -F raw /source/raw /dev/data")?;
    for (way, variables, flags) in WAYS {
        let line = format!(
            "{variables} kubectl-basalt import raw --claim=$NAMESPACE/{way} --class=ext4 --node=node-2 \
             {flags} 2>said || {{ cat said >&2; exit 1; }}; cat said"
        );
        let (whole, said) = timed(way, || plugin.shell(&line))?;
        let seconds = |words: &str| -> Result<f64> {
            let number = said.split_once(words).and_then(|it| it.1.split(' ').next());
            Ok(number.with_context(|| format!("no time in {said}"))?.parse()?)
        };
        let (copying, comparing) = (seconds("copying took ")?, seconds("and comparing ")?);
        eprintln!(
            "{way}: copy {copying:.1} s, comparison {comparing:.1} s, rest {:.1} s; speed to convert: \
             copy {:.2}, whole command {:.2}; copy and comparison to convert and compare: {:.2}",
            whole - copying - comparing,
            convert / copying,
            convert / whole,
            (convert + compare) / (copying + comparing),
        );
    }
    Ok(())
}

/// Starts a pod like the worker, which reads the image from `folder` itself.
fn start_baseline(pods: &Pods, folder: &Path) -> Result<String> {
    let name = "-o=jsonpath={.spec.image.repository}/basalt-transfer:{.spec.image.tag}";
    let image = pods.kubectl(&["get", "bsc/basalt", name])?;
    let claim = TestClaim { block: true, size_mib: SIZE_MIB, ..TestClaim::new("baseline") };
    let container = json!({
        "name": "tools", "image": image.trim(), "imagePullPolicy": "Never", "command": ["sleep", "infinity"],
        "volumeMounts": [{"name": "source", "mountPath": "/source", "readOnly": true}],
        "volumeDevices": [{"name": "data", "devicePath": "/dev/data"}],
    });
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "baseline"}, "spec": {
        "nodeSelector": {"kubernetes.io/hostname": "node-2"}, "terminationGracePeriodSeconds": 1,
        "automountServiceAccountToken": false, "containers": [container],
        "volumes": [
            {"name": "source", "hostPath": {"path": folder, "type": "Directory"}},
            {"name": "data", "persistentVolumeClaim": {"claimName": "baseline"}},
        ],
    }});
    pods.apply(&[claim.manifest(), pod])?;
    wait_until("the pod runs", || pods.kubectl(&["wait", "pod/baseline", "--for=condition=Ready"]))
}

/// Returns the seconds and the output of some work, and prints the CPU time of the busiest programs.
fn timed(title: &str, work: impl FnOnce() -> Result<String>) -> Result<(f64, String)> {
    let (running, ended) = mpsc::sync_channel::<()>(0);
    let before = cpu_seconds();
    let sampler = std::thread::spawn(move || {
        let mut latest = BTreeMap::new();
        loop {
            let goes_on = ended.recv_timeout(SAMPLE_INTERVAL) == Err(RecvTimeoutError::Timeout);
            latest.extend(cpu_seconds());
            if !goes_on {
                break latest;
            }
        }
    });
    let began = Instant::now();
    let output = work()?;
    let seconds = began.elapsed().as_secs_f64();
    drop(running);
    let mut programs = BTreeMap::<String, f64>::new();
    for (id, (name, used)) in sampler.join().map_err(|_| anyhow!("the sampler panicked"))? {
        *programs.entry(name).or_default() += used - before.get(&id).map_or(0.0, |it| it.1);
    }
    let mut programs = Vec::from_iter(programs);
    programs.sort_by(|a, b| b.1.total_cmp(&a.1));
    let busiest = Vec::from_iter(programs.iter().take(14).map(|(name, used)| format!("{name} {used:.1}")));
    eprintln!("{title}: {seconds:.1} s; CPU seconds: {}", busiest.join(", "));
    Ok((seconds, output))
}

/// Returns the name and CPU time of each process. Fields 14 and 15 of `proc_pid_stat(5)` count hundredths.
fn cpu_seconds() -> BTreeMap<u32, (String, f64)> {
    let read = |entry: std::fs::DirEntry| {
        let id: u32 = entry.file_name().to_str()?.parse().ok()?;
        let stat = std::fs::read_to_string(entry.path().join("stat")).ok()?;
        let (name, fields) = stat.split_once('(')?.1.rsplit_once(") ")?;
        let ticks: f64 = fields.split(' ').skip(11).take(2).filter_map(|it| it.parse::<f64>().ok()).sum();
        Some((id, (name.split('/').next()?.to_owned(), ticks / 100.0)))
    };
    std::fs::read_dir("/proc").into_iter().flatten().flatten().filter_map(read).collect()
}
