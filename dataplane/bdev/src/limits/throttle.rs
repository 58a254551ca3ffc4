//! One queue's credit, and its requests that wait for more.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use basalt_clock::{Instant, mark};
use basalt_reactor::Handle;

use super::limiter::{Demand, Limiter};
use super::order::{Blocks, Source};
use crate::request::Operation;

/// Bytes that count as one request. NVMe hosts split at this size, and other protocols must cost the same.
const REQUEST_BYTES: u64 = 128 << 10;
/// A window holds 50 ms of the rate, and at least 1 MiB.
const WINDOWS_PER_SECOND: u64 = 20;
const WINDOW_BYTES_MIN: u64 = 1 << 20;
/// Time between checks of a write that an older one holds back, possibly on another reactor.
const HOLD_INTERVAL: Duration = Duration::from_micros(250);
/// Time between checks whether a write hold has ended.
const RESUME_INTERVAL: Duration = Duration::from_millis(2);

/// Cost of a request against the limits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Cost {
    is_write: bool,
    bytes: u64,
    blocks: Option<Blocks>,
}

impl Cost {
    /// Cost of reading `bytes`.
    #[must_use]
    #[inline]
    pub fn read(bytes: u64) -> Self {
        Self { is_write: false, bytes, blocks: None }
    }

