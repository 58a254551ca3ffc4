//! Sessions with replicas: opening them, making calls, and renewing their leases.

use std::cell::Cell;
use std::convert::Infallible;
use std::rc::Rc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use basalt_clock::{Instant, planted};
use basalt_ids::ReplicaId;
use basalt_replica_wire::{Call, CallError, Link, LocalFuture, Raised, Reply, Session};
use futures::future::{join_all, select};
use tracing::{debug, info, warn};

use super::{Coordinator, STOP_STEP, unless};
use crate::doubts::Doubts;
use crate::lease::{Lease, next_renewal};
use crate::pair::{LATE_AFTER, PairSlot};
use crate::settings::{DEADLINE_TICKS, PAUSE_MIN};
use crate::shared::{EndReason, Peer};

/// Time after which a failed session is worth a warning. Nodes get their desired states independently, so a
/// replica that is deleted may close its link before the mirror learns of that.
const QUIET_FOR: Duration = Duration::from_secs(5);
/// Most deadlines by which a replica on a slow node may be late.
const SLOW_DEADLINES_MAX: u8 = 10;

/// Session whose fence has succeeded.
pub(super) struct OpenSession {
    pub(super) replica: ReplicaId,
    pub(super) peer: Arc<Peer>,
    pub(super) raised: Raised,
    /// Start of the [relayed](super::relay) call in flight.
    pub(super) relay_began: Cell<Option<Instant>>,
    session: Session,
    link: OwnedLink,
    lease: Arc<Lease>,
}

/// Link that is closed when dropped.
struct OwnedLink(Rc<dyn Link>);

impl Drop for OwnedLink {
    fn drop(&mut self) {
        self.0.close();
    }
}

impl OpenSession {
    pub(super) fn is_live(&self) -> bool {
        self.peer.end_reason.get().is_none()
    }

    /// True if no mirror had served the replica before this session.
    pub(super) fn is_blank(&self) -> bool {
        self.raised.record.is_none() && !self.raised.damaged
    }

    /// Makes a call that has no deadline, and whose failure does not end the session.
    pub(super) fn try_call(&self, call: Call) -> LocalFuture<Result<Reply, CallError>> {
        self.link.0.call(call)
    }
}

impl Coordinator {
    /// Fences a replica and begins a session, whose lease is renewed until it ends.
    pub(super) async fn open(self: &Rc<Self>, replica: ReplicaId) -> Result<Rc<OpenSession>, CallError> {
        // A fence waits for the replica to drain, which may be slow on a healthy replica too. The takeover
        // applies its own deadline.
        let limit = self.shared.settings.deadline * 2 + Call::LEASE;
        match self.within(replica, limit, || !self.is_queued(), self.raise_epoch(replica)).await {
            Ok(session) => {
                debug!(volume = self.name(), %replica, raised = ?session.raised, "session opened");
                let session = Rc::new(session);
                self.change(|state| {
                    state.sessions_open += 1;
                    // The last failure of a rebuilding replica stays in the report until a copy succeeds.
                    if state.in_sync_set().contains(&replica) {
                        state.report.failures.remove(&replica);
                    }
                });
                drop(self.handle.spawn(Rc::clone(self).hold_lease(Rc::clone(&session))));
                self.spawn(|this| this.end_doubts(Rc::clone(&session)));
                Ok(session)
            }
            Err(error) => {
                self.note_failure(replica, error.to_string());
                if let CallError::Superseded(_) = error {
                    self.end();
                }
                Err(error)
            }
        }
    }

    /// Makes the same call to several replicas. The deadline starts once an in-sync replica has answered, or
    /// at once if none of them is in sync.
    pub(super) async fn call_all(
        &self,
        sessions: &[Rc<OpenSession>],
        call: &Call,
    ) -> Vec<Result<Reply, CallError>> {
        let members = self.state.borrow().in_sync_set();
        let is_due = Cell::new(!sessions.iter().any(|session| members.contains(&session.replica)));
        join_all(sessions.iter().map(async |session| {
            let answer = self.call(session, call.clone(), || is_due.get()).await;
            // A replica that gives no hashes keeps its session, so its refusal is an answer too.
            let has_answered =
                matches!((call, &answer), (_, Ok(_)) | (Call::Hashes(_), Err(CallError::Failed(_))));
            is_due.update(|is_due| is_due || (has_answered && members.contains(&session.replica)));
            answer
        }))
        .await
    }

