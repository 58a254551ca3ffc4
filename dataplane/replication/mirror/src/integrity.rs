//! Shared state of the repairs that use checksums. Only slow paths touch it.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use basalt_clock::Instant;
use basalt_replica_wire::{Call, CallError, LOST_AFTER, LOST_PAGES_MAX, Reply, ScrubCall};

use crate::shared::Peer;
use crate::witnesses::Witnesses;

#[derive(Default)]
pub(crate) struct Integrity {
    pub(crate) has_checksums: AtomicBool,
    /// True while more than one replica is a witness. Reads check it without the mutex.
    pub(crate) has_witnesses: AtomicBool,
    /// True once the log says that a page awaits a witness.
    pub(crate) has_warned: AtomicBool,
    state: Mutex<State>,
}

#[derive(Default)]
pub(crate) struct State {
    /// Calls that the coordinator has yet to take. A job has at most one for each replica.
    pub(crate) calls: Vec<Arc<RelayedCall>>,
    /// Offsets of writes that wait for dirty marks, of which the replicas have not heard yet.
    pub(crate) hints: Vec<u64>,
    pub(crate) witnesses: Witnesses,
    /// Pages that no in-sync replica could read, by offset, with the time at which a pass first met them.
    unreadable: BTreeMap<u64, Instant>,
}

/// Call that the coordinator makes for a job, since links stay on its reactor.
pub(crate) struct RelayedCall {
    pub(crate) peer: Arc<Peer>,
    pub(crate) call: Call,
    pub(crate) answer: OnceLock<Result<Reply, CallError>>,
}

impl Integrity {
    pub(crate) fn is_enabled(&self) -> bool {
        self.has_checksums.load(SeqCst)
    }

    /// True if the volume has checksums, and the unreadable pages are too few to suggest a failed disk.
    pub(crate) fn may_poison(&self) -> bool {
        self.is_enabled() && self.state().unreadable.len() as u64 <= LOST_PAGES_MAX
    }

    /// Notes that no in-sync replica can read a page. True if that has lasted long enough to give it up.
    pub(crate) fn note_unreadable(&self, offset: u64, now: Instant) -> bool {
        self.may_poison() && now - *self.state().unreadable.entry(offset).or_insert(now) >= LOST_AFTER
    }

    /// Queues the hint of a write. One too many is dropped, and its write opens its region itself.
    #[cold]
    pub(crate) fn hint(&self, offset: u64) {
        let hints = &mut self.state().hints;
        if hints.len() < ScrubCall::HINTS_MAX {
            hints.push(offset);
        }
    }

    /// Forgets the unreadable pages, unless the next pass is to give them up.
    pub(crate) fn end_pass(&self, has_unreadable: bool) {
        if !has_unreadable || !self.may_poison() {
            self.state().unreadable.clear();
        }
    }

    pub(crate) fn change_witnesses(&self, change: impl FnOnce(&mut Witnesses)) {
        let witnesses = &mut self.state().witnesses;
        change(witnesses);
        self.has_witnesses.store(witnesses.len() > 1, SeqCst);
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
