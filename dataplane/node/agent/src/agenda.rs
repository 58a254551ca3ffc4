//! Choice of the entries that a pass visits (docs/decisions/0350-keyed-passes.md).
//!
//! A keyed pass leaves out an entry only if the entry is steady and has no mark. Each change of its desired
//! state marks it. A steady entry is in service as desired, and waits for nothing. Any other entry is
//! visited in every pass, so an entry that waits for a snapshot, a copy, a layer or a fence needs no
//! wake-up of its own.
//!
//! A fault of a pool, or a job of a pool or listener, may concern any entry. Passes are whole while that
//! lasts, and once more after it.

use std::collections::BTreeSet;
use std::sync::Arc;

use basalt_desired::{
    Content, DesiredVolume, IntegrityReport, KeyedReport, MirrorPhase, MirrorReport, ReplicaRole,
    VolumeHealth, VolumeReport,
};
use basalt_ids::VolumeId;

use crate::node::Node;
use crate::replication::ReplicaSpec;
use crate::report;
use crate::scope::Scope;
use crate::unlisted::Unlisted;

/// Memory of the reconciler from one pass to the next.
#[derive(Default)]
pub(crate) struct Agenda {
    /// Entries that were not steady in the last pass.
    unsteady: BTreeSet<VolumeId>,
    /// Ids that were marked for the pass that runs, also if it is a whole one.
    marked: BTreeSet<VolumeId>,
    was_node_steady: bool,
    /// Version of the measurement that the report has.
    usage_version: u64,
    unlisted: Unlisted,
}

impl Agenda {
    /// True if the next pass is a whole one, as far as that is known yet.
    pub(crate) fn is_whole_due(&self, node: &Node) -> bool {
        node.changed.is_all_marked() || !self.was_node_steady
    }

    /// Begins a pass. Returns `None` before the first desired state.
    pub(crate) fn begin(&mut self, node: &Node) -> Option<Scope> {
        let is_whole = self.is_whole_due(node) || !node.is_steady();
        self.marked = node.changed.take();
        let ids = (!is_whole).then(|| &self.marked | &self.unsteady);
        Some(Scope::new(node.desired.current()?, node.desired.listed(), ids))
    }

    /// Ends a pass, and brings the report up to date.
    pub(crate) fn end(&mut self, node: &Node, mut scope: Option<Scope>, report: &mut KeyedReport) {
        let mut seen = report::observe(node, scope.as_mut());
        self.was_node_steady = node.is_steady();
        let Some(scope) = scope else { return report.set_node(seen) };
        let usage = node.pools.usage();
        self.unsteady.clear();
        for (volume, visited) in scope.volumes().iter().zip(std::mem::take(&mut seen.volumes)) {
            self.unsteady.extend((!is_steady(node, volume, &visited)).then_some(volume.id));
            report.set_volume(visited, usage.space_of(&volume.pool, volume.id));
        }
        for dropped in self.marked.iter().filter(|id| scope.find(**id).is_none()) {
            report.remove_volume(*dropped);
        }
        let is_measured = std::mem::replace(&mut self.usage_version, usage.version()) != usage.version();
        if is_measured {
            let space_of = |id| usage.space_of(&scope.find(id)?.pool, id);
            report.set_usage(|id| (usage.of_volume(id), space_of(id)));
        }
        self.unlisted.update(&node.pools, &scope, scope.ids().filter(|_| !is_measured));
        self.unsteady.extend(self.unlisted.ids());
        self.unlisted.report(&mut seen);
        report.set_node(seen);
        if cfg!(debug_assertions) {
            report::assert_nothing_missed(node, &scope, report);
        }
    }
}

/// True if an entry is in service as desired, and waits for nothing.
fn is_steady(node: &Node, volume: &Arc<DesiredVolume>, report: &VolumeReport) -> bool {
    // No event tells of a snapshot that its pool has expended or converted, nor of a later epoch, which
    // changes what an iSCSI path says about its peers.
    let is_polled = volume.gives_way()
        || matches!(volume.content, Content::Imported { .. })
        || volume.policy.iscsi
        || !report.portals.is_empty();
    let is_verified = |integrity: &IntegrityReport| {
        (integrity.unverified, integrity.bad, integrity.scrub_percent) == (Some(0), 0, None)
            && volume.policy.scrub_request.is_none_or(|request| request == integrity.scrubbed_request)
    };
    !is_polled
        && report.health == VolumeHealth::Online
        && report.shortfall.is_none()
        && report.refused_host.is_none()
        && node.volumes.is_applied(volume)
        && !node.jobs.is_busy(volume.id)
        && (!volume.policy.checksums || report.integrity.as_ref().is_some_and(is_verified))
        && ReplicaSpec::of(volume).is_none_or(|spec| is_replica_steady(spec, report))
}

fn is_replica_steady(spec: ReplicaSpec<'_>, report: &VolumeReport) -> bool {
    let Some(replica) = report.replica.as_ref().filter(|_| spec.is_in_sync()) else { return false };
    if spec.source().is_some() {
        return true;
    }
    let serves = |mirror: &MirrorReport| {
        mirror.phase == MirrorPhase::Serving
            && mirror.request.is_none()
            && mirror.rebuilds.is_empty()
            && mirror.failures.is_empty()
            && report.attached_revision == spec.volume.attached.revision
    };
    spec.replication.target.is_some()
        && spec.replication.snapshots_to_take.is_empty()
        && spec.replication.replicas.iter().all(|other| other.role != ReplicaRole::Rebuilding)
        && !report.paths.is_empty()
        && replica.silent_target.is_none()
        && replica.silent_hosts.is_empty()
        && replica.stored.is_none()
        && replica.mirror.as_ref().is_none_or(serves)
}
