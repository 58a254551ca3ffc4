//! Batch of compaction: moves the chunks of some extents of one leaf, for a whole family.
//!
//! 1. **Lock** the extents. Their writes and discards wait from then on, and reads go on.
//! 2. **Drain**: make all map changes durable, and wait for a grace period. No request writes a source in
//!    place any more. No request reads a dead chunk, and no power failure brings one back to life.
//! 3. **Copy** the chunks with their checksums, and flush.
//! 4. **Switch** the maps, if the family still has the same volumes. Chunks of one volume switch by journal
//!    records. Shared ones switch by a checkpoint, which has all holders or none.
//! 5. **Unlock** after the commit. The space that the chunks have left is freed like any other.
//!
//! A crash or a failure before the commit has changed only dead space.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use basalt_bdev::IoError;
use basalt_clock::{mark, planted};
use futures::future::{Either, select};
use futures::{StreamExt, stream};

use super::backlog::Site;
use super::copy::Copier;
use super::family::Family;
use super::plan::{Destination, Holders, Plan};
use crate::extent_map::{Relocation, leaf_index};
use crate::layout::{ChunkSet, Leaf, UNIT_BYTES};
use crate::pool::state::{EXTENT, Until};
use crate::pool::{Inner, State, Volume};

/// Number of chunks, and of entries in the family's maps, at which a batch takes no further extent.
const CHUNKS_MAX: usize = 256;
const ENTRIES_MAX: usize = 8192;
/// Time after which a batch copies no further extent. With the commit, it bounds the wait of writes.
const COPY_TIME_MAX: Duration = Duration::from_millis(4);
/// Extents that are copied side by side.
const COPY_DEPTH: usize = 4;
/// Longest wait for earlier requests. The batch is postponed then, so that writes do not hang with one.
const DRAIN_TIME_MAX: Duration = Duration::from_secs(1);

struct Batch<'a> {
    pool: &'a Rc<Inner>,
    site: Site,
    family: Family,
    /// In the order of their extents.
    plans: Vec<Plan>,
    /// Destinations that were allocated and that no map names yet, by extent.
    allocated: RefCell<BTreeMap<u64, Vec<ChunkSet>>>,
    /// First extent that is left to the next batch.
    rest: Option<u64>,
    /// Bits of the disks that were suspended at the start. A later suspension may undo what a plan rests on.
    suspended: u64,
}

impl Inner {
    /// Runs one batch. The extents that it leaves out stay in the backlog.
    pub(super) async fn compact(self: &Rc<Self>, site: Site) {
        // A disk that hangs, or has much to flush, is awaited before any extent is locked.
        if self.flush_disks().await.is_err() {
            return self.state.borrow_mut().compaction.postpone(site.family, site.first);
        }
        // Switching checksums on rewrites the entries that a batch copies.
        let Some(_enabling) = self.enabling.try_lock() else {
            return self.state.borrow_mut().compaction.put_back(site);
        };
        let family = Family::of(&self.state.borrow(), site.family);
        let (allocated, suspended) = (RefCell::default(), self.shared.suspended());
        let mut batch =
            Batch { pool: self, site, family, plans: Vec::new(), allocated, rest: None, suspended };
        batch.lock().await;
        let moved = if batch.plans.is_empty() { Ok(()) } else { batch.run().await };
        batch.end(moved.is_ok());
        // A failure shows in the pool's health.
        if moved.is_ok() && self.commit_map_changes(Until::Durable).await.is_ok() {
            self.reclaim().await;
        }
    }
}