    /// Makes a call that must succeed on all replicas. If one fails it, that session ends and the result is
    /// `None`.
    pub(super) async fn call_all_or_fail(
        &self,
        sessions: &[Rc<OpenSession>],
        call: &Call,
    ) -> Option<Vec<Reply>> {
        let answers = self.call_all(sessions, call).await;
        for (session, answer) in sessions.iter().zip(&answers) {
            if let Err(error) = answer {
                self.shared.fail(&session.peer, error.to_string());
            }
        }
        answers.into_iter().map(Result::ok).collect()
    }

    /// Publishes the leases of the required replicas.
    pub(super) fn publish_lease(&self) {
        let state = self.state.borrow();
        // A failed replica must not drop out of the minimum and so extend the lease: a queue may have read
        // the replica set just before the failure.
        let sessions = state.required.keys().map(|id| state.sessions.get(id));
        let sessions =
            sessions.filter(|session| session.is_some() || !planted!("mirror-acknowledge-before-commit"));
        let leases = sessions.map(|session| session.map(|session| Arc::clone(&session.lease)));
        self.shared.leases.replace(leases.map(Option::unwrap_or_default).collect());
        self.shared.note_lease();
    }

    /// Sleeps for `limit`, counting only the ticks at whose start `is_due` holds. A pause of this process
    /// counts as one tick.
    ///
    /// The sleep then goes on while the awaited node `is_slow`, or each tick ends late because this one is.
    /// Giving the replica up would help nobody, and its return would be more work for that node.
    pub(super) async fn deadline(
        &self,
        limit: Duration,
        is_due: impl Fn() -> bool,
        is_slow: impl Fn() -> bool,
    ) {
        let (mut left, mut was_paused) = (limit, false);
        while !left.is_zero() {
            let (tick, counts) = (self.shared.settings.tick().min(left), is_due());
            was_paused = self.sleep_and_note_pause(tick).await;
            if counts {
                left -= tick;
            }
        }
        for _ in 0..SLOW_DEADLINES_MAX * DEADLINE_TICKS {
            if !is_slow() && (!was_paused || self.is_urgent()) {
                return;
            }
            was_paused = self.sleep_and_note_pause(self.shared.settings.tick()).await;
        }
    }

    /// Sleeps, and returns true if this process has woken up late.
    async fn sleep_and_note_pause(&self, time: Duration) -> bool {
        let end = self.handle.now() + time;
        self.handle.sleep_until(end).await;
        self.handle.now() >= end + PAUSE_MIN
    }

    /// True while a request of this volume is overdue.
    fn is_urgent(&self) -> bool {
        self.handle.now().as_nanos() < self.shared.urgent_until.load(SeqCst)
    }

    /// True while the node of a replica still grants leases, but late, and no request of this volume is
    /// overdue. A node that returns has no lease yet, and no request waits for it. So it counts as slow until
    /// its rebuild has a session.
    pub(super) fn is_slow(&self, replica: ReplicaId) -> bool {
        let state = self.state.borrow();
        let is_returning = !state.in_sync_set().contains(&replica) && !state.sessions.contains_key(&replica);
        is_returning || (!self.is_urgent() && self.setup.dialer.is_slow(replica))
    }

    /// True while a dial waits for its turn on this node. The deadlines of new sessions stand still then.
    pub(super) fn is_queued(&self) -> bool {
        self.setup.dialer.is_queued()
    }

