//! The consumer's side: a block device whose channels send their requests to the reactor that opened it.

use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use basalt_bdev::provider::check;
use basalt_bdev::relay::{Inbox, Relay, Sender};
use basalt_bdev::{
    BlockCount, BlockDevice, BlockSize, Capabilities, Channel, Completion, DeviceInfo, DeviceState, IoError,
    OpenError, Operation, Rejected, Request,
};
use basalt_dma::Payload;
use basalt_reactor::Handle;

use crate::disk::ZonedDisk;
use crate::error::ZonedError;
use crate::format::BLOCK_BYTES;
use crate::log::Log;
use crate::medium::Medium;
use crate::recovery::{Recovered, recover};
use crate::store::Store;
use crate::to_usize;
use crate::writer::Writer;

/// Message of a relayed request: its blocks.
pub(crate) type Blocks = Range<usize>;

/// Options of [`TranslatedDisk::open`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Options {
    /// Share of a blank disk that hosts do not get, from 5 to 90. A formatted disk keeps its size.
    pub spare_percent: u8,
    /// Refuse all changes.
    pub read_only: bool,
}

impl Default for Options {
    fn default() -> Self {
        Self { spare_percent: 20, read_only: false }
    }
}

/// Counters since the opening. The write amplification is `disk_bytes / host_bytes`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Stats {
    /// Bytes that consumers wrote.
    pub host_bytes: u64,
    /// Bytes written to the disk, with metadata and moved blocks.
    pub disk_bytes: u64,
    /// Bytes that garbage collection moved.
    pub moved_bytes: u64,
    /// Zones that were reset.
    pub zone_resets: u64,
    /// Zones that are empty now.
    pub free_zones: u64,
    /// Blocks that are known to be lost now. They read as media errors until they are overwritten.
    pub lost_blocks: u64,
}

/// A zoned disk as an ordinary device, with blocks of 4 KiB and a volatile write cache.
#[derive(Debug, Clone)]
pub struct TranslatedDisk {
    shared: Arc<Shared>,
    reads: Arc<Relay<Blocks>>,
    changes: Arc<Relay<Blocks>>,
}

#[derive(Debug)]
pub(crate) struct Shared {
    pub(crate) info: DeviceInfo,
    pub(crate) host_bytes: AtomicU64,
    pub(crate) disk_bytes: AtomicU64,
    pub(crate) moved_bytes: AtomicU64,
    pub(crate) zone_resets: AtomicU64,
    pub(crate) free_zones: AtomicU64,
    pub(crate) lost_blocks: AtomicU64,
}

impl TranslatedDisk {
    /// Opens a formatted or blank disk without writing to it. The first write formats a blank one.
    ///
    /// This reactor serves the device. After the device and all its channels are dropped, it flushes and
    /// drops `disk`. Nobody else may write to the disk until then.
    ///
    /// # Errors
    /// The cause. The disk is unchanged.
    pub async fn open(
        handle: &Handle,
        disk: Rc<dyn ZonedDisk>,
        options: Options,
    ) -> Result<Arc<Self>, ZonedError> {
        if !(5..=90).contains(&options.spare_percent) {
            return Err(ZonedError::Unsuitable("the spare space must be from 5 to 90 percent"));
        }
        let medium = Medium::open(handle, &*disk).await?;
        let below = medium.device.info();
        let read_only = options.read_only || below.read_only();
        if !read_only {
            // The last records of a process that was killed may still be in the disk's cache.
            medium.flush().await?;
        }
        let Recovered { map, roles, template, head, repairs, .. } =
            recover(&medium, options.spare_percent).await?;
        let info =
            DeviceInfo::new(below.name(), below.uuid(), BlockSize::B4096, BlockCount(map.blocks as u64))
                .with_volatile_write_cache(true)
                .with_cache_lifetime(below.cache_lifetime())
                .with_read_only(read_only)
                .with_capabilities(
                    Capabilities::UNMAP | Capabilities::UNMAP_ZEROES | Capabilities::WRITE_ZEROES,
                );
        let [host_bytes, disk_bytes, moved_bytes, zone_resets, free_zones] = [0; 5].map(AtomicU64::new);
        let lost_blocks = AtomicU64::new(map.lost_blocks());
        let shared = Arc::new(Shared {
            info,
            host_bytes,
            disk_bytes,
            moved_bytes,
            zone_resets,
            free_zones,
            lost_blocks,
        });
        let store = Rc::new(Store::new(medium, Arc::clone(&shared), map));
        if shared.lost_blocks.load(Relaxed) > 0 {
            store.report_losses();
        }
        let ((reads, read_jobs), (changes, change_jobs)) = (Relay::new(), Relay::new());
        drop(handle.spawn(Rc::clone(&store).serve_reads(read_jobs)));
        let log = Log::new(store, disk, roles, template, head, repairs);
        drop(handle.spawn(Writer::new(log).run(change_jobs)));
        Ok(Arc::new(Self { shared, reads, changes }))
    }

    /// Current counters.
    #[must_use]
    pub fn stats(&self) -> Stats {
        Stats {
            host_bytes: self.shared.host_bytes.load(Relaxed),
            disk_bytes: self.shared.disk_bytes.load(Relaxed),
            moved_bytes: self.shared.moved_bytes.load(Relaxed),
            zone_resets: self.shared.zone_resets.load(Relaxed),
            free_zones: self.shared.free_zones.load(Relaxed),
            lost_blocks: self.shared.lost_blocks.load(Relaxed),
        }
    }
}

impl BlockDevice for TranslatedDisk {
    fn info(&self) -> &DeviceInfo {
        &self.shared.info
    }

    fn open(&self, handle: &Handle) -> Result<Box<dyn Channel>, OpenError> {
        if self.changes.is_closed() || self.info().state() == DeviceState::Removed {
            return Err(OpenError::DeviceGone);
        }
        let [reads, changes] = [&self.reads, &self.changes].map(|relay| Sender::connect(handle, relay, 0));
        let (handle, shared) = (handle.clone(), Arc::clone(&self.shared));
        Ok(Box::new(TranslatedChannel { handle, shared, reads, changes, inbox: Inbox::default() }))
    }
}

struct TranslatedChannel {
    handle: Handle,
    shared: Arc<Shared>,
    reads: Sender<Blocks>,
    changes: Sender<Blocks>,
    inbox: Inbox,
}

impl Channel for TranslatedChannel {
    fn submit(&mut self, request: Request) -> Result<(), Rejected> {
        let mut call = self.inbox.admit(request)?;
        let request = &mut call.request;
        let blocks = to_usize(request.lba.0)..to_usize(request.lba.0.saturating_add(request.blocks.0));
        match check(&self.shared.info, request) {
            Err(error) => call.complete(Err(error)),
            Ok(()) if request.operation == Operation::Read => {
                if matches!(request.payload, Payload::None) {
                    request.payload =
                        self.handle.buffers().take_or_allocate(blocks.len() * BLOCK_BYTES).into();
                }
                self.reads.send(call, blocks);
            }
            Ok(()) => self.changes.send(call, blocks),
        }
        Ok(())
    }

    fn poll(&mut self, completions: &mut Vec<Completion>) -> usize {
        let before = completions.len();
        self.inbox.poll(completions);
        for request in self.inbox.take_unserved() {
            self.shared.info.note(request.operation, Err(IoError::DeviceGone));
            completions.push(request.complete(Err(IoError::DeviceGone)));
        }
        completions.len() - before
    }
}
