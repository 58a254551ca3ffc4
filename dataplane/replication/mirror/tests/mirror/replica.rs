//! In-memory replica with a write cache, faults and random delays, and its link.

use std::collections::{BTreeMap, BTreeSet};
use std::future::ready;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use basalt_bdev::{
    BlockCount, BlockDevice, BlockSize, Channel, Completion, DeviceInfo, IoError, OpenError, Operation,
    Rejected, Request,
};
use basalt_clock::Instant;
use basalt_ids::VolumeId;
use basalt_reactor::Handle;
use basalt_replica_wire::{
    Call, CallError, Digest, HandoverPart, Link, LocalFuture, MemberRecord, PageCheck, PageHash, Raised,
    Reply, ScrubCall, ScrubRecord, Session, Suspects,
};

pub(crate) const BLOCK: usize = 4096;
const QUEUE_DEPTH: usize = 8;

/// Mapped blocks, each filled with one byte.
pub(crate) type Blocks = BTreeMap<u64, u8>;

#[derive(Clone, Debug, Default)]
pub(crate) struct Replica(Arc<Mutex<State>>);

#[derive(Debug, Default)]
pub(crate) struct State {
    pub(crate) blocks: Blocks,
    pub(crate) durable: Blocks,
    pub(crate) snapshots: BTreeMap<VolumeId, Blocks>,
    pub(crate) record: Option<MemberRecord>,
    pub(crate) damaged: bool,
    pub(crate) intact: bool,
    pub(crate) restarted: bool,
    pub(crate) session: Option<Session>,
    pub(crate) leased: bool,
    pub(crate) fault: Option<Fault>,
    pub(crate) unreadable: BTreeSet<u64>,
    pub(crate) unverified: BTreeSet<u64>,
    /// Unverified blocks that have no stored checksum. The others fail theirs.
    pub(crate) without_checksum: BTreeSet<u64>,
    /// Blocks whose repair was announced while they were unreadable.
    pub(crate) announced: Vec<u64>,
    /// Offsets of announced writes.
    pub(crate) hints: Vec<u64>,
    pub(crate) has_checksums: bool,
    pub(crate) scrub: ScrubRecord,
    /// Calls about checksums that have arrived.
    pub(crate) scrub_calls: u64,
    /// Blocks that were written.
    pub(crate) written: u64,
    pub(crate) reads: u64,
    /// Extra time of a read.
    pub(crate) read_time: Duration,
    /// Channels that were opened.
    pub(crate) opened: u64,
    pub(crate) fences: u64,
    pub(crate) snapshots_taken: u64,
    /// True while the replica has not learnt of the requested snapshots.
    pub(crate) refuses_snapshots: bool,
    /// Questions for changes, and unmaps.
    pub(crate) questions: u64,
    pub(crate) unmaps: u64,
    pub(crate) flushes: u64,
    /// Stores that added a dirty mark.
    pub(crate) marks: u64,
    /// True if every block counts as mapped. `blocks` then leaves out those that were always zero.
    pub(crate) is_thick: bool,
    /// Blocks that were hashed.
    pub(crate) hashed: u64,
    pub(crate) handover: Vec<HandoverPart>,
    /// True if the calls fail that are only of help: handovers and hints.
    pub(crate) fails_hints: bool,
    pub(crate) fails_to_hash: bool,
    pub(crate) fails_to_verify: bool,
    pub(crate) is_read_only: bool,
    /// Block that reads as an extent block of ext4.
    pub(crate) extent_block: Option<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fault {
    /// Everything fails at once.
    Dead,
    /// Nothing is answered.
    Silent,
    /// Calls are answered, I/O and hashes are not.
    HungDisk,
    /// Requests that begin at this block are not answered.
    HungBlock(u64),
    /// Calls wait, I/O goes on.
    HungCalls,
    SlowSnapshots,
    SlowScrubs,
    FailingWrites,
    /// No further block can be mapped.
    Full,
}

impl Replica {
    pub(crate) fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().expect("no test has panicked")
    }
}

impl State {
    pub(crate) fn lose_power(&mut self) {
        (self.blocks, self.intact, self.session) = (self.durable.clone(), false, None);
    }

