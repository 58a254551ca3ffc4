//! Write grants: the owner's part of first writes, copy-on-write and discards.
//!
//! A grant locks an extent and assigns a destination to each chunk. If the channel's write succeeds, the
//! extent map is changed to point to the new data, and a journal record makes that durable.

use std::rc::Rc;
use std::sync::atomic::Ordering;

use basalt_bdev::IoError;
use basalt_clock::{mark, planted};

use super::intents::units_of;
use super::metadata_room::MetadataRoom;
use super::metadata_server::reply;
use super::space_waiters::Shortage;
use super::state::{OpenGrant, Reach, Space};
use super::suspension::indexes;
use super::write_plan::{SEQUENTIAL_CHUNKS, WritePlan, with_zeroes_ahead};
use super::{Inner, State, Volume, VolumeData};
use crate::id::VolumeId;
use crate::layout::{Chunk, Chunks, JournalRecord, LIST_BYTES_MAX, ones};
use crate::metadata_client::{
    GrantedData, MetadataCall, MetadataRequest, MetadataResponse, Wanted, WriteGrant,
};

/// Decision about a call.
pub(super) enum Decision {
    /// Waits until the extent is unlocked and the volume not frozen.
    WaitForExtent(MetadataCall),
    /// Waits until the intent is confirmed that has hashed some of the data to be overwritten.
    WaitForConfirmation(MetadataCall),
    WaitForSpace(MetadataCall, Shortage),
    Reply(MetadataCall, Result<MetadataResponse, IoError>),
    /// An extent map has changed: replies when the change is committed, and durable if the flag is set.
    ReplyWhenCommitted(MetadataCall, bool),
    /// The grant moves chunks that requests may still write in place: replies when these have ended.
    ReplyAfterGracePeriod(MetadataCall, WriteGrant),
}

impl Inner {
    /// Handles a request for a grant, or a discard.
    pub(super) fn handle_write_or_discard(self: &Rc<Self>, call: MetadataCall) {
        let decision = self.decide(call);
        self.execute(decision);
        self.purge_ahead();
    }

    pub(super) fn execute(self: &Rc<Self>, decision: Decision) {
        match decision {
            Decision::WaitForExtent(call) => {
                let mut state = self.state.borrow_mut();
                match state.ready_mut(call.volume) {
                    Some(data) => data.waiting.push_back(call),
                    None => reply(call, Err(IoError::DeviceGone)),
                }
            }
            Decision::WaitForConfirmation(call) => self.retry_when_confirmed(call),
            Decision::WaitForSpace(call, shortage) => self.wait_for_space(call, shortage),
            Decision::Reply(call, response) => reply(call, response),
            Decision::ReplyWhenCommitted(call, durable) => {
                self.defer_frees();
                self.reply_when_committed(call, durable);
            }
            Decision::ReplyAfterGracePeriod(call, grant) => {
                let inner = Rc::clone(self);
                drop(self.handle.spawn(async move {
                    inner.wait_grace_period().await;
                    reply(call, Ok(MetadataResponse::Granted(grant)));
                }));
            }
        }
    }

    pub(super) fn decide(&self, call: MetadataCall) -> Decision {
        let MetadataRequest::GrantWrite { wanted: Wanted { avoided: avoided @ 1.., .. }, .. } = call.request
        else {
            return self.decide_on_open_disks(call);
        };
        indexes(avoided).for_each(|disk| self.state.borrow_mut().space.set_open(disk, false));
        let decision = self.decide_on_open_disks(call);
        self.update_closed_disks();
        match decision {
            // The pool has room, but only where this write fails.
            Decision::WaitForSpace(call, Shortage::Chunks) => Decision::Reply(call, Err(IoError::Medium)),
            decision => decision,
        }
    }

