//! Compaction: frees the space that deleted snapshots leave behind, and keeps extents contiguous
//! (docs/internals/compaction.md).
//!
//! The leaves that may need it are noted in the [`backlog`]. A *pass* surveys them, lets the [`planner`] make
//! a [`plan`] for each extent, and moves chunks in a [`batch`] at a time, those with the most gain for each
//! copied byte first.

mod backlog;
mod batch;
mod copy;
mod family;
mod plan;
mod planner;

use std::collections::BTreeMap;
use std::rc::{Rc, Weak};
use std::time::Duration;

use basalt_clock::{Instant, planted};
use basalt_reactor::Handle;

pub(super) use backlog::Backlog;
pub use backlog::CompactionStats;

use super::state::EXTENT;
use super::usage::is_near_full;
use super::{Inner, State, Volume};
use crate::extent_map::ExtentMap;
use crate::id::VolumeId;
use crate::layout::LEAF_EXTENTS;
use backlog::{Site, Step};
use family::Family;

/// Time after which postponed leaves are surveyed: usually, and while writes wait for space.
const POSTPONEMENT: Duration = Duration::from_secs(300);
const POSTPONEMENT_IN_NEED: Duration = Duration::from_secs(1);
/// Sparse extents are emptied unasked once one in this many free chunks is loose, if at most so many of their
/// chunks are in use.
const DRAINED_SHARE: u64 = 2;
const DRAINED_CHUNKS_MAX: u32 = 8;
/// Time before a draining that has changed nothing is tried again unasked.
const DRAINING_RETRY: Duration = Duration::from_secs(3600);
/// Pause after a step, as a multiple of its time: usually, and in a pool that is near full.
const PAUSE_FACTOR: u32 = 9;
const PAUSE_FACTOR_NEAR_FULL: u32 = 1;
/// Longest pause, which follows a step that has waited for a hanging disk.
const PAUSE_MAX: Duration = Duration::from_secs(10);
/// Longest sleep of a pause. A write that begins to wait for space ends the pause after it.
const SLEEP_MAX: Duration = Duration::from_millis(20);

impl Inner {
    /// Starts a pass in the background, unless one runs or the backlog is empty. Returns the number of the
    /// pass that ends the present backlog.
    pub(super) fn start_compaction(self: &Rc<Self>) -> u64 {
        let mut state = self.state.borrow_mut();
        let delay = if state.space_waiters.any() { POSTPONEMENT_IN_NEED } else { POSTPONEMENT };
        state.compaction.recall_postponed(self.handle.now(), delay);
        if state.compaction.begin_pass() {
            drop(self.handle.spawn(run_pass(self.handle.clone(), Rc::downgrade(self))));
        }
        state.compaction.covering_pass()
    }

    /// Lets the next pass empty sparse extents, if too much of the free space is loose.
    pub(super) fn drain_if_due(&self) {
        let mut state = self.state.borrow_mut();
        if !state.compaction.is_draining() {
            state.space.end_draining();
            if !state.space.has_few_loose(0, DRAINED_SHARE) {
                state.begin_draining(DRAINED_CHUNKS_MAX, self.handle.now(), DRAINING_RETRY);
            }
        }
    }

    /// Makes whole extents of as many loose chunks as it can. False if compaction can do no more.
    pub(super) fn drain_all(self: &Rc<Self>) -> bool {
        let mut state = self.state.borrow_mut();
        let goes_on = state.space.loose().count() >= EXTENT
            && !state.is_compaction_paused()
            && (state.compaction.is_draining()
                || state.begin_draining(u16::BITS, self.handle.now(), POSTPONEMENT_IN_NEED));
        drop(state);
        self.start_compaction();
        goes_on
    }

    /// Runs one batch from an extent of a family on, while a disk is being emptied. True if it has moved
    /// data.
    pub(super) async fn move_off(self: &Rc<Self>, family: VolumeId, first: u64) -> bool {
        let (free, reclaimable) = (self.state.borrow().space.free(), self.state.borrow().space.reclaimable());
        if free < EXTENT && reclaimable > 0 {
            self.purge(reclaimable.min(EXTENT)).await;
        }
        let _lock = self.compaction_lock.lock().await;
        let before = self.state.borrow().compaction.stats().moved;
        self.compact(Site { family, first }).await;
        self.state.borrow().compaction.stats().moved > before
    }

