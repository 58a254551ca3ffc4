//! Space waiters: calls that wait for free chunks, or for room in the metadata areas.
//!
//! A call is refused once nothing in progress can free what it needs. Freed chunks come back only when their
//! change is durable and their grace period is over. Requests do not signal their completion, as that would
//! slow each of them down. So a task polls while any call waits.

use std::cell::Cell;
use std::collections::VecDeque;
use std::rc::Rc;
use std::time::Duration;

use basalt_bdev::IoError;
use basalt_clock::{Instant, mark, planted};

use super::grants::Decision;
use super::metadata_server::reply;
use super::state::{EXTENT, Until};
use super::{Inner, State};
use crate::layout::Expendable;
use crate::metadata_client::MetadataCall;

/// Longest wait for space. Reached only behind a request that hangs on its disk. Shorter than the timeouts of
/// hosts (30 s).
pub(super) const WAIT_MAX: Duration = Duration::from_secs(10);
/// Longest wait of a call that depends on purges. Each purge restarts its [`WAIT_MAX`], and there may be
/// many.
const WAIT_WITH_PURGES_MAX: Duration = Duration::from_secs(25);
/// Time after which a call no longer waits for compaction if an idle snapshot can give way.
const COMPACTION_WAIT_MAX: Duration = Duration::from_secs(1);
/// Time before a call's deadline from which the snapshot of an unfinished backup gives way too.
const BACKUP_MARGIN: Duration = Duration::from_secs(5);
/// Interval between two polls. Doubles up to the maximum while no call gets an answer.
const POLL_MIN: Duration = Duration::from_micros(50);
const POLL_MAX: Duration = Duration::from_millis(4);

/// Resource that a call lacks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Shortage {
    Chunks,
    MetadataPages,
}

/// Calls that wait, in order of arrival.
#[derive(Debug, Default)]
pub(super) struct SpaceWaiters {
    queue: VecDeque<SpaceWaiter>,
    /// Number of the last waiter.
    last: u64,
    /// True while the task that serves them runs.
    is_served: bool,
}

impl SpaceWaiters {
    /// Returns whether calls wait.
    pub(super) fn any(&self) -> bool {
        self.is_served
    }
}

/// Waiting call.
#[derive(Debug)]
struct SpaceWaiter {
    call: MetadataCall,
    shortage: Shortage,
    /// Number of the waiter, in order of arrival.
    number: u64,
    /// Last grant that was given before it arrived.
    last_grant: u64,
    /// Last map change whose space it awaits before anything gives way. Later ones may never end.
    last_change: Option<u64>,
    /// Pass of compaction that it waits for, once nothing else frees space.
    pass: Option<u64>,
    /// End of its wait unless a purge extends it.
    deadline: Instant,
    /// End of its wait in any case.
    final_deadline: Instant,
}

/// Source of the space that a call lacks.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Help {
    InProgress,
    /// Purges free extents or pages, or make chunks writable in place.
    Purge,
}

/// Result of a round over all waiters.
#[derive(Debug, Default)]
struct Round {
    /// A call got an answer.
    answered: bool,
    /// Chunks that purges must free, if a call needs a purge. 0 asks for one volume.
    purge: Option<u64>,
}

impl Inner {
    /// Lets a call wait, and starts the task that serves waiters.
    pub(super) fn wait_for_space(self: &Rc<Self>, call: MetadataCall, shortage: Shortage) {
        {
            let mut state = self.state.borrow_mut();
            state.space_waiters.last += 1;
            let (number, last_grant) = (state.space_waiters.last, state.grants.last());
            let now = self.handle.now();
            let (deadline, final_deadline) = (now + WAIT_MAX, now + WAIT_WITH_PURGES_MAX);
            let waiter = SpaceWaiter {
                call,
                shortage,
                number,
                last_grant,
                last_change: None,
                pass: None,
                deadline,
                final_deadline,
            };
            state.space_waiters.queue.push_back(waiter);
        }
        if std::mem::replace(&mut self.state.borrow_mut().space_waiters.is_served, true) {
            return;
        }
        let inner = Rc::clone(self);
        drop(self.handle.spawn(async move {
            mark!("lvol-starving");
            inner.serve_space_waiters().await;
        }));
    }

    async fn serve_space_waiters(self: &Rc<Self>) {
        let mut interval = POLL_MIN;
        loop {
            let arrived = self.state.borrow().space_waiters.last;
            self.reclaim_for_waiters().await;
            let Round { answered, purge } = self.retry_space_waiters(arrived);
            if let Some(needed) = purge
                && self.purge(needed).await
            {
                self.extend_deadlines();
                interval = POLL_MIN;
                continue;
            }
            if answered {
                interval = POLL_MIN;
            }
            if self.state.borrow().space_waiters.queue.is_empty() {
                self.state.borrow_mut().space_waiters.is_served = false;
                return;
            }
            self.handle.sleep(interval).await;
            interval = (2 * interval).min(POLL_MAX);
        }
    }

    /// Commits the changes that keep freed space from reuse, and reclaims it. After a failure the pool is
    /// read-only, and the waiters are told so.
    async fn reclaim_for_waiters(self: &Rc<Self>) {
        let (pages, extents) = {
            let state = self.state.borrow();
            // One that waits for compaction has had its checkpoint.
            let lacks_pages =
                |waiter: &SpaceWaiter| waiter.shortage == Shortage::MetadataPages && waiter.pass.is_none();
            let pages = state.space_waiters.queue.iter().any(lacks_pages);
            (pages, state.space.awaits_commit())
        };
        let committed = match (pages, extents) {
            (true, _) => self.checkpoint().await,
            (false, true) => self.commit_map_changes(Until::Durable).await.map(drop),
            (false, false) => Ok(()),
        };
        if committed.is_ok() {
            self.reclaim_ready().await;
        }
    }