    fn decide_on_open_disks(&self, call: MetadataCall) -> Decision {
        let mut state = self.state.borrow_mut();

        if state.read_only.is_some() {
            return Decision::Reply(call, Err(IoError::Medium));
        }
        let Some(Volume::Ready(data)) = state.volumes.get(&call.volume) else {
            return Decision::Reply(call, Err(IoError::DeviceGone));
        };
        if let Err(error) = data.admits(&call) {
            return Decision::Reply(call, Err(error));
        }
        let (MetadataRequest::GrantWrite { extent, .. } | MetadataRequest::Discard { extent, .. }) =
            call.request
        else {
            panic!("only writes and discards are decided here")
        };
        if data.frozen > 0 || state.grants.is_locked(data.record.family, call.volume, extent) {
            return Decision::WaitForExtent(call);
        }
        if let MetadataRequest::GrantWrite { wanted, .. } = call.request
            && state.intents.protect((call.volume, extent), &units_of(wanted))
            && !planted!("lvol-intent-overwritten")
        {
            return Decision::WaitForConfirmation(call);
        }
        let leaf_pages = data.map.leaf_of(extent).map_or(1, |leaf| leaf.pages_max(LIST_BYTES_MAX));
        let (pages, is_thick) = (leaf_pages + usize::from(data.map.levels()), data.record.flags.thick);
        if self.metadata_room(&state, pages) != MetadataRoom::Ample {
            self.borrow_for_change(&mut state, pages, is_thick);
        }
        let room = self.metadata_room(&state, pages);
        match call.request {
            // Discards free space, so they may use the last metadata pages.
            MetadataRequest::Discard { .. } if room == MetadataRoom::Exhausted => {
                Decision::WaitForSpace(call, Shortage::MetadataPages)
            }
            MetadataRequest::Discard { chunks, durable, .. } => {
                state.discard(call.volume, extent, chunks);
                Decision::ReplyWhenCommitted(call, durable)
            }
            _ => match state.grant(&call, self.shared.all_units(), room) {
                Ok((grant, false)) => Decision::Reply(call, Ok(MetadataResponse::Granted(grant))),
                Ok((grant, true)) => Decision::ReplyAfterGracePeriod(call, grant),
                Err(shortage) => Decision::WaitForSpace(call, shortage),
            },
        }
    }

    /// Ends a grant, and commits its change if the data was written.
    pub(super) fn end_grant(
        self: &Rc<Self>,
        call: MetadataCall,
        grant: u64,
        data: GrantedData,
        durable: bool,
    ) {
        let is_written = data != GrantedData::Unwritten;
        let (open, ok, intent) = {
            let mut state = self.state.borrow_mut();
            let Some(mut open) = state.grants.close(grant) else {
                return reply(call, Err(IoError::Aborted));
            };
            if data == GrantedData::Cached {
                state.journal.require_flush();
            }
            let ok = is_written && !self.is_overtaken(&state, &open);
            let mut intent = state.intents.reach(grant, state.journal.position().first);
            if intent == Reach::Uncertain && planted!("lvol-intent-outlives-journal") {
                intent = Reach::Journal;
            }
            if !ok && intent != Reach::Nowhere {
                self.cancel_intent(&mut state, &mut open);
            }
            if !ok || intent != Reach::Journal {
                state.intents.forget(grant);
            }
            state.end_grant(&open, ok, intent == Reach::Journal);
            if ok {
                self.note_moved_suspects(&open.chunks);
            }
            // A pool cannot go on without its only disk.
            if ok && data == GrantedData::Cached && self.records.borrow().len() > 1 {
                state.note_unflushed(&open);
            }
            (open, ok, intent)
        };
        self.defer_frees();
        match ok {
            true if intent == Reach::Journal => self.reply_by_intent(call, grant, &open),
            true => self.reply_when_committed(call, durable),
            false if is_written => reply(call, Err(IoError::Medium)),
            false if intent != Reach::Nowhere => self.reply_when_committed(call, true),
            false => reply(call, Ok(MetadataResponse::Done)),
        }
        self.retry_waiting(open.volume);
    }

    /// Retries the calls that waited for an extent of a volume.
    pub(super) fn retry_waiting(self: &Rc<Self>, volume: VolumeId) {
        let waiting = {
            let mut state = self.state.borrow_mut();
            let data = state.volumes.get_mut(&volume).and_then(|volume| volume.data_mut());
            data.map(|data| std::mem::take(&mut data.waiting)).unwrap_or_default()
        };
        waiting.into_iter().for_each(|call| self.handle_write_or_discard(call));
    }
}

