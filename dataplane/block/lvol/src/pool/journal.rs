//! Journal: makes changes of extent maps durable without a checkpoint (docs/internals/disk-format.md,
//! "Journal").
//!
//! A first write, a copy-on-write or a discard changes the extent map in memory, and queues a record with the
//! new state of that extent. The queued records are appended to the journal on the lead disk as one *group*.
//! This is a group commit: changes that arrive during one write share the next. A change goes through three
//! states:
//!
//! 1. **Pending**: only in memory. Its request is not acknowledged yet.
//! 2. **Written**: in a group that may still be in the disk's write cache. It survives a crash of the
//!    process, so a request without FUA is acknowledged.
//! 3. **Durable**: it survives a power failure. Flushes and FUA requests wait for this, and so does the reuse
//!    of any extent that the change has freed.
//!
//! # Why it is safe
//!
//! A record must never outlive the data that it points to, or a volume would show what the extent held
//! before. Each of the two kinds of group ensures that in its own way:
//!
//! - A *flushed* group is written once its data and all earlier groups are durable. That takes a flush of the
//!   disks, unless all of them were written with FUA. A replay always applies it.
//! - An *unflushed* group saves that flush. It carries a hash of the lifetimes of the write caches that it
//!   depends on, which changes when one of them may have been lost. A replay applies it only if the hash
//!   still matches or a flushed group follows it. Otherwise it is dropped, which loses no write that a host
//!   has flushed.
//!
//! A replica's durable write need not wait for its data before its record is written: [`super::intents`].
//!
//! Each group is stored twice, with a checksum and a sequence number, so that a replay
//! ([`super::journal_replay`]) can tell damage from the end of the journal.
//!
//! There are two journals, which alternate with each checkpoint. New groups therefore never overwrite those
//! that the last durable checkpoint still needs. A checkpoint starts when the journal is half full. If a
//! journal write fails, the pool is read-only until a resume has written a checkpoint.

use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use basalt_clock::{mark, planted};

use super::Inner;
use super::state::Until;
use super::suspension::Failed;
use crate::error::{DiskFault, ReadOnlyReason};
use crate::layout::{GroupId, GroupValidity, JournalRecord, encode_group};

/// Dirty pages at which a checkpoint starts on its own. Bounds the memory that it needs.
const DIRTY_MAX: usize = 8192;
/// Most records whose memory is kept for the next commit.
const SPARE_RECORDS_MAX: usize = 256;

/// Result of an attempt to write a group.
enum Attempt {
    Done,
    /// The journal has no room for it.
    Full,
    /// The flush of a member has failed, and only a checkpoint can suspend that disk.
    MemberFailed,
}

impl Inner {
    /// Commits all map changes so far. Returns true if this call did the commit itself; for
    /// [`Until::Durable`], a flush that was required before the call has then been done.
    ///
    /// Group commit: changes that arrive while a group is written share the next one.
    pub(super) async fn commit_map_changes(self: &Rc<Self>, until: Until) -> Result<bool, ReadOnlyReason> {
        let wanted = self.state.borrow().journal.last();
        loop {
            if self.state.borrow().journal.reached(until) >= wanted {
                mark!("lvol-journal-shared");
                return Ok(false);
            }
            if let Some(reason) = &self.state.borrow().read_only {
                return Err(reason.clone());
            }
            {
                let Some(_lock) = self.journal_lock.try_lock() else {
                    self.journal_lock.released().await;
                    continue;
                };
                if self.state.borrow().journal.reached(Until::Written) >= wanted && self.flush_suffices() {
                    match self.flush_written().await {
                        Ok(()) => return Ok(true),
                        Err(failed) if failed.spares_lead() => {}
                        Err(failed) => return Err(self.journal_failed(failed.fault)),
                    }
                } else {
                    match self.write_group(until).await? {
                        Attempt::Done => {
                            self.checkpoint_if_due();
                            return Ok(true);
                        }
                        Attempt::Full => mark!("lvol-journal-full"),
                        Attempt::MemberFailed => {}
                    }
                }
            }
            self.checkpoint().await?;
        }
    }

    /// Makes all earlier writes durable, data and map changes.
    pub(super) async fn sync(self: &Rc<Self>) -> Result<(), ReadOnlyReason> {
        self.state.borrow_mut().journal.require_flush();
        if self.commit_map_changes(Until::Durable).await? {
            return Ok(());
        }
        // Another caller did the commit. Its flush may have come before data that was written in place.
        match self.flush_disks().await {
            Ok(()) => Ok(()),
            Err(failed) if failed.spares_lead() => self.commit().await,
            Err(failed) => Err(ReadOnlyReason::MetadataWriteFailed(Arc::new(failed.fault))),
        }
    }

    /// Flushes the disks if the journal requires it. That makes all written groups durable, unless some are
    /// unflushed ones, which need a flushed group after them.
    async fn flush_written(&self) -> Result<(), Failed> {
        let written = self.state.borrow().journal.reached(Until::Written);
        if self.state.borrow_mut().journal.take_flush() {
            self.flush_disks().await.inspect_err(|_| self.state.borrow_mut().journal.require_flush())?;
        } else {
            mark!("lvol-group-without-flush");
        }
        if self.flush_suffices() {
            self.note_durable(written);
        }
        Ok(())
    }

    /// Returns whether all written groups are flushed ones: then a flush makes them durable, without another
    /// group.
    fn flush_suffices(&self) -> bool {
        self.shared.cache_lifetime().is_none() && self.state.borrow().journal.unflushed_disks() == 0
    }

