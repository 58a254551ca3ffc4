//! The trash: deleted volumes and snapshots whose data is kept for a time. docs/internals/trash.md describes
//! the whole mechanism.
//!
//! An entry has no name and claims no space. Its node purges the data when the pool needs the space;
//! otherwise it is purged when its time is over. That time is running time, which leaders count and commit,
//! so that no clock that jumps purges anything.

mod dropped;

pub(crate) use dropped::{Dropped, DroppedReplicas};

use crate::data::{Dataset, ReplicaSet, Volume, VolumeSpec};
use crate::ids::{Bytes, NodeName, PoolName, Revision, RunningTime, Timestamp, VolumeId, VolumeName};
use crate::nodes::{Placement, Tombstone};
use crate::refusal_kind::RefusalKind;
use crate::tables::{Table, edit};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// Trash of the cluster, with the clock that it ages by.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Trash {
    #[serde(default, skip_serializing_if = "Table::is_empty")]
    entries: Table<VolumeId, Trashed>,
    /// Running time that was committed so far.
    #[serde(default, skip_serializing_if = "is_zero")]
    clock: RunningTime,
    #[serde(default, skip_serializing_if = "Retention::is_default")]
    retention: Retention,
    /// Entries by node: derived, rebuilt after decoding.
    #[serde(skip)]
    by_node: BTreeMap<NodeName, BTreeSet<VolumeId>>,
    /// Retained entries, sorted by expiry time: derived.
    #[serde(skip)]
    due: BTreeSet<(RunningTime, VolumeId)>,
}

/// Default retention time of deleted data.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Retention(pub RunningTime);

impl Retention {
    /// Maximum retention time: ten years.
    pub const MAX: RunningTime = RunningTime(3_650 * 24 * 3_600_000);

    fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

impl Default for Retention {
    fn default() -> Self {
        Self(RunningTime(24 * 3_600_000))
    }
}

/// A deleted volume or snapshot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Trashed {
    /// The whole record, with the generation of the deletion.
    pub data: Dataset,
    /// Time of the deletion; for display only.
    pub deleted_at: Timestamp,
    /// The revision of the deletion: its position in the purge queue.
    pub deleted: Revision,
    /// The running time from which on it ages.
    pub since: RunningTime,
    /// Retention time.
    pub retention: RunningTime,
    /// Space that its purge would free, as last reported; `None` until the node has reported the deletion.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reclaimable: Option<Bytes>,
    /// Reclaimable space of each replica whose node has reported; `reclaimable` is their sum.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) reported: BTreeMap<NodeName, Bytes>,
    /// Tombstone that purges the data. Once it is set, the entry cannot be restored.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub purge: Option<Tombstone>,
}

/// Trash entry for display.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TrashItem {
    /// Id, by which it is restored.
    pub id: VolumeId,
    /// The name that it had.
    pub name: String,
    /// The volume that it is a snapshot of; `None` for a volume.
    pub snapshot_of: Option<VolumeName>,
    /// The size that hosts saw.
    pub size: Bytes,
    /// Node and pool of its data.
    pub placement: Placement,
    /// Time of the deletion.
    pub deleted_at: Timestamp,
    /// Remaining retention time; 0 while it is being purged.
    pub remaining: RunningTime,
    /// Space that its purge would free, as last reported.
    pub reclaimable: Option<Bytes>,
    /// True once its node is told to purge it. From then on it cannot be restored.
    pub purging: bool,
    /// Last claim of a volume, as `NAMESPACE/NAME`. Content that a revert has replaced has that of its volume
    /// while both are in the trash.
    pub claim: Option<String>,
    /// Settings that a restore must repeat; `None` for a snapshot, and from a member that does not report
    /// them.
    pub former: Option<FormerSpec>,
}

/// Settings of a deleted volume that the object which restores it must have.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FormerSpec {
    /// Number of replicas; the object may ask for more.
    pub replicas: u8,
    /// Thin provisioning.
    pub thin: bool,
    /// Encryption at rest.
    pub encrypted: bool,
}

/// Report of a node about one entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrashObserved {
    /// Generation of the deletion that it is about.
    pub generation: u64,
    /// True if the data is gone, as its space was needed.
    pub purged: bool,
    /// Space that a purge would free; an estimate.
    pub reclaimable: Bytes,
}

impl Trashed {
    /// Permanent id.
    pub fn id(&self) -> VolumeId {
        self.data.get().id
    }

    /// The name that it had.
    pub fn name(&self) -> &str {
        self.data.get().name
    }

