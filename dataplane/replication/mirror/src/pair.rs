//! Holding side of pairs: one lease for all sessions from this reactor to one process
//! (docs/internals/replication-protocol.md, "Pairs").
//!
//! One task renews a pair, and stores one expiry that the [leases](crate::lease) of its sessions follow. A
//! session stops following before any renewal that does not cover it is stored. A pair ends no session: after
//! any trouble, it wakes the sessions, and they renew their own leases.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use basalt_clock::{Instant, mark, planted};
use basalt_reactor::Handle;
use basalt_replica_wire::{Call, CallError, Link, PairCall, PairRoute, Reply};

use crate::lease::{Lease, expiry, next_renewal};
use crate::shared::Shared;

/// Time after which a renewal is late. The former lease then still has more than half a second.
pub(crate) const LATE_AFTER: Duration = Duration::from_millis(200);

/// Pairs of a reactor. Each is kept alive by its slots.
type Pairs = RefCell<BTreeMap<PairRoute, Weak<Pair>>>;

/// Membership of a session in a pair. The session leaves when this is dropped.
pub(crate) struct PairSlot {
    pair: Rc<Pair>,
    ticket: u64,
}

struct Entry {
    link: Rc<dyn Link>,
    lease: Arc<Lease>,
    mirror: Arc<Shared>,
    /// True once `Join` was answered.
    has_joined: bool,
}

struct Pair {
    id: u64,
    /// Run of the granting side, from its first answer.
    run: Cell<Option<u64>>,
    state: Cell<State>,
    /// Expiry in nanoseconds.
    end: Arc<AtomicU64>,
    entries: RefCell<BTreeMap<u64, Entry>>,
    last_ticket: Cell<u64>,
    /// Tickets that have left, until a renewal that names them is granted.
    left: RefCell<Vec<u64>>,
    /// The reactor keeps this table only while it is held.
    _table: Rc<Pairs>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Prompt,
    /// The last renewal had no answer in time.
    Late,
    /// The link of the last renewal failed.
    Failed,
    /// The pair has no sessions, and takes none.
    Ended,
}

impl PairSlot {
    /// Reserves a ticket for a session. `None` if its link cannot share a lease.
    pub(crate) fn reserve(
        handle: &Handle,
        link: &Rc<dyn Link>,
        lease: &Arc<Lease>,
        mirror: &Arc<Shared>,
    ) -> Option<Self> {
        let pair = Pair::of(handle, link.pair_route()?);
        let ticket = pair.last_ticket.get() + 1;
        pair.last_ticket.set(ticket);
        if planted!("mirror-pair-covers-before-join") {
            mirror.leases.follow(lease, Some(Arc::clone(&pair.end)));
        }
        let (link, lease, mirror) = (Rc::clone(link), Arc::clone(lease), Arc::clone(mirror));
        pair.entries.borrow_mut().insert(ticket, Entry { link, lease, mirror, has_joined: false });
        Some(Self { pair, ticket })
    }

    /// Returns the call by which the session joins.
    pub(crate) fn join_call(&self) -> Call {
        Call::Pair(PairCall::Join { pair: self.pair.id, ticket: self.ticket })
    }

    /// Has the session's lease follow the pair, after `run` has granted its `Join`.
    pub(crate) fn confirm(&self, run: u64) {
        if self.pair.accepts(run)
            && let Some(entry) = self.pair.entries.borrow_mut().get_mut(&self.ticket)
        {
            entry.has_joined = true;
            entry.mirror.leases.follow(&entry.lease, Some(Arc::clone(&self.pair.end)));
        }
    }

    /// True until the pair has taken the session out.
    pub(crate) fn is_held(&self) -> bool {
        self.pair.entries.borrow().get(&self.ticket).is_some_and(|entry| entry.has_joined)
    }

    /// True while the session need not renew its own lease. The mirror's tasks are woken when that ends.
    pub(crate) fn is_renewed(&self) -> bool {
        self.pair.state.get() == State::Prompt && self.is_held()
    }

    /// Time for which the pair's last renewal has waited in vain.
    pub(crate) fn waited(&self) -> Duration {
        if self.pair.state.get() == State::Late { LATE_AFTER } else { Duration::ZERO }
    }
}

impl Drop for PairSlot {
    fn drop(&mut self) {
        self.pair.remove(self.ticket);
    }
}

