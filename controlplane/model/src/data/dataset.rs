//! Datasets: volumes and snapshots, as far as they are alike.
//!
//! [`Volume`] and [`Snapshot`] each declare their fields in the sequence in which states store them. Code
//! that treats both alike borrows the common fields as a [`DatasetRef`] or a [`DatasetMut`], in service and
//! in the trash.

use super::{
    Data, Lifecycle, ReplicaSet, ReplicaSetMut, ReplicaView, Snapshot, Volume, VolumeIdentity, VolumeObserved,
};
use crate::ids::{Bytes, ClusterId, Epoch, NodeName, Revision, VolumeId};
use crate::nodes::{Placement, Tombstone};
use basalt_ids::KeyId;
use serde::{Deserialize, Serialize};

/// A volume or a snapshot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Dataset {
    /// A volume.
    Volume(Box<Volume>),
    /// A snapshot.
    Snapshot(Box<Snapshot>),
}

/// Common fields of a volume or snapshot.
#[derive(Clone, Copy)]
pub(crate) struct DatasetRef<'a> {
    pub(crate) kind: Kind<'a>,
    pub(crate) id: VolumeId,
    pub(crate) name: &'a str,
    pub(crate) size: Bytes,
    pub(crate) identity: &'a VolumeIdentity,
    pub(crate) key: Option<KeyId>,
    pub(crate) epoch: Epoch,
    pub(crate) generation: u64,
    pub(crate) lifecycle: &'a Lifecycle,
    pub(crate) created: Revision,
    pub(crate) replicas: ReplicaSet<'a>,
}

/// The volume or snapshot that a [`DatasetRef`] borrows from.
#[derive(Clone, Copy)]
pub(crate) enum Kind<'a> {
    Volume(&'a Volume),
    Snapshot(&'a Snapshot),
}

/// Common fields of a volume or snapshot, for a change.
pub(crate) struct DatasetMut<'a> {
    pub(crate) epoch: &'a mut Epoch,
    pub(crate) generation: &'a mut u64,
    pub(crate) lifecycle: &'a mut Lifecycle,
    pub(crate) modified: &'a mut Revision,
    pub(crate) replicas: ReplicaSetMut<'a>,
}

macro_rules! impl_dataset {
    ($kind:ident, $is_provisioned:expr) => {
        impl $kind {
            /// Returns its replicas.
            pub fn replicas(&self) -> ReplicaSet<'_> {
                let is_provisioned: fn(&Self) -> bool = $is_provisioned;
                let (mirror, observed) = (self.replication.as_ref(), self.observed.as_ref());
                ReplicaSet::new(&self.placement, mirror, observed, &self.state, is_provisioned(self))
            }

            /// Returns the pools that hold a replica.
            pub fn placements(&self) -> impl Iterator<Item = &Placement> {
                self.replicas().placements()
            }

            /// Returns true if a mirror serves its replicas.
            pub fn is_mirrored(&self) -> bool {
                self.replicas().is_mirrored()
            }

            /// Mapped bytes of the largest in-sync replica.
            pub(crate) fn mapped(&self) -> Bytes {
                let replicas = self.replicas();
                replicas.members().map(ReplicaView::mapped).max().unwrap_or(replicas.main().mapped())
            }

            /// Mapped bytes if it claims no space; 0 otherwise.
            pub(crate) fn thin_data(&self) -> Bytes {
                if self.demand().thin { self.mapped() } else { Bytes(0) }
            }

            /// Returns true while it is being deleted.
            pub fn is_going(&self) -> bool {
                matches!(self.lifecycle, Lifecycle::Deleting(_))
            }

            pub(crate) fn dataset(&self) -> DatasetRef<'_> {
                let Self { id, size, key, epoch, generation, created, .. } = *self;
                let Self { identity, lifecycle, .. } = self;
                let (kind, name, replicas) = (Kind::$kind(self), self.name.as_str(), self.replicas());
                DatasetRef {
                    kind,
                    id,
                    name,
                    size,
                    identity,
                    key,
                    epoch,
                    generation,
                    lifecycle,
                    created,
                    replicas,
                }
            }

            pub(crate) fn dataset_mut(&mut self) -> DatasetMut<'_> {
                let Self { epoch, generation, lifecycle, modified, .. } = self;
                let Self { placement, replication, observed, .. } = self;
                let replicas = ReplicaSetMut { placement, mirror: replication.as_mut(), observed };
                DatasetMut { epoch, generation, lifecycle, modified, replicas }
            }
        }
    };
}

