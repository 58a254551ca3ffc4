//! Schedules that run every minute on the claims of running pods.

use anyhow::{Context, Result, ensure};
use basalt_crds::{Size, trim};
use basalt_e2e::pods::{BASALT, Pods, TestClaim, Writer, wait_until};
use serde_json::{Value, json};

use crate::side_by_side;
use crate::volumes::ready_snapshot;

/// Name of the schedule of snapshots, and of its claim.
const MINUTELY: &str = "minutely";

pub(super) fn snapshots_and_trims(pods: &Pods) -> Result<()> {
    side_by_side(pods, [snapshots_outlive_the_operator, a_trim_gives_space_back])
}

fn snapshots_outlive_the_operator(pods: &Pods) -> Result<()> {
    let claim = TestClaim::new(MINUTELY);
    let writer = Writer::start(pods, &claim, &["node-3"])?;
    every_minute(pods, &claim, json!({"task": "Snapshot", "retention": {"count": 2}}))?;
    let first = wait_until("a snapshot is asked for", || snapshots(pods)?.pop().context("there is none"))?;
    pods.kill_program("node-1", "basalt-operator")?;
    // The third run begins after these records were acknowledged.
    let records = writer.records()?;
    let kept = wait_until("the third run has replaced the first snapshot", || {
        let names = snapshots(pods)?;
        ensure!(!names.contains(&first), "{names:?}");
        Ok(names)
    })?;
    let status = pods.get(&format!("{BASALT}/schedules"), MINUTELY)?["status"].take();
    pods.kubectl(&["delete", "bsched", MINUTELY])?;
    ensure!(
        kept.len() == 2 && status["lastRun"]["number"] == 3 && status["volumes"] == 1,
        "{kept:?} {status}"
    );

    let restored = TestClaim { source: import(pods, &kept[1])?, records, ..TestClaim::new("from-schedule") };
    Writer::start(pods, &restored, &["node-2"])?.verify()?;
    pods.kubectl(&["delete", "volumesnapshot,volumesnapshotcontent", &kept[1], "--wait=false"])?;
    pods.kubectl(&["delete", "bsnap", &kept[0], &kept[1], "--wait=false"])?;
    writer.verify()
}

fn a_trim_gives_space_back(pods: &Pods) -> Result<()> {
    let claim = TestClaim { size_mib: 256, ..TestClaim::new("trimmed") };
    let pod = claim.hold(pods, "node-2")?;
    let sh = |script: &str| pods.kubectl(&["exec", &pod, "--", "sh", "-ec", script]);
    let await_used = |goal: &str, holds: fn(u64) -> bool| {
        wait_until(goal, || {
            let used: Size = serde_json::from_value(claim.volume(pods)?["status"]["used"].take())?;
            ensure!(holds(used.bytes()?), "it uses {used}");
            Ok(())
        })
    };
    let sum = sh("cd /data; head -c 1048576 /dev/urandom >kept; md5sum <kept")?;
    sh("dd if=/dev/urandom of=/data/large bs=1M count=128 conv=fsync")?;
    await_used("the volume is filled", |bytes| bytes >= 128 << 20)?;
    sh("rm /data/large; sync -f /data")?;
    every_minute(pods, &claim, json!({"task": "Trim"}))?;
    wait_until("the Schedule and the Volume show the trim", || {
        let status = pods.get(&format!("{BASALT}/schedules"), &claim.name)?["status"].take();
        ensure!(status["lastRun"]["succeeded"] == 1 && status["lastSuccessTime"].is_string(), "{status}");
        let report = claim.volume(pods)?["metadata"]["annotations"][trim::REPORT_ANNOTATION].to_string();
        ensure!(report.contains("Trimmed") && report.contains("node-2"), "{report}");
        Ok(())
    })?;
    pods.kubectl(&["delete", "bsched", &claim.name])?;
    await_used("the space is back", |bytes| bytes < 80 << 20)?;
    ensure!(sh("dd if=/data/kept bs=1M iflag=direct | md5sum")? == sum, "the trim has changed a file");
    Ok(())
}

/// Labels a claim, and applies a Schedule of the same name for that label.
fn every_minute(pods: &Pods, claim: &TestClaim, mut spec: Value) -> Result<()> {
    let name = &claim.name;
    pods.kubectl(&["label", "pvc", name, &format!("plan={name}")])?;
    spec["cron"] = json!("* * * * *");
    // The operator's image must know the zone.
    spec["timeZone"] = json!("Europe/Berlin");
    spec["selector"] = json!({"matchLabels": {"plan": name}});
    pods.apply(&[json!({"apiVersion": "basalt.storage/v1alpha1", "kind": "Schedule", "metadata": {"name": name}, "spec": spec})])
}

/// Returns the names of the schedule's snapshots, oldest first.
fn snapshots(pods: &Pods) -> Result<Vec<String>> {
    let all = pods.list(&format!("{BASALT}/snapshots"))?;
    let own =
        all.iter().map(|it| &it["metadata"]).filter(|it| it["labels"]["basalt.storage/schedule"] == MINUTELY);
    Ok(own.filter_map(|it| it["name"].as_str().map(str::to_owned)).collect())
}

/// Makes a VolumeSnapshot of a Snapshot, as docs/guide/schedules.md does. Returns a claim's `dataSource`.
fn import(pods: &Pods, name: &str) -> Result<Value> {
    let object = |kind: &str, spec: Value| json!({"apiVersion": "snapshot.storage.k8s.io/v1", "kind": kind, "metadata": {"name": name}, "spec": spec});
    let content = json!({
        "driver": "basalt.storage", "deletionPolicy": "Retain", "source": {"snapshotHandle": name},
        "volumeSnapshotRef": {"namespace": "tests", "name": name},
    });
    let snapshot = json!({"source": {"volumeSnapshotContentName": name}});
    pods.apply(&[object("VolumeSnapshotContent", content), object("VolumeSnapshot", snapshot)])?;
    ready_snapshot(pods, name)
}
