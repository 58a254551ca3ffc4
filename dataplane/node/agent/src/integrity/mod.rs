//! Checksums of data and their scrubs (docs/internals/checksums.md).
//!
//! Each local copy of a volume or snapshot whose policy asks for checksums has up to two tasks. One enables
//! the checksums, and then counts the copy's bad and unverified blocks for the report (`census`). The other
//! settles suspect blocks and runs full scrubs (`scrub`), through the mirror or on the local copy (`source`).
//! A snapshot leaves the blocks that it shares to a newer copy (`lineage`).
//! A replica whose mirror runs on another node has no such task. Backups and restores have their snapshot
//! repaired first (`copies`). An idle snapshot has no task: a pass starts one when there is work.
//!
//! No job waits for these tasks. They are aborted when the copy leaves the desired state, its pool closes or
//! the agent stops. A new result of a census marks its entry for the reconciler's next pass.

mod census;
mod copies;
mod lineage;
mod scrub;
mod source;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use basalt_bdev::{BlockDevice, DeviceState};
use basalt_clock::Instant;
use basalt_desired::{DesiredVolume, IntegrityReport, Problem, VolumeReport};
use basalt_ids::{Epoch, VolumeId};
use basalt_lvol::{LogicalVolume, PoolClient, VolumeStatus};
use basalt_mirror::{RebuildLimiter, Scrubber, Slots};
use basalt_reactor::Task;
use basalt_replica_wire::ScrubRecord;

pub(crate) use self::copies::mismatched_pages;
use self::lineage::{Lineages, Place};
use crate::config::{AgentConfig, DataScrubSettings};
use crate::notify::Notify;
use crate::replication::{Dependencies, ReplicaSpec, Replication};
use crate::scope::Scope;

/// Copies that get their checksums at a time; further ones wait.
const ENABLING_MAX: usize = 1;
/// Copies that are counted at a time; further ones wait.
const COUNTING_MAX: usize = 8;
/// Copies that are settled at a time; further ones wait.
const SETTLING_MAX: usize = 4;
/// Scrub records that are stored at a time; further ones wait. Each checkpoint captures the whole pool, so
/// many records must share one.
const STORING_MAX: usize = 256;
/// Full scrubs that run at a time; further ones wait.
const SCRUBBING_MAX: usize = 1;
/// Least time between two refreshes of the reports. Each change of a report is a raft command.
const REFRESH_INTERVAL: Duration = Duration::from_millis(900);

/// Integrity of the node's copies.
pub(crate) struct Integrity {
    shared: Rc<Shared>,
    entries: RefCell<BTreeMap<VolumeId, Entry>>,
    refreshes: Beat,
    polls: Beat,
}

/// Counter of the intervals of a timer. A copy remembers the count at which it last did the timer's work, and
/// so does it at its next visit, whichever pass that is.
struct Beat {
    count: Cell<u64>,
    next: Cell<Instant>,
}

impl Beat {
    fn new() -> Self {
        Self { count: Cell::new(0), next: Cell::new(Instant::ORIGIN) }
    }

    fn count(&self, now: Instant, interval: Duration) -> u64 {
        if self.next.get() <= now {
            self.next.set(now + interval);
            self.count.update(|count| count + 1);
        }
        self.count.get()
    }
}

/// Surroundings that all tasks share.
struct Shared {
    node: Dependencies,
    settings: DataScrubSettings,
    /// Timeout of each call to a holder of a snapshot.
    deadline: Duration,
    limiter: RebuildLimiter,
    enabling: Slots,
    counting: Slots,
    settling: Slots,
    storing: Slots,
    scrubbing: Slots,
    lineages: Lineages,
}

impl Shared {
    /// Seconds since 1970; never 0, which a record takes for no time.
    fn wall_clock(&self) -> u64 {
        (self.settings.wall_clock)(self.node.handle.now()).max(1)
    }
}

/// Copy of a volume or snapshot on this node, as its tasks share it.
struct LocalCopy {
    id: VolumeId,
    place: Place,
    shared: Rc<Shared>,
    pool: PoolClient,
    device: Arc<LogicalVolume>,
    spec: RefCell<Arc<DesiredVolume>>,
    /// Reason why the copy has no checksums yet.
    problem: RefCell<Option<Problem>>,
    /// Result of the last census.
    counted: RefCell<IntegrityReport>,
    census_doorbell: Notify,
    scrub_doorbell: Notify,
    /// True if settling should not wait for its next poll.
    settles_now: Cell<bool>,
    /// True if a replica has joined, which lacks the record of earlier scrubs.
    has_new_replica: Cell<bool>,
    /// Wall clock from which on the copy has been in sync, as far as this daemon knows.
    in_sync_since: Cell<u64>,
}

