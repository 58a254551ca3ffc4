//! Backups that outlive their cluster.

use std::fs;

use anyhow::{Result, ensure};
use basalt_e2e::pods::{Pods, STATE_ENV, TestClaim, Writer};
use serde_json::json;

/// Flags of `up` that give the daemons the folder which the nodes share.
pub(super) const UP_FLAGS: &[&str] = &["--set=daemon.backupFolder=/run/shared", "--no-example"];

const CLAIM: &str = concat!("tests", "/saved");

/// A claim is backed up while its pod writes. The cluster is wiped, and a pod in a new one finds the records.
pub(super) fn outlive_their_cluster(pods: &Pods) -> Result<()> {
    ensure!(std::env::var_os(STATE_ENV).is_none(), "this scenario wipes its cluster: unset {STATE_ENV}");
    let target = [json!({
        "apiVersion": "basalt.storage/v1alpha1", "kind": "BackupTarget", "metadata": {"name": "folder"},
        "spec": {"url": "file:///run/shared/backups"},
    })];
    let folder = |pods: &Pods| pods.nodes().shared().join("backups");
    fs::create_dir(folder(pods))?;
    pods.apply(&target)?;
    let claim = TestClaim { class: "replicated", ..TestClaim::new("saved") };
    let writer = Writer::start(pods, &claim, &["node-2"])?;
    let back_up = || pods.basalt(&["backup", "create", CLAIM, "--wait", "--timeout=5m"]);
    back_up()?;
    writer.verify()?;
    let records = writer.records()?;
    back_up()?;
    let restore_share = crate::shares::back_up(pods)?;

    let dir = tempfile::tempdir()?;
    let kept = dir.path().join("kept");
    fs::rename(folder(pods), &kept)?;
    pods.xtask(&["down", "--wipe"])?;
    let new = Pods::up(&dir.path().join("cluster"), UP_FLAGS)?;
    fs::rename(kept, folder(&new))?;
    new.apply(&target)?;
    restore(&new, &TestClaim { records, ..claim })
        .and_then(|()| restore_share(&new))
        .inspect_err(|_| eprintln!("{}", new.diagnosis()))
}

fn restore(pods: &Pods, claim: &TestClaim) -> Result<()> {
    let listed = pods.basalt(&["backup", "list"])?;
    ensure!(listed.matches(CLAIM).count() == 2, "{listed}");
    // The pod is created at once, and must wait for its data.
    pods.basalt(&["backup", "restore", CLAIM, "--claim", CLAIM, "--class=replicated"])?;
    Writer::start(pods, claim, &["node-3"])?.verify()
}
