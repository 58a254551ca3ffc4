//! Requests on their way between the queues and a channel.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use basalt_bdev::{
    BlockDevice, BlockSize, Capabilities, Channel, Completion, Cost, IoError, Lba, OpenError, Operation,
    Rejected, Request, WindowedThrottle,
};
use basalt_clock::Instant;
use basalt_dma::{BufferBudget, BufferQuota, MAX_CLASS_BYTES, Payload, PeerUsage, Segment, pool_bytes};
use basalt_reactor::{Handle, Progress};
use virtio_bindings::virtio_blk::{VIRTIO_BLK_F_FLUSH, VIRTIO_BLK_ID_BYTES};

use super::command::{self, Command, HEADER_BYTES, Status};
use super::{BlockOptions, WriteData, config};
use crate::transport::{Chain, DeviceType, Queues};

/// Requests of one guest at a time. More wait in their rings.
const JOBS_MAX: usize = 1024;
/// Throttled jobs, and their bytes, at which requests stay in their rings. A queue's stop waits for its jobs.
const THROTTLED_JOBS_MAX: usize = 64;
const THROTTLED_BYTES_MAX: usize = 16 << 20;
/// Requests that one turn starts. Their cache misses overlap, and the guest works on one batch while we work
/// on the next.
const BATCH: usize = 16;
/// Pause before a request is tried again.
const RETRY_PAUSE: Duration = Duration::from_millis(5);

/// One request of the guest. A large one reaches the device in steps, one after the other.
struct Job {
    chain: Chain,
    operation: Operation,
    /// Range on the device, in bytes.
    offset: u64,
    len: usize,
    /// Bytes of the finished steps, and of the current one.
    done: usize,
    step: usize,
    /// Bytes of the quota that the current step holds.
    charged: usize,
}

impl Job {
    /// Cost of the first unfinished step.
    #[inline]
    fn cost(&self, transfer_bytes_max: usize) -> Option<Cost> {
        Cost::of(self.operation, (self.len - self.done).min(transfer_bytes_max) as u64)
    }
}

impl Default for Job {
    fn default() -> Self {
        Self {
            chain: Chain::default(),
            operation: Operation::Flush,
            offset: 0,
            len: 0,
            done: 0,
            step: 0,
            charged: 0,
        }
    }
}

/// The virtio-blk device type.
pub(crate) struct Disk {
    handle: Handle,
    device: Arc<dyn BlockDevice>,
    channel: Box<dyn Channel>,
    options: BlockOptions,
    block_size: BlockSize,
    transfer_bytes_max: usize,
    /// True if the device is memory: its reads need no buffer, and its writes no alignment.
    lends: bool,
    quota: BufferQuota,
    /// Jobs by their tags.
    jobs: Vec<Job>,
    free: Vec<usize>,
    /// Jobs whose next step waits for the I/O limits. Their data stays in the guest.
    throttle: Option<WindowedThrottle>,
    /// Jobs whose next step is to be submitted.
    ready: VecDeque<usize>,
    /// Jobs whose step is repeated at `retry_at`.
    held: Vec<usize>,
    retry_at: Option<Instant>,
    /// Step for which the channel had no room.
    rejected: Option<Request>,
    /// Steps that the channel has.
    running: usize,
    completions: Vec<Completion>,
}

impl Disk {
    pub(crate) fn open(
        handle: &Handle,
        device: Arc<dyn BlockDevice>,
        options: BlockOptions,
    ) -> Result<Self, OpenError> {
        let info = device.info();
        let transfer = usize::try_from(info.block_size().bytes_of(info.max_transfer())).unwrap_or(usize::MAX);
        let budget =
            handle.singleton(|| BufferBudget::new(handle.buffers().stats().limit_bytes, MAX_CLASS_BYTES));
        Ok(Self {
            handle: handle.clone(),
            channel: device.open(handle)?,
            options,
            block_size: info.block_size(),
            transfer_bytes_max: transfer.min(MAX_CLASS_BYTES),
            lends: info.capabilities().contains(Capabilities::LEND),
            throttle: device.limiter().map(|limiter| WindowedThrottle::new(handle, limiter)),
            device,
            quota: BufferQuota::new(&budget, &PeerUsage::default()),
            jobs: Vec::new(),
            free: Vec::new(),
            ready: VecDeque::new(),
            held: Vec::new(),
            retry_at: None,
            rejected: None,
            running: 0,
            completions: Vec::new(),
        })
    }

