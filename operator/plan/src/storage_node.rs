//! The plan for one `StorageNode`.

use basalt_crds as crds;
use basalt_crds::StorageNodeStatus;
use basalt_model::{ClusterId, Mutation, Node, NodeName, NodeSpec, Refusal, TrashItem};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use k8s_openapi::jiff::Timestamp;

use crate::definition::{Cause, Definition};
use crate::intent::Intent;
use crate::kind::{self, Kind, Next, Pass};
use crate::object::Facts;
use crate::spec::{named, node_spec};
use crate::{InvalidSpec, ObservedNode, Plan, Progress, Removal, Seen, storage_node_status};

/// Relation between an object that is not being deleted and the control plane.
#[derive(Debug)]
pub(crate) enum Situation<'a> {
    /// The control plane cannot be asked.
    Unreachable(&'a str),
    /// The node was registered with another cluster than the one that answers.
    OtherCluster { recorded: &'a str, answering: ClusterId },
    /// The status says that the node was registered, and the control plane has no record of it.
    NoRecord,
    /// Another object owns the node of this name.
    NameTaken(&'a Node),
    /// The specification is invalid.
    Invalid { error: InvalidSpec, present: Option<&'a ObservedNode> },
    /// The node is not registered yet.
    Wanted(Intent),
    /// The node is registered and differs from the specification.
    Drifted { present: &'a ObservedNode, intent: Intent },
    /// The specification leaves out a pool that holds volumes or snapshots.
    PoolInUse(&'a ObservedNode, Refusal),
    /// The specification leaves out a pool without which deleted data cannot be restored.
    PoolHoldsTrash(&'a ObservedNode, Vec<&'a TrashItem>),
    /// The node is registered as specified.
    Settled(&'a ObservedNode),
}

/// Progress of the deletion of a node.
#[derive(Debug)]
pub(crate) enum Deletion<'a> {
    /// The control plane cannot be asked.
    Unreachable(&'a str),
    /// The node is registered with another cluster.
    OtherCluster { recorded: &'a str, answering: ClusterId },
    /// New volumes are kept away first.
    Cordon(Intent),
    /// Volumes are on it: it stays until they are gone.
    InUse(&'a ObservedNode),
    /// Deleted data cannot be restored without it: it stays until that data is gone, or is given up.
    HoldsTrash(&'a ObservedNode, Vec<&'a TrashItem>),
    /// The node holds nothing, and its deletion is requested.
    Requested(Intent),
    /// The control plane has nothing of this object, or nothing any more.
    Done,
    /// The object goes with its definition; the node stays as it is.
    DefinitionRemoved,
    /// The apiserver does not say whether the object was deleted, or its definition.
    DefinitionUnknown(&'a str),
}

/// Plans the next step for a `StorageNode`. `progress` has the results of the plans before.
#[must_use]
pub fn plan_storage_node(
    object: &crds::StorageNode,
    definition: &Definition,
    seen: &Seen<ObservedNode>,
    progress: &Progress,
    now: Timestamp,
) -> Plan<StorageNodeStatus> {
    kind::plan(object, definition, seen, progress, now)
}

impl Kind for crds::StorageNode {
    type Observed = ObservedNode;
    type Status = StorageNodeStatus;

    fn metadata(&self) -> &ObjectMeta {
        &self.metadata
    }

    fn status(&self) -> Option<&StorageNodeStatus> {
        self.status.as_ref()
    }

    /// Nodes are few, and the tests of the firewall take a ready node for one that answers.
    fn shows_every_outage(&self) -> bool {
        true
    }

    fn plan_live(pass: &Pass<'_, Self>) -> Plan<StorageNodeStatus> {
        let (situation, rejection) =
            (assess(pass.object, &pass.facts, pass.seen), pass.progress.last_rejection());
        let next = match &situation {
            Situation::Wanted(intent) | Situation::Drifted { intent, .. } => Next::request(intent),
            Situation::Settled(_) => Next::Settled,
            _ => Next::Retry,
        };
        pass.finish(storage_node_status::live(pass, &situation, rejection), next, rejection)
    }

    fn plan_deletion(pass: &Pass<'_, Self>) -> Plan<StorageNodeStatus> {
        let deletion = deletion(pass.object, &pass.facts, pass.definition, pass.seen);
        let rejection = pass.progress.last_rejection();
        let next = match &deletion {
            Deletion::Cordon(intent) | Deletion::Requested(intent) => Next::request(intent),
            Deletion::Done | Deletion::DefinitionRemoved => Next::RemoveFinalizer,
            _ => Next::Retry,
        };
        pass.finish(storage_node_status::deleted(pass, &deletion, rejection), next, rejection)
    }
}

fn assess<'a>(
    object: &'a crds::StorageNode,
    facts: &Facts<'_>,
    seen: &'a Seen<ObservedNode>,
) -> Situation<'a> {
    let (cluster, state) = match seen {
        Seen::Unreachable { message } => return Situation::Unreachable(message),
        Seen::Answered { cluster, found } => (*cluster, found),
    };
    let recorded = object.status.as_ref().and_then(|status| status.cluster_id.as_deref());
    if let Some(other) = recorded.filter(|recorded| *recorded != cluster.to_string()) {
        return Situation::OtherCluster { recorded: other, answering: cluster };
    }
    let asked = named("metadata.name", NodeName::new(facts.name))
        .and_then(|name| Ok((name, node_spec(&object.effective_spec())?)));
    let Some(node) = &state.node else {
        return match (recorded, asked) {
            (Some(_), _) => Situation::NoRecord,
            (None, Err(error)) => Situation::Invalid { error, present: None },
            (None, Ok((name, spec))) => Situation::Wanted(put(facts, 0, name, spec)),
        };
    };
    // A node that was registered without an object can be taken over: its daemon and its disks stay what they
    // are.
    if node.uid.as_ref().is_some_and(|uid| *uid != facts.owner) {
        return Situation::NameTaken(node);
    }
    match asked {
        Err(error) => Situation::Invalid { error, present: Some(state) },
        Ok((_, spec)) if node.uid.is_some() && node.spec == spec => Situation::Settled(state),
        Ok((name, spec)) => {
            if let Some(removal) = Removal::of(object, node) {
                if let Some(refusal) = removal.pool_in_use(state) {
                    return Situation::PoolInUse(state, refusal);
                }
                if let Some(trash) = removal.blocking_trash(&state.trash) {
                    return Situation::PoolHoldsTrash(state, trash);
                }
            }
            Situation::Drifted { present: state, intent: put(facts, node.modified.0, name, spec) }
        }
    }
}

fn deletion<'a>(
    object: &'a crds::StorageNode,
    facts: &Facts<'_>,
    definition: &'a Definition,
    seen: &'a Seen<ObservedNode>,
) -> Deletion<'a> {
    match definition.cause(facts) {
        Cause::Deleted => {}
        Cause::DefinitionRemoved => return Deletion::DefinitionRemoved,
        Cause::DefinitionUnknown(message) => return Deletion::DefinitionUnknown(message),
    }
    let (cluster, state) = match seen {
        Seen::Unreachable { message } => return Deletion::Unreachable(message),
        Seen::Answered { cluster, found } => (*cluster, found),
    };
    let recorded = object.status.as_ref().and_then(|status| status.cluster_id.as_deref());
    if let Some(other) = recorded.filter(|recorded| *recorded != cluster.to_string()) {
        return Deletion::OtherCluster { recorded: other, answering: cluster };
    }
    let ours = |node: &&Node| node.uid.as_ref() == Some(&facts.owner);
    let Some(node) = state.node.as_ref().filter(ours) else { return Deletion::Done };
    let name = node.name.clone();
    if !node.spec.unschedulable {
        let spec = NodeSpec { unschedulable: true, ..node.spec.clone() };
        return Deletion::Cordon(put(facts, node.modified.0, name, spec));
    }
    if !state.volumes.is_empty() || !state.snapshots.is_empty() {
        return Deletion::InUse(state);
    }
    if let Some(trash) = Removal::of(object, node).and_then(|removal| removal.blocking_trash(&state.trash)) {
        return Deletion::HoldsTrash(state, trash);
    }
    let delete = Mutation::DeleteNode { name, uid: Some(facts.owner.clone()) };
    Deletion::Requested(Intent::new(facts, node.created.0, delete))
}

fn put(facts: &Facts<'_>, seen: u64, name: NodeName, spec: NodeSpec) -> Intent {
    Intent::new(facts, seen, Mutation::PutNode { name, uid: Some(facts.owner.clone()), spec })
}
