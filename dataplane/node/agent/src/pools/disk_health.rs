//! Health of the disks of open pools.
//!
//! The fault counters of each disk are polled once a second, separately for reads and writes. A failure makes
//! the disk suspected. It is faulted after three polls with failures and no success in between. Once requests
//! succeed again and no more fail, it goes back to suspected and then to healthy. A condition that the
//! provider reports, such as a removed disk, overrides the counters.
//!
//! Each disk gets a read now and then, so that an idle one has counters too.
//!
//! A disk is also suspected while many of its blocks fail their checksums.

use std::cell::Cell;
use std::collections::VecDeque;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use basalt_bdev::{
    AsyncChannel, BlockDevice, Condition, DeviceFaults, DeviceState, FaultCounts, IoError, Lba, OpenError,
    Operation,
};
use basalt_clock::{Instant, mark};
use basalt_desired::{DiskHealth, DiskReport, NvmeReport, Problem, Reason};
use basalt_dma::Buffer;
use basalt_ids::PoolId;
use basalt_lvol::layout::SLOT_OFFSETS;
use basalt_lvol::{DiskContent, PoolDisk, examine};
use basalt_reactor::{DiskError, Handle};

use crate::backoff::Backoff;
use crate::ports::{DiskBinding, DiskOpener};

/// Interval at which disks are polled.
pub(super) const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Interval of the probes of a disk on which nothing succeeds.
pub(super) const PROBE_INTERVAL: Duration = Duration::from_secs(3);
/// Least time between two heartbeats of a disk that answers them.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(10);
/// Longest pause between two searches for a disk that is gone.
const SEARCH_PAUSE_MAX: Duration = Duration::from_secs(12);
/// Polls with failed requests, and no success in between, that make a disk faulted.
const FAILING_POLLS: u32 = 3;
/// Time without failures after which a faulted disk that works again is only suspected.
const WORKS_AGAIN: Duration = Duration::from_secs(5);
/// Time without failures after which a disk that works again is healthy.
const HEALTHY_AGAIN: Duration = Duration::from_secs(30);
/// Blocks with wrong checksums within [`ROT_WINDOW`] that make a disk suspected.
const ROT_BLOCKS: usize = 64;
/// Time for which such a block counts. A suspected disk is healthy again once none does.
const ROT_WINDOW: Duration = Duration::from_secs(24 * 3600);

/// Health of one direction of a disk's requests, from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Default)]
enum DirectionHealth {
    #[default]
    Healthy,
    Suspected,
    Faulted,
}

/// History of one direction of a disk's requests.
#[derive(Debug, Default)]
struct Trend {
    seen: FaultCounts,
    verdict: DirectionHealth,
    /// Polls with failures since the last success.
    failing_polls: u32,
    /// Time of the last poll with a failure.
    failed_at: Option<Instant>,
    /// True if a request succeeded after the last failure.
    works: bool,
}

impl Trend {
    fn poll(&mut self, now: Instant, counts: FaultCounts) {
        let failed = counts.failed > self.seen.failed;
        let succeeded = counts.succeeded > self.seen.succeeded;
        self.seen = counts;
        if succeeded {
            self.failing_polls = 0;
            self.works = true;
        }
        if failed {
            self.failing_polls += 1;
            self.failed_at = Some(now);
            self.works = false;
            let certain = matches!(counts.last, Some(IoError::ReadOnly | IoError::DeviceGone));
            let persistent = certain || self.failing_polls >= FAILING_POLLS;
            self.verdict = self.verdict.max(if persistent {
                DirectionHealth::Faulted
            } else {
                DirectionHealth::Suspected
            });
            return;
        }
        let Some(failed_at) = self.failed_at else { return };
        let quiet = now - failed_at;
        if self.works && quiet >= HEALTHY_AGAIN {
            self.verdict = DirectionHealth::Healthy;
        } else if self.works && quiet >= WORKS_AGAIN {
            self.verdict = self.verdict.min(DirectionHealth::Suspected);
        }
    }
}

