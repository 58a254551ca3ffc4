//! Copies of committed snapshots from the nodes that hold them.
//!
//! A copy may take hours, so it runs as a task of its own and not as a job. The snapshots of one volume are
//! copied oldest first, each as its difference from the one before, so that they share space as they do at
//! the source. A failed copy is retried with back-off, from the next holder.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::rc::Rc;
use std::time::Duration;

use basalt_clock::Instant;
use basalt_desired::{Content, DesiredNode, DesiredReplica, DesiredVolume, Problem, Provision, Reason};
use basalt_device_nvmf::{RemoteReplica, dial};
use basalt_ids::VolumeId;
use basalt_lvol::{PoolClient, VolumeStatus};
use basalt_mirror::RebuildLimiter;
use basalt_replica::{SnapshotCopy, Witness, copy_snapshot, discard_partial_copies, is_copied};
use basalt_replica_wire::{Link, Session};
use futures::future::join_all;

use super::dependencies::Dependencies;
use super::progress::PROGRESS_INTERVAL;
use super::spec::ReplicaSpec;
use crate::backoff::Backoff;
use crate::pools::stops_rebuilds;
use crate::scope::Scope;
use crate::volumes::new_snapshot;

/// Copies that a node runs at a time; further ones wait.
const RUNNING_MAX: usize = 2;

/// Copies that run or have failed, by snapshot.
pub(super) struct SnapshotCopies {
    node: Dependencies,
    backoff: Backoff,
    /// Bandwidth limit of the node, shared with rebuilds.
    limiter: Rc<RebuildLimiter>,
    /// Timeout of each call to a holder.
    deadline: Duration,
    running: RefCell<BTreeMap<VolumeId, Rc<Running>>>,
    failed: RefCell<BTreeMap<VolumeId, Failed>>,
}

struct Running {
    /// Volume of the snapshot. Its snapshots are copied one by one, each as the difference to the one before.
    source: Option<VolumeId>,
    link: RefCell<Option<Rc<dyn Link>>>,
    cancelled: Cell<bool>,
    percent: Rc<Cell<u8>>,
    /// Reported percentage, and the time of its last change.
    shown: Cell<(u8, Instant)>,
}

struct Failed {
    problem: Problem,
    count: u32,
    retry_at: Instant,
}

impl Running {
    fn cancel(&self) {
        self.cancelled.set(true);
        if let Some(link) = self.link.take() {
            link.close();
        }
    }
}

impl SnapshotCopies {
    pub(super) fn new(
        node: &Dependencies,
        backoff: Backoff,
        limiter: Rc<RebuildLimiter>,
        deadline: Duration,
    ) -> Self {
        let (running, failed) = Default::default();
        Self { node: node.clone(), backoff, limiter, deadline, running, failed }
    }

    pub(super) fn is_running(&self, id: VolumeId) -> bool {
        self.running.borrow().contains_key(&id)
    }

    pub(super) fn cancel_all(&self) {
        self.running.borrow().values().for_each(|running| running.cancel());
    }

    pub(super) fn cancel(&self, id: VolumeId) {
        self.running.borrow().get(&id).into_iter().for_each(|running| running.cancel());
    }

    /// Reason why the last attempt failed.
    pub(super) fn problem(&self, id: VolumeId) -> Option<Problem> {
        self.failed.borrow().get(&id).map(|failed| failed.problem.clone())
    }

    /// Progress of a copy that runs. A value is held for a while, because each change of a report is a raft
    /// command.
    pub(super) fn percent(&self, id: VolumeId, now: Instant) -> Option<u8> {
        let running = self.running.borrow();
        let Running { percent, shown, .. } = &**running.get(&id)?;
        if now.since(shown.get().1) >= PROGRESS_INTERVAL {
            shown.set((percent.get(), now));
        }
        Some(shown.get().0)
    }

    /// True while the base of a snapshot is about to come. A copy that began before would share nothing with
    /// it.
    fn awaits_base(&self, pool: &PoolClient, spec: ReplicaSpec<'_>, scope: &Scope) -> bool {
        let oldest = earlier(spec, scope).first().and_then(|id| ReplicaSpec::of(scope.find(*id)?));
        oldest.is_some_and(|base| {
            let is_origin = base.source() != spec.source() && base.volume.pool == spec.volume.pool;
            is_origin && base.is_to_copy() && !holds(pool, base) && self.problem(base.volume.id).is_none()
        })
    }

    fn has_room_for(&self, spec: ReplicaSpec<'_>) -> bool {
        let running = self.running.borrow();
        running.len() < RUNNING_MAX && running.values().all(|other| other.source != spec.source())
    }

