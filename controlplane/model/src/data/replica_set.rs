//! The replicas of a volume or snapshot, in service or in the trash.
//!
//! States store a set in one of two forms. A mirrored set lists its replicas in a [`Replication`], and the
//! dataset's own placement and report are derived from those. A set that never had a mirror has no list:
//! the dataset's placement and report are those of its only replica. This module hides the difference.

use super::{Need, ReplicaState, ReplicaView, Replication, Stage, VolumeObserved, VolumeState, suffices};
use crate::ids::{Bytes, NodeName};
use crate::nodes::{Node, Placement};
use basalt_desired::ReplicaRole;
use basalt_ids::ReplicaId;
use std::sync::Arc;

/// The replicas of a volume or snapshot: one or more, each on another node.
#[derive(Debug, Clone, Copy)]
pub struct ReplicaSet<'a> {
    main: ReplicaView<'a>,
    mirror: Option<&'a Replication>,
}

/// A [`ReplicaSet`] that can be changed.
pub(crate) struct ReplicaSetMut<'a> {
    pub(crate) placement: &'a mut Placement,
    pub(crate) mirror: Option<&'a mut Replication>,
    pub(crate) observed: &'a mut Option<VolumeObserved>,
}

impl<'a> ReplicaSet<'a> {
    pub(crate) fn new(
        placement: &'a Placement,
        mirror: Option<&'a Replication>,
        observed: Option<&'a VolumeObserved>,
        state: &'a VolumeState,
        provisioned: bool,
    ) -> Self {
        let (shown, message) = match state {
            VolumeState::Creating => (ReplicaState::Creating, None),
            VolumeState::Unavailable { message, .. } => (ReplicaState::Unknown, Some(message.as_str())),
            VolumeState::Faulted { message, .. } => (ReplicaState::Faulted, Some(message.as_str())),
            VolumeState::Online
            | VolumeState::Degraded { .. }
            | VolumeState::Released
            | VolumeState::Deleting => (ReplicaState::Online, None),
        };
        let main = ReplicaView {
            id: ReplicaId(1),
            placement,
            state: shown,
            role: ReplicaRole::InSync,
            in_sync: true,
            in_sync_until: None,
            is_target: true,
            rebuild_percent: None,
            message,
            is_online: state.is_served(),
            provisioned,
            observed,
        };
        Self { main, mirror }
    }