/// Sliding window over the blocks of a disk that have failed their checksums.
#[derive(Debug, Default)]
struct Rot {
    seen: u64,
    /// Times of the latest ones, the newest first.
    recent: VecDeque<Instant>,
    is_suspected: bool,
}

impl Rot {
    fn poll(&mut self, now: Instant, mismatches: u64) {
        (self.seen..mismatches).take(ROT_BLOCKS).for_each(|_| self.recent.push_front(now));
        self.seen = mismatches;
        self.recent.truncate(ROT_BLOCKS);
        self.recent.retain(|at| now.since(*at) < ROT_WINDOW);
        self.is_suspected = self.recent.len() >= if self.is_suspected { 1 } else { ROT_BLOCKS };
    }
}

/// State of the search for a successor of a device that is gone.
#[derive(Clone, Copy, Debug, Default)]
struct Search {
    attempts: u32,
    /// Earliest start of the next attempt; never while one runs.
    due: Option<Instant>,
    has_found: bool,
}

/// Health tracker of one disk of an open pool.
#[derive(Debug)]
pub(super) struct DiskWatch {
    path: String,
    device: Arc<dyn BlockDevice>,
    reads: Trend,
    writes: Trend,
    /// Condition of the medium at the last poll.
    condition: Condition,
    /// Blocks that have failed their checksums since the pool was opened, for the next poll.
    pub(super) mismatches: u64,
    /// True if the pool goes on without the disk, for the next poll.
    pub(super) is_suspended: bool,
    /// True if that has stopped a volume which only this pool has.
    pub(super) has_undone_writes: bool,
    rot: Rot,
    search: Rc<Cell<Search>>,
    /// Earliest start of the next heartbeat; never while one runs.
    heartbeat_due: Rc<Cell<Option<Instant>>>,
}

impl DiskWatch {
    /// Starts with a healthy disk, whatever failed on it before.
    pub(super) fn new(path: String, device: Arc<dyn BlockDevice>) -> Self {
        let DeviceFaults { reads, writes } = device.info().faults();
        let trend = |seen| Trend { seen, ..Trend::default() };
        let condition = device.info().condition();
        Self {
            path,
            device,
            reads: trend(reads),
            writes: trend(writes),
            condition,
            mismatches: 0,
            is_suspended: false,
            has_undone_writes: false,
            rot: Rot::default(),
            search: Rc::default(),
            heartbeat_due: Rc::default(),
        }
    }

    /// The disk's path.
    pub(super) fn path(&self) -> &str {
        &self.path
    }

    /// Reads and writes that the disk has completed.
    pub(super) fn requests(&self) -> u64 {
        let stats = self.device.device_stats();
        stats.reads.requests + stats.writes.requests
    }

    /// Bytes of the disk.
    pub(super) fn capacity(&self) -> u64 {
        self.device.info().bytes()
    }

    /// Returns the disk if nothing succeeds on it any more. Hosts have no path to it then, so only a probe
    /// can find out that it works.
    pub(super) fn to_probe(&self) -> Option<Arc<dyn BlockDevice>> {
        let faulted = self.reads.verdict.max(self.writes.verdict) == DirectionHealth::Faulted;
        ((faulted || self.is_suspended) && !self.is_unusable()).then(|| Arc::clone(&self.device))
    }

    /// True if a suspended disk has worked for long enough to be taken back.
    pub(super) fn has_recovered(&self) -> bool {
        self.is_suspended
            && self.reads.verdict.max(self.writes.verdict) == DirectionHealth::Healthy
            && !self.is_unusable()
    }

    /// Returns a heartbeat if one is due: a read that shows whether the disk still works.
    pub(super) fn heartbeat(&self, handle: &Handle) -> Option<impl Future<Output = ()> + use<>> {
        let due = self.heartbeat_due.get().unwrap_or(handle.now() + HEARTBEAT_INTERVAL);
        let is_due = due <= handle.now() && !self.is_unusable() && self.to_probe().is_none();
        self.heartbeat_due.set(Some(if is_due { Instant::FAR_FUTURE } else { due }));
        is_due.then(|| {
            let (handle, device, due) =
                (handle.clone(), Arc::clone(&self.device), Rc::clone(&self.heartbeat_due));
            async move {
                let pause =
                    if can_read(&handle, &*device).await { HEARTBEAT_INTERVAL } else { Duration::ZERO };
                due.set(Some(handle.now() + pause));
            }
        })
    }

