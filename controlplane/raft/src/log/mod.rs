//! The durable log of a member: entries, hard state and snapshots on a [`Disk`].

mod entries;
mod identity;
mod record;
mod recovery;
mod snapshot;
mod storage;
#[cfg(test)]
mod tests;

pub use identity::Identity;
pub(crate) use record::{RunningCrc, crc};
pub use snapshot::{PendingSnapshot, ReceivedSnapshot, Snapshot, SnapshotHeader, WrittenSnapshot};

use crate::convert::{entry_from_raft, membership_from_raft, membership_to_raft};
use crate::disk::{Disk, DiskFile};
use crate::error::LogError;
use crate::message::{LogEntry, Membership};
use basalt_clock::{mark, planted};
use basalt_model::{ClusterId, DiskId, MemberId};
use entries::{Entries, Place};
use raft::eraftpb::{ConfState, Entry};
use record::{HardState, Record, SEGMENT_HEADER};
use std::cell::Cell;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Size of the applied entries that stay in memory, in segments. Older ones are read from the disk.
const HELD_SEGMENTS: u64 = 2;

/// A segment of the log on the disk.
#[derive(Debug)]
struct Segment {
    sequence: u64,
    /// The highest index of its entries; 0 without entries.
    last_index: u64,
}

/// The segment that is written to.
#[derive(Debug)]
struct Writer<F> {
    file: F,
    sequence: u64,
    /// Offset of the next write.
    length: u64,
    /// Offset up to which the file is synced.
    synced: u64,
}

/// The durable log of one member.
///
/// Changes are gathered in memory and become durable with [`Log::sync`]. After an error the log is unusable,
/// because it is not known what is on the disk.
#[derive(Debug)]
pub struct Log<D: Disk> {
    disk: D,
    identity: Identity,
    segment_bytes: u64,
    /// All segments, oldest first; the last one is the writer's.
    segments: Vec<Segment>,
    writer: Writer<D::File>,
    /// Files of the segments before the writer's, by their sequence numbers.
    finished: BTreeMap<u64, D::File>,
    pending: Vec<Record>,
    hard: HardState,
    /// The membership after the last entry that was applied.
    membership: ConfState,
    entries: Entries,
    snapshot: Option<SnapshotHeader>,
    /// Set when a transfer could not read the newest snapshot. It is not sent again, and a new one is due.
    is_unreadable: bool,
    /// Bytes of entries since the last snapshot was begun.
    bytes_since_snapshot: u64,
    /// Set when a peer needs a snapshot that is newer than the newest.
    wanted: Cell<bool>,
}

impl<D: Disk> Log<D> {
    /// Member and cluster that the disk belongs to.
    pub fn identity(&self) -> Identity {
        self.identity
    }

    /// Returns true when the disk has no cluster's log yet.
    pub fn is_blank(&self) -> bool {
        self.snapshot.is_none()
    }

    /// Header of the newest snapshot.
    pub fn snapshot(&self) -> Option<&SnapshotHeader> {
        self.snapshot.as_ref()
    }

    /// Reads the whole state of a snapshot from its file, and verifies it.
    pub fn read_snapshot(&mut self, header: &SnapshotHeader) -> Result<Vec<u8>, LogError> {
        let data = self.read_chunk(header, 0, header.length)?;
        header.verify(crc(&data))?;
        Ok(data)
    }

    /// Reads a part of a snapshot's state, unverified. An error leaves the log usable.
    pub(crate) fn read_chunk(
        &mut self,
        header: &SnapshotHeader,
        start: u64,
        length: u64,
    ) -> Result<Vec<u8>, LogError> {
        snapshot::read(&mut self.disk, header, start, length)
    }

    /// Notes that a transfer could not read a snapshot. Only the newest one needs to be written anew.
    pub(crate) fn note_unreadable(&mut self, header: &SnapshotHeader, error: &LogError) {
        if self.snapshot.as_ref() == Some(header) {
            // The message of damage tells the user to replace the member, which is not needed here.
            tracing::error!(?error, "the newest snapshot cannot be read; writing a new one");
            self.is_unreadable = true;
        }
    }

    /// Returns true when the newest snapshot must be written anew, even at the same index.
    pub(crate) fn is_snapshot_unreadable(&self) -> bool {
        self.is_unreadable
    }

    /// Binds the disk to a cluster, permanently.
    pub fn bind_cluster(&mut self, cluster: ClusterId) -> Result<(), LogError> {
        match self.identity.cluster {
            Some(bound) if bound == cluster => return Ok(()),
            Some(found) => return Err(LogError::OtherCluster { found, expected: cluster }),
            None => {}
        }
        self.identity.cluster = Some(cluster);
        identity::store(&mut self.disk, &self.identity)
    }

    /// Makes this disk the first voter of a new group whose state is `data`. Index and term 1 stand for the
    /// bootstrap.
    pub fn bootstrap(&mut self, data: Vec<u8>) -> Result<(), LogError> {
        assert!(self.is_blank(), "bootstrap of a log that is in use");
        let membership = Membership { voters: vec![self.identity.member.get()], ..Membership::default() };
        self.install(Snapshot { index: 1, term: 1, membership, data: Arc::new(data) })?;
        self.set_hard_state(HardState { term: 1, vote: 0, commit: 1 });
        self.sync()
    }

