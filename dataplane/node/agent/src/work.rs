//! Bodies of the jobs: the steps that involve several parts of the node, in the order that keeps data safe.
//!
//! Each job records its own outcome. A job that records none stays pending and runs again at once.

use std::collections::BTreeSet;
use std::sync::Arc;

use basalt_clock::{mark, planted};
use basalt_desired::{
    Content, DesiredNode, DesiredPool, DesiredVolume, EntryChange, Problem, Provision, Reason, Tombstone,
};
use basalt_exports::{DRAIN_POLL, Withdrawal};
use basalt_ids::{ClusterId, Epoch, Generation, VolumeId};
use basalt_lvol::{PoolClient, PoolHealth, VolumeError, VolumeStatus};
use basalt_replica::discard_partial_copies;
use futures::future::join_all;

use crate::jobs::{Job, ReconcileError};
use crate::node::Node;
use crate::plan::is_to_close;
use crate::pools::{Succession, needs_resumption};
use crate::replication::{ReplicaSpec, awaits_snapshot};
use crate::volumes::{
    Provisioned, is_expended, may_convert_import, restore_from_trash, set_expendable, unexpected_replica,
    volume_problem,
};

/// Runs one job to its end. `entry` is that of its volume in `desired`.
pub(crate) async fn run(node: &Node, job: &Job, desired: &DesiredNode, entry: Option<Arc<DesiredVolume>>) {
    match job {
        Job::Listener(bind) => node.jobs.record(job, node.listeners.reconcile(*bind, desired)),
        Job::Pool(name) => reconcile_pool(node, job, name, desired).await,
        Job::Deletion(id) => delete_volume(node, job, *id, desired).await,
        Job::Trash(id) => trash_volume(node, job, *id, desired).await,
        Job::Volume(_) => {
            if let Some(wanted) = entry {
                reconcile_volume(node, job, &wanted, desired).await;
            }
        }
    }
}

/// Makes all failed jobs due, and those that wait for a snapshot pending, after a change that may help them.
fn retry_all(node: &Node) {
    node.jobs.reset(|_| true);
    node.volumes.invalidate_waiting();
}

/// True if two desired states agree on the settings of the node and its pools, on which any job may depend.
pub(crate) fn has_same_settings(one: &DesiredNode, other: &DesiredNode) -> bool {
    (&one.pools, &one.listeners, &one.foreign_pools) == (&other.pools, &other.listeners, &other.foreign_pools)
        && (one.unsafe_no_iommu, one.log_checksums) == (other.unsafe_no_iommu, other.log_checksums)
        && one.revision.incarnation == other.revision.incarnation
}

/// Makes the failed jobs due whose entries a new desired state has changed. All others keep their back-off,
/// so that a stream of changes does not repeat them each time. `before` is `None` if the settings differ.
pub(crate) fn retry_changed(
    node: &Node,
    before: Option<&DesiredNode>,
    after: &DesiredNode,
    changes: &[EntryChange],
) {
    fn differs<T: PartialEq>(before: &[T], after: &[T], is_own: impl Fn(&&T) -> bool) -> bool {
        before.iter().find(&is_own) != after.iter().find(&is_own)
    }
    let Some(before) = before else { return retry_all(node) };
    let changed: BTreeSet<_> = changes.iter().map(|change| change.id).collect();
    node.jobs.reset(|job| match job {
        Job::Listener(_) | Job::Pool(_) => false,
        Job::Deletion(id) => differs(&before.tombstones, &after.tombstones, |it| it.volume == *id),
        Job::Trash(id) => differs(&before.trash, &after.trash, |it| it.volume == *id),
        Job::Volume(id) => changed.contains(id),
    });
    // A snapshot that a mirror is to take waits only for its commit, which changes its own entry.
    let awaits_commit = |volume: &DesiredVolume| {
        matches!(volume.content, Content::SnapshotOf(_))
            && ReplicaSpec::of(volume).is_some_and(|spec| spec.in_sync().next().is_none())
    };
    node.volumes.invalidate_waiting_among(|volume| !awaits_commit(volume));
}

/// Stores the last checkpoints of the open pools for the next start. After a failure older ones stay stored.
pub(crate) async fn store_checkpoints(node: &Node) {
    node.desired.amend(|desired| node.pools.note_checkpoints(desired)).await;
}

