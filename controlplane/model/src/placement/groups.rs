//! Spread groups: the number of a group's other members on each node (docs/internals/spread-groups.md).
//!
//! Every choice of a node asks a [`Crowd`]. It reads the state's index, so its cost does not grow with the
//! number of volumes. A [`GroupPlan`] adds the choices that the state does not show yet.

use crate::data::{Data, DatasetRef, GroupNodes, ReplicaPolicy};
use crate::ids::{GroupName, NodeName, VolumeId};
use crate::nodes::Placement;
use std::collections::BTreeMap;

/// Nodes that were chosen for members of spread groups, by commands or plans that are not applied yet.
#[derive(Debug, Default)]
pub struct GroupPlan {
    chosen: BTreeMap<VolumeId, NodeName>,
    /// Members that each node gains or loses by these choices.
    gains: BTreeMap<GroupName, BTreeMap<NodeName, isize>>,
}

/// Other members of one volume's spread group. The default is that of a volume without a group.
#[derive(Clone, Copy, Default)]
pub(crate) struct Crowd<'a> {
    members: Option<&'a GroupNodes>,
    gains: Option<&'a BTreeMap<NodeName, isize>>,
    /// Node on which the volume itself counts.
    own: Option<&'a NodeName>,
}

impl GroupPlan {
    /// Plan without any choice.
    pub(crate) const NONE: &'static Self = &Self { chosen: BTreeMap::new(), gains: BTreeMap::new() };

    /// Counts a new member in, as `Body::joined_group` has named it.
    pub fn add(&mut self, group: &GroupName, node: &NodeName) {
        self.gain(group, node, 1);
    }

    /// Notes that a volume is to be served by another node.
    pub(crate) fn relocate(&mut self, volume: DatasetRef<'_>, to: &NodeName) {
        let Some((group, present)) = volume.group_node() else { return };
        let former = self.chosen.insert(volume.id, to.clone());
        self.gain(group, former.as_ref().unwrap_or(present), -1);
        self.gain(group, to, 1);
    }

    fn gain(&mut self, group: &GroupName, node: &NodeName, members: isize) {
        *self.gains.entry(group.clone()).or_default().entry(node.clone()).or_default() += members;
    }
}

impl Crowd<'_> {
    /// Returns the number of other members on a node.
    pub(crate) fn on(self, node: &NodeName) -> usize {
        let stored = self.members.and_then(|all| all.get(node)).map_or(0, |ids| ids.len());
        let gained = self.gains.and_then(|all| all.get(node)).copied().unwrap_or_default();
        stored.saturating_add_signed(gained).saturating_sub((self.own == Some(node)).into())
    }

    /// Returns the pool that a `search` finds, if its node has fewer members than that of a preferred pool.
    pub(crate) fn less_crowded(
        self,
        preferred: &Placement,
        search: impl FnOnce() -> Option<Placement>,
    ) -> Option<Placement> {
        let members = self.on(&preferred.node);
        (members > 0).then(search)?.filter(|other| self.on(&other.node) < members)
    }

    /// Returns the number of other members on the volume's own node.
    pub(crate) fn beside(self) -> usize {
        self.own.map_or(0, |node| self.on(node))
    }
}

impl Data {
    /// Returns the other members of a volume's group.
    pub(crate) fn crowd_of<'a>(&'a self, id: VolumeId, plan: &'a GroupPlan) -> Crowd<'a> {
        let Some((group, node)) = self.dataset(id).and_then(DatasetRef::group_node) else {
            return Crowd::default();
        };
        let own = Some(plan.chosen.get(&id).unwrap_or(node));
        Crowd { members: self.group(group), gains: plan.gains.get(group), own }
    }

    /// Returns the members of the group that a new volume or import joins. An import that it begins with is
    /// left out, because the newcomer takes its place.
    pub(crate) fn crowd_for<'a>(
        &'a self,
        policy: &ReplicaPolicy,
        source: Option<VolumeId>,
        plan: &'a GroupPlan,
    ) -> Crowd<'a> {
        let Some(group) = &policy.group else { return Crowd::default() };
        let source = source.and_then(|id| self.dataset(id)?.group_node());
        let own = source.filter(|(other, _)| *other == group).map(|(_, node)| node);
        Crowd { members: self.group(group), gains: plan.gains.get(group), own }
    }
}
