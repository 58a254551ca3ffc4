//! Volumes of the node: which desired state each has applied, and which are deleted.
//!
//! A volume's logical volume is found in its pool, or created (`logical`). One that has existed before is
//! never created again, because an empty volume would hide the loss of its data. A volume without replicas is
//! then exported directly, with its layers on it; the `replication` module takes over for all others.
//!
//! A volume is deleted only by a tombstone, or purged from the trash (`trash`) when its pool needs the space.

mod logical;
mod trash;

use std::cell::{Ref, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;

use basalt_bdev::BlockDevice;
use basalt_desired::{DeletedVolume, DesiredNode, DesiredVolume, Problem, Tombstone};
use basalt_exports::{Exports, Withdrawal};
use basalt_ids::{Generation, VolumeId};
use basalt_lvol::PoolClient;

pub(crate) use self::logical::{
    export_of, find_or_create, is_expended, may_convert_import, new_snapshot, released, set_expendable,
    unexpected_replica, volume_problem,
};
use self::trash::Trash;
pub(crate) use self::trash::restore_from_trash;
use crate::jobs::ReconcileError;
use crate::layers::{Layers, Site};
use crate::scope::Marks;

/// Volume that exists, and is exported if it should be.
pub(crate) struct Provisioned {
    pub(crate) size: u64,
    /// Reason why a part of the desired state is not applied.
    pub(crate) unapplied: Option<Problem>,
}

/// State of a volume for which a job has run.
#[derive(Default)]
pub(crate) struct VolumeEntry {
    /// Desired state that is in effect. A job is pending while this differs from the current one.
    pub(crate) applied: Option<Arc<DesiredVolume>>,
    /// True while the logical volume is exported: to hosts, or to peers if it is `replicated`.
    pub(crate) exported: bool,
    pub(crate) replicated: bool,
    /// Revision of the attached hosts that is in effect. It is separate from `applied`, so that a failed
    /// resize does not hold up a detach.
    pub(crate) attached_revision: Option<u64>,
    /// Size in bytes; 0 while the volume does not exist.
    pub(crate) size: u64,
}

impl VolumeEntry {
    /// True if the volume cannot exist before a snapshot is taken, copied or imported.
    pub(crate) fn awaits_snapshot(&self) -> bool {
        self.applied.is_some() && self.size == 0
    }
}

/// Volumes of the node.
pub(crate) struct Volumes {
    exports: Rc<Exports>,
    layers: Rc<Layers>,
    /// Marks for the entries that stop being applied, whose jobs the next pass must find.
    changed: Rc<Marks>,
    entries: RefCell<BTreeMap<VolumeId, VolumeEntry>>,
    /// Generations of the tombstones that have been carried out.
    deleted: RefCell<BTreeMap<VolumeId, Generation>>,
    trash: Trash,
}

impl Volumes {
    pub(crate) fn new(exports: Rc<Exports>, layers: Rc<Layers>, changed: Rc<Marks>) -> Self {
        let (entries, deleted, trash) = Default::default();
        Self { exports, layers, changed, entries, deleted, trash }
    }

    /// State of a volume. The caller must not hold it across a call that changes volumes.
    pub(crate) fn entry(&self, id: VolumeId) -> Option<Ref<'_, VolumeEntry>> {
        Ref::filter_map(self.entries.borrow(), |entries| entries.get(&id)).ok()
    }

    /// Volumes for which a job has run.
    pub(crate) fn ids(&self) -> Vec<VolumeId> {
        self.entries.borrow().keys().copied().collect()
    }

    /// Volumes in the trash.
    pub(crate) fn trash(&self) -> &Trash {
        &self.trash
    }

    /// True if exactly this desired state is in effect.
    pub(crate) fn is_applied(&self, wanted: &Arc<DesiredVolume>) -> bool {
        self.entry(wanted.id).is_some_and(|entry| entry.applied.as_ref() == Some(wanted))
    }

    /// True if a volume that the desired state omits is still exported, and may be on this pool.
    pub(crate) fn serves_unlisted(&self, pool: &str, desired: &DesiredNode) -> bool {
        self.entries.borrow().iter().any(|(id, entry)| {
            let here = entry.applied.as_ref().is_none_or(|applied| applied.pool == pool);
            entry.exported && here && desired.volumes.iter().all(|volume| volume.id != *id)
        })
    }

    /// Records the outcome of a volume's job. `None` stands for a volume that waits for a snapshot.
    pub(crate) fn record(&self, wanted: &Arc<DesiredVolume>, outcome: Option<&Provisioned>) {
        let mut entries = self.entries.borrow_mut();
        let entry = entries.entry(wanted.id).or_default();
        entry.replicated = wanted.replication.is_some();
        entry.exported = outcome.is_some() && (wanted.serve || entry.replicated);
        entry.size = outcome.map_or(0, |volume| volume.size);
        if outcome.is_none_or(|volume| volume.unapplied.is_none()) {
            entry.applied = Some(Arc::clone(wanted));
        }
    }

    /// Records that a volume is a replica from now on.
    pub(crate) fn mark_replicated(&self, id: VolumeId) {
        self.entries.borrow_mut().entry(id).or_default().replicated = true;
    }

    /// Records that a replica is no longer exported to its peers.
    pub(crate) fn mark_replica_closed(&self, id: VolumeId) {
        if let Some(entry) = self.entries.borrow_mut().get_mut(&id).filter(|entry| entry.replicated) {
            (entry.exported, entry.applied) = (false, None);
            self.changed.mark(id);
        }
    }

    /// Makes a volume's job pending although its desired state is the same.
    pub(crate) fn invalidate(&self, id: VolumeId) {
        if let Some(entry) = self.entries.borrow_mut().get_mut(&id) {
            entry.applied = None;
            self.changed.mark(id);
        }
    }

    /// Makes the jobs of all volumes pending that wait for a snapshot.
    pub(crate) fn invalidate_waiting(&self) {
        self.invalidate_waiting_among(|_| true);
    }

    /// Does the same for those whose applied state `among` selects.
    pub(crate) fn invalidate_waiting_among(&self, among: impl Fn(&DesiredVolume) -> bool) {
        for entry in self.entries.borrow_mut().values_mut().filter(|entry| entry.awaits_snapshot()) {
            entry.applied.take_if(|applied| among(applied));
        }
    }

    /// Provisions a volume that has no mirror, and exports or withdraws it.
    pub(crate) async fn reconcile_unreplicated(
        &self,
        pool: &PoolClient,
        wanted: &DesiredVolume,
        may_convert: bool,
    ) -> Result<Provisioned, ReconcileError> {
        let (device, unapplied) = match find_or_create(pool, wanted, may_convert).await {
            Ok(found) => found,
            Err(error) => {
                self.withdraw(wanted.id, Withdrawal::ForNow).await?;
                self.confirm_attached(wanted).await;
                return Err(error);
            }
        };
        let size = device.info().bytes();
        if !wanted.serve {
            self.withdraw(wanted.id, Withdrawal::ForNow).await?;
            return Ok(Provisioned { size, unapplied });
        }
        if self.exports.reservations().is_obsolete(wanted.id) {
            self.withdraw(wanted.id, Withdrawal::ForNow).await?;
        }
        let stack = match self.layers.stack(wanted, Site::Unreplicated) {
            Ok(stack) => stack,
            // No host is served without a stack, so a detach need not wait for it.
            Err(problem) => {
                self.confirm_attached(wanted).await;
                return Err(problem.into());
            }
        };
        let refusal = self.exports.export(&export_of(wanted, stack.on(device), None))?;
        // An exporter that has refused still serves its previous hosts.
        if refusal.is_none() {
            self.confirm_attached(wanted).await;
        }
        Ok(Provisioned { size, unapplied: unapplied.or(refusal) })
    }

    /// Stops serving a volume to hosts, and waits for their I/O.
    pub(crate) async fn withdraw(&self, id: VolumeId, reason: Withdrawal) -> Result<(), Problem> {
        self.layers.release(id, Site::Unreplicated);
        self.exports.withdraw(id, reason).await?;
        self.exports.reservations().forget(id);
        if let Some(entry) = self.entries.borrow_mut().get_mut(&id) {
            (entry.exported, entry.applied) = (false, None);
            self.changed.mark(id);
        }
        Ok(())
    }

    /// Forgets a volume that has been deleted or moved to the trash.
    pub(crate) fn remove(&self, id: VolumeId) {
        self.entries.borrow_mut().remove(&id);
    }

    /// Records that a tombstone has been carried out.
    pub(crate) fn mark_deleted(&self, tombstone: &Tombstone) {
        self.deleted.borrow_mut().insert(tombstone.volume, tombstone.generation);
    }

    /// True if a tombstone has been carried out.
    pub(crate) fn is_deleted(&self, tombstone: &Tombstone) -> bool {
        self.deleted.borrow().get(&tombstone.volume) == Some(&tombstone.generation)
    }

    /// True if a volume has been deleted or moved to the trash, at any generation.
    pub(crate) fn is_gone(&self, id: VolumeId) -> bool {
        self.deleted.borrow().contains_key(&id) || self.trash.contains(id)
    }

    /// Forgets the deletions that the desired state no longer lists.
    pub(crate) fn forget_unlisted_deletions(&self, desired: &DesiredNode) {
        let listed: BTreeSet<VolumeId> =
            desired.tombstones.iter().map(|tombstone| tombstone.volume).collect();
        self.deleted.borrow_mut().retain(|volume, _| listed.contains(volume));
        self.trash.forget_unlisted(desired);
    }

    /// Tombstones of the desired state that have been carried out.
    pub(crate) fn deleted(&self, desired: &DesiredNode) -> Vec<DeletedVolume> {
        let done = desired.tombstones.iter().filter(|tombstone| self.is_deleted(tombstone));
        done.map(|tombstone| DeletedVolume { id: tombstone.volume, generation: tombstone.generation })
            .collect()
    }

    /// Waits for the I/O of hosts that have lost their access, then records the attached hosts as in effect.
    ///
    /// The list is durable, like every desired state before its jobs start. No I/O of an earlier process is
    /// left, because the pool's disks are locked.
    async fn confirm_attached(&self, wanted: &DesiredVolume) {
        let Some(revision) = wanted.attached.revision else { return };
        self.exports.drain(wanted.id).await;
        self.entries.borrow_mut().entry(wanted.id).or_default().attached_revision = Some(revision);
    }
}
