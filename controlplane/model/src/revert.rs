//! Reverts: a volume is exchanged for a restore of one of its snapshots, and is kept so that the exchange can
//! be taken back (docs/internals/revert.md).

use crate::command::{Body, CreateVolume};
use crate::compose::{Composed, create_volume};
use crate::ids::{ObjectUid, SnapshotName, VolumeId, VolumeName};
use crate::placement::{Placement, Selector};
use crate::refusal::{Refusal, RefusalKind};
use crate::space::CommittedSpace;
use crate::state::State;
use crate::volume::{Lifecycle, Volume, VolumeSpec, VolumeState};
use basalt_clock::Random;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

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

/// A [`RevertRequest`] with everything decided.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RevertVolume {
    /// Name of the volume.
    pub name: VolumeName,
    /// UID of the owning Kubernetes object; must match.
    pub uid: Option<ObjectUid>,
    /// The request.
    pub request: RevertRequest,
    /// Creation or adoption of the incoming volume under a temporary name; `None` for a discard.
    pub incoming: Option<Box<CreateVolume>>,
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

impl State {
    /// Places the incoming volume as any restore or adoption.
    pub(crate) fn compose_revert(
        &self,
        reserved: &BTreeMap<Placement, CommittedSpace>,
        random: &mut dyn Random,
        name: VolumeName,
        uid: Option<ObjectUid>,
        request: RevertRequest,
    ) -> Result<Composed, Refusal> {
        let mut revert = RevertVolume { name, uid, request, incoming: None };
        let volume = self.to_revert(&revert)?;
        let mut spec = VolumeSpec { size: volume.size, source: None, ..volume.spec.clone() };
        let kept = self.kept_by(volume);
        match &revert.request.action {
            RevertAction::Discard => return Ok(Body::RevertVolume(revert).into()),
            RevertAction::To(snapshot) => {
                (spec.source, spec.settings.checksums) = (Some(snapshot.clone()), Some(spec.has_checksums()));
                // A drain may have moved the data from the node that was asked for.
                (spec.selector.node, spec.selector.preferred) = (None, Some(volume.placement.node.clone()));
            }
            RevertAction::Undo => {
                spec.selector = Selector::default();
                spec.replicas = spec.replicas.max(kept.map_or(0, |kept| kept.spec.replicas));
            }
        }
        let adopt = kept.map(|kept| kept.id);
        let composed = create_volume(self, reserved, random, volume.former_name(), None, adopt, spec)?;
        let Body::CreateVolume(incoming) = composed.body else { unreachable!("a creation was composed") };
        revert.incoming = Some(Box::new(incoming));
        Ok(Composed { body: Body::RevertVolume(revert), reserved: composed.reserved })
    }

    /// Returns the volume of a request, if the request is allowed now.
    pub(crate) fn to_revert(&self, revert: &RevertVolume) -> Result<&Volume, Refusal> {
        let volume = self.active(&revert.name, revert.uid.as_ref())?;
        let is_foreign =
            |name| self.snapshot_named(name).is_some_and(|snapshot| !volume.is_or_was(snapshot.source));
        let refusal = match (&revert.request.action, self.kept_by(volume)) {
            _ if !volume.expects(&revert.request) => RevertRefusal::Outdated,
            (RevertAction::To(name), _) if is_foreign(name) => RevertRefusal::OtherVolume(name.clone()),
            (RevertAction::To(_), Some(_)) => RevertRefusal::StillKept(volume.name.clone()),
            (RevertAction::Undo | RevertAction::Discard, None) => RevertRefusal::NothingKept,
            (RevertAction::Discard, _) if !volume.state.is_served() => RevertRefusal::NotServed,
            (RevertAction::Discard, _) => return Ok(volume),
            _ => return Ok(volume.check_closed().map(|()| volume)?),
        };
        Err(refusal.into())
    }

    /// Returns the volume that another one keeps for an undo.
    pub(crate) fn kept_by(&self, volume: &Volume) -> Option<&Volume> {
        self.volumes.get(&volume.kept()?).filter(|kept| kept.lifecycle == Lifecycle::Released)
    }
}
