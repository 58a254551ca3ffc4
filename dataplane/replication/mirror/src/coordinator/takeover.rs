//! Takeover: a new mirror fences its predecessor and decides which in-sync replicas to keep.
//!
//! 1. **Fence.** The mirror raises the epoch on all in-sync replicas in parallel. A replica answers once it
//!    has persisted the epoch, drained the old mirror's I/O and waited out the lease that it had granted.
//!    Each fence is pending, failing or raised ([`Fence`]).
//! 2. **Wait.** Once a replica that is known to have every acknowledged write has answered, the others get
//!    one more deadline. If no such replica answers, the mirror waits for the silent ones without a limit,
//!    and reports them: one of them may have the only intact write cache. Replicas that no mirror has served
//!    yet wait for `blank_wait` only. A [verdict](super::verdict) on a replica's node shortens the deadline,
//!    and no other wait.
//! 3. **Check.** A replica with a newer set version than the control plane's shows that the control plane has
//!    lost state. The mirror then never serves.
//! 4. **Choose.** The mirror merges the dirty logs. It ends the session of a replica whose member record is
//!    missing or damaged while another has a better one. If there are dirty regions, it keeps only the
//!    replicas with the most trustworthy cache ([`CacheState`]).
//! 5. **Inherit.** The predecessor's [handover](super::handover), if there is one, narrows the regions down.
//!
//! Every in-sync replica starts as required, with or without a session. So nothing is served until the
//! control plane has dropped the silent and the rejected ones, and the others have stored that.
//!
//! One fenced replica is enough to stop the old mirror, which completes nothing without all in-sync replicas.
//! The kept replicas can differ only in dirty regions. Those are resynced in the background, and a read there
//! first resyncs its own range, so a later failover cannot change what it saw.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::future::pending;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;

use basalt_clock::{mark, planted};
use basalt_ids::ReplicaId;
use basalt_replica_wire::{CallError, Raised, Regions};
use futures::future::join_all;

use super::session::OpenSession;
use super::{Coordinator, RETRY_FIRST, RETRY_MAX, unless};
use crate::chunk_log::ChunkLog;
use crate::chunk_map::ChunkMap;
use crate::shared::MASK_BITS;
use crate::witnesses::Witnesses;

/// Failed attempts in a row after which a replica's fence is considered failing. A dead process refuses them
/// at once.
const ATTEMPTS: u32 = 4;

/// State of the fence on one replica.
enum Fence {
    Pending,
    Failing,
    Raised(Rc<OpenSession>),
}

/// Trust in a replica's write cache, from least to most.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum CacheState {
    /// Unflushed writes may be lost.
    Lost,
    /// The boot id is unchanged, but the replica's process has restarted. It may have died before it could
    /// record a failed flush.
    ProbablyIntact,
    Intact,
}

type Fences = RefCell<BTreeMap<ReplicaId, Fence>>;

impl Coordinator {
    /// Runs the takeover, and gives every in-sync replica an index. The recorder drops those without a
    /// session before anything is stored or served.
    pub(super) async fn take_over(self: &Rc<Self>) {
        let members = self.state.borrow().in_sync_set();
        let fences: Fences = RefCell::new(members.iter().map(|id| (*id, Fence::Pending)).collect());
        let attempts = join_all(members.iter().map(|id| self.fence(*id, &fences)));
        let Some(sessions) = unless(attempts, self.await_fences(&fences)).await else { return self.end() };
        if self.is_desired_outdated(&sessions) {
            return pending().await;
        }
        self.recover_log(&sessions);
        self.inherit(&sessions).await;
        self.change(|state| {
            let geometry = state.log.geometry;
            let is_unequal = |region: &usize| state.chunks.unequal.first(geometry.span(*region)).is_some();
            if !planted!("mirror-no-resync") {
                self.shared.needs_resync.store(&state.log.dirty.iter().filter(is_unequal).collect());
            }
            let kept = sessions.iter().filter(|session| session.is_live()).count();
            self.shared.integrity.change_witnesses(|witnesses| {
                *witnesses = Witnesses::new(&state.log, members.iter().copied(), kept);
            });
            state.log.keep_votes(&members, kept);
            sessions.iter().for_each(|session| self.weigh_cache(state, session));
            state.required = members.iter().copied().zip(0..MASK_BITS).collect();
            for session in sessions.iter().filter(|session| session.is_live()) {
                state.log.missed.insert(session.replica, Regions::default());
                state.chunks.missed.insert(session.replica, ChunkMap::new(geometry));
                state.sessions.insert(session.replica, Rc::clone(session));
            }
            self.shared.change(|view| {
                for (id, index) in &state.required {
                    view.peers[*index] = state.sessions.get(id).map(|session| Arc::clone(&session.peer));
                    view.replica_set.required |= 1 << index;
                }
                view.replica_set.in_sync = view.replica_set.required;
            });
            for id in members.iter().filter(|id| !state.sessions.contains_key(id)) {
                state
                    .report
                    .failures
                    .entry(*id)
                    .or_insert_with(|| "the replica did not answer the new target".into());
            }
        });
        self.apply_desired();
        self.publish_lease();
    }

