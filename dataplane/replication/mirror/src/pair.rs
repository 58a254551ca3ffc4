//! Holding side of pairs: one lease for all sessions from this reactor to one process
//! (docs/internals/replication-protocol.md, "Pairs").
//!
//! One task renews a pair, and stores one expiry that the [leases](crate::lease) of its sessions follow. A
//! session stops following before any renewal that does not cover it is stored. A pair ends no session: if a
//! renewal fails or stays unanswered, it wakes the sessions, and they renew their own leases. A renewal that
//! is only late is repeated on another link, so that a slow node does not get a call for each volume.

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
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};

use crate::lease::{Lease, expiry, next_renewal};
use crate::settings::PAUSE_MIN;
use crate::shared::Shared;

/// Time after which a renewal is late. The former lease then still has more than half a second.
pub(crate) const LATE_AFTER: Duration = Duration::from_millis(200);
/// Ticks of that length for which a renewal is awaited, before the sessions renew their own leases. They can
/// still do so in time.
const TICKS_MAX: u32 = 3;
/// The same after a renewal that was late or failed, and if this process is slow itself. A pause of this
/// process counts as one tick.
const SLOW_TICKS_MAX: u32 = 13;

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
    /// True unless the last renewal was granted in its first tick.
    is_slow: Cell<bool>,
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
    Renewed,
    /// The last renewal had no answer in this time.
    Unanswered(Duration),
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
            lease.follow(Some(Arc::clone(&pair.end)));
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
            entry.lease.follow(Some(Arc::clone(&self.pair.end)));
        }
    }

    /// True until the pair has taken the session out.
    pub(crate) fn is_held(&self) -> bool {
        self.pair.entries.borrow().get(&self.ticket).is_some_and(|entry| entry.has_joined)
    }

    /// True while the session need not renew its own lease. The mirror's tasks are woken when that ends.
    pub(crate) fn is_renewed(&self) -> bool {
        self.pair.state.get() == State::Renewed && self.is_held()
    }

    /// Time for which the pair's last renewal has waited in vain.
    pub(crate) fn waited(&self) -> Duration {
        if let State::Unanswered(waited) = self.pair.state.get() { waited } else { Duration::ZERO }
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
                state: Cell::new(State::Renewed),
                is_slow: Cell::new(false),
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

    /// Renews the lease, as of the time `sent`. The call is repeated on the next link after 1, 3 and 7 ticks,
    /// and the first answer counts.
    async fn renew(&self, handle: &Handle, sent: Instant) {
        let left = self.left.borrow().clone();
        let (mut calls, mut carriers) = (FuturesUnordered::new(), Vec::new());
        let was_slow = self.is_slow.replace(true);
        for tick in 1..=SLOW_TICKS_MAX {
            if tick.is_power_of_two()
                && let Some((carrier, link)) = self.carrier_after(carriers.last().copied())
            {
                let (call, earlier) = (PairCall::Renew { pair: self.id, left: left.clone() }, carriers.len());
                calls.push(link.call(Call::Pair(call)).map(move |answer| (earlier, answer)));
                carriers.push(carrier);
            }
            match handle.timeout(LATE_AFTER, calls.next()).await {
                // The pair has no session yet.
                Some(None) => return self.is_slow.set(false),
                Some(Some((earlier, Ok(Reply::Pair(grant))))) => {
                    if self.accepts(grant.run) {
                        self.is_slow.set(tick > 1);
                        self.left.borrow_mut().drain(..left.len());
                        let ended = grant.ended.iter().filter(|_| !planted!("mirror-pair-keeps-ended"));
                        // A link that a later one has overtaken may have stalled.
                        ended.chain(&carriers[..earlier]).for_each(|ticket| self.remove(*ticket));
                        self.extend(handle, sent);
                    }
                    return;
                }
                Some(Some((_, Ok(_) | Err(CallError::NoSession)))) => return self.dissolve(),
                Some(Some((earlier, Err(_)))) => return self.fall_back(&carriers[..=earlier], State::Failed),
                None if planted!("mirror-unanswered-pair-renewal-counts") => {
                    return self.extend(handle, sent);
                }
                None if tick == TICKS_MAX
                    && !was_slow
                    && handle.now() < sent + LATE_AFTER * tick + PAUSE_MIN =>
                {
                    return self.fall_back(&carriers, State::Unanswered(LATE_AFTER * tick));
                }
                None => {}
            }
        }
        self.fall_back(&carriers, State::Unanswered(LATE_AFTER * SLOW_TICKS_MAX));
    }

    /// Returns the ticket and link of the oldest session that is younger than `last`.
    fn carrier_after(&self, last: Option<u64>) -> Option<(u64, Rc<dyn Link>)> {
        let entries = self.entries.borrow();
        let (ticket, entry) =
            entries.range(last.map_or(0, |last| last + 1)..).find(|(_, it)| it.has_joined)?;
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
        self.enter(State::Renewed);
        if self.entries.borrow().len() > 1 {
            mark!("mirror-pair-shared");
        }
        // The clock is read after the store, so a request that has found the lease expired is woken.
        if self.end.swap(expiry(sent), SeqCst) <= handle.precise_now().as_nanos() {
            self.entries.borrow().values().for_each(|entry| entry.mirror.note_lease());
        }
    }

    /// Has all sessions renew their own leases. The carriers leave, because their links may have stalled.
    fn fall_back(&self, carriers: &[u64], state: State) {
        self.enter(state);
        carriers.iter().for_each(|carrier| self.remove(*carrier));
        self.entries.borrow().values().for_each(|entry| entry.mirror.wake_tasks.notify());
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
}

impl Entry {
    fn leave(self) {
        self.lease.follow(None);
        self.mirror.wake_tasks.notify();
    }
}
