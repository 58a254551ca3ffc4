//! Replacement of a member whose machine or directory is lost (docs/internals/machines.md).
//!
//! The operator only chooses the successor and asks for it. The leader adds it as a learner, and swaps the
//! two in one step of joint consensus once it has caught up. So the number of voters never changes, and no
//! member that answers is ever removed for one that does not.

use basalt_crds::StorageClusterStatus;
use basalt_crds::nodes::Replacement;
use basalt_crds::storage_cluster::{API_PORT, MemberStatus};
use k8s_openapi::jiff::SignedDuration;
use kube::ResourceExt as _;

use crate::members::{PEER_PORT, socket, subject};
use crate::nodes::Changes;
use crate::workloads::{WORKLOAD, member_name};
use crate::{Action, ControlView, Machine, NodeAction, Observed};

/// Exit status of `basalt-control` when the group knows its id with another directory.
const EXIT_DIRECTORY_LOST: i32 = 3;
/// Time for which a member must be silent when its loss is a stated fact.
const CONFIRMATION: SignedDuration = SignedDuration::from_mins(2);
/// Time after which a container that still runs has outlived the cause of its last exit.
const RECOVERY: SignedDuration = SignedDuration::from_secs(60);
/// Default of `spec.nodes.replaceMemberAfter`.
const TIMEOUT_DEFAULT: SignedDuration = SignedDuration::from_hours(1);

/// Evidence that a silent member will not return.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Loss {
    Directory,
    NodeAbandoned,
    NodeDown,
}

/// Begins, continues or ends a replacement.
pub(crate) fn advance(
    observed: &Observed,
    control: &ControlView,
    status: &mut StorageClusterStatus,
    changes: &mut Changes,
) {
    let is_pinned = !observed.cluster.spec.members.is_empty();
    if let Some(pending) = status.replacement.take() {
        if !is_pinned && control.members.contains_key(&pending.old.id) {
            proceed(observed, control, pending, status, changes);
        }
        return;
    }
    // Any other difference between the members and the group is a person's work in progress.
    if !control.members.keys().eq(status.members.iter().map(|member| &member.id)) {
        return;
    }
    let has_majority =
        control.members.values().filter(|healthy| **healthy).count() > control.members.len() / 2;
    let mut chosen = None;
    for member in &status.members {
        let Some((loss, is_due)) = loss(observed, control, member, changes) else { continue };
        let spare = spare(observed, control, &status.members, member, loss);
        let note = match spare {
            _ if is_pinned => "it is not replaced automatically while spec.members is set".to_owned(),
            None => "no node can take its place: label a further node for storage".to_owned(),
            Some((node, address)) => {
                let note = format!(
                    "it will be replaced on {node} after {:#} of silence",
                    delay(observed, loss).unwrap_or_default()
                );
                if is_due && has_majority && chosen.is_none() {
                    let id = control.machines.highest_member.checked_add(1);
                    chosen = id.map(|id| (member.clone(), MemberStatus { id, node, address }));
                }
                note
            }
        };
        changes.notes.insert(subject(member.id), note);
    }
    if let Some((old, new)) = chosen {
        changes.notes.remove(&subject(old.id));
        status.replacement = Some(Replacement { new: new.id, old: old.clone() });
        exchange(&mut status.members, old.id, new);
    }
}

/// Takes the next step while the old member is in the group. A successor that is lost too is taken back.
fn proceed(
    observed: &Observed,
    control: &ControlView,
    pending: Replacement,
    status: &mut StorageClusterStatus,
    changes: &mut Changes,
) {
    let Some(new) = status.members.iter().find(|member| member.id == pending.new).cloned() else { return };
    let is_lost = loss(observed, control, &new, changes).is_some_and(|(_, is_due)| is_due);
    let was_removed = control.machines.highest_member >= new.id;
    match (control.members.contains_key(&new.id), is_lost) {
        (true, false) => (),
        (true, true) => changes.act(NodeAction::RemoveMember(new.id)),
        (false, _) if was_removed => return exchange(&mut status.members, new.id, pending.old),
        // Also a successor that is lost is asked for first, so that its id is known as used.
        (false, _) => changes.act(NodeAction::ReplaceMember {
            old: pending.old.id,
            new: new.id,
            peer_address: socket(&new, PEER_PORT),
            api_address: socket(&new, API_PORT),
        }),
    }
    // Two members of one node would need the same ports.
    let old = member_name(pending.old.id);
    if new.node == pending.old.node && observed.daemon_sets.iter().any(|set| set.name_any() == old) {
        changes.actions.push(Action::Retire(old));
    }
    status.replacement = Some(pending);
}

