//! Guard pods, their disruption budgets, and the marks for autoscalers (docs/internals/drains.md).

use basalt_crds::StorageClusterSpec;
use basalt_crds::storage_cluster::{COMPONENT_LABEL, NAME};
use k8s_openapi::api::core::v1::{Node, Pod};
use kube::ResourceExt as _;
use serde_json::{Map, Value, json};

use crate::workloads::{HOST_ACCOUNT, IMAGE, LABEL_BYTES_MAX, NON_ROOT, WORKLOAD, confined, pull_secrets};
use crate::{digest, metadata};

/// Component label of guards and budgets.
pub const COMPONENT: &str = "guard";
/// Name of the budget that keeps the operator on a guarded node.
pub const OPERATOR_BUDGET: &str = "basalt-operator";
/// Prefix of the StorageCluster's annotations that the chart's `drain-policy.yaml` shows as warnings. The
/// name of a guard follows.
pub const NOTICE_PREFIX: &str = "drain.basalt.storage/";
/// Prefix of the StorageCluster's annotations by which that file refuses the eviction of a guard that has no
/// budget. The name of the guard follows.
pub const HOLD_PREFIX: &str = "hold.basalt.storage/";

/// Annotation without which the cluster autoscaler keeps the node of a pod that has an unknown controller or
/// an `emptyDir` (its `simulator/drainability/rules`).
pub(crate) const SAFE_TO_EVICT: &str = "cluster-autoscaler.kubernetes.io/safe-to-evict";
/// Annotation that keeps it from evicting a DaemonSet's pod as a drain begins (its `utils/daemonset`).
pub(crate) const DAEMON_EVICTION: &str = "cluster-autoscaler.kubernetes.io/enable-ds-eviction";
/// Annotations with which the cluster autoscaler and Karpenter leave a node alone.
const MARKS: [&str; 2] =
    ["cluster-autoscaler.kubernetes.io/scale-down-disabled", "karpenter.sh/do-not-disrupt"];
/// Annotation of a Node that lists the marks that the operator has set.
const MARKED: &str = "basalt.storage/marks";
/// Taints that these two set instead of a cordon, before they evict a node's pods.
pub(crate) const DRAIN_TAINTS: [&str; 2] = ["ToBeDeletedByClusterAutoscaler", "karpenter.sh/disrupted"];

/// Returns the name of a node's guard and of its budget.
#[must_use]
pub fn name(node: &str) -> String {
    Some(format!("basalt-guard-{node}"))
        .filter(|name| name.len() <= LABEL_BYTES_MAX)
        .unwrap_or_else(|| format!("basalt-guard-{}", digest(node)))
}

/// Returns true if a node is cordoned, or an autoscaler drains it.
#[must_use]
pub fn is_cordoned(node: &Node) -> bool {
    node.spec.as_ref().is_some_and(|spec| spec.unschedulable == Some(true)) || is_being_removed(node)
}

/// Returns true if an autoscaler drains a node, and will then delete its machine.
#[must_use]
pub fn is_being_removed(node: &Node) -> bool {
    let mut taints = node.spec.iter().flat_map(|spec| spec.taints.iter().flatten());
    taints.any(|taint| DRAIN_TAINTS.contains(&taint.key.as_str()))
}

/// Returns true if a node's annotations allow an autoscaler to remove it.
#[must_use]
pub fn allows_removal(node: &Node) -> bool {
    MARKS.iter().any(|mark| node.annotations().get(*mark).is_some_and(|value| value == "false"))
}

/// Returns the merge patch that tells the cluster autoscaler whether it may choose a guard's node, if one is
/// needed.
#[must_use]
pub fn offer_patch(guard: &Pod, is_offered: bool) -> Option<Value> {
    (guard.annotations().contains_key(SAFE_TO_EVICT) != is_offered)
        .then(|| json!({"metadata": {"annotations": {SAFE_TO_EVICT: is_offered.then_some("true")}}}))
}