    /// Keeps a session with a replica open, and retries whenever it fails.
    async fn fence(self: &Rc<Self>, replica: ReplicaId, fences: &Fences) {
        let note = |fence| self.change(|_| drop(fences.borrow_mut().insert(replica, fence)));
        for failures in 0..u32::MAX {
            match self.open(replica).await {
                Ok(session) => {
                    note(Fence::Raised(Rc::clone(&session)));
                    self.until(|_| !session.is_live()).await;
                    note(Fence::Pending);
                }
                Err(error) if error == CallError::NotReady || failures + 1 < ATTEMPTS => note(Fence::Pending),
                Err(_) => note(Fence::Failing),
            }
            self.back_off(failures, RETRY_FIRST, RETRY_MAX).await;
        }
    }

    /// Waits for the first fence, and then for the others as step 2 of the overview says. Returns the open
    /// sessions.
    async fn await_fences(&self, fences: &Fences) -> Vec<Rc<OpenSession>> {
        let sessions = || -> Vec<_> {
            let session = |fence: &Fence| match fence {
                Fence::Raised(session) => Some(Rc::clone(session)),
                Fence::Pending | Fence::Failing => None,
            };
            fences.borrow().values().filter_map(session).collect()
        };
        let has_all_writes = || sessions().iter().any(|session| has_all_writes(&session.raised));
        let is_decided = || {
            let is_pending = fences.borrow().values().any(|fence| matches!(fence, Fence::Pending));
            sessions().len() == fences.borrow().len() || (!is_pending && has_all_writes())
        };
        let is_blank = || {
            sessions().iter().all(|session| session.is_blank()) || planted!("mirror-overrules-intact-member")
        };
        let awaited = || -> BTreeSet<ReplicaId> {
            let fences = fences.borrow();
            let silent = fences.iter().filter(|(_, fence)| !matches!(fence, Fence::Raised(_)));
            silent.map(|(id, _)| *id).filter(|_| !has_all_writes() && !is_blank()).collect()
        };
        let is_slow =
            || fences.borrow().iter().any(|(id, fence)| matches!(fence, Fence::Pending) && self.is_slow(*id));
        let settings = &self.shared.settings;
        loop {
            self.until(|_| !sessions().is_empty()).await;
            let timeout = unless(
                self.deadline(settings.deadline, || has_all_writes() && !self.is_queued(), is_slow),
                self.deadline(settings.blank_wait, || is_blank() && !self.is_queued(), is_slow),
            );
            let timeout = unless(self.report_awaited(awaited), timeout);
            let wait = unless(self.until(|_| is_decided() || sessions().is_empty()), timeout);
            let is_cut_short = unless(wait, self.await_verdict(fences, has_all_writes)).await.is_some();
            self.change(|state| state.report.awaited.clear());
            // A session may have ended in the same instant as the wait.
            if !sessions().is_empty() && (is_cut_short || awaited().is_empty()) {
                return sessions();
            }
        }
    }