impl Pair {
    fn of(handle: &Handle, route: PairRoute) -> Rc<Self> {
        let table: Rc<Pairs> = handle.singleton(Rc::default);
        let found = table.borrow().get(&route).and_then(Weak::upgrade);
        found.filter(|pair| pair.state.get() != State::Ended).unwrap_or_else(|| {
            let pair = Rc::new(Self {
                id: handle.random_u64(),
                run: Cell::new(None),
                state: Cell::new(State::Prompt),
                end: Arc::default(),
                entries: RefCell::default(),
                last_ticket: Cell::new(0),
                left: RefCell::default(),
                _table: Rc::clone(&table),
            });
            table.borrow_mut().retain(|_, other| other.strong_count() > 0);
            table.borrow_mut().insert(route, Rc::downgrade(&pair));
            drop(handle.spawn(Self::keep_renewing(handle.clone(), Rc::downgrade(&pair))));
            pair
        })
    }

    async fn keep_renewing(handle: Handle, pair: Weak<Self>) {
        let mut sent = handle.now();
        loop {
            handle.sleep_until(next_renewal(sent)).await;
            let Some(pair) = pair.upgrade() else { return };
            sent = handle.now();
            pair.renew(&handle, sent).await;
        }
    }

    async fn renew(&self, handle: &Handle, sent: Instant) {
        let Some((carrier, link)) = self.carrier() else { return };
        let left = self.left.borrow().clone();
        let named = left.len();
        let call = link.call(Call::Pair(PairCall::Renew { pair: self.id, left }));
        match handle.timeout(LATE_AFTER, call).await {
            Some(Ok(Reply::Pair(grant))) => {
                if self.accepts(grant.run) {
                    self.left.borrow_mut().drain(..named);
                    let ended = grant.ended.into_iter().filter(|_| !planted!("mirror-pair-keeps-ended"));
                    ended.for_each(|ticket| self.remove(ticket));
                    self.extend(handle, sent);
                }
            }
            Some(Ok(_) | Err(CallError::NoSession)) => self.dissolve(),
            Some(Err(_)) => self.fall_back(carrier, State::Failed),
            None if planted!("mirror-unanswered-pair-renewal-counts") => self.extend(handle, sent),
            None => self.fall_back(carrier, State::Late),
        }
    }

    /// Returns the ticket and link of the oldest session.
    fn carrier(&self) -> Option<(u64, Rc<dyn Link>)> {
        let entries = self.entries.borrow();
        let (ticket, entry) = entries.iter().find(|(_, entry)| entry.has_joined)?;
        Some((*ticket, Rc::clone(&entry.link)))
    }

    /// True if an answer of `run` counts. A second run ends the pair: it knows nothing of the older sessions.
    fn accepts(&self, run: u64) -> bool {
        if self.run.replace(Some(run)).is_some_and(|known| known != run)
            && !planted!("mirror-pair-ignores-run")
        {
            self.dissolve();
        }
        self.state.get() != State::Ended
    }

    fn extend(&self, handle: &Handle, sent: Instant) {
        self.enter(State::Prompt);
        if self.entries.borrow().len() > 1 {
            mark!("mirror-pair-shared");
        }
        // The clock is read after the store, so a request that has found the lease expired is woken.
        if self.end.swap(expiry(sent), SeqCst) <= handle.precise_now().as_nanos() {
            self.wake_all();
        }
    }

    /// Has all sessions renew their own leases. The carrier leaves, because its link may have stalled.
    fn fall_back(&self, carrier: u64, state: State) {
        self.enter(state);
        self.remove(carrier);
        self.wake_all();
    }

    fn enter(&self, state: State) {
        self.state.update(|former| if former == State::Ended { former } else { state });
    }

    fn remove(&self, ticket: u64) {
        let Some(entry) = self.entries.borrow_mut().remove(&ticket) else { return };
        entry.leave();
        if self.left.borrow().len() < PairCall::TICKETS_MAX {
            self.left.borrow_mut().push(ticket);
        } else {
            self.dissolve();
        }
    }

    fn dissolve(&self) {
        self.state.set(State::Ended);
        self.entries.take().into_values().for_each(Entry::leave);
    }

    fn wake_all(&self) {
        for entry in self.entries.borrow().values() {
            entry.mirror.wake_jobs.notify();
            entry.mirror.wake_tasks.notify();
        }
    }
}

impl Entry {
    fn leave(self) {
        self.mirror.leases.follow(&self.lease, None);
        self.mirror.wake_tasks.notify();
    }
}
