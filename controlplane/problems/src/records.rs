//! State of the control plane, as the rules read it.

use basalt_client::{MemberInfo, MemberRole};
use basalt_model::{ClusterId, Need, Node, NodeName, Placement, ReplicaSet, Snapshot, Volume, VolumeState};

use crate::{Finding, Subject, data, nodes};

/// State of the control plane.
#[derive(Clone, Copy, Debug, Default)]
pub struct Records<'a> {
    /// Id of the cluster.
    pub cluster: Option<ClusterId>,
    /// Result of [`crate::read_members`].
    pub members: &'a [MemberInfo],
    /// All nodes.
    pub nodes: &'a [Node],
    /// All volumes.
    pub volumes: &'a [Volume],
    /// All snapshots.
    pub snapshots: &'a [Snapshot],
    /// Result of [`crate::read_operations`].
    pub operations: &'a [Finding],
}

impl Records<'_> {
    /// Returns each problem and each unfinished operation, with causes and effects side by side.
    pub fn findings(&self) -> Vec<Finding> {
        let mut all: Vec<_> = self.members.iter().filter_map(of_member).collect();
        let holdings = nodes::Holdings::new(*self);
        all.extend(self.nodes.iter().flat_map(|node| nodes::findings(node, &holdings)));
        all.extend(data::findings(self));
        all.extend_from_slice(self.operations);
        all
    }

    /// Names the volumes and snapshots that have an in-sync replica in the chosen pools, and none in service
    /// elsewhere. Also names the snapshots that wait for a repair from there.
    pub fn only_copies(&self, is_here: impl Fn(&Placement) -> bool) -> Vec<String> {
        let is_alone = |state: &VolumeState, set: ReplicaSet<'_>| {
            !matches!(state, VolumeState::Creating | VolumeState::Deleting)
                && set.members().any(|it| is_here(it.placement))
                && !set.suffices(Need::Serve, |at| !is_here(at))
        };
        let volumes = self.volumes.iter().filter(|it| is_alone(&it.state, it.replicas()));
        let snapshots = self.snapshots.iter().filter(|it| it.import.is_none());
        let snapshots = snapshots.filter_map(|it| {
            if is_alone(&it.state, it.replicas()) {
                return Some(format!("snapshot {}", it.name));
            }
            let is_awaited =
                !it.is_going() && it.placements().any(|at| is_here(at) && it.awaits_repair_from(at));
            is_awaited.then(|| format!("some blocks of snapshot {}", it.name))
        });
        volumes.map(|it| format!("volume {}", it.name)).chain(snapshots).collect()
    }

    pub(crate) fn node(&self, name: &NodeName) -> Option<&Node> {
        self.nodes.iter().find(|node| node.name == *name)
    }
}

fn of_member(member: &MemberInfo) -> Option<Finding> {
    let message = match (member.role, member.active) {
        (MemberRole::Waiting, _) => "was added but has never connected: start it, or remove it".to_owned(),
        (_, Some(false)) => format!("does not answer the leader at {}", member.peer_address),
        _ => return None,
    };
    Some(Finding::worded(&Subject::new("member", member.id), "MemberMissing", &message))
}
