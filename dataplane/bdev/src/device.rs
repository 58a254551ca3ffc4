use std::fmt;
use std::num::NonZeroU16;
use std::ops::BitOr;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU16, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use basalt_ids::Epoch;
use basalt_reactor::{DiskError, Handle};
use uuid::Uuid;

use crate::condition::Condition;
use crate::device_stats::DeviceStats;
use crate::error::IoError;
use crate::faults::{DeviceFaults, FaultLog};
use crate::limits::Limiter;
use crate::request::{Completion, Operation, Rejected, Request};
use crate::units::{BlockCount, BlockSize};

/// Reason why a device gave no channel.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum OpenError {
    /// The device was removed.
    #[error("the device is gone")]
    DeviceGone,
    /// The disk below cannot be opened.
    #[error(transparent)]
    Disk(#[from] DiskError),
    /// The device serves as many channels as it can.
    #[error("the device has no channel left")]
    NoChannels,
    /// The association may not use the device.
    #[error(transparent)]
    Epoch(#[from] EpochError),
}

/// Reason why an association that was opened at an epoch may not use a device.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum EpochError {
    /// Higher epoch that the device has seen: the association is fenced permanently.
    #[error("the device has seen epoch {0}")]
    Superseded(Epoch),
    /// The epoch was not raised on the device, or the device has no epochs. Lower epochs are not fenced.
    #[error("the epoch was not raised on the device")]
    NotRaised,
}

/// Capabilities of a device beyond read, write and flush.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Capabilities(u8);

impl Capabilities {
    /// No capabilities.
    pub const NONE: Self = Self(0);
    /// [`crate::Operation::Unmap`] frees storage.
    pub const UNMAP: Self = Self(1);
    /// [`crate::Operation::WriteZeroes`] works without data.
    pub const WRITE_ZEROES: Self = Self(2);
    /// [`crate::Operation::Compare`].
    pub const COMPARE: Self = Self(4);
    /// [`crate::Operation::CompareAndWrite`].
    pub const COMPARE_AND_WRITE: Self = Self(8);
    /// Reads without memory are answered with lent views: no copy.
    pub const LEND: Self = Self(16);
    /// Unmapped blocks read as zeroes until they are written. Without this they may read as any earlier
    /// content, or as any pattern.
    pub const UNMAP_ZEROES: Self = Self(32);

    /// True if all of `other` are among these.
    #[must_use]
    pub const fn contains(self, other: Self) -> bool {
        self.0 & other.0 == other.0
    }
}

impl BitOr for Capabilities {
    type Output = Self;

    fn bitor(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }
}

/// State of a device.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DeviceState {
    /// The device serves.
    Present,
    /// The device was removed: every request fails with [`crate::IoError::DeviceGone`].
    Removed,
    /// The medium is shorter than the device: every request fails with [`crate::IoError::Shortened`].
    Shortened,
}

const PRESENT: u8 = 0;
const REMOVED: u8 = 1;
const SHORTENED: u8 = 2;

/// Properties and fault counters of a device. Only size, state, write protection and faults change during its
/// life.
#[derive(Debug)]
pub struct DeviceInfo {
    name: String,
    uuid: Uuid,
    block_size: BlockSize,
    blocks: AtomicU64,
    /// `PRESENT`, `REMOVED` or `SHORTENED`.
    state: AtomicU8,
    /// Locked when it is set or read, never for a successful request.
    condition: Mutex<Condition>,
    generation: AtomicU64,
    volatile_write_cache: bool,
    cache_lifetime: Option<u64>,
    read_only: AtomicBool,
    atomic_write: BlockCount,
    optimal_io: BlockCount,
    max_transfer: BlockCount,
    capabilities: Capabilities,
    faults: FaultLog,
    /// Temperature in kelvin; 0 until it has been measured.
    temperature: AtomicU16,
}

/// Largest transfer in bytes unless a device says otherwise: the largest buffer of a pool.
const DEFAULT_MAX_TRANSFER_BYTES: u64 = 1 << 20;

impl DeviceInfo {
    /// Properties of a device with no write cache, no capabilities, an atomic write unit and an optimal I/O
    /// size of one block, and transfers of up to 1 MiB.
    #[must_use]
    pub fn new(name: impl Into<String>, uuid: Uuid, block_size: BlockSize, blocks: BlockCount) -> Self {
        Self {
            name: name.into(),
            uuid,
            block_size,
            blocks: AtomicU64::new(blocks.0),
            state: AtomicU8::new(PRESENT),
            condition: Mutex::default(),
            generation: AtomicU64::new(0),
            volatile_write_cache: false,
            cache_lifetime: None,
            read_only: AtomicBool::new(false),
            atomic_write: BlockCount(1),
            optimal_io: BlockCount(1),
            max_transfer: block_size.blocks_in(DEFAULT_MAX_TRANSFER_BYTES),
            capabilities: Capabilities::NONE,
            faults: FaultLog::default(),
            temperature: AtomicU16::new(0),
        }
    }

