//! Progress of the journal: the map changes that are pending, written and durable, and the place of the next
//! group. [`crate::pool::journal`] writes the groups.
//!
//! Changes are numbered from 1, and pass the three states in that order.

use std::collections::{BTreeMap, VecDeque};

use smallvec::SmallVec;

use crate::id::VolumeId;
use crate::layout::{GroupValidity, JournalRecord};

/// Durability that a caller waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Until {
    /// At least in the disk's cache: survives a crash of the process.
    Written,
    /// Survives a power failure.
    Durable,
}

/// Position of the next journal group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Position {
    /// Bytes of the current journal that are in use.
    pub(crate) used: u64,
    /// Sequence number of the next group.
    pub(crate) sequence: u64,
    /// Checkpoint that the groups follow.
    pub(crate) checkpoint: u64,
    /// Sequence number of the first group.
    pub(crate) first: u64,
}

#[derive(Debug, Default)]
pub(crate) struct Journal {
    position: Position,
    last: u64,
    written: u64,
    durable: u64,
    /// Mask of the disks whose write caches may hold unflushed groups, or data that these point to.
    unflushed_disks: u64,
    /// True if a group, or data that a change names, may be only in a write cache.
    needs_flush: bool,
    /// Records of the changes after `written`, each with its number.
    pending: VecDeque<(u64, JournalRecord)>,
    /// Extents of volumes that are held, each with the change that it waits for.
    held: BTreeMap<(VolumeId, u64), u64>,
    /// Memory of the last commit's records and of its last group, which the next ones use again.
    pub(crate) spare_records: Vec<JournalRecord>,
    pub(crate) spare_bytes: Vec<u8>,
}

impl Journal {
    /// Returns the journal of an imported pool. Replayed records count as one change that is written and not
    /// durable, because their groups may be unflushed until the next checkpoint.
    pub(crate) fn new(position: Position, has_replayed: bool) -> Self {
        let (last, unflushed_disks) = if has_replayed { (1, u64::MAX) } else { (0, 0) };
        Self { position, last, written: last, unflushed_disks, needs_flush: has_replayed, ..Self::default() }
    }

    pub(crate) fn position(&self) -> Position {
        self.position
    }

    pub(crate) fn unflushed_disks(&self) -> u64 {
        self.unflushed_disks
    }

    /// Number of the last change.
    pub(crate) fn last(&self) -> u64 {
        self.last
    }

    /// Number of the last change that has reached a state.
    pub(crate) fn reached(&self, state: Until) -> u64 {
        match state {
            Until::Written => self.written,
            Until::Durable => self.durable,
        }
    }

    /// True if a group could be written at once, and without a flush before it.
    pub(crate) fn is_idle(&self) -> bool {
        self.durable == self.last && !self.needs_flush
    }

    /// Notes a completed write that must be flushed before the next flushed group.
    pub(crate) fn require_flush(&mut self) {
        self.needs_flush = true;
    }

    /// Returns whether a flush is required. The caller does it, and holds the journal's lock until its end.
    pub(crate) fn take_flush(&mut self) -> bool {
        std::mem::take(&mut self.needs_flush)
    }

    /// Counts a change, and queues its record. Its data is durable, or has had [`Self::require_flush`].
    pub(crate) fn append(&mut self, record: JournalRecord) {
        self.last += 1;
        self.pending.push_back((self.last, record));
    }

    /// Counts a change without a record. Unless it is an intent, no group may be written until a checkpoint
    /// has it.
    pub(crate) fn count_unrecorded(&mut self) {
        self.last += 1;
    }

    /// Drops the pending records of a volume whose deletion is durable. They must not reach a later volume
    /// with the same id.
    pub(crate) fn forget(&mut self, volume: VolumeId) {
        self.pending.retain(|(_, record)| record.volume != volume);
    }

    /// Records for the next group. They stay pending until [`Self::note_written`].
    pub(crate) fn pending(&self) -> impl Iterator<Item = JournalRecord> {
        self.pending.iter().map(|(_, record)| *record)
    }

    /// Keeps requests from writing an extent in place until the last change is written. Such a write would be
    /// acknowledged at once, and lost with the change if the process crashed.
    pub(crate) fn hold(&mut self, volume: VolumeId, extent: u64) {
        self.held.insert((volume, extent), self.last);
    }

