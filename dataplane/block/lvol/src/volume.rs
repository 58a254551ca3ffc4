//! Logical volume: a block device on a slice of a pool.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use basalt_bdev::provider::{
    BlockDevice, Capabilities, Channel, DeviceInfo, DeviceState, EpochError, OpenError,
};
use basalt_bdev::{BlockCount, DeviceStats};
use basalt_reactor::Handle;

use crate::channel::VolumeChannel;
use crate::checksums::{Findings, Switch};
use crate::id::{Epoch, VolumeId};
use crate::layout::{CHUNKS, VolumeRecord};
use crate::metadata_client::MetadataClient;
use crate::pool_shared::PoolShared;
use crate::slow_path::Verifier;
use crate::volume_shared::VolumeShared;

/// Fence counter of a volume on which no epoch was raised since its pool was imported.
const NEVER_FENCED: u64 = 0;

/// Volume of a pool. Each reactor that serves it opens a channel of its own.
///
/// Hosts without an epoch use it until the first [`Pool::raise_epoch`](crate::Pool::raise_epoch), which
/// fences them permanently, even if they reconnect. From then on it serves only associations with an epoch;
/// [`VolumeAtEpoch`] serves both.
pub struct LogicalVolume {
    shared: Arc<VolumeShared>,
}

impl LogicalVolume {
    pub(crate) fn new(
        record: &VolumeRecord,
        pool: &Arc<PoolShared>,
        metadata: &MetadataClient,
        disks_used: u64,
        checksums: &Arc<Switch>,
        is_logged: &Arc<AtomicBool>,
    ) -> Self {
        let shared = VolumeShared::new(
            record,
            info_of(record, pool),
            pool,
            metadata,
            disks_used,
            checksums,
            is_logged,
        );
        Self { shared: Arc::new(shared) }
    }

    pub(crate) fn shared(&self) -> &Arc<VolumeShared> {
        &self.shared
    }

    /// Id of the volume.
    #[must_use]
    pub fn id(&self) -> VolumeId {
        self.shared.id
    }

    /// Sets whether its requests pass a cache below the pool by. This is not stored.
    pub fn set_uncached(&self, uncached: bool) {
        self.shared().uncached.store(uncached, Ordering::Relaxed);
    }

    /// True if reads are checked against checksums.
    #[must_use]
    pub fn has_checksums(&self) -> bool {
        self.shared.checksums.checks()
    }

    /// Findings of those checks.
    #[must_use]
    pub fn findings(&self) -> Findings {
        Findings {
            found: self.shared.found.load(Ordering::Relaxed),
            adopted: self.shared.adopted.load(Ordering::Relaxed),
        }
    }

    /// Reads of data that all verifiers of its pool have sent to the disks.
    #[must_use]
    pub fn verifier_reads_begun(&self) -> u64 {
        self.shared.pool.checksums.verifier_reads_begun.load(Ordering::SeqCst)
    }

    /// Reads among [`Self::verifier_reads_begun`] that have returned.
    #[must_use]
    pub fn verifier_reads_ended(&self) -> u64 {
        self.shared.pool.checksums.verifier_reads_ended.load(Ordering::SeqCst)
    }

    /// Returns a verifier that works until the next fence.
    #[must_use]
    pub fn verifier(&self, handle: &Handle) -> Verifier {
        Verifier::new(&self.shared, handle, self.shared.fence_count.load(Ordering::Acquire))
    }

    /// Refuses all further requests, because the volume would show older data than it has acknowledged.
    pub(crate) fn roll_back(&self) {
        self.shared.is_rolled_back.store(true, Ordering::Release);
        self.remove();
    }

    /// Refuses all further requests.
    pub(crate) fn remove(&self) {
        self.shared.info.set_removed();
    }
}

impl BlockDevice for LogicalVolume {
    fn info(&self) -> &DeviceInfo {
        &self.shared.info
    }

    fn device_stats(&self) -> DeviceStats {
        self.shared.pool.device_stats()
    }

    fn open(&self, handle: &Handle) -> Result<Box<dyn Channel>, OpenError> {
        open(&self.shared, handle, NEVER_FENCED)
    }

    fn check_epoch(&self, epoch: Epoch) -> Result<(), EpochError> {
        self.shared.raised_epoch.fence_count_at(epoch).map(drop)
    }

    fn open_at(&self, handle: &Handle, epoch: Epoch) -> Result<Box<dyn Channel>, OpenError> {
        open(&self.shared, handle, self.shared.raised_epoch.fence_count_at(epoch)?)
    }
}