    /// Ends compaction permanently, and waits for the running batch.
    pub(super) async fn stop_compaction(&self) {
        self.state.borrow_mut().compaction.stop();
        drop(self.compaction_lock.lock().await);
    }

    /// Returns the next step. `None` ends the pass.
    fn next_compaction_step(&self) -> Option<Step> {
        let mut state = self.state.borrow_mut();
        if state.is_compaction_paused() {
            state.compaction.suspend_pass();
        }
        let is_urgent = state.space_waiters.any();
        state.compaction.next(is_urgent)
    }

    /// Ranks a leaf by what its compaction would copy and free.
    async fn survey(&self, site: Site) {
        let family = Family::of(&self.state.borrow(), site.family);
        let (mut copied, mut freed) = (0, 0);
        for extents in family.slices(site.extents()) {
            for plan in family.plans(&self.state.borrow(), extents) {
                let units =
                    plan.moves.iter().map(|moved| (moved.units & self.shared.all_units()).count_ones());
                copied += u64::from(units.sum::<u32>().max(1));
                freed += plan.freed;
            }
            self.handle.yield_now().await;
        }
        self.state.borrow_mut().compaction.rank(site, copied, freed);
    }
}

impl State {
    fn is_compaction_paused(&self) -> bool {
        // A damaged map may own chunks that look dead.
        let is_damaged = self.damaged().is_some() && !planted!("lvol-compaction-beside-damage");
        let is_isolated =
            |volume: &Volume| matches!(volume, Volume::Isolated(..) | Volume::Trash(_, Some(_)));
        self.read_only.is_some() || is_damaged || self.volumes.values().any(is_isolated)
    }

    /// Picks sparse extents to empty. Nothing tells whose chunks they hold, so all leaves are noted.
    fn begin_draining(&mut self, used_max: u32, now: Instant, retry: Duration) -> bool {
        let attempt = (self.space.loose().count(), self.space.allocator().free(), used_max);
        let begins = self.compaction.may_drain(attempt, now, retry) && self.space.begin_draining(used_max);
        let mut families: BTreeMap<VolumeId, Vec<&ExtentMap>> = BTreeMap::new();
        for data in self.volumes.values().filter(|_| begins).filter_map(Volume::data) {
            families.entry(data.record.family).or_default().push(&data.map);
        }
        for (family, maps) in families {
            // Mostly the first map has the next leaf, so snapshots add no work.
            let next = |from| match maps.iter().any(|map| map.leaf_of(from).is_some()) {
                true => Some(from),
                false => maps.iter().filter_map(|map| Some(map.leaf_from(from)?.0)).min(),
            };
            let leaves = std::iter::successors(next(0), |first| next(first + LEAF_EXTENTS as u64));
            leaves.for_each(|first| self.compaction.note(family, first));
        }
        if begins {
            self.compaction.begin_draining();
        }
        begins
    }

    fn pause_factor(&self) -> u32 {
        match is_near_full(self.used(), self.space.total()) {
            true => PAUSE_FACTOR_NEAR_FULL,
            false => PAUSE_FACTOR,
        }
    }
}

/// Runs a pass. Between two steps it does not keep the pool alive.
async fn run_pass(handle: Handle, pool: Weak<Inner>) {
    let mut pause = Duration::ZERO;
    while let Some(inner) = pool.upgrade() {
        if !pause.is_zero() && !inner.state.borrow().space_waiters.any() && inner.awaiting_extents.get() == 0
        {
            drop(inner);
            handle.sleep(pause.min(SLEEP_MAX)).await;
            pause = pause.saturating_sub(SLEEP_MAX);
            continue;
        }
        let (_lock, began) = (inner.compaction_lock.lock().await, handle.now());
        match inner.next_compaction_step() {
            Some(Step::Survey(site)) => inner.survey(site).await,
            Some(Step::Compact(site)) => inner.compact(site).await,
            None => return,
        }
        pause = PAUSE_MAX.min(handle.now().since(began) * inner.state.borrow().pause_factor());
    }
}