/// Copy with its tasks.
struct Entry {
    copy: Rc<LocalCopy>,
    census: Option<Task<()>>,
    /// Task of the scrubs, with the epoch of the mirror that it uses.
    scrub: Option<(Option<Epoch>, Task<()>)>,
    /// Record, found blocks and the pool's counter of changes when a census was last asked for.
    seen: (Option<ScrubRecord>, u64, u64),
    shown: IntegrityReport,
    /// Counts of the beats at the last refresh, and at the last one that was a poll.
    refreshed: u64,
    polled: u64,
}

impl Integrity {
    pub(crate) fn new(node: Dependencies, config: &AgentConfig) -> Self {
        let shared = Shared {
            node,
            settings: config.data_scrub,
            deadline: config.mirror.deadline,
            limiter: RebuildLimiter::new(config.data_scrub.rate),
            enabling: Slots::new(ENABLING_MAX),
            counting: Slots::new(COUNTING_MAX),
            settling: Slots::new(SETTLING_MAX),
            storing: Slots::new(STORING_MAX),
            scrubbing: Slots::new(SCRUBBING_MAX),
            lineages: Lineages::default(),
        };
        Self {
            shared: Rc::new(shared),
            entries: RefCell::default(),
            refreshes: Beat::new(),
            polls: Beat::new(),
        }
    }

    /// Starts, wakes and aborts the tasks, without waiting.
    pub(crate) fn reconcile(&self, scope: &Scope, replication: &Replication) {
        let node = &self.shared.node;
        let refresh = self.refreshes.count(node.handle.now(), REFRESH_INTERVAL);
        let poll = self.polls.count(node.handle.now(), self.shared.settings.poll);
        let mut before: BTreeMap<VolumeId, Entry> = match scope.ids() {
            Some(ids) => ids.iter().filter_map(|id| self.entries.borrow_mut().remove_entry(id)).collect(),
            None => self.entries.take(),
        };
        let mut changes = BTreeMap::new();
        for volume in scope.volumes().iter().filter(|volume| volume.policy.checksums) {
            let exists = node.volumes.entry(volume.id).is_some_and(|entry| entry.size > 0);
            let Some(pool) = node.pools.get(&volume.pool).filter(|_| exists) else { continue };
            let Some(mut entry) = before.remove(&volume.id).or_else(|| self.start(&pool, volume)) else {
                continue;
            };
            if entry.copy.pool.id() != pool.id() || entry.copy.device.info().state() == DeviceState::Removed {
                entry.abort();
                continue;
            }
            entry.copy.set_spec(volume);
            entry.reconcile_scrub(volume, replication.scrubber(volume.id));
            if std::mem::replace(&mut entry.refreshed, refresh) != refresh {
                let polls = std::mem::replace(&mut entry.polled, poll) != poll;
                entry.refresh(
                    *changes.entry(&volume.pool).or_insert_with(|| pool.checksum_stats().changes),
                    polls,
                );
            } else if entry.has_news() {
                // The sweep may not come back to this copy for a long time.
                node.changed.mark(volume.id);
            }
            entry.resume_census();
            self.entries.borrow_mut().insert(volume.id, entry);
        }
        before.into_values().for_each(Entry::abort);
    }

    /// Completes the reports of the copies that have checksums, or should.
    pub(crate) fn report(&self, reports: &mut [VolumeReport]) {
        let entries = self.entries.borrow();
        for report in reports {
            let Some(Entry { copy, shown, .. }) = entries.get(&report.id) else { continue };
            report.integrity = copy.device.has_checksums().then(|| shown.clone());
            report.shortfall = report.shortfall.take().or_else(|| copy.problem.borrow().clone());
        }
    }

    /// Aborts the tasks of a copy whose pool is about to close.
    pub(crate) fn release(&self, id: VolumeId) {
        self.entries.borrow_mut().remove(&id).into_iter().for_each(Entry::abort);
    }

    /// Aborts all tasks. The reports stay as they are.
    pub(crate) fn stop(&self) {
        self.entries.borrow_mut().values_mut().for_each(Entry::stop);
    }