    /// Connects to a replica. A dial that misses the deadline may be lost, so a second one begins. The first
    /// goes on beside it, because between busy nodes the second would be just as late.
    async fn dial(&self, replica: ReplicaId, session: Session) -> Result<Rc<dyn Link>, CallError> {
        let limit = self.shared.settings.deadline;
        let mut first = self.setup.dialer.dial(replica, session);
        let deadline = self.deadline(limit, || !self.is_queued(), || self.is_slow(replica));
        if let Some(outcome) = unless(deadline, &mut first).await {
            return outcome;
        }
        self.note_failure(replica, no_answer(limit).to_string());
        let either = select(first, self.setup.dialer.dial(replica, session));
        self.within(replica, limit, || !self.is_queued(), async { either.await.factor_first().0 }).await
    }

    async fn raise_epoch(&self, replica: ReplicaId) -> Result<OpenSession, CallError> {
        let (number, size, is_local) = self.change(|state| {
            state.sessions_begun += 1;
            (state.sessions_begun, state.desired.served_size, state.desired.local == replica)
        });
        let session = Session { epoch: self.setup.epoch, mirror: self.identity, number };
        let link = OwnedLink(self.dial(replica, session).await?);
        let Reply::Raised(raised) = link.0.call(Call::RaiseEpoch).await? else {
            return Err(CallError::Failed("its reply does not match the call".into()));
        };
        if raised.size < size {
            return Err(CallError::Failed(format!(
                "it has only {} of the volume's {size} bytes",
                raised.size
            )));
        }
        let device = link.0.device().await?;
        let (found, expected) = (device.info().block_size(), self.shared.block_size);
        if found != expected {
            return Err(CallError::Failed(format!(
                "its block size is {found}, but the volume's is {expected}"
            )));
        }
        let is_read_only = is_local && device.info().read_only();
        let was_served = raised.record.is_some() || raised.damaged;
        let peer = Arc::new(Peer {
            replica,
            device,
            is_local,
            is_read_only,
            doubts: Doubts::new(self.shared.geometry(), was_served && self.shared.integrity.is_enabled()),
            uncopied: Default::default(),
            end_reason: OnceLock::new(),
        });
        Ok(OpenSession {
            replica,
            peer,
            raised,
            relay_began: Cell::new(None),
            session,
            link,
            lease: Arc::default(),
        })
    }

    /// Makes a call. The session ends unless the replica answers in time.
    pub(super) async fn call(
        &self,
        session: &OpenSession,
        call: Call,
        is_due: impl Fn() -> bool,
    ) -> Result<Reply, CallError> {
        self.call_within(session, call, self.shared.settings.deadline, is_due).await
    }

    async fn call_within(
        &self,
        session: &OpenSession,
        call: Call,
        limit: Duration,
        is_due: impl Fn() -> bool,
    ) -> Result<Reply, CallError> {
        let answer = async { self.within(session.replica, limit, is_due, session.link.0.call(call)).await };
        let answer = unless(self.until(|_| !session.is_live()), answer).await.ok_or(CallError::NoSession)?;
        if let Err(error @ (CallError::Superseded(_) | CallError::NoSession | CallError::Unreachable(_))) =
            &answer
        {
            if let CallError::Superseded(_) = error {
                self.end();
            }
            self.shared.fail(&session.peer, error.to_string());
        }
        answer
    }

    async fn within<T>(
        &self,
        replica: ReplicaId,
        limit: Duration,
        is_due: impl Fn() -> bool,
        call: impl Future<Output = Result<T, CallError>>,
    ) -> Result<T, CallError> {
        let answer = unless(self.deadline(limit, is_due, || self.is_slow(replica)), call).await;
        answer.unwrap_or_else(|| Err(no_answer(limit)))
    }

