//! Offline repairs: the two annotations of the StorageCluster by which `kubectl basalt` keeps the installer
//! out of its way, and tells it the outcome of a recovery. docs/internals/disasters.md has the protocol.

use std::collections::{BTreeMap, BTreeSet};

use basalt_crds::storage_cluster::{API_PORT, Member, MemberStatus};
use basalt_crds::{StorageCluster, StorageNode};
use kube::ResourceExt as _;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::members::{PEER_PORT, socket};
use crate::{Action, ControlView, Machine, Observed};

/// Annotation with the [`Repair`] that is under way. While it exists, the installer changes no workload.
pub const REPAIR_ANNOTATION: &str = "basalt.storage/offline-repair";
/// Annotation with the [`Recovery`] that was carried out last. Every StorageNode has a copy, because the
/// StorageCluster goes with an uninstall, and the directories of retired members do not.
pub const RECOVERY_ANNOTATION: &str = "basalt.storage/last-recovery";

/// Stage of an offline repair. It is stored before the work that it names begins.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "stage")]
pub enum Repair {
    /// Work on the pools of a node, whose daemon is stopped.
    Pools {
        /// Name of the node.
        node: String,
    },
    /// Stop of all members. No directory has been written, so they may start again.
    Stopping,
    /// Creation of a new incarnation in one member's directory. No other member may start again.
    Recovering {
        /// Id of that member.
        member: i64,
        /// Incarnation of its directory before; `None` for an empty one.
        before: Option<u64>,
    },
    /// Start of the member that has the new incarnation.
    Starting {
        /// Id of that member.
        member: i64,
    },
}

impl Repair {
    /// Returns the state in words, with the command that ends it.
    #[must_use]
    pub fn describe(&self) -> String {
        match self {
            Self::Pools { node } => format!(
                "the daemon of {node} is stopped for `kubectl basalt pool`; if that was interrupted, run `kubectl basalt pool resume`"
            ),
            Self::Stopping => {
                "the members are stopped for `kubectl basalt recover`; if that was interrupted, run it \
                               again, or with --cancel"
                    .to_owned()
            }
            Self::Recovering { member, .. } | Self::Starting { member } => format!(
                "`kubectl basalt recover` recovers the control plane on member {member}; if that was interrupted, run it again"
            ),
        }
    }
}

/// Returns the reason why the installer must not act; `None` if no repair is under way.
pub(crate) fn hold(cluster: &StorageCluster) -> Option<String> {
    let repair = serde_json::from_str::<Repair>(cluster.annotations().get(REPAIR_ANNOTATION)?);
    Some(repair.map_or_else(|_| format!("the annotation {REPAIR_ANNOTATION} is set"), |it| it.describe()))
}

/// Outcome of a recovery of the control plane.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Recovery {
    /// Ids of the members of all earlier incarnations, which must never run again.
    pub retired: BTreeSet<i64>,
    /// The survivor, and the new members that are to join it.
    pub members: Vec<Member>,
}

impl Recovery {
    /// Returns the last recovery; an empty one if there was none. Each retires all that the one before has,
    /// so the copy with the most retired members is the latest. In a tie it is the StorageCluster's.
    #[must_use]
    pub fn last(cluster: &StorageCluster, nodes: &[StorageNode]) -> Self {
        let annotations = nodes.iter().map(StorageNode::annotations).chain([cluster.annotations()]);
        let copies = annotations.filter_map(|all| serde_json::from_str(all.get(RECOVERY_ANNOTATION)?).ok());
        copies.max_by_key(|copy: &Self| copy.retired.len()).unwrap_or_default()
    }

    /// Returns the recovery after this one. It retires all members but the survivor, and places new ones on
    /// `machines` until there are as many as before. New ids begin above `highest_id` and above all that
    /// Kubernetes knows.
    #[must_use]
    pub fn next(
        self,
        cluster: &StorageCluster,
        machines: &BTreeMap<String, Machine>,
        former: &[Member],
        survivor: &Member,
        highest_id: i64,
    ) -> Self {
        let recorded = cluster.status.as_ref().map_or(&[][..], |status| &status.members);
        let Self { mut retired, members: placed_last } = self;
        retired
            .extend(former.iter().chain(&cluster.spec.members).chain(&placed_last).map(|member| member.id));
        retired.extend(recorded.iter().map(|member| member.id));
        let highest_id = retired.last().map_or(highest_id, |id| highest_id.max(*id));
        retired.remove(&survivor.id);

        let had_member = |node: &str| former.iter().any(|member| member.node == node);
        let selector = &cluster.spec.pods.control.node_selector;
        let fits = |node: &str, machine: &Machine| {
            machine.ready
                && (had_member(node) || (machine.is_labelled_for_storage() && machine.matches(selector)))
        };
        let wanted = recorded.len().max(usize::try_from(cluster.spec.member_count).unwrap_or(1));
        let wanted = if cluster.spec.members.is_empty() { wanted } else { cluster.spec.members.len() };
        let mut members = vec![survivor.clone()];
        for id in (highest_id + 1..).take(wanted.saturating_sub(1)) {
            let in_zone = |machine: &Machine| {
                let zones = members.iter().filter_map(|member| machines.get(&member.node)).map(Machine::zone);
                zones.filter(|zone| *zone == machine.zone()).count()
            };
            let free = machines
                .iter()
                .filter(|(node, machine)| fits(node, machine) && members.iter().all(|it| it.node != **node));
            let best = free.min_by_key(|(node, machine)| (in_zone(machine), !had_member(node)));
            members.extend(best.map(|(node, _)| Member { id, node: node.clone() }));
        }
        Self { retired, members }
    }