impl VolumeData {
    /// Checks a call against the volume's epoch and read-only flag.
    fn admits(&self, call: &MetadataCall) -> Result<(), IoError> {
        let Some(device) = &self.device else { return Err(IoError::DeviceGone) };
        let shared = device.shared();
        if shared.fence_count.load(Ordering::Acquire) != call.fence_count {
            return Err(IoError::Fenced);
        }
        match shared.info.read_only() {
            true => Err(IoError::ReadOnly),
            false => Ok(()),
        }
    }
}

impl State {
    /// Grants a write. The flag is true if in-place writes to its chunks must finish first.
    fn grant(
        &mut self,
        call: &MetadataCall,
        all_units: u16,
        room: MetadataRoom,
    ) -> Result<(WriteGrant, bool), Shortage> {
        let Some((data, extent, wanted)) = self.write_of(call) else {
            panic!("only writes to volumes in service get grants")
        };
        let (chunks, writable) = data.writable_chunks(extent, self.space.refcounts());
        let writable = if planted!("lvol-snapshot-shares-writes") { chunks.mapped_mask() } else { writable };
        let previous = || extent.checked_sub(1).map_or(Chunks::UNMAPPED, |before| data.map.get(before).0);
        let wanted = with_zeroes_ahead(wanted, &chunks, all_units, previous);
        let plan = WritePlan::new((chunks, writable), wanted, all_units);
        let unreserved = plan.needs(self.owed_chunks(data, extent));
        match room {
            MetadataRoom::Exhausted if plan.changes_map() => return Err(Shortage::MetadataPages),
            MetadataRoom::Low if unreserved > 0 => return Err(Shortage::MetadataPages),
            _ if !self.admits(data, unreserved) => return Err(Shortage::Chunks),
            _ => {}
        }
        let may_intend = self.checkpoints.superblock().allows_intents
            && !data.coverage.is_logged.load(Ordering::SeqCst)
            && !data.is_rolled_back();
        let stripe = self.stripe_for(call.volume, extent);
        let follows = |space: &Space| {
            let before = extent.checked_sub(1).zip(self.volumes.get(&call.volume).and_then(Volume::data));
            before.is_some_and(|(before, data)| {
                // Scattered writes also make many chunks writable, but fill none.
                let (chunks, writable) = data.writable_chunks(before, space.refcounts());
                let filled = ones(writable).filter(|at| chunks.0[*at].own() == u16::MAX);
                filled.count() >= SEQUENTIAL_CHUNKS as usize
            })
        };
        let destinations = plan.place(&mut self.space, stripe, follows).ok_or(Shortage::Chunks)?;
        let (chunks, allocated) = (plan.granted(&destinations), destinations.allocated);
        let id =
            self.grants.open(OpenGrant { volume: call.volume, extent, chunks: chunks.clone(), allocated });
        if plan.moves_writable() {
            self.update_cache(call.volume, extent);
        }
        Ok((WriteGrant { id, chunks, is_alone: self.journal.is_idle(), may_intend }, plan.moves_writable()))
    }

    /// Returns the volume, extent and chunks of a call for a grant.
    pub(super) fn write_of(&self, call: &MetadataCall) -> Option<(&VolumeData, u64, Wanted)> {
        match (self.volumes.get(&call.volume)?, &call.request) {
            (Volume::Ready(data), MetadataRequest::GrantWrite { extent, wanted }) => {
                Some((data, *extent, *wanted))
            }
            _ => None,
        }
    }

    /// Returns whether purges of the trash would help a call: they free chunks or pages, or make the chunks
    /// writable in place.
    pub(super) fn is_helped_by_purges(&self, call: &MetadataCall, shortage: Shortage) -> bool {
        let fits = |(data, extent, wanted): (&VolumeData, u64, Wanted)| {
            let chunks = data.writable_chunks_without_trash(extent, self.space.refcounts());
            let plan = WritePlan::new(chunks, wanted, 0);
            plan.needs(0) <= self.space.available()
                && self.admits(data, plan.needs(self.owed_chunks(data, extent)))
        };
        self.has_trash() && (shortage == Shortage::MetadataPages || self.write_of(call).is_some_and(fits))
    }

