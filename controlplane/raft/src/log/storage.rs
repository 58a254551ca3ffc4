//! Log as the raft library reads it.

use super::Log;
use super::entries::{Place, Slot};
use crate::convert::{entry_to_raft, metadata_to_raft};
use crate::disk::{Disk, DiskFile};
use crate::log::record;
use raft::eraftpb::{Entry, HardState, Snapshot};
use raft::{GetEntriesContext, RaftState, Storage, StorageError};

/// Bytes of evicted entries after which a message is full. Many messages are built in one turn.
const READ_BYTES_MAX: usize = 128 << 10;

impl<D: Disk> Log<D> {
    /// Reads an evicted entry from its segment; `None` if the disk has lost it.
    fn read_entry(&self, Place { sequence, offset, length }: Place) -> Option<Entry> {
        basalt_clock::mark!("log-entry-read");
        let mut bytes = vec![0; length];
        self.finished.get(&sequence).unwrap_or(&self.writer.file).read_at(offset, &mut bytes).ok()?;
        match record::parse_part(&bytes, sequence, usize::try_from(offset).ok()?)?.record {
            record::Record::Entry(entry) => Some(entry_to_raft(entry)),
            record::Record::HardState(_) | record::Record::Reset { .. } => None,
        }
    }

    /// Asks for a snapshot that covers an entry which cannot be read. The library then sends a snapshot.
    fn lost(&self, index: u64) -> raft::Error {
        if !self.wanted.replace(true) {
            tracing::error!(index, "an entry of the log cannot be read; writing a snapshot");
        }
        raft::Error::Store(StorageError::Compacted)
    }

    fn slot(&self, index: u64) -> raft::Result<&Slot> {
        let is_cut = index <= self.entries.before().0;
        let missing = if is_cut { StorageError::Compacted } else { StorageError::Unavailable };
        self.entries.get(index).ok_or(raft::Error::Store(missing))
    }
}

impl From<record::HardState> for HardState {
    fn from(state: record::HardState) -> Self {
        HardState { term: state.term, vote: state.vote, commit: state.commit, ..HardState::default() }
    }
}

impl<D: Disk> Storage for Log<D> {
    fn initial_state(&self) -> raft::Result<RaftState> {
        Ok(RaftState::new(self.hard.into(), self.membership.clone()))
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        _context: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        let limit = max_size.into().unwrap_or(u64::MAX);
        let (mut size, mut read_bytes, mut entries) = (0, 0, Vec::new());
        for index in low..high {
            let Slot { entry, place, .. } = self.slot(index)?;
            let entry = entry.as_deref().cloned().or_else(|| {
                read_bytes += (*place)?.length;
                self.read_entry((*place)?)
            });
            let entry = entry.ok_or_else(|| self.lost(index))?;
            size += (entry.data.len() + entry.context.len()) as u64 + 24;
            if (size > limit || read_bytes > READ_BYTES_MAX) && !entries.is_empty() {
                break;
            }
            entries.push(entry);
        }
        Ok(entries)
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        let (before, term) = self.entries.before();
        if index == before { Ok(term) } else { Ok(self.slot(index)?.term) }
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.entries.before().0 + 1)
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.last().0)
    }

    /// Returns the newest snapshot's metadata; its data is sent in chunks. If it is too old for `to`
    /// or unreadable, requests a new snapshot.
    fn snapshot(&self, request_index: u64, to: u64) -> raft::Result<Snapshot> {
        let fits = |snapshot: &&super::SnapshotHeader| {
            let members = &snapshot.membership;
            let mut all = members.voters.iter().chain(&members.learners).chain(&members.voters_outgoing);
            !self.is_unreadable && snapshot.index >= request_index && all.any(|id| *id == to)
        };
        let Some(newest) = self.snapshot.as_ref().filter(fits) else {
            self.wanted.set(true);
            return Err(raft::Error::Store(StorageError::SnapshotTemporarilyUnavailable));
        };
        Ok(metadata_to_raft(newest.index, newest.term, &newest.membership))
    }
}