    /// Loses the cache by a failed flush, and restarts without having noted that.
    pub(crate) fn forget_failed_flush(&mut self) {
        (self.blocks, self.restarted, self.session) = (self.durable.clone(), true, None);
    }

    fn answer(&mut self, session: Session, call: Call) -> Result<Reply, CallError> {
        match (call, self.session) {
            _ if self.fault == Some(Fault::Dead) => return Err(CallError::Unreachable("dead".into())),
            (Call::HandOver(_) | Call::Inherit(_) | Call::Scrub(ScrubCall::Prepare(_)), _)
                if self.fails_hints =>
            {
                return Err(CallError::Failed("no memory".into()));
            }
            (Call::Scrub(ScrubCall::Verify(_) | ScrubCall::Digest(_)), _) if self.fails_to_verify => {
                return Err(CallError::Failed("no memory for the table".into()));
            }
            (Call::HandOver(part), _) => self.handover.push(part),
            (_, Some(last)) if last.epoch > session.epoch => return Err(CallError::Superseded(last.epoch)),
            (Call::RaiseEpoch, _) => {
                (self.session, self.fences) = (Some(session), self.fences + 1);
                let (record, damaged, intact) = (self.record.clone(), self.damaged, self.intact);
                return Ok(Reply::Raised(Raised {
                    record,
                    damaged,
                    intact,
                    size: u64::MAX,
                    restarted: self.restarted,
                }));
            }
            (_, last) if last != Some(session) => return Err(CallError::NoSession),
            (Call::Lease, _) => self.leased = true,
            (Call::Release, _) => self.leased = false,
            (Call::Pair(_), _) => return Err(CallError::NotReady),
            (Call::Inherit(index), _) => {
                return Ok(self
                    .handover
                    .get(usize::from(index))
                    .cloned()
                    .map_or(Reply::Done, Reply::Inherited));
            }
            (Call::Hashes(range), _) => {
                return self.hashes(range.start / BLOCK as u64..range.end / BLOCK as u64);
            }
            (Call::Scrub(_), _) if !self.has_checksums => return Err(CallError::NotReady),
            (Call::Scrub(call), _) => return Ok(self.scrub(call)),
            (Call::Store(_), _) if self.is_read_only => {}
            (Call::Store(record), _) => {
                let mut added = record.dirty.clone();
                self.record.iter().for_each(|former| added.subtract(&former.dirty));
                self.marks += u64::from(!added.is_empty());
                self.handover.clear();
                (self.record, self.damaged, self.intact, self.restarted) = (Some(record), false, true, false)
            }
            (Call::AnnounceSnapshot, _) => {}
            (Call::Snapshot(_), _) if self.refuses_snapshots => return Err(CallError::NotReady),
            (Call::Snapshot(id), _) => {
                self.snapshots_taken += 1;
                self.snapshots.insert(id, self.blocks.clone());
            }
            (Call::Changes { range, .. }, _) if self.is_thick => return Ok(Reply::Changes(vec![range])),
            (Call::Changes { since, range }, _) => {
                self.questions += 1;
                let base = since.map_or(Some(Blocks::new()), |id| self.snapshots.get(&id).cloned());
                let base = base.ok_or(CallError::NotReady)?;
                let all: BTreeSet<_> = base.keys().chain(self.blocks.keys()).collect();
                let changed = all.into_iter().filter(|lba| base.get(lba) != self.blocks.get(lba));
                let starts = changed.map(|lba| lba * BLOCK as u64).filter(|start| range.contains(start));
                return Ok(Reply::Changes(starts.map(|start| start..start + BLOCK as u64).collect()));
            }
        }
        Ok(Reply::Done)
    }

