//! Report of the node's actual state, gathered from all its parts.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;

use basalt_desired::{
    Content, DesiredNode, DesiredPool, DesiredVolume, KeyedReport, NodeReport, PoolReport, Problem,
    Provision, Reason, VolumeHealth, VolumeReport,
};
use basalt_ids::VolumeId;
use basalt_lvol::PoolHealth;

use crate::jobs::Job;
use crate::listeners::tcp_listeners;
use crate::node::Node;
use crate::scope::Scope;
use crate::volumes::{VolumeEntry, is_expended, released};
use crate::{newer_copies, plan};

/// Forgets the state that is no longer about the desired state, and reports the rest. The report has
/// only the volumes in `scope`, which becomes whole if the node turns out not to be steady. It lacks the
/// space of the volumes, and the [unlisted](crate::unlisted) replicas and keys.
pub(crate) fn observe(node: &Node, scope: Option<&mut Scope>) -> NodeReport {
    let not_stored = node.desired.problem();
    let Some(scope) = scope else {
        return NodeReport { problems: not_stored.into_iter().collect(), ..NodeReport::default() };
    };
    let desired = Arc::clone(scope.desired());
    let pending = plan::pending(node, scope);
    node.jobs.retain(&pending);
    node.volumes.forget_unlisted_deletions(&desired);
    node.pools.refresh(&desired);
    node.volumes.trash().detect_purges(&desired, &node.pools);
    if !node.is_steady() {
        scope.widen();
    }

    let endpoints = node.listeners.endpoints();
    let mut volumes: Vec<_> =
        scope.volumes().iter().map(|volume| volume_report(node, &desired, volume, &endpoints)).collect();
    report_full_pools(node, scope, &mut volumes);
    node.exports.report_hosts(&mut volumes);
    node.replication.report(scope, &endpoints, node.stopped.get(), &mut volumes);
    node.integrity.report(&mut volumes);
    let mut report = NodeReport {
        revision: desired.revision,
        settled: node.jobs.is_settled(&pending),
        pools: pools(node, &desired),
        volumes,
        deleted: node.volumes.deleted(&desired),
        trash: node.volumes.trash().reports(&desired, &node.pools),
        newer: newer_copies::find(node, scope),
        endpoints,
        problems: not_stored.into_iter().chain(node_problems(node, &desired)).collect(),
        ..NodeReport::default()
    };
    node.exports.report(&desired, &mut report);
    report
}

/// Compares a keyed pass with a whole one: no entry outside `scope` needs a job, has an outdated path, or has
/// another state than in `report`. Facts that are polled, such as hosts, may lag and are not compared.
pub(crate) fn assert_nothing_missed(node: &Node, scope: &Scope, report: &KeyedReport) {
    let Some(ids) = scope.ids() else { return };
    let (desired, endpoints) = (scope.desired(), node.listeners.endpoints());
    assert_eq!(report.volume_count(), desired.volumes.len(), "only desired volumes have a report");
    for volume in desired.volumes.iter().filter(|it| !ids.contains(&it.id)) {
        let (id, now) = (volume.id, volume_report(node, desired, volume, &endpoints));
        let known = report.volume(id).expect("each desired volume has a report");
        assert!(node.volumes.is_applied(volume), "a keyed pass has missed the job of {id}");
        assert!(node.replication.is_path_current(volume), "a keyed pass has missed the path of {id}");
        assert_eq!(known.allocated, now.allocated, "a keyed pass has missed a measurement of {id}");
        let is_same = (known.generation, known.size, &known.health, &known.shortfall)
            == (now.generation, now.size, &now.health, &now.shortfall);
        // Another reactor may find a disk removed at any time. The next pass is whole then.
        assert!(is_same || !node.is_steady(), "a keyed pass has left {known:?} instead of {now:?}");
    }
}

fn allocated(node: &Node, id: VolumeId) -> u64 {
    node.pools.usage().of_volume(id)
}

