//! Replicated volumes on one node (docs/internals/replication-protocol.md).
//!
//! Every node that has a replica of a volume runs two things for it.
//!
//! The replica itself (`replicas`) is a logical volume with a member beside it, which answers the mirror's
//! calls: it raises the epoch, grants leases and hands out the device. It is set up by a job, so it may wait
//! for a disk or for other jobs.
//!
//! The path (`path`) is the export that hosts connect to. On the target node a mirror runs behind it, and on
//! the other nodes it is a standby. Paths are reconciled without a job and never wait for a pool, because
//! failovers and changes of the in-sync set depend on them.
//!
//! Snapshots that a new replica lacks are copied from other nodes in the background (`snapshots`).

mod dependencies;
mod dialer;
mod path;
mod peers;
mod progress;
mod replicas;
mod report;
mod silence;
mod snapshots;
mod spec;
mod verdicts;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use basalt_clock::Instant;
use basalt_desired::{DesiredNode, DesiredVolume, EntryChange, MirrorPhase, VolumeHealth, VolumeReport};
use basalt_exports::{DRAIN_POLL, Withdrawal};
use basalt_ids::{Epoch, VolumeId};
use basalt_lvol::PoolClient;
use basalt_mirror::{Mirror, RebuildLimiter, Scrubber};
use futures::future::join_all;

pub(crate) use self::dependencies::Dependencies;
use self::path::{Path, PathContext};
use self::progress::Progress;
use self::replicas::Replicas;
pub use self::report::MirrorCounts;
pub(crate) use self::report::hosts;
use self::snapshots::SnapshotCopies;
pub(crate) use self::snapshots::{awaits_snapshot, holds};
pub(crate) use self::spec::{ReplicaSpec, validate};
use self::verdicts::Verdicts;
use crate::backoff::Backoff;
use crate::config::AgentConfig;
use crate::jobs::ReconcileError;
use crate::layers::Site;
use crate::scope::Scope;
use crate::volumes::Provisioned;

/// Longest pause after a pass. The pass may have been long only because the process was stopped during it.
const PAUSE_MAX: Duration = Duration::from_millis(100);
/// Length of the pause after a pass, in lengths of that pass.
const PAUSE_FACTOR: u32 = 8;

/// Replication state of a node.
pub(crate) struct Replication {
    node: Dependencies,
    paths: RefCell<BTreeMap<VolumeId, Path>>,
    context: PathContext,
    replicas: Rc<Replicas>,
    copies: Rc<SnapshotCopies>,
    progress: RefCell<BTreeMap<VolumeId, Progress>>,
    /// Epochs at which the stored state names this node as the target. The previous process may have used
    /// them.
    inherited: BTreeMap<VolumeId, Epoch>,
}

impl Replication {
    /// State of an agent that starts with the desired state `stored`.
    pub(crate) fn new(
        node: &Dependencies,
        config: &AgentConfig,
        backoff: Backoff,
        stored: Option<&DesiredNode>,
    ) -> Self {
        let limiter = Rc::new(RebuildLimiter::new(config.rebuild_bandwidth));
        let copies = Rc::new(SnapshotCopies::new(node, backoff, Rc::clone(&limiter), config.mirror.deadline));
        let replicas = Rc::new(Replicas::new(node, Rc::clone(&copies)));
        let context = PathContext {
            node: node.clone(),
            replicas: Rc::clone(&replicas),
            settings: config.mirror,
            limiter,
            verdicts: Rc::new(Verdicts::new(&node.handle)),
            is_current: Cell::new(false),
        };
        let targets = stored.iter().flat_map(|stored| &stored.volumes).filter(|volume| volume.is_target());
        let inherited = targets.map(|volume| (volume.id, volume.epoch)).collect();
        let (paths, progress) = Default::default();
        Self { node: node.clone(), paths, context, replicas, copies, progress, inherited }
    }

    /// Records that the desired state in effect has come from the control plane, and not from the store.
    pub(crate) fn note_current(&self) {
        self.context.is_current.set(true);
    }

    /// Tells running mirrors of committed set changes, and members of issued epochs, before the state is
    /// stored, so that writes do not wait for a slow or full data directory. That is safe because no mirror
    /// starts from a stored state.
    pub(crate) fn forward_set_changes(&self, desired: &DesiredNode, changes: &[EntryChange]) {
        let mut paths = self.paths.borrow_mut();
        let changed =
            Vec::from_iter(ReplicaSpec::of_volumes(changes.iter().flat_map(|change| &change.after)));
        self.context.verdicts.judge(desired, &changed, &paths, &self.replicas);
        for spec in changed {
            if let Some(path) = paths.get_mut(&spec.volume.id) {
                path.forward_set_change(spec);
            }
            if let Some(local) = self.replicas.member(spec.volume.id) {
                local.member.note_issued(spec.volume.epoch);
            }
        }
    }

