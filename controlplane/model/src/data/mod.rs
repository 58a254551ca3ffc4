//! The room of data: volumes and snapshots with their replicas, measurements and reservations.

mod account;
mod attachment;
mod dataset;
mod expendable;
mod group;
mod health;
mod import;
mod index;
mod integrity;
pub(crate) mod merge;
mod origin;
mod recorded_claim;
mod replica_count;
mod replica_set;
mod replica_view;
mod replication;
mod reservation;
mod revert;
mod shared_report;
mod snapshot;
mod socket;
mod space_use;
mod spec;
mod sufficiency;
mod volume;

pub use account::Account;
pub(crate) use account::in_replicas;
pub use attachment::{Attachment, AttachmentChange, AttachmentRefusal, Attachments};
pub use dataset::Dataset;
pub(crate) use dataset::{DatasetMut, DatasetRef, Kind};
pub(crate) use group::GroupNodes;
pub(crate) use health::says_expended;
pub use import::{Import, ImportRefusal, ImportRequest, ImportSnapshot};
pub(crate) use index::RebuildSide;
pub(crate) use integrity::is_default;
pub use integrity::{Damage, Integrity, IntegrityState};
pub use recorded_claim::RecordedClaim;
pub(crate) use recorded_claim::retention_in;
pub use replica_set::ReplicaSet;
pub(crate) use replica_set::ReplicaSetMut;
pub use replica_view::{ReplicaState, ReplicaView};
pub use replication::{
    LinkKey, RepairPolicy, Replica, ReplicaInternal, ReplicaPolicy, ReplicaRefusal, Replication,
    ReplicationInternal,
};
pub(crate) use replication::{Links, Stage};
pub use reservation::KeepReservation;
pub use revert::{RevertAction, RevertRefusal, RevertRequest, Reverts, former_name};
pub use shared_report::SharedReport;
pub use snapshot::Snapshot;
pub(crate) use space_use::Measurements;
pub use space_use::SpaceUse;

#[cfg(test)]
pub(crate) use spec::tests::full_policy;
pub use spec::{VolumeChange, VolumeSpec};
pub use sufficiency::Need;
pub(crate) use sufficiency::suffices;
pub use volume::{
    AllowedHosts, AnaState, Lifecycle, PathObserved, ReclaimPolicy, Volume, VolumeHealth, VolumeIdentity,
    VolumeObserved, VolumeState,
};

use crate::ids::{Bytes, NodeName, Revision, SnapshotName, VolumeId, VolumeName};
use crate::nodes::{CommittedSpace, Placement};
use crate::tables::Table;
use basalt_desired::Reservation;
use basalt_ids::KeyId;
use index::{Index, Listing};
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

/// Tables of volumes and snapshots. Every change goes through a method that also updates the index.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub(crate) struct Data {
    volumes: Table<VolumeId, Volume>,
    #[serde(skip_serializing_if = "Table::is_empty")]
    snapshots: Table<VolumeId, Snapshot>,
    /// Snapshots that are deleted when their space is needed.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    expendable: BTreeSet<VolumeId>,
    /// Last measurement of each replica of a volume or snapshot, by its node.
    #[serde(skip_serializing_if = "Table::is_empty")]
    space: Table<VolumeId, Measurements>,
    /// Reservations by volume; a volume without one has the default.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    reservations: BTreeMap<VolumeId, Reservation>,
    /// Index that is derived from the rest: rebuilt after decoding.
    #[serde(skip)]
    index: Index,
}

impl Data {
    /// Maximum number of volumes.
    pub(crate) const VOLUMES_MAX: usize = 131_072;
    /// Maximum number of replicas of volumes and snapshots on one node.
    pub(crate) const REPLICAS_ON_NODE_MAX: usize = 65_536;

    /// Takes the stored tables, and builds their index.
    pub(crate) fn restore(
        volumes: Table<VolumeId, Volume>,
        snapshots: Table<VolumeId, Snapshot>,
        expendable: BTreeSet<VolumeId>,
        space: Table<VolumeId, Measurements>,
        reservations: BTreeMap<VolumeId, Reservation>,
    ) -> Self {
        let mut index = Index::default();
        let datasets = volumes.values().map(Volume::dataset).chain(snapshots.values().map(Snapshot::dataset));
        datasets.for_each(|dataset| index.note(dataset, Listing::Add));
        Self { volumes, snapshots, expendable, space, reservations, index }
    }

