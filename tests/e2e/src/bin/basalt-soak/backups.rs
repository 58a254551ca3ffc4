//! Schedules of snapshots and backups, restores, and the space that is left without them.

use std::fs;
use std::ops::Range;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use basalt_e2e::pods::{BASALT, Pods, wait_until};
use serde_json::{Value, json};

use crate::database;
use crate::samples::Samples;

const RETENTION: usize = 2;
const SCHEDULE_LABEL: &str = "basalt.storage/schedule";
/// Names of the schedules, which are also the plurals of their objects, and their tasks.
const SCHEDULES: [(&str, &str); 2] = [("snapshots", "Snapshot"), ("backups", "Backup")];
/// Space that a pool may use beyond the live data, for chunks that are only partly free.
const SLACK_MIB: u64 = 32;

/// Creates the target, and schedules for each minute.
pub(crate) fn start(pods: &Pods) -> Result<()> {
    fs::create_dir(pods.nodes().shared().join("backups"))?;
    let key = format!("--from-literal=key={}", "0123456789abcdef".repeat(4));
    pods.kubectl(&["create", "secret", "generic", "backup-key", "--namespace=basalt", &key])?;
    let apply = |kind: &str, name: &str, spec: Value| {
        pods.apply(&[json!({
            "apiVersion": "basalt.storage/v1alpha1", "kind": kind, "metadata": {"name": name}, "spec": spec,
        })])
    };
    apply("BackupTarget", "folder", json!({"url": "file:///run/shared/backups", "keySecret": "backup-key"}))?;
    // The neighbours of some faults are not to be backed up.
    pods.kubectl(&["label", "pvc", &database::claim().name, "saved=yes"])?;
    let selector = json!({"matchLabels": {"saved": "yes"}});
    for (name, task) in SCHEDULES {
        let mut spec = json!({"task": task, "cron": "* * * * *", "selector": selector, "retention": {"count": RETENTION}});
        if task == "Backup" {
            spec["target"] = json!("folder");
        }
        apply("Schedule", name, spec)?;
    }
    Ok(())
}

/// Takes the newest ready backup out of the schedule's retention.
pub(crate) fn keep_newest(pods: &Pods) -> Result<()> {
    let (name, _) = wait_until("a backup is ready", || ready(pods)?.pop().context("there is none"))?;
    pods.kubectl(&["label", "bbk", &name, &format!("{SCHEDULE_LABEL}-")]).map(drop)
}

/// Returns the names and ids of the ready Backups, oldest first.
pub(crate) fn ready(pods: &Pods) -> Result<Vec<(String, String)>> {
    let mut all = pods.list(&format!("{BASALT}/backups"))?;
    all.retain(|it| it["status"]["phase"] == "Ready" && it["metadata"]["deletionTimestamp"].is_null());
    all.sort_by_key(|it| it["metadata"]["creationTimestamp"].to_string());
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    Ok(all.iter().map(|it| (text(&it["metadata"]["name"]), text(&it["status"]["backupId"]))).collect())
}

/// Deletes the schedules, which keeps their objects. Checks their pace in the calm, and their retention.
pub(crate) fn stop(pods: &Pods, samples: &Samples, calm: &Range<f64>) -> Result<()> {
    let schedules = Value::from(pods.list(&format!("{BASALT}/schedules"))?);
    pods.kubectl(&["delete", "bsched", "--all"])?;
    for (kind, _) in SCHEDULES {
        let (made, minutes) = (samples.ready_since(kind, calm.start), (calm.end - calm.start) / 60.0);
        println!("{} {kind} were made, {made} of them in the calm", samples.ready_since(kind, 0.0));
        // A run may be cut by each end of the period.
        ensure!((made + 2) as f64 >= minutes, "{made} {kind} in {minutes:.1} minutes: {schedules}");
        let mut kept = pods.list(&format!("{BASALT}/{kind}"))?;
        kept.retain(|it| {
            it["status"]["phase"] == "Ready" && it["metadata"]["labels"][SCHEDULE_LABEL] == kind
        });
        ensure!(kept.len() <= RETENTION + 1, "{} {kind} are kept: {schedules}", kept.len());
    }
    Ok(())
}

/// Restores a backup into a claim, verifies that it has `count` transactions, and deletes the claim.
pub(crate) fn restore(pods: &Pods, id: &str, name: &str, count: usize) -> Result<()> {
    let claim = ["--claim=tests", name].join("/");
    let verified = pods
        .basalt(&["backup", "restore", id, &claim, "--class=soak", "--wait", "--timeout=10m"])
        .and_then(|_| database::verify(pods, name, count));
    pods.kubectl(&["delete", "pod,pvc", name, "--ignore-not-found", "--wait=false"])?;
    verified
}

/// Checks that the store takes no more than a full copy for each backup, and one for garbage.
pub(crate) fn check_store(pods: &Pods) -> Result<()> {
    let count = pods.list(&format!("{BASALT}/backups"))?.len() as u64;
    let (stored, used) = (stored_mib(pods)?, database::mib(&database::status(pods)?["used"])?);
    ensure!(stored <= (count + 1) * used, "{count} backups of {used} MiB take {stored} MiB");
    Ok(())
}

/// Deletes all snapshots and backups, and trims. The pools must shrink to the file system's use, and the
/// store to nothing. The pod of [`database::verify`] must have the volume.
pub(crate) fn check_space(pods: &Pods) -> Result<()> {
    let claim = database::claim();
    let volume = claim.volume(pods)?;
    let live =
        database::mib(&volume["status"]["size"])? - database::file_system_mib(pods, &claim.name, "%f")?;
    pods.kubectl(&["delete", "bsnap,bbk", "--all", "--wait=false"])?;
    let name = volume["metadata"]["name"].as_str().context("no name")?;
    pods.kubectl(&["annotate", "--overwrite", "bv", name, "basalt.storage/trim=soak"])?;
    let sizes = wait_until("the space is back", || {
        let nodes = pods.list(&format!("{BASALT}/storagenodes"))?;
        let pools: Vec<u64> =
            nodes.iter().map(|node| database::mib(&node["status"]["used"])).collect::<Result<_>>()?;
        let stored = stored_mib(pods)?;
        // XFS counts its unwritten log and its reserves as used, which would hide a whole leaked copy.
        let mapped = database::mib(&database::status(pods)?["used"])?;
        let sizes = format!(
            "in MiB, the file system uses {live}, the volume {mapped}, the pools {pools:?} \
             and the store {stored}"
        );
        let is_back = pools.iter().all(|used| *used <= live.min(mapped) + SLACK_MIB) && stored <= 1;
        ensure!(is_back, "{sizes}: {}", claim.volume(pods)?["metadata"]["annotations"]);
        Ok(sizes)
    })?;
    println!("{sizes}");
    Ok(())
}

/// Returns the size of the store, rounded up.
pub(crate) fn stored_mib(pods: &Pods) -> Result<u64> {
    // The total is also printed if a file vanishes meanwhile.
    let output = Command::new("du").arg("-sm").arg(pods.nodes().shared().join("backups")).output()?;
    Ok(String::from_utf8(output.stdout)?.split('\t').next().unwrap_or_default().parse()?)
}
