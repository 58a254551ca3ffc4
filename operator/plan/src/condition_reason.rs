//! Reasons with their sentences, as conditions have them.

use basalt_crds::FINALIZER;
use basalt_model::{ClusterId, Node, PoolName, Problem};

use crate::intent::Rejection;

/// One reason with its sentence.
#[derive(Debug, Clone)]
pub(crate) struct ConditionReason {
    pub(crate) name: String,
    pub(crate) message: String,
}

impl ConditionReason {
    pub(crate) fn new(name: impl Into<String>, message: impl Into<String>) -> Self {
        Self { name: name.into(), message: message.into() }
    }
}

/// Problem that a node reports.
pub(crate) fn of_problem(problem: &Problem) -> ConditionReason {
    ConditionReason::new(camel_case(problem.reason.as_str()).unwrap_or("Problem"), problem.message.clone())
}

/// Reason for a request that the control plane refused.
pub(crate) fn refused(rejection: &Rejection) -> ConditionReason {
    ConditionReason::new(rejection.kind.reason(), rejection.message.clone())
}

/// Reason for conditions that cannot be observed without the control plane.
pub(crate) fn unreachable(why: &str) -> ConditionReason {
    ConditionReason::new("ControlPlaneUnreachable", format!("the control plane cannot be reached: {why}"))
}

/// Reason for an object that belongs to another cluster than the one that answers.
pub(crate) fn other_cluster(recorded: &str, answering: ClusterId) -> ConditionReason {
    ConditionReason::new(
        "OtherCluster",
        format!(
            "this object belongs to cluster {recorded}, but the control plane that answers is cluster {answering}: point \
             the operator at the right one; if the other cluster is permanently gone, remove the finalizer {FINALIZER} by hand"
        ),
    )
}

/// Reason for an object that is deleted because its CRD is, without a request to delete its data. `outcome`
/// says what happens to the data.
pub(crate) fn definition_removed(kind: &str, outcome: &str, name: &str) -> ConditionReason {
    ConditionReason::new(
        "DefinitionRemoved",
        format!(
            "the definition (CRD) of {kind}s is being deleted, and every {kind} goes with it; {outcome}. To manage it again, apply the \
             definition and this object, then run: kubectl basalt adopt {name}"
        ),
    )
}

/// Reason for waiting while the apiserver does not say whether an object was deleted, or its definition.
pub(crate) fn definition_unknown(kind: &str, why: &str) -> ConditionReason {
    ConditionReason::new(
        "DefinitionUnknown",
        format!(
            "nothing is deleted yet: the apiserver does not say whether this {kind} alone was deleted, or the definition (CRD) of all \
             {kind}s: {why}"
        ),
    )
}

/// Reason why a node has not carried out a deletion yet, as a suffix of a "waiting for" message. Empty if
/// none is known.
pub(crate) fn delay_suffix(node: Option<&Node>, pool: &PoolName) -> String {
    let Some((node, why)) = node.and_then(|node| Some((node, node.hindrance(pool)?))) else {
        return String::new();
    };
    let name = &node.name;
    let remedy = match node.liveness.is_live() {
        true => format!("abandon-pool {name} {pool}"),
        false => format!("abandon-node {name}"),
    };
    format!(": {why}. If its disks are permanently lost: kubectl basalt {remedy} --disks-are-lost")
}

/// A word that comes from a daemon, if it can be a condition's reason: one CamelCase word.
pub(crate) fn camel_case(reason: &str) -> Option<&str> {
    (!reason.is_empty() && reason.chars().all(|c| c.is_ascii_alphanumeric())).then_some(reason)
}
