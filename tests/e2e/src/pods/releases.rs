//! Upgrades from the earlier releases to this tree, and a rollback, while pods write.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use basalt_model::FeatureLevel;
use basalt_wait::pause;
use serde_json::Value;

use super::{BASALT, Pods, TestClaim, Writer, wait_until};

/// Flags of [`Pods::up`] for the cluster that [`round_trip`] needs.
pub const UP_FLAGS: [&str; 2] = ["--previous-release", "--no-example"];
/// Flags of [`Pods::up`] for the cluster that [`from_first`] needs.
pub const FIRST_UP_FLAGS: [&str; 2] = ["--previous-release=0.1.0", "--no-example"];

/// Versions and feature levels of the commits that `cargo xtask previous-release` builds.
const FIRST: (&str, u32) = ("0.1.0", 9);
const SECOND: (&str, u32) = ("0.2.0", 19);
const PREVIOUS: (&str, u32) = ("0.3.0", 20);
const CURRENT: (&str, u32) = (VERSION, FeatureLevel::SUPPORTED.0);
const VERSION: &str = env!("CARGO_PKG_VERSION");
const UPGRADE: [&str; 4] = ["upgrade", "basalt", "deploy/helm/basalt", "--reset-then-reuse-values"];
/// Time in which all pods must have been restarted, one after the other.
const ROLLOUT_DEADLINE: Duration = Duration::from_secs(600);

/// Longest times without an acknowledged write during one rollout.
#[derive(Debug)]
pub struct Pauses {
    /// The rollout, in words.
    pub rollout: &'static str,
    /// Pause of the volume with one replica.
    pub single: Duration,
    /// Pause of the volume with three.
    pub replicated: Duration,
}

/// Upgrades at the old feature level, rolls back, and upgrades to the highest level. No I/O may fail, and
/// each release must read what the other has written.
pub fn round_trip(pods: &Pods) -> Result<[Pauses; 3]> {
    let workload = Workload::start(pods, PREVIOUS)?;
    let (_, level) = PREVIOUS;
    let hold = format!("--set=featureLevel={level}");
    let trial = workload.roll_out(
        "upgrade at the old level",
        &[&UPGRADE[..], &[&hold]].concat(),
        (VERSION, level),
    )?;
    let from_trial = start(pods, "trial", "anywhere", "node-3")?;

    let back = workload.roll_out("rollback", &["rollback", "basalt"], PREVIOUS)?;
    from_trial.verify()?;
    let from_rollback = start(pods, "back", "anywhere", "node-3")?;

    let last = workload.roll_out("upgrade that raises the level", &UPGRADE, CURRENT)?;
    from_trial.verify()?;
    from_rollback.verify()?;
    // Each volume keeps the default count of the release that has made it.
    for (name, count) in [("trial", 3), ("back", 1)] {
        let volume = TestClaim::new(name).volume(pods)?;
        ensure!(
            volume["spec"]["replicas"] == count && volume["status"]["desiredReplicas"] == count,
            "{volume}"
        );
    }
    workload.attach_again()?;
    Ok([trial, back, last])
}

/// Upgrades the first release through each later one to this tree. No I/O may fail, and the first release's
/// volumes must take checksums.
pub fn from_first(pods: &Pods) -> Result<()> {
    let workload = Workload::start(pods, FIRST)?;
    for release in [SECOND, PREVIOUS] {
        let note = pods.state.dir.join(format!("pods/source-{}", release.0));
        let source =
            std::fs::read_to_string(&note).with_context(|| format!("cannot read {}", note.display()))?;
        let chart = format!("{source}/deploy/helm/basalt");
        let upgrade = ["upgrade", "basalt", &chart, "--reset-then-reuse-values"];
        workload.roll_out("upgrade to the next release", &upgrade, release)?;
    }
    workload.roll_out("upgrade to this tree", &UPGRADE, CURRENT)?;
    for (name, writer) in ["single", "mirrored"].into_iter().zip(&workload.writers) {
        add_checksums(pods, &TestClaim::new(name))?;
        writer.verify()?;
    }
    workload.attach_again()
}

/// Pods that write throughout, to a volume with one replica and to one with three.
struct Workload<'a> {
    pods: &'a Pods,
    writers: [Writer<'a>; 2],
}

impl<'a> Workload<'a> {
    fn start(pods: &'a Pods, (version, level): (&str, u32)) -> Result<Self> {
        until_release(pods, version, level)?;
        let writers =
            [start(pods, "single", "single", "node-2")?, start(pods, "mirrored", "replicated", "node-2")?];
        Ok(Self { pods, writers })
    }

