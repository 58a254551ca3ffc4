//! Device of one session: a logical volume in the block size that hosts see, with the same capabilities on
//! every pool.
//!
//! A request that covers whole blocks of the pool is passed on with its range converted. Others go through
//! [`crate::partial_blocks`]. Placement keeps a volume off pools with smaller blocks, where a power failure
//! could tear one of the volume's blocks.

use std::rc::Rc;
use std::sync::Arc;

use basalt_bdev::provider::{DEFAULT_QUEUE_DEPTH, check};
use basalt_bdev::{
    BlockCount, BlockDevice, BlockSize, Capabilities, Channel, Completion, DeviceInfo, DeviceState, Lba,
    OpenError, Operation, Rejected, Request,
};
use basalt_lvol::VolumeAtEpoch;
use basalt_reactor::Handle;

use crate::partial_blocks::PartialBlocks;

/// Device of one session. The volume below is fenced with the session, also for channels that open later.
#[derive(Clone, Debug)]
pub(crate) struct SessionDevice {
    volume: Arc<dyn BlockDevice>,
    info: Arc<DeviceInfo>,
    /// True if the session may only read, whatever the volume allows.
    pub(crate) reads_only: bool,
    /// Source of verifiers that are fenced with the session; `None` for a snapshot.
    pub(crate) fenced: Option<Arc<VolumeAtEpoch>>,
}

impl SessionDevice {
    pub(crate) fn new(volume: Arc<dyn BlockDevice>, block: BlockSize) -> Self {
        let below = volume.info();
        let blocks = |count| block.blocks_in(below.block_size().bytes_of(count)).max(BlockCount(1));
        // A write that is not aligned to the pool's blocks is several writes there.
        let atomic = if block < below.block_size() { BlockCount(1) } else { blocks(below.atomic_write()) };
        let clears = Capabilities::UNMAP | Capabilities::UNMAP_ZEROES | Capabilities::WRITE_ZEROES;
        let lends = below.capabilities().contains(Capabilities::LEND) && block >= below.block_size();
        let info = DeviceInfo::new(below.name(), below.uuid(), block, blocks(below.blocks()))
            .with_volatile_write_cache(below.volatile_write_cache())
            .with_atomic_write(atomic)
            .with_optimal_io(blocks(below.optimal_io()))
            .with_max_transfer(blocks(below.max_transfer()))
            .with_capabilities(if lends { clears | Capabilities::LEND } else { clears });
        Self { volume, info: Arc::new(info), reads_only: false, fenced: None }
    }
}

impl BlockDevice for SessionDevice {
    /// Returns the properties, updated to the volume's current size and state. Every request calls this, so
    /// it writes to the shared fields only after a change.
    fn info(&self) -> &DeviceInfo {
        let (below, info) = (self.volume.info(), &*self.info);
        while info.bytes() != below.bytes() {
            info.set_blocks(info.block_size().blocks_in(below.bytes()));
        }
        let read_only = self.reads_only || below.read_only();
        if info.read_only() != read_only {
            info.set_read_only(read_only);
        }
        if below.state() == DeviceState::Removed {
            info.set_removed();
        }
        info
    }

    fn open(&self, handle: &Handle) -> Result<Box<dyn Channel>, OpenError> {
        let below = self.volume.info();
        let partial = match self.info.block_size() < below.block_size() {
            true => Some(PartialBlocks::open(handle, &*self.volume, self.fenced.clone())?),
            false => None,
        };
        Ok(Box::new(SessionChannel {
            device: self.clone(),
            volume: self.volume.open(handle)?,
            pool_block: below.block_size(),
            unmap_zeroes: below.capabilities().contains(Capabilities::UNMAP_ZEROES),
            partial,
            refused: Vec::new(),
        }))
    }
}

struct SessionChannel {
    device: SessionDevice,
    volume: Box<dyn Channel>,
    pool_block: BlockSize,
    /// True if unmapped blocks of the volume read as zeroes.
    unmap_zeroes: bool,
    /// Read-modify-write path, present if the pool's blocks are larger than the volume's.
    partial: Option<Rc<PartialBlocks>>,
    /// Completions of invalid requests. At most [`DEFAULT_QUEUE_DEPTH`].
    refused: Vec<Completion>,
}

impl Channel for SessionChannel {
    fn submit(&mut self, mut request: Request) -> Result<(), Rejected> {
        let info = self.device.info();
        if let Err(error) = check(info, &request) {
            if self.refused.len() >= DEFAULT_QUEUE_DEPTH {
                return Err(Rejected(request));
            }
            self.refused.push(request.complete(Err(error)));
            return Ok(());
        }
        let Request { operation, lba, blocks, .. } = request;
        if operation == Operation::Unmap && !self.unmap_zeroes {
            // Replicas stay equal only if they all read zeroes afterwards.
            request.operation = Operation::WriteZeroes { unmap: true, fua: false };
        }
        let (offset, bytes) = (info.block_size().offset_of(lba), info.block_size().bytes_of(blocks));
        let submitted = match &self.partial {
            Some(partial)
                if operation != Operation::Flush
                    && !(offset | bytes).is_multiple_of(self.pool_block.bytes().into()) =>
            {
                partial.start(request, offset..offset + bytes)
            }
            _ => {
                request.lba = Lba(self.pool_block.blocks_in(offset).0);
                request.blocks = self.pool_block.blocks_in(bytes);
                self.volume.submit(request)
            }
        };
        submitted.map_err(|Rejected(request)| Rejected(Request { operation, lba, blocks, ..request }))
    }

    fn poll(&mut self, completions: &mut Vec<Completion>) -> usize {
        let before = completions.len();
        self.volume.poll(completions);
        completions.append(&mut self.refused);
        if let Some(partial) = &self.partial {
            partial.take_done(completions);
        }
        completions.len() - before
    }

    fn abort(&mut self, tag: u64) {
        self.volume.abort(tag);
    }
}
