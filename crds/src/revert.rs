//! Revert of a `Volume` to one of its snapshots (docs/internals/revert.md).
#![allow(
    unreachable_pub,
    reason = "KubeSchema copies each struct, with its visibility, into a function body"
)]

use kube::KubeSchema;
use kube::core::Rule;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::Volume;

/// Request to change a volume's content. It takes effect at most once.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
#[serde(rename_all = "camelCase")]
#[x_kube(validation = Rule::new("has(self.snapshot) == (self.action == 'Revert')").message(
    "spec.revert.snapshot is required with action: Revert, and must be left out with Undo and Discard"))]
pub struct Revert {
    /// `Revert`: serve the content of `snapshot`, and keep the present content. `Undo`: exchange the present
    /// and the kept content. `Discard`: delete the kept content.
    pub action: RevertAction,
    /// Name of a Snapshot of this volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 63))]
    #[x_kube(validation = Rule::new("self.matches('^[a-z0-9]([-.a-z0-9]*[a-z0-9])?$')").message(
        "spec.revert.snapshot must be the name of a Snapshot"))]
    pub snapshot: Option<String>,
    /// Present value of `status.volumeId`. With another, the request is ignored.
    #[schemars(length(max = 36))]
    #[x_kube(validation = Rule::new(crate::volume::UUID).message(
        "spec.revert.volumeId must be the value of status.volumeId"))]
    pub volume_id: String,
    /// One more than `status.revert.number`, or 1 for the first request. With another, the request is
    /// ignored.
    #[schemars(range(min = 1))]
    pub number: i64,
}

/// Change of a volume's content.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, PartialEq, Eq)]
pub enum RevertAction {
    /// Serves the content of a snapshot.
    Revert,
    /// Serves the kept content.
    Undo,
    /// Deletes the kept content.
    Discard,
}

/// Outcome of a volume's reverts.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, PartialEq, Eq)]
#[serde(rename_all = "camelCase")]
pub struct RevertStatus {
    /// Number of the last request that took effect.
    pub number: i64,
    /// Action of that request.
    pub action: RevertAction,
    /// Snapshot of that request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub snapshot: Option<String>,
    /// Id of the released volume with the content that `Undo` brings back.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kept: Option<String>,
    /// Id under which the volume's backups are stored.
    pub history: String,
    /// Values that `status.volumeId` has had before, at most 64.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub earlier: Vec<String>,
}

impl Volume {
    /// Returns true while a revert or an undo is asked for, and the status does not show it.
    #[must_use]
    pub fn awaits_revert(&self) -> bool {
        self.spec.revert.as_ref().zip(self.status.as_ref()).is_some_and(|(asked, status)| {
            asked.action != RevertAction::Discard
                && status.volume_id.as_ref() == Some(&asked.volume_id)
                && asked.number == status.revert.as_ref().map_or(1, |done| done.number + 1)
        })
    }

    /// Returns true for the id in the status, and for one that the volume had before a revert.
    #[must_use]
    pub fn is_or_was(&self, id: &str) -> bool {
        self.status.as_ref().is_some_and(|status| {
            let earlier = status.revert.iter().flat_map(|revert| &revert.earlier);
            status.volume_id.iter().chain(earlier).any(|own| own == id)
        })
    }
}

/// Rule that keeps hosts out while a volume [awaits a revert](Volume::awaits_revert). A change that adds
/// neither a request nor a host passes, so that the status can always be written.
pub(crate) fn closed() -> Rule {
    let hosts = |object: &str| {
        let lists = ["attachments", "allowedHosts", "hostSecrets"]
            .map(|list| format!("(has({object}.spec.{list}) ? {object}.spec.{list}.size() : 0)"));
        format!(
            "{} + ({object}.spec.transport in ['vhost', 'vhost-scsi', 'vfio-user'] ? 1 : 0)",
            lists.join(" + ")
        )
    };
    let same = ["action", "volumeId", "number"]
        .map(|field| format!("self.spec.revert.{field} == oldSelf.spec.revert.{field}"));
    let rule = format!(
        "!has(self.spec.revert) || self.spec.revert.action == 'Discard' || !has(self.status) || \
         !has(self.status.volumeId) || self.spec.revert.volumeId != self.status.volumeId || \
         self.spec.revert.number != (has(self.status.revert) ? self.status.revert.number + 1 : 1) || \
         {} <= (has(oldSelf.spec.revert) && {} ? {} : 0)",
        hosts("self"),
        same.join(" && "),
        hosts("oldSelf"),
    );
    let message = "spec.revert needs a volume that no host can use: stop its pods, and leave out \
                   spec.allowedHosts, spec.hostSecrets and a VM's transport until status.revert shows it";
    Rule::new(rule).message(message).field_path(".spec.revert")
}
