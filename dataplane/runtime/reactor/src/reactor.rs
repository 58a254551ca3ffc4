use std::cell::{Cell, RefCell};
use std::fmt;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use basalt_clock::Instant;
use basalt_dma::BufferPool;

use crate::disk::DiskQueues;
use crate::driver::{DiskCompletion, Driver, Progress, SocketId};
use crate::executor::{Tasks, drop_all, run_ready};
use crate::handle::{Handle, Local, Pollers, drop_pollers, run_pollers};
use crate::real::SocketEngine;
use crate::remote::{Remote, Shared};
use crate::spin::{Awaited, Spin};
use crate::timer::Timers;
use crate::watch::Watches;

/// Behaviour of a reactor that finds no work.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Polling {
    /// Keeps polling for a while after the last work, then sleeps in the kernel. The spin time grows while
    /// sleeps turn out to be short, and shrinks to zero while they are long or others want the core.
    Adaptive {
        /// Longest spin time. It is five times as long while a disk or a peer owes an answer.
        spin: Duration,
    },
    /// Never sleeps: the lowest latency, for all of a core.
    Busy,
}

impl Default for Polling {
    fn default() -> Self {
        Self::Adaptive { spin: Duration::from_micros(50) }
    }
}

/// Options of a reactor.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReactorOptions {
    /// Behaviour when idle.
    pub polling: Polling,
    /// Engine of the driver that [`crate::start`] makes. By default the environment chooses it.
    pub socket_engine: SocketEngine,
    /// Messages that the ring from other threads holds; posting to a full one fails.
    pub ring_capacity: usize,
    /// Memory in bytes that the buffer pool may hold.
    pub buffer_bytes: usize,
}

impl Default for ReactorOptions {
    fn default() -> Self {
        Self {
            polling: Polling::default(),
            socket_engine: SocketEngine::of_environment(),
            ring_capacity: 1024,
            buffer_bytes: 256 << 20,
        }
    }
}

/// Outcome of a turn.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Turn {
    /// Busy: another turn should follow at once.
    pub progress: Progress,
    /// Time at which the next timer is due.
    pub next_timer: Option<Instant>,
    /// Number of the tasks that were polled.
    pub tasks: usize,
}

/// Messages from other threads that one turn takes, so that they cannot starve I/O.
const MESSAGES_PER_TURN: usize = 64;
/// Most turns, and longest time, for which the events of a sleep suffice. One request takes a few busy turns,
/// and the next sleep or spin finds what has come meanwhile.
const FRESH_TURNS: u32 = 8;
const FRESH_TIME: Duration = Duration::from_millis(1);

/// One thread's loop over everything that makes progress. Lives on the thread that made it.
pub struct Reactor {
    local: Rc<Local>,
    polling: Polling,
    reaped: Vec<DiskCompletion>,
    ready: Vec<SocketId>,
    /// End of the last busy turn.
    last_busy: Instant,
    /// End of the last sleep.
    woke: Instant,
    /// Turns that are left of [`FRESH_TURNS`].
    fresh_turns: u32,
}

impl Reactor {
    /// A reactor on the current thread.
    #[must_use]
    pub fn new(driver: Box<dyn Driver>, options: &ReactorOptions) -> Self {
        let now = driver.now();
        let shared = Arc::new(Shared::new(options.ring_capacity, driver.waker()));
        let local = Local {
            driver: RefCell::new(driver),
            now: Cell::new(now),
            spin_until: Cell::new(Instant::ORIGIN),
            expects_answer: Cell::new(false),
            singletons: RefCell::default(),
            pollers: RefCell::new(Pollers::default()),
            tasks: RefCell::new(Tasks::default()),
            timers: RefCell::new(Timers::default()),
            disks: RefCell::new(DiskQueues::default()),
            watches: RefCell::new(Watches::default()),
            buffers: BufferPool::new(options.buffer_bytes),
            shared,
            is_gone: Cell::new(false),
        };
        Self {
            local: Rc::new(local),
            polling: options.polling,
            reaped: Vec::new(),
            ready: Vec::new(),
            last_busy: now,
            woke: now,
            fresh_turns: 0,
        }
    }

    /// Handle for code on this reactor.
    #[must_use]
    pub fn handle(&self) -> Handle {
        Handle::new(Rc::clone(&self.local))
    }

    /// Handle for other threads.
    #[must_use]
    pub fn remote(&self) -> Remote {
        Remote::new(Arc::clone(&self.local.shared))
    }