    /// Node and pool of its data.
    pub fn placement(&self) -> &Placement {
        self.replicas().main().placement
    }

    /// Replicas whose data is kept.
    pub fn replicas(&self) -> ReplicaSet<'_> {
        self.data.get().replicas
    }

    /// Returns the pools that hold a replica.
    pub fn placements(&self) -> impl Iterator<Item = &Placement> {
        self.replicas().placements()
    }

    /// Pool of the replica on one of its nodes.
    pub(crate) fn placement_on(&self, node: &NodeName) -> &Placement {
        self.replicas().on(node).map_or(self.placement(), |replica| replica.placement)
    }

    /// Space that a purge would free on one of its nodes; `None` until that has reported the deletion.
    pub(crate) fn reclaimable_on(&self, node: &NodeName) -> Option<Bytes> {
        if self.replicas().is_mirrored() { self.reported.get(node).copied() } else { self.reclaimable }
    }

    fn sum_reports(&mut self) {
        self.reclaimable =
            self.reported.values().copied().reduce(|sum, more| Bytes(sum.0.saturating_add(more.0)));
    }

    /// The generation of the deletion.
    pub fn generation(&self) -> u64 {
        self.data.get().generation
    }

    /// The size that hosts saw.
    pub fn size(&self) -> Bytes {
        self.data.get().size
    }

    /// Space on disks at the last report.
    pub(crate) fn allocated(&self) -> Bytes {
        self.replicas().main().observed.and_then(|observed| observed.allocated).unwrap_or(self.size())
    }

    /// Returns false for a volume, and for the saved data of a deleted replica, which is its own source.
    fn is_deleted_snapshot(&self) -> bool {
        matches!(&self.data, Dataset::Snapshot(snapshot) if snapshot.source != snapshot.id)
    }

    fn due(&self) -> RunningTime {
        RunningTime(self.since.0.saturating_add(self.retention.0))
    }
}

impl Trash {
    /// Maximum number of retained entries; beyond it one is purged.
    pub const MAX: usize = 16_384;
    /// Longest step of the clock. A longer time that a leader has counted is cut to it.
    pub const STEP_MAX: RunningTime = RunningTime(5 * 60_000);

    /// Returns true if this is the trash of a new cluster.
    pub(crate) fn is_untouched(&self) -> bool {
        *self == Self::default()
    }

    /// Entries by id, those that are being purged included.
    pub fn entries(&self) -> &Table<VolumeId, Trashed> {
        &self.entries
    }

    /// The entries after `after`, by id.
    pub fn after(&self, after: Option<VolumeId>) -> impl Iterator<Item = &Trashed> {
        self.entries.after(after.as_ref()).map(|(_, entry)| entry)
    }

    /// Entries of a node, by id.
    pub fn on(&self, node: &NodeName) -> impl Iterator<Item = &Trashed> {
        self.by_node.get(node).into_iter().flatten().filter_map(|id| self.entries.get(id))
    }

    /// Default retention time of deleted data.
    pub fn retention(&self) -> RunningTime {
        self.retention.0
    }

    /// The least running time until something is purged; `None` while nothing ages.
    pub fn next_due(&self) -> Option<RunningTime> {
        self.due.first().map(|(due, _)| RunningTime(due.0.saturating_sub(self.clock.0)))
    }

    /// The least running time that is left to an entry.
    pub fn remaining(&self, entry: &Trashed) -> RunningTime {
        match entry.purge {
            Some(_) => RunningTime(0),
            None => RunningTime(entry.due().0.saturating_sub(self.clock.0)),
        }
    }

    /// Returns the entry of this id, for display.
    pub fn find(&self, id: VolumeId) -> Option<TrashItem> {
        self.entries.get(&id).map(|entry| self.item(entry))
    }

    /// Returns the deleted volume of this id, as it was.
    pub fn volume(&self, id: VolumeId) -> Option<&Volume> {
        let Dataset::Volume(volume) = &self.entries.get(&id)?.data else { return None };
        Some(volume)
    }

    /// Returns the deleted volume whose revert has replaced this content, or else the content itself.
    fn owner_of<'a>(&'a self, content: &'a Volume) -> &'a Volume {
        if content.reverts.is_none() || content.name != content.former_name() {
            return content;
        }
        let mut others =
            self.entries.keys().filter(|id| **id != content.id).filter_map(|id| self.volume(*id));
        others.find(|volume| volume.is_or_was(content.id)).unwrap_or(content)
    }