/// Reports of the desired pools.
fn pools(node: &Node, desired: &DesiredNode) -> Vec<PoolReport> {
    let report = |pool: &DesiredPool| {
        let failure = node.jobs.error(&Job::Pool(pool.name.clone())).map(|error| error.problem);
        node.pools.report(pool, desired, failure.as_ref())
    };
    desired.pools.iter().map(report).collect()
}

/// Problems of the jobs that have no report of their own.
fn node_problems(node: &Node, desired: &DesiredNode) -> impl Iterator<Item = Problem> {
    let listeners = tcp_listeners(desired).map(|listener| Job::Listener(listener.bind));
    let deletions = desired.tombstones.iter().map(|tombstone| Job::Deletion(tombstone.volume));
    let trash = desired.trash.iter().map(|trashed| Job::Trash(trashed.volume));
    listeners.chain(deletions).chain(trash).filter_map(|job| node.jobs.error(&job)).map(|error| error.problem)
}

fn volume_report(
    node: &Node,
    desired: &DesiredNode,
    volume: &DesiredVolume,
    endpoints: &[SocketAddr],
) -> VolumeReport {
    let (entry, untried) = (node.volumes.entry(volume.id), VolumeEntry::default());
    let entry = entry.as_deref().unwrap_or(&untried);
    let health = match entry.exported {
        _ if volume.gives_way()
            && node.pools.get(&volume.pool).is_some_and(|pool| is_expended(&pool, volume)) =>
        {
            unavailable(Reason::Expended, "its pool needed the space, and has deleted it")
        }
        _ if let Some(loss) = node.pools.loss_of(desired, &volume.pool, volume.id) => {
            VolumeHealth::Faulted(loss)
        }
        true => exported_health(node, volume, endpoints),
        false => unexported_health(node, desired, volume, entry),
    };
    VolumeReport {
        id: volume.id,
        generation: entry.applied.as_ref().map_or(Default::default(), |applied| applied.generation),
        size: entry.size,
        allocated: allocated(node, volume.id),
        shortfall: entry.exported.then(|| unapplied_change(node, volume)).flatten(),
        refused_host: None,
        attached_revision: entry.attached_revision,
        replica: None,
        integrity: None,
        paths: if health == VolumeHealth::Online && volume.serve { endpoints.to_vec() } else { Vec::new() },
        portals: Vec::new(),
        health,
    }
}

/// Reason why an exported volume is not entirely as desired.
fn unapplied_change(node: &Node, volume: &DesiredVolume) -> Option<Problem> {
    let read_only = || match node.pools.get(&volume.pool)?.health() {
        PoolHealth::Online => None,
        PoolHealth::ReadOnly(reason) => {
            let message = format!(
                "hosts can read, but their writes may fail, because pool {} is read-only: {reason}",
                volume.pool
            );
            Some(Problem::new(Reason::PoolReadOnly, message))
        }
    };
    let failure = node.jobs.error(&Job::Volume(volume.id)).map(|error| error.problem);
    failure.or_else(read_only).or_else(|| node.layers.unapplied_change(volume.id))
}