    /// Sets whether completed writes need a flush or FUA to be durable.
    #[must_use]
    pub fn with_volatile_write_cache(mut self, volatile: bool) -> Self {
        self.volatile_write_cache = volatile;
        self
    }

    /// Sets [`Self::cache_lifetime`].
    #[must_use]
    pub fn with_cache_lifetime(mut self, lifetime: Option<u64>) -> Self {
        self.cache_lifetime = lifetime;
        self
    }

    /// Sets whether writes are refused.
    #[must_use]
    pub fn with_read_only(mut self, read_only: bool) -> Self {
        self.read_only = AtomicBool::new(read_only);
        self
    }

    /// Sets how many blocks, suitably aligned, are never torn by a power failure.
    #[must_use]
    pub fn with_atomic_write(mut self, unit: BlockCount) -> Self {
        self.atomic_write = unit;
        self
    }

    /// Sets the optimal I/O size.
    #[must_use]
    pub fn with_optimal_io(mut self, unit: BlockCount) -> Self {
        self.optimal_io = unit;
        self
    }

    /// Sets the largest read or write.
    #[must_use]
    pub fn with_max_transfer(mut self, limit: BlockCount) -> Self {
        self.max_transfer = limit;
        self
    }

    /// Sets the capabilities.
    #[must_use]
    pub fn with_capabilities(mut self, capabilities: Capabilities) -> Self {
        self.capabilities = capabilities;
        self
    }

    /// Name for logs and metrics.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Identity, the same over restarts.
    #[must_use]
    pub fn uuid(&self) -> Uuid {
        self.uuid
    }

    /// Bytes per block.
    #[must_use]
    pub fn block_size(&self) -> BlockSize {
        self.block_size
    }

    /// Number of blocks now.
    #[must_use]
    pub fn blocks(&self) -> BlockCount {
        BlockCount(self.blocks.load(Ordering::Acquire))
    }

    /// Size in bytes now.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.block_size.bytes_of(self.blocks())
    }

    /// True if completed writes need a flush or FUA to be durable.
    #[must_use]
    pub fn volatile_write_cache(&self) -> bool {
        self.volatile_write_cache
    }

    /// Identifier of the current lifetime of the write cache, or `None` if it is unknown. As long as it stays
    /// the same, even across restarts of the process, no completed write has been lost.
    #[must_use]
    pub fn cache_lifetime(&self) -> Option<u64> {
        self.cache_lifetime
    }

    /// True if writes are refused now.
    #[must_use]
    pub fn read_only(&self) -> bool {
        self.read_only.load(Ordering::Acquire)
    }

    /// Blocks, suitably aligned, that a power failure never tears.
    #[must_use]
    pub fn atomic_write(&self) -> BlockCount {
        self.atomic_write
    }

    /// Optimal I/O size.
    #[must_use]
    pub fn optimal_io(&self) -> BlockCount {
        self.optimal_io
    }

    /// The largest read, write or compare.
    #[must_use]
    pub fn max_transfer(&self) -> BlockCount {
        self.max_transfer
    }

    /// Capabilities of the device.
    #[must_use]
    pub fn capabilities(&self) -> Capabilities {
        self.capabilities
    }

    /// State of the device.
    #[must_use]
    pub fn state(&self) -> DeviceState {
        match self.state.load(Ordering::Acquire) {
            PRESENT => DeviceState::Present,
            SHORTENED => DeviceState::Shortened,
            _ => DeviceState::Removed,
        }
    }

    /// Condition of the medium below, as the provider last saw it.
    #[must_use]
    pub fn condition(&self) -> Condition {
        self.condition.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Counter of the changes of size, state or [`Self::read_only`]. A consumer detects any of them with one
    /// load.
    #[must_use]
    pub fn generation(&self) -> u64 {
        self.generation.load(Ordering::Acquire)
    }

    /// Requests that failed by the device's own fault, if its provider records them, as those of disks do.
    #[must_use]
    pub fn faults(&self) -> DeviceFaults {
        self.faults.counts()
    }

    /// Marks the device as healthy: successes are not counted until the next failure.
    pub fn trust(&self) {
        self.faults.trust();
    }

    /// The temperature in kelvin that the disk reported last, if it reports one.
    #[must_use]
    pub fn temperature(&self) -> Option<NonZeroU16> {
        NonZeroU16::new(self.temperature.load(Ordering::Relaxed))
    }

    /// Notes the temperature of the disk in kelvin. For providers of disks.
    pub fn note_temperature(&self, kelvin: Option<NonZeroU16>) {
        self.temperature.store(kelvin.map_or(0, NonZeroU16::get), Ordering::Relaxed);
    }

    /// Records the result of an accepted request. For providers of disks.
    #[inline]
    pub fn note(&self, operation: Operation, result: Result<(), IoError>) {
        self.faults.note(operation, result, self.read_only());
    }

    /// Turns write protection on or off. For providers.
    pub fn set_read_only(&self, read_only: bool) {
        if self.read_only.swap(read_only, Ordering::AcqRel) != read_only {
            self.generation.fetch_add(1, Ordering::AcqRel);
        }
    }

    /// Resizes the device. For providers.
    pub fn set_blocks(&self, blocks: BlockCount) {
        if self.blocks.swap(blocks.0, Ordering::AcqRel) != blocks.0 {
            self.generation.fetch_add(1, Ordering::AcqRel);
        }
    }

    /// Removes the device. For providers.
    pub fn set_removed(&self) {
        if self.state.swap(REMOVED, Ordering::AcqRel) != REMOVED {
            self.generation.fetch_add(1, Ordering::AcqRel);
        }
    }

    /// Sets the condition of the medium below. A device whose medium was shortened never serves again.
    /// For providers.
    pub fn set_condition(&self, condition: Condition) {
        let shortened = matches!(condition, Condition::Shortened(_));
        *self.condition.lock().unwrap_or_else(PoisonError::into_inner) = condition;
        if !shortened {
            return;
        }
        let swapped = self.state.compare_exchange(PRESENT, SHORTENED, Ordering::AcqRel, Ordering::Acquire);
        if swapped.is_ok() {
            self.generation.fetch_add(1, Ordering::AcqRel);
        }
    }
}

