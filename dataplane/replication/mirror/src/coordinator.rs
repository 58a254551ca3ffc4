//! Coordinator: the background tasks of a mirror. They run on one reactor and share one [`State`].
//!
//! - [`takeover`] runs first. It fences the in-sync replicas and recovers the dirty log.
//! - [`session`] opens sessions, makes calls and renews leases.
//! - [`verdict`] gives up replicas on a node that is down before their deadline.
//! - [`recorder`] stores member records and requests changes of the in-sync set.
//! - [`cleaner`] clears the dirty marks of idle regions.
//! - [`rebuild`] brings an out-of-sync replica back, with the passes of [`copy`].
//! - [`handover`] passes the chunk log on to the successor.
//! - [`departure`] prepares the planned removal of a healthy replica.
//! - [`snapshot`] takes snapshots on all in-sync replicas.
//! - [`relay`] makes the calls about checksums for jobs, and [`scrub`] runs the steps of scrubs.
//! - [`checksums`] announces writes to the replicas, asks them for their unverified data, and keeps the
//!   [witnesses](crate::witnesses).
//!
//! No task is cancelled before the mirror ends, because its job may be queued for the range lock, and a
//! dropped waiter would block that range permanently.

mod checksums;
mod cleaner;
mod copy;
mod departure;
mod handover;
mod rebuild;
mod recorder;
mod relay;
pub(crate) mod scrub;
mod segment;
mod session;
mod snapshot;
mod takeover;
mod verdict;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use basalt_bdev::{BlockDevice, IoError};
use basalt_clock::Random;
use basalt_desired::{DesiredReplication, MirrorPhase, MirrorReport, ReplicaRole};
use basalt_ids::ReplicaId;
use basalt_reactor::Handle;
use futures::future::{Either, select};
use tracing::debug;

use self::departure::Departure;
use self::session::OpenSession;
use self::takeover::CacheState;
use crate::chunk_log::ChunkLog;
use crate::hot_regions::HotRegions;
use crate::job::Job;
use crate::limiter::Bucket;
use crate::mirror::{MirrorSetup, MirrorStats};
use crate::queue::Queue;
use crate::range_lock::RangeLock;
use crate::region_log::{Geometry, RegionLog};
use crate::shared::{EndReason, Phase, Shared};

/// Timeout of each of the two steps of a stop: draining and clearing dirty marks, then handing over and
/// releasing the leases.
const STOP_STEP: Duration = Duration::from_millis(200);
/// First and longest delay between attempts at a call.
const RETRY_FIRST: Duration = Duration::from_millis(20);
const RETRY_MAX: Duration = Duration::from_secs(1);
/// Most snapshots that the report remembers as taken. Beyond that, those that the desired state does not list
/// are treated as deleted.
const SNAPSHOTS_REMEMBERED: usize = 256;

pub(crate) struct Coordinator {
    handle: Handle,
    pub(crate) setup: MirrorSetup,
    /// Random identifier of this mirror. It tells two starts at the same epoch apart.
    identity: u64,
    shared: Arc<Shared>,
    queue: Rc<Queue>,
    /// Throttle of this volume's rebuilds.
    bucket: Bucket,
    state: RefCell<State>,
}

struct State {
    desired: DesiredReplication,
    log: RegionLog,
    chunks: ChunkLog,
    hot: HotRegions,
    /// State of the caches that the takeover has kept.
    kept_cache: Option<CacheState>,
    /// Sessions that have a replica index. One that has just ended may still be here.
    sessions: BTreeMap<ReplicaId, Rc<OpenSession>>,
    /// Index of each required replica; empty until the takeover has fenced the replicas.
    required: BTreeMap<ReplicaId, usize>,
    /// Replicas that have a rebuild task.
    rebuild_tasks: BTreeSet<ReplicaId>,
    sessions_begun: u64,
    /// Number of sessions whose lease is not yet released.
    sessions_open: usize,
    /// Number of edits that affect the member record, and how many of them are stored.
    edits: u64,
    edits_stored: u64,
    departure: Departure,
    /// Report to the control plane. Its phase is filled in when it is read.
    report: MirrorReport,
    rebuilt_bytes: u64,
    resynced_bytes: u64,
}

