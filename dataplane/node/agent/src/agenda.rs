//! Choice of the entries that a pass visits (docs/decisions/0350-keyed-passes.md).
//!
//! A keyed pass leaves out an entry only if the entry is steady, has no mark, and is as in the last desired
//! state. A steady entry is in service as desired, and waits for nothing. Any other entry is visited in every
//! pass, so an entry that waits for a snapshot, a copy, a layer or a fence needs no wake-up of its own.
//!
//! A fault of a pool, or a job of a pool or listener, may concern any entry. Passes are whole while that
//! lasts, and once more after it.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;

use basalt_desired::{
    Content, DesiredNode, DesiredVolume, IntegrityReport, MirrorPhase, MirrorReport, NodeReport, ReplicaRole,
    VolumeHealth, VolumeReport, former_indexes,
};
use basalt_ids::VolumeId;

use crate::node::Node;
use crate::replication::ReplicaSpec;
use crate::report;
use crate::scope::{Positions, Scope};

/// Memory of the reconciler from one pass to the next.
#[derive(Default)]
pub(crate) struct Agenda {
    /// Desired state of the last pass.
    desired: Option<Arc<DesiredNode>>,
    /// Index of each volume in that state.
    indexes: Positions,
    /// Entries that were not steady in the last pass.
    unsteady: BTreeSet<VolumeId>,
    was_node_steady: bool,
    /// Version of the usage at which the report's lists were made for that state.
    lists_version: Option<u64>,
}

impl Agenda {
    /// Begins a pass. Returns `None` before the first desired state.
    pub(crate) fn begin(&mut self, node: &Node) -> Option<Scope> {
        let (marked, desired) = (node.changed.take(), node.desired.current()?);
        let mut ids = std::mem::take(&mut self.unsteady);
        ids.extend(self.adopt(&desired));
        let Some(marked) = marked.filter(|_| self.was_node_steady && node.is_steady()) else {
            return Some(Scope::new(&desired, &self.indexes, None));
        };
        ids.extend(marked);
        Some(Scope::new(&desired, &self.indexes, Some(ids)))
    }

    /// Ends a pass, and brings the `last` report up to date. Returns true if that has changed.
    pub(crate) fn end(&mut self, node: &Node, mut scope: Option<Scope>, last: &mut NodeReport) -> bool {
        let mut report = report::observe(node, scope.as_mut());
        let (visited, mut volumes) = (std::mem::take(&mut report.volumes), std::mem::take(&mut last.volumes));
        let (space, unlisted) = (std::mem::take(&mut last.space), std::mem::take(&mut last.unlisted));
        let unlisted_keys = std::mem::take(&mut last.unlisted_keys);
        let mut has_changed = *last != report;
        *last = NodeReport { space, unlisted, unlisted_keys, ..report };
        self.was_node_steady = node.is_steady();
        if let Some(scope) = &scope {
            let unsteady = scope.volumes().zip(&visited).filter(|(it, seen)| !is_steady(node, it, seen));
            self.unsteady = unsteady.map(|(volume, _)| volume.id).collect();
            has_changed |= self.merge(scope.desired(), &mut volumes, visited);
            last.volumes = volumes;
            has_changed |= self.update_lists(node, scope, last);
            if cfg!(debug_assertions) {
                report::assert_nothing_missed(node, scope, &last.volumes);
            }
        }
        has_changed
    }

    /// Updates the parts of the report that need a walk over all entries: in a whole pass, and after a new
    /// desired state, a job or a measurement. Returns true if the report has changed.
    fn update_lists(&mut self, node: &Node, scope: &Scope, report: &mut NodeReport) -> bool {
        let version = node.pools.usage().version();
        if self.lists_version.replace(version) == Some(version) && scope.ids().is_some() {
            if cfg!(debug_assertions) {
                let has_changed = report::update_usage(node, scope.desired(), report);
                assert!(!has_changed, "a keyed pass has missed a measurement");
            }
            return false;
        }
        let has_changed = report::update_usage(node, scope.desired(), report);
        report::update_unlisted(node, scope.desired(), report) || has_changed
    }

    /// Takes the desired state of a pass. Returns the ids that it has added, changed or dropped.
    fn adopt(&mut self, desired: &Arc<DesiredNode>) -> Vec<VolumeId> {
        let before = self.desired.replace(Arc::clone(desired));
        if before.as_ref().is_some_and(|before| Arc::ptr_eq(before, desired)) {
            return Vec::new();
        }
        self.lists_version = None;
        let known = before.as_ref().map_or(&[][..], |state| state.volumes.as_slice());
        let ids = || desired.volumes.iter().map(|volume| volume.id);
        if !ids().eq(known.iter().map(|volume| volume.id)) {
            self.indexes = Rc::new(ids().zip(0_usize..).collect());
        }
        let (mut changed, mut is_dropped) = (Vec::new(), vec![true; known.len()]);
        for (volume, at) in desired.volumes.iter().zip(former_indexes(known.iter().map(|it| it.id), ids())) {
            if let Some(at) = at {
                is_dropped[at] = false;
            }
            if at.is_none_or(|at| known[at] != *volume) {
                changed.push(volume.id);
            }
        }
        changed
            .extend(known.iter().zip(is_dropped).filter(|(_, is_dropped)| *is_dropped).map(|(it, _)| it.id));
        changed
    }

    /// Puts the reports of the visited entries among `all`. Returns true if that has changed.
    fn merge(&self, desired: &DesiredNode, all: &mut Vec<VolumeReport>, visited: Vec<VolumeReport>) -> bool {
        if !all.iter().map(|report| report.id).eq(desired.volumes.iter().map(|volume| volume.id)) {
            let former = former_indexes(all.iter().map(|it| it.id), desired.volumes.iter().map(|it| it.id));
            let mut known: Vec<_> = all.drain(..).map(Some).collect();
            let mut visited: BTreeMap<_, _> = visited.into_iter().map(|report| (report.id, report)).collect();
            for (volume, at) in desired.volumes.iter().zip(former) {
                all.extend(visited.remove(&volume.id).or_else(|| known[at?].take()));
            }
            return true;
        }
        let mut has_changed = false;
        for report in visited {
            let known = &mut all[self.indexes[&report.id]];
            has_changed |= *known != report;
            *known = report;
        }
        has_changed
    }
}

/// True if an entry is in service as desired, and waits for nothing.
fn is_steady(node: &Node, volume: &DesiredVolume, report: &VolumeReport) -> bool {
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