    /// Renews a lease until its session or the mirror ends, and then releases it, since no request relies on
    /// it any more.
    async fn hold_lease(self: Rc<Self>, session: Rc<OpenSession>) {
        let replica = session.replica;
        let renew = async {
            let Err(error) = self.renew_lease(&session).await;
            self.shared.fail(&session.peer, error.to_string());
        };
        unless(self.until(|_| !session.is_live() || self.shared.has_ended()), renew).await;
        if let Some(EndReason::Failed(reason)) = session.peer.end_reason.get() {
            info!(volume = self.name(), %replica, reason, "session with a replica failed");
            self.note_failure(replica, reason.clone());
        }
        self.change(|state| state.sessions.retain(|_, other| !Rc::ptr_eq(other, &session)));
        self.hand_over(&session).await;
        let released = self.handle.timeout(STOP_STEP, self.release(&session)).await;
        debug!(volume = self.name(), %replica, ?released, "session ended");
        session.link.0.close();
        self.change(|state| state.sessions_open -= 1);
        if let Some(EndReason::Failed(reason)) = session.peer.end_reason.get() {
            let reason = reason.clone();
            drop(session);
            self.warn_if_missed(replica, &reason).await;
        }
    }

    /// Renews the lease of a session until that fails. It rests while a [pair](crate::pair) does that.
    async fn renew_lease(&self, session: &OpenSession) -> Result<Infallible, CallError> {
        let (link, limit) = (&session.link.0, self.shared.settings.deadline);
        let mut slot: Option<PairSlot> = None;
        let (mut knows_pairs, mut is_prompt) = (true, false);
        loop {
            let mut waited = Duration::ZERO;
            if let Some(held) = slot.take_if(|slot| slot.is_renewed()) {
                is_prompt = false;
                if unless(link.lost(), self.until(|_| !held.is_renewed())).await.is_some() {
                    waited = held.waited();
                    slot = Some(held);
                } else {
                    // A successor's fence may have cut the link. The mirror gets time to learn of the move.
                    drop(held);
                    self.handle.sleep_until(next_renewal(self.handle.now())).await;
                }
            }
            slot.take_if(|slot| !slot.is_held());
            // Each `Join` is a call of its own, so a slow node gets none.
            let joins = knows_pairs && is_prompt && slot.is_none();
            let joining = if joins {
                PairSlot::reserve(&self.handle, link, &session.lease, &self.shared)
            } else {
                None
            };
            let (sent, call) = (self.handle.now(), joining.as_ref().map_or(Call::Lease, PairSlot::join_call));
            // The pair has tried only a few links, so this one gets some time in any case.
            let left = limit.saturating_sub(waited).max(limit.min(2 * LATE_AFTER));
            let answer = self.call_within(session, call, left, || true).await;
            match (joining, answer) {
                (Some(joined), Ok(Reply::Pair(grant))) => {
                    joined.confirm(grant.run);
                    slot = Some(joined);
                }
                (Some(_), refusal @ (Ok(_) | Err(CallError::NotReady | CallError::Failed(_)))) => {
                    (knows_pairs, is_prompt) = (refusal == Err(CallError::NotReady), false);
                    continue;
                }
                (None, Ok(_)) => {}
                (_, Err(error)) => return Err(error),
            }
            is_prompt = self.handle.now().since(sent) < LATE_AFTER;
            session.lease.renew(sent);
            self.publish_lease();
            self.handle.sleep_until(next_renewal(sent)).await;
        }
    }

    /// Warns of a replica whose session has failed, unless it soon has another one or is no longer wanted.
    async fn warn_if_missed(&self, replica: ReplicaId, reason: &str) {
        let is_over = self.until(|state| {
            self.shared.has_ended() || state.role(replica).is_none() || state.sessions.contains_key(&replica)
        });
        if unless(is_over, self.handle.sleep(QUIET_FOR)).await.is_some() {
            warn!(volume = self.name(), %replica, reason, "a replica stays without a session");
        }
    }

    async fn release(&self, session: &OpenSession) -> Result<Reply, CallError> {
        match session.link.0.call(Call::Release).await {
            // The successor's fence may have cut the link.
            Err(CallError::Unreachable(_)) => {
                let link = OwnedLink(self.setup.dialer.dial(session.replica, session.session).await?);
                link.0.call(Call::Release).await
            }
            answer => answer,
        }
    }
}

fn no_answer(limit: Duration) -> CallError {
    CallError::Unreachable(format!("no answer within {limit:?}"))
}
