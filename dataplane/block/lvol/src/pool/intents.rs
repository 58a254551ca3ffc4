//! Intents: a durable first write in one step (docs/internals/disk-format.md, "Intents").
//!
//! An intent is a journal record that is written beside its data, and has a hash of that data. The write is
//! acknowledged once both are durable. The usual record follows in a later group, and *confirms* it. An
//! import checks the data of each intent without a confirmation ([`super::journal_replay`]).
//!
//! # Why it is safe
//!
//! - Groups with intents or confirmations are flushed ones, and are written one at a time like all others.
//! - Until the confirmation is durable, the hashed data is not overwritten, and no chunk that the change
//!   replaces is freed.
//! - A checkpoint ends the journal before it. So an intent counts only if its grant ends before the next
//!   capture, which then has the change.
//! - The intent of a failed write is cancelled by a record before its chunks are used again.
//! - Only a replica with peers has intents, so that others can outvote it if the hashed data rots. They
//!   are confirmed before it becomes lone.

use std::ops::Range;
use std::rc::{Rc, Weak};
use std::time::Duration;

use basalt_bdev::IoError;
use basalt_clock::{mark, planted};
use basalt_reactor::Handle;

use super::metadata_server::reply;
use super::state::{OpenGrant, Until};
use super::{Inner, State, Volume};
use crate::error::ReadOnlyReason;
use crate::layout::{CHUNKS, HashedData, JournalRecord, UNIT_BYTES};
use crate::metadata_client::{MetadataCall, MetadataResponse, Wanted};

/// Time for which a confirmation waits for a group that is written anyway.
const CONFIRMATION_DELAY: Duration = Duration::from_millis(10);

impl Inner {
    /// Queues the intent of a grant, unless its data could be taken for rot after a crash.
    pub(super) fn intend(self: &Rc<Self>, grant: u64, data: HashedData) {
        let state = &mut *self.state.borrow_mut();
        let Some(open) = state.grants.get(grant) else { return };
        let Some(volume) = state.volumes.get(&open.volume).and_then(Volume::data) else { return };
        let first = self.shared.first_unit(open.chunks[0].destination())
            + u64::from(open.chunks[0].missing().trailing_zeros());
        let units = first..first + data.bytes / UNIT_BYTES;
        if volume.checksums.records() && !self.admit_write(units) && !planted!("lvol-intent-in-closed-region")
        {
            return;
        }
        state.intents.queue(grant, data);
        state.journal.count_unrecorded();
        if !std::mem::replace(&mut state.intents.has_writer, true) {
            self.handle.spawn_recycled(Rc::clone(self).write_intents());
        }
    }

    async fn write_intents(self: Rc<Self>) {
        let is_behind = || {
            let state = self.state.borrow();
            state.intents.any_queued() && state.journal.reached(Until::Durable) < state.journal.last()
        };
        // After a failure the writes wait for their usual records, and get the error there.
        while is_behind() && self.commit_map_changes(Until::Durable).await.is_ok() {}
        self.state.borrow_mut().intents.has_writer = false;
    }

    /// Answers the end of a grant whose change relies on its intent. Call it after the map change.
    pub(super) fn reply_by_intent(self: &Rc<Self>, call: MetadataCall, grant: u64, open: &OpenGrant) {
        mark!("member-acknowledged-by-intent");
        let state = &mut *self.state.borrow_mut();
        let (first, last) = (open.chunks[0], open.chunks[open.chunks.len() - 1]);
        let units = units_between((first.chunk, first.missing()), (last.chunk, last.missing()));
        state.intents.note_unconfirmed((open.volume, open.extent), units, state.journal.last());
        if let Some(call) = state.intents.await_durable(grant, call) {
            reply(call, Ok(MetadataResponse::Done));
        }
        if !std::mem::replace(&mut state.intents.has_confirmer, true) {
            let (pool, handle) = (Rc::downgrade(self), self.handle.clone());
            self.handle.spawn_recycled(confirm_when_idle(pool, handle, state.journal.last()));
        }
    }

    /// Notes the end of a commit with intents, and answers the writes that waited for them.
    pub(super) fn finish_intents(self: &Rc<Self>, is_durable: bool) {
        loop {
            let Some(call) = self.state.borrow_mut().intents.finish_next(is_durable) else { return };
            match is_durable {
                true => reply(call, Ok(MetadataResponse::Done)),
                false => self.reply_when_committed(call, true),
            }
        }
    }

