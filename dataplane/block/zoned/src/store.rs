//! State that reads share with the writer, and the path of a read.

use std::cell::{Cell, RefCell};
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use basalt_bdev::relay::{Job, Receiver};
use basalt_bdev::{IoError, Operation};

use crate::device::{Blocks, Shared};
use crate::format::BLOCK_BYTES;
use crate::map::Map;
use crate::medium::Medium;

const READERS_POLL_INTERVAL: Duration = Duration::from_micros(100);

pub(crate) struct Store {
    pub(crate) medium: Medium,
    pub(crate) shared: Arc<Shared>,
    pub(crate) map: RefCell<Map>,
    /// Addresses that the disk's cache may have dropped. They could read as zeroes, so reads of them fail.
    pub(crate) lost: RefCell<Range<usize>>,
    /// Refcount of each zone: blocks that are being read.
    readers: Vec<Cell<usize>>,
}

impl Store {
    pub(crate) fn new(medium: Medium, shared: Arc<Shared>, map: Map) -> Self {
        let readers = vec![Cell::new(0); medium.zones.len()];
        Self { medium, shared, map: map.into(), lost: RefCell::default(), readers }
    }

    pub(crate) async fn serve_reads(self: Rc<Self>, jobs: Receiver<Blocks>) {
        let (handle, mut sources) = (self.medium.handle.clone(), Vec::new());
        let read = async move |mut job: Job<Blocks>| {
            let result = self.read(&mut job, &mut sources).await;
            self.complete(job, result);
        };
        jobs.serve(handle, read).await;
    }

    pub(crate) fn complete(&self, job: Job<Blocks>, result: Result<(), IoError>) {
        self.shared.info.note(job.operation, result);
        job.complete(result);
    }

    /// Tells the operator that blocks were lost.
    pub(crate) fn report_losses(&self) {
        let (info, blocks) = (&self.shared.info, self.map.borrow().lost_blocks());
        info.note(Operation::Read, Err(IoError::Medium));
        tracing::error!(
            disk = info.name(),
            blocks,
            "blocks of the zoned disk are lost, and read as media errors until they are overwritten; \
             restore them from a replica or a backup, and replace the disk"
        );
    }

    /// Grace period of a zone that the map no longer points to. The driver's timeouts bound it.
    pub(crate) async fn wait_for_readers(&self, zone: usize) {
        while self.readers[zone].get() > 0 {
            self.medium.handle.sleep(READERS_POLL_INTERVAL).await;
        }
    }

    async fn read(&self, job: &mut Job<Blocks>, sources: &mut Vec<Option<usize>>) -> Result<(), IoError> {
        sources.clear();
        sources.extend(job.message.clone().map(|block| self.map.borrow().get(block)));
        if sources.contains(&Some(self.map.borrow().lost())) {
            return Err(IoError::Medium);
        }
        for (block, source) in job.data_mut().chunks_mut(BLOCK_BYTES).zip(&*sources) {
            if source.is_none() {
                block.fill(0);
            }
        }
        let counts =
            sources.iter().flatten().map(|&address| &self.readers[self.medium.layout.zone_of(address)]);
        counts.clone().for_each(|count| count.set(count.get() + 1));
        let result = self.medium.gather(sources, job.data_mut()).await;
        counts.for_each(|count| count.set(count.get() - 1));
        if sources.iter().flatten().any(|address| self.lost.borrow().contains(address)) {
            return Err(IoError::Medium);
        }
        result
    }
}