    /// Converts an entry for display.
    pub fn item(&self, entry: &Trashed) -> TrashItem {
        TrashItem {
            id: entry.id(),
            name: entry.name().to_owned(),
            snapshot_of: match &entry.data {
                Dataset::Volume(_) => None,
                Dataset::Snapshot(snapshot) => Some(snapshot.volume.clone()),
            },
            size: entry.size(),
            placement: entry.placement().clone(),
            deleted_at: entry.deleted_at,
            remaining: self.remaining(entry),
            reclaimable: entry.reclaimable,
            purging: entry.purge.is_some(),
            claim: match &entry.data {
                Dataset::Volume(volume) => self.owner_of(volume).last_claim().map(str::to_owned),
                Dataset::Snapshot(_) => None,
            },
            former: match &entry.data {
                Dataset::Volume(volume) => {
                    let VolumeSpec { replicas, thin, encrypted, .. } = volume.spec;
                    Some(FormerSpec { replicas, thin, encrypted })
                }
                Dataset::Snapshot(_) => None,
            },
        }
    }

    /// Adds an entry with this retention time.
    pub(crate) fn put(
        &mut self,
        data: Dataset,
        deleted: Revision,
        deleted_at: Timestamp,
        retention: RunningTime,
    ) {
        let since = self.clock;
        let entry = Trashed {
            data,
            deleted_at,
            deleted,
            since,
            retention,
            reclaimable: None,
            reported: BTreeMap::new(),
            purge: None,
        };
        self.index(&entry);
        self.entries.insert(entry.id(), entry);
    }

    /// Removes an entry.
    pub(crate) fn take(&mut self, id: VolumeId) -> Option<Trashed> {
        let entry = self.entries.remove(&id)?;
        self.due.remove(&(entry.due(), id));
        for placement in entry.placements() {
            edit(&mut self.by_node, &placement.node, |ids| ids.remove(&id));
        }
        Some(entry)
    }

    /// Changes an entry, whose replicas may get other nodes by that.
    pub(crate) fn edit(&mut self, id: VolumeId, change: impl FnOnce(&mut Trashed)) {
        if let Some(mut entry) = self.take(id) {
            change(&mut entry);
            self.index(&entry);
            self.entries.insert(id, entry);
        }
    }

    /// Marks the link keys of all entries, so that each is replaced if its entry is restored.
    pub(crate) fn expire_link_keys(&mut self) {
        for entry in self.entries.values_mut() {
            entry.data.get_mut().replicas.edit_mirror(|known| known.link_key_expired = true);
        }
    }

    /// Forgets the replica of a mirrored entry on one node. Returns true if a member is left.
    pub(crate) fn forget_replica(&mut self, id: VolumeId, node: &NodeName) -> bool {
        let Some(entry) = self.entries.get_mut(&id) else { return false };
        entry.reported.remove(node);
        entry.sum_reports();
        edit(&mut self.by_node, node, |ids| ids.remove(&id));
        entry.data.get_mut().replicas.forget(node)
    }

    /// Records the tombstone that purges an entry.
    pub(crate) fn order(&mut self, id: VolumeId, tombstone: Tombstone) {
        if let Some(entry) = self.entries.get_mut(&id) {
            self.due.remove(&(entry.due(), id));
            entry.purge = Some(tombstone);
        }
    }

    /// Notes the space that the purge of an entry would free.
    pub(crate) fn observe(&mut self, id: VolumeId, node: &NodeName, reclaimable: Bytes) {
        if let Some(entry) = self.entries.get_mut(&id) {
            entry.reclaimable = Some(reclaimable);
            if entry.replicas().is_mirrored() {
                entry.reported.insert(node.clone(), reclaimable);
                entry.sum_reports();
            }
        }
    }

    /// Advances the clock for deletions up to a revision. Returns the expired entries, oldest first.
    pub(crate) fn pass(&mut self, elapsed: RunningTime, since: Revision) -> Vec<VolumeId> {
        let elapsed = elapsed.min(Self::STEP_MAX);
        self.clock.0 = self.clock.0.saturating_add(elapsed.0);
        // Selected first, so that only these entries are copied while a view shares the table.
        let newer = self.entries.values().filter(|entry| entry.deleted > since && entry.purge.is_none());
        for id in Vec::from_iter(newer.map(Trashed::id)) {
            let Some(entry) = self.entries.get_mut(&id) else { continue };
            self.due.remove(&(entry.due(), entry.id()));
            entry.since.0 = entry.since.0.saturating_add(elapsed.0);
            self.due.insert((entry.due(), entry.id()));
        }
        let clock = self.clock;
        let mut over: Vec<_> = self.due.iter().take_while(|(due, _)| *due <= clock).copied().collect();
        over.sort_by_key(|(_, id)| self.entries.get(id).map(|entry| entry.deleted));
        over.into_iter().map(|(_, id)| id).collect()
    }

