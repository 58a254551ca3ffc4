//! Space that each volume and snapshot takes in its pools, as the nodes have measured it.
//!
//! A pool charges each chunk once, to the oldest volume or snapshot that holds it. So the charges in a pool
//! add up to its use, and a volume with its snapshots takes the sum of their charges.

use super::Data;
use crate::ids::{Bytes, NodeName, VolumeId};
use crate::nodes::Placement;
use basalt_desired::SpaceReport;
use serde::{Deserialize, Serialize, Serializer};
use std::collections::BTreeMap;

/// Space of one volume or snapshot in one pool. May lag by a few seconds.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct SpaceUse {
    /// Volume or snapshot.
    pub id: VolumeId,
    /// Node and pool.
    pub placement: Placement,
    /// Share of the pool's used space. Shared data is charged once, to its oldest holder.
    pub charged: Bytes,
    /// Data that nothing else holds, so that a deletion would free it.
    pub exclusive: Bytes,
    /// Free space that the pool holds for the overwrites of a thick volume.
    pub reserved: Bytes,
    /// Sum of `charged` and of the charges of its snapshots in the pool.
    pub with_snapshots: Bytes,
    /// True for a snapshot that is deleted when a pool needs its space.
    pub expendable: bool,
}

impl SpaceUse {
    /// Creates the entry of a volume or snapshot that takes no space.
    pub fn new(id: VolumeId, placement: Placement) -> Self {
        let (charged, exclusive, reserved, with_snapshots, expendable) = Default::default();
        Self { id, placement, charged, exclusive, reserved, with_snapshots, expendable }
    }
}

/// Last measurements of the replicas of one volume or snapshot, ascending by node. They are stored as a map,
/// which in memory would take four times the space.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(from = "BTreeMap<NodeName, SpaceReport>")]
pub(crate) struct Measurements(Vec<(NodeName, SpaceReport)>);

impl Measurements {
    fn get(&self, node: &NodeName) -> Option<SpaceReport> {
        self.0.iter().find(|(other, _)| other == node).map(|(_, report)| *report)
    }

    fn set(&mut self, node: &NodeName, report: Option<SpaceReport>) {
        self.0.retain(|(other, _)| other != node);
        if let Some(report) = report {
            self.0.reserve_exact(1);
            self.0.insert(self.0.partition_point(|(other, _)| other < node), (node.clone(), report));
        }
    }
}

impl From<BTreeMap<NodeName, SpaceReport>> for Measurements {
    fn from(map: BTreeMap<NodeName, SpaceReport>) -> Self {
        Self(map.into_iter().collect())
    }
}

impl Serialize for Measurements {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.0.iter().map(|(node, report)| (node, report)))
    }
}

impl Data {
    /// Returns the space of a volume or snapshot in each pool that has measured it. The pool of its
    /// `placement` comes first.
    pub(crate) fn space_of(&self, id: VolumeId) -> Vec<SpaceUse> {
        let entry = |placement: &Placement| {
            let report = self.measured(id, &placement.node)?;
            Some(SpaceUse {
                charged: Bytes(report.charged),
                exclusive: Bytes(report.exclusive),
                reserved: Bytes(report.reserved),
                with_snapshots: self.charged_with_snapshots(id, placement),
                expendable: self.expendable.contains(&id),
                ..SpaceUse::new(id, placement.clone())
            })
        };
        self.pools_of(id).into_iter().filter_map(entry).collect()
    }

    /// Returns the ids of the measured volumes and snapshots after `after`, in ascending order.
    pub(crate) fn measured_ids(&self, after: Option<VolumeId>) -> impl Iterator<Item = VolumeId> {
        self.space.after(after.as_ref()).map(|(id, _)| *id)
    }

    /// Returns the last measurement of a node's replica.
    pub(crate) fn measured(&self, id: VolumeId, node: &NodeName) -> Option<SpaceReport> {
        self.space.get(&id)?.get(node)
    }

    /// Returns the sum of the charges of a volume and its snapshots in a pool, as far as they are measured.
    pub(crate) fn charged_with_snapshots(&self, id: VolumeId, placement: &Placement) -> Bytes {
        // An import is its own source.
        let snapshots = self.snapshots_of(id).filter(|snapshot| snapshot.id != id);
        let here = snapshots.filter(|snapshot| snapshot.placements().any(|at| at == placement));
        let own = self.pools_of(id).contains(&placement).then_some(id);
        let reports = here.map(|it| it.id).chain(own).filter_map(|id| self.measured(id, &placement.node));
        Bytes(reports.map(|report| report.charged).fold(0, u64::saturating_add))
    }

    /// Returns the measurements of a node that differ from the stored ones.
    pub(crate) fn space_changes(
        &self,
        node: &NodeName,
        reports: &BTreeMap<VolumeId, SpaceReport>,
    ) -> BTreeMap<VolumeId, SpaceReport> {
        let is_new = |(id, report): &(&VolumeId, &SpaceReport)| {
            basalt_clock::mark!("report-entry-compared");
            self.measured(**id, node) != Some(**report)
                && self.pools_of(**id).iter().any(|at| at.node == *node)
        };
        reports.iter().filter(is_new).map(|(id, report)| (*id, *report)).collect()
    }

    /// Returns the pools of a volume or snapshot, that of its `placement` first.
    fn pools_of(&self, id: VolumeId) -> Vec<&Placement> {
        let Some(dataset) = self.dataset(id) else { return Vec::new() };
        let mut all = Vec::from_iter(dataset.replicas.placements());
        all.sort_by_key(|placement| *placement != dataset.replicas.main().placement);
        all
    }

    pub(crate) fn is_measured(&self, id: VolumeId) -> bool {
        self.space.contains_key(&id)
    }

    pub(crate) fn record_space(&mut self, id: VolumeId, node: &NodeName, report: SpaceReport) {
        self.space.edit(&id, |reports| reports.set(node, Some(report)));
    }

    /// Forgets the measurement of a replica that is removed.
    pub(crate) fn forget_space(&mut self, id: VolumeId, node: &NodeName) {
        self.space.edit(&id, |reports| reports.set(node, None));
    }

    /// Hands the measurements of a renamed node over.
    pub(crate) fn rename_in_space(&mut self, from: &NodeName, to: &NodeName) {
        for reports in self.space.values_mut() {
            if let Some(report) = reports.get(from) {
                reports.set(from, None);
                reports.set(to, Some(report));
            }
        }
    }
}
