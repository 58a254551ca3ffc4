//! Suspension: the pool goes on without a member disk that has failed (docs/internals/disk-format.md, "A
//! member fails").
//!
//! A commit flushes all disks, so one dead member would stop all volumes. A checkpoint that fails only on
//! members therefore *suspends* them, and is captured again. Until the next import a suspended disk gets no
//! new data, no page and no flush of the pool. Requests of the volumes on it still go to it.
//!
//! # Why it is safe
//!
//! No durable map may name data that is only in the failed disk's write cache. So the changes that name such
//! data are undone, as a power failure would undo them. Their old chunks are intact, because these changes
//! were never durable. No journal group is written until the checkpoint with the undone state is durable.
//!
//! The requests that wait for an undone change fail. A change that was acknowledged is undone only if a
//! further flush of its disk fails too, and its volume then serves nothing more.

use std::sync::atomic::Ordering;

use basalt_clock::{mark, planted};
use futures::future::join_all;

use super::replicas::has_lost_writes;
use super::state::{OpenGrant, Unflushed, Until};
use super::{Inner, Pool, State, Volume, VolumeData};
use crate::error::DiskFault;
use crate::extent_map::Rewrite;
use crate::id::VolumeId;
use crate::layout::DISKS_MAX;

/// Failure of some disks in one step.
pub(super) struct Failed {
    /// Bits of the disks.
    pub(super) disks: u64,
    /// First of their faults.
    pub(super) fault: DiskFault,
}

impl Failed {
    /// Joins the results of disks, each with its index.
    pub(super) fn among(
        results: impl IntoIterator<Item = (usize, Result<(), DiskFault>)>,
    ) -> Result<(), Self> {
        let each = results.into_iter().filter_map(|(disk, result)| Some((1 << disk, result.err()?)));
        let all = each.reduce(|(disks, first), (disk, _): (u64, _)| (disks | disk, first));
        all.map_or(Ok(()), |(disks, fault)| Err(Self { disks, fault }))
    }

    pub(super) fn of_lead(fault: DiskFault) -> Self {
        Self { disks: 1, fault }
    }

    pub(super) fn spares_lead(&self) -> bool {
        self.disks & 1 == 0
    }
}

/// Indexes of the disks with these bits.
pub(super) fn indexes(disks: u64) -> impl Iterator<Item = usize> {
    (0..DISKS_MAX).filter(move |index| disks & 1 << index != 0)
}

impl Pool {
    /// Returns the volumes whose hosts would find older data after an import than they have written.
    #[must_use]
    pub fn stopped_volumes(&self) -> Vec<VolumeId> {
        self.inner.state.borrow().stopped().map(|(id, _)| id).collect()
    }

    /// Keeps new data and metadata off the members with these bits, and lets all others take them again. It
    /// is for disks that were found dead: the flush of a disk without a write cache never fails.
    pub fn avoid_disks(&self, disks: u64) {
        let (inner, disks) = (&self.inner, disks & !1);
        if std::mem::replace(&mut inner.state.borrow_mut().members.avoided, disks) == disks {
            return;
        }
        inner.update_closed_disks();
        if inner.check_writable().is_ok() && inner.rewrite_pages(disks) {
            inner.start_checkpoint();
        }
    }
}

impl Inner {
    /// Flushes the dirty disks that are not suspended, side by side.
    pub(super) async fn flush_disks(&self) -> Result<(), Failed> {
        self.flush_chosen(!self.shared.suspended()).await
    }

    /// Flushes the dirty disks among those with these bits, side by side.
    pub(super) async fn flush_chosen(&self, disks: u64) -> Result<(), Failed> {
        let change = self.state.borrow().journal.last();
        let present = indexes(disks).filter_map(|index| Some((index, self.disk(index)?)));
        let flushes = present.map(async |(index, disk)| (index, disk.flush().await));
        let flushed = Failed::among(join_all(flushes).await);
        let failed = flushed.as_ref().err().map_or(0, |failed| failed.disks);
        let mut state = self.state.borrow_mut();
        state.members.note_flushed(disks & !failed, change);
        state.release_left(disks & !failed & !self.shared.suspended(), change);
        flushed
    }

    /// Suspends members. The caller holds the locks of checkpoints and of the journal until the next
    /// checkpoint is durable.
    pub(super) async fn suspend(&self, disks: u64) {
        let written = self.state.borrow().journal.reached(Until::Written);
        let has_acknowledged = |disk: &usize| self.state.borrow().members.has_unflushed(*disk, written);
        let is_intact = |disk: &usize| self.disk(*disk).is_some_and(|io| !has_lost_writes(&*io.device));
        let cached = indexes(disks).filter(has_acknowledged).filter(is_intact).map(|disk| 1 << disk).sum();
        // A disk that has only refused a page may still flush. After a failure its changes are undone below.
        drop(self.flush_chosen(cached).await);
        mark!("lvol-member-suspended");
        self.shared.suspend(disks);
        self.update_closed_disks();
        self.undo_unflushed(disks, written);
        self.state.borrow_mut().journal.restart();
        self.defer_frees();
        self.rewrite_pages(disks);
    }

    /// Undoes the changes that name data in the write caches of the disks with these bits. Those up to the
    /// change `acknowledged` stop their volumes.
    pub(super) fn undo_unflushed(&self, disks: u64, acknowledged: u64) {
        let mut state = self.state.borrow_mut();
        for unflushed in state.members.take_unflushed(disks) {
            if !planted!("lvol-unflushed-change-kept") {
                state.undo(&unflushed, unflushed.change <= acknowledged);
            }
        }
    }