/// Takes a pool one step towards its desired state.
async fn reconcile_pool(node: &Node, job: &Job, name: &str, desired: &DesiredNode) {
    if is_to_close(node, name, desired) {
        let is_replaced =
            desired.pools.iter().any(|wanted| wanted.name == name && node.pools.is_replaced(wanted));
        if let Some(pool) =
            node.pools.get(name).filter(|_| is_replaced || node.pools.is_foreign(name, desired))
        {
            vacate(node, &pool, name, desired).await;
        }
        node.pools.close(name).await;
        node.jobs.succeeded(job);
        // Other pools may have failed because this one held their disks.
        return retry_all(node);
    }
    let Some(wanted) = desired.pools.iter().find(|pool| pool.name == name) else { return };
    let Some(pool) = node.pools.get(name) else { return open_pool(node, job, wanted, desired).await };
    if let Some(step) = node.pools.replace_lead(&pool, wanted, desired).await {
        if step == Ok(Succession::Closing) {
            vacate(node, &pool, name, desired).await;
            // The export of a pool with a dead lead fails, and the new lead gets its state from memory.
            drop(pool.export().await);
        }
        return node.jobs.record(job, step.map(drop));
    }
    if !needs_resumption(&pool) && node.pools.has_unlisted_member(wanted) {
        // A blank disk that joins in place of a removed one ends the wait for that one's return.
        let grown = node.pools.grow(&pool, wanted, desired).await;
        if !node.pools.needs_reopening(wanted) {
            return node.jobs.record(job, grown);
        }
    }
    let reopens = node.pools.needs_reopening(wanted);
    let examines = !reopens && node.pools.awaits_renewal(wanted);
    if examines {
        node.jobs.failed(job, node.pools.examine_idle_disks(wanted, desired).await);
    }
    if needs_resumption(&pool) {
        resume_pool(node, job, &pool).await;
    } else if !reopens && !examines {
        node.jobs.record(job, node.pools.grow(&pool, wanted, desired).await);
    }
    if reopens {
        node.jobs.record(job, close_to_reopen(node, &pool, wanted, desired).await);
    }
}

async fn open_pool(node: &Node, job: &Job, wanted: &DesiredPool, desired: &DesiredNode) {
    match node.pools.open(wanted, desired).await {
        Ok((pool, unfinished)) => {
            node.volumes.trash().adopt(desired, &wanted.name, &pool);
            node.jobs.succeeded(job);
            if let Some(problem) = unfinished {
                node.jobs.failed(job, problem);
            }
        }
        Err(error) => node.jobs.failed(job, error),
    }
    store_checkpoints(node).await;
}

/// Makes a pool writable again after a failed write of its metadata. Its volumes stay exported throughout.
async fn resume_pool(node: &Node, job: &Job, pool: &PoolClient) {
    match pool.resume().await {
        Ok(()) => {
            mark!("agent-pool-resumed");
            node.jobs.succeeded(job);
            retry_all(node);
        }
        Err(reason) => node.jobs.failed(job, Problem::new(Reason::IoError, reason)),
    }
}

/// Closes a pool so that the next job opens it again. After an error the pool stays in service.
async fn close_to_reopen(
    node: &Node,
    pool: &PoolClient,
    wanted: &DesiredPool,
    desired: &DesiredNode,
) -> Result<(), Problem> {
    let close_cache = node.pools.begin_reopening(pool, wanted, desired).await?;
    vacate(node, pool, &wanted.name, desired).await;
    if let Err(reason) = pool.export().await {
        tracing::warn!(pool = wanted.name, "closed the pool uncleanly: {reason}");
    }
    node.pools.keep_stopped(pool).await;
    close_cache.await;
    Ok(())
}

/// Ends all use of a pool's volumes, and makes their jobs pending for when it is open again.
async fn vacate(node: &Node, pool: &PoolClient, name: &str, desired: &DesiredNode) {
    let elsewhere: BTreeSet<VolumeId> =
        desired.volumes.iter().filter(|volume| volume.pool != name).map(|volume| volume.id).collect();
    while node.jobs.is_any_busy(|id| !elsewhere.contains(&id)) {
        node.handle.sleep(DRAIN_POLL).await;
    }
    let mut here: BTreeSet<VolumeId> = desired.volumes.iter().map(|volume| volume.id).collect();
    here.extend(node.volumes.ids().into_iter().filter(|id| pool.volume(*id).is_some()));
    join_all(here.difference(&elsewhere).map(|id| vacate_volume(node, *id))).await;
}