    /// Returns once a fenced replica has all writes, and every pending fence is on a node that is down.
    /// Never returns without such a node.
    async fn await_verdict(&self, fences: &Fences, has_all_writes: impl Fn() -> bool) {
        let silent = || -> Vec<ReplicaId> {
            let fences = fences.borrow();
            fences.iter().filter(|(_, fence)| matches!(fence, Fence::Pending)).map(|(id, _)| *id).collect()
        };
        while silent().into_iter().any(|id| self.setup.dialer.is_down(id)) {
            self.grace().await;
            let may_drop = has_all_writes() || planted!("mirror-verdict-overrules-intact-member");
            if may_drop && silent().into_iter().all(|id| self.is_down(id)) {
                mark!("mirror-verdict-ends-wait");
                return;
            }
        }
        pending::<()>().await;
    }

    /// Reports the silent replicas that block the takeover, once the deadline has passed. Never returns.
    async fn report_awaited(&self, awaited: impl Fn() -> BTreeSet<ReplicaId>) {
        let is_due = || !awaited().is_empty() && !self.is_queued();
        let is_slow = || awaited().into_iter().any(|id| self.is_slow(id));
        self.deadline(self.shared.settings.deadline, is_due, is_slow).await;
        mark!("mirror-intact-member-awaited");
        loop {
            let named = awaited();
            self.change(|state| state.report.awaited.clone_from(&named));
            self.until(|_| awaited() != named).await;
        }
    }

    /// True if a replica has a newer set version than the control plane, which must have lost state. The
    /// replicas that it lists as in sync may be stale, so the mirror must not serve.
    fn is_desired_outdated(&self, sessions: &[Rc<OpenSession>]) -> bool {
        let committed = self.state.borrow().desired.set_version;
        let versions = sessions
            .iter()
            .filter_map(|session| Some((session.raised.record.as_ref()?.set_version, session.replica)));
        let Some((stored, replica)) = versions.max().filter(|(stored, _)| *stored > committed) else {
            return false;
        };
        self.note_failure(replica, format!("the replica has set version {stored}, but the control plane only has {committed}; recover the control plane"));
        true
    }

    /// Recovers the dirty log from the member records, and ends the sessions of replicas that may lack writes
    /// which another has.
    fn recover_log(&self, sessions: &[Rc<OpenSession>]) {
        let state = &mut *self.state.borrow_mut();
        let answers: Vec<_> = sessions.iter().map(|session| (session.replica, &session.raised)).collect();
        state.log.recover(&answers, state.desired.set_version);
        state.chunks = ChunkLog::new(&state.log, &state.in_sync_set());
        // A readable record ranks highest. A damaged one may mean lost data in any region, and a blank
        // replica ranks lowest.
        let rank = |raised: &Raised| (raised.record.is_some(), raised.damaged);
        let best = answers.iter().map(|(_, raised)| rank(raised)).max();
        let best_cache = answers
            .iter()
            .map(|(_, raised)| CacheState::of(raised))
            .max()
            .filter(|_| !state.log.dirty.is_empty());
        state.kept_cache = best_cache.filter(|_| !state.log.written_through);
        self.shared.majority_vote.store(best_cache == Some(CacheState::ProbablyIntact), SeqCst);
        for session in sessions {
            if Some(rank(&session.raised)) < best {
                self.shared.fail(&session.peer, "the replica's member record is missing or damaged".into());
            } else if Some(CacheState::of(&session.raised)) < best_cache
                && !planted!("mirror-boot-id-ignored")
            {
                self.shared
                    .fail(&session.peer, "the replica restarted and may have lost cached writes".into());
            }
        }
    }
}

impl CacheState {
    pub(super) fn of(raised: &Raised) -> Self {
        match raised {
            Raised { record: Some(_), intact: true, restarted: false, .. } => Self::Intact,
            Raised { record: Some(_), intact: true, .. } => Self::ProbablyIntact,
            _ => Self::Lost,
        }
    }
}

/// True if a replica is known to have every acknowledged write.
fn has_all_writes(raised: &Raised) -> bool {
    let is_flushed =
        raised.record.as_ref().is_some_and(|record| record.written_through || record.dirty.is_empty());
    is_flushed || CacheState::of(raised) == CacheState::Intact
}