    /// Gives all waiters the full time again after a purge, whose space may not be free yet.
    fn extend_deadlines(&self) {
        let deadline = self.handle.now() + WAIT_MAX;
        for waiter in &mut self.state.borrow_mut().space_waiters.queue {
            waiter.deadline = deadline.min(waiter.final_deadline);
        }
    }

    /// Retries all waiters. Those up to number `arrived` have already had a full reclaim, so only work in
    /// progress or a purge can help them.
    fn retry_space_waiters(self: &Rc<Self>, arrived: u64) -> Round {
        let waiters = std::mem::take(&mut self.state.borrow_mut().space_waiters.queue);
        let (now, mut round) = (self.handle.now(), Round::default());
        for waiter in waiters {
            let (call, shortage) = match self.decide(waiter.call) {
                Decision::WaitForSpace(call, shortage) => (call, shortage),
                decision => {
                    self.execute(decision);
                    round.answered = true;
                    continue;
                }
            };
            let mut waiter = SpaceWaiter { call, shortage, ..waiter };
            if now < waiter.deadline
                && let Some(help) = self.help_for(&mut waiter, arrived)
            {
                if help == Help::Purge {
                    let needed = round.purge.get_or_insert(0);
                    if shortage == Shortage::Chunks {
                        *needed = (*needed + EXTENT).max(self.state.borrow().purge_to_unshare(&waiter.call));
                    }
                }
                self.state.borrow_mut().space_waiters.queue.push_back(waiter);
                continue;
            }
            mark!("lvol-capacity-exceeded");
            reply(waiter.call, Err(IoError::CapacityExceeded));
            round.answered = true;
        }
        round
    }

    /// Returns what may still give a waiter its space. Compaction comes late, as it has to copy data, and
    /// expendable snapshots go last.
    fn help_for(self: &Rc<Self>, waiter: &mut SpaceWaiter, arrived: u64) -> Option<Help> {
        // Other help may add to the backlog of compaction, so the waiter then needs a later pass.
        let (shortage, pass) = (waiter.shortage, waiter.pass.take());
        let last_change = waiter.last_change.take().unwrap_or_else(|| self.state.borrow().journal.last());
        if waiter.number > arrived || self.state.borrow().any_deletion() {
            return Some(Help::InProgress);
        }
        if self.is_being_freed(
            shortage,
            if planted!("lvol-endless-frees-awaited") { u64::MAX } else { last_change },
        ) {
            waiter.last_change = Some(last_change);
            return Some(Help::InProgress);
        }
        if self.state.borrow().is_helped_by_purges(&waiter.call, shortage) {
            return Some(Help::Purge);
        }
        waiter.last_change = Some(last_change);
        if self.state.borrow().may_free_by_grant(shortage, waiter.last_grant) {
            return Some(Help::InProgress);
        }
        let covering = self.start_compaction();
        waiter.pass =
            Some(pass.unwrap_or(covering)).filter(|pass| !self.state.borrow().compaction.has_ended(*pass));
        let help =
            (waiter.pass.is_some() || self.is_being_freed(shortage, u64::MAX)).then_some(Help::InProgress);
        let now = self.handle.now();
        let is_late = now + WAIT_WITH_PURGES_MAX >= waiter.final_deadline + COMPACTION_WAIT_MAX;
        let is_last_resort = help.is_none() || now + BACKUP_MARGIN >= waiter.deadline;
        let last = if is_last_resort { Expendable::InUse } else { Expendable::Idle };
        if (help.is_none() || is_late) && self.drop_expendable(shortage, &waiter.call, last) {
            (waiter.pass, waiter.last_change) = (None, None);
            waiter.deadline = waiter.final_deadline.min(now + WAIT_MAX);
            return Some(Help::InProgress);
        }
        help
    }

    /// Returns whether something in progress frees chunks or pages. Later map changes than this one are left
    /// out.
    fn is_being_freed(&self, shortage: Shortage, change: u64) -> bool {
        let state = self.state.borrow();
        match shortage {
            Shortage::Chunks => {
                state.space.is_freed_by(change) || self.unmapping.get() > 0 || self.growing.get()
            }
            Shortage::MetadataPages => self.has_metadata_room_after_checkpoint(&state),
        }
    }
}

impl State {
    /// Returns whether a grant up to `last_grant` is open. Its end may free an extent: its own after a
    /// failure, the old one after a success.
    fn may_free_by_grant(&self, shortage: Shortage, last_grant: u64) -> bool {
        shortage == Shortage::Chunks && self.grants.any_up_to(last_grant)
    }
}

/// Counts a task in progress until it is dropped.
pub(super) struct InProgress<'a>(&'a Cell<u32>);

impl<'a> InProgress<'a> {
    pub(super) fn begin(count: &'a Cell<u32>) -> Self {
        count.set(count.get() + 1);
        Self(count)
    }
}

impl Drop for InProgress<'_> {
    fn drop(&mut self) {
        self.0.set(self.0.get() - 1);
    }
}