    pub(crate) fn holds(&self, volume: VolumeId, extent: u64) -> bool {
        self.held.contains_key(&(volume, extent))
    }

    /// Moves on behind a group that was written.
    pub(crate) fn note_group(&mut self, bytes: u64, validity: GroupValidity) {
        self.unflushed_disks = match validity {
            GroupValidity::Always => 0,
            GroupValidity::WhileCachesLive { disks, .. } => disks,
        };
        self.position.used += bytes;
        self.position.sequence += 1;
    }

    /// Notes that groups or a checkpoint have all changes up to this one. Returns the extents that are no
    /// longer held.
    ///
    /// Their records are never written afterwards: a replay would apply them over a newer checkpoint.
    pub(crate) fn note_written(&mut self, change: u64) -> SmallVec<[(VolumeId, u64); 32]> {
        assert!(change <= self.last, "a change is made before it is written");
        self.written = self.written.max(change);
        self.pending.retain(|(number, _)| *number > change);
        self.held.extract_if(.., |_, awaited| *awaited <= change).map(|(extent, _)| extent).collect()
    }

    /// Notes that all changes up to this one are durable.
    pub(crate) fn note_durable(&mut self, change: u64) {
        assert!(change <= self.written, "a change is written before it is durable");
        self.durable = self.durable.max(change);
    }

    /// Begins the current journal again, for a checkpoint that is captured anew with all of its groups. No
    /// group may be written until that is durable, because the last durable checkpoint still needs the old
    /// ones.
    pub(crate) fn restart(&mut self) {
        self.position = Position { used: 0, first: self.position.sequence, ..self.position };
        self.unflushed_disks = 0;
    }

    /// Lets later groups follow a checkpoint, in the other journal. A checkpoint that ran out of metadata
    /// space is captured again under the same number, and keeps the groups that already follow it.
    pub(crate) fn follow(&mut self, checkpoint: u64) {
        if self.position.checkpoint != checkpoint {
            let first = self.position.sequence;
            self.position = Position { used: 0, sequence: first, checkpoint, first };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::layout::Chunks;

    const VOLUME: VolumeId = VolumeId(uuid::Uuid::nil());

    fn changed(extents: &[u64]) -> Journal {
        let mut journal = Journal::default();
        for &extent in extents {
            journal.append(JournalRecord { volume: VOLUME, extent, chunks: Chunks::UNMAPPED, intent: None });
            journal.hold(VOLUME, extent);
        }
        journal
    }

    #[test]
    fn an_extent_is_held_until_its_last_change_is_written() {
        let mut journal = changed(&[7, 8, 7]);
        assert_eq!(journal.note_written(2)[..], [(VOLUME, 8)]);
        assert!(journal.holds(VOLUME, 7) && !journal.holds(VOLUME, 8));
        assert_eq!(journal.note_written(3)[..], [(VOLUME, 7)]);
    }

    #[test]
    fn a_record_that_a_checkpoint_has_is_not_written_again() {
        let mut journal = changed(&[7, 8]);
        journal.note_written(1);
        assert_eq!(journal.pending().map(|record| record.extent).collect::<Vec<_>>(), [8]);
    }

    #[test]
    fn a_slow_checkpoint_does_not_take_the_progress_of_groups_back() {
        let mut journal = changed(&[1, 2, 3]);
        for (written, durable) in [(3, 2), (1, 1)] {
            journal.note_written(written);
            journal.note_durable(durable);
        }
        assert_eq!([Until::Written, Until::Durable].map(|state| journal.reached(state)), [3, 2]);
    }

    #[test]
    fn a_replay_is_not_durable_and_depends_on_all_caches() {
        let mut journal = Journal::new(Position::default(), true);
        assert!(journal.reached(Until::Durable) < journal.last());
        assert_eq!(journal.unflushed_disks(), u64::MAX);
        journal.note_group(1024, GroupValidity::Always);
        assert_eq!(journal.unflushed_disks(), 0);
    }

    #[test]
    fn a_checkpoint_that_is_captured_twice_keeps_its_groups() {
        let mut journal = Journal::default();
        for _ in 0..2 {
            journal.note_group(1024, GroupValidity::Always);
            journal.follow(1);
        }
        assert_eq!(journal.position(), Position { used: 1024, sequence: 2, checkpoint: 1, first: 1 });
    }
}