/// Ends all use of a volume by hosts and peers, as the end of the process would.
pub(crate) async fn vacate_volume(node: &Node, id: VolumeId) {
    node.integrity.release(id);
    // The path of a replicated volume needs no pool.
    if !node.replication.has_path(id)
        && let Err(problem) = node.volumes.withdraw(id, Withdrawal::ForNow).await
    {
        tracing::warn!(volume = %id, "cannot withdraw a volume: {}", problem.message);
    }
    node.replication.suspend(id).await;
    node.imports.release(id).await;
    node.volumes.invalidate(id);
}

async fn reconcile_volume(node: &Node, job: &Job, wanted: &Arc<DesiredVolume>, desired: &DesiredNode) {
    match provision(node, wanted, desired).await {
        // The snapshot that the volume waits for may have changed meanwhile, so the job runs again.
        Ok(None) if node.desired.current().is_some_and(|now| now.revision != desired.revision) => {}
        Ok(outcome) => {
            node.volumes.record(wanted, outcome.as_ref());
            // With an unapplied change the volume stays in service, and the job is retried.
            node.jobs.record(job, outcome.and_then(|volume| volume.unapplied).map_or(Ok(()), Err));
        }
        Err(error) => node.jobs.failed(job, error),
    }
}

/// Returns `None` for a volume that waits for a snapshot, and for a snapshot that its pool has expended.
async fn provision(
    node: &Node,
    wanted: &Arc<DesiredVolume>,
    desired: &DesiredNode,
) -> Result<Option<Provisioned>, ReconcileError> {
    let Some(pool) = node.pools.get(&wanted.pool) else {
        return Err(Problem::new(Reason::PoolNotReady, "the pool is not open").into());
    };
    pool.note_revision(desired.revision);
    if let Some(VolumeStatus::Trash(_)) = pool.volume(wanted.id) {
        restore_from_trash(&pool, wanted).await?;
    }
    node.pools.check_running(&pool, wanted.id)?;
    if awaits_seal(&pool, wanted) || is_expended(&pool, wanted) {
        return Ok(None);
    }
    if let (Content::RestoredFrom(source), Provision::Create) = (wanted.content, wanted.provision)
        && let Some(source) = desired.volumes.iter().find(|it| it.id == source && !it.gives_way())
    {
        // The snapshot's own job may come later, and the pool must not delete what the restore reads.
        set_expendable(&pool, source).await?;
    }
    node.integrity.repair_origin(&pool, wanted, desired).await?;
    if let Content::SnapshotOf(origin) = wanted.content
        && let Some(tombstone) =
            desired.tombstones.iter().find(|it| (it.volume, &it.pool) == (origin, &wanted.pool))
    {
        // The snapshot saves a replica for the trash, which must work in a full pool too.
        let generation = tombstone.generation;
        pool.tell(move |pool| pool.waive_reservation(origin, generation));
    }
    if wanted.replication.is_some() {
        return node.replication.provision(&pool, wanted, desired).await;
    }
    if node.replication.has_path(wanted.id) {
        return Err(unexpected_replica().into());
    }
    if awaits_snapshot(&pool, wanted, desired) {
        return Ok(None);
    }
    node.volumes.reconcile_unreplicated(&pool, wanted, may_convert_import(wanted, desired)).await.map(Some)
}

/// True for an import whose snapshot is not durable yet.
fn awaits_seal(pool: &PoolClient, wanted: &DesiredVolume) -> bool {
    matches!((wanted.content, wanted.provision), (Content::Imported { .. }, Provision::Create))
        && matches!(pool.volume(wanted.id), None | Some(VolumeStatus::Changing))
}

/// Carries out a tombstone.
async fn delete_volume(node: &Node, job: &Job, id: VolumeId, desired: &DesiredNode) {
    let Some(tombstone) = desired.tombstones.iter().find(|tombstone| tombstone.volume == id) else { return };
    let Some(pool) = node.pools.get(&tombstone.pool) else { return };
    pool.note_revision(desired.revision);
    let delete = async || delete_once_saved(&pool, tombstone, desired).await;
    let reason = Withdrawal::of(tombstone);
    let result =
        remove_volume(node, id, &pool, (tombstone.cluster, tombstone.generation), reason, delete).await;
    if result.is_ok() {
        mark!("agent-volume-deleted");
        node.volumes.mark_deleted(tombstone);
        node.pools.forget_stopped(id);
    }
    node.jobs.record(job, result);
}