    /// Starts and cancels copies. Returns the time of the next retry. A snapshot that is to be copied is
    /// never steady, so every scope has it.
    pub(super) fn reconcile(self: &Rc<Self>, scope: &Scope) -> Instant {
        let specs = scope.volumes().iter().filter_map(|volume| ReplicaSpec::of(volume));
        let mut specs: Vec<_> = specs.filter(|spec| spec.is_to_copy()).collect();
        specs.sort_by_cached_key(|spec| earlier(*spec, scope).len());
        let ids: BTreeSet<VolumeId> = specs.iter().map(|spec| spec.volume.id).collect();
        let is_desired = |id: &VolumeId| ids.contains(id);
        self.failed.borrow_mut().retain(|id, _| is_desired(id));
        self.running
            .borrow()
            .iter()
            .filter(|(id, _)| !is_desired(id))
            .for_each(|(_, running)| running.cancel());
        let mut next = Instant::FAR_FUTURE;
        for spec in specs {
            let id = spec.volume.id;
            let Some(pool) = &self.node.pools.get(&spec.volume.pool) else { continue };
            let (failures, due) = self
                .failed
                .borrow()
                .get(&id)
                .map_or((0, Instant::ORIGIN), |failed| (failed.count, failed.retry_at));
            if due > self.node.handle.now() {
                next = next.min(due);
            } else if self.has_room_for(spec)
                && !holds(pool, spec)
                && !self.node.jobs.is_busy(id)
                && !self.awaits_base(pool, spec, scope)
                && let Some(running) = self.start_copy(pool, spec, scope, failures)
            {
                self.running.borrow_mut().insert(id, running);
            }
        }
        next
    }

    /// Starts a copy, unless the snapshot's links are closed. Each attempt asks the next holder.
    fn start_copy(
        self: &Rc<Self>,
        pool: &PoolClient,
        spec: ReplicaSpec<'_>,
        scope: &Scope,
        failures: u32,
    ) -> Option<Rc<Running>> {
        let holders: Vec<&DesiredReplica> = spec.in_sync().collect();
        let holder = holders[failures as usize % holders.len()];
        let (id, mut remote) = (spec.volume.id, spec.remote(holder, &self.node.exports)?);
        let mut bases =
            earlier(spec, scope).into_iter().rev().filter_map(|id| ReplicaSpec::of(scope.find(id)?));
        let base =
            bases.find(|base| holds(pool, *base) && base.in_sync().any(|other| other.node == holder.node));
        let copy = SnapshotCopy {
            snapshot: new_snapshot(spec.volume),
            key: spec.volume.key.clone(),
            checksums: spec.volume.policy.checksums,
            base: base.map(|base| base.volume.id),
            witnesses: Vec::new(),
            // A holder that stays away is waited for during one round over the holders.
            needs_witnesses: (failures as usize) < holders.len(),
            deadline: self.deadline,
            percent: Rc::default(),
        };
        let running = Rc::new(Running {
            source: spec.source(),
            link: RefCell::default(),
            cancelled: Cell::new(false),
            percent: Rc::clone(&copy.percent),
            shown: Cell::new((0, self.node.handle.now())),
        });
        let attempt = Attempt {
            copies: Rc::clone(self),
            pool: pool.clone(),
            running: Rc::clone(&running),
            holder: holder.node.clone(),
            bandwidth: spec.replication.rebuild_bandwidth,
            thick: spec.source().and_then(|source| scope.find(source)).is_some_and(|volume| !volume.thin),
        };
        // A fabric may accept connections and still lose data, so every other round over the holders is by
        // TCP.
        if (failures as usize / holders.len()) % 2 == 1 {
            remote.faster.clear();
        }
        let others = holders.iter().filter(|other| copy.checksums && other.id != holder.id);
        let others: Vec<_> = others
            .filter_map(|other| Some((other.node.clone(), spec.remote(other, &self.node.exports)?)))
            .collect();
        drop(self.node.spawn(id, async move {
            let copied = attempt.run(remote, others, copy).await;
            attempt.running.cancel();
            if attempt.is_out_of_room()
                && let Err(error) = discard_partial_copies(&attempt.pool, |snapshot| snapshot == id).await
            {
                tracing::warn!(snapshot = %id, %error, "cannot free the space of a partial snapshot copy");
            }
            attempt.copies.copy_ended(id, copied, failures);
        }));
        Some(running)
    }

    fn copy_ended(&self, id: VolumeId, copied: Result<(), Problem>, failures: u32) {
        self.running.borrow_mut().remove(&id);
        self.failed.borrow_mut().remove(&id);
        if let Err(problem) = copied {
            tracing::debug!(snapshot = %id, "{}", problem.message);
            let count = failures.saturating_add(1);
            self.failed
                .borrow_mut()
                .insert(id, Failed { problem, count, retry_at: self.backoff.retry_at(count) });
        }
        self.node.volumes.invalidate_waiting();
    }
}