    /// Cost of writing `bytes`.
    #[must_use]
    #[inline]
    pub fn write(bytes: u64) -> Self {
        Self { is_write: true, bytes, blocks: None }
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

    /// Names the blocks of a write, so that it keeps its order with overlapping writes of other throttles.
    #[must_use]
    #[inline]
    pub fn at(self, first: u64, count: u64) -> Self {
        Self { blocks: self.is_write.then_some((first, first.saturating_add(count))), ..self }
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
    source: Source,
}

#[derive(Debug, Default)]
struct Lane {
    /// Tokens that were drawn and not spent, by unit.
    credit: [u64; 2],
    /// True if neither a limit nor a write hold applies, so that requests skip the credit.
    is_free: bool,
    /// Share of the limiter's spare credit, by unit.
    spare_us: [u64; 2],
    /// Time before which the credit must not be spent.
    due: Option<Instant>,
    waiting: VecDeque<Waiter>,
}

#[derive(Debug, Clone, Copy)]
struct Waiter {
    slot: usize,
    cost: Cost,
    since: Instant,
    /// Place of a write in the volume's order.
    ticket: Option<u64>,
    /// Time of the next check for older writes; `None` once none is left.
    check_at: Option<Instant>,
}

impl Throttle {
    /// Throttle on the reactor of `handle`.
    #[must_use]
    pub fn new(handle: &Handle, limiter: &Arc<Limiter>) -> Self {
        Self {
            handle: handle.clone(),
            limiter: Arc::clone(limiter),
            version: 0,
            lanes: Default::default(),
            source: Source::Queue(limiter.order.next_ticket()),
        }
    }

    /// Throttle of one of a controller's queues. `key` is unique among the controllers that have throttles.
    #[must_use]
    pub fn of_controller(handle: &Handle, limiter: &Arc<Limiter>, key: usize) -> Self {
        let mut throttle = Self::new(handle, limiter);
        throttle.source = Source::Controller(key);
        throttle
    }

    /// Pays for a request that may run now. Returns false if it has to [wait](Self::wait).
    #[must_use]
    #[inline]
    pub fn admit(&mut self, cost: Cost) -> bool {
        self.lanes[cost.lane()].waiting.is_empty()
            && !cost.blocks.is_some_and(|blocks| self.limiter.order.holds(self.source, u64::MAX, blocks))
            && self.pay(cost)
    }

    /// Queues a request that was not admitted.
    pub fn wait(&mut self, slot: usize, cost: Cost) {
        mark!("limit-request-waits");
        let ticket = cost.blocks.map(|blocks| self.limiter.order.insert(self.source, blocks));
        let (since, lane) = (self.handle.now(), &mut self.lanes[cost.lane()]);
        if lane.waiting.is_empty() && lane.due.is_none() {
            // A write that is held back has drawn nothing, so no turn is due yet.
            self.handle.wake_at(since);
        }
        lane.waiting.push_back(Waiter { slot, cost, since, ticket, check_at: Some(since) });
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
            if !self.is_held(lane) && self.pay(cost) { self.end_wait(lane, 0) } else { None }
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
        let waiters = self.lanes.iter_mut().flat_map(|lane| lane.waiting.drain(..));
        for ticket in waiters.filter_map(|waiter| waiter.ticket) {
            self.limiter.order.remove(self.source, ticket);
        }
    }

    /// Charges a cost that was unknown when its request was admitted. Later requests wait for it.
    pub fn charge(&mut self, cost: Cost) {
        self.draw(cost);
        self.spend(cost);
        if self.limiter.holds_writes(self.handle.now()) {
            // The rest of the draw would admit further writes.
            self.lanes[cost.lane()].credit = [0; 2];
        }
    }

    /// True while an older write holds back the first of a lane. The volume's oldest write is never held.
    fn is_held(&mut self, lane: usize) -> bool {
        let Some(waiter) = self.lanes[lane].waiting.front_mut() else { return false };
        let Some((ticket, blocks)) = waiter.ticket.zip(waiter.cost.blocks) else { return false };
        let now = self.handle.now();
        if waiter.check_at.take_if(|at| *at <= now).is_some()
            && self.limiter.order.holds(self.source, ticket, blocks)
        {
            mark!("limit-write-held");
            waiter.check_at = Some(now + HOLD_INTERVAL);
            self.handle.wake_at(now + HOLD_INTERVAL);
        }
        waiter.check_at.is_some()
    }

    #[inline]
    fn pay(&mut self, cost: Cost) -> bool {
        let (lane, is_current) = (&self.lanes[cost.lane()], self.limiter.version() == self.version);
        if is_current && lane.is_free {
            return true;
        }
        let [requests, bytes] = cost.tokens();
        let is_covered = lane.due.is_none() && lane.credit[0] >= requests && lane.credit[1] >= bytes;
        let may_run = (is_covered && is_current) || self.refill(cost);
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
            self.lanes
                .iter_mut()
                .for_each(|lane| (lane.credit, lane.due, lane.is_free) = ([0; 2], None, false));
            if self.has_waiting() {
                mark!("limit-changed-while-waiting");
                // The other lane may have been polled already in this turn.
                self.handle.wake_at(now);
            }
        }
        let due = &mut self.lanes[cost.lane()].due;
        *due = due.filter(|due| *due > now);
        if due.is_some() {
            return false;
        }
        if cost.is_write && self.limiter.holds_writes(now) {
            *due = Some(now + RESUME_INTERVAL);
            self.handle.wake_at(now + RESUME_INTERVAL);
            return false;
        }
        self.draw(cost);
        let lane = &mut self.lanes[cost.lane()];
        lane.is_free = lane.credit == [u64::MAX; 2];
        lane.due.is_none()
    }

    /// Draws the tokens that the credit lacks for a request.
    fn draw(&mut self, cost: Cost) {
        let (now, lane) = (self.handle.now(), &mut self.lanes[cost.lane()]);
        for (unit, (credit, tokens)) in lane.credit.iter_mut().zip(cost.tokens()).enumerate() {
            if *credit < tokens {
                let costs = lane.waiting.iter().map(|waiter| waiter.cost.tokens()[unit]);
                let backlog = &|| costs.clone().sum::<u64>().saturating_sub(*credit);
                let demand = Demand {
                    request: tokens,
                    lacking: tokens - *credit,
                    backlog,
                    spare_us: &mut lane.spare_us[unit],
                };
                let (drawn, due) = self.limiter.draw(now, cost.lane(), unit, demand);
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
        if let Some(ticket) = waiter.ticket {
            self.limiter.order.remove(self.source, ticket);
        }
        self.limiter.count_wait(lane, self.handle.now().since(waiter.since));
        Some(waiter.slot)
    }
}

impl Drop for Throttle {
    fn drop(&mut self) {
        self.clear();
        for (unit, spare_us) in self.lanes.iter().flat_map(|lane| lane.spare_us.into_iter().enumerate()) {
            self.limiter.return_spare(unit, spare_us);
        }
    }
}

/// [`Throttle`] that also caps the bytes in flight of each limited direction. It is for a queue whose
/// requests may wait again further on, with their buffers.
#[derive(Debug)]
pub struct WindowedThrottle {
    throttle: Throttle,
    /// Version of the limits that the windows are sized for.
    version: u64,
    window_bytes: [u64; 2],
    in_flight_bytes: [u64; 2],
}

impl WindowedThrottle {
    /// Throttle on the reactor of `handle`.
    #[must_use]
    pub fn new(handle: &Handle, limiter: &Arc<Limiter>) -> Self {
        Self {
            throttle: Throttle::new(handle, limiter),
            version: 0,
            window_bytes: [u64::MAX; 2],
            in_flight_bytes: [0; 2],
        }
    }

    /// Returns true if a request may run now, and queues it otherwise.
    #[must_use]
    #[inline]
    pub fn admit_or_wait(&mut self, slot: usize, cost: Cost) -> bool {
        let may_run = self.throttle.lanes[cost.lane()].waiting.is_empty() && self.start(cost);
        if !may_run {
            self.throttle.wait(slot, cost);
        }
        may_run
    }

    /// As [`Throttle::release`].
    #[inline]
    pub fn release(&mut self) -> Option<usize> {
        (0..self.throttle.lanes.len()).find_map(|lane| {
            let cost = self.throttle.lanes[lane].waiting.front()?.cost;
            if self.start(cost) { self.throttle.end_wait(lane, 0) } else { None }
        })
    }

    /// Ends a request that ran. The owner must call [`Self::release`] before it sleeps.
    #[inline]
    pub fn complete(&mut self, cost: Cost) {
        self.in_flight_bytes[cost.lane()] -= cost.bytes;
    }

    /// Slots of the waiting requests.
    #[inline]
    pub fn waiting(&self) -> impl Iterator<Item = usize> {
        self.throttle.lanes.iter().flat_map(|lane| &lane.waiting).map(|waiter| waiter.slot)
    }

    /// Forgets all requests, waiting or in flight.
    pub fn clear(&mut self) {
        self.throttle.clear();
        self.in_flight_bytes = [0; 2];
    }

    #[inline]
    fn start(&mut self, cost: Cost) -> bool {
        if self.version != self.throttle.limiter.version() {
            self.resize();
        }
        let lane = cost.lane();
        let may_run = self.in_flight_bytes[lane] < self.window_bytes[lane] && self.throttle.pay(cost);
        if may_run {
            self.in_flight_bytes[lane] += cost.bytes;
        }
        may_run
    }

    #[cold]
    fn resize(&mut self) {
        self.version = self.throttle.limiter.version();
        let rates = self.throttle.limiter.rates();
        let by_iops = rates.iops.map(|iops| iops.saturating_mul(REQUEST_BYTES));
        self.window_bytes = [1, 2].map(|own| {
            let all = [by_iops[0], by_iops[own], rates.bandwidth[0], rates.bandwidth[own]];
            let lowest = all.into_iter().filter(|rate| *rate > 0).min();
            lowest.map_or(u64::MAX, |rate| (rate / WINDOWS_PER_SECOND).max(WINDOW_BYTES_MIN))
        });
    }
}