impl Batch<'_> {
    async fn lock(&mut self) {
        self.pool.shared.compacted_leaf.set(Some(self.site.first));
        let mut chunks = 0;
        for extents in self.family.slices(self.site.extents()) {
            self.pool.handle.yield_now().await;
            let mut state = self.pool.state.borrow_mut();
            if !self.is_current(&state) {
                return;
            }
            for mut plan in self.family.plans(&state, extents) {
                if chunks >= CHUNKS_MAX || self.plans.len() * self.family.ids().len() >= ENTRIES_MAX {
                    self.rest = Some(plan.extent);
                    return;
                }
                if state.compaction.is_quarantined(self.site.family, plan.extent)
                    || !self.allocate(&mut state, &mut plan)
                    || !self.make_room(&mut state, std::slice::from_ref(&plan))
                {
                    state.compaction.postpone(self.site.family, plan.extent);
                    continue;
                }
                if !state.grants.lock_family(self.site.family, self.family.ids(), plan.extent) {
                    state.compaction.put_back(self.site);
                    continue;
                }
                if !planted!("lvol-compaction-under-writers") {
                    self.family.ids().for_each(|id| state.update_cache(id, plan.extent));
                }
                chunks += plan.moves.len();
                self.plans.push(plan);
            }
        }
    }

    /// Allocates the destinations of a plan. Only unreserved space serves, and none while writes wait for it.
    fn allocate(&self, state: &mut State, plan: &mut Plan) -> bool {
        let needed =
            if plan.destination == Destination::NewExtent { EXTENT } else { plan.moves.len() as u64 };
        let is_refused = match plan.destination {
            _ if plan.touches(self.pool.dead_disks(state)) => true,
            Destination::Given => false,
            Destination::NewExtent if self.pool.awaiting_extents.get() > 0 => true,
            _ => state.space_waiters.any() || state.unreserved() < needed,
        };
        let source = || plan.moves.first().map_or(0, |moved| moved.from.disk());
        let stripe = match plan.destination {
            Destination::Elsewhere => state.stripe_for(self.site.family, plan.extent),
            _ => state.stripe_or(self.site.family, plan.extent, source),
        };
        let sets = if is_refused { None } else { plan.allocate(&mut state.space, stripe) };
        sets.map(|sets| self.allocated.borrow_mut().insert(plan.extent, sets)).is_some()
    }

    async fn run(&mut self) -> Result<(), IoError> {
        let copier = Copier::new(self.pool);
        while self.plans.len() > 1 && !self.make_room(&mut self.pool.state.borrow_mut(), &self.plans) {
            self.rest = Some(self.plans.split_off(self.plans.len() / 2)[0].extent);
        }
        self.drain().await?;
        self.copy(&copier).await;
        if self.plans.is_empty() {
            return Ok(());
        }
        copier.flush().await?;
        let committed = if self.is_shared() { self.switch_shared().await } else { self.switch_own().await };
        copier.note_suspects();
        committed?;
        mark!("lvol-compacted");
        let (mut state, chunk_bytes) = (self.pool.state.borrow_mut(), self.pool.shared.chunk_bytes());
        for Plan { moves, freed, extent, destination } in &self.plans {
            let units = moves.iter().map(|moved| (moved.units & self.pool.shared.all_units()).count_ones());
            state.compaction.count(u64::from(units.sum::<u32>()) * UNIT_BYTES, freed * chunk_bytes);
            if matches!(destination, Destination::Loose | Destination::Home(_)) {
                state.compaction.note_move_to_loose();
            }
            if *freed > 0 {
                // Merged chunks may be gathered or evacuated next.
                state.compaction.note(self.site.family, *extent);
            }
        }
        Ok(())
    }

    async fn drain(&self) -> Result<(), IoError> {
        if !planted!("lvol-compaction-before-commit") {
            self.pool.commit_map_changes(Until::Durable).await.map_err(|_| IoError::ReadOnly)?;
        }
        if planted!("lvol-compaction-without-grace") {
            return Ok(());
        }
        let grace_period = std::pin::pin!(self.pool.wait_grace_period());
        match select(grace_period, self.pool.handle.sleep(DRAIN_TIME_MAX)).await {
            Either::Left(_) => Ok(()),
            Either::Right(_) => Err(IoError::Aborted),
        }
    }

    /// Copies extents until the time is over, and keeps the plans of those that were copied whole.
    async fn copy(&mut self, copier: &Copier<'_>) {
        let (handle, this) = (&self.pool.handle, &*self);
        let in_flight = RefCell::new(self.pool.shared.grace_periods.register());
        let copy = async |plan: &Plan| {
            // A deletion may free the extents. Like those of a request, they are not reused meanwhile.
            let period = in_flight.borrow_mut().begin();
            let is_current = this.is_current(&this.pool.state.borrow());
            let copied = if is_current { copier.copy(&plan.moves).await } else { Err(IoError::Aborted) };
            in_flight.borrow_mut().end(period);
            if copied == Err(IoError::Medium) {
                this.pool.state.borrow_mut().compaction.note_medium_error(
                    this.site.family,
                    plan.extent,
                    handle.now(),
                );
            }
            copied.is_ok()
        };
        let deadline = handle.now() + COPY_TIME_MAX;
        let in_time = self.plans.iter().take_while(|_| handle.now() < deadline);
        let copied: Vec<bool> = stream::iter(in_time.map(&copy)).buffered(COPY_DEPTH).collect().await;
        if copied.contains(&false) {
            self.pool.state.borrow_mut().compaction.postpone(self.site.family, self.site.first);
        }
        self.rest = self.plans.get(copied.len()).map(|plan| plan.extent).or(self.rest);
        let mut copied = copied.into_iter();
        self.plans.retain(|_| copied.next() == Some(true));
        self.unlock_except(&self.plans.iter().map(|plan| plan.extent).collect::<Vec<_>>());
    }

    /// Switches chunks that have one holder each.
    async fn switch_own(&self) -> Result<(), IoError> {
        {
            let mut state = self.pool.state.borrow_mut();
            self.begin_switch(&mut state)?;
            for (id, plan) in self.family.ids().flat_map(|id| self.plans.iter().map(move |plan| (id, plan))) {
                let data = state.volumes.get(&id).and_then(Volume::data);
                if let Some(after) = data.and_then(|data| plan.apply(&data.map.get(plan.extent).0)) {
                    state.change_map(id, plan.extent, after);
                    state.journal.hold(id, plan.extent);
                    state.update_cache(id, plan.extent);
                }
            }
        }
        self.pool.defer_frees();
        self.pool.commit_map_changes(Until::Durable).await.map(drop).map_err(|_| IoError::ReadOnly)
    }

    /// Switches all holders in the step in which a checkpoint captures them.
    async fn switch_shared(&self) -> Result<(), IoError> {
        let mut emptied = None;
        let switch = |state: &mut State| {
            emptied = self.begin_switch(state).is_ok().then(|| {
                self.relocate(state);
                // Journal groups overtake the checkpoint, and must not free what only it releases.
                match planted!("lvol-compaction-frees-early") {
                    true => Vec::new(),
                    false => state.space.take_unreferenced(),
                }
            });
            emptied.is_some()
        };
        let committed = self.pool.checkpoint_with(switch).await;
        let (emptied, mut state) = (emptied.ok_or(IoError::Aborted)?, self.pool.state.borrow_mut());
        if committed.is_err() {
            // The pool is read-only, so only the checkpoint of a resume commits this change.
            state.journal.count_unrecorded();
            for id in self.family.ids() {
                self.plans.iter().for_each(|plan| state.journal.hold(id, plan.extent));
                // Repairs write snapshots in place whatever is held, and then wait for this change.
                let device = state.volumes.get(&id).and_then(|volume| volume.data()?.device.as_ref());
                if let Some(snapshot) =
                    device.map(|device| device.shared()).filter(|shared| shared.is_snapshot)
                {
                    snapshot.last_change.store(state.journal.last(), Ordering::Release);
                }
            }
        }
        let change = state.journal.last();
        state.space.defer(emptied, change, &self.pool.shared.grace_periods);
        drop(state);
        self.pool.defer_frees();
        committed.map_err(|_| IoError::ReadOnly)
    }

    fn relocate(&self, state: &mut State) {
        let changes = |leaf: &Leaf| {
            let moved = |plan: &Plan| Some((plan.extent, plan.apply(&leaf.get(leaf_index(plan.extent)))?));
            self.plans.iter().filter_map(moved).collect()
        };
        let mut relocation = Relocation::new(self.site.first, &changes);
        let owed = |state: &State, id| state.owed_in(id, self.plans.iter().map(|plan| plan.extent));
        let before: Vec<_> = self.family.ids().map(|id| owed(state, id)).collect();
        for id in self.family.ids() {
            let Some(data) = state.volumes.get_mut(&id).and_then(Volume::data_mut) else { continue };
            let disks = data.map.disks();
            if data.map.relocate(&mut relocation, &mut state.space) {
                data.disks |= data.map.disks();
                state.members.note_left(id, disks & !data.map.disks(), state.journal.last());
                data.touch();
                self.plans.iter().for_each(|plan| state.update_cache(id, plan.extent));
            }
        }
        for (id, before) in self.family.ids().zip(before) {
            state.reservations.adjust(id, before, owed(state, id));
        }
    }

    /// Lets requests go on, also those of volumes that have joined the family.
    fn unlock_except(&self, kept: &[u64]) {
        let mut state = self.pool.state.borrow_mut();
        let family = Family::of(&state, self.site.family);
        for extent in state.grants.unlock_family(kept) {
            family.ids().for_each(|id| state.update_cache(id, extent));
        }
        drop(state);
        family.ids().for_each(|id| self.pool.retry_waiting(id));
    }

    /// Unlocks all, and gives what is left back to the backlog.
    fn end(self, has_succeeded: bool) {
        self.unlock_except(&[]);
        self.pool.shared.compacted_leaf.set(None);
        let (mut state, Site { family, first }) = (self.pool.state.borrow_mut(), self.site);
        self.allocated.take().values().for_each(|sets| state.space.release_chunks(sets));
        match self.rest {
            _ if !self.is_current(&state) => state.compaction.put_back(self.site),
            _ if !has_succeeded => state.compaction.postpone(family, first),
            Some(first) => state.compaction.resume_at(Site { family, first }),
            None => {}
        }
    }

    fn is_shared(&self) -> bool {
        self.plans
            .iter()
            .flat_map(|plan| &plan.moves)
            .any(|moved| !matches!(moved.holders, Holders::Volume(_)))
    }

    /// Returns whether the plans still hold.
    fn is_current(&self, state: &State) -> bool {
        state.read_only.is_none()
            && self.suspended == self.pool.shared.suspended()
            && Family::of(state, self.site.family) == self.family
    }

    /// Makes sure that the next checkpoint has room for the switch of these plans.
    fn make_room(&self, state: &mut State, plans: &[Plan]) -> bool {
        let (map_pages, volumes) = self.family.pages_for(state, plans);
        self.pool.make_metadata_room_for(state, map_pages, volumes)
    }

    /// Checks that the maps can switch now, and leaves the destinations to them.
    fn begin_switch(&self, state: &mut State) -> Result<(), IoError> {
        // The flush of the copies has left out the disks that are suspended.
        let is_unflushed = self.plans.iter().any(|plan| plan.touches(self.suspended));
        if is_unflushed || !self.is_current(state) || !self.make_room(state, &self.plans) {
            return Err(IoError::Aborted);
        }
        self.plans.iter().for_each(|plan| drop(self.allocated.borrow_mut().remove(&plan.extent)));
        Ok(())
    }
}