    /// Returns a search for the disk, if the kernel says that it is gone. A disk that is plugged in again is
    /// a new device at the same path, and the open one fails for ever.
    pub(super) fn search(
        &self,
        handle: &Handle,
        opener: &dyn DiskOpener,
        binding: &DiskBinding,
        pool: PoolId,
    ) -> Option<impl Future<Output = ()> + use<>> {
        let is_gone = |trend: &Trend| trend.seen.last == Some(IoError::DeviceGone) && !trend.works;
        if self.is_removed() || !(is_gone(&self.reads) || is_gone(&self.writes)) {
            self.search.take();
            return None;
        }
        let last = self.search.get();
        if last.due > Some(handle.now()) {
            return None;
        }
        self.search.set(Search { due: Some(Instant::FAR_FUTURE), ..last });
        let (opening, name) = (opener.open_as(&self.path, binding), self.path.clone());
        let (handle, old, search) = (handle.clone(), Arc::downgrade(&self.device), Rc::clone(&self.search));
        Some(async move {
            let found = match opening.await.ok().filter(|new| !old.ptr_eq(&Arc::downgrade(new))) {
                Some(device) => examine(&handle, &PoolDisk { name, device }).await.ok(),
                None => None,
            };
            let has_found = matches!(found, Some(DiskContent::Pool(found)) if found.pool == pool);
            let attempts = last.attempts.saturating_add(1);
            let due = Backoff { handle, min: POLL_INTERVAL, max: SEARCH_PAUSE_MAX }.retry_at(attempts);
            search.set(Search { attempts, due: Some(due), has_found });
        })
    }

    /// True if the path leads to a disk of the pool again, which is another device.
    pub(super) fn has_returned(&self) -> bool {
        self.search.get().has_found
    }

    /// True if a flush of the disk has failed.
    pub(super) fn has_lost_writes(&self) -> bool {
        matches!(self.condition, Condition::WritesLost(_))
    }

    /// Reads the fault counters, and logs a change of the health.
    pub(super) fn poll(&mut self, now: Instant) {
        let before = self.health();
        let DeviceFaults { reads, writes } = self.device.info().faults();
        self.reads.poll(now, reads);
        self.writes.poll(now, writes);
        self.rot.poll(now, self.mismatches);
        self.condition = self.device.info().condition();
        let after = self.health();
        if before == after {
            return;
        }
        match &after.1 {
            Some(problem) => {
                mark!("agent-disk-failing");
                tracing::warn!(disk = self.path, health = ?after.0, "{}", problem.message);
            }
            None => {
                self.device.info().trust();
                tracing::info!(disk = self.path, "the disk is healthy again");
            }
        }
    }

    /// True if the disk can still be read, even if writes fail.
    pub(super) fn is_readable(&self) -> bool {
        self.reads.verdict != DirectionHealth::Faulted
            && self.writes.seen.last != Some(IoError::DeviceGone)
            && !self.is_suspended
            && !self.is_unusable()
    }

    /// True if the disk must be reopened before it can be used, whatever succeeds on it.
    fn is_unusable(&self) -> bool {
        self.is_removed() || matches!(self.condition, Condition::Shortened(_) | Condition::WritesLost(_))
    }

    /// True if the device has ended. The disk may come back as another one.
    pub(super) fn is_removed(&self) -> bool {
        self.device.info().state() == DeviceState::Removed
    }

    /// True if the disk is not at its path any more. It still serves for as long as the process runs.
    pub(super) fn is_displaced(&self) -> bool {
        matches!(self.condition, Condition::Displaced(_))
    }