impl Coordinator {
    pub(crate) fn start(handle: &Handle, setup: MirrorSetup, desired: &DesiredReplication) -> Rc<Self> {
        let geometry = Geometry::new(desired.served_size, setup.settings.region_bytes_min);
        let (block_size, guard) = (setup.device.info().block_size(), Arc::clone(&setup.limiter.guard));
        let shared = Arc::new(Shared::new(setup.settings, block_size, geometry, guard));
        shared.shortage.update(desired);
        setup.device.attach(&shared);
        let report = MirrorReport::idle(setup.epoch, MirrorPhase::Fencing);
        let log = RegionLog::new(geometry);
        let state = RefCell::new(State {
            desired: desired.clone(),
            chunks: ChunkLog::new(&log, &BTreeSet::new()),
            log,
            hot: HotRegions::default(),
            kept_cache: None,
            sessions: BTreeMap::new(),
            required: BTreeMap::new(),
            rebuild_tasks: BTreeSet::new(),
            sessions_begun: 0,
            sessions_open: 0,
            edits: 0,
            edits_stored: 0,
            departure: Departure::None,
            report,
            rebuilt_bytes: 0,
            resynced_bytes: 0,
        });
        let (identity, queue) = (handle.random_u64(), Queue::new(handle, Arc::clone(&shared)));
        let this = Rc::new(Self {
            handle: handle.clone(),
            setup,
            identity,
            shared,
            queue,
            bucket: Bucket::new(),
            state,
        });
        drop(handle.spawn(Rc::clone(&this).announce_reports()));
        this.spawn(Self::run);
        this
    }

    pub(crate) fn update(&self, desired: &DesiredReplication) {
        let state = self.state.borrow();
        if desired.set_version >= state.desired.set_version && *desired != state.desired {
            drop(state);
            self.state.borrow_mut().desired = desired.clone();
            self.shared.shortage.update(desired);
            self.apply_desired();
        }
    }

    pub(crate) fn require_in_sync(&self, count: u32) {
        if self.shared.replica_set().min_in_sync.max(1) != count {
            self.shared.change(|view| view.replica_set.min_in_sync = count);
        }
    }

    pub(crate) fn phase(&self) -> MirrorPhase {
        match self.shared.replica_set().phase {
            Phase::Fencing => MirrorPhase::Fencing,
            Phase::Serving => MirrorPhase::Serving,
            Phase::Draining | Phase::Ended => MirrorPhase::NeedsEpoch,
        }
    }

    pub(crate) fn report(&self) -> MirrorReport {
        let phase = self.phase();
        let mut report = MirrorReport { phase, ..self.state.borrow().report.clone() };
        report.snapshots.retain(|id, _| self.state.borrow().desired.snapshots_to_take.contains(id));
        report.request.take_if(|_| phase == MirrorPhase::NeedsEpoch);
        report.rebuilds.extend(self.state.borrow().up_to_date().map(|replica| (replica, 100)));
        report
    }

    pub(crate) fn stats(&self) -> MirrorStats {
        let state = self.state.borrow();
        let geometry = state.log.geometry;
        let others = state.desired.replicas.iter().filter(|replica| !replica.role.is_member());
        let lacks = |id| state.log.missed.get(&id).map_or(geometry.size, |missed| geometry.bytes(missed));
        MirrorStats {
            members: self.shared.replica_set().readable().count_ones().into(),
            dirty_bytes: geometry.bytes(&state.log.dirty),
            unequal_bytes: geometry.bytes(&self.shared.needs_resync.load()),
            missed_bytes: others.map(|replica| lacks(replica.id)).fold(0, u64::saturating_add),
            rebuilt_bytes: state.rebuilt_bytes,
            resynced_bytes: state.resynced_bytes,
            repaired_reads: self.shared.repaired_reads.load(Relaxed),
            member_failures: self.shared.member_failures.load(Relaxed),
        }
    }

    pub(crate) async fn stop(&self) {
        if self.shared.replica_set().phase == Phase::Serving {
            self.shared.advance(Phase::Draining);
            let clean = async {
                self.clean(Duration::ZERO, Phase::Draining).await;
                self.wait_until_stored().await;
            };
            // Give up if a replica fails, and leave that to the successor, whose fence may be the cause.
            self.handle
                .timeout(
                    STOP_STEP,
                    unless(self.until(|_| !self.shared.replica_set().has_all_required()), clean),
                )
                .await;
        }
        self.end();
        self.handle.timeout(STOP_STEP, self.until(|state| state.sessions_open == 0)).await;
    }

