//! The writer: one task that runs writes, discards and flushes.
//!
//! Group commit: the requests that wait together share their records and their flush. None completes before
//! its record is on the disk, so the end of the process loses nothing.

use std::cmp::Reverse;
use std::ops::Range;
use std::rc::Rc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use basalt_bdev::relay::{Job, Receiver};
use basalt_bdev::{Condition, DeviceState, IoError, Operation};

use crate::collector::Collector;
use crate::device::Blocks;
use crate::format::BLOCK_BYTES;
use crate::log::{Log, Purpose, Record};
use crate::store::Store;

/// Requests of one group commit. Further ones wait for the next.
const GROUP_JOBS_MAX: usize = 256;
/// Time without changes after which the log is sealed. Also the interval of copying the disk's health.
const IDLE_TIME: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    /// Nothing was written since the opening.
    Untouched,
    Changed,
    /// All changes are durable, and a later record says so. Their damage cannot pass for a torn write.
    Sealed,
    /// Only reads work until the disk is opened again.
    Stopped(IoError),
}

pub(crate) struct Writer {
    store: Rc<Store>,
    log: Log,
    collector: Collector,
    state: State,
    /// Blocks that the current group writes, each with the index of its job. The latest job sorts first.
    writes: Vec<(usize, Reverse<usize>)>,
    /// Memory of the hosts' records.
    record: Record,
}

impl Writer {
    pub(crate) fn new(log: Log) -> Self {
        Self {
            store: Rc::clone(&log.store),
            log,
            collector: Collector::default(),
            state: State::Untouched,
            writes: Vec::new(),
            record: Record::new(Purpose::Host, Vec::new()),
        }
    }

    /// Serves until the device and all its channels are dropped.
    pub(crate) async fn run(mut self, mut jobs: Receiver<Blocks>) {
        let handle = self.store.medium.handle.clone();
        let mut group = Vec::with_capacity(GROUP_JOBS_MAX);
        let (mut timeout, mut health_due) = (IDLE_TIME, handle.now());
        loop {
            if handle.now() >= health_due {
                self.copy_health();
                health_due = handle.now() + IDLE_TIME;
            }
            match handle.timeout(std::mem::replace(&mut timeout, IDLE_TIME), jobs.receive()).await {
                Some(Some(first)) => {
                    group.push(first);
                    group.extend(std::iter::from_fn(|| jobs.try_receive()).take(GROUP_JOBS_MAX - 1));
                    self.serve(&mut group).await;
                }
                Some(None) => break,
                None => match self.use_idle_time().await {
                    Ok(true) => timeout = Duration::from_millis(1),
                    Ok(false) => {}
                    Err(error) => self.stop(error),
                },
            }
        }
        if let Err(error) = self.seal().await {
            self.stop(error);
        }
    }

    async fn serve(&mut self, group: &mut Vec<Job<Blocks>>) {
        if let Err(error) = self.change(group).await {
            self.stop(error);
        }
        group
            .extract_if(.., |job| !job.operation.forces())
            .for_each(|job| self.store.complete(job, self.status()));
        if !group.is_empty()
            && self.status().is_ok()
            && let Err(error) = self.log.flush().await
        {
            self.stop(error);
        }
        group.drain(..).for_each(|job| self.store.complete(job, self.status()));
    }

    async fn change(&mut self, group: &[Job<Blocks>]) -> Result<(), IoError> {
        self.status()?;
        self.writes.clear();
        for (index, job) in group.iter().enumerate() {
            match job.operation {
                Operation::Write { .. } => {
                    self.store.shared.host_bytes.fetch_add(job.data().len() as u64, Relaxed);
                    self.writes.extend(job.message.clone().map(|block| (block, Reverse(index))));
                }
                Operation::Unmap | Operation::WriteZeroes { .. } => {
                    self.writes.retain(|(block, _)| !job.message.contains(block));
                    self.discard(job.message.clone()).await?;
                }
                Operation::Flush => {}
                other => unreachable!("{other:?} is not sent to the writer"),
            }
        }
        self.writes.sort_unstable();
        self.writes.dedup_by_key(|(block, _)| *block);
        self.write(group).await
    }

