//! Differences between the desired and the actual state, as a list of jobs.

use basalt_desired::DesiredNode;

use crate::jobs::Job;
use crate::node::Node;
use crate::scope::Scope;

/// Jobs that are needed to reach the desired state, in the order in which they start.
pub(crate) fn pending(node: &Node, scope: &Scope) -> Vec<Job> {
    let desired: &DesiredNode = scope.desired();
    let Node { listeners, pools, volumes, .. } = node;
    let mut jobs: Vec<_> = listeners.pending(desired).into_iter().map(Job::Listener).collect();
    let open: Vec<String> = pools.open_pools().into_iter().map(|(name, _)| name).collect();
    let closing: Vec<&String> = open.iter().filter(|name| is_to_close(node, name, desired)).collect();
    jobs.extend(closing.iter().map(|name| Job::Pool((*name).clone())));
    for pool in &desired.pools {
        // A pool that is about to close may hold the disks of one that is about to open.
        let waits = !closing.is_empty() && (!open.contains(&pool.name) || closing.contains(&&pool.name));
        if !waits && pools.is_pending(pool, desired) {
            jobs.push(Job::Pool(pool.name.clone()));
        }
    }
    for tombstone in &desired.tombstones {
        if !volumes.is_deleted(tombstone) && open.contains(&tombstone.pool) {
            jobs.push(Job::Deletion(tombstone.volume));
        }
    }
    for trashed in &desired.trash {
        if !volumes.trash().is_applied(trashed) && open.contains(&trashed.pool) {
            jobs.push(Job::Trash(trashed.volume));
        }
    }
    for volume in scope.volumes() {
        if !volumes.is_applied(volume) && open.contains(&volume.pool) {
            jobs.push(Job::Volume(volume.id));
        }
    }
    jobs
}

/// Pending jobs that may start. A pool closes only while no job runs that could use one of its volumes.
pub(crate) fn runnable(node: &Node, scope: &Scope) -> Vec<Job> {
    let mut jobs = pending(node, scope);
    if node.jobs.is_any_busy(|_| true) {
        jobs.retain(|job| !matches!(job, Job::Pool(name) if is_to_close(node, name, scope.desired())));
    }
    jobs
}

/// True if an open pool is no longer desired. A pool with a listed or exported volume stays open. One
/// that is replaced closes once all its volumes have tombstones, which it leaves to the new pool. A pool
/// of another node always closes.
pub(crate) fn is_to_close(node: &Node, name: &str, desired: &DesiredNode) -> bool {
    if node.pools.is_foreign(name, desired) {
        return true;
    }
    if let Some(wanted) =
        desired.pools.iter().find(|wanted| wanted.name == name && node.pools.is_replaced(wanted))
    {
        return node.pools.renewal_obstacle(wanted, desired).is_none();
    }
    let volumes = desired.volumes.iter().map(|volume| &volume.pool);
    let mut used = volumes.chain(desired.tombstones.iter().map(|tombstone| &tombstone.pool));
    node.pools.is_unwanted(name, desired)
        && !used.any(|pool| pool == name)
        && !node.volumes.serves_unlisted(name, desired)
}
