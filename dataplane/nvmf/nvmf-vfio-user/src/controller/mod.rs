//! The NVMe controller. Each turn fetches a batch of commands, reaps the device and posts completions.

pub(crate) mod admin;
pub(crate) mod pages;
mod queue;
mod registers;
mod rings;
mod subsystem;

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use basalt_bdev::{BlockDevice, Completion, IoError, OpenError};
use basalt_clock::Instant;
use basalt_dma::Payload;
use basalt_nvme_wire::Sqe;
use basalt_nvmf_engine::QueuePair;
use basalt_reactor::{Handle, Progress};

use self::queue::SubmissionQueue;
use self::registers::Registers;
use self::rings::CompletionQueue;
use self::subsystem::Subsystem;
use crate::NvmeOptions;
use crate::bus::Bus;

/// Entries of an I/O queue, and outstanding commands of any queue. More wait in the ring.
const ENTRIES_MAX: u16 = 1024;
/// Data of one command (MDTS). The guest splits longer requests.
const TRANSFER_BYTES_MAX: u32 = 128 << 10;
/// Commands that one turn takes from a queue. The guest works on one batch while we work on the next.
const BATCH: usize = 16;
/// Pause before a request is tried again, and the longest sleep while something waits that wakes nobody.
const RETRY_PAUSE: Duration = Duration::from_millis(5);
/// Shortest sleep with mapped doorbells. Sleeps last an eighth of the idle time, up to [`RETRY_PAUSE`].
const POLL_PAUSE_MIN: Duration = Duration::from_micros(10);
/// Tag of the flush of a shutdown. It names no queue.
const FLUSH_TAG: u64 = u32::MAX as u64;

/// Reason for the fatal status, CSTS.CFS.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Fault {
    #[error("the driver asks for pages other than 4 KiB, or for a command set other than NVM")]
    Configuration,
    #[error("the admin queue is malformed, or outside of shared memory (all guest memory needs share=on)")]
    AdminQueue,
    #[error("a doorbell is beyond the end of its queue")]
    Doorbell,
    #[error("the guest has turned bus mastering off while commands were outstanding")]
    BusMaster,
    #[error("the disk could not be flushed at the shutdown")]
    Flush,
}

/// Life cycle of the controller. Queues are open only while it is ready.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    Disabled,
    /// Enabled, and waiting for the drain.
    Starting,
    Ready,
    /// Told to shut down, and waiting for the drain.
    ShuttingDown,
    Flushing,
    ShutDown,
    Failed(Fault),
}

pub(crate) struct Controller {
    subsystem: Subsystem,
    state: State,
    registers: Registers,
    /// Queues by their identifiers.
    queues: Vec<Option<SubmissionQueue>>,
    completion_queues: Vec<Option<CompletionQueue>>,
    /// Submission queue that drains, and the command that deletes it. Other admin commands wait.
    deletion: Option<(usize, u16)>,
    batch: Vec<Sqe>,
    /// I/O queue of the last batch, which is likely to have the next.
    last_queue: usize,
    finished: Vec<Completion>,
    /// Requests that are repeated at `retry_at`.
    held: Vec<Completion>,
    retry_at: Instant,
    /// Versions of the target and of the device that the queues know.
    versions: [u64; 2],
    busy_at: Instant,
    wakes_at: Instant,
}

impl Controller {
    pub(crate) fn open(
        handle: &Handle,
        device: Arc<dyn BlockDevice>,
        options: NvmeOptions,
    ) -> Result<Self, OpenError> {
        Ok(Self {
            subsystem: Subsystem::open(handle, device, options)?,
            state: State::Disabled,
            registers: Registers::default(),
            queues: Vec::new(),
            completion_queues: Vec::new(),
            deletion: None,
            batch: Vec::new(),
            last_queue: 0,
            finished: Vec::new(),
            held: Vec::new(),
            retry_at: Instant::ORIGIN,
            versions: [0; 2],
            busy_at: Instant::ORIGIN,
            wakes_at: Instant::ORIGIN,
        })
    }

    #[inline]
    pub(crate) fn fault(&self) -> Option<Fault> {
        if let State::Failed(fault) = self.state { Some(fault) } else { None }
    }

