//! An open namespace, and the tracking of its writes in the volatile cache.

use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU64};

use basalt_bdev::provider::SwapLock;
use basalt_bdev::{BlockCount, BlockSize, Capabilities, Condition, DeviceInfo, DeviceState, IoError};
use basalt_nvme_wire::identify::{ONCS_DATASET_MANAGEMENT, ONCS_WRITE_ZEROES};
use uuid::Uuid;

use crate::error::NvmeError;
use crate::health::Health;
use crate::identify::{Format, Limits};

/// State of a namespace that all its channels share.
///
/// A flush covers the writes that completed before it on any queue (Base 7.1). So flushes are numbered across
/// reactors, and only the first write after each one stores to shared memory.
#[derive(Debug)]
pub(crate) struct Namespace {
    pub(crate) info: DeviceInfo,
    pub(crate) format: Format,
    pub(crate) swap_lock: Arc<SwapLock>,
    next_flush: AtomicU64,
    /// Number of the first flush that covers all completed writes.
    flush_needed: AtomicU64,
    /// Highest number of a flush that succeeded.
    flush_done: AtomicU64,
    writes_lost: AtomicBool,
}

impl Namespace {
    pub(crate) fn new(name: &str, uuid: Uuid, format: &Format, limits: &Limits) -> Result<Self, NvmeError> {
        let (None, Some(block)) = (&format.info.unusable, BlockSize::new(format.info.block_bytes)) else {
            let reason = format.info.unusable.clone().unwrap_or_default();
            return Err(NvmeError::UnusableNamespace { id: format.info.id, reason });
        };
        // Never `UNMAP_ZEROES`: a controller may ignore a deallocation (NVM 3.2.3).
        let capabilities =
            [(ONCS_DATASET_MANAGEMENT, Capabilities::UNMAP), (ONCS_WRITE_ZEROES, Capabilities::WRITE_ZEROES)]
                .into_iter()
                .filter(|(command, _)| limits.supports(*command))
                .fold(Capabilities::COMPARE | Capabilities::COMPARE_AND_WRITE, |all, (_, one)| all | one);
        let info = DeviceInfo::new(name, uuid, block, block.blocks_in(format.info.bytes))
            .with_volatile_write_cache(limits.volatile_cache)
            .with_optimal_io(BlockCount(format.preferred_write_blocks))
            .with_capabilities(capabilities);
        Ok(Self {
            info,
            format: format.clone(),
            swap_lock: Arc::default(),
            next_flush: AtomicU64::new(1),
            // The cache may hold writes of the namespace's last user.
            flush_needed: AtomicU64::new(1),
            flush_done: AtomicU64::new(0),
            writes_lost: AtomicBool::new(false),
        })
    }

    pub(crate) fn id(&self) -> u32 {
        self.format.info.id
    }

    /// Fails if the namespace serves no more.
    #[inline]
    pub(crate) fn check(&self) -> Result<(), IoError> {
        match self.info.state() {
            DeviceState::Removed => Err(IoError::DeviceGone),
            DeviceState::Shortened => Err(IoError::Shortened),
            DeviceState::Present if self.writes_lost.load(SeqCst) => Err(IoError::Medium),
            DeviceState::Present => Ok(()),
        }
    }

    /// Updates the namespace from what the controller reports. One whose format or identity has changed is
    /// treated as a different namespace.
    pub(crate) fn update(&self, formats: &[Format], health: Option<Health>) {
        let usage = |format: &Format| (format.zone_size, format.info.unusable.is_none());
        let is_this = |now: &&Format| now.is_same(&self.format) && usage(now) == usage(&self.format);
        let Some(now) = formats.iter().find(is_this) else {
            return self.info.set_removed();
        };
        let (was, is) = (self.info.bytes(), now.info.bytes);
        if is < was {
            let explanation = format!("the namespace shrank from {was} to {is} bytes; replace the disk");
            return self.info.set_condition(Condition::Shortened(explanation.into()));
        }
        self.info.set_blocks(self.info.block_size().blocks_in(is));
        self.info.set_read_only(now.read_only);
        self.info.note_temperature(health.and_then(|health| health.temperature));
    }

    /// Notes a completed write without FUA.
    #[inline]
    pub(crate) fn note_cached_write(&self) {
        let next = self.next_flush.load(SeqCst);
        if self.flush_needed.load(SeqCst) < next {
            self.flush_needed.fetch_max(next, SeqCst);
        }
    }

    /// Numbers a flush before it is submitted.
    pub(crate) fn begin_flush(&self) -> u64 {
        self.next_flush.fetch_add(1, SeqCst)
    }

    pub(crate) fn note_flushed(&self, number: u64) {
        self.flush_done.fetch_max(number, SeqCst);
    }

    /// Takes the namespace out of service if the cache held writes. A later read or flush would hide their
    /// loss.
    pub(crate) fn note_cache_lost(&self) {
        let flushed = self.flush_done.load(SeqCst);
        if self.flush_needed.load(SeqCst) > flushed {
            let explanation = "the disk failed to write its cache back, so completed writes may be lost; check the disk, then restart \
                               the daemon";
            self.info.set_condition(Condition::WritesLost(explanation.into()));
            self.writes_lost.store(true, SeqCst);
        }
    }
}
