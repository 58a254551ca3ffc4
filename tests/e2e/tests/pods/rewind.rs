//! A namespace goes back to a snapshot, with Kubernetes' own controllers.

use anyhow::{Result, ensure};
use basalt_e2e::pods::{Pods, TestClaim};
use serde_json::json;

use crate::volumes::ready_snapshot;

pub(super) fn to_a_snapshot_and_back(pods: &Pods) -> Result<()> {
    let claim = TestClaim::new("orders");
    let run = |script: &str| pods.kubectl(&["exec", &claim.hold(pods, "node-2")?, "--", "sh", "-c", script]);
    let stop = || pods.kubectl(&["delete", "pod", "orders-on-node-2"]);
    let restore = |flag| pods.basalt(&["backup", "restore-claims", "tests", "--only=orders", "--yes", flag]);
    run("echo good >/data/note")?;
    pods.apply(&[json!({
        "apiVersion": "snapshot.storage.k8s.io/v1", "kind": "VolumeSnapshot", "metadata": {"name": "good"},
        "spec": {"volumeSnapshotClassName": "basalt", "source": {"persistentVolumeClaimName": "orders"}},
    })])?;
    ready_snapshot(pods, "good")?;
    run("echo damaged >/data/note")?;
    let refusal = restore("--before=now");
    ensure!(format!("{refusal:?}").contains("nothing was changed"), "{refusal:?}");

    for (flag, note) in [("--before=now", "good"), ("--undo", "damaged")] {
        stop()?;
        eprintln!("{}", restore(flag)?);
        let found = run("cat /data/note")?;
        ensure!(found.trim() == note, "after {flag} the note is {found}");
    }
    restore("--discard").map(drop)
}