    /// Answers with the low seven bits of each block's byte as its checksum.
    fn scrub(&mut self, call: ScrubCall) -> Reply {
        let block = BLOCK as u64;
        let check = |lba| match self.blocks.get(&lba).copied().map(|byte| u32::from(byte % 128)) {
            byte if self.unreadable.contains(&lba) => PageCheck::Bad(byte),
            byte if self.unverified.contains(&lba) => PageCheck::Unverified(byte.unwrap_or(0)),
            byte => PageCheck::Verified(byte.unwrap_or(0)),
        };
        match call {
            ScrubCall::Suspects(from) => {
                let all = self.unreadable.union(&self.unverified).map(|lba| lba * block..(lba + 1) * block);
                return Reply::Suspects(Suspects {
                    ranges: all.filter(|range| range.start >= from).collect(),
                    next: u64::MAX,
                });
            }
            ScrubCall::Verify(range) => {
                return Reply::Checks((range.start / block..range.end / block).map(check).collect());
            }
            ScrubCall::Digest(range) => {
                let blocks = Vec::from_iter(range.start / block..range.end / block);
                let mut digest = Digest::from(Vec::from_iter(blocks.iter().copied().map(check)));
                let byte = |lba: &u64| self.blocks.get(lba).copied().unwrap_or(0);
                let hash = |part: &[u64]| PageHash::of(&Vec::from_iter(part.iter().map(byte)));
                digest.hashes = blocks.chunks(digest.part_pages()).map(hash).collect();
                return Reply::Digest(digest);
            }
            ScrubCall::Mismatches(range) => {
                let all = self.unverified.difference(&self.without_checksum).map(|lba| lba * block);
                return Reply::Changes(
                    all.filter(|at| range.contains(at)).map(|at| at..at + block).collect(),
                );
            }
            ScrubCall::Adopt { offset, checksums } => {
                let matching =
                    (offset / block..).zip(checksums).filter(|(lba, sum)| check(*lba).content() == *sum);
                let adopted: BTreeSet<_> = matching.map(|(lba, _)| lba).collect();
                self.unverified.retain(|lba| !adopted.contains(lba));
            }
            ScrubCall::Poison(range) => self.unreadable.extend(range.start / block..range.end / block),
            ScrubCall::Repair(range) => {
                self.announced.extend(self.unreadable.range(range.start / block..range.end / block))
            }
            ScrubCall::Prepare(offsets) => self.hints.extend(offsets),
            ScrubCall::Store(record) => self.scrub = record,
        }
        Reply::Done
    }

    fn hashes(&mut self, blocks: Range<u64>) -> Result<Reply, CallError> {
        if self.fails_to_hash || self.unreadable.range(blocks.clone()).next().is_some() {
            return Err(CallError::Failed("bad block".into()));
        }
        self.hashed += blocks.end - blocks.start;
        let hash = |lba| PageHash::of_pages(&[self.blocks.get(&lba).copied().unwrap_or(0); BLOCK]);
        Ok(Reply::Hashes(blocks.flat_map(hash).collect()))
    }

    fn execute(&mut self, session: Session, request: &mut Request) -> Result<(), IoError> {
        let range = request.lba.0..request.lba.0 + request.blocks.0;
        match request.operation {
            _ if self.fault == Some(Fault::Dead) => return Err(IoError::DeviceGone),
            _ if self.session != Some(session) => return Err(IoError::Fenced),
            Operation::Read if self.unreadable.range(range.clone()).next().is_some() => {
                return Err(IoError::Medium);
            }
            Operation::Read => {
                self.reads += 1;
                let parts = request.payload.buffers_mut().iter_mut().flat_map(|part| part.chunks_mut(BLOCK));
                for (lba, block) in range.zip(parts) {
                    block.fill(self.blocks.get(&lba).copied().unwrap_or(0));
                    if self.extent_block == Some(lba) {
                        block[..2].copy_from_slice(&0xf30a_u16.to_le_bytes());
                    }
                }
            }
            _ if self.fault == Some(Fault::FailingWrites) => return Err(IoError::Medium),
            Operation::Write { fua } => {
                for (lba, block) in range.zip(request.payload.to_vec().chunks(BLOCK)) {
                    if self.fault == Some(Fault::Full) && !self.blocks.contains_key(&lba) {
                        return Err(IoError::CapacityExceeded);
                    }
                    self.unreadable.remove(&lba);
                    self.unverified.remove(&lba);
                    self.written += 1;
                    if self.is_thick && block[0] == 0 && !self.blocks.contains_key(&lba) {
                        continue;
                    }
                    self.blocks.insert(lba, block[0]);
                    self.durable.extend(fua.then_some((lba, block[0])));
                }
            }
            Operation::Flush => (self.durable, self.flushes) = (self.blocks.clone(), self.flushes + 1),
            Operation::Unmap | Operation::WriteZeroes { .. } => {
                self.unmaps += 1;
                self.blocks.retain(|lba, _| !range.contains(lba));
                self.durable.retain(|lba, _| !(request.operation.forces() && range.contains(lba)));
            }
            Operation::Compare | Operation::CompareAndWrite { .. } => return Err(IoError::Unsupported),
        }
        Ok(())
    }
}

