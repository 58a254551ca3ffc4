//! Purge: permanently deletes trashed volumes when the pool needs their space, oldest deletion first.
//!
//! A purge is durable before the first extent is freed, and the extents wait for reuse like those of any
//! deletion. So a crash leaves a trashed volume either intact or gone.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use basalt_clock::{mark, planted};

use super::space_waiters::{InProgress, WAIT_MAX};
use super::state::{EXTENT, Until};
use super::usage::chunk_limit;
use super::{Inner, State, Volume};
use crate::error::VolumeError;
use crate::id::{PurgeOrder, VolumeId};

/// Interval at which purged space is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// Next step after an attempt that found too little room.
enum NextStep {
    GiveUp,
    /// Space is being freed.
    Wait,
    /// Purges must free this many chunks.
    Purge(u64),
    /// Expendable snapshots must free this many bytes.
    DropExpendable(u64),
    /// Enough chunks are free, and compaction must make whole extents of them.
    Drain,
}

/// Hold on the chunks that an operation deletes data for. Without it, another operation could take them
/// meanwhile, and the data would be lost for an operation that is then refused.
struct Hold<'a> {
    state: &'a RefCell<State>,
    chunks: u64,
}

impl<'a> Hold<'a> {
    /// Holds the chunks whose lack an error reports.
    fn new(state: &'a RefCell<State>, error: &VolumeError) -> Self {
        let chunks = state.borrow().chunks_needed(error).unwrap_or(0);
        state.borrow_mut().held += chunks;
        Self { state, chunks }
    }
}

impl Drop for Hold<'_> {
    fn drop(&mut self) {
        self.state.borrow_mut().held -= self.chunks;
    }
}

impl State {
    /// Number of chunks that an attempt needs, if it has failed for lack of them.
    fn chunks_needed(&self, error: &VolumeError) -> Option<u64> {
        match error {
            VolumeError::Full { needed, .. } | VolumeError::DamagedNeighbour { needed, .. } => {
                Some(needed / self.chunk_bytes)
            }
            _ => None,
        }
    }

    /// Volumes that can be purged: the position of each in the purge order, its id, and the number of chunks
    /// that its purge frees.
    fn purgeable(&self) -> impl Iterator<Item = (Option<PurgeOrder>, VolumeId, u64)> {
        self.volumes.iter().filter_map(|(id, volume)| match volume {
            // While its map is active, a volume is still on its way to the trash.
            Volume::Trash(data, _) if !data.map.is_active() => {
                Some((data.record.deleted, *id, data.reclaimable))
            }
            _ => None,
        })
    }

    pub(super) fn has_trash(&self) -> bool {
        self.purgeable().next().is_some()
    }

    /// Returns the volumes to purge for `needed` chunks, the first deleted first. If no purge frees any
    /// chunk, the first one alone: it may share the data that a write is to replace.
    fn purges_for(&self, needed: u64) -> BTreeSet<VolumeId> {
        let mut trash: Vec<_> = self.purgeable().collect();
        trash.sort_unstable();
        let frees_any = trash.iter().any(|(.., extents)| *extents > 0);
        let mut freed = 0;
        let before_last = trash.iter().take_while(|(.., extents)| {
            freed += extents;
            frees_any && freed < needed
        });
        let count = before_last.count() + 1;
        trash.into_iter().take(count).map(|(_, id, _)| id).collect()
    }

    /// Number of chunks for which one purge reaches the oldest entry of a family.
    pub(super) fn purge_up_to(&self, family: VolumeId) -> u64 {
        let is_relative =
            |id: &VolumeId| self.volumes[id].data().is_some_and(|data| data.record.family == family);
        let first = self.purgeable().filter(|(_, id, _)| is_relative(id)).min();
        self.purgeable().filter(|entry| Some(*entry) < first).map(|(.., chunks)| chunks).sum::<u64>() + 1
    }

    /// Number of chunks that first writes have taken from the thick-volume reserve because trashed volumes
    /// hold others. 0 if the volumes in service have reached the limit on their own, since no purge helps
    /// them then.
    fn reserve_used(&self) -> u64 {
        let total = self.space.total();
        let limit = chunk_limit(total);
        if self.space.reclaimable() == 0 || self.used() >= limit {
            return 0;
        }
        (total - self.space.free()).saturating_sub(limit + self.table_extents() * EXTENT)
    }

    pub(super) fn any_deletion(&self) -> bool {
        self.volumes.values().any(|volume| matches!(volume, Volume::Deleting(_)))
    }
}

impl Inner {
    /// Purges the volumes that were deleted first, until `needed` chunks are freed, and at least one. One
    /// checkpoint serves all. False: the trash is empty, or the pool is read-only.
    pub(super) async fn purge(self: &Rc<Self>, needed: u64) -> bool {
        let purged = self.begin_purge(needed);
        if purged.is_empty() {
            return false;
        }
        // After a failure the disk may have the volumes or not. Their space stays allocated until a resume.
        if !planted!("lvol-purge-not-committed") && self.commit().await.is_err() {
            return false;
        }
        mark!("lvol-volume-purged");
        purged.into_iter().for_each(|id| self.remove_deleted(id));
        self.commit_and_reclaim().await;
        true
    }