    pub(crate) fn awaits_drop(&self) -> bool {
        !self.shared.replica_set().has_all_required()
    }

    pub(crate) fn end(&self) {
        self.shared.advance(Phase::Ended);
    }

    async fn run(self: Rc<Self>) {
        self.take_over().await;
        self.spawn(Self::run_recorder);
        self.wait_until_stored().await;
        self.until(|_| self.shared.has_authority(self.shared.replica_set(), self.handle.now())).await;
        self.shared.advance(Phase::Serving);
        debug!(volume = self.name(), epoch = %self.setup.epoch, "mirror is serving");
        self.spawn(Self::follow_growth);
        self.spawn(Self::run_cleaner);
        self.spawn(Self::prepare_departures);
        self.spawn(Self::resync);
        self.spawn(Self::take_snapshots);
        self.start_rebuilds().await;
    }

    /// Applies the desired state: publishes the committed in-sync set, and ends the sessions of replicas that
    /// left it or are not to be rebuilt.
    fn apply_desired(&self) {
        self.edit(|state| {
            self.publish_write_through(state);
            self.give_up_witnesses(state);
            let State { desired, log, chunks, report, .. } = state;
            let exists = |id: &ReplicaId| desired.replicas.iter().any(|replica| replica.id == *id);
            log.missed.retain(|id, _| exists(id));
            chunks.missed.retain(|id, _| exists(id));
            report.failures.retain(|id, _| exists(id));
            // The desired state omits a snapshot while the volume grows, but the control plane may still
            // commit it from an earlier report.
            let has_room = report.snapshots.len() <= SNAPSHOTS_REMEMBERED;
            let is_committed = |id: &_| desired.snapshots.iter().any(|(committed, _)| committed == id);
            report
                .snapshots
                .retain(|id, _| desired.snapshots_to_take.contains(id) || (has_room && !is_committed(id)));
            report.request.take_if(|request| request.from < desired.set_version);
        });
        let state = self.state.borrow();
        if state.required.is_empty() {
            return;
        }
        let mask =
            state.in_sync_set().iter().try_fold(0, |mask, id| Some(mask | 1 << state.required.get(id)?));
        // The set has a replica that this mirror did not add. Only a new takeover can handle that.
        let Some(members) = mask else { return self.end() };
        self.shared.change(|view| {
            let left = view.replica_set.in_sync & !members;
            for (id, session) in &state.sessions {
                let has_left = state.required.get(id).is_some_and(|index| left & 1 << index != 0);
                if has_left || matches!(state.role(*id), None | Some(ReplicaRole::OutOfSync)) {
                    session.peer.end_reason.get_or_init(|| EndReason::Closed);
                }
            }
            view.replica_set.in_sync = members;
        });
    }

    /// Follows the growth of the volume. The region size changes only with the whole volume locked, so no
    /// request sees bitmaps of two sizes.
    async fn follow_growth(self: Rc<Self>) -> Result<(), IoError> {
        let shared = &self.shared;
        loop {
            self.until(|state| state.desired.served_size > state.log.geometry.size).await;
            let job = self.job();
            let _claim = job.lock(RangeLock::ALL).await?;
            self.edit(|state| {
                let old = state.log.geometry;
                let new = Geometry::new(state.desired.served_size.max(old.size), 1 << old.shift);
                state.log.grow(new);
                if new.shift > old.shift {
                    state.chunks.unflushed.union_with(&shared.written_chunks.take(old));
                    state.hot = HotRegions::default();
                    shared.dirty_stored.take();
                    shared.dirty_requested.take();
                    shared.needs_resync.store(&shared.needs_resync.load().coarsened(new.shift - old.shift));
                }
                shared.set_geometry(new);
            });
        }
    }