/// One attempt to copy a snapshot.
struct Attempt {
    copies: Rc<SnapshotCopies>,
    pool: PoolClient,
    running: Rc<Running>,
    /// Name of the holder's node.
    holder: String,
    /// Limit of the snapshot's volume in bytes per second.
    bandwidth: Option<u64>,
    /// True for the snapshot of a thick volume: the control plane has reserved its space.
    thick: bool,
}

impl Attempt {
    async fn run(
        &self,
        remote: RemoteReplica,
        others: Vec<(String, RemoteReplica)>,
        copy: SnapshotCopy,
    ) -> Result<(), Problem> {
        let handle = &self.copies.node.handle;
        if self.is_out_of_room() {
            return Err(no_room(&self.pool));
        }
        let session = Session { epoch: copy.snapshot.epoch, mirror: handle.random_u64(), number: 1 };
        let dialled = handle.timeout(copy.deadline, dial(handle, remote, session)).await;
        let link =
            dialled.ok_or_else(|| self.failed("it does not answer"))?.map_err(|error| self.failed(error))?;
        self.running.link.replace(Some(Rc::clone(&link)));
        if self.running.cancelled.get() {
            return Err(self.failed("the copy was cancelled"));
        }
        let (own, full) = (RebuildLimiter::new(self.bandwidth), Cell::new(false));
        let pace = async |bytes| {
            self.pool.refresh_summary().await;
            if self.is_out_of_room() {
                full.set(true);
                self.running.cancel();
            }
            if !self.running.cancelled.get() {
                own.pace(handle, bytes).await;
                self.copies.limiter.pace(handle, bytes).await;
            }
        };
        // A holder that is down must not keep the last copy from getting another.
        let deadline = copy.deadline;
        let dials = others.into_iter().map(|(node, remote)| async move {
            (node, handle.timeout(deadline, dial(handle, remote, session)).await.and_then(Result::ok))
        });
        let others = join_all(dials).await;
        let witnesses = others.iter().map(|(node, link)| Witness::new(node.clone(), link.clone())).collect();
        let copy = SnapshotCopy { witnesses, ..copy };
        let copied = copy_snapshot(handle, &self.pool, &*link, copy, pace).await;
        others.into_iter().filter_map(|(_, link)| link).for_each(|link| link.close());
        copied.map_err(|error| if full.get() { no_room(&self.pool) } else { self.failed(error) })
    }

    fn is_out_of_room(&self) -> bool {
        !self.thick && stops_rebuilds(&self.pool)
    }

    fn failed(&self, cause: impl fmt::Display) -> Problem {
        let message =
            format!("cannot copy the snapshot from node {}: {cause}; the daemon keeps retrying", self.holder);
        Problem::new(Reason::CopyFailed, message)
    }
}

/// True if the pool has the committed content of a snapshot.
pub(crate) fn holds(pool: &PoolClient, snapshot: ReplicaSpec<'_>) -> bool {
    let id = snapshot.volume.id;
    matches!(pool.volume(id), Some(VolumeStatus::Ready(..))) && (snapshot.is_in_sync() || is_copied(pool, id))
}

/// True if a new volume is to be restored from a replicated snapshot that this node has yet to copy.
pub(crate) fn awaits_snapshot(pool: &PoolClient, wanted: &DesiredVolume, desired: &DesiredNode) -> bool {
    let Content::RestoredFrom(snapshot) = wanted.content else { return false };
    let is_new = wanted.provision == Provision::Create && pool.volume(wanted.id).is_none();
    is_new
        && ReplicaSpec::find(desired, snapshot).is_some_and(|spec| !spec.is_in_sync() && !holds(pool, spec))
}

/// Earlier snapshots of the same volume, the oldest first. The origin of a clone is the first.
fn earlier(snapshot: ReplicaSpec<'_>, scope: &Scope) -> Vec<VolumeId> {
    let source = snapshot.source().and_then(|source| ReplicaSpec::of(scope.find(source)?));
    let all = source.iter().flat_map(|source| &source.replication.snapshots);
    all.map(|(id, _)| *id).take_while(|id| *id != snapshot.volume.id).collect()
}

pub(super) fn no_room(pool: &PoolClient) -> Problem {
    let message = format!(
        "the rebuild waits, because pool {} is more than 90 % full or reserved: trim file systems, delete snapshots or volumes, or grow the pool",
        pool.name()
    );
    Problem::new(Reason::PoolFull, message)
}