    /// Health of the disk, and the problem that it comes from.
    pub(super) fn health(&self) -> (DiskHealth, Option<Problem>) {
        let path = &self.path;
        let lasting = |health, reason, explanation: &str| {
            (health, Some(Problem::new(reason, format!("{path}: {explanation}"))))
        };
        if self.has_undone_writes {
            let explanation = "the disk has failed with writes that hosts had not flushed, so their \
                               volumes are stopped: replace it, or if it works, restart the daemon and \
                               check their file systems";
            return lasting(DiskHealth::Faulted, Reason::DiskErrors, explanation);
        }
        if self.is_removed() {
            let explanation =
                "the disk was removed or has stopped responding; the pool takes it back when it returns";
            return lasting(DiskHealth::Offline, Reason::DiskMissing, explanation);
        }
        match &self.condition {
            Condition::Shortened(explanation) => {
                return lasting(DiskHealth::Faulted, Reason::DiskTooSmall, explanation);
            }
            Condition::WritesLost(explanation) => {
                return lasting(DiskHealth::Faulted, Reason::DiskErrors, explanation);
            }
            Condition::Sound | Condition::Displaced(_) => {}
        }
        let (what, trend) = if self.reads.verdict > self.writes.verdict {
            ("reads", &self.reads)
        } else {
            ("writes", &self.writes)
        };
        let cause = trend.seen.last.map(|error| error.to_string()).unwrap_or_default();
        let is_full = trend.seen.last == Some(IoError::CapacityExceeded);
        let reason = if is_full { Reason::DiskFull } else { Reason::DiskErrors };
        let problem = |message| Some(Problem::new(reason, message));
        if let Condition::Displaced(explanation) = &self.condition
            && trend.verdict != DirectionHealth::Faulted
        {
            return lasting(DiskHealth::Suspected, Reason::DiskMissing, explanation);
        }
        match trend.verdict {
            DirectionHealth::Healthy | DirectionHealth::Suspected if self.is_suspended => {
                let explanation = "the disk has failed, and the pool goes on without it until it has worked for \
                                   half a minute: check the disk and the node's kernel log";
                lasting(DiskHealth::Faulted, Reason::DiskErrors, explanation)
            }
            DirectionHealth::Healthy | DirectionHealth::Suspected if self.rot.is_suspected => {
                let explanation = "the disk keeps returning data that fails its checksums: replace it";
                lasting(DiskHealth::Suspected, Reason::DiskCorrupts, explanation)
            }
            DirectionHealth::Healthy => (DiskHealth::Online, None),
            DirectionHealth::Suspected => {
                let message = format!(
                    "{what} of {path} have failed ({cause}): check the disk and the node's kernel log, and \
                     replace the disk if the errors continue"
                );
                (DiskHealth::Suspected, problem(message))
            }
            DirectionHealth::Faulted => {
                let message = format!(
                    "{what} of {path} fail ({cause}), and hosts get errors: check the disk and the \
                     node's kernel log; it is healthy again once its {what} succeed"
                );
                (DiskHealth::Faulted, problem(message))
            }
        }
    }
}

/// Adds an NVMe disk's identity and health log to its report.
pub(super) fn add_nvme(report: &mut DiskReport, nvme: Option<NvmeReport>) {
    let warnings = nvme.as_ref().and_then(|nvme| nvme.health).unwrap_or_default().warnings();
    if report.problem.is_none() && !warnings.is_empty() {
        let message = format!(
            "{} warns of {}: cool the disk if it is too hot, else move the pool's volumes away and replace it",
            report.path,
            warnings.join(", ")
        );
        (report.health, report.problem) =
            (DiskHealth::Suspected, Some(Problem::new(Reason::DiskWarning, message)));
    }
    report.nvme = nvme;
}

/// Offset of a probe in bytes. The disk format keeps zeroes there (docs/internals/disk-format.md, "A disk").
const PROBE_OFFSET: u64 = 256 << 10;
/// Bytes of a probe.
const PROBE_BYTES: usize = 4096;