/// A block device, shared by all reactors that use it.
pub trait BlockDevice: Send + Sync + fmt::Debug {
    /// The device's properties.
    fn info(&self) -> &DeviceInfo;

    /// Statistics of the device. Layers add their own to those from below.
    fn device_stats(&self) -> DeviceStats {
        DeviceStats { temperature: self.info().temperature(), ..DeviceStats::default() }
    }

    /// I/O limits that a target applies to the requests of hosts. It is the same for the device's life.
    /// Layers ask the device below.
    fn limiter(&self) -> Option<&Arc<Limiter>> {
        None
    }

    /// Checks if an association may use the device that was opened at `epoch`. Layers ask the device below.
    ///
    /// # Errors
    /// [`EpochError`] unless `epoch` is the highest that the device has seen, and all lower ones are fenced.
    fn check_epoch(&self, epoch: Epoch) -> Result<(), EpochError> {
        let _: Epoch = epoch;
        Err(EpochError::NotRaised)
    }

    /// A queue pair for one reactor.
    ///
    /// # Errors
    /// The cause; nothing is held then.
    fn open(&self, handle: &Handle) -> Result<Box<dyn Channel>, OpenError>;

    /// A queue pair whose requests do not fill a cache while `uncached` is set. Other devices ignore that.
    ///
    /// # Errors
    /// As [`BlockDevice::open`].
    fn open_with_hint(
        &self,
        handle: &Handle,
        uncached: &Arc<AtomicBool>,
    ) -> Result<Box<dyn Channel>, OpenError> {
        let _: &AtomicBool = uncached;
        self.open(handle)
    }

    /// A queue pair for one reactor on behalf of an association that was opened at `epoch`. Once a higher
    /// epoch is raised, every request ends with [`crate::IoError::Fenced`]. Layers open the device below in
    /// the same way; one that does not gives no channel.
    ///
    /// # Errors
    /// As [`BlockDevice::check_epoch`] and [`BlockDevice::open`].
    fn open_at(&self, handle: &Handle, epoch: Epoch) -> Result<Box<dyn Channel>, OpenError> {
        let _: (&Handle, Epoch) = (handle, epoch);
        Err(EpochError::NotRaised.into())
    }
}

/// One reactor's queue pair to a device.
///
/// A channel makes progress only while it is polled. A consumer polls it once per turn while requests are in
/// flight, and its poller counts as busy in a turn in which it submitted. Dropping a channel abandons its
/// requests: they run to their end or not at all, and their memory is freed only after the device has
/// released it.
pub trait Channel {
    /// Queues a request. An invalid request fails through its completion.
    ///
    /// # Errors
    /// Hands the request back if the bounded queue is full.
    fn submit(&mut self, request: Request) -> Result<(), Rejected>;

    /// Appends the completions that are ready, and returns their number.
    fn poll(&mut self, completions: &mut Vec<Completion>) -> usize;

    /// Asks that requests with this tag end soon, with [`crate::IoError::Aborted`] unless they end otherwise
    /// before. They still complete through [`Channel::poll`]. Devices that finish everything by themselves in
    /// bounded time may do nothing.
    fn abort(&mut self, tag: u64) {
        let _: u64 = tag;
    }
}