/// Marks the volumes whose writes a full pool refuses: thin ones, and thick ones with snapshots while the
/// pool does not cover their reservations.
fn report_full_pools(node: &Node, scope: &Scope, reports: &mut [VolumeReport]) {
    let desired: &DesiredNode = scope.desired();
    let affected =
        || scope.volumes().iter().map(|volume| node.pools.usage().is_full(&volume.pool).then_some(volume));
    let source = |volume: &Arc<DesiredVolume>| match volume.content {
        Content::SnapshotOf(source) => Some(source),
        Content::Blank | Content::RestoredFrom(_) | Content::Imported { .. } => None,
    };
    let sources: BTreeSet<_> = affected().flatten().filter_map(source).collect();
    for (volume, report) in affected().zip(reports) {
        let Some(volume) = volume.filter(|volume| volume.serve && !volume.policy.read_only) else { continue };
        let usage = node.pools.usage();
        let is_uncovered = usage.reserve_missing(&volume.pool) > 0 && sources.contains(&volume.id);
        if report.health == VolumeHealth::Online && (volume.thin || is_uncovered) {
            let reserved = match usage.reserved(&volume.pool) {
                0 => "",
                _ => " or reserved for thick volumes",
            };
            let unless = match volume.replication {
                Some(_) => ", unless the volume can go on without this replica",
                None => "",
            };
            let message = format!(
                "pool {} of node {} is full{reserved}, so hosts get Capacity Exceeded for writes that need new space{unless}: trim file systems, \
                 delete snapshots or volumes, or grow the pool",
                volume.pool, desired.node
            );
            // Refused writes matter more than a change of a layer that has yet to take effect.
            let is_of_layer =
                |problem: &Problem| matches!(problem.reason, Reason::LayerWaiting | Reason::LayerFailed);
            if report.shortfall.as_ref().is_none_or(is_of_layer) {
                report.shortfall = Some(Problem::new(Reason::OutOfSpace, message));
            }
        }
    }
}

fn exported_health(node: &Node, volume: &DesiredVolume, endpoints: &[SocketAddr]) -> VolumeHealth {
    if endpoints.is_empty() {
        return unavailable(Reason::NoListener, "the node listens on no address");
    }
    match node.pools.failing_disk_of(&volume.pool, volume.id) {
        Some(problem) => unavailable(problem.reason, format!("pool {}: {}", volume.pool, problem.message)),
        None => VolumeHealth::Online,
    }
}

fn unexported_health(
    node: &Node,
    desired: &DesiredNode,
    volume: &DesiredVolume,
    entry: &VolumeEntry,
) -> VolumeHealth {
    let pool = &volume.pool;
    if !desired.pools.iter().any(|desired| desired.name == *pool) {
        return unavailable(Reason::PoolUnknown, format!("the node has no pool {pool}"));
    }
    if node.pools.get(pool).is_none() {
        return match node.jobs.error(&Job::Pool(pool.clone())) {
            Some(error) if error.lost => VolumeHealth::Faulted(error.problem),
            Some(error) => {
                unavailable(Reason::PoolNotReady, format!("pool {pool}: {}", error.problem.message))
            }
            None => untried_health(volume),
        };
    }
    match node.jobs.error(&Job::Volume(volume.id)) {
        Some(error) if error.lost => VolumeHealth::Faulted(error.problem),
        Some(error) => VolumeHealth::Unavailable(error.problem),
        None if is_new_snapshot(node, volume, entry) => VolumeHealth::Creating,
        None if entry.applied.is_none() => untried_health(volume),
        None if entry.awaits_snapshot() => VolumeHealth::Creating,
        // A snapshot is never exported to hosts, so it is online once it exists.
        None if volume.content.is_snapshot() => VolumeHealth::Online,
        None => VolumeHealth::Unavailable(released()),
    }
}

/// True for a new snapshot that no job has found yet. A mirror takes it, so the control plane may commit it
/// and expect it here before its job has run.
fn is_new_snapshot(node: &Node, volume: &DesiredVolume, entry: &VolumeEntry) -> bool {
    volume.content.is_snapshot()
        && entry.size == 0
        && node.pools.is_newer_than_opening(&volume.pool, volume.id)
}

/// Health of a volume whose job has not run yet.
fn untried_health(volume: &DesiredVolume) -> VolumeHealth {
    match volume.provision {
        Provision::Create => VolumeHealth::Creating,
        Provision::Expect => unavailable(Reason::PoolNotReady, "the volume is being opened"),
    }
}

fn unavailable(reason: Reason, message: impl std::fmt::Display) -> VolumeHealth {
    VolumeHealth::Unavailable(Problem::new(reason, message))
}