    /// Returns the entry to purge, if more than the maximum are retained. Schedules delete many snapshots,
    /// which must not push out deleted volumes: while they fill more than half, the oldest of them goes.
    pub(crate) fn surplus(&self, oldest_goes: bool) -> Option<VolumeId> {
        if self.due.len() <= Self::MAX {
            return None;
        }
        let kept = self.entries.values().filter(|entry| entry.purge.is_none());
        let snapshots = kept.clone().filter(|entry| entry.is_deleted_snapshot());
        if !oldest_goes && snapshots.clone().count() > Self::MAX / 2 {
            return snapshots.min_by_key(|entry| entry.deleted).map(Trashed::id);
        }
        kept.min_by_key(|entry| entry.deleted).map(Trashed::id)
    }

    /// Recomputes the derived fields.
    pub(crate) fn reindex(&mut self) {
        let entries = std::mem::take(&mut self.entries);
        entries.values().for_each(|entry| self.index(entry));
        self.entries = entries;
    }

    fn index(&mut self, entry: &Trashed) {
        let id = entry.id();
        for placement in entry.placements() {
            edit(&mut self.by_node, &placement.node, |ids| ids.insert(id));
        }
        if entry.purge.is_none() {
            self.due.insert((entry.due(), id));
        }
    }

    /// Changes in the report of a node about its trash.
    pub(crate) fn trash_changes(
        &self,
        node: &NodeName,
        seen: &BTreeMap<VolumeId, TrashObserved>,
    ) -> BTreeMap<VolumeId, TrashObserved> {
        let has_changed = |(id, seen): &(&VolumeId, &TrashObserved)| {
            let entry = self.entries.get(id).filter(|entry| entry.placement_on(node).node == *node);
            entry.is_some_and(|entry| {
                let known = !seen.purged && entry.reclaimable_on(node) == Some(seen.reclaimable);
                entry.generation() == seen.generation && !known
            })
        };
        seen.iter().filter(has_changed).map(|(id, seen)| (*id, *seen)).collect()
    }

    pub(crate) fn set_retention(&mut self, retention: RunningTime) {
        self.retention = Retention(retention);
    }
}

/// Reason why a command about trash was refused.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "snake_case")]
pub enum TrashRefusal {
    /// Id that is not in the trash.
    #[error("nothing with id {id} is in the trash: `kubectl basalt trash` lists its contents")]
    Missing {
        /// The id.
        id: VolumeId,
    },
    /// Entry that is being purged.
    #[error("{id} is being purged and cannot be brought back any more")]
    BeingPurged {
        /// The id.
        id: VolumeId,
    },
    /// A snapshot comes back as a snapshot.
    #[error("{id} in the trash is a snapshot: a Snapshot object with spec.snapshotId: {id} brings it back")]
    IsSnapshot {
        /// The id.
        id: VolumeId,
    },
    /// A volume comes back as a volume.
    #[error("{id} in the trash is a volume: a Volume object with spec.volumeId: {id} brings it back")]
    IsVolume {
        /// The id.
        id: VolumeId,
    },
    /// Entry that no longer fits its pool.
    #[error(
        "{id} is in the trash, but pool {pool} of node {node} has no room for it any more{}: delete something else there and try again, \
         before its own space is needed",
        lacking(*.missing)
    )]
    NoRoom {
        /// The id.
        id: VolumeId,
        /// Node and pool of its data.
        node: NodeName,
        /// The pool.
        pool: PoolName,
        /// Space that is missing; 0 where the pool would be full.
        missing: Bytes,
    },
    /// Retention time above the maximum.
    #[error("deleted data is kept for 3650 days at most: ask for less")]
    Retention,
}

impl TrashRefusal {
    pub(crate) fn kind(&self) -> RefusalKind {
        match self {
            Self::Missing { .. } => RefusalKind::NotFound,
            Self::BeingPurged { .. } => RefusalKind::Precondition,
            Self::IsSnapshot { .. } | Self::IsVolume { .. } | Self::Retention => RefusalKind::Invalid,
            Self::NoRoom { .. } => RefusalKind::Exhausted,
        }
    }
}

/// Missing space in words.
fn lacking(missing: Bytes) -> String {
    match missing.0 {
        0 => " (thin volumes could write nothing new)".to_owned(),
        _ => format!(" ({} are missing)", missing.at_least()),
    }
}

fn is_zero(time: &RunningTime) -> bool {
    time.0 == 0
}
