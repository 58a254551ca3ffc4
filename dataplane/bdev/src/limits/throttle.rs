//! One queue's credit, and its requests that wait for more.

use std::collections::VecDeque;
use std::sync::Arc;

use basalt_clock::{Instant, mark};
use basalt_reactor::Handle;

use super::limiter::Limiter;
use crate::request::Operation;

/// Bytes that count as one request. NVMe hosts split at this size, and other protocols must cost the same.
const REQUEST_BYTES: u64 = 128 << 10;

/// Cost of a request against the limits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Cost {
    is_write: bool,
    bytes: u64,
}

impl Cost {
    /// Cost of reading `bytes`.
    #[must_use]
    #[inline]
    pub fn read(bytes: u64) -> Self {
        Self { is_write: false, bytes }
    }

    /// Cost of writing `bytes`.
    #[must_use]
    #[inline]
    pub fn write(bytes: u64) -> Self {
        Self { is_write: true, bytes }
    }

    /// Cost of an operation on a range of `bytes`; `None` if it is never throttled. Flushes are free in SPDK
    /// too (`bdev_qos_io_to_limit`).
    #[must_use]
    #[inline]
    pub fn of(operation: Operation, bytes: u64) -> Option<Self> {
        match operation {
            Operation::Read | Operation::Compare => Some(Self::read(bytes)),
            Operation::Write { .. } => Some(Self::write(bytes)),
            Operation::CompareAndWrite { .. } => Some(Self::write(2 * bytes)),
            Operation::Unmap | Operation::WriteZeroes { .. } => Some(Self::write(0)),
            Operation::Flush => None,
        }
    }

    #[inline]
    fn lane(self) -> usize {
        self.is_write.into()
    }

    /// Tokens by unit: requests and bytes.
    #[inline]
    fn tokens(self) -> [u64; 2] {
        [self.bytes.div_ceil(REQUEST_BYTES).max(1), self.bytes]
    }
}

/// Throttle of one queue. Reads and writes wait in separate lanes, each in order.
///
/// The owner names requests by its own slots, and bounds their number. While any wait, it calls
/// [`Throttle::release`] in every turn until that returns `None`. The throttle asks for a turn when tokens
/// are due, but a change of the limits wakes no reactor.
#[derive(Debug)]
pub struct Throttle {
    handle: Handle,
    limiter: Arc<Limiter>,
    /// Version of the limits under which the credit was drawn.
    version: u64,
    lanes: [Lane; 2],
}

#[derive(Debug, Default)]
struct Lane {
    /// Tokens that were drawn and not spent, by unit.
    credit: [u64; 2],
    /// Time before which the credit must not be spent.
    due: Option<Instant>,
    waiting: VecDeque<Waiter>,
}

#[derive(Debug, Clone, Copy)]
struct Waiter {
    slot: usize,
    cost: Cost,
    since: Instant,
}

impl Throttle {
    /// Throttle on the reactor of `handle`.
    #[must_use]
    pub fn new(handle: &Handle, limiter: &Arc<Limiter>) -> Self {
        Self { handle: handle.clone(), limiter: Arc::clone(limiter), version: 0, lanes: Default::default() }
    }

    /// Pays for a request that may run now. Returns false if it has to [wait](Self::wait).
    #[must_use]
    #[inline]
    pub fn admit(&mut self, cost: Cost) -> bool {
        self.lanes[cost.lane()].waiting.is_empty() && self.pay(cost)
    }

    /// Queues a request that was not admitted.
    pub fn wait(&mut self, slot: usize, cost: Cost) {
        mark!("limit-request-waits");
        self.lanes[cost.lane()].waiting.push_back(Waiter { slot, cost, since: self.handle.now() });
    }

    /// True while requests wait.
    #[must_use]
    #[inline]
    pub fn has_waiting(&self) -> bool {
        self.lanes.iter().any(|lane| !lane.waiting.is_empty())
    }

    /// Pays for the next waiting request that may run now, and returns its slot.
    #[inline]
    pub fn release(&mut self) -> Option<usize> {
        (0..self.lanes.len()).find_map(|lane| {
            let cost = self.lanes[lane].waiting.front()?.cost;
            if self.pay(cost) { self.end_wait(lane, 0) } else { None }
        })
    }

    /// Removes the first waiting request that `selects` is true for, unpaid, and returns its slot.
    pub fn remove(&mut self, selects: &dyn Fn(usize) -> bool) -> Option<usize> {
        (0..self.lanes.len()).find_map(|lane| {
            let index = self.lanes[lane].waiting.iter().position(|waiter| selects(waiter.slot))?;
            mark!("limit-waiter-removed");
            self.end_wait(lane, index)
        })
    }

    /// Forgets all waiting requests.
    pub fn clear(&mut self) {
        self.lanes.iter_mut().for_each(|lane| lane.waiting.clear());
    }

    /// Charges a cost that was unknown when its request was admitted. Later requests wait for it.
    pub fn charge(&mut self, cost: Cost) {
        self.draw(cost);
        self.spend(cost);
    }

    #[inline]
    fn pay(&mut self, cost: Cost) -> bool {
        let (lane, [requests, bytes]) = (&self.lanes[cost.lane()], cost.tokens());
        let is_covered = lane.due.is_none() && lane.credit[0] >= requests && lane.credit[1] >= bytes;
        let may_run = (is_covered && self.limiter.version() == self.version) || self.refill(cost);
        if may_run {
            self.spend(cost);
        }
        may_run
    }

    #[inline]
    fn spend(&mut self, cost: Cost) {
        for (credit, tokens) in self.lanes[cost.lane()].credit.iter_mut().zip(cost.tokens()) {
            *credit -= tokens;
        }
    }

    /// Gets the credit for a request, unless a draw is pending. Returns true if it can be spent now.
    #[cold]
    fn refill(&mut self, cost: Cost) -> bool {
        let (version, now) = (self.limiter.version(), self.handle.now());
        if std::mem::replace(&mut self.version, version) != version {
            self.lanes.iter_mut().for_each(|lane| (lane.credit, lane.due) = ([0; 2], None));
            if self.has_waiting() {
                mark!("limit-changed-while-waiting");
                // The other lane may have been polled already in this turn.
                self.handle.wake_at(now);
            }
        }
        let due = &mut self.lanes[cost.lane()].due;
        *due = due.filter(|due| *due > now);
        if due.is_none() {
            self.draw(cost);
        }
        self.lanes[cost.lane()].due.is_none()
    }

    /// Draws the tokens that the credit lacks for a request.
    fn draw(&mut self, cost: Cost) {
        let (now, lane) = (self.handle.now(), &mut self.lanes[cost.lane()]);
        for (unit, (credit, tokens)) in lane.credit.iter_mut().zip(cost.tokens()).enumerate() {
            if *credit < tokens {
                let (drawn, due) = self.limiter.draw(now, cost.lane(), unit, tokens - *credit);
                *credit = credit.saturating_add(drawn);
                lane.due = lane.due.max((due > now).then_some(due));
            }
        }
        if let Some(due) = lane.due {
            self.handle.wake_at(due);
        }
    }

    fn end_wait(&mut self, lane: usize, index: usize) -> Option<usize> {
        let waiter = self.lanes[lane].waiting.remove(index)?;
        self.limiter.count_wait(lane, self.handle.now().since(waiter.since));
        Some(waiter.slot)
    }
}