fn exchange(members: &mut Vec<MemberStatus>, leaving: i64, coming: MemberStatus) {
    members.retain(|member| member.id != leaving);
    members.push(coming);
    members.sort_by_key(|member| member.id);
}

/// Returns the evidence against a member that the leader does not hear, and true if it has held long enough.
fn loss(
    observed: &Observed,
    control: &ControlView,
    member: &MemberStatus,
    changes: &mut Changes,
) -> Option<(Loss, bool)> {
    if control.members.get(&member.id) == Some(&true) {
        return None;
    }
    let loss = match observed.machines.get(&member.node) {
        Some(machine) if machine.ready && has_lost_directory(observed, member.id) => Loss::Directory,
        _ if control.machines.abandoned.contains(&member.node) => Loss::NodeAbandoned,
        // A Node is also absent while Kubernetes is rebuilt, or until an upgraded machine joins again.
        None => Loss::NodeDown,
        // A cordon announces maintenance, which may take any time.
        Some(machine) if !machine.ready && !machine.cordoned => Loss::NodeDown,
        Some(_) => return None,
    };
    let delay = delay(observed, loss)?;
    Some((loss, changes.held(format!("lost/{}/{loss:?}", member.id), observed) >= delay))
}

/// Returns the time for which the evidence must hold; `None` if no member is to be replaced.
fn delay(observed: &Observed, loss: Loss) -> Option<SignedDuration> {
    let timeout = match &observed.cluster.spec.nodes.replace_member_after {
        None => TIMEOUT_DEFAULT,
        Some(text) => text.parse().ok().filter(SignedDuration::is_positive)?,
    };
    Some(if loss == Loss::NodeDown { timeout } else { timeout.min(CONFIRMATION) })
}

fn has_lost_directory(observed: &Observed, id: i64) -> bool {
    let name = member_name(id);
    let own = observed.pods.iter().filter(|pod| pod.labels().get(WORKLOAD) == Some(&name));
    let mut containers = own.filter_map(|pod| pod.status.as_ref()?.container_statuses.as_ref()?.first());
    containers.any(|container| {
        let started = container.state.as_ref().and_then(|state| state.running.as_ref()?.started_at.as_ref());
        if started.is_some_and(|started| observed.now.duration_since(started.0) > RECOVERY) {
            return false;
        }
        let last_end = [&container.state, &container.last_state]
            .into_iter()
            .find_map(|state| state.as_ref()?.terminated.as_ref());
        last_end.is_some_and(|end| end.exit_code == EXIT_DIRECTORY_LOST)
    })
}

/// Returns the successor's node and address: the same node if only the directory is lost, and otherwise one
/// without a member, in the zone with the fewest.
fn spare(
    observed: &Observed,
    control: &ControlView,
    members: &[MemberStatus],
    lost: &MemberStatus,
    loss: Loss,
) -> Option<(String, String)> {
    if loss == Loss::Directory {
        return Some((lost.node.clone(), lost.address.clone()));
    }
    let fits = |(node, machine): &(&String, &Machine)| {
        machine.is_labelled_for_storage()
            && machine.ready
            && !machine.cordoned
            && !machine.addresses.is_empty()
            && machine.matches(&observed.cluster.spec.pods.control.node_selector)
            && !control.machines.abandoned.contains(*node)
            && members.iter().all(|member| member.node != **node)
    };
    let staying = members.iter().filter(|member| member.id != lost.id);
    let zones: Vec<_> =
        staying.filter_map(|member| Some(observed.machines.get(&member.node)?.zone())).collect();
    let crowding = |machine: &Machine| zones.iter().filter(|zone| **zone == machine.zone()).count();
    let (node, machine) =
        observed.machines.iter().filter(fits).min_by_key(|(_, machine)| crowding(machine))?;
    Some((node.clone(), machine.addresses.first()?.to_string()))
}
