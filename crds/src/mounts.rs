//! Reports of the CSI node service on mounts that have failed for good. `docs/internals/csi-node.md` has the
//! rules.

use std::collections::BTreeSet;
use std::hash::Hasher;

use kube::ResourceExt;
use serde::{Deserialize, Serialize};

use crate::Volume;

/// Prefix of a Volume's annotation with a [`Report`] as JSON. [`annotation`] returns a node's key.
pub const REPORT_PREFIX: &str = "attach.basalt.storage/mounts-";

/// Failed mounts of one volume on one node. A node without any has no report.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Report {
    /// Kind of the failure.
    pub cause: Cause,
    /// UIDs of the pods that have the mounts.
    pub pods: BTreeSet<String>,
}

/// Failure of a mount that only a new mount ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Cause {
    /// The block device is gone, or fails all requests.
    DeviceLost,
    /// The file system has shut down, or has become read-only.
    FileSystemStopped,
    /// Cause that only a newer node service knows.
    #[serde(other)]
    Other,
}

/// Returns the key of a node's report. It has the FNV-1a hash of the Node's name, which may be too long for a
/// key.
#[must_use]
pub fn annotation(node: &str) -> String {
    let mut hasher = fnv::FnvHasher::default();
    hasher.write(node.as_bytes());
    format!("{REPORT_PREFIX}{:016x}", hasher.finish())
}

impl Report {
    /// Returns a report on the pods with these UIDs.
    #[must_use]
    pub fn new(cause: Cause, pods: BTreeSet<String>) -> Self {
        Self { cause, pods }
    }

    /// Returns a node's report; `None` if it has none that can be read.
    #[must_use]
    pub fn of(volume: &Volume, node: &str) -> Option<Self> {
        serde_json::from_str(volume.annotations().get(&annotation(node))?).ok()
    }

    /// Returns the reports of the attached nodes. A node that has died cannot remove its report, so the
    /// reports of other nodes do not count.
    pub fn all(volume: &Volume) -> impl Iterator<Item = (&str, Self)> {
        let nodes = volume.spec.attachments.iter().map(|attachment| attachment.node.as_str());
        nodes.filter_map(|node| Some((node, Self::of(volume, node)?)))
    }
}

impl Cause {
    /// Returns the failure as a clause.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::DeviceLost => "the volume's device is gone",
            Self::FileSystemStopped => "the file system has shut down or become read-only",
            Self::Other => "the mount has failed",
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_the_readable_reports_of_attached_nodes_count() {
        let attachments = ["a", "b", "c"].map(|node| json!({"node": node, "hostNqn": "", "hostId": ""}));
        let annotations = json!({
            "attach.basalt.storage/mounts-af63dc4c8601ec8c": r#"{"cause":"FileSystemStopped","pods":["1"]}"#,
            annotation("b"): r#"{"cause":"Newer","pods":[],"more":1}"#,
            annotation("c"): "{",
            annotation("detached"): r#"{"cause":"DeviceLost","pods":["2"]}"#,
        });
        let volume = json!({"metadata": {"annotations": annotations}, "spec": {"size": 1, "attachments": attachments}});
        let volume = serde_json::from_value(volume).unwrap();
        let expected = [
            ("a", Report::new(Cause::FileSystemStopped, ["1".to_owned()].into())),
            ("b", Report::new(Cause::Other, [].into())),
        ];
        assert_eq!(Vec::from_iter(Report::all(&volume)), expected);
    }
}