fn image(spec: &StorageClusterSpec) -> String {
    format!("{}/basalt-csi:{}", spec.image.repository, spec.image.tag)
}

/// Returns the manifest of a node's guard. Its owner must be marked as its controller, or `kubectl drain`
/// demands `--force` (`unreplicatedFilter` in `k8s.io/kubectl/pkg/drain/filters.go`).
#[must_use]
pub fn pod(spec: &StorageClusterSpec, node: &str) -> Value {
    let mut metadata = metadata(&name(node), COMPONENT);
    metadata["labels"][WORKLOAD] = json!(name(node));
    metadata["annotations"] = json!({IMAGE: image(spec)});
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": {
        "nodeName": node,
        "hostNetwork": true,
        "priorityClassName": "system-node-critical",
        "serviceAccountName": HOST_ACCOUNT,
        "automountServiceAccountToken": false,
        "enableServiceLinks": false,
        "terminationGracePeriodSeconds": 0,
        // A pod with a node name passes no scheduler. Karpenter would not evict one that tolerates its
        // NoSchedule taint (`IsDrainable` in its `pkg/utils/pod`).
        "tolerations": [{"operator": "Exists", "effect": "NoExecute"}],
        "imagePullSecrets": pull_secrets(spec),
        "containers": [{
            "name": COMPONENT,
            "image": image(spec),
            "imagePullPolicy": spec.image.pull_policy,
            "args": ["guard"],
            "resources": {"requests": {"cpu": "1m", "memory": "8Mi"}},
            "securityContext": confined(NON_ROOT),
        }],
    }})
}

/// Returns the strategic merge patch that gives a guard the spec's image, if it has another.
#[must_use]
pub fn image_patch(spec: &StorageClusterSpec, guard: &Pod) -> Option<Value> {
    let image = image(spec);
    (guard.annotations().get(IMAGE) != Some(&image)).then(|| {
        json!({"metadata": {"annotations": {IMAGE: image}}, "spec": {"containers": [{"name": COMPONENT, "image": image}]}})
    })
}

/// Returns the manifest of the budget of this name: a guard's, or [`OPERATOR_BUDGET`]. With a number in
/// `minAvailable` the pods need no controller that can be scaled.
#[must_use]
pub fn budget(name: &str) -> Value {
    let labels = match name {
        OPERATOR_BUDGET => json!({"app.kubernetes.io/name": NAME, COMPONENT_LABEL: "operator"}),
        guard => json!({WORKLOAD: guard}),
    };
    json!({"metadata": metadata(name, COMPONENT), "spec": {"minAvailable": 1, "selector": {"matchLabels": labels}}})
}

/// Returns the merge patch that sets or removes a Node's marks for autoscalers, if one is needed. A value
/// that somebody else has set is left alone.
#[must_use]
pub fn marks_patch(node: &Node, is_wanted: bool) -> Option<Value> {
    let present = node.annotations();
    let is_own = |mark: &str| present.get(MARKED).is_some_and(|all| all.split(',').any(|own| own == mark));
    let mut patch = Map::new();
    if is_wanted {
        let missing = MARKS.into_iter().filter(|mark| !present.contains_key(*mark));
        patch.extend(missing.map(|mark| (mark.to_owned(), json!("true"))));
        let own: Vec<_> =
            MARKS.into_iter().filter(|mark| is_own(mark) || patch.contains_key(*mark)).collect();
        if !patch.is_empty() {
            patch.insert(MARKED.to_owned(), json!(own.join(",")));
        }
    } else if present.contains_key(MARKED) {
        let is_unchanged = |mark: &str| present.get(mark).is_some_and(|value| value == "true");
        let own = MARKS.into_iter().filter(|mark| is_own(mark) && is_unchanged(mark));
        patch.extend(own.chain([MARKED]).map(|mark| (mark.to_owned(), Value::Null)));
    }
    (!patch.is_empty()).then(|| json!({"metadata": {"annotations": patch}}))
}