    /// One pass over everything, never blocking: completions and readiness, messages, timers, tasks, pollers.
    pub fn turn(&mut self) -> Turn {
        let local = &*self.local;
        let now = local.driver.borrow().now();
        local.now.set(now);
        let mut progress = {
            let mut driver = local.driver.borrow_mut();
            if local.buffers.regions_changed() {
                driver.memory_changed(&local.buffers.take_region_changes());
            }
            if self.fresh_turns > 0 && now < self.woke + FRESH_TIME {
                self.fresh_turns -= 1;
                driver.skip_socket_poll();
            }
            let progress = driver.poll(&mut self.reaped);
            driver.take_ready(&mut self.ready);
            progress
        };
        if !self.ready.is_empty() {
            local.watches.borrow_mut().deliver(&mut self.ready);
        }
        if !self.reaped.is_empty() {
            local.disks.borrow_mut().deliver(&mut self.reaped);
            progress = Progress::Busy;
        }
        progress = progress.or(self.take_messages()).or(fire_timers(local, now));
        let tasks = run_ready(&local.tasks, &local.shared);
        progress = progress
            .or(Progress::busy_if(tasks > 0))
            .or(run_pollers(&local.pollers))
            .or(Progress::busy_if(local.shared.ready_len() > 0));
        Turn { progress, next_timer: local.timers.borrow().next(), tasks }
    }

    /// Turns until [`Remote::stop`] or [`Handle::stop`] is called, sleeping as the options say. May be called
    /// again.
    pub fn run(&mut self) {
        let local = Rc::clone(&self.local);
        let stats = &local.shared.stats;
        // A turn lasts until the next one begins, so one clock read per turn is enough.
        let mut last: Option<(Instant, bool)> = None;
        let mut spin = match self.polling {
            Polling::Adaptive { spin: limit } => Some(Spin::new(limit)),
            Polling::Busy => None,
        };
        while !local.shared.stop.load(Ordering::Relaxed) {
            let is_owed = local.expects_answer.take() || local.driver.borrow().has_disk_operations();
            let awaited = if is_owed { Awaited::Answer } else { Awaited::Work };
            let spin_until =
                spin.as_ref().map_or(Instant::FAR_FUTURE, |spin| self.last_busy + spin.time(awaited));
            local.spin_until.set(spin_until);
            let turn = self.turn();
            let began = local.now.get();
            if let Some((earlier, busy)) = last {
                stats.turn(busy, nanos(earlier, began));
            }
            let busy = turn.progress == Progress::Busy;
            last = Some((began, busy));
            if busy {
                self.last_busy = began;
            } else {
                self.fresh_turns = 0;
            }
            if let Some(spin) = &mut spin {
                if spin.turned(began, !busy && began < spin_until) {
                    let before = local.driver.borrow().now();
                    std::thread::yield_now();
                    spin.yielded(before, local.driver.borrow().now());
                } else if !busy && began >= spin_until && local.shared.may_sleep() {
                    spin.slept(awaited, began, self.sleep(turn.next_timer));
                    last = None;
                }
            }
            if stats.wants_sizes() {
                stats.holds(local.pollers.borrow().live(), local.tasks.borrow().len());
            }
        }
        self.fresh_turns = 0;
        local.spin_until.set(Instant::ORIGIN);
        local.shared.stop.store(false, Ordering::Relaxed);
    }

    /// Sleeps in the kernel. Returns the time since the start of the idle turn before it.
    fn sleep(&mut self, deadline: Option<Instant>) -> Duration {
        let (local, stats) = (&self.local, &self.local.shared.stats);
        stats.holds(local.pollers.borrow().live(), local.tasks.borrow().len());
        local.driver.borrow_mut().wait(deadline);
        local.shared.awake();
        (self.woke, self.fresh_turns) = (local.driver.borrow().now(), FRESH_TURNS);
        let slept = self.woke - local.now.get();
        stats.turn(false, 0);
        stats.slept(slept);
        slept
    }

    fn take_messages(&self) -> Progress {
        // Two loads; taking from an empty queue costs a memory barrier.
        if self.local.shared.ring.is_empty() {
            return Progress::Idle;
        }
        let handle = self.handle();
        let mut taken = 0;
        while taken < MESSAGES_PER_TURN
            && let Some(message) = self.local.shared.ring.pop()
        {
            message(&handle);
            taken += 1;
        }
        if taken > 0 {
            self.local.shared.stats.took_messages(taken as u64);
        }
        Progress::busy_if(taken > 0)
    }
}

fn nanos(from: Instant, until: Instant) -> u64 {
    until.as_nanos().saturating_sub(from.as_nanos())
}

fn fire_timers(local: &Local, now: Instant) -> Progress {
    let mut fired = local.timers.borrow_mut().turn_due(now);
    loop {
        let due = local.timers.borrow_mut().pop_due(now);
        let Some(waker) = due else { break };
        waker.wake();
        fired = true;
    }
    Progress::busy_if(fired)
}

impl Drop for Reactor {
    /// Breaks the reference cycle: tasks and pollers hold handles, which hold the reactor's state.
    fn drop(&mut self) {
        self.local.shared.end();
        drop_all(&self.local.tasks);
        drop_pollers(&self.local.pollers);
        self.local.shared.drop_messages();
        self.local.drop_work();
        self.local.is_gone.set(true);
    }
}

impl fmt::Debug for Reactor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Reactor").field("polling", &self.polling).finish_non_exhaustive()
    }
}
