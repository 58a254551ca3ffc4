//! `status`, `doctor`, the web page and the metric agree on what is wrong, and their advice fits.

use std::process::Command;

use basalt_e2e::cluster::Cluster;
use basalt_e2e::http::{WebPage, get};
use basalt_e2e::process;
use basalt_e2e::programs::program;
use basalt_wait::eventually;
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::{ONLINE_DEADLINE, online, phase, signal};

/// Process that hangs until this is dropped.
struct Stopped<'a>(&'a Cluster, &'a str);

impl Drop for Stopped<'_> {
    fn drop(&mut self) {
        signal(self.0, self.1, Signal::CONT);
    }
}

pub(crate) fn of_mistyped_names(cluster: &Cluster) {
    let schedule = json!({"task": "Backup", "target": "ofsite", "cron": "@yearly", "selector": {},
        "retention": {"count": 1}});
    cluster.apply_spec("Schedule", "typo", &schedule).unwrap();
    cluster.apply_spec("Volume", "typo", &json!({"size": "16Mi", "topology": {"node": "nod-1"}})).unwrap();
    cluster.apply_spec("Snapshot", "typo", &json!({"volume": "typo"})).unwrap();
    one_entry(cluster, "backuptarget ofsite", &["schedule typo"], "Correct the name, or create the target");
    one_entry(cluster, "volume typo", &["snapshot typo"], "Correct the name, or create the StorageNode");
    has(&plugin(cluster, "volume show typo"), "is nod-1; the nodes are node-1");
    for list in ["volumes", "snapshots"] {
        has(&plugin(cluster, list), "\n typo ");
        has(&page(cluster, list), "typo");
    }
    has(&plugin(cluster, "schedules typo"), "NotReady");
    is_counted(cluster, "TargetNotFound");
    is_counted(cluster, "NoSuchNode");
    cluster.delete("bsched,snapshots.basalt.storage,bv typo", ONLINE_DEADLINE).unwrap();
    assert!(!plugin(cluster, "status").contains("typo"));

    let bundle = tempfile::tempdir().unwrap();
    has(&plugin(cluster, &format!("support-bundle {}/b.tgz", bundle.path().display())), "incomplete: logs");
}

pub(crate) fn of_silent_processes(cluster: &Cluster) {
    create(cluster, "single");
    let daemon = stop(cluster, "basaltd-node-2");
    one_entry(cluster, "node node-2", &["snapshot single", "volume single"], "Do not abandon the node");
    is_counted(cluster, "NodeNotConnected");
    has(&cluster.basalt(&["abandon-node", "node-2"]).unwrap_err().to_string(), "only current copy of");
    drop(daemon);
    online(cluster, "single");

    let operator = stop(cluster, "operator");
    cluster.apply_spec("Volume", "unseen", &json!({"size": "16Mi", "reclaimPolicy": "Delete"})).unwrap();
    one_entry(cluster, "operator", &["volume unseen"], "Start the operator");
    drop(operator);
    online(cluster, "unseen");
    assert!(!plugin(cluster, "status").contains("OperatorDown"));
    cluster.delete("snapshots.basalt.storage/single bv/single bv/unseen", ONLINE_DEADLINE).unwrap();
}