    /// Waits until the intents of all writes that have ended are confirmed.
    pub(super) async fn confirm_intents(self: &Rc<Self>) -> Result<(), ReadOnlyReason> {
        if self.state.borrow().intents.oldest_unconfirmed().is_some() {
            self.commit_map_changes(Until::Durable).await?;
        }
        Ok(())
    }

    /// Handles a call for a grant again once all changes so far are confirmed.
    pub(super) fn retry_when_confirmed(self: &Rc<Self>, call: MetadataCall) {
        mark!("member-write-awaits-confirmation");
        let pool = Rc::clone(self);
        drop(self.handle.spawn(async move {
            match pool.commit_map_changes(Until::Durable).await {
                Ok(_) => pool.handle_write_or_discard(call),
                Err(_) => reply(call, Err(IoError::Medium)),
            }
        }));
    }

    /// Records that a failed write has left its extent as it was. Its intent may be on the disk, and another
    /// volume could write the same data to the same chunks, so these wait for the record.
    pub(super) fn cancel_intent(&self, state: &mut State, open: &mut OpenGrant) {
        let Some(data) = state.volumes.get(&open.volume).and_then(Volume::data) else { return };
        if planted!("lvol-intent-not-cancelled") {
            return;
        }
        mark!("member-intent-cancelled");
        let (volume, extent, chunks) = (open.volume, open.extent, data.map.get(open.extent).0);
        state.journal.append(JournalRecord { volume, extent, chunks, intent: None });
        state.space.defer(
            std::mem::take(&mut open.allocated).into_vec(),
            state.journal.last(),
            &self.shared.grace_periods,
        );
    }
}

/// Writes a group whenever a change has waited for one for [`CONFIRMATION_DELAY`]. Ends when no intent is
/// left to confirm.
async fn confirm_when_idle(pool: Weak<Inner>, handle: Handle, mut oldest: u64) {
    loop {
        handle.sleep(CONFIRMATION_DELAY).await;
        let Some(pool) = pool.upgrade() else { return };
        let is_confirmed = pool.state.borrow().journal.reached(Until::Durable) >= oldest;
        // A failure shows in the pool's health, and a resume confirms all with its checkpoint.
        let has_failed = !is_confirmed && pool.commit_map_changes(Until::Durable).await.is_err();
        let intents = &mut pool.state.borrow_mut().intents;
        match intents.oldest_unconfirmed().filter(|_| !has_failed) {
            Some(change) => oldest = change,
            None => return intents.has_confirmer = false,
        }
    }
}

impl State {
    /// Adds the queued intents to the records of a commit.
    pub(super) fn take_intents(&mut self, records: &mut Vec<JournalRecord>) {
        self.intents.take_queued(self.journal.position().first, |grant, data| {
            let open = self.grants.get(grant).expect("the end of a grant forgets its intent");
            // The checkpoint that deletes the last replica allows no intents.
            let Some(Volume::Ready(volume)) = self.volumes.get(&open.volume) else { return false };
            let (mut chunks, _) = volume.map.get(open.extent);
            // A suspension has undone the change that this one builds on, and the grant will fail.
            if open.chunks.iter().any(|granted| granted.before != chunks.0[granted.chunk]) {
                return false;
            }
            open.chunks.iter().for_each(|granted| chunks.0[granted.chunk] = granted.after);
            records.push(JournalRecord {
                volume: open.volume,
                extent: open.extent,
                chunks,
                intent: Some(data),
            });
            true
        });
    }
}

/// Units of an extent that a write may change. A small one may get zeroes up to the end of its chunk.
pub(super) fn units_of(wanted: Wanted) -> Range<usize> {
    let tail = if wanted.is_small { u16::MAX } else { wanted.tail };
    units_between(
        (wanted.chunks.trailing_zeros() as usize, wanted.head),
        (wanted.chunks.ilog2() as usize, tail),
    )
}

/// Units from the first one of a chunk to the last one of another, each given with the bits of its units.
fn units_between((first, head): (usize, u16), (last, tail): (usize, u16)) -> Range<usize> {
    const _: () = assert!(CHUNKS == u16::BITS as usize);
    first * CHUNKS + head.trailing_zeros() as usize..(last + 1) * CHUNKS - tail.leading_zeros() as usize
}
