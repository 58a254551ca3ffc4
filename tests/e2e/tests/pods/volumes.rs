//! Expansion, snapshots, clones and shared volumes.

use anyhow::{Result, ensure};
use basalt_e2e::pods::{Pods, TESTS, TestClaim, Writer, wait_until};
use serde_json::{Value, json};

use crate::side_by_side;

const SNAPSHOTS: &str = "/apis/snapshot.storage.k8s.io/v1/namespaces/tests/volumesnapshots";

/// Waits until a VolumeSnapshot is ready, and returns it as the source of a claim.
pub(super) fn ready_snapshot(pods: &Pods, name: &str) -> Result<Value> {
    wait_until("the snapshot is ready", || {
        let status = &pods.get(SNAPSHOTS, name)?["status"];
        ensure!(status["readyToUse"] == true, "{status}");
        Ok(json!({"apiGroup": "snapshot.storage.k8s.io", "kind": "VolumeSnapshot", "name": name}))
    })
}

pub(super) fn under_load(pods: &Pods) -> Result<()> {
    side_by_side(pods, [xfs_grows_and_is_cloned, snapshot_is_restored, raw_block_is_shared_and_grows])
}

pub(super) fn fifty_claims(pods: &Pods) -> Result<()> {
    let names = pods.bind_claims(50)?;
    let args = ["delete", "--wait=false", "pvc"].into_iter().chain(names.iter().map(String::as_str));
    pods.kubectl(&args.collect::<Vec<_>>()).map(drop)
}

pub(super) fn read_only_many(pods: &Pods) -> Result<()> {
    let writer = Writer::start(pods, &TestClaim::new("master"), &["node-2"])?;
    writer.stop()?;
    let shared = TestClaim {
        access: "ReadOnlyMany",
        source: clone_of("master"),
        records: writer.records()?,
        ..TestClaim::new("readers")
    };
    shared.open_ledger(pods)?;
    for reader in [shared.hold(pods, "node-2")?, shared.hold(pods, "node-3")?] {
        shared.check(pods, &reader)?;
        let written = pods.kubectl(&["exec", &reader, "--", "touch", "/data/new"]);
        ensure!(format!("{written:?}").contains("Read-only file system"), "{written:?}");
    }
    Ok(())
}

/// The clone is mounted beside its source, whose UUID it has.
fn xfs_grows_and_is_cloned(pods: &Pods) -> Result<()> {
    let claim = TestClaim { class: "xfs", size_mib: 320, ..TestClaim::new("xfs") };
    let writer = Writer::start(pods, &claim, &["node-2"])?;
    let grown = TestClaim { size_mib: 640, ..claim };
    grow(pods, &grown)?;
    ensure!(file_system_mib(pods, &writer)? > 512);
    let clone =
        TestClaim { name: "clone".to_owned(), source: clone_of("xfs"), records: writer.records()?, ..grown };
    Writer::start(pods, &clone, &["node-2"])?.verify()?;
    writer.verify()
}

/// The restored volume is thick and larger, and outlives its snapshot.
fn snapshot_is_restored(pods: &Pods) -> Result<()> {
    let writer = Writer::start(pods, &TestClaim::new("origin"), &["node-3"])?;
    writer.verify()?;
    let records = writer.records()?;
    pods.apply(&[json!({
        "apiVersion": "snapshot.storage.k8s.io/v1", "kind": "VolumeSnapshot", "metadata": {"name": "origin"},
        "spec": {"volumeSnapshotClassName": "basalt", "source": {"persistentVolumeClaimName": "origin"}},
    })])?;
    let source = ready_snapshot(pods, "origin")?;
    let claim = TestClaim { class: "thick", size_mib: 256, source, records, ..TestClaim::new("restored") };
    let restored = Writer::start(pods, &claim, &["node-2"])?;
    ensure!(file_system_mib(pods, &restored)? > 192);
    pods.kubectl(&["delete", "volumesnapshot/origin", "--wait=false"])?;
    wait_until("the snapshot is gone", || {
        ensure!(pods.list(SNAPSHOTS)?.iter().all(|snapshot| snapshot["metadata"]["name"] != "origin"));
        Ok(())
    })?;
    restored.verify()?;
    writer.verify()
}

/// Two nodes have the device at once, as in the live migration of a virtual machine.
fn raw_block_is_shared_and_grows(pods: &Pods) -> Result<()> {
    let claim = TestClaim { block: true, access: "ReadWriteMany", ..TestClaim::new("block") };
    let writer = Writer::start(pods, &claim, &["node-3"])?;
    let second = claim.hold(pods, "node-2")?;
    claim.check(pods, &second)?;
    grow(pods, &TestClaim { size_mib: 256, ..claim })?;
    for pod in [writer.pod(), second] {
        wait_until(&format!("{pod} sees the new size"), || {
            let bytes = pods.kubectl(&["exec", &pod, "--", "blockdev", "--getsize64", "/dev/data"])?;
            ensure!(bytes.trim().parse::<u64>()? == 256 << 20);
            Ok(())
        })?;
    }
    writer.verify()
}

pub(super) fn clone_of(claim: &str) -> Value {
    json!({"kind": "PersistentVolumeClaim", "name": claim})
}

/// Applies a claim's new size, and waits until its status has it.
pub(super) fn grow(pods: &Pods, claim: &TestClaim) -> Result<()> {
    pods.apply(&[claim.manifest()])?;
    wait_until(&format!("claim {} has grown", claim.name), || {
        let status = &pods.get(&format!("{TESTS}/persistentvolumeclaims"), &claim.name)?["status"];
        ensure!(status["capacity"]["storage"] == format!("{}Mi", claim.size_mib), "{status}");
        Ok(())
    })
}

fn file_system_mib(pods: &Pods, writer: &Writer<'_>) -> Result<u64> {
    let script = "echo $(($(stat -f -c '%b * %S' /data) >> 20))";
    let size =
        wait_until("the pod answers", || pods.kubectl(&["exec", &writer.pod(), "--", "sh", "-c", script]))?;
    Ok(size.trim().parse()?)
}
