//! Write grants: the owner's part of first writes, copy-on-write and discards.
//!
//! A grant locks an extent and assigns a destination to each chunk. If the channel's write succeeds, the
//! extent map is changed to point to the new data, and a journal record makes that durable.

use std::rc::Rc;
use std::sync::atomic::Ordering;

use basalt_bdev::IoError;
use basalt_clock::{mark, planted};

use super::metadata_server::reply;
use super::space_waiters::Shortage;
use super::state::OpenGrant;
use super::usage::extent_limit;
use super::write_plan::{Wanted, holes_after, plan};
use super::{Inner, State, Volume, VolumeData};
use crate::extent_allocator::runs_of;
use crate::id::VolumeId;
use crate::layout::{CHUNKS, Chunks, ExtentAddress, JournalRecord, UNIT_BYTES};
use crate::metadata_client::{
    Fill, GrantedChunk, MetadataCall, MetadataRequest, MetadataResponse, WriteGrant,
};

/// Decision about a call.
pub(super) enum Decision {
    /// Waits until the extent is unlocked and the volume not frozen.
    WaitForExtent(MetadataCall),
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
        let mut state = self.state.borrow_mut();
        let room = self.metadata_room(&state);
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
        match call.request {
            // Discards free space, so they may use the last metadata pages.
            MetadataRequest::Discard { .. } if room == MetadataRoom::Exhausted => {
                Decision::WaitForSpace(call, Shortage::MetadataPages)
            }
            MetadataRequest::Discard { chunks, durable, .. } => {
                state.discard(call.volume, extent, chunks);
                Decision::ReplyWhenCommitted(call, durable)
            }
            _ => match state.grant(&call, self.all_units(), room) {
                Ok((grant, false)) => Decision::Reply(call, Ok(MetadataResponse::Granted(grant))),
                Ok((grant, true)) => Decision::ReplyAfterGracePeriod(call, grant),
                Err(shortage) => Decision::WaitForSpace(call, shortage),
            },
        }
    }

    /// Bits of all units of a chunk.
    fn all_units(&self) -> u16 {
        let units = self.shared.extent_bytes / CHUNKS as u64 / UNIT_BYTES;
        (0..units).fold(0, |bits, unit| bits | 1 << unit)
    }

    /// Ends a grant. `ok`: the data was written.
    pub(super) fn end_grant(self: &Rc<Self>, call: MetadataCall, grant: u64, ok: bool, durable: bool) {
        let open = {
            let mut state = self.state.borrow_mut();
            let Some(open) = state.grants.close(grant) else {
                return reply(call, Err(IoError::Aborted));
            };
            state.end_grant(&open, ok);
            if ok {
                self.note_moved_suspects(&open.chunks, &open.holes);
            }
            open
        };
        self.defer_frees();
        match ok {
            true => self.reply_when_committed(call, durable),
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

    fn metadata_room(&self, state: &State) -> MetadataRoom {
        self.metadata_room_with(state, self.pages.dirty_count())
    }

    /// Returns whether the metadata areas have room for writes.
    pub(super) fn has_metadata_room(&self, state: &State) -> bool {
        self.metadata_room(state) == MetadataRoom::Ample
    }

    /// Returns whether the next checkpoint has room for so many more pages of maps and of volumes. Like
    /// discards, they may take the pages that writes leave. Those of volumes must fit the lead's reserve.
    pub(super) fn has_metadata_room_for(&self, state: &State, map_pages: usize, volumes: usize) -> bool {
        let ((for_maps, all), top) = (self.pages.free(), top_pages(state) + volumes);
        all - for_maps > top && all > self.pages.dirty_count() + map_pages + top
    }

    /// Returns whether a checkpoint would make room for writes.
    pub(super) fn has_metadata_room_after_checkpoint(&self, state: &State) -> bool {
        self.pages.dirty_count() > 0 && self.metadata_room_with(state, 0) == MetadataRoom::Ample
    }

    fn metadata_room_with(&self, state: &State, dirty: usize) -> MetadataRoom {
        let (for_maps, all) = self.pages.free();
        // A checkpoint writes all dirty pages, plus volume and directory pages, before it frees the old ones.
        let dirty = dirty + top_pages(state);
        if all <= dirty + dirty / 4 {
            return MetadataRoom::Exhausted;
        }
        if for_maps > 2 * dirty + self.pages.total() / 32 { MetadataRoom::Ample } else { MetadataRoom::Low }
    }
}

/// Estimate of the pages of volumes, the directory and the root that a checkpoint writes.
fn top_pages(state: &State) -> usize {
    state.volumes.len() / 8 + 8
}

/// Room in the metadata areas.
#[derive(Clone, Copy, PartialEq, Eq)]
enum MetadataRoom {
    /// Enough for writes.
    Ample,
    /// Enough for discards.
    Low,
    /// Enough for a checkpoint only.
    Exhausted,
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
        let MetadataRequest::GrantWrite { extent, chunks: wanted, head, tail, contiguous } = call.request
        else {
            panic!("only writes get grants")
        };
        let wanted = Wanted { chunks: wanted, contiguous };
        let Some(Volume::Ready(data)) = self.volumes.get(&call.volume) else {
            panic!("only volumes in service get grants")
        };
        let (chunks, writable) = data.writable_chunks(extent, self.space.refcounts());
        let writable = if planted!("lvol-snapshot-shares-writes") { mapped(&chunks) } else { writable };
        // Plan with a placeholder address first, to learn whether a new extent is needed at all.
        let mut planned = plan(&chunks, writable, wanted, all_units, ExtentAddress::from_bits(0));
        let holes = holes_after(&planned.chunks, head, tail);
        let stays =
            |(granted, holes): (&GrantedChunk, &u16)| (granted.fill, granted.holes) == (Fill::Keep, *holes);
        if room != MetadataRoom::Ample && !planned.chunks.iter().zip(&holes).all(stays) {
            return Err(Shortage::MetadataPages);
        }
        let mut allocated = None;
        if planned.needs_extent {
            if !self.has_extent_for_write() {
                return Err(Shortage::Extents);
            }
            let address = self.space.allocate_one(stripe_of(call.volume, extent)).ok_or(Shortage::Extents)?;
            planned = plan(&chunks, writable, wanted, all_units, address);
            allocated = Some(address);
        }
        let granted = planned.chunks.clone();
        let id =
            self.grants.open(OpenGrant { volume: call.volume, extent, chunks: granted, holes, allocated });
        if planned.moves_writable {
            self.update_cache(call.volume, extent);
        }
        Ok((WriteGrant { id, chunks: planned.chunks }, planned.moves_writable))
    }

    /// Returns whether a write may take an extent: the last ones are reserved for thick volumes. Reclaimable
    /// extents count as free.
    fn has_extent_for_write(&self) -> bool {
        self.space.available() > 0 && self.used() < extent_limit(self.space.allocator().total())
    }

    /// Returns whether purges of the trash would help a call: they free extents or pages, or make the chunks
    /// writable in place.
    pub(super) fn is_helped_by_purges(&self, call: &MetadataCall, shortage: Shortage) -> bool {
        if shortage == Shortage::MetadataPages {
            return self.has_trash();
        }
        let MetadataRequest::GrantWrite { extent, chunks: wanted, contiguous, .. } = call.request else {
            return false;
        };
        let (Some(Volume::Ready(data)), Some(any)) =
            (self.volumes.get(&call.volume), ExtentAddress::new(0, 0))
        else {
            return false;
        };
        let (chunks, writable) = data.writable_chunks_without_trash(extent, self.space.refcounts());
        let wanted = Wanted { chunks: wanted, contiguous };
        self.has_extent_for_write() || !plan(&chunks, writable, wanted, 0, any).needs_extent
    }

    fn end_grant(&mut self, open: &OpenGrant, ok: bool) {
        let mut in_use = false;
        if let Some(data) = self.volumes.get(&open.volume).and_then(Volume::data) {
            let (before, _) = data.map.get(open.extent);
            let mut after = before;
            if ok {
                for (granted, holes) in open.chunks.iter().zip(&open.holes) {
                    after.set_partly(granted.chunk, granted.address, *holes);
                }
            }
            in_use = open.allocated.is_some_and(|allocated| after.within(allocated) != 0);
            if after != before {
                self.change_map(open.volume, open.extent, after);
                self.journal.hold(open.volume, open.extent);
            }
        }
        self.update_cache(open.volume, open.extent);
        if let Some(allocated) = open.allocated.filter(|_| !in_use) {
            self.space.release(&runs_of(vec![allocated]));
        }
    }

    /// Replaces the chunks of an extent, and adds the record for the next journal group.
    pub(super) fn change_map(&mut self, volume: VolumeId, extent: u64, chunks: Chunks) {
        let Some(data) = self.volumes.get_mut(&volume).and_then(Volume::data_mut) else { return };
        let (before, _) = data.map.get(extent);
        if (0..CHUNKS).any(|chunk| before.get(chunk).is_some_and(|from| chunks.get(chunk) != Some(from))) {
            // Mostly a snapshot still has the chunk that was dropped.
            self.compaction.postpone(data.record.family, extent);
        }
        data.set(extent, &chunks, &mut self.space);
        data.touch();
        self.journal.append(JournalRecord { volume, extent, chunks });
        if let Some(device) = &data.device {
            device.shared().last_change.store(self.journal.last(), Ordering::Release);
        }
    }

    /// Unmaps chunks of an extent.
    fn discard(&mut self, volume: VolumeId, extent: u64, discarded: u16) {
        let Some(Volume::Ready(data)) = self.volumes.get_mut(&volume) else { return };
        let (before, _) = data.map.get(extent);
        let mut after = before;
        (0..CHUNKS).filter(|chunk| discarded & 1 << chunk != 0).for_each(|chunk| after.set(chunk, None));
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

/// Number that picks a disk for an extent of a volume where extents are striped. Neighbouring extents get
/// different disks, in whatever order they are written, and volumes begin on different ones.
pub(super) fn stripe_of(volume: VolumeId, extent: u64) -> u64 {
    let [.., last] = volume.to_bytes();
    extent.wrapping_add(u64::from(last))
}

/// Bits of the mapped chunks.
fn mapped(chunks: &Chunks) -> u16 {
    chunks.addresses().fold(0, |bits, address| bits | chunks.within(address))
}