fn delay(handle: &Handle) -> Duration {
    Duration::from_micros(100 * (1 + handle.random_u64() % 4))
}

#[derive(Clone)]
pub(crate) struct MemoryLink {
    pub(crate) handle: Handle,
    pub(crate) replica: Replica,
    pub(crate) session: Session,
    /// Device to use in place of the replica's blocks.
    pub(crate) device: Option<Arc<dyn BlockDevice>>,
}

impl Link for MemoryLink {
    fn call(&self, call: Call) -> LocalFuture<Result<Reply, CallError>> {
        let Self { handle, replica, session, .. } = self.clone();
        Box::pin(async move {
            handle.sleep(delay(&handle)).await;
            replica.state().scrub_calls += u64::from(matches!(call, Call::Scrub(_)));
            let waits = || match replica.state().fault {
                Some(Fault::SlowSnapshots) => matches!(call, Call::Snapshot(_)),
                Some(Fault::SlowScrubs) => matches!(call, Call::Scrub(_)),
                Some(Fault::HungDisk) => matches!(call, Call::Hashes(_)),
                fault => matches!(fault, Some(Fault::Silent | Fault::HungCalls)),
            };
            while waits() {
                handle.sleep(Duration::from_millis(100)).await;
            }
            replica.state().answer(session, call)
        })
    }

    fn device(&self) -> LocalFuture<Result<Arc<dyn BlockDevice>, CallError>> {
        let info = DeviceInfo::new("replica", uuid::Uuid::nil(), BlockSize::B4096, BlockCount(u64::MAX));
        info.set_read_only(self.replica.state().is_read_only);
        let own = Arc::new(Device { info, replica: self.replica.clone(), session: self.session });
        Box::pin(ready(Ok(self.device.clone().unwrap_or(own))))
    }

    fn close(&self) {}
}

#[derive(Debug)]
struct Device {
    info: DeviceInfo,
    replica: Replica,
    session: Session,
}

impl BlockDevice for Device {
    fn info(&self) -> &DeviceInfo {
        &self.info
    }

    fn open(&self, handle: &Handle) -> Result<Box<dyn Channel>, OpenError> {
        self.replica.state().opened += 1;
        let (handle, replica) = (handle.clone(), self.replica.clone());
        Ok(Box::new(DeviceChannel { handle, replica, session: self.session, queue: Vec::new() }))
    }
}

struct DeviceChannel {
    handle: Handle,
    replica: Replica,
    session: Session,
    queue: Vec<(Instant, Request)>,
}

impl Channel for DeviceChannel {
    fn submit(&mut self, request: Request) -> Result<(), Rejected> {
        if self.queue.len() == QUEUE_DEPTH {
            return Err(Rejected(request));
        }
        let extra = self.replica.state().read_time * u32::from(request.operation == Operation::Read);
        let due = self.handle.now() + delay(&self.handle) + extra;
        self.handle.wake_at(due);
        self.queue.push((due, request));
        Ok(())
    }

    fn poll(&mut self, completions: &mut Vec<Completion>) -> usize {
        let (mut state, before) = (self.replica.state(), completions.len());
        let fault = state.fault;
        let hangs = |lba| [Fault::Silent, Fault::HungDisk, Fault::HungBlock(lba)].map(Some).contains(&fault);
        for (_, mut request) in
            self.queue.extract_if(.., |(due, request)| !hangs(request.lba.0) && *due <= self.handle.now())
        {
            let result = state.execute(self.session, &mut request);
            completions.push(request.complete(result));
        }
        completions.len() - before
    }
}