    /// The volumes by id.
    pub(crate) fn volumes(&self) -> &Table<VolumeId, Volume> {
        &self.volumes
    }

    /// The volume of this name.
    pub(crate) fn volume_named(&self, name: &VolumeName) -> Option<&Volume> {
        self.index.by_name.get(name).and_then(|id| self.volumes.get(id))
    }

    /// The volumes that have a name, from the one after `after` on, by name.
    pub(crate) fn named_volumes(&self, after: Option<&VolumeName>) -> impl Iterator<Item = &Volume> {
        self.index.by_name.after(after).filter_map(|(_, id)| self.volumes.get(id))
    }

    /// The volumes that were released, from the one after `after` on, by id.
    pub(crate) fn released_volumes(&self, after: Option<VolumeId>) -> impl Iterator<Item = &Volume> {
        let start = after.map_or(Bound::Unbounded, Bound::Excluded);
        self.index.released_volumes.range((start, Bound::Unbounded)).filter_map(|id| self.volumes.get(id))
    }

    /// The volumes whose data is on this node, by id.
    pub(crate) fn volumes_on(&self, node: &NodeName) -> impl Iterator<Item = &Volume> {
        self.index.by_node.get(node).into_iter().flatten().filter_map(|id| self.volumes.get(id))
    }

    /// The encrypted volumes whose data is on this node, by id.
    pub(crate) fn encrypted_on(&self, node: &NodeName) -> impl Iterator<Item = &Volume> {
        self.index.encrypted.get(node).into_iter().flatten().filter_map(|id| self.volumes.get(id))
    }

    /// The snapshots by id.
    pub(crate) fn snapshots(&self) -> &Table<VolumeId, Snapshot> {
        &self.snapshots
    }

    /// The snapshot of this name.
    pub(crate) fn snapshot_named(&self, name: &SnapshotName) -> Option<&Snapshot> {
        self.index.snapshots_by_name.get(name).and_then(|id| self.snapshots.get(id))
    }

    /// The snapshots that have a name, from the one after `after` on, by name.
    pub(crate) fn named_snapshots(&self, after: Option<&SnapshotName>) -> impl Iterator<Item = &Snapshot> {
        self.index.snapshots_by_name.after(after).filter_map(|(_, id)| self.snapshots.get(id))
    }

    /// The snapshots that were released, from the one after `after` on, by id.
    pub(crate) fn released_snapshots(&self, after: Option<VolumeId>) -> impl Iterator<Item = &Snapshot> {
        let start = after.map_or(Bound::Unbounded, Bound::Excluded);
        self.index.released_snapshots.range((start, Bound::Unbounded)).filter_map(|id| self.snapshots.get(id))
    }

    /// The snapshots whose data is on this node, by id.
    pub(crate) fn snapshots_on(&self, node: &NodeName) -> impl Iterator<Item = &Snapshot> {
        let ids = self.index.snapshots_by_node.get(node).into_iter().flatten();
        ids.filter_map(|id| self.snapshots.get(id))
    }

    /// The snapshots of a volume, by id.
    pub(crate) fn snapshots_of(&self, volume: VolumeId) -> impl Iterator<Item = &Snapshot> {
        let ids = self.index.snapshots_by_source.get(&volume).into_iter().flatten();
        ids.filter_map(|id| self.snapshots.get(id))
    }

    /// Same as [`Self::snapshots_of`], without reading their records.
    pub(crate) fn snapshot_ids_of(&self, volume: VolumeId) -> impl Iterator<Item = VolumeId> {
        self.index.snapshots_by_source.get(&volume).into_iter().flatten().copied()
    }

    /// Ids of the volumes, then of the snapshots with a replica on this node.
    pub(crate) fn ids_on(&self, node: &NodeName) -> impl Iterator<Item = VolumeId> {
        let sets = [self.index.by_node.get(node), self.index.snapshots_by_node.get(node)];
        sets.into_iter().flatten().flatten().copied()
    }

