//! Snapshots: a volume as it was at one moment.
//!
//! On its node a snapshot is a volume that is never served: it is requested, reported and deleted like one,
//! under an id from the same space.

use super::{
    Account, Import, Integrity, Lifecycle, Replication, VolumeIdentity, VolumeObserved, VolumeState,
    is_default,
};
use crate::ids::{
    Bytes, Epoch, NodeName, ObjectUid, Revision, SnapshotName, Timestamp, VolumeId, VolumeName,
};
use crate::nodes::{CommittedSpace, Demand, Placement};
use basalt_desired::VolumePolicy;
use basalt_ids::KeyId;
use serde::{Deserialize, Serialize};

/// A snapshot that a user asked for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Snapshot {
    /// Permanent id.
    pub id: VolumeId,
    /// Present name.
    pub name: SnapshotName,
    /// UID of the owning Kubernetes object, if there is one.
    pub uid: Option<ObjectUid>,
    /// Name that its volume had. That volume may be gone.
    pub volume: VolumeName,
    /// The volume's identity.
    pub source: VolumeId,
    /// The size of the volume when the snapshot was taken; when it was asked for, until then.
    pub size: Bytes,
    /// Space of the pool that is its own: as much as a thick volume may come to overwrite; 0 for a thin one.
    pub footprint: Bytes,
    /// Identity in its pool; hosts never see it.
    pub identity: VolumeIdentity,
    /// Node and pool of its data: those of the volume.
    pub placement: Placement,
    /// Replicas; `None` if its volume never had more than one. Otherwise `placement` and `observed` are those
    /// of a holder.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replication: Option<Replication>,
    /// Key of its family, if it is encrypted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<KeyId>,
    /// Set if it comes from a backup. It is then its own source.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub import: Option<Import>,
    /// Terms on which it counts against a quota; `None` if it counts nowhere.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub account: Option<Account>,
    /// Settings of checksums and scrubs. They follow its volume while that exists.
    #[serde(default, skip_serializing_if = "is_default")]
    pub policy: VolumePolicy,
    /// Derived integrity; `None` without checksums.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub integrity: Option<Integrity>,
    /// Epoch at which it was requested.
    pub epoch: Epoch,
    /// Counter of changes to its desired state.
    pub generation: u64,
    /// Lifecycle: active, released or being deleted.
    pub lifecycle: Lifecycle,
    /// Derived state; `Online` says that volumes can be restored from it.
    pub state: VolumeState,
    /// Last report of its node; `None` until the first one.
    pub observed: Option<VolumeObserved>,
    /// Time of the first report that it exists. From then on it is never taken again.
    pub taken_at: Option<Timestamp>,
    /// Time at which it was asked for. It holds every write that had ended before.
    pub created_at: Timestamp,
    /// The revision that created it.
    pub created: Revision,
    /// The revision that changed it last.
    pub modified: Revision,
}

impl Snapshot {
    /// Owner UID of the snapshots that the operator makes for backups and restores.
    pub const INTERNAL_OWNER: &str = "basalt-backups";

    /// Returns a snapshot that is not taken yet. It has one replica and no owner, and is its own source.
    pub(crate) fn new(
        id: VolumeId,
        name: SnapshotName,
        volume: VolumeName,
        placement: Placement,
        now: Timestamp,
        revision: Revision,
    ) -> Self {
        Self {
            id,
            name,
            uid: None,
            volume,
            source: id,
            size: Bytes(0),
            footprint: Bytes(0),
            identity: VolumeIdentity::of(id),
            placement,
            replication: None,
            key: None,
            import: None,
            account: None,
            policy: VolumePolicy::default(),
            integrity: None,
            epoch: Epoch::default(),
            generation: 1,
            lifecycle: Lifecycle::Active,
            state: VolumeState::Creating,
            observed: None,
            taken_at: None,
            created_at: now,
            created: revision,
            modified: revision,
        }
    }

    /// Returns true if it serves a backup or restore. It then has no object, and never enters the trash.
    pub fn is_internal(&self) -> bool {
        Self::is_internal_owner(self.uid.as_ref())
    }

    pub(crate) fn is_internal_owner(uid: Option<&ObjectUid>) -> bool {
        uid.is_some_and(|uid| uid.as_str() == Self::INTERNAL_OWNER)
    }

    /// Returns the nodes that can read it now, in a stable order. There are none until it is taken.
    pub fn live_holders(&self) -> Vec<&NodeName> {
        let online = self.replicas().members().filter(|holder| holder.is_online && self.is_usable());
        online.map(|holder| &holder.placement.node).collect()
    }

    /// Returns the block size of its data in bytes; `None` if it is that of its pool.
    pub fn block_size(&self) -> Option<u32> {
        self.replicas().block_size().or_else(|| self.imported_block_size())
    }

    pub(crate) fn imported_block_size(&self) -> Option<u32> {
        self.import.as_ref()?.block_size
    }

    /// Space demand of each replica. A snapshot of a thin volume has none.
    pub(crate) fn demand(&self) -> Demand {
        Demand { size: self.footprint, thin: self.footprint.is_zero(), checksums: self.policy.checksums }
    }

    /// Returns the claim on each of its pools.
    pub fn claim(&self) -> CommittedSpace {
        // A pool also gives checksums to the origin of a clone that has them.
        let is_reported = self.replicas().all().any(|replica| replica.integrity().is_some());
        let reserved = self.reserved();
        CommittedSpace {
            guaranteed: Bytes(self.footprint.0 + reserved.guaranteed.0),
            promised: reserved.promised,
            checksummed: (self.policy.checksums || is_reported).into(),
            ..CommittedSpace::default()
        }
    }

    /// Returns true if volumes can be restored from it.
    pub fn is_usable(&self) -> bool {
        self.lifecycle == Lifecycle::Active && self.taken_at.is_some()
    }
}
