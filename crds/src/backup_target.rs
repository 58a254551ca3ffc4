//! `BackupTarget` (`bbt`): a bucket or folder that holds backups.

#![allow(
    unreachable_pub,
    reason = "KubeSchema copies each struct, with its visibility, into a function body"
)]

mod released;
pub mod v2;

use kube::KubeSchema;
use serde::{Deserialize, Serialize};

pub use self::released::{BackupTarget, BackupTargetSpec};
use crate::Condition;

/// Observed state of a backup target. Only the operator writes it.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct BackupTargetStatus {
    /// The `metadata.generation` that this status was computed from.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub observed_generation: Option<i64>,

    /// Identity of a folder, from its first probe. A node that finds another one there refuses to use it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub folder_id: Option<String>,

    /// `Ready`: the Secrets are valid, and the store has passed its last probe.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[x_kube(merge_strategy = ListMerge::Map(vec!["type".into()]))]
    pub conditions: Vec<Condition>,
}