/// Reads and writes one probe on a disk of a pool, where no data is kept. The device's counters have the
/// outcome.
pub(super) async fn probe(handle: &Handle, device: Arc<dyn BlockDevice>) {
    let Ok(channel) = device.open(handle) else { return };
    let channel = AsyncChannel::new(handle, channel);
    let block = device.info().block_size();
    let (at, count) = (Lba(block.blocks_in(PROBE_OFFSET).0), block.blocks_in(PROBE_BYTES as u64));
    // Failures are counted where successes are.
    drop(channel.read(at, count, Buffer::zeroed(PROBE_BYTES)).await);
    drop(channel.write(at, count, Buffer::zeroed(PROBE_BYTES), false).await);
}

/// Reads the first superblock, which even a zoned disk has to fetch. After a failure it reads the end of the
/// disk, so that one bad sector does not make a disk faulted.
async fn can_read(handle: &Handle, device: &dyn BlockDevice) -> bool {
    let opened = device.open(handle);
    if let Err(OpenError::Disk(DiskError::Gone | DiskError::NotFound)) = opened {
        // A disk that cannot be opened takes no request, so the device counts no failure.
        device.info().note(Operation::Read, Err(IoError::DeviceGone));
    }
    let Ok(channel) = opened else { return false };
    let (channel, block) = (AsyncChannel::new(handle, channel), device.info().block_size());
    let bytes = PROBE_BYTES as u64;
    let read = |offset| {
        channel.read(Lba(block.blocks_in(offset).0), block.blocks_in(bytes), Buffer::zeroed(PROBE_BYTES))
    };
    read(SLOT_OFFSETS[0]).await.is_ok()
        || read((device.info().bytes() / bytes).saturating_sub(1) * bytes).await.is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Verdicts of one poll per second, from the failures and successes of each second.
    fn verdicts(error: IoError, seconds: &[(u64, u64)]) -> Vec<DirectionHealth> {
        let mut trend = Trend::default();
        let (mut counts, mut now) =
            (FaultCounts { last: Some(error), ..FaultCounts::default() }, Instant::ORIGIN);
        let mut poll = |&(failed, succeeded): &(u64, u64)| {
            now += POLL_INTERVAL;
            counts.failed += failed;
            counts.succeeded += succeeded;
            trend.poll(now, counts);
            trend.verdict
        };
        seconds.iter().map(&mut poll).collect()
    }

    #[test]
    fn a_disk_is_suspected_at_once_and_faulted_when_nothing_succeeds_any_more() {
        use DirectionHealth::{Faulted, Healthy, Suspected};
        assert_eq!(
            verdicts(IoError::Medium, &[(0, 0), (5, 0), (0, 0), (1, 0), (1, 0)]),
            [Healthy, Suspected, Suspected, Suspected, Faulted]
        );
        assert_eq!(verdicts(IoError::Medium, &[(1, 9); 20]), [Suspected; 20], "some requests succeed");
        assert_eq!(verdicts(IoError::ReadOnly, &[(1, 0)]), [Faulted], "there is no doubt");
    }

    #[test]
    fn a_disk_is_healthy_again_after_a_while_of_success() {
        use DirectionHealth::{Faulted, Healthy, Suspected};
        let mut seconds = vec![(1, 0); 3];
        seconds.extend([(0, 0); 100]);
        assert_eq!(verdicts(IoError::Medium, &seconds)[102], Faulted, "silence proves nothing");
        seconds.push((0, 1));
        let after = verdicts(IoError::Medium, &seconds);
        assert_eq!(after[103], Healthy);
        let mut seconds = vec![(1, 0); 3];
        seconds.extend([(0, 1); 30]);
        let after = verdicts(IoError::Medium, &seconds);
        assert_eq!((after[3], after[7], after[31], after[32]), (Faulted, Suspected, Suspected, Healthy));
    }

    #[test]
    fn only_frequent_rot_is_suspected_and_then_for_a_day() {
        let mut rot = Rot::default();
        for (hour, mismatches, is_suspected) in [
            (0, 63, false),
            (24, 70, false),
            (30, 127, true),
            (53, 128, true),
            (76, 128, true),
            (77, 128, false),
        ] {
            rot.poll(Instant::ORIGIN + Duration::from_secs(hour * 3600), mismatches);
            assert_eq!(rot.is_suspected, is_suspected, "hour {hour}");
        }
    }
}
