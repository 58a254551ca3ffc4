//! Copies of one volume and its snapshots on this node, from the oldest snapshot to the volume.
//!
//! They share most of their blocks, and the newest copy that has a block scrubs it. So a snapshot leaves out
//! what it shares with a newer copy whose scrub has ended in the same round.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};

use basalt_desired::{Content, DesiredVolume};
use basalt_ids::VolumeId;
use basalt_replica_wire::ScrubRecord;

use super::LocalCopy;
use crate::replication::ReplicaSpec;

/// Place of a copy, which sorts by lineage and then from the oldest to the newest.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Place {
    volume: VolumeId,
    /// Checkpoint that has made a snapshot; the highest number for a volume.
    created: u64,
    id: VolumeId,
}

/// All copies of the node.
#[derive(Default)]
pub(super) struct Lineages(RefCell<BTreeMap<Place, Weak<LocalCopy>>>);

impl Place {
    pub(super) fn of(copy: &DesiredVolume, created: u64) -> Self {
        match copy.content {
            Content::SnapshotOf(volume) => Self { volume, created, id: copy.id },
            _ => Self { volume: copy.id, created: u64::MAX, id: copy.id },
        }
    }
}

impl Lineages {
    pub(super) fn insert(&self, copy: &Rc<LocalCopy>) {
        self.0.borrow_mut().insert(copy.place, Rc::downgrade(copy));
    }
}

impl LocalCopy {
    /// Returns the nearest newer copy that has been scrubbed for a request, or else since this one, whose
    /// record is `own`.
    pub(super) fn scrubbed_successor(&self, own: &ScrubRecord) -> Option<VolumeId> {
        let is_requested = own.running.request != own.last.request;
        let is_fresh = |record: &ScrubRecord| match is_requested {
            true => record.last.request == own.running.request,
            false => record.last.time > own.last.time.max(own.since),
        };
        // A replica also gets the record of a scrub that has run without it.
        let mut read = self.newer().filter(|(copy, record)| record.last.time >= copy.in_sync_since.get());
        read.find(|(_, record)| is_fresh(record)).map(|(copy, _)| copy.id)
    }

    /// Returns the records of the newer copies that have yet to end their scrubs for this copy's request.
    pub(super) fn awaited_successors(&self) -> Vec<ScrubRecord> {
        let request = self.spec.borrow().policy.scrub_request;
        let is_awaited = |(copy, record): &(Rc<Self>, ScrubRecord)| {
            copy.spec.borrow().policy.scrub_request == request && Some(record.last.request) != request
        };
        self.newer().filter(is_awaited).map(|(_, record)| record).collect()
    }

    /// Wakes the scrubs of the older copies, which may wait for this one.
    pub(super) fn wake_older(&self) {
        let all = self.shared.lineages.0.borrow();
        let older = all.range(..self.place).rev().take_while(|(place, _)| place.volume == self.place.volume);
        older.filter_map(|(_, copy)| copy.upgrade()).for_each(|copy| copy.scrub_doorbell.ring());
    }

    /// Lists the newer copies in the same pool that scrubs read, the nearest first.
    fn newer(&self) -> impl Iterator<Item = (Rc<Self>, ScrubRecord)> {
        let all = self.shared.lineages.0.borrow();
        let lineage = all.range(self.place..).take_while(|(place, _)| place.volume == self.place.volume);
        let copies = Vec::from_iter(lineage.filter_map(|(_, copy)| copy.upgrade()));
        let is_read = |copy: &Rc<Self>| {
            copy.id != self.id
                && copy.pool.id() == self.pool.id()
                && copy.device.has_checksums()
                && ReplicaSpec::of(&copy.spec.borrow()).is_none_or(ReplicaSpec::is_in_sync)
        };
        copies.into_iter().filter(is_read).filter_map(|copy| copy.record().map(|record| (copy, record)))
    }
}

impl Drop for LocalCopy {
    fn drop(&mut self) {
        let mut all = self.shared.lineages.0.borrow_mut();
        // A later copy may have taken the place.
        if all.get(&self.place).is_some_and(|copy| copy.strong_count() == 0) {
            all.remove(&self.place);
        }
    }
}