    /// Returns the number of [`Self::ids_on`].
    pub(crate) fn count_on(&self, node: &NodeName) -> usize {
        let sets = [self.index.by_node.get(node), self.index.snapshots_by_node.get(node)];
        sets.into_iter().flatten().map(BTreeSet::len).sum()
    }

    /// Returns true if [`Self::ids_on`] has this id.
    pub(crate) fn has_replica(&self, node: &NodeName, id: VolumeId) -> bool {
        let sets = [self.index.by_node.get(node), self.index.snapshots_by_node.get(node)];
        sets.into_iter().flatten().any(|ids| ids.contains(&id))
    }

    /// Last report of a node about its replica of a volume or snapshot that is in use.
    pub(crate) fn last_report(&self, node: &NodeName, id: VolumeId) -> Option<&VolumeObserved> {
        self.dataset(id)
            .filter(|dataset| *dataset.lifecycle == Lifecycle::Active)?
            .replicas
            .on(node)?
            .observed
    }

    /// Same as [`Self::last_report`], without a copy; `None` also for a volume or snapshot without a mirror.
    pub(crate) fn shared_report(&self, node: &NodeName, id: VolumeId) -> Option<&Arc<VolumeObserved>> {
        let dataset = self.dataset(id).filter(|dataset| *dataset.lifecycle == Lifecycle::Active)?;
        dataset.replicas.mirror()?.on(node)?.internal.observed.as_ref()
    }

    /// Record of the mirror of a volume or snapshot, if it has one.
    pub(crate) fn replication(&self, id: VolumeId) -> Option<&Replication> {
        self.dataset(id)?.replicas.mirror()
    }

    /// Number of replicated volumes whose target a node is.
    pub(crate) fn targets_on(&self, node: &NodeName) -> u32 {
        self.index.targets.get(node).copied().unwrap_or_default()
    }

    /// Nodes with which a node shares volumes, and the number of those volumes; `None` if there is none.
    pub(crate) fn peers_of(&self, node: &NodeName) -> Option<&BTreeMap<NodeName, u32>> {
        self.index.peers.get(node)
    }

    /// Claims of volumes and snapshots on a pool.
    pub(crate) fn claim(&self, placement: &Placement) -> CommittedSpace {
        self.index.claims.get(placement).copied().unwrap_or_default()
    }

    /// Space that the snapshots of a volume claim in a pool. Their copies outlast the volume's replica there
    /// while the volume lacks redundancy.
    pub(crate) fn claimed_by_snapshots(&self, volume: VolumeId, placement: &Placement) -> Bytes {
        let present =
            self.snapshots_of(volume).filter(|snapshot| snapshot.placements().any(|at| at == placement));
        Bytes(present.map(|snapshot| snapshot.footprint.0).fold(0, u64::saturating_add))
    }

    /// Returns the volume's snapshots that are not taken yet. The volume must stay until they are.
    pub(crate) fn snapshots_to_take(&self, volume: &Volume) -> impl Iterator<Item = &Snapshot> {
        self.snapshots_of(volume.id).filter(|snapshot| snapshot.taken_at.is_none() && !snapshot.is_going())
    }

    /// A volume that is being restored from a snapshot on this node.
    pub(crate) fn restoring(&self, snapshot: VolumeId, node: &NodeName) -> Option<&Volume> {
        let mut ids = self.index.restores.get(&snapshot)?.intersection(self.index.by_node.get(node)?);
        self.volumes.get(ids.next()?)
    }

    /// Returns the released snapshots of a volume that were never taken, with the generation of their
    /// deletion. A user cannot delete them first, because they have no name.
    pub(crate) fn released_untaken(&self, volume: &Volume) -> Vec<(VolumeId, u64)> {
        let released =
            self.snapshots_to_take(volume).filter(|snapshot| snapshot.lifecycle == Lifecycle::Released);
        released.map(|snapshot| (snapshot.id, snapshot.generation + 1)).collect()
    }

    /// Volumes for which a node is to have a socket.
    pub(crate) fn sockets_on(&self, node: &NodeName) -> impl Iterator<Item = VolumeId> {
        self.index.sockets_by_node.get(node).into_iter().flatten().copied()
    }