    /// Returns all replicas, ascending by id.
    pub fn all(self) -> impl Iterator<Item = ReplicaView<'a>> {
        let listed =
            self.mirror.into_iter().flat_map(|set| set.replicas.iter().map(|it| it.view(set.target)));
        listed.chain(self.mirror.is_none().then_some(self.main))
    }

    /// Returns the in-sync replicas, in service or not.
    pub fn members(self) -> impl Iterator<Item = ReplicaView<'a>> {
        self.all().filter(|replica| replica.in_sync)
    }

    /// Returns the pools that hold a replica.
    pub fn placements(self) -> impl Iterator<Item = &'a Placement> {
        let listed = self.mirror.into_iter().flat_map(|set| &set.replicas).map(|replica| &replica.placement);
        listed.chain(self.mirror.is_none().then_some(self.main.placement))
    }

    /// Returns true if the replicas in the pools that `counts` accepts meet a need.
    pub fn suffices(self, need: Need, counts: impl Fn(&Placement) -> bool) -> bool {
        suffices(need, self.all().filter(|replica| counts(replica.placement)))
    }

    /// Returns the replica on this node.
    pub(crate) fn on(self, node: &NodeName) -> Option<ReplicaView<'a>> {
        self.all().find(|replica| replica.placement.node == *node)
    }

    /// Returns the replica in this pool.
    pub(crate) fn at(self, pool: &Placement) -> Option<ReplicaView<'a>> {
        self.all().find(|replica| replica.placement == pool)
    }

    /// Returns the dataset's own placement and report as a replica. That is the only replica, or a summary of
    /// the target or of an in-sync replica.
    pub(crate) fn main(self) -> ReplicaView<'a> {
        self.main
    }

    /// Returns true if a mirror serves the replicas. A set keeps its mirror when it shrinks to one replica.
    pub fn is_mirrored(self) -> bool {
        self.mirror.is_some()
    }

    /// Returns the size that hosts see; `None` until an only replica has reported one.
    pub fn served_size(self) -> Option<Bytes> {
        let reported = self.main.observed.map(|seen| seen.size).filter(|size| !size.is_zero());
        self.mirror.map(|set| set.served_size).or(reported)
    }

    /// Returns the record of the mirror; `None` if the data plane serves the only replica directly.
    pub(crate) fn mirror(self) -> Option<&'a Replication> {
        self.mirror
    }

    /// Returns the node that serves hosts; `None` while a mirror has no target.
    pub(crate) fn target(self) -> Option<&'a NodeName> {
        self.mirror.is_none_or(|set| set.target.is_some()).then_some(&self.main.placement.node)
    }

    /// Returns the block size in bytes that a mirror has committed.
    pub(crate) fn block_size(self) -> Option<u32> {
        self.mirror?.block_size
    }

    /// Returns the degree to which the in-sync set can be trusted.
    pub(crate) fn stage(self) -> Stage {
        self.mirror.map_or(Stage::Running, |set| set.internal.stage)
    }

    /// Returns true if this pool has a complete replica. An only replica counts even while it is faulted.
    pub(crate) fn is_held_in(self, pool: &Placement) -> bool {
        self.at(pool).is_some_and(|replica| replica.in_sync && (self.mirror.is_none() || !replica.is_lost()))
    }

    /// Returns true if the data is given up. `node` is that of the main replica.
    pub fn is_lost(self, node: Option<&Node>) -> bool {
        self.mirror.is_some_and(Replication::is_lost) || node.is_some_and(|node| self.is_abandoned(node))
    }

    /// Returns true if the set has no mirror, and the disks of its pool on `node` are declared lost.
    pub(crate) fn is_abandoned(self, node: &Node) -> bool {
        self.mirror.is_none() && node.is_lost(&self.main.placement.pool)
    }

    /// Returns the reason why the replica on `node` cannot move to another node.
    pub(crate) fn obstacle(self, node: &Node) -> Option<String> {
        self.mirror.map_or_else(|| node.hindrance(&self.main.placement.pool), Replication::obstacle)
    }
}

impl ReplicaSetMut<'_> {
    /// Changes the record of the mirror, if there is one.
    pub(crate) fn edit_mirror(self, change: impl FnOnce(&mut Replication)) {
        if let Some(set) = self.mirror {
            change(set);
        }
    }

    /// Leaves a mirror without a target, until the scheduler names one.
    pub(crate) fn clear_target(self) {
        self.edit_mirror(|set| set.retarget(None));
    }

    /// Replaces every report, given the last one and the size of the replica. The main replica has `size`.
    pub(crate) fn replace_reports(
        self,
        size: Bytes,
        next: impl Fn(Option<VolumeObserved>, Bytes) -> VolumeObserved,
    ) {
        *self.observed = Some(next(self.observed.take(), size));
        for replica in self.mirror.into_iter().flat_map(|set| &mut set.replicas) {
            let size = replica.size();
            let last = replica.internal.observed.take().map(Arc::unwrap_or_clone);
            replica.internal.observed = Some(next(last, size).into());
        }
    }

    /// Gives the replica on node `from` to node `to`. Its report stays only if `keeps` accepts it.
    pub(crate) fn rename_node(self, from: &NodeName, to: &NodeName, keeps: fn(&VolumeObserved) -> bool) {
        if self.placement.node == *from {
            self.placement.node.clone_from(to);
        }
        let Some(set) = self.mirror else { return drop(self.observed.take_if(|seen| !keeps(seen))) };
        if let Some(replica) = set.replicas.iter_mut().find(|replica| replica.node() == from) {
            replica.placement.node.clone_from(to);
            replica.internal.observed.take_if(|seen| !keeps(seen));
        }
    }

    /// Takes the replica on a node out of a mirrored set. Returns true if the others keep the data. One of
    /// them then becomes the main one.
    pub(crate) fn forget(self, node: &NodeName) -> bool {
        let Some(set) = self.mirror else { return false };
        set.remove(|replica| replica.node() == node);
        let Some(member) = set.members().next().filter(|_| !set.is_lost()) else { return false };
        self.placement.clone_from(&member.placement);
        true
    }
}