    /// Takes a batch of chains, and only then reads their headers, which are prefetched meanwhile.
    fn admit(&mut self, queues: &mut Queues) -> bool {
        if self.is_backlogged() {
            return false;
        }
        let (mut batch, mut count) = ([0; BATCH], 0);
        while count < BATCH
            && let Some(tag) = self.vacant()
            && queues.pop(&mut self.jobs[tag].chain)
        {
            self.free.pop();
            batch[count] = tag;
            count += 1;
        }
        // A driver that knows no flush takes the disk for write-through.
        let fua = !queues.negotiated(VIRTIO_BLK_F_FLUSH);
        for &tag in &batch[..count] {
            let job = &mut self.jobs[tag];
            match command::parse(&job.chain, self.device.info(), fua, self.options.read_only) {
                Command::Io { operation, offset, len } => {
                    (job.operation, job.offset, job.len, job.done) = (operation, offset, len, 0);
                    self.enqueue(tag);
                }
                Command::Serial => {
                    let mut serial = self.options.serial.clone().into_bytes();
                    serial.resize((job.chain.writable_bytes() - 1).min(VIRTIO_BLK_ID_BYTES as usize), 0);
                    job.chain.write(0, Segment::new(&serial));
                    self.finish(queues, tag, Status::Ok, serial.len());
                }
                Command::Done(status) => self.finish(queues, tag, status, 0),
            }
        }
        count > 0
    }

    /// Queues a job's next step, behind the I/O limits.
    #[inline]
    fn enqueue(&mut self, tag: usize) {
        if let Some(throttle) = &mut self.throttle
            && let Some(cost) = self.jobs[tag].cost(self.transfer_bytes_max)
            && !throttle.admit_or_wait(tag, cost)
        {
            return;
        }
        self.ready.push_back(tag);
    }

    /// True while the throttle has enough jobs. Only a release ends that, and the same turn reads the rings.
    #[inline]
    fn is_backlogged(&self) -> bool {
        let Some(throttle) = &self.throttle else { return false };
        let (count, bytes) = throttle.waiting().fold((0, 0), |(count, bytes), tag| {
            let job = &self.jobs[tag];
            let has_data = matches!(job.operation, Operation::Read | Operation::Write { .. });
            (count + 1, bytes + if has_data { job.len - job.done } else { 0 })
        });
        count >= THROTTLED_JOBS_MAX || bytes >= THROTTLED_BYTES_MAX
    }

    /// Tag of the next free job.
    fn vacant(&mut self) -> Option<usize> {
        if self.free.is_empty() && self.jobs.len() < JOBS_MAX {
            self.free.push(self.jobs.len());
            self.jobs.push(Job::default());
        }
        self.free.last().copied()
    }

    /// Submits steps in their order, as far as memory and the channel allow.
    fn submit(&mut self, queues: &Queues) -> bool {
        let before = self.running;
        for _ in 0..BATCH {
            let Some(&tag) = self.ready.front() else { break };
            let request = self.rejected.take().or_else(|| self.next_step(tag));
            match request.filter(|_| !queues.is_memory_lost()).map(|request| self.channel.submit(request)) {
                Some(Ok(())) => {
                    self.ready.pop_front();
                    self.running += 1;
                    continue;
                }
                Some(Err(Rejected(request))) => self.rejected = Some(request),
                None => {}
            }
            self.retry_later();
            break;
        }
        self.running > before
    }

    /// Request for a job's next step; `None` while memory is short.
    #[inline]
    fn next_step(&mut self, tag: usize) -> Option<Request> {
        let job = &mut self.jobs[tag];
        job.step = (job.len - job.done).min(match job.operation {
            Operation::Unmap => config::DISCARD_BYTES_MAX as usize,
            Operation::WriteZeroes { .. } => config::ZEROES_BYTES_MAX as usize,
            _ => self.transfer_bytes_max,
        });
        let mut charge = || {
            let bytes = pool_bytes(job.step);
            self.quota.try_charge(bytes).then(|| job.charged = bytes)
        };
        let payload = match job.operation {
            Operation::Write { .. } => {
                let from = HEADER_BYTES + job.done;
                let alignment = if self.lends { 1 } else { self.block_size.bytes() as usize };
                if self.options.write_data == WriteData::InPlace
                    && let Some(view) = job.chain.lend(from, job.step, alignment)
                {
                    Payload::Lent(view)
                } else {
                    let mut buffer = self.handle.buffers().take(job.step)?;
                    charge()?;
                    job.chain.read(from, &mut buffer);
                    Payload::Buffer(buffer)
                }
            }
            // No device reads into guest memory: after a kill the kernel could write there when the guest has
            // reused it.
            Operation::Read if !self.lends => charge().map(|()| Payload::None)?,
            _ => Payload::None,
        };
        let lba = Lba((job.offset + job.done as u64) >> self.block_size.shift());
        let blocks = self.block_size.blocks_in(job.step as u64);
        Some(Request { tag: tag as u64, operation: job.operation, lba, blocks, payload })
    }

