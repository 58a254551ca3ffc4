//! Warnings of a cluster, in its logs and as events. A healthy run gives none.

use std::collections::BTreeSet;
use std::fs;

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::cluster::Cluster;
use crate::process::succeeded;

/// Starts of the names of our programs' logs. A daemon of the fabric has the name of its node.
const LOGS: [&str; 5] = ["basaltd", "node-", "control", "operator", "csi-controller"];
/// Words of the true warnings that a daemon gives at its start on a small machine, or in a container.
const OF_THE_MACHINE: [&str; 2] = ["give basaltd CAP_SYS_RESOURCE", "reactors take every core"];

/// All warnings up to some moment. Each has a time or a count, so that a repetition is a new one.
#[derive(Debug, Default)]
pub struct Warnings(BTreeSet<String>);

impl Warnings {
    /// Reads the logs and the events.
    ///
    /// # Errors
    /// As [`Self::in_logs`], or the message of kubectl.
    pub fn of(cluster: &Cluster) -> Result<Self> {
        let Self(mut all) = Self::in_logs(cluster)?;
        let args = ["get", "events", "--all-namespaces", "--field-selector=type=Warning", "--output=json"];
        let events: Value = succeeded("kubectl get events", &cluster.kubectl(&args, "")?)?.parse()?;
        let events = events["items"].as_array().context("the list of events has no items")?;
        // Volumes of tests admit any host, and that deserves its warning.
        all.extend(events.iter().filter(|event| event["reason"] != "AnyHost").map(|it| {
            format!(
                "event {} ({}): {}: {}",
                it["metadata"]["name"], it["series"]["count"], it["reason"], it["message"]
            )
        }));
        Ok(Self(all))
    }

    /// Reads the logs, also those of processes that have ended.
    ///
    /// # Errors
    /// The folder of logs cannot be listed, or a log shows no levels.
    pub fn in_logs(cluster: &Cluster) -> Result<Self> {
        let mut all = BTreeSet::new();
        for entry in fs::read_dir(cluster.state().join("logs"))? {
            let file = entry?.file_name();
            let process = file.to_str().and_then(|name| name.strip_suffix(".log"));
            let Some(process) = process.filter(|name| LOGS.iter().any(|start| name.starts_with(start)))
            else {
                continue;
            };
            let log = cluster.log_tail(process, usize::MAX);
            // Scenarios start the CSI controller themselves, and its log may still be empty.
            ensure!(
                log.contains(" INFO ") || process.starts_with("csi"),
                "the log of {process} has no levels"
            );
            let lines = log.lines().filter(|line| line.contains(" WARN ") || line.contains(" ERROR "));
            let lines = lines.filter(|line| !OF_THE_MACHINE.iter().any(|words| line.contains(words)));
            all.extend(lines.map(|line| format!("{process}: {line}")));
        }
        Ok(Self(all))
    }

    /// Checks that all of these warnings were given `before`.
    ///
    /// # Errors
    /// The new warnings.
    pub fn check_since(&self, before: &Self) -> Result<()> {
        let new = Vec::from_iter(self.0.difference(&before.0).cloned());
        ensure!(new.is_empty(), "a healthy run gave warnings:\n{}", new.join("\n"));
        Ok(())
    }
}
