//! Desired state of a replica: its meaning for this node, and its validation.

use std::collections::BTreeSet;
use std::sync::Arc;

use basalt_bdev::BlockSize;
use basalt_desired::{Content, DesiredNode, DesiredReplica, DesiredReplication, DesiredVolume, ReplicaRole};
use basalt_device_nvmf::{LinkSecret, RemoteReplica};
use basalt_exports::Exports;
use basalt_ids::{ReplicaId, VolumeId};

/// Desired state of this node's replica of a volume or snapshot.
#[derive(Clone, Copy)]
pub(crate) struct ReplicaSpec<'a> {
    pub(crate) volume: &'a DesiredVolume,
    pub(crate) replication: &'a DesiredReplication,
    /// Replica on this node.
    pub(crate) local: &'a DesiredReplica,
}

impl<'a> ReplicaSpec<'a> {
    /// Returns `None` for a volume without replicas.
    pub(crate) fn of(volume: &'a DesiredVolume) -> Option<Self> {
        let replication = volume.replication.as_ref()?;
        let local = replication.replicas.iter().find(|replica| replica.id == replication.local)?;
        Some(Self { volume, replication, local })
    }

    pub(crate) fn find(desired: &'a DesiredNode, id: VolumeId) -> Option<Self> {
        desired.volumes.iter().find(|volume| volume.id == id).and_then(|volume| Self::of(volume))
    }

    /// Replicas among these entries, without those of snapshots.
    pub(crate) fn of_volumes(
        entries: impl Iterator<Item = &'a Arc<DesiredVolume>>,
    ) -> impl Iterator<Item = Self> {
        entries.filter_map(|entry| Self::of(entry)).filter(|spec| spec.source().is_none())
    }

    /// Volume that a snapshot is of; `None` for a volume. An import is its own source.
    pub(crate) fn source(self) -> Option<VolumeId> {
        match self.volume.content {
            Content::SnapshotOf(source) => Some(source),
            Content::Imported { .. } => Some(self.volume.id),
            Content::Blank | Content::RestoredFrom(_) => None,
        }
    }

    /// True if this node has an in-sync replica of a volume, or holds a snapshot.
    pub(crate) fn is_in_sync(self) -> bool {
        self.local.role.is_member()
    }

    /// True if no other node has an in-sync replica, or holds the snapshot.
    pub(crate) fn is_last_in_sync(self) -> bool {
        self.in_sync().eq([self.local])
    }

    /// True if the node serves hosts, or runs the mirror that repairs a released volume.
    pub(crate) fn needs_path(self) -> bool {
        self.volume.serve || self.volume.is_target()
    }

    /// True if this node is to copy the snapshot now.
    pub(crate) fn is_to_copy(self) -> bool {
        self.source().is_some()
            && self.local.role == ReplicaRole::Rebuilding
            && self.in_sync().next().is_some()
    }

    pub(crate) fn in_sync(self) -> impl Iterator<Item = &'a DesiredReplica> {
        self.replication.replicas.iter().filter(|replica| replica.role.is_member())
    }

    /// Name of the target's node, if a target is named.
    pub(crate) fn target_node(self) -> Option<&'a str> {
        self.node_of(self.replication.target?)
    }

    /// Name of a replica's node.
    pub(crate) fn node_of(self, id: ReplicaId) -> Option<&'a str> {
        self.replication.replicas.iter().find(|replica| replica.id == id).map(|replica| replica.node.as_str())
    }

    /// Block size that hosts see, once it is committed.
    pub(crate) fn block_size(self) -> Option<BlockSize> {
        self.replication.block_size.and_then(BlockSize::new)
    }

    /// Secret of the links to and from this node. `None` for a key that a release before 0.3.0 has sent in
    /// clear text: the links stay closed until the control plane has replaced it.
    pub(crate) fn secret(self) -> Option<LinkSecret> {
        self.replication.authenticated.then_some(LinkSecret(self.replication.key.0))
    }

    /// Addresses and key of a replica on another node; `None` without a [secret](Self::secret).
    pub(crate) fn remote(self, replica: &DesiredReplica, exports: &Exports) -> Option<RemoteReplica> {
        Some(RemoteReplica {
            volume: self.volume.id,
            replica: replica.id,
            secret: self.secret()?,
            addresses: replica.addresses.clone(),
            faster: exports.rdma_routes(&replica.rdma_addresses),
        })
    }
}

/// Checks that the replicas of a volume do not contradict each other.
pub(crate) fn validate(volume: &DesiredVolume) -> Result<(), &'static str> {
    let Some(replication) = &volume.replication else { return Ok(()) };
    let spec = ReplicaSpec::of(volume).ok_or("the node's own replica is not among those of its volume")?;
    let replicas = &replication.replicas;
    let ensure = |holds: bool, fault| if holds { Ok(()) } else { Err(fault) };
    ensure(replicas.is_sorted_by(|a, b| a.id < b.id), "the replicas of a volume are not sorted by id")?;
    if spec.source().is_some() {
        return Ok(());
    }
    ensure(replicas.len() <= ReplicaId::PER_VOLUME_MAX, "a volume has too many replicas")?;
    let slots = replicas.iter().map(|replica| replica.slot).filter(|slot| *slot < DesiredReplica::SLOTS);
    let disjoint = slots.collect::<BTreeSet<_>>().len() == replicas.len();
    ensure(disjoint, "a replica has no range of controller ids of its own")?;
    let known_block = replication.block_size.is_none_or(|bytes| matches!(bytes, 512 | 4096));
    ensure(known_block, "a block size is neither 512 nor 4096")?;
    let size = replication.served_size;
    let fits = size <= volume.size && size.is_multiple_of(4096);
    ensure(fits, "a served size is not a multiple of 4096, or exceeds its volume")?;
    let Some(target) = replication.target else { return Ok(()) };
    ensure(replicas.iter().any(|replica| replica.id == target), "a target is not a replica of its volume")?;
    ensure(size > 0 && spec.in_sync().next().is_some(), "a served volume has no size or no in-sync replica")
}