pub(crate) fn snapshots_keep_their_owners(cluster: &Cluster) {
    create(cluster, "owner");
    eventually("the node has reported the checksums", 2 * ONLINE_DEADLINE, || {
        has(&plugin(cluster, "volume show owner"), "checksums: Complete");
    });
    plugin(cluster, "revert owner --to=owner --wait");
    let store = tempfile::tempdir_in(cluster.state().join("backups")).unwrap();
    let url = format!("file://{}", store.path().display());
    cluster.apply_spec("BackupTarget", "owner", &json!({"url": url})).unwrap();
    cluster.apply_spec("Backup", "owner", &json!({"target": "owner", "volume": "owner"})).unwrap();
    let backup =
        cluster.wait("backups", "owner", ONLINE_DEADLINE, "ready", |it| phase(it) == "Ready").unwrap();
    let history = &backup["status"]["backupId"].as_str().unwrap()[..36];
    let restore = json!({"target": "owner", "backupId": history, "standby": true});
    cluster.apply_spec("Volume", "spare", &json!({"size": "16Mi", "restore": restore})).unwrap();
    eventually("the page knows the owners", ONLINE_DEADLINE, || {
        let (reverted, spare) = (page(cluster, "snapshots?q=owner"), page(cluster, "snapshots?q=spare"));
        assert!(reverted.contains("delete-snapshot") && !reverted.contains("former-"), "{reverted}");
        assert!(spare.contains("standby or restore") && !spare.contains("do=delete-snapshot"), "{spare}");
    });
    for objects in ["bv spare", "bbk owner", "bbt,snapshots.basalt.storage,bv owner"] {
        cluster.delete(objects, ONLINE_DEADLINE).unwrap();
    }
}

/// Creates a volume whose only replica is on node 2, and a snapshot of the same name.
fn create(cluster: &Cluster, name: &str) {
    let spec =
        json!({"size": "16Mi", "replicas": 1, "topology": {"node": "node-2"}, "reclaimPolicy": "Delete"});
    cluster.apply_spec("Volume", name, &spec).unwrap();
    online(cluster, name);
    cluster.apply_spec("Snapshot", name, &json!({"volume": name, "reclaimPolicy": "Delete"})).unwrap();
    cluster.wait("snapshots", name, ONLINE_DEADLINE, "ready", |it| phase(it) == "Ready").unwrap();
}

/// Waits until `status` has one entry for a cause and none for its effects. All views have its remedy then.
fn one_entry(cluster: &Cluster, subject: &str, effects: &[&str], remedy: &str) {
    eventually(subject, 2 * ONLINE_DEADLINE, || {
        has(&page(cluster, ""), remedy);
        let status: Value = serde_json::from_str(&plugin(cluster, "status --output=json")).unwrap();
        let is_related =
            |it: &&Value| it["subject"] == subject || effects.iter().any(|one| it["subject"] == *one);
        let entries: Vec<_> = status["findings"].as_array().unwrap().iter().filter(is_related).collect();
        assert!(entries.len() == 1 && entries[0]["subject"] == subject, "{status:#}");
        effects.iter().for_each(|effect| has(&entries[0]["affects"].to_string(), effect));
    });
    has(&plugin(cluster, "status"), remedy);
    has(&plugin(cluster, "doctor"), remedy);
}

fn is_counted(cluster: &Cluster, reason: &str) {
    let line = cluster.command_line("operator").unwrap();
    let operator = line.iter().find_map(|word| word.strip_prefix("--metrics-listen=")?.parse().ok()).unwrap();
    eventually("the operator counts it", 3 * ONLINE_DEADLINE, || {
        has(&get(operator, "/metrics").unwrap().1, &format!("reason=\"{reason}\"}} 1\n"));
    });
}

fn stop<'a>(cluster: &'a Cluster, process: &'a str) -> Stopped<'a> {
    signal(cluster, process, Signal::STOP);
    Stopped(cluster, process)
}

fn plugin(cluster: &Cluster, line: &str) -> String {
    let mut command = Command::new(program("kubectl-basalt").unwrap());
    command.arg("--config").arg(cluster.state().join("kubectl-basalt.toml"));
    command.env("KUBECONFIG", cluster.state().join("kube/kubeconfig")).args(line.split(' '));
    let output = process::run(command, "").unwrap();
    assert!(matches!(output.status.code(), Some(0 | 3)), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

fn page(cluster: &Cluster, address: &str) -> String {
    WebPage::of(cluster.state()).unwrap().get(address).unwrap().1
}

#[track_caller]
fn has(text: &str, words: &str) {
    assert!(text.contains(words), "no {words:?} in {text}");
}