    /// The entries after an index, committed or not; for the recovery of a log that was just opened.
    pub fn entries_after(&self, index: u64) -> Vec<LogEntry> {
        self.entries.held().filter(|entry| entry.index > index).map(entry_from_raft).collect()
    }

    /// Restarts the log from a state at a later index and term, with a new membership; for a recovery.
    pub fn restart_from(
        &mut self,
        index: u64,
        membership: Membership,
        data: Vec<u8>,
    ) -> Result<(), LogError> {
        assert!(index > self.last().0, "a recovery goes on after everything that the log holds");
        let term = self.hard.term.max(self.last().1) + 1;
        self.install(Snapshot { index, term, membership, data: Arc::new(data) })?;
        self.set_hard_state(HardState { term, vote: 0, commit: index });
        self.sync()
    }

    /// Replaces everything with a snapshot, for an installation or a recovery. Durable after [`Log::sync`]; a
    /// crash before leaves either the old log or the snapshot.
    fn install(&mut self, snapshot: Snapshot) -> Result<(), LogError> {
        let header = snapshot::store(&mut self.disk, &snapshot)?;
        self.reset(header);
        Ok(())
    }

    /// Restarts the log after a snapshot whose file is durable.
    fn reset(&mut self, header: SnapshotHeader) {
        let (index, term) = (header.index, header.term);
        self.pending.clear();
        self.pending.push(Record::Reset { index, term });
        self.entries = Entries::after((index, term));
        self.membership = membership_to_raft(&header.membership);
        self.snapshot = Some(header);
        self.is_unreadable = false;
        self.bytes_since_snapshot = 0;
        self.hard.commit = self.hard.commit.max(index);
        self.hard.term = self.hard.term.max(term);
        self.pending.push(Record::HardState(self.hard));
        mark!("raft-log-reset");
    }

    /// Appends entries; those that were at or above the first one's index are replaced.
    fn append(&mut self, entries: Vec<Entry>) {
        for entry in entries {
            if entry.index <= self.last().0 {
                mark!("log-suffix-replaced");
            }
            self.bytes_since_snapshot += entry_bytes(&entry.data);
            self.pending.push(Record::Entry(entry_from_raft(&entry)));
            self.entries.push(entry, None);
        }
    }

    fn set_hard_state(&mut self, hard: HardState) {
        if hard != self.hard {
            self.hard = hard;
            if planted!("vote-not-persisted") {
                self.pending.push(Record::HardState(HardState { vote: 0, ..hard }));
                return;
            }
            self.pending.push(Record::HardState(hard));
        }
    }

    /// Appends the entries and hard state of a raft `Ready`, and syncs them if `must_sync`.
    pub(crate) fn persist(
        &mut self,
        entries: Vec<Entry>,
        hard: Option<&raft::eraftpb::HardState>,
        must_sync: bool,
    ) -> Result<(), LogError> {
        self.append(entries);
        if let Some(hard) = hard {
            self.set_hard_state(HardState { term: hard.term, vote: hard.vote, commit: hard.commit });
        }
        if must_sync { self.sync() } else { self.write() }
    }

    /// Buffers a new commit index, to be written with the next records.
    pub(crate) fn note_commit(&mut self, commit: u64) {
        self.set_hard_state(HardState { commit, ..self.hard });
    }

    /// Persists the commit index.
    pub(crate) fn sync_commit(&mut self, index: u64) -> Result<(), LogError> {
        self.note_commit(self.hard.commit.max(index));
        self.sync()
    }

    /// Begins the file of a snapshot that another member sends. It replaces any earlier such file.
    pub(crate) fn begin_receiving(
        &mut self,
        index: u64,
        term: u64,
        membership: Membership,
    ) -> Result<ReceivedSnapshot<D::File>, LogError> {
        snapshot::begin_receiving(&mut self.disk, index, term, membership)
    }

    /// Installs the snapshot that was received, durably.
    pub(crate) fn install_received(&mut self, written: WrittenSnapshot) -> Result<(), LogError> {
        snapshot::adopt_received(&mut self.disk, &written)?;
        self.reset(written.0);
        self.sync()
    }

    /// Removes the file of a snapshot that was received, or a part of it.
    pub(crate) fn discard_received(&mut self) -> Result<(), LogError> {
        snapshot::discard_received(&mut self.disk)
    }

    /// Frees the memory of old entries. The raft library reads applied ones only to send them.
    pub(crate) fn note_applied(&mut self, index: u64) {
        self.entries.evict(index, self.segment_bytes.saturating_mul(HELD_SEGMENTS));
    }

    /// Installs a snapshot whose state is in memory, durably.
    pub(crate) fn install_snapshot(&mut self, snapshot: Snapshot) -> Result<(), LogError> {
        self.install(snapshot)?;
        self.sync()
    }

    /// Notes the membership after the last entry that was applied.
    pub(crate) fn set_membership(&mut self, membership: ConfState) {
        self.membership = membership;
    }