    /// Returns true if a volume with this key is served.
    pub(crate) fn is_key_served(&self, id: KeyId) -> bool {
        let mut volumes = self.family_ids(id).filter_map(|id| self.volumes.get(&id));
        volumes.any(|volume| volume.lifecycle == Lifecycle::Active)
    }

    /// Ids of the volumes and snapshots with this key that are not in the trash.
    pub(crate) fn family_ids(&self, id: KeyId) -> impl Iterator<Item = VolumeId> {
        self.index.by_key.get(&id).into_iter().flatten().copied()
    }

    /// Volumes with sockets, by the nodes of the sockets.
    pub(crate) fn volumes_with_sockets(&self) -> impl Iterator<Item = &Volume> {
        self.index.sockets_by_node.values().flatten().filter_map(|id| self.volumes.get(id))
    }

    /// Volumes and snapshots whose data has yet to arrive, by pool.
    pub(crate) fn arriving(&self) -> &BTreeMap<Placement, BTreeSet<VolumeId>> {
        &self.index.arriving
    }

    /// Bytes that the volumes in a pool have mapped, without clones.
    pub(crate) fn mapped_in(&self, pool: &Placement) -> u128 {
        self.index.mapped.get(pool).copied().unwrap_or_default()
    }

    /// Number of volumes without a mirror on a node.
    pub(crate) fn unmirrored_on(&self, node: &NodeName) -> u32 {
        self.index.unmirrored.get(node).copied().unwrap_or_default()
    }

    /// Number of running rebuilds from or to a node.
    pub(crate) fn rebuilds_on(&self, side: &(RebuildSide, NodeName)) -> u32 {
        self.index.rebuilds.get(side).copied().unwrap_or_default()
    }

    pub(crate) fn insert(&mut self, dataset: Dataset) {
        self.index.note(dataset.get(), Listing::Add);
        match dataset {
            Dataset::Volume(volume) => drop(self.volumes.insert(volume.id, *volume)),
            Dataset::Snapshot(snapshot) => drop(self.snapshots.insert(snapshot.id, *snapshot)),
        }
    }

    /// Removes a volume or snapshot with its measurements and its mark. A volume's reservation stays.
    pub(crate) fn remove(&mut self, id: VolumeId) -> Option<Dataset> {
        let volume = self.volumes.remove(&id).map(Box::new).map(Dataset::Volume);
        let removed = volume.or_else(|| self.snapshots.remove(&id).map(Box::new).map(Dataset::Snapshot))?;
        self.index.note(removed.get(), Listing::Remove);
        self.space.remove(&id);
        self.expendable.remove(&id);
        Some(removed)
    }

    pub(crate) fn edit(&mut self, id: VolumeId, change: impl FnOnce(DatasetMut<'_>)) {
        self.rewrite(id, |data| data.dataset_mut(id).map_or((), change));
    }

    pub(crate) fn edit_volume(&mut self, id: VolumeId, change: impl FnOnce(&mut Volume)) {
        self.rewrite(id, |data| data.volumes.get_mut(&id).map_or((), change));
    }

    pub(crate) fn edit_snapshot(&mut self, id: VolumeId, change: impl FnOnce(&mut Snapshot)) {
        self.rewrite(id, |data| data.snapshots.get_mut(&id).map_or((), change));
    }

    /// Notes the revision of a change. Returns false if there is no such volume or snapshot.
    pub(crate) fn stamp(&mut self, id: VolumeId, revision: Revision) -> bool {
        self.dataset_mut(id).map(|dataset| *dataset.modified = revision).is_some()
    }

    fn rewrite(&mut self, id: VolumeId, change: impl FnOnce(&mut Self)) {
        self.note_in_index(id, Listing::Remove);
        change(self);
        self.note_in_index(id, Listing::Add);
    }

    fn note_in_index(&mut self, id: VolumeId, listing: Listing) {
        let volume = self.volumes.get(&id).map(Volume::dataset);
        if let Some(dataset) = volume.or_else(|| self.snapshots.get(&id).map(Snapshot::dataset)) {
            self.index.note(dataset, listing);
        }
    }
}