    /// Bits of the suspended members with data of a stopped volume that has no other in-sync replica.
    pub(super) fn disks_with_undone_writes(&self) -> u64 {
        let (state, suspended) = (self.state.borrow(), self.shared.suspended());
        if suspended == 0 {
            return 0;
        }
        state.stopped().fold(0, |disks, (_, data)| disks | data.disks) & suspended
    }

    /// Bits of the members that are suspended or avoided.
    pub(super) fn dead_disks(&self, state: &State) -> u64 {
        self.shared.suspended() | state.members.avoided
    }

    /// Tells both allocators which members take nothing new.
    pub(super) fn update_closed_disks(&self) {
        let mut state = self.state.borrow_mut();
        let closed = self.dead_disks(&state) | state.members.leaving_mask();
        for (index, disk) in self.disks.borrow().iter().enumerate() {
            state.space.set_open(index, disk.is_some() && closed & 1 << index == 0);
        }
        // The lead has the root until its successor is written.
        self.pages.close(closed & !1);
    }

    /// Lets the next checkpoint write the pages that lie on closed disks anew, from memory. False if they
    /// have none.
    pub(super) fn rewrite_pages(&self, disks: u64) -> bool {
        if !indexes(disks).any(|disk| self.pages.is_used(disk)) {
            return false;
        }
        let mut rewrite = Rewrite::new(disks);
        for data in self.state.borrow_mut().volumes.values_mut().filter_map(Volume::data_mut) {
            if data.map.rewrite_all(&mut rewrite) {
                data.touch();
            }
        }
        true
    }

    /// Returns whether a suspension forbids the change of a grant: its data lies on such a disk, or it builds
    /// on a change that was undone.
    pub(super) fn is_overtaken(&self, state: &State, open: &OpenGrant) -> bool {
        let suspended = self.shared.suspended();
        let data = state.volumes.get(&open.volume).and_then(Volume::data).filter(|_| suspended != 0);
        data.is_some_and(|data| {
            let (now, _) = data.map.get(open.extent);
            let mut chunks = open.chunks.iter();
            chunks.any(|it| suspended & 1 << it.destination().disk() != 0 || it.before != now.0[it.chunk])
        })
    }

    /// Returns whether a volume has lost a change since the map change `seen`, or an acknowledged one ever.
    pub(super) fn was_undone(&self, volume: VolumeId, seen: u64) -> bool {
        let state = self.state.borrow();
        let data = state.volumes.get(&volume).and_then(Volume::data);
        data.is_some_and(|data| data.last_undo > seen || data.is_rolled_back())
    }
}

impl State {
    /// Returns the volumes that have lost an acknowledged write, and have no other in-sync replica.
    fn stopped(&self) -> impl Iterator<Item = (VolumeId, &VolumeData)> {
        let has_peer = |data: &VolumeData| {
            let stored = data.record_pages.as_ref().map(|pages| pages.stored.borrow());
            stored.is_some_and(|stored| stored.record.as_ref().is_some_and(|it| it.members.len() > 1))
        };
        let all = self.volumes.iter().filter_map(|(id, volume)| Some((*id, volume.data()?)));
        all.filter(move |(_, data)| data.is_rolled_back() && !data.record.flags.hidden && !has_peer(data))
    }

    /// Logs the changes of a grant whose data is in write caches. Call it after the map change.
    pub(super) fn note_unflushed(&mut self, open: &OpenGrant) {
        let (change, volume, extent) = (self.journal.last(), open.volume, open.extent);
        for granted in open.chunks.iter().filter(|granted| granted.before != granted.after) {
            let (disk, chunk, before) = (granted.destination().disk(), granted.chunk, granted.before);
            self.members.note_unflushed(Unflushed { disk, change, volume, extent, chunk, before });
        }
    }

    /// Ends the dependence on the disks with these bits for the volumes that have left them before a flush,
    /// which began after a map change. The end of an open grant brings its disk back.
    fn release_left(&mut self, disks: u64, change: u64) {
        for (volume, disk) in self.members.take_left(disks, change) {
            let Some(data) = self.volumes.get_mut(&volume).and_then(Volume::data_mut) else { continue };
            let left = 1 << disk & data.disks & !data.map.disks();
            (data.disks, data.former_disks) = (data.disks & !left, data.former_disks | left);
            if let Some(device) = &data.device {
                device.shared().disks_used.fetch_and(!left, Ordering::AcqRel);
            }
        }
    }

    fn undo(
        &mut self,
        &Unflushed { disk, volume, extent, chunk, before, .. }: &Unflushed,
        was_acknowledged: bool,
    ) {
        let Some(data) = self.volumes.get(&volume).and_then(Volume::data) else { return };
        let (mut chunks, _) = data.map.get(extent);
        // A later discard or move has left nothing to undo.
        if ![chunks.0[chunk].source(), chunks.0[chunk].base()].iter().flatten().any(|it| it.disk() == disk) {
            return;
        }
        if let Some(device) = &data.device {
            device.shared().undos.fetch_add(1, Ordering::AcqRel);
            if was_acknowledged {
                device.roll_back();
            }
        }
        chunks.0[chunk] = before;
        self.change_map(volume, extent, chunks);
        [before.source(), before.base()].into_iter().flatten().for_each(|old| self.space.undefer(old));
        self.journal.hold(volume, extent);
        self.update_cache(volume, extent);
        if let Some(data) = self.volumes.get_mut(&volume).and_then(Volume::data_mut) {
            data.last_undo = self.journal.last();
        }
    }
}