    pub(crate) fn io_queues(&self) -> usize {
        self.queues.iter().skip(1).flatten().count()
    }

    /// True if an outstanding command has data in a range of guest memory.
    pub(crate) fn uses(&self, range: &Range<u64>) -> bool {
        self.queues.iter().flatten().any(|queue| queue.uses(range))
    }

    /// True while the device may read the data of an outstanding command in guest memory.
    pub(crate) fn may_lend_memory(&self) -> bool {
        self.subsystem.in_place.is_some() && self.has_io()
    }

    fn has_io(&self) -> bool {
        self.queues.iter().skip(1).flatten().any(|queue| queue.outstanding() > 0)
    }

    /// Runs one turn.
    pub(crate) fn serve(&mut self, bus: &mut Bus, may_fetch: bool) -> Progress {
        let is_busy = self.turn(bus, may_fetch).unwrap_or_else(|fault| {
            self.stop(State::Failed(fault));
            true
        });
        if is_busy {
            self.busy_at = self.subsystem.handle.now();
        } else if self.subsystem.handle.about_to_sleep() {
            self.set_timer(bus);
        }
        Progress::busy_if(is_busy)
    }

    fn turn(&mut self, bus: &mut Bus, may_fetch: bool) -> Result<bool, Fault> {
        if self.state != State::Ready {
            return Ok(self.reap(None) | self.advance(bus));
        }
        if !bus.config.is_bus_master() {
            return if self.has_io() { Err(Fault::BusMaster) } else { Ok(false) };
        }
        let mut is_busy = self.refresh(bus);
        // The admin queue is last, so that an Abort finds its command before the slot has another.
        for id in (0..self.queues.len()).rev().filter(|_| may_fetch) {
            is_busy |= self.fetch(id, bus)?;
        }
        is_busy |= self.reap(Some(bus));
        for queue in self.queues.iter_mut().flatten() {
            let Some(sink) = queue.completes_to.and_then(|id| self.completion_queues[id].as_mut()) else {
                continue;
            };
            if queue.pair.has_work() {
                let progress = queue.engine(&mut self.subsystem, bus, |pair, context| {
                    pair.retry_devices(context).or(pair.retry_memory(context))
                });
                is_busy |= progress == Progress::Busy;
            }
            queue.take_done(&mut sink.pending);
        }
        for queue in self.completion_queues.iter_mut().flatten() {
            is_busy |= queue.post(bus)?;
        }
        Ok(is_busy)
    }

    /// Executes aborts, and tells the guest of a new size.
    #[inline]
    fn refresh(&mut self, bus: &Bus) -> bool {
        let versions = [self.subsystem.target.version(), self.subsystem.device.info().generation()];
        if std::mem::replace(&mut self.versions, versions) == versions {
            return false;
        }
        for queue in self.queues.iter_mut().flatten().filter(|queue| queue.completes_to.is_some()) {
            let lives = queue.engine(&mut self.subsystem, bus, |pair, context| {
                pair.handle_abort_requests(context) && pair.refresh(context).is_ok()
            });
            debug_assert!(lives, "nobody else ends a queue of a private subsystem");
        }
        true
    }

    /// Starts a batch of one queue; true if there was a command.
    #[inline]
    fn fetch(&mut self, id: usize, bus: &mut Bus) -> Result<bool, Fault> {
        let Some(queue) = &mut self.queues[id] else { return Ok(false) };
        let sink = queue.completes_to.and_then(|id| self.completion_queues[id].as_ref());
        if sink.is_none_or(|sink| sink.is_full) || (id == 0 && self.deletion.is_some()) {
            return Ok(false);
        }
        if self.subsystem.handle.about_to_sleep() {
            queue.is_armed = true;
            bus.doorbells.arm(queue.ring.doorbell, queue.ring.own);
        }
        if id == self.last_queue {
            queue.ring.prefetch(bus);
        }
        self.batch.clear();
        queue.ring.peek(if id == 0 { 1 } else { BATCH }, &mut self.batch, bus)?;
        let Some(first) = self.batch.first() else { return Ok(false) };
        if id == 0 {
            return Ok(self.admin_command(*first, bus));
        }
        if std::mem::take(&mut queue.is_armed) {
            bus.doorbells.disarm(queue.ring.doorbell);
        }
        self.last_queue = id;
        Ok(self.batch.iter().take_while(|sqe| queue.start(sqe, &mut self.subsystem, bus)).count() > 0)
    }