    /// Returns true when a peer needs a newer snapshot than there is.
    pub(crate) fn snapshot_wanted(&self) -> bool {
        self.wanted.get()
    }

    /// Bytes of entries since the last snapshot was begun.
    pub(crate) fn bytes_since_snapshot(&self) -> u64 {
        self.bytes_since_snapshot
    }

    /// Writes the buffered records, and syncs them.
    fn sync(&mut self) -> Result<(), LogError> {
        self.write()?;
        if planted!("log-not-synced") {
            return Ok(());
        }
        if self.writer.synced < self.writer.length {
            self.writer.file.sync()?;
            self.writer.synced = self.writer.length;
        }
        if self.writer.length >= self.segment_bytes {
            self.roll()?;
        }
        Ok(())
    }

    /// Writes the buffered records without a sync.
    fn write(&mut self) -> Result<(), LogError> {
        if self.pending.is_empty() {
            return Ok(());
        }
        let mut bytes = Vec::new();
        let Writer { sequence, length, synced, .. } = self.writer;
        for record in &self.pending {
            let start = bytes.len();
            record.emit(&mut bytes, sequence, length, synced);
            if let (Record::Entry(entry), Some(segment)) = (record, self.segments.last_mut()) {
                let place = Place { sequence, offset: length + start as u64, length: bytes.len() - start };
                self.entries.set_place(entry.index, place);
                segment.last_index = segment.last_index.max(entry.index);
            }
        }
        self.pending.clear();
        self.writer.file.write_at(length, &bytes)?;
        self.writer.length += bytes.len() as u64;
        Ok(())
    }

    /// Begins a new segment.
    fn roll(&mut self) -> Result<(), LogError> {
        let sequence = self.writer.sequence + 1;
        let next = create_segment(&mut self.disk, sequence, self.hard)?;
        let finished = std::mem::replace(&mut self.writer, next);
        self.finished.insert(finished.sequence, finished.file);
        self.segments.push(Segment { sequence, last_index: 0 });
        mark!("segment-rolled");
        Ok(())
    }

    /// Begins a snapshot of the state at `index`, which must be the last applied entry.
    pub(crate) fn begin_snapshot(
        &mut self,
        index: u64,
        term: u64,
    ) -> Result<PendingSnapshot<D::File>, LogError> {
        let membership = membership_from_raft(&self.membership);
        self.bytes_since_snapshot = 0;
        snapshot::begin(&mut self.disk, index, term, membership)
    }

    /// Makes a written snapshot the newest, and compacts the log up to the previous snapshot. Discards it
    /// instead if a newer snapshot was installed since it was begun.
    pub(crate) fn finish_snapshot(&mut self, written: WrittenSnapshot) -> Result<(), LogError> {
        let covered = self.snapshot.as_ref().map_or(0, |older| older.index);
        if written.0.index < covered || (written.0.index == covered && !self.is_unreadable) {
            mark!("snapshot-superseded");
            return snapshot::discard(&mut self.disk, &written);
        }
        snapshot::adopt(&mut self.disk, &written)?;
        self.snapshot = Some(written.0);
        self.wanted.set(false);
        // A start cannot fall back to an unreadable snapshot, so the log before it stays.
        if std::mem::take(&mut self.is_unreadable) { Ok(()) } else { self.compact(covered) }
    }

    /// Drops entries up to `index`, in memory and, by whole segments, on the disk.
    fn compact(&mut self, index: u64) -> Result<(), LogError> {
        self.entries.compact(index);
        let last = self.segments.len() - 1;
        let removable =
            self.segments[..last].iter().take_while(|segment| segment.last_index <= index).count();
        for segment in self.segments.drain(..removable) {
            self.finished.remove(&segment.sequence);
            self.disk.remove(&segment_name(segment.sequence))?;
            mark!("segment-removed");
        }
        Ok(())
    }

    /// Index and term of the last entry.
    pub fn last(&self) -> (u64, u64) {
        self.entries.last()
    }
}

/// Approximate size in the log of an entry with this data.
fn entry_bytes(data: &[u8]) -> u64 {
    data.len() as u64 + 64
}

fn segment_name(sequence: u64) -> String {
    format!("log-{sequence:016x}")
}

/// Creates a segment that begins with the hard state, durably.
fn create_segment<D: Disk>(
    disk: &mut D,
    sequence: u64,
    hard: HardState,
) -> Result<Writer<D::File>, LogError> {
    let mut file = disk.create(&segment_name(sequence))?;
    let mut bytes = record::segment_header(sequence).to_vec();
    Record::HardState(hard).emit(&mut bytes, sequence, 0, SEGMENT_HEADER as u64);
    file.write_at(0, &bytes)?;
    file.sync()?;
    disk.sync_directory()?;
    let length = bytes.len() as u64;
    Ok(Writer { file, sequence, length, synced: length })
}

/// Settings of a log.
#[derive(Debug, Clone, Copy)]
pub struct LogConfig {
    /// The member that the disk must belong to.
    pub member: MemberId,
    /// The identity that an empty disk gets.
    pub new_disk: DiskId,
    /// The size at which a new segment is begun.
    pub segment_bytes: u64,
}