    /// Runs Helm, waits for a version and level, and verifies the data.
    fn roll_out(
        &self,
        rollout: &'static str,
        helm: &[&str],
        (version, level): (&str, u32),
    ) -> Result<Pauses> {
        eprintln!("{rollout}");
        let [single, replicated] = longest_pauses(self.writers.each_ref(), || {
            self.pods.helm(helm)?;
            until_release(self.pods, version, level)?;
            self.writers.iter().try_for_each(|writer| writer.next_record(&["node-2"]).map(drop))
        })?;
        eprintln!("longest pauses: {single:.2?} with one replica, {replicated:.2?} with three");
        self.writers.iter().try_for_each(Writer::verify)?;
        Ok(Pauses { rollout, single, replicated })
    }

    /// Lets the new driver detach and attach what the old one has attached, through the old initiator.
    fn attach_again(self) -> Result<()> {
        for writer in self.writers {
            writer.stop()?;
            writer.resume()?;
        }
        Ok(())
    }
}

/// Asks for checksums on a volume of the first release, and waits until all its blocks have one.
fn add_checksums(pods: &Pods, claim: &TestClaim) -> Result<()> {
    let volume = claim.volume(pods)?;
    ensure!(volume["status"]["integrity"].is_null(), "the upgrade has added checksums: {volume}");
    let name = volume["metadata"]["name"].as_str().context("no name")?;
    pods.kubectl(&["patch", "bv", name, "--type=merge", r#"--patch={"spec":{"checksums":true}}"#])?;
    wait_until("all blocks have checksums", || {
        let integrity = &claim.volume(pods)?["status"]["integrity"];
        let is_verified = integrity["state"] == "Verified";
        ensure!(is_verified && integrity["foundBlocks"] == 0, "{integrity}");
        Ok(())
    })
}

/// Starts a writer whose volume lasts for an hour, and waits until all its replicas are in sync.
fn start<'a>(pods: &'a Pods, name: &str, class: &'static str, node: &str) -> Result<Writer<'a>> {
    let claim = TestClaim { class, size_mib: 512, ..TestClaim::new(name) };
    let writer = Writer::start(pods, &claim, &[node])?;
    wait_until("the volume is online", || {
        let status = &claim.volume(pods)?["status"];
        ensure!(
            status["phase"] == "Online" && (class != "replicated" || status["inSync"] == "3/3"),
            "{status}"
        );
        Ok(())
    })?;
    Ok(writer)
}

/// Waits until all pods but the initiators run a version, and all volumes are whole.
fn until_release(pods: &Pods, version: &str, level: u32) -> Result<()> {
    let goal = format!("the cluster is ready with version {version} at level {level}");
    Ok(basalt_wait::until(&goal, ROLLOUT_DEADLINE, || {
        let status = &pods.get(&format!("{BASALT}/storageclusters"), "basalt")?["status"];
        let is_done =
            status["phase"] == "Ready" && status["version"] == version && status["featureLevel"] == level;
        ensure!(is_done, "{status}");
        // The operator of 0.3.0 would not delete the pod of a firewall's test that a rollback interrupts.
        let mut conditions = status["conditions"].as_array().into_iter().flatten();
        let is_tested = conditions.any(|it| it["type"] == "StorageIsolated" && it["status"] == "True");
        ensure!(is_tested || version != VERSION, "{status}");
        for pod in pods.list("/api/v1/namespaces/basalt/pods")? {
            let (metadata, image) = (&pod["metadata"], &pod["spec"]["containers"][0]["image"]);
            let is_kept = metadata["labels"]["app.kubernetes.io/component"] == "initiator";
            ensure!(
                is_kept || image.as_str().is_some_and(|image| image.ends_with(version)),
                "{}: {image}",
                metadata["name"]
            );
        }
        let is_whole = |volume: &Value| volume["status"]["phase"] == "Online";
        let volumes = pods.list(&format!("{BASALT}/volumes"))?;
        ensure!(volumes.iter().all(is_whole), "{volumes:?}");
        Ok(())
    })?)
}

/// Returns each writer's longest time without an acknowledged write while `work` runs.
fn longest_pauses(
    writers: [&Writer<'_>; 2],
    work: impl FnOnce() -> Result<()> + Send,
) -> Result<[Duration; 2]> {
    std::thread::scope(|scope| {
        let (work, mut longest) = (scope.spawn(work), [Duration::ZERO; 2]);
        while !work.is_finished() {
            for (longest, writer) in longest.iter_mut().zip(writers) {
                *longest = writer.silence()?.max(*longest);
            }
            pause("the pace of the samples", Duration::from_millis(20));
        }
        work.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
        Ok(longest)
    })
}
