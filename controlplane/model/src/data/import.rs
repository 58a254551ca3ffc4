//! Imports: snapshots without a volume, which a node fills from a backup
//! (docs/internals/imports.md).
//!
//! An import may take hours, so it reserves the space of the volume that will be restored from it. The
//! reservation passes to that volume, or to the next import that has this one as its base.

use super::{Data, Lifecycle, Snapshot, Volume, VolumeSpec};
use crate::ids::{Bytes, GroupName, ObjectUid, SnapshotName, VolumeId, VolumeName};
use crate::nodes::{CommittedSpace, Demand, Placement};
use crate::refusal_kind::RefusalKind;
use basalt_ids::KeyCheck;
use serde::{Deserialize, Serialize};

/// Request for an import.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImportRequest {
    /// Name of the volume that will be restored from it.
    pub volume: VolumeName,
    /// Specification of that volume. Its source is ignored.
    pub spec: VolumeSpec,
    /// Size of the backup; a multiple of [`Volume::SIZE_UNIT`].
    pub size: Bytes,
    /// Block size in bytes that the backup's hosts saw.
    pub block_size: u32,
    /// Estimate of the space that its data takes; 0 if unknown.
    pub data: Bytes,
    /// Check value of the data key, if it is encrypted.
    pub key: Option<KeyCheck>,
    /// Earlier import that it may begin as.
    pub base: Option<SnapshotName>,
}

/// A new import, with everything decided.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImportSnapshot {
    /// Name.
    pub name: SnapshotName,
    /// UID of the owning Kubernetes object.
    pub uid: Option<ObjectUid>,
    /// Permanent id.
    pub id: VolumeId,
    /// Node and pool for its data.
    pub placement: Placement,
    /// The request.
    pub request: ImportRequest,
}

/// Properties that only an imported snapshot has.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Import {
    /// Snapshot in the same pool that it begins as.
    pub base: Option<VolumeId>,
    /// Block size of its data in bytes; unknown after a recovery from disks that lack its provenance.
    pub block_size: Option<u32>,
    /// Estimate of the data that it adds to its pool.
    pub data: Bytes,
    /// Space that is held for its volume.
    pub reserved: Option<Demand>,
    /// Spread group of its volume. The import counts in that group while it holds the volume's space.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub group: Option<GroupName>,
}

/// Reason why a command about an import is refused.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "snake_case")]
pub enum ImportRefusal {
    /// Size or block size that no volume has.
    #[error("an import needs a size in whole MiB up to 1Ei, and a block size of 512 or 4096 bytes")]
    Geometry,
    /// Base of other data.
    #[error("snapshot {0} is no import, is larger, or has another key or block size: import without a base")]
    Base(SnapshotName),
    /// Base of an unfinished import.
    #[error("the unfinished import {0} builds on this snapshot: wait for it, or delete it first")]
    NeededBy(SnapshotName),
}

impl ImportRefusal {
    pub(crate) fn kind(&self) -> RefusalKind {
        match self {
            Self::Geometry | Self::Base(_) => RefusalKind::Invalid,
            Self::NeededBy(_) => RefusalKind::Precondition,
        }
    }
}

impl ImportRequest {
    /// Demand of the volume. An import that shares data with its base shares the checksums too.
    pub(crate) fn demand(&self, base: Option<&Snapshot>) -> Demand {
        let size = self.spec.size.round_up(Volume::SIZE_UNIT).unwrap_or(self.spec.size).max(self.size);
        let checksums =
            self.spec.settings.checksums != Some(false) || base.is_some_and(|base| base.policy.checksums);
        Demand { size, thin: self.spec.thin, checksums }
    }
}

impl Snapshot {
    /// Returns the record of an import that its node has yet to seal.
    pub(crate) fn unfinished_import(&self) -> Option<&Import> {
        self.import.as_ref().filter(|_| self.taken_at.is_none() && !self.is_going())
    }

    /// Returns the space that an import holds for its volume. One that a drain has moved holds none.
    pub(crate) fn reserved(&self) -> CommittedSpace {
        let holds = !self.is_mirrored() && self.lifecycle == Lifecycle::Active;
        let demand = self.import.as_ref().filter(|_| holds).and_then(|import| import.reserved);
        demand.and_then(|demand| demand.claim(Volume::SIZE_UNIT)).unwrap_or_default()
    }

    /// Returns the part of a demand that the reservation meets.
    pub(crate) fn reserved_for(&self, demand: Demand) -> Bytes {
        let reserved = self.reserved();
        if demand.thin { reserved.promised } else { reserved.guaranteed }
    }
}

impl Data {
    /// Refuses to delete the base of an unfinished import.
    pub(crate) fn check_not_a_base(&self, base: &Snapshot) -> Result<(), ImportRefusal> {
        let arriving = base.placements().filter_map(|at| self.index.arriving.get(at)).flatten();
        let builds_on_it = |other: &&Snapshot| {
            other.lifecycle == Lifecycle::Active
                && other.unfinished_import().is_some_and(|import| import.base == Some(base.id))
        };
        match arriving.filter_map(|id| self.snapshots.get(id)).find(builds_on_it) {
            Some(other) => Err(ImportRefusal::NeededBy(other.name.clone())),
            None => Ok(()),
        }
    }
}