    fn begin_purge(&self, needed: u64) -> BTreeSet<VolumeId> {
        let mut state = self.state.borrow_mut();
        if state.read_only.is_some() {
            return BTreeSet::new();
        }
        let purged = state.purges_for(needed);
        for id in &purged {
            let Some(volume) = state.volumes.get_mut(id) else { continue };
            if let Volume::Trash(data, _) = std::mem::replace(volume, Volume::Deleting(None)) {
                *volume = Volume::Deleting(Some(data));
            }
        }
        purged
    }

    /// Commits map changes and reclaims what they have freed. After a failure the pool is read-only, and the
    /// waiters are told so.
    async fn commit_and_reclaim(self: &Rc<Self>) {
        if self.commit_map_changes(Until::Durable).await.is_ok() {
            self.reclaim_ready().await;
        }
    }

    /// Runs an attempt that needs space or metadata pages. Waits and purges, and tries again, as long as that
    /// can help. From its first deletion on, it keeps a [`Hold`] between its attempts.
    pub(super) async fn with_room<T>(
        self: &Rc<Self>,
        mut attempt: impl FnMut() -> Result<T, VolumeError>,
    ) -> Result<T, VolumeError> {
        let (mut deadline, mut draining) = (self.handle.now() + WAIT_MAX, None);
        let mut has_deleted = false;
        loop {
            let error = match attempt() {
                Err(error) => error,
                made => return made,
            };
            if matches!(error, VolumeError::MetadataFull)
                && self.borrow_for_volume(&mut self.state.borrow_mut())
            {
                continue;
            }
            let step = match self.next_step(&error) {
                NextStep::Drain => {
                    draining.get_or_insert_with(|| InProgress::begin(&self.awaiting_extents));
                    if self.drain_all() { NextStep::Wait } else { NextStep::Purge(EXTENT) }
                }
                step => step,
            };
            has_deleted |= matches!(step, NextStep::Purge(_) | NextStep::DropExpendable(_));
            let _hold = has_deleted.then(|| Hold::new(&self.state, &error));
            match step {
                NextStep::Wait if self.handle.now() < deadline => {
                    self.handle.sleep(POLL_INTERVAL).await;
                    self.commit_and_reclaim().await;
                }
                NextStep::Purge(needed) if self.purge(needed).await => {
                    deadline = self.handle.now() + WAIT_MAX
                }
                NextStep::DropExpendable(missing) if self.free_expendable(missing).await => {
                    deadline = self.handle.now() + WAIT_MAX;
                }
                _ => return Err(error),
            }
        }
    }

    /// Picks the next step after an error. Nothing is purged if the whole trash would not be enough.
    fn next_step(&self, error: &VolumeError) -> NextStep {
        let state = self.state.borrow();
        let Some(needed) = state.chunks_needed(error) else {
            return match error {
                VolumeError::MetadataFull if state.any_deletion() => NextStep::Wait,
                // It is not known in advance how many pages a purge frees, so purge one volume at a time.
                VolumeError::MetadataFull if state.has_trash() => NextStep::Purge(0),
                VolumeError::MetadataFull => NextStep::DropExpendable(0),
                _ => NextStep::GiveUp,
            };
        };
        let space = &state.space;
        let soon_free = space.free() + space.deferred();
        let missing = (needed + state.reserved()).saturating_sub(soon_free + space.reclaimable());
        match () {
            // Another call may be purging the rest of the trash, or be about to take what it has purged.
            () if self.unmapping.get() > 0 || state.any_deletion() || state.held > 0 => NextStep::Wait,
            () if missing > 0 => NextStep::DropExpendable(missing * state.chunk_bytes),
            () if soon_free < needed && needed <= state.unreserved() => NextStep::Purge(needed - soon_free),
            () if space.deferred() > 0 => NextStep::Wait,
            () => NextStep::Drain,
        }
    }

    /// Starts purges in the background when first writes take from the reserve. So writes seldom wait for
    /// one.
    pub(super) fn purge_ahead(self: &Rc<Self>) {
        if self.state.borrow().reserve_used() == 0 || self.purging.replace(true) {
            return;
        }
        let inner = Rc::clone(self);
        drop(self.handle.spawn(async move {
            mark!("lvol-purged-ahead");
            let deadline = inner.handle.now() + WAIT_MAX;
            while inner.handle.now() < deadline {
                let (used, being_freed) = {
                    let state = inner.state.borrow();
                    (state.reserve_used(), state.space.deferred() > 0 || state.any_deletion())
                };
                if used == 0 {
                    break;
                }
                if being_freed || inner.unmapping.get() > 0 {
                    inner.handle.sleep(POLL_INTERVAL).await;
                    inner.commit_and_reclaim().await;
                } else if !inner.purge(used).await {
                    break;
                }
            }
            inner.purging.set(false);
        }));
    }
}