    /// Takes the requests that the device has finished, and forgets closed queues that have drained.
    fn reap(&mut self, bus: Option<&Bus>) -> bool {
        if !self.held.is_empty() && self.subsystem.handle.now() >= self.retry_at {
            self.finished.append(&mut self.held);
        }
        self.subsystem.channels.poll(&mut self.finished);
        let mut is_busy = !self.finished.is_empty();
        // A ready controller has a closed queue only during a deletion.
        if !is_busy && self.state == State::Ready && self.deletion.is_none() {
            return false;
        }
        let mut finished = std::mem::take(&mut self.finished);
        let mut rest = finished.drain(..);
        while let Some(completion) = rest.next() {
            // The next read is fetched while this one is copied.
            if let Some(bus) = bus {
                bus.memory.ahead.set(match rest.as_slice() {
                    [Completion { payload: Payload::Lent(view), .. }, ..] => Some(view.as_ptr()),
                    _ => None,
                });
            }
            self.completed(completion, bus);
        }
        drop(rest);
        self.finished = finished;
        for entry in &mut self.queues {
            if entry.as_ref().is_some_and(|queue| queue.completes_to.is_none() && queue.pair.submitted() == 0)
            {
                (*entry, is_busy) = (None, true);
            }
        }
        if let Some((_, command)) = self.deletion.take_if(|(id, _)| self.queues[*id].is_none()) {
            self.queues[0].iter_mut().for_each(|admin| admin.complete(command, Ok(0)));
        }
        is_busy
    }

    #[inline]
    fn completed(&mut self, mut completion: Completion, bus: Option<&Bus>) {
        let queue = self.queues.get_mut(QueuePair::connection_of(completion.tag)).and_then(Option::as_mut);
        match (queue, bus, completion.result) {
            (Some(queue), ..) if queue.completes_to.is_none() => queue.pair.discard(completion),
            (None, ..) if self.state != State::Flushing => {}
            // The guest has no other path. The engine repeats a request that had no memory.
            (.., Err(IoError::Fenced | IoError::TimedOut)) => {
                if self.held.is_empty() {
                    self.retry_at = self.subsystem.handle.now() + RETRY_PAUSE;
                }
                self.held.push(Completion { result: Err(IoError::NoMemory), ..completion });
            }
            (None, _, Ok(())) => self.state = State::ShutDown,
            (None, _, Err(error)) if error.is_transient() => self.state = State::ShuttingDown,
            (None, _, Err(_)) => self.state = State::Failed(Fault::Flush),
            (Some(queue), Some(bus), result) => {
                // The engine would answer with an ANA state, which this controller does not report.
                if result == Err(IoError::DeviceGone) {
                    completion.result = Err(IoError::Medium);
                }
                queue.engine(&mut self.subsystem, bus, |pair, context| pair.completed(completion, context));
            }
            (Some(_), None, _) => unreachable!("queues are open only while the controller is ready"),
        }
    }

    /// Bounds the reactor's sleep while something is awaited that does not wake it.
    fn set_timer(&mut self, bus: &Bus) {
        let now = self.subsystem.handle.now();
        let pause = if bus.doorbells.are_mapped && self.state == State::Ready {
            (now.since(self.busy_at) / 8).clamp(POLL_PAUSE_MIN, RETRY_PAUSE)
        } else if !self.held.is_empty()
            || self.queues.iter().flatten().any(|queue| queue.pair.has_work())
            || self.completion_queues.iter().flatten().any(|queue| queue.is_full)
        {
            RETRY_PAUSE
        } else {
            return;
        };
        if self.wakes_at <= now || now + pause < self.wakes_at {
            self.wakes_at = now + pause;
            self.subsystem.handle.wake_at(self.wakes_at);
        }
    }
}
