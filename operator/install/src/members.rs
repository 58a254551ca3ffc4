//! Placement of the control plane's members. A member is tied to its data directory on one node, so its node
//! is chosen once and recorded.

use std::collections::BTreeMap;

use basalt_crds::StorageClusterStatus;
use basalt_crds::nodes::Replacement;
use basalt_crds::storage_cluster::{API_PORT, Member, MemberStatus, STORAGE_LABEL};
use kube::ResourceExt as _;
use thiserror::Error;

use crate::repair::Recovery;
use crate::{ControlView, Machine, Observed, Problems};

/// Annotation of every StorageNode with a copy of the members. StorageNodes outlive the release and its
/// namespace, as the data does.
pub const MEMBERS_ANNOTATION: &str = "basalt.storage/members";
/// Port on a member's node for the other members.
pub(crate) const PEER_PORT: u16 = 7441;

/// Reason why the members cannot be placed.
#[derive(Debug, Error)]
pub(crate) enum PlacementError {
    #[error(
        "{wanted} members need as many ready nodes with the label {STORAGE_LABEL}=true and those of spec.pods.control.nodeSelector, and there are {found}: label more nodes"
    )]
    TooFewNodes { wanted: usize, found: usize },
    #[error("member {}: there is no Node {} with an internal IP address; correct spec.members", .0.id, .0.node)]
    NoAddress(Member),
    #[error("member {} is bound to the disk of {}: give a member on another node a new id in spec.members", .0.id, .0.node)]
    Moved(MemberStatus),
    #[error(
        "StorageNodes belong to cluster {0}, whose members are not recorded: list in spec.members the nodes that have a \
         directory /var/lib/basalt/control-ID. After a recovery or a replacement, first move the directories of retired \
         members away: together they could form a second control plane"
    )]
    Forgotten(String),
}

/// Returns the members' addresses for clients, as `--control` takes them.
#[must_use]
pub fn endpoints(members: &[MemberStatus]) -> String {
    members.iter().map(|member| socket(member, API_PORT)).collect::<Vec<_>>().join(",")
}

/// Returns the member's address with a port.
pub(crate) fn socket(MemberStatus { address, .. }: &MemberStatus, port: u16) -> String {
    if address.contains(':') { format!("[{address}]:{port}") } else { format!("{address}:{port}") }
}

/// Returns the members by id: those of the spec, else those that are recorded, else a first choice.
pub(crate) fn place(observed: &Observed) -> Result<Vec<MemberStatus>, PlacementError> {
    let recorded = recorded(observed);
    let mut members = observed.cluster.spec.members.clone();
    if members.is_empty() {
        members.extend(recorded.iter().map(|member| Member { id: member.id, node: member.node.clone() }));
    }
    if members.is_empty() {
        members = choose(observed)?;
    }
    Recovery::last(&observed.cluster, &observed.storage_nodes).correct(&mut members);
    members.sort_by_key(|member| member.id);
    // A placement can be corrected until the control plane has first answered.
    let bound = observed.cluster.status.as_ref().is_some_and(|status| status.cluster_id.is_some());
    let locate = |member: Member| {
        let before = match recorded.iter().find(|before| before.id == member.id) {
            Some(before) if before.node == member.node => Some(before.address.clone()),
            Some(before) if bound => return Err(PlacementError::Moved(before.clone())),
            _ => None,
        };
        let own = observed.machines.get(&member.node).into_iter().flat_map(|machine| &machine.addresses);
        // The raft group knows the member by its recorded address, so that is preferred to the node's first
        // address.
        let address = own.map(ToString::to_string).min_by_key(|address| Some(address) != before.as_ref());
        match address.or(before) {
            Some(address) => Ok(MemberStatus { id: member.id, node: member.node, address }),
            None => Err(PlacementError::NoAddress(member)),
        }
    };
    members.into_iter().map(locate).collect()
}

fn recorded(observed: &Observed) -> Vec<MemberStatus> {
    let own = observed.cluster.status.as_ref().map(|status| status.members.clone());
    let mut copies =
        observed.storage_nodes.iter().filter_map(|node| node.annotations().get(MEMBERS_ANNOTATION));
    own.filter(|members| !members.is_empty())
        .or_else(|| copies.find_map(|copy| serde_json::from_str(copy).ok()))
        .unwrap_or_default()
}

/// Chooses storage nodes by name, one from each zone in turn.
fn choose(observed: &Observed) -> Result<Vec<Member>, PlacementError> {
    if let Some(cluster) = observed.known_cluster() {
        return Err(PlacementError::Forgotten(cluster.to_owned()));
    }
    let mut per_zone = BTreeMap::new();
    let mut ranked = Vec::new();
    let selector = &observed.cluster.spec.pods.control.node_selector;
    let fits =
        |machine: &Machine| machine.is_labelled_for_storage() && machine.ready && machine.matches(selector);
    for (name, machine) in observed.machines.iter().filter(|(_, machine)| fits(machine)) {
        let rank = per_zone.entry(machine.zone()).and_modify(|rank| *rank += 1).or_insert(0_usize);
        ranked.push((*rank, name));
    }
    ranked.sort();
    let wanted = usize::try_from(observed.cluster.spec.member_count).unwrap_or(1);
    let chosen = ranked.get(..wanted).ok_or(PlacementError::TooFewNodes { wanted, found: ranked.len() })?;
    Ok((1..).zip(chosen).map(|(id, (_, node))| Member { id, node: (*node).clone() }).collect())
}

/// Compares the members with the raft group. Except for the replacement of a lost member, only an
/// administrator changes the group, since a removal cannot be undone.
pub(crate) fn problems(status: &StorageClusterStatus, control: &ControlView) -> Problems {
    let members = &status.members;
    let unlisted = || control.members.keys().filter(|id| members.iter().all(|member| member.id != **id));
    // A successor has a higher id. So the list is older than the group, as after a restore of Kubernetes.
    let is_succeeded = |id: i64| !control.members.contains_key(&id) && unlisted().any(|other| *other > id);
    let first_succeeded = members.iter().map(|member| member.id).find(|id| is_succeeded(*id));
    let mut problems = Problems::new();
    for member @ MemberStatus { id, .. } in members {
        let message = match control.members.get(id) {
            Some(true) => continue,
            Some(false) => "it does not answer, or has not caught up".to_owned(),
            None if is_succeeded(*id) => "it has left the group: leave it out of spec.members".to_owned(),
            None => format!(
                "it is not in the group: kubectl basalt members add {id} --peer-address {} --api-address {}",
                socket(member, PEER_PORT),
                socket(member, API_PORT)
            ),
        };
        problems.insert(subject(*id), message);
    }
    for id in unlisted() {
        let message = if first_succeeded.is_some_and(|old| old < *id) {
            "it has replaced a member: list it with its node in spec.members; kubectl basalt members shows its address".to_owned()
        } else {
            format!("it is not in spec.members: kubectl basalt members remove {id}")
        };
        problems.insert(subject(*id), message);
    }
    if let Some(Replacement { old, new }) = &status.replacement {
        problems
            .insert(subject(old.id), format!("it is lost with {}, and member {new} replaces it", old.node));
        problems.entry(subject(*new)).and_modify(|message| *message = "it has not caught up yet".to_owned());
    }
    problems
}

/// Returns the subject of a member's problems.
pub(crate) fn subject(id: i64) -> String {
    format!("member/{id}")
}
