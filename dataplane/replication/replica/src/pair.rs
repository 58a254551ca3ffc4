//! Granting side of pairs (docs/internals/replication-protocol.md, "Pairs").
//!
//! A renewal stores one time for the whole pair. A member reads that time through its [`PairSlot`], and adds
//! it to its own lease before it gives the slot up.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Unbounded};
use std::rc::{Rc, Weak};

use basalt_clock::{Instant, planted};
use basalt_ids::PoolId;
use basalt_reactor::Handle;
use basalt_replica_wire::{CallError, PairCall, PairGrant};

/// Number of replicas that a renewal checks in turn, besides one of each [`Group`].
const CHECKS_PER_RENEWAL: usize = 16;

/// Pairs of a reactor by their ids. Each is kept alive by its slots.
type Pairs = RefCell<BTreeMap<u64, Weak<Pair>>>;

/// Sessions that a change of their pool ends together: the pool, and true if they only read.
type Group = (PoolId, bool);

/// Membership of a session in a pair. After its drop, renewals list its ticket as ended.
pub(crate) struct PairSlot {
    pair: Rc<Pair>,
    ticket: u64,
    entry: Rc<Entry>,
}

struct Entry {
    group: Group,
    /// Time of the last renewal that covered the session, once its mirror has left.
    last_grant: Cell<Option<Instant>>,
    /// Makes the checks of a lease, and drops the slot if they fail.
    check: Box<dyn Fn()>,
}

struct Pair {
    run: u64,
    granted: Cell<Instant>,
    entries: RefCell<BTreeMap<u64, Rc<Entry>>>,
    /// Tickets of `entries` by their groups.
    groups: RefCell<BTreeSet<(Group, u64)>>,
    /// Tickets that have ended and not yet left. `None` once they were too many: nothing is granted any more.
    ended: RefCell<Option<BTreeSet<u64>>>,
    /// Highest ticket that has left without having joined. Its `Join` may still arrive.
    abandoned: Cell<u64>,
    /// Ticket that was checked last.
    checked: Cell<u64>,
    /// The reactor keeps this table only while it is held.
    _table: Rc<Pairs>,
}

impl PairSlot {
    /// Adds a session to a pair. `None` if the pair has ended, or the ticket is not new.
    pub(crate) fn take(
        handle: &Handle,
        id: u64,
        ticket: u64,
        group: Group,
        check: impl Fn() + 'static,
    ) -> Option<Self> {
        let table: Rc<Pairs> = handle.singleton(Rc::default);
        let found = table.borrow().get(&id).and_then(Weak::upgrade);
        let pair = found.unwrap_or_else(|| {
            let pair = Rc::new(Pair {
                run: handle.random_u64(),
                granted: Cell::new(Instant::ORIGIN),
                entries: RefCell::default(),
                groups: RefCell::default(),
                ended: RefCell::new(Some(BTreeSet::new())),
                abandoned: Cell::new(0),
                checked: Cell::new(0),
                _table: Rc::clone(&table),
            });
            table.borrow_mut().retain(|_, other| other.strong_count() > 0);
            table.borrow_mut().insert(id, Rc::downgrade(&pair));
            pair
        });
        let has_ended = pair.ended.borrow().as_ref().is_none_or(|ended| ended.contains(&ticket));
        if has_ended || ticket <= pair.abandoned.get() || pair.entries.borrow().contains_key(&ticket) {
            return None;
        }
        let entry = Rc::new(Entry { group, last_grant: Cell::new(None), check: Box::new(check) });
        pair.entries.borrow_mut().insert(ticket, Rc::clone(&entry));
        pair.groups.borrow_mut().insert((group, ticket));
        Some(Self { pair, ticket, entry })
    }

    pub(crate) fn run(&self) -> u64 {
        self.pair.run
    }

    /// Time of the last renewal that may have covered the session.
    pub(crate) fn granted(&self) -> Instant {
        self.entry.last_grant.get().unwrap_or(self.pair.granted.get())
    }
}

impl Drop for PairSlot {
    fn drop(&mut self) {
        if self.pair.remove(self.ticket).is_none() {
            return;
        }
        let mut ended = self.pair.ended.borrow_mut();
        ended.take_if(|tickets| tickets.len() >= PairCall::TICKETS_MAX);
        if let Some(tickets) = ended.as_mut() {
            tickets.insert(self.ticket);
        }
    }
}

/// Renews the lease of all sessions of a pair, except those that have `left` and those that it lists.
pub(crate) fn renew(handle: &Handle, id: u64, left: &[u64]) -> Result<PairGrant, CallError> {
    let table: Rc<Pairs> = handle.singleton(Rc::default);
    let pair = table.borrow().get(&id).and_then(Weak::upgrade).ok_or(CallError::NoSession)?;
    if !planted!("member-pair-hides-failed-pool") {
        pair.check_groups();
    }
    pair.check_next();
    let mut ended = pair.ended.borrow_mut();
    let ended = ended.as_mut().ok_or(CallError::NoSession)?;
    for ticket in left {
        if let Some(entry) = pair.remove(*ticket) {
            entry.last_grant.set((!planted!("member-pair-hides-silent-mirror")).then(|| pair.granted.get()));
        } else if !ended.remove(ticket) {
            pair.abandoned.update(|highest| highest.max(*ticket));
        }
    }
    // Read the clock afresh: the reactor's cached time may be from before the call was sent.
    pair.granted.set(handle.precise_now());
    let listed = ended.iter().copied().filter(|_| !planted!("member-pair-omits-ended"));
    Ok(PairGrant { run: pair.run, ended: listed.collect() })
}

impl Pair {
    fn remove(&self, ticket: u64) -> Option<Rc<Entry>> {
        let entry = self.entries.borrow_mut().remove(&ticket)?;
        self.groups.borrow_mut().remove(&(entry.group, ticket));
        Some(entry)
    }

    /// Checks the sessions of each group, the oldest first, until one passes.
    fn check_groups(&self) {
        let mut next = self.groups.borrow().first().copied();
        while let Some((group, ticket)) = next {
            let entry = self.entries.borrow().get(&ticket).cloned();
            if let Some(entry) = entry {
                (entry.check)();
            }
            let has_passed = self.entries.borrow().contains_key(&ticket);
            let done = (group, if has_passed { u64::MAX } else { ticket });
            next = self.groups.borrow().range((Excluded(done), Unbounded)).next().copied();
        }
    }

    fn check_next(&self) {
        let due: Vec<_> = {
            let (entries, first) = (self.entries.borrow(), self.checked.get().wrapping_add(1));
            let in_turn = entries.range(first..).chain(entries.range(..first));
            in_turn.take(CHECKS_PER_RENEWAL).map(|(ticket, entry)| (*ticket, Rc::clone(entry))).collect()
        };
        for (ticket, entry) in due {
            self.checked.set(ticket);
            (entry.check)();
        }
    }
}