/// Moves a volume to the trash.
async fn trash_volume(node: &Node, job: &Job, id: VolumeId, desired: &DesiredNode) {
    let Some(wanted) = desired.trash.iter().find(|trashed| trashed.volume == id) else { return };
    let Some(pool) = node.pools.get(&wanted.pool) else { return };
    pool.note_revision(desired.revision);
    let delete = async || pool.trash_volume(id, wanted.generation, wanted.order).await;
    let result =
        remove_volume(node, id, &pool, (wanted.cluster, wanted.generation), Withdrawal::Deleted, delete)
            .await;
    if result.is_ok() {
        mark!("agent-volume-trashed");
        node.volumes.trash().record(wanted, &pool);
    }
    node.jobs.record(job, result);
}

/// Withdraws a volume from its peers and hosts, then calls `delete`. Succeeds if the volume does not exist.
async fn remove_volume(
    node: &Node,
    id: VolumeId,
    pool: &PoolClient,
    (cluster, generation): (ClusterId, Generation),
    reason: Withdrawal,
    delete: impl AsyncFnOnce() -> Result<(), VolumeError>,
) -> Result<(), Problem> {
    if cluster != pool.cluster() && !planted!("agent-foreign-tombstone") {
        mark!("agent-tombstone-refused");
        let message = format!("the request to delete {id} comes from another cluster, {cluster}");
        return Err(Problem::new(Reason::TombstoneRefused, message));
    }
    // The pool will refuse an outdated generation, so hosts must not be told of a deletion. An only copy even
    // stays in service: no other node can have taken its place.
    let reason = match pool.volume(id) {
        Some(VolumeStatus::Ready(record, _))
            if record.generation > generation && record.replica.membership.is_none() =>
        {
            let message = format!("volume {id} has been in use since its deletion, and is not deleted again");
            return Err(Problem::new(Reason::TombstoneRefused, message));
        }
        Some(VolumeStatus::Ready(record, _)) if record.generation > generation => Withdrawal::ForNow,
        _ => reason,
    };
    node.imports.release(id).await;
    node.replication.release(id).await;
    node.volumes.withdraw(id, reason).await?;
    discard_partial_copies(pool, |snapshot| snapshot == id).await.map_err(|error| volume_problem(&error))?;
    match delete().await {
        Ok(()) => {}
        Err(VolumeError::NotFound(_)) if matches!(pool.health(), PoolHealth::Online) => {}
        // A read-only pool may lack its last change, so a volume that is not found may reappear.
        Err(VolumeError::NotFound(_)) => {
            let message = "the pool is read-only, and it is unknown whether it holds the volume";
            return Err(Problem::new(Reason::PoolReadOnly, message));
        }
        Err(error) => return Err(volume_problem(&error)),
    }
    node.volumes.remove(id);
    Ok(())
}

/// Deletes a volume, unless a snapshot of it must be taken first. A discarded replica leaves its pool's trash
/// for that snapshot: a restored control plane has forgotten its deletion, and it may have the newest data.
async fn delete_once_saved(
    pool: &PoolClient,
    tombstone: &Tombstone,
    desired: &DesiredNode,
) -> Result<(), VolumeError> {
    let (id, generation) = (tombstone.volume, tombstone.generation);
    let unsaved = pool.volume(id).filter(|_| has_pending_snapshot(pool, id, desired));
    match unsaved {
        Some(VolumeStatus::Trash(deleted)) if tombstone.replica.is_some() && deleted <= generation => {
            pool.restore_volume(id, generation, Epoch::default()).await?;
            Err(VolumeError::Busy(id))
        }
        Some(VolumeStatus::Ready(..) | VolumeStatus::Changing) => Err(VolumeError::Busy(id)),
        _ => pool.delete_volume(id, generation).await,
    }
}

/// True while a desired snapshot of a volume has not been taken. A replica that was discarded in favour of
/// another one reaches the trash as such a snapshot.
fn has_pending_snapshot(pool: &PoolClient, id: VolumeId, desired: &DesiredNode) -> bool {
    let is_ready = |id| matches!(pool.volume(id), Some(VolumeStatus::Ready(..)));
    let is_pending = |snapshot: &Arc<DesiredVolume>| {
        (snapshot.content, snapshot.provision) == (Content::SnapshotOf(id), Provision::Create)
            && snapshot.replication.is_none()
            && !is_ready(snapshot.id)
    };
    desired.volumes.iter().any(is_pending)
}
