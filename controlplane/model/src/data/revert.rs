//! Reverts: a volume is exchanged for a restore of one of its snapshots, and is kept so that the exchange can
//! be taken back (docs/internals/revert.md).

use super::{Data, Lifecycle, Volume, VolumeState};
use crate::ids::{SnapshotName, VolumeId, VolumeName};
use crate::refusal_kind::RefusalKind;
use serde::{Deserialize, Serialize};

/// Compare-and-swap of a volume's content. It takes effect at most once, whenever it is sent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RevertRequest {
    /// Id that the volume must have.
    pub volume: VolumeId,
    /// Number of the request: 1, or one more than the volume's last.
    pub number: u32,
    /// The change.
    pub action: RevertAction,
}

/// Change that a [`RevertRequest`] asks for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RevertAction {
    /// Serves the content of this snapshot, and keeps the present content.
    To(SnapshotName),
    /// Serves the kept content, and keeps the present content.
    Undo,
    /// Deletes the kept content.
    Discard,
}

/// Record of a volume's reverts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reverts {
    /// Last request that took effect.
    pub last: RevertRequest,
    /// Released volume with the content before the last exchange.
    pub kept: Option<VolumeId>,
    /// Id under which its backups are stored.
    pub history: VolumeId,
    /// Ids that it has had before, oldest first.
    pub earlier: Vec<VolumeId>,
}

/// Reason why a [`RevertRequest`] is refused.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "snake_case")]
pub enum RevertRefusal {
    /// Request for another id, number or size.
    #[error("the volume has changed since this request was made: check it, and ask again")]
    Outdated,
    /// Volume that a host may use.
    #[error(
        "the volume may be in use: stop its pods and virtual machines, and remove its sockets, \
         spec.allowedHosts and spec.hostSecrets for the time of the revert"
    )]
    Open,
    /// Volume whose target may still admit a host.
    #[error("the volume's node has not confirmed yet that all hosts are cut off: wait until it is synced")]
    Unconfirmed,
    /// Snapshot of an unrelated volume.
    #[error("snapshot {0} is not of this volume: restore it as a new volume instead")]
    OtherVolume(SnapshotName),
    /// Second revert, which would drop the content that the first has kept.
    #[error("the volume still keeps its former content: run `kubectl basalt revert {0} --discard` first")]
    StillKept(VolumeName),
    /// Undo or discard without kept content.
    #[error("the volume keeps no former content; `kubectl basalt trash` lists any that was discarded")]
    NothingKept,
    /// Discard of what may be the only usable content.
    #[error("the former content stays while the volume is not online: wait, or undo the revert")]
    NotServed,
}

impl Reverts {
    /// Most ids in [`Self::earlier`]; beyond it the oldest is forgotten.
    pub const EARLIER_MAX: usize = 64;
}

impl std::fmt::Display for RevertAction {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::To(snapshot) => write!(f, "reverted to snapshot {snapshot}"),
            Self::Undo => f.write_str("former content brought back"),
            Self::Discard => f.write_str("former content discarded"),
        }
    }
}

impl RevertRefusal {
    pub(crate) fn kind(&self) -> RefusalKind {
        match self {
            Self::Outdated => RefusalKind::Conflict,
            Self::OtherVolume(_) => RefusalKind::Invalid,
            Self::NothingKept => RefusalKind::NotFound,
            Self::Open | Self::Unconfirmed | Self::StillKept(_) | Self::NotServed => {
                RefusalKind::Precondition
            }
        }
    }
}

impl Volume {
    /// Returns the id under which its backups are stored. A revert does not change it.
    pub fn history(&self) -> VolumeId {
        self.reverts.as_ref().map_or(self.id, |reverts| reverts.history)
    }

    /// Returns true for its id, and for one that it had before a revert.
    pub fn is_or_was(&self, id: VolumeId) -> bool {
        self.id == id || self.reverts.as_ref().is_some_and(|reverts| reverts.earlier.contains(&id))
    }

    /// Returns the number of its last request, or 0.
    pub fn last_revert(&self) -> u32 {
        self.reverts.as_ref().map_or(0, |reverts| reverts.last.number)
    }

    /// Returns the released volume that an undo would bring back.
    pub fn kept(&self) -> Option<VolumeId> {
        self.reverts.as_ref()?.kept
    }

    /// Returns the request for an action on the volume as it is now.
    pub fn next_revert(&self, action: RevertAction) -> RevertRequest {
        RevertRequest { volume: self.id, number: self.last_revert().saturating_add(1), action }
    }

    /// Returns true if a request is for the volume as it is now.
    pub fn expects(&self, request: &RevertRequest) -> bool {
        *request == self.next_revert(request.action.clone())
    }

    /// Checks that no host can use the volume.
    ///
    /// # Errors
    /// [`RevertRefusal::Open`] or [`RevertRefusal::Unconfirmed`].
    pub fn check_closed(&self) -> Result<(), RevertRefusal> {
        if self.attachments.all().next().is_some() || self.named_hosts() > 0 {
            return Err(RevertRefusal::Open);
        }
        let is_confirmed = self.observed.as_ref().is_some_and(|seen| {
            seen.generation >= self.generation && seen.attached_revision >= self.attachments.revision
        });
        let takes_no_writes = !self.provisioned || matches!(self.state, VolumeState::Faulted { .. });
        if is_confirmed || takes_no_writes { Ok(()) } else { Err(RevertRefusal::Unconfirmed) }
    }

    /// Name that the volume has while another one keeps it.
    pub(crate) fn former_name(&self) -> VolumeName {
        former_name(self.id)
    }
}

/// Returns the name under which a revert keeps the content that it replaces.
#[must_use]
pub fn former_name(id: VolumeId) -> VolumeName {
    VolumeName::new(format!("former-{id}"))
        .unwrap_or_else(|error| unreachable!("a word and a UUID are a name: {error}"))
}

impl Data {
    /// Returns the volume that another one keeps for an undo.
    pub(crate) fn kept_by(&self, volume: &Volume) -> Option<&Volume> {
        self.volumes.get(&volume.kept()?).filter(|kept| kept.lifecycle == Lifecycle::Released)
    }
}