    /// True if the node has a path to the replicated volume.
    pub(crate) fn has_path(&self, id: VolumeId) -> bool {
        self.paths.borrow().contains_key(&id)
    }

    /// Reconciles paths, mirrors, members and snapshot copies, without waiting. Returns the latest time for
    /// the next call.
    pub(crate) fn reconcile(&self, scope: &Scope) -> Instant {
        let desired: &DesiredNode = scope.desired();
        self.end_deleted_paths(desired);
        let ids = scope.ids().cloned().unwrap_or_else(|| self.paths.borrow().keys().copied().collect());
        for id in &ids {
            if let Entry::Occupied(path) = self.paths.borrow_mut().entry(*id)
                && path.get().has_ended()
            {
                path.remove();
            }
        }
        let next = self.copies.reconcile(scope);
        for volume in scope.volumes() {
            let Some(spec) = ReplicaSpec::of(volume).filter(|spec| spec.source().is_none()) else { continue };
            if !self.has_path(volume.id) && self.may_add_path(volume.id) {
                self.add_path(volume);
            }
            if let Some(path) = self.paths.borrow_mut().get_mut(&volume.id) {
                path.set_spec(&self.context, volume);
            }
            self.replicas.reconcile(spec, scope);
        }
        let mut paths = self.paths.borrow_mut();
        let ids = scope.ids().cloned().unwrap_or_else(|| paths.keys().copied().collect());
        for id in ids {
            if let Some(path) = paths.get_mut(&id) {
                path.reconcile(&self.context);
            }
        }
        next
    }

    /// True unless a replicated volume lacks its path, or that path has another desired state.
    pub(crate) fn is_path_current(&self, volume: &Arc<DesiredVolume>) -> bool {
        ReplicaSpec::of(volume).is_none_or(|spec| spec.source().is_some())
            || self.paths.borrow().get(&volume.id).is_some_and(|path| path.has_spec(volume))
    }

    /// Provisions a replica of a volume or snapshot, and exports it to its peers. Returns `None` while it
    /// waits for a snapshot.
    pub(crate) async fn provision(
        &self,
        pool: &PoolClient,
        wanted: &Arc<DesiredVolume>,
        desired: &DesiredNode,
    ) -> Result<Option<Provisioned>, ReconcileError> {
        let Some(spec) = ReplicaSpec::of(wanted) else { return Ok(None) };
        let provision = async || {
            if spec.source().is_some() {
                return self.replicas.provision_snapshot(pool, spec).await;
            }
            if !self.has_path(wanted.id) {
                self.node.exports.hand_over_reservation(wanted.id, wanted.uuid);
                // Hosts may be using the volume without a mirror. Their last write must end before one
                // starts.
                self.node.volumes.withdraw(wanted.id, Withdrawal::ForNow).await?;
                self.add_path(wanted);
            }
            self.replicas.provision_volume(pool, spec, desired).await
        };
        let outcome = provision().await;
        if !matches!(outcome, Ok(Some(_))) {
            self.replicas.close(wanted.id);
        }
        outcome
    }

    /// Pauses after the pass since `began`, so that mirrors can renew their leases, and many changes share a
    /// report. A failover of thousands of volumes causes one long pass after another.
    pub(crate) async fn leave_time_for_leases(&self, began: Instant) {
        if !self.paths.borrow().is_empty() {
            let now = self.node.handle.precise_now();
            self.node.handle.sleep_until(now + (now.since(began) * PAUSE_FACTOR).min(PAUSE_MAX)).await;
        }
    }

    /// Waits until replication no longer uses a volume or snapshot that is being deleted.
    pub(crate) async fn release(&self, id: VolumeId) {
        while self.paths.borrow().get(&id).is_some_and(Path::is_busy) {
            self.node.handle.sleep(DRAIN_POLL).await;
        }
        self.replicas.await_snapshot_writers(id, None).await;
        self.replicas.close(id);
        self.node.layers.release(id, Site::Replica);
    }

    /// Waits until replication no longer uses a replica whose pool is being reopened. A mirror on this node
    /// holds the replica open, so it stops.
    pub(crate) async fn suspend(&self, id: VolumeId) {
        self.copies.cancel(id);
        if let Some(path) = self.paths.borrow_mut().get_mut(&id) {
            path.stop_mirror(&self.context);
        }
        self.replicas.close(id);
        self.release(id).await;
    }