impl_dataset!(Volume, |volume| volume.provisioned);
impl_dataset!(Snapshot, |snapshot| snapshot.taken_at.is_some());

impl Dataset {
    pub(crate) fn get(&self) -> DatasetRef<'_> {
        match self {
            Self::Volume(volume) => volume.dataset(),
            Self::Snapshot(snapshot) => snapshot.dataset(),
        }
    }

    pub(crate) fn get_mut(&mut self) -> DatasetMut<'_> {
        match self {
            Self::Volume(volume) => volume.dataset_mut(),
            Self::Snapshot(snapshot) => snapshot.dataset_mut(),
        }
    }
}

impl DatasetRef<'_> {
    pub(crate) fn is_snapshot(self) -> bool {
        matches!(self.kind, Kind::Snapshot(_))
    }

    /// Returns true while it is being deleted.
    pub(crate) fn is_going(self) -> bool {
        matches!(self.lifecycle, Lifecycle::Deleting(_))
    }

    /// Returns true if its data was created, and was not purged before it could return from the trash.
    pub(crate) fn has_data(self) -> bool {
        let main = self.replicas.main();
        main.provisioned && !main.observed.is_some_and(VolumeObserved::is_purged)
    }

    /// Returns the tombstone that deletes its main replica at the next generation.
    pub(crate) fn tombstone(self, cluster: ClusterId) -> Tombstone {
        let Placement { node, pool } = self.replicas.main().placement.clone();
        Tombstone { cluster, volume: self.id, generation: self.generation + 1, node, pool }
    }

    /// Returns its kind and name, for a message.
    pub(crate) fn title(self) -> String {
        format!("{} {}", if self.is_snapshot() { "snapshot" } else { "volume" }, self.name)
    }
}

impl Data {
    /// Returns the volume or snapshot of this id, unless it is in the trash.
    pub(crate) fn dataset(&self, id: VolumeId) -> Option<DatasetRef<'_>> {
        self.volumes.get(&id).map(Volume::dataset).or_else(|| self.snapshots.get(&id).map(Snapshot::dataset))
    }

    /// Returns the volumes, then the snapshots with a replica on this node.
    pub(crate) fn datasets_on(&self, node: &NodeName) -> impl Iterator<Item = DatasetRef<'_>> {
        self.ids_on(node).filter_map(|id| self.dataset(id))
    }

    /// Volumes, then snapshots on a node that are being deleted.
    pub(crate) fn going_on(&self, node: &NodeName) -> impl Iterator<Item = DatasetRef<'_>> {
        self.index.going.get(node).into_iter().flatten().filter_map(|(_, id)| self.dataset(*id))
    }

    pub(super) fn dataset_mut(&mut self, id: VolumeId) -> Option<DatasetMut<'_>> {
        let volume = self.volumes.get_mut(&id).map(Volume::dataset_mut);
        volume.or_else(|| self.snapshots.get_mut(&id).map(Snapshot::dataset_mut))
    }

    /// Returns true if a volume has a snapshot that stays, and has no mirror yet.
    pub(crate) fn has_unmirrored_snapshot(&self, volume: VolumeId) -> bool {
        self.snapshots_of(volume).any(|snapshot| !snapshot.is_mirrored() && !snapshot.is_going())
    }

    pub(crate) fn datasets_in(&self, pool: &Placement) -> impl Iterator<Item = DatasetRef<'_>> {
        self.datasets_on(&pool.node).filter(move |one| !one.is_going() && one.replicas.at(pool).is_some())
    }
}

impl Volume {
    /// Mapped bytes of the replica in a pool that no other volume shares. Those of a restored volume are
    /// unknown, and count as 0.
    pub(crate) fn unshared_in(&self, placement: &Placement) -> Bytes {
        let replica = self.replicas().at(placement).filter(|_| self.restored_from.is_none());
        replica.map(ReplicaView::mapped).unwrap_or_default()
    }
}

impl Snapshot {
    /// Data that a new copy brings to its pool, or that an import has yet to write.
    pub(crate) fn arriving_data(&self) -> Bytes {
        match self.unfinished_import() {
            Some(import) => Bytes(import.data.0.saturating_sub(self.mapped().0)),
            None => self.thin_data(),
        }
    }
}