    fn start(&self, pool: &PoolClient, volume: &Arc<DesiredVolume>) -> Option<Entry> {
        let VolumeStatus::Ready(record, device) = pool.volume(volume.id)? else { return None };
        let shown = census::uncounted(record.scrub, &device);
        let copy = Rc::new(LocalCopy {
            id: volume.id,
            place: Place::of(volume, record.created),
            shared: Rc::clone(&self.shared),
            pool: pool.clone(),
            device,
            spec: RefCell::new(Arc::clone(volume)),
            problem: RefCell::default(),
            counted: RefCell::new(shown.clone()),
            census_doorbell: Notify::default(),
            scrub_doorbell: Notify::default(),
            settles_now: Cell::new(false),
            has_new_replica: Cell::new(false),
            in_sync_since: Cell::new(self.shared.wall_clock()),
        });
        self.shared.lineages.insert(&copy);
        let census = Some(self.shared.node.handle.spawn(census::run(Rc::clone(&copy))));
        Some(Entry {
            copy,
            census,
            scrub: None,
            seen: (None, 0, 0),
            shown,
            refreshed: 0,
            polled: self.polls.count.get(),
        })
    }
}

impl Entry {
    /// Runs the task of the scrubs while this node is the one to drive them.
    fn reconcile_scrub(&mut self, volume: &DesiredVolume, mirror: Option<(Epoch, Scrubber)>) {
        let is_local = ReplicaSpec::of(volume).is_none_or(|spec| {
            let is_released = !volume.serve && spec.replication.target.is_none();
            spec.is_in_sync() && (spec.source().is_some() || is_released)
        });
        let (epoch, mirror) = mirror.unzip();
        let is_wanted = (is_local || mirror.is_some()) && self.copy.device.has_checksums();
        if let Some((_, task)) =
            self.scrub.take_if(|(used, task)| !is_wanted || *used != epoch || task.is_done())
        {
            task.abort();
        }
        if is_wanted && self.scrub.is_none() && !scrub::is_idle(&self.copy) {
            let task = self.copy.shared.node.handle.spawn(scrub::run(Rc::clone(&self.copy), mirror));
            self.scrub = Some((epoch, task));
        }
    }

    /// Shows the last census, and asks for another if it may be outdated. Counts of unverified blocks that
    /// merely move wait for a poll. So does a clean copy when only its pool's `changes` have moved.
    fn refresh(&mut self, changes: u64, polls: bool) {
        let counted = self.copy.counted.borrow();
        if polls || essence(&counted) != essence(&self.shown) {
            self.shown.clone_from(&counted);
        }
        let changes = if polls || !census::is_clean(&counted) { changes } else { self.seen.2 };
        let seen = (self.copy.record(), self.copy.device.findings().found, changes);
        if self.seen.0.map(|record| record.last) != seen.0.map(|record| record.last) {
            self.copy.wake_older();
        }
        if std::mem::replace(&mut self.seen, seen) != seen {
            self.copy.census_doorbell.ring();
        }
    }

    /// True if a refresh would show a census, or ask for one because a bad block was found.
    fn has_news(&self) -> bool {
        essence(&self.copy.counted.borrow()) != essence(&self.shown)
            || self.copy.device.findings().found != self.seen.1
    }

    /// Starts the census of a snapshot again if its task has ended, and another census is asked for.
    fn resume_census(&mut self) {
        if self.census.as_ref().is_some_and(Task::is_done) && self.copy.census_doorbell.take_ring() {
            self.census = Some(self.copy.shared.node.handle.spawn(census::run(Rc::clone(&self.copy))));
        }
    }

    fn stop(&mut self) {
        let scrub = self.scrub.take().map(|(_, task)| task);
        self.census.take().into_iter().chain(scrub).for_each(Task::abort);
    }

    fn abort(mut self) {
        self.stop();
    }
}

/// Returns a report without the counts that change with every write.
fn essence(report: &IntegrityReport) -> IntegrityReport {
    IntegrityReport {
        unverified: report.unverified.map(|blocks| blocks.min(1)),
        adopted: 0,
        ..report.clone()
    }
}

impl LocalCopy {
    /// Stored state of the scrubs; `None` while the copy is not in service.
    fn record(&self) -> Option<ScrubRecord> {
        self.pool.scrub_record(self.id)
    }

    fn is_snapshot(&self) -> bool {
        self.spec.borrow().content.is_snapshot()
    }

    fn set_spec(&self, volume: &Arc<DesiredVolume>) {
        if *self.spec.borrow() == *volume {
            return;
        }
        let before = self.spec.replace(Arc::clone(volume));
        if ReplicaSpec::of(&before).is_some_and(|spec| !spec.is_in_sync()) {
            self.in_sync_since.set(self.shared.wall_clock());
        }
        if let Some((before, now)) = ReplicaSpec::of(&before).zip(ReplicaSpec::of(volume))
            && now.in_sync().any(|replica| before.in_sync().all(|known| known.id != replica.id))
        {
            self.has_new_replica.set(now.source().is_none());
            self.settles_now.set(true);
            self.census_doorbell.ring();
        }
        self.scrub_doorbell.ring();
    }
}