    /// Replaces a list that names a retired member. The chart's values may keep such a list for long.
    pub(crate) fn correct(&self, members: &mut Vec<Member>) {
        if members.iter().any(|member| self.retired.contains(&member.id)) {
            members.clone_from(&self.members);
        }
    }
}

/// Returns the changes that give every StorageNode a copy of the last recovery.
pub(crate) fn copies(observed: &Observed) -> Vec<Action> {
    let last = Recovery::last(&observed.cluster, &observed.storage_nodes);
    if last == Recovery::default() {
        return Vec::new();
    }
    let recovery = json!(last).to_string();
    let is_stale = |node: &&StorageNode| node.annotations().get(RECOVERY_ANNOTATION) != Some(&recovery);
    let record =
        |node: &StorageNode| Action::RecordRecovery { node: node.name_any(), recovery: recovery.clone() };
    observed.storage_nodes.iter().filter(is_stale).map(record).collect()
}

/// Returns the changes that let the new members of the last recovery into the raft group. A group that has
/// changed in another way since then is left alone.
pub(crate) fn additions(observed: &Observed, members: &[MemberStatus], control: &ControlView) -> Vec<Action> {
    let last = Recovery::last(&observed.cluster, &observed.storage_nodes);
    let placed: BTreeSet<_> = last.members.iter().map(|member| member.id).collect();
    let is_as_placed = control.members.keys().all(|id| placed.contains(id));
    let is_missing = |id: &i64| is_as_placed && placed.contains(id) && !control.members.contains_key(id);
    let add = |member: &MemberStatus| Action::AddMember {
        id: member.id,
        peer_address: socket(member, PEER_PORT),
        api_address: socket(member, API_PORT),
    };
    members.iter().filter(|member| is_missing(&member.id)).map(add).collect()
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::Node;

    use super::*;

    fn members(placed: &[(i64, &str)]) -> Vec<Member> {
        placed.iter().map(|(id, node)| Member { id: *id, node: (*node).to_owned() }).collect()
    }

    fn cluster(last: &Recovery) -> StorageCluster {
        let spec = json!({
            "image": {"repository": "r", "tag": "1", "pullPolicy": "Never"},
            "sidecars": {"provisioner": "p", "attacher": "a", "resizer": "r", "snapshotter": ""},
            "memberCount": 3, "volumeDefaults": {"thin": true}, "daemon": {"pin": true}, "kubeletDir": "/k",
        });
        let metadata = json!({"annotations": {RECOVERY_ANNOTATION: json!(last).to_string()}});
        serde_json::from_value(json!({"metadata": metadata, "spec": spec})).unwrap()
    }

    fn machine(name: &str, zone: &str, ready: &str) -> (String, Machine) {
        let node = json!({
            "metadata": {"labels": {"basalt.storage/storage": "true", basalt_crds::ZONE_LABEL: zone}},
            "status": {"conditions": [{"type": "Ready", "status": ready}]},
        });
        (name.to_owned(), Machine::from(&serde_json::from_value::<Node>(node).unwrap()))
    }

    #[test]
    fn new_members_get_unused_ids_and_ready_nodes_in_other_zones() {
        let machines = [
            ("a", "x", "False"),
            ("b", "y", "True"),
            ("c", "z", "True"),
            ("d", "y", "True"),
            ("e", "x", "True"),
        ];
        let machines = machines.map(|(name, zone, ready)| machine(name, zone, ready)).into();
        let former = members(&[(1, "a"), (2, "b"), (3, "c")]);
        let first =
            Recovery::default().next(&cluster(&Recovery::default()), &machines, &former, &former[1], 6);
        assert_eq!(
            first,
            Recovery { retired: [1, 3].into(), members: members(&[(2, "b"), (7, "c"), (8, "e")]) }
        );
        // The log of the second survivor has not heard of member 8, and neither has a DaemonSet.
        let second =
            first.clone().next(&cluster(&first), &machines, &first.members[..2], &first.members[1], 7);
        assert_eq!((second.retired, second.members[1].id), ([1, 2, 3, 8].into(), 9));
    }

    #[test]
    fn the_latest_copy_of_a_recovery_counts() {
        let first = Recovery { retired: [1, 3].into(), members: members(&[(2, "b"), (4, "a")]) };
        let second = Recovery { retired: [1, 2, 3].into(), members: members(&[(4, "a")]) };
        for (own, copy) in [(&first, &second), (&second, &first)] {
            let node = json!({"metadata": cluster(copy).metadata, "spec": {"pools": []}});
            assert_eq!(Recovery::last(&cluster(own), &[serde_json::from_value(node).unwrap()]), second);
        }
    }

    #[test]
    fn values_that_name_a_retired_member_never_start_it() {
        let last = Recovery { retired: [1, 3].into(), members: members(&[(2, "b"), (4, "a")]) };
        let (mut stale, mut later) = (members(&[(1, "a"), (2, "b")]), members(&[(2, "b"), (5, "c")]));
        last.correct(&mut stale);
        last.correct(&mut later);
        assert_eq!((stale, later), (last.members, members(&[(2, "b"), (5, "c")])));
    }
}