    async fn begin_change(&mut self) -> Result<(), IoError> {
        if std::mem::replace(&mut self.state, State::Changed) == State::Untouched {
            self.log.prepare().await?;
        }
        Ok(())
    }

    async fn write(&mut self, group: &[Job<Blocks>]) -> Result<(), IoError> {
        let mut done = 0;
        while done < self.writes.len() {
            self.begin_change().await?;
            let left = &self.writes[done..];
            let slots = left.len().min(self.log.record_blocks_max()) + 1;
            self.collector.make_room(&mut self.log, slots).await?;
            let writes = &left[..left.len().min(self.log.record_blocks_max())];
            self.record.reuse(writes.iter().map(|&(block, _)| block), 0..0);
            for (target, &(block, Reverse(index))) in self.record.bytes.chunks_mut(BLOCK_BYTES).zip(writes) {
                let (blocks, data) = (&group[index].message, group[index].data());
                target.copy_from_slice(&data[(block - blocks.start) * BLOCK_BYTES..][..BLOCK_BYTES]);
            }
            self.log.append(&mut self.record).await?;
            done += writes.len();
        }
        Ok(())
    }

    async fn discard(&mut self, blocks: Range<usize>) -> Result<(), IoError> {
        let store = Rc::clone(&self.store);
        let mut start = blocks.start;
        while start < blocks.end {
            let key = store.map.borrow().discard_key(start);
            let discarded = start..blocks.end.min(store.map.borrow().region(key).end);
            start = discarded.end;
            if discarded.clone().any(|block| store.map.borrow().get(block).is_some()) {
                self.begin_change().await?;
                self.collector.make_room(&mut self.log, 2).await?;
                let record = &mut self.record;
                record.reuse([key], discarded);
                let is_discarded = |block| record.discarded.contains(&block);
                store.map.borrow().emit_bitmap(key, is_discarded, &mut record.bytes[..BLOCK_BYTES]);
                self.log.append(record).await?;
            } else {
                store.medium.handle.yield_now().await;
            }
        }
        Ok(())
    }

    async fn seal(&mut self) -> Result<(), IoError> {
        if self.state == State::Changed {
            self.collector.make_room(&mut self.log, 1).await?;
            self.log.flush().await?;
            self.log.append(&mut Record::new(Purpose::Host, Vec::new())).await?;
            self.log.flush().await?;
            self.state = State::Sealed;
        }
        Ok(())
    }

    /// Returns true if more work may be waiting.
    async fn use_idle_time(&mut self) -> Result<bool, IoError> {
        self.seal().await?;
        if self.state == State::Sealed && self.collector.shorten_recovery(&mut self.log).await? {
            self.state = State::Changed;
        }
        Ok(self.state == State::Changed)
    }

    fn status(&self) -> Result<(), IoError> {
        if let State::Stopped(error) = self.state { Err(error) } else { Ok(()) }
    }

    fn stop(&mut self, error: IoError) {
        if self.status().is_err() {
            return;
        }
        // Consumers must not retry, nor wait for space.
        let is_gone = matches!(error, IoError::DeviceGone | IoError::Shortened);
        self.state = State::Stopped(if is_gone { error } else { IoError::Medium });
        let info = &self.store.shared.info;
        tracing::error!(disk = info.name(), %error, "the zoned disk takes no more writes");
        let explanation = format!(
            "the zoned disk takes no more writes ({error}); restart the daemon, and replace the disk if this recurs"
        );
        info.set_condition(Condition::WritesLost(explanation.into()));
        self.copy_health();
    }

    fn copy_health(&self) {
        let (info, below) = (&self.store.shared.info, self.store.medium.device.info());
        info.note_temperature(below.temperature());
        if below.state() == DeviceState::Removed {
            info.set_removed();
        }
        if self.status().is_ok() || below.state() == DeviceState::Shortened {
            info.set_condition(below.condition());
        }
    }
}
