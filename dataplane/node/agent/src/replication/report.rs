//! Reports and counters of replicas.

use std::collections::BTreeSet;

use basalt_desired::{MirrorPhase, MirrorReport, Problem, Reason, ReplicaReport, VolumeHealth, VolumeReport};
use basalt_exports::Exports;
use basalt_ids::VolumeId;
use basalt_lvol::PoolClient;
use basalt_mirror::{Mirror, MirrorStats};

use super::dependencies::Dependencies;
use super::path::Path;
use super::replicas::Replicas;
use super::spec::ReplicaSpec;
use crate::volumes::released;

/// Counters of a mirror that runs on this node.
#[derive(Clone, Debug)]
pub struct MirrorCounts {
    /// Volume of the mirror.
    pub volume: VolumeId,
    /// Gauges, and counters since its start.
    pub stats: MirrorStats,
}

impl MirrorCounts {
    pub(super) fn of(volume: VolumeId, mirror: &Mirror) -> Self {
        Self { volume, stats: mirror.stats() }
    }
}

/// Report of a replica, without the progress of a snapshot's copy. `pool` is given once the replica exists.
pub(super) fn replica_report(
    node: &Dependencies,
    replicas: &Replicas,
    spec: ReplicaSpec<'_>,
    path: Option<&Path>,
    pool: Option<&PoolClient>,
) -> ReplicaReport {
    let (id, epoch) = (spec.volume.id, spec.volume.epoch);
    let mirror =
        || path.map_or_else(|| MirrorReport::idle(epoch, MirrorPhase::Fencing), |path| path.report(epoch));
    let (hosts, silent_hosts) = hosts(&node.exports, id);
    let member = replicas.member(id).filter(|member| member.id == spec.local.id);
    ReplicaReport {
        id: spec.local.id,
        block_size: pool.map(|pool| pool.block_size().bytes()),
        silent_target: replicas.confirmed_silent_target(id),
        hosts,
        mirror: spec.volume.is_target().then(mirror),
        copied_percent: None,
        stored: member.and_then(|member| member.stored.clone()),
        write_through: pool.is_some_and(|pool| !pool.has_write_cache()),
        silent_hosts,
    }
}

/// Connected hosts of a volume: those that respond, and those that do not.
pub(crate) fn hosts(exports: &Exports, id: VolumeId) -> (BTreeSet<String>, BTreeSet<String>) {
    let silent = exports.silent_hosts(id);
    (exports.hosts(id).filter(|host| !silent.contains(host)).collect(), silent)
}

/// Reason why a healthy replica cannot serve hosts.
pub(super) fn path_problem(spec: ReplicaSpec<'_>, path: &Path, is_stopped: bool) -> Option<Problem> {
    if !spec.volume.serve {
        return (!path.is_busy()).then(released);
    }
    let stops = is_stopped.then(|| Problem::new(Reason::DaemonStops, "the node's daemon is shutting down"));
    stops.or_else(|| path.problem.clone())
}

/// Reports the last in-sync replica as online although writes to its disk fail. Hosts can read it, and a
/// rebuild can save its data.
pub(super) fn keep_readable(report: &mut VolumeReport) {
    if let VolumeHealth::Unavailable(
        problem @ Problem { reason: Reason::DiskErrors | Reason::DiskFull, .. },
    ) = &report.health
    {
        report.shortfall = Some(problem.clone());
        report.health = VolumeHealth::Online;
    }
}