    fn reap(&mut self, queues: &mut Queues) -> bool {
        if self.running == 0 || self.channel.poll(&mut self.completions) == 0 {
            return false;
        }
        let mut completions = std::mem::take(&mut self.completions);
        self.running -= completions.len();
        let mut rest = completions.drain(..);
        while let Some(Completion { tag, result, payload }) = rest.next() {
            // The next read is fetched while this one is copied.
            if let [Completion { tag: next, payload: Payload::Lent(view), .. }, ..] = rest.as_slice()
                && usize::try_from(*next).is_ok_and(|next| self.jobs[next].operation == Operation::Read)
            {
                view.prefetch();
            }
            let tag = usize::try_from(tag).expect("a tag is a job's index");
            self.quota.release(std::mem::take(&mut self.jobs[tag].charged));
            // virtio-blk has no status that asks the guest to try again.
            if result.is_err_and(|error| error.is_transient() || error == IoError::Fenced) {
                self.held.push(tag);
                self.retry_later();
                continue;
            }
            if let Some(throttle) = &mut self.throttle
                && let Some(cost) = self.jobs[tag].cost(self.transfer_bytes_max)
            {
                throttle.complete(cost);
            }
            match result {
                Ok(()) => self.advance(queues, tag, &payload),
                Err(IoError::Unsupported) => self.finish(queues, tag, Status::Unsupported, 0),
                Err(_) => self.finish(queues, tag, Status::IoError, 0),
            }
        }
        drop(rest);
        self.completions = completions;
        true
    }

    /// Ends a step that has succeeded.
    #[inline]
    fn advance(&mut self, queues: &mut Queues, tag: usize, payload: &Payload) {
        let job = &mut self.jobs[tag];
        let mut written = 0;
        if job.operation == Operation::Read {
            written = payload.segments().fold(job.done, |offset, segment| {
                job.chain.write(offset, segment);
                offset + segment.len()
            });
            assert_eq!(written, job.done + job.step, "a read brings all of its bytes");
        }
        job.done += job.step;
        if job.done < job.len {
            self.enqueue(tag);
        } else {
            self.finish(queues, tag, Status::Ok, written);
        }
    }

    #[inline]
    fn finish(&mut self, queues: &mut Queues, tag: usize, status: Status, data_bytes: usize) {
        let chain = &mut self.jobs[tag].chain;
        chain.write(chain.writable_bytes() - 1, Segment::new(&[status as u8]));
        queues.complete(chain, data_bytes + 1);
        self.free.push(tag);
    }

    fn retry_later(&mut self) {
        if self.retry_at.is_none() {
            self.handle.wake_at(*self.retry_at.insert(self.handle.now() + RETRY_PAUSE));
        }
    }
}

impl DeviceType for Disk {
    fn features(&self) -> u64 {
        config::features(self.device.info(), self.options.read_only)
    }

    fn config(&self) -> Vec<u8> {
        config::space(self.device.info())
    }

    fn generation(&self) -> u64 {
        self.device.info().generation()
    }

    fn poll(&mut self, queues: &mut Queues) -> Progress {
        if self.retry_at.take_if(|at| *at <= self.handle.now()).is_some() {
            self.ready.extend(self.held.drain(..));
        }
        while let Some(tag) = self.throttle.as_mut().and_then(WindowedThrottle::release) {
            self.ready.push_back(tag);
        }
        let (admitted, submitted) = (self.admit(queues), self.submit(queues));
        Progress::busy_if(self.reap(queues) || admitted || submitted)
    }

    fn drain(&mut self) -> bool {
        if self.running > 0 {
            self.running -= self.channel.poll(&mut self.completions);
            self.completions.clear();
        }
        if self.running == 0 && !self.jobs.is_empty() {
            self.quota.release(self.jobs.drain(..).map(|job| job.charged).sum());
            self.free.clear();
            self.ready.clear();
            self.held.clear();
            self.throttle.iter_mut().for_each(WindowedThrottle::clear);
            self.rejected = None;
        }
        self.running == 0
    }
}