    async fn announce_reports(self: Rc<Self>) {
        let mut announced = None;
        loop {
            let is_over = |state: &State| self.shared.has_ended() && state.sessions_open == 0;
            self.until(|state| announced != Some(self.report()) || is_over(state)).await;
            let was_over = is_over(&self.state.borrow());
            announced = Some(self.report());
            (self.setup.changed)();
            if was_over {
                return debug!(volume = self.name(), epoch = %self.setup.epoch, "mirror ended");
            }
        }
    }

    /// Runs a task until the mirror ends.
    fn spawn<F: Future + 'static>(self: &Rc<Self>, task: impl FnOnce(Rc<Self>) -> F) {
        let (shared, task) = (Arc::clone(&self.shared), Box::pin(task(Rc::clone(self))));
        drop(self.handle.spawn(async move {
            unless(shared.wake_tasks.until(|| shared.has_ended()), task).await;
        }));
    }

    /// Changes the state, and wakes all tasks to check their conditions.
    fn change<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let output = change(&mut self.state.borrow_mut());
        self.shared.wake_tasks.notify();
        output
    }

    /// Changes state that is part of the member record, so that the recorder runs. Returns the number of the
    /// edit.
    fn edit(&self, edit: impl FnOnce(&mut State)) -> u64 {
        self.change(|state| {
            edit(state);
            state.edits += 1;
            state.edits
        })
    }

    /// Waits until all required replicas have stored the current member record.
    async fn wait_until_stored(&self) {
        let edit = self.edit(|_| ());
        self.until(|state| state.edits_stored >= edit).await;
    }

    async fn until(&self, mut condition: impl FnMut(&State) -> bool) {
        self.shared.wake_tasks.until(|| condition(&self.state.borrow())).await;
    }

    /// Exponential back-off with jitter, after `failures` earlier failures.
    async fn back_off(&self, failures: u32, first: Duration, max: Duration) {
        let delay = first.saturating_mul(1 << failures.min(16)).min(max);
        let percent = u32::try_from(self.handle.clone().within(75..101)).unwrap_or(100);
        self.handle.sleep(delay / 100 * percent).await;
    }

    fn note_failure(&self, replica: ReplicaId, reason: String) {
        debug!(volume = self.name(), %replica, reason, "replica is unavailable");
        self.change(|state| {
            if state.role(replica).is_some() {
                state.report.failures.insert(replica, reason);
            }
        });
    }

    fn job(&self) -> Job {
        Job::for_task(&self.queue)
    }

    fn name(&self) -> &str {
        self.setup.device.info().name()
    }
}

impl State {
    fn role(&self, id: ReplicaId) -> Option<ReplicaRole> {
        self.desired.replicas.iter().find(|replica| replica.id == id).map(|replica| replica.role)
    }

    /// Newest committed in-sync set.
    fn in_sync_set(&self) -> BTreeSet<ReplicaId> {
        self.desired
            .replicas
            .iter()
            .filter(|replica| replica.role.is_member())
            .map(|replica| replica.id)
            .collect()
    }

    /// True if no write of a mirror is only in a cache: a dirty mark lasts from before a write until after
    /// its flush. Writes from before the volume had a mirror have no mark, and the first rebuild flushes
    /// them. A needless flush would open an I/O queue to each replica.
    fn is_flushed(&self) -> bool {
        self.log.dirty.is_empty()
    }

    /// Replicas that wait for a rebuild and have missed nothing.
    fn up_to_date(&self) -> impl Iterator<Item = ReplicaId> {
        let waiting =
            self.log.missed.iter().filter(|(id, _)| self.role(**id) == Some(ReplicaRole::OutOfSync));
        waiting.filter(|(_, missed)| missed.is_empty() && self.log.dirty.is_empty()).map(|(id, _)| *id)
    }

    /// Returns the live sessions of the given replicas.
    fn live<'a>(&self, replicas: impl IntoIterator<Item = &'a ReplicaId>) -> Vec<Rc<OpenSession>> {
        let sessions = replicas.into_iter().filter_map(|id| self.sessions.get(id));
        sessions.filter(|session| session.is_live()).cloned().collect()
    }
}

/// Runs `work` unless `interruption` ends first.
async fn unless<F: Future>(interruption: impl Future, work: F) -> Option<F::Output> {
    match select(pin!(interruption), pin!(work)).await {
        Either::Left(_) => None,
        Either::Right((output, _)) => Some(output),
    }
}