    /// Number of chunks that a purge must free for a write which no free space helps, but only the end of its
    /// sharing with the trash. 0 for any other.
    pub(super) fn purge_to_unshare(&self, call: &MetadataCall) -> u64 {
        let Some((data, extent, wanted)) = self.write_of(call) else { return 0 };
        let plan = WritePlan::new(data.writable_chunks(extent, self.space.refcounts()), wanted, 0);
        match self.admits(data, plan.needs(self.owed_chunks(data, extent)))
            && plan.needs(0) <= self.space.available()
        {
            true => 0,
            false => self.purge_up_to(data.record.family),
        }
    }

    /// With `has_intent`, the change needs no commit to be durable, so no flush waits for one.
    fn end_grant(&mut self, open: &OpenGrant, ok: bool, has_intent: bool) {
        match self.volumes.get(&open.volume).and_then(Volume::data).filter(|_| ok) {
            Some(data) => {
                let (before, _) = data.map.get(open.extent);
                let mut after = before;
                for granted in &open.chunks {
                    after.0[granted.chunk] = match planted!("lvol-rest-of-piece-not-zeroed") {
                        true => Chunk::new(granted.destination(), 0)
                            .inheriting(granted.after.base(), granted.after.inherited()),
                        false if planted!("lvol-inherited-taken-for-zero") => {
                            Chunk::new(granted.destination(), !granted.after.own())
                        }
                        false => granted.after,
                    };
                }
                if after != before {
                    self.record_change(open.volume, open.extent, after);
                    if !has_intent {
                        self.show_pending(open.volume, open.extent);
                    }
                    self.journal.hold(open.volume, open.extent);
                }
            }
            None => self.space.release_chunks(&open.allocated),
        }
        self.update_cache(open.volume, open.extent);
    }

    /// Replaces the chunks of an extent, and adds the record for the next journal group.
    pub(super) fn change_map(&mut self, volume: VolumeId, extent: u64, chunks: Chunks) {
        self.record_change(volume, extent, chunks);
        self.show_pending(volume, extent);
    }

    /// Tells a volume's channels that the last change is of this extent, and not durable yet.
    fn show_pending(&self, volume: VolumeId, extent: u64) {
        if let Some(device) = self.volumes.get(&volume).and_then(|volume| volume.data()?.device.as_ref()) {
            device.shared().pool.extent_changes.note(volume, extent, self.journal.last());
            device.shared().last_change.store(self.journal.last(), Ordering::Release);
        }
    }

    fn record_change(&mut self, volume: VolumeId, extent: u64, chunks: Chunks) {
        // Only one volume of a family can be thick. A change of its clone may leave it a chunk.
        let Some(family) = self.volumes.get(&volume).and_then(Volume::data).map(|data| data.record.family)
        else {
            return;
        };
        let thick = self.reservations.thick_of(family);
        let owed = self.owed_in(thick, [extent]);
        let Some(data) = self.volumes.get_mut(&volume).and_then(Volume::data_mut) else { return };
        let (before, _) = data.map.get(extent);
        // Mostly a snapshot still has a chunk that was dropped.
        let drops = before
            .0
            .iter()
            .zip(&chunks.0)
            .any(|(old, new)| old.source().is_some() && old.source() != new.source());
        if drops || chunks.to_slot().is_none() {
            self.compaction.postpone(data.record.family, extent);
        }
        data.set(extent, &chunks, &mut self.space);
        data.touch();
        self.journal.append(JournalRecord { volume, extent, chunks, intent: None });
        if self.members.note_left(volume, before.disks() & !data.map.disks(), self.journal.last()) {
            self.journal.require_flush();
        }
        self.reservations.adjust(thick, owed, self.owed_in(thick, [extent]));
    }

    /// Unmaps chunks of an extent.
    fn discard(&mut self, volume: VolumeId, extent: u64, discarded: u16) {
        let Some(Volume::Ready(data)) = self.volumes.get_mut(&volume) else { return };
        let (before, _) = data.map.get(extent);
        let mut after = before;
        ones(discarded).for_each(|chunk| after.set(chunk, None));
        if after == before {
            return;
        }
        mark!("lvol-discarded");
        if planted!("lvol-discard-not-journalled") {
            data.set(extent, &after, &mut self.space);
            data.touch();
        } else {
            self.change_map(volume, extent, after);
        }
        self.update_cache(volume, extent);
    }
}