    /// Returns the validity of an unflushed group with these records. It depends on the caches of the lead,
    /// of the disks that the records point to, and of those that earlier unflushed groups depend on.
    fn validity_of(&self, records: &[JournalRecord]) -> GroupValidity {
        let Some(all) = self.shared.cache_lifetime() else { return GroupValidity::Always };
        let named = records.iter().fold(0, |disks, record| disks | record.chunks.disks());
        let disks = self.state.borrow().journal.unflushed_disks() | named | 1;
        match self.shared.cache_lifetime_of(disks) {
            Some(cache_lifetime) => GroupValidity::WhileCachesLive { cache_lifetime, disks },
            None => GroupValidity::WhileCachesLive { cache_lifetime: all, disks: u64::MAX },
        }
    }

    /// Notes that all map changes up to this one are durable.
    pub(super) fn note_durable(&self, change: u64) {
        let mut state = self.state.borrow_mut();
        state.journal.note_durable(change);
        state.intents.note_durable(change);
        state.space.note_durable(change);
        self.shared.durable_change.fetch_max(change, Ordering::AcqRel);
    }

    fn journal_failed(&self, fault: DiskFault) -> ReadOnlyReason {
        mark!("lvol-journal-failed");
        let reason = ReadOnlyReason::MetadataWriteFailed(Arc::new(fault));
        self.state.borrow_mut().read_only = Some(reason.clone());
        reason
    }

    /// Writes all pending records and intents in as many groups as they need, and at least one.
    async fn write_group(self: &Rc<Self>, until: Until) -> Result<Attempt, ReadOnlyReason> {
        // Intents that are still being written belong to a commit whose future was dropped.
        self.finish_intents(false);
        let (mut records, last_change, durable) = {
            let mut state = self.state.borrow_mut();
            let for_intents = state.intents.need_durable_group() && !planted!("lvol-confirmation-cached");
            let mut records = std::mem::take(&mut state.journal.spare_records);
            records.extend(state.journal.pending());
            state.take_intents(&mut records);
            (records, state.journal.last(), until == Until::Durable || !self.shared.volatile || for_intents)
        };
        let written = self.write_records(&records, durable).await;
        records.clear();
        records.shrink_to(SPARE_RECORDS_MAX);
        self.state.borrow_mut().journal.spare_records = records;
        self.finish_intents(matches!(written, Ok(Attempt::Done)));
        match written {
            Ok(Attempt::Done) => {
                self.state.borrow_mut().note_written(last_change);
                if durable {
                    self.note_durable(last_change);
                }
                Ok(Attempt::Done)
            }
            Ok(other) => Ok(other),
            Err(fault) => Err(self.journal_failed(fault)),
        }
    }

    async fn write_records(&self, records: &[JournalRecord], durable: bool) -> Result<Attempt, DiskFault> {
        let validity = if durable { GroupValidity::Always } else { self.validity_of(records) };
        // A flushed group is written only once its data and all earlier groups are durable.
        if validity == GroupValidity::Always && !planted!("lvol-journal-before-data") {
            match self.flush_written().await {
                Ok(()) => {}
                Err(failed) if failed.spares_lead() => return Ok(Attempt::MemberFailed),
                Err(failed) => return Err(failed.fault),
            }
        }
        let lead = self.lead();
        let block = lead.block().bytes() as usize;
        let mut rest = records;
        loop {
            let (id, offset, room) = self.next_group();
            let spare = std::mem::take(&mut self.state.borrow_mut().journal.spare_bytes);
            let (bytes, taken) = encode_group(id, validity, rest, block, spare);
            if bytes.len() as u64 > room {
                return Ok(Attempt::Full);
            }
            rest = &rest[taken..];
            // If another group of this commit follows, this one must be durable before it.
            let durably = durable || (validity == GroupValidity::Always && !rest.is_empty());
            match durably && !planted!("lvol-journal-not-flushed") {
                true => lead.write_durably(offset, &bytes).await?,
                false => lead.write(offset, &bytes).await?,
            }
            if !durably && !planted!("lvol-group-overtakes-cached-group") {
                self.state.borrow_mut().journal.require_flush();
            }
            self.state.borrow_mut().journal.note_group(bytes.len() as u64, validity);
            self.state.borrow_mut().journal.spare_bytes = bytes;
            if rest.is_empty() {
                return Ok(Attempt::Done);
            }
        }
    }

    /// Id of the next group, its offset on the lead, and the bytes that are left in the journal.
    fn next_group(&self) -> (GroupId, u64, u64) {
        let state = self.state.borrow();
        let (journal, geometry) = (state.journal.position(), &state.checkpoints.superblock().geometry);
        let id = GroupId { pool: self.id, checkpoint: journal.checkpoint, sequence: journal.sequence };
        let start = geometry.journal_offset + journal.checkpoint % 2 * geometry.journal_bytes;
        (id, start + journal.used, geometry.journal_bytes - journal.used)
    }

    /// Starts a checkpoint before the journal is full, or too many pages are dirty.
    fn checkpoint_if_due(self: &Rc<Self>) {
        let half_full = {
            let state = self.state.borrow();
            state.journal.position().used * 2 > state.checkpoints.superblock().geometry.journal_bytes
        };
        if half_full || self.pages.dirty_count() > DIRTY_MAX {
            self.start_checkpoint();
        }
    }

    /// Starts a checkpoint in the background, unless one is about to start.
    pub(super) fn start_checkpoint(self: &Rc<Self>) {
        if self.checkpoint_wanted.replace(true) {
            return;
        }
        let inner = Rc::clone(self);
        drop(self.handle.spawn(async move {
            inner.checkpoint_wanted.set(false);
            // A failure shows in the pool's health.
            if inner.checkpoint().await.is_ok() {
                inner.reclaim().await;
            }
        }));
    }
}
