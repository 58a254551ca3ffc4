//! Model of disks. Each channel has the whole speed of its disk, and a cache uses one for a slow disk.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use basalt_bdev::provider::{Channel, check};
use basalt_bdev::{BlockDevice, BlockSize, Completion, DeviceInfo, OpenError, Operation, Rejected, Request};
use basalt_clock::Instant;
use basalt_reactor::Handle;
use uuid::Uuid;

const BLOCK: usize = 4096;
pub(super) const BLOCK_BYTES: u64 = BLOCK as u64;
const FAST_LATENCY: Duration = Duration::from_micros(100);
const SLOW_LATENCY: Duration = Duration::from_millis(5);
const SLOW_BYTES_PER_US: u64 = 150;

/// Blocks that are not zero, by their address.
type Blocks = BTreeMap<u64, Vec<u8>>;

/// Disk without a write cache. By default it forgets its data, and takes no memory.
#[derive(Clone, Debug)]
pub(super) struct ModelDisk {
    info: Arc<DeviceInfo>,
    is_slow: bool,
    blocks: Option<Arc<Mutex<Blocks>>>,
}

impl ModelDisk {
    /// Disk that serves any number of requests at once.
    pub(super) fn fast(bytes: u64) -> Self {
        let info = DeviceInfo::new("model", Uuid::nil(), BlockSize::B4096, BlockSize::B4096.blocks_in(bytes));
        Self { info: Arc::new(info), is_slow: false, blocks: None }
    }

    /// Disk that serves one request at a time. A sequential one takes only the time of its transfer.
    pub(super) fn slow(bytes: u64) -> Self {
        Self { is_slow: true, ..Self::fast(bytes) }
    }

    pub(super) fn keeping_data(self) -> Self {
        Self { blocks: Some(Arc::default()), ..self }
    }

    fn transfer(&self, request: &mut Request) {
        let mut blocks = self.blocks.as_ref().map(|all| all.lock().unwrap_or_else(PoisonError::into_inner));
        let parts = request.payload.buffers_mut().iter_mut().flat_map(|buffer| buffer.chunks_mut(BLOCK));
        for (lba, part) in (request.lba.0..).zip(parts) {
            match (request.operation, &mut blocks) {
                (Operation::Read, Some(blocks)) if blocks.contains_key(&lba) => {
                    part.copy_from_slice(&blocks[&lba])
                }
                (Operation::Read, _) => part.fill(0),
                (Operation::Write { .. }, Some(blocks)) if *part == [0; BLOCK] => drop(blocks.remove(&lba)),
                (Operation::Write { .. }, Some(blocks)) => drop(blocks.insert(lba, part.to_vec())),
                _ => {}
            }
        }
    }
}

impl BlockDevice for ModelDisk {
    fn info(&self) -> &DeviceInfo {
        &self.info
    }

    fn open(&self, handle: &Handle) -> Result<Box<dyn Channel>, OpenError> {
        let (disk, handle) = (self.clone(), handle.clone());
        Ok(Box::new(ModelChannel { disk, handle, next_lba: 0, held: VecDeque::new() }))
    }
}

struct ModelChannel {
    disk: ModelDisk,
    handle: Handle,
    /// Address at which a request is sequential.
    next_lba: u64,
    /// Completions, in the order in which they are due.
    held: VecDeque<(Instant, Completion)>,
}

impl ModelChannel {
    fn due(&mut self, request: &Request) -> Instant {
        // The time of the turn's start would hide the cache's work within the disk's latency.
        let now = self.handle.precise_now();
        if !self.disk.is_slow {
            return now + FAST_LATENCY;
        }
        let start = self.held.back().map_or(now, |(due, _)| now.max(*due));
        if request.operation == Operation::Flush {
            return start;
        }
        let transfer = Duration::from_micros(request.blocks.0 * BLOCK_BYTES / SLOW_BYTES_PER_US);
        let expected = std::mem::replace(&mut self.next_lba, request.lba.0 + request.blocks.0);
        start + if request.lba.0 == expected { transfer } else { transfer.max(SLOW_LATENCY) }
    }
}

impl Channel for ModelChannel {
    fn submit(&mut self, mut request: Request) -> Result<(), Rejected> {
        let due = self.due(&request);
        let result = check(&self.disk.info, &request).map(|()| self.disk.transfer(&mut request));
        self.held.push_back((due, request.complete(result)));
        Ok(())
    }

    fn poll(&mut self, completions: &mut Vec<Completion>) -> usize {
        let count = self.held.iter().take_while(|(due, _)| *due <= self.handle.now()).count();
        completions.extend(self.held.drain(..count).map(|(_, completion)| completion));
        if let Some((due, _)) = self.held.front() {
            self.handle.wake_at(*due);
        }
        count
    }
}