    /// Stops all mirrors before the process ends, so that their successors need not wait for a lease.
    pub(crate) async fn stop_mirrors(&self) {
        self.copies.cancel_all();
        let mut stops = Vec::new();
        for path in self.paths.borrow_mut().values_mut() {
            stops.extend(path.depose(&self.context).map(Mirror::stop));
        }
        join_all(stops).await;
    }

    /// Completes the reports of replicated volumes and snapshots. `reports` has one for each volume in scope,
    /// and `endpoints` are the node's addresses.
    pub(crate) fn report(
        &self,
        scope: &Scope,
        endpoints: &[SocketAddr],
        is_stopped: bool,
        reports: &mut [VolumeReport],
    ) {
        let (paths, now) = (self.paths.borrow(), self.node.handle.now());
        let mut before = self.progress.take();
        for (volume, report) in scope.volumes().iter().zip(reports) {
            let Some(spec) = ReplicaSpec::of(volume) else { continue };
            let path = paths.get(&volume.id);
            let pool = self.node.pools.get(&volume.pool).filter(|_| report.size > 0);
            let mut replica = report::replica_report(&self.node, &self.replicas, spec, path, pool.as_ref());
            replica.copied_percent = self.copies.percent(volume.id, now);
            if let Some(stored) = &mut replica.stored {
                stored.access = scope.desired().former_access.get(&volume.id).cloned();
            }
            if let Some(mirror) = &mut replica.mirror {
                let held = Progress::hold(before.remove(&volume.id), mirror, now);
                self.progress.borrow_mut().insert(volume.id, held);
            }
            report.replica = Some(replica);
            report.attached_revision = path.and_then(Path::attached_revision);
            report.paths = if path.is_some_and(Path::is_exported) { endpoints.to_vec() } else { Vec::new() };
            if spec.is_last_in_sync() && self.node.pools.is_readable(&volume.pool) {
                report::keep_readable(report);
            }
            if let Some(problem) = self.copies.problem(volume.id) {
                report.health = VolumeHealth::Unavailable(problem);
            }
            if let Some(problem) = path.and_then(|path| report::path_problem(spec, path, is_stopped))
                && report.health == VolumeHealth::Online
            {
                report.health = VolumeHealth::Unavailable(problem);
            }
        }
    }

    /// True if a volume's mirror runs here, and does not serve or waits for a replica to be dropped.
    pub(crate) fn is_mirror_stalled(&self, id: VolumeId) -> bool {
        let paths = self.paths.borrow();
        let mirror = paths.get(&id).and_then(Path::mirror);
        mirror.is_some_and(|mirror| mirror.phase() != MirrorPhase::Serving || mirror.awaits_drop())
    }

    /// Epoch and scrubber of a volume's mirror, while that serves here.
    pub(crate) fn scrubber(&self, id: VolumeId) -> Option<(Epoch, Scrubber)> {
        let paths = self.paths.borrow();
        let mirror = paths.get(&id)?.mirror()?;
        (mirror.phase() == MirrorPhase::Serving).then(|| (mirror.epoch(), mirror.scrubber()))
    }

    /// Counters of the running mirrors.
    pub(crate) fn mirror_counts(&self) -> Vec<MirrorCounts> {
        let paths = self.paths.borrow();
        paths.iter().filter_map(|(id, path)| Some(MirrorCounts::of(*id, path.mirror()?))).collect()
    }

    /// True if the volume has no export without a mirror, and no job runs that may add or withdraw one.
    fn may_add_path(&self, id: VolumeId) -> bool {
        !self.node.jobs.is_busy(id)
            && !self.node.volumes.entry(id).is_some_and(|entry| entry.exported && !entry.replicated)
    }

    fn add_path(&self, volume: &Arc<DesiredVolume>) {
        let used = self.inherited.get(&volume.id).copied();
        self.paths.borrow_mut().entry(volume.id).or_insert_with(|| Path::new(volume, used));
    }

    /// Ends the paths of deleted volumes and replicas, even if their pool is not open.
    fn end_deleted_paths(&self, desired: &DesiredNode) {
        let tombstones = desired.tombstones.iter();
        let tombstones =
            tombstones.map(|gone| (gone.cluster, gone.volume, gone.generation, Withdrawal::of(gone)));
        let trash = desired.trash.iter();
        let trash = trash.map(|gone| (gone.cluster, gone.volume, gone.generation, Withdrawal::Deleted));
        let mut paths = self.paths.borrow_mut();
        for (cluster, volume, generation, reason) in tombstones.chain(trash) {
            if let Some(path) = paths.get_mut(&volume).filter(|_| cluster == desired.cluster) {
                path.end(&self.context, generation, reason);
            }
        }
    }
}