/// Volume as the target of one epoch sees it. A higher epoch fences the channels of its hosts. Associations
/// with an epoch get channels of their own epoch, as from [`LogicalVolume`].
#[derive(Debug)]
pub struct VolumeAtEpoch {
    shared: Arc<VolumeShared>,
    fence_count: u64,
    epoch: Epoch,
}

impl VolumeAtEpoch {
    /// `fence_count` is the value of the fence counter when `epoch` was raised.
    pub(crate) fn new(volume: &LogicalVolume, epoch: Epoch, fence_count: u64) -> Self {
        Self { shared: Arc::clone(&volume.shared), fence_count, epoch }
    }

    /// Returns a verifier that is fenced like the channels.
    #[must_use]
    pub fn verifier(&self, handle: &Handle) -> Verifier {
        Verifier::new(&self.shared, handle, self.fence_count)
    }

    /// Epoch at which the volume was opened.
    #[must_use]
    pub fn epoch(&self) -> Epoch {
        self.epoch
    }
}

impl BlockDevice for VolumeAtEpoch {
    fn info(&self) -> &DeviceInfo {
        &self.shared.info
    }

    fn device_stats(&self) -> DeviceStats {
        self.shared.pool.device_stats()
    }

    fn open(&self, handle: &Handle) -> Result<Box<dyn Channel>, OpenError> {
        // A fenced epoch gets a channel all the same. Its requests fail with `Fenced`, which tells the user
        // why.
        open(&self.shared, handle, self.fence_count)
    }

    fn check_epoch(&self, epoch: Epoch) -> Result<(), EpochError> {
        self.shared.raised_epoch.fence_count_at(epoch).map(drop)
    }

    fn open_at(&self, handle: &Handle, epoch: Epoch) -> Result<Box<dyn Channel>, OpenError> {
        open(&self.shared, handle, self.shared.raised_epoch.fence_count_at(epoch)?)
    }
}

fn open(
    shared: &Arc<VolumeShared>,
    handle: &Handle,
    fence_count: u64,
) -> Result<Box<dyn Channel>, OpenError> {
    if shared.info.state() == DeviceState::Removed {
        return Err(OpenError::DeviceGone);
    }
    Ok(Box::new(VolumeChannel::open(shared, handle, fence_count)?))
}

impl fmt::Debug for LogicalVolume {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LogicalVolume").field("id", &self.shared.id).finish_non_exhaustive()
    }
}

/// Derives a volume's properties from those that all disks of the pool have.
fn info_of(record: &VolumeRecord, pool: &PoolShared) -> DeviceInfo {
    let disks = pool.devices();
    let block = pool.block;
    let smallest = |of: fn(&DeviceInfo) -> BlockCount| {
        disks.iter().map(|disk| of(disk.info())).min().unwrap_or(BlockCount(1))
    };
    let all_have = |one: Capabilities| disks.iter().all(|disk| disk.info().capabilities().contains(one));
    // Unmap, write-zeroes and compare work on any disk: the slow path emulates them. Compare-and-write is
    // atomic on the disk only.
    let of_disks = [Capabilities::COMPARE_AND_WRITE, Capabilities::LEND]
        .into_iter()
        .filter(|one| all_have(*one) && !(record.checksums && *one == Capabilities::LEND))
        .fold(Capabilities::NONE, |all, one| all | one);
    let capabilities = of_disks | Capabilities::UNMAP | Capabilities::WRITE_ZEROES | Capabilities::COMPARE;
    // A thin volume unmaps space, which then reads as zeroes. A thick one keeps it, and reads what its disks
    // return after an unmap.
    let zeroes = !record.flags.thick || all_have(Capabilities::UNMAP_ZEROES);
    let capabilities = capabilities | if zeroes { Capabilities::UNMAP_ZEROES } else { Capabilities::NONE };
    let optimal = disks.iter().map(|disk| disk.info().optimal_io()).max().unwrap_or(BlockCount(1));
    // Neighbouring chunks may lie on different disks, so no write is atomic beyond a chunk.
    let chunk = block.blocks_in(pool.extent_bytes / CHUNKS as u64);
    let uuid = uuid::Uuid::from_bytes(record.identity.uuid);
    DeviceInfo::new(record.name.as_str(), uuid, block, block.blocks_in(record.size))
        .with_volatile_write_cache(pool.volatile)
        .with_read_only(record.flags.read_only || record.flags.snapshot || pool.disks_are_read_only())
        .with_atomic_write(smallest(DeviceInfo::atomic_write).min(chunk))
        .with_optimal_io(optimal)
        .with_max_transfer(smallest(DeviceInfo::max_transfer))
        .with_capabilities(capabilities)
}
