//! The plan for the pods of a dead node: mark them as terminating, cut the node off from their volumes, then
//! delete them.
//!
//! The node is cut off by deleting its VolumeAttachments. Editing the `Volume` would not last: while a
//! VolumeAttachment stands, the attacher publishes again (`ReconcileVA` in external-attacher,
//! `pkg/controller/csi_handler.go`). Kubernetes would notice the deletion only within a minute. It attaches a
//! volume elsewhere at once if the pod is gone and the Node's `status.volumesInUse` lacks the volume
//! (kubernetes 1.34, `pkg/controller/volume/attachdetach/reconciler/reconciler.go`). So the volume is taken
//! from that list, once the node is cut off. A kubelet that returns writes the list anew.

use std::collections::{BTreeMap, BTreeSet};

use basalt_crds::{GROUP, Volume};
use k8s_openapi::api::core::v1::{self as core, Node, NodeCondition, Pod, Toleration};
use k8s_openapi::jiff::{SignedDuration, Timestamp};

/// Time for which a node must be unreachable to count as dead, on top of Kubernetes' own grace period.
const GRACE: SignedDuration = SignedDuration::from_secs(15);
/// Time for which a node that has returned still counts as a victim of the same outage. Kubelets come back
/// one by one, and the last ones must not be taken for dead.
const RETURN_TIME: SignedDuration = SignedDuration::from_secs(60);
/// Taint of a node whose kubelet is silent.
const UNREACHABLE_TAINT: &str = "node.kubernetes.io/unreachable";

/// Namespace and name of a PersistentVolumeClaim.
pub type ClaimName = (String, String);

/// Observations of one dead node.
#[derive(Debug, Default)]
pub struct Observed {
    /// The pods on the node that have not ended.
    pub pods: Vec<Pod>,
    /// The Basalt volumes of their claims. Claims of other drivers are absent.
    pub volumes: BTreeMap<ClaimName, Volume>,
    /// True if the machine's daemon is connected to the control plane. Only its kubelet is silent then.
    pub is_running: bool,
}

/// Next step for one pod that is to leave a dead node.
#[derive(Debug, PartialEq)]
pub enum Step {
    /// Asks the kubelet to stop the pod. So a node that comes back halfway keeps no pod whose volumes are
    /// gone.
    Terminate {
        /// Time that the pod has to stop.
        grace_seconds: u32,
    },
    /// Cuts the node off from the volumes of these claims.
    CutOff(Vec<ClaimName>),
    /// Deletes the pod without waiting for its kubelet.
    Delete,
}

fn ready(node: &Node) -> Option<&NodeCondition> {
    node.status.as_ref()?.conditions.as_ref()?.iter().find(|condition| condition.type_ == "Ready")
}

/// Returns true if a node's kubelet is silent. A kubelet that reports `False` can stop its pods itself.
fn is_silent(node: &Node) -> bool {
    ready(node).is_some_and(|condition| condition.status == "Unknown")
}

fn changed_at(node: &Node) -> Option<Timestamp> {
    Some(ready(node)?.last_transition_time.as_ref()?.0)
}

/// Returns the dead nodes. Returns none while most nodes are silent or have just returned: then the
/// apiserver's network is the likely fault.
#[must_use]
pub fn dead(nodes: &[Node], now: Timestamp) -> Vec<&Node> {
    let (silent, others): (Vec<_>, Vec<_>) = nodes.iter().partition(|node| is_silent(node));
    let changes = others.into_iter().filter_map(changed_at);
    let returns: Vec<_> = changes.filter(|at| now.duration_since(*at) < RETURN_TIME).collect();
    let is_dead = |since: Timestamp| {
        let victims = silent.len() + returns.iter().filter(|at| **at > since).count();
        now.duration_since(since) >= GRACE && victims * 2 <= nodes.len()
    };
    silent.iter().copied().filter(|node| changed_at(node).is_some_and(is_dead)).collect()
}

/// Returns the entries of a Node's `status.volumesInUse` that stay when these pods are deleted; `None` if all
/// do. An entry is named as in `GetUniqueVolumeName` of kubernetes 1.34, `pkg/volume/util/util.go`.
#[must_use]
pub fn still_in_use(node: &Node, observed: &Observed, deleted: &[&Pod]) -> Option<Vec<String>> {
    let volumes = deleted.iter().copied().flat_map(claims).filter_map(|claim| observed.volumes.get(&claim));
    let names = volumes.filter_map(|volume| volume.metadata.name.as_ref());
    let released: BTreeSet<_> = names.map(|name| format!("kubernetes.io/csi/{GROUP}^{name}")).collect();
    let listed = node.status.as_ref()?.volumes_in_use.as_ref()?;
    let kept: Vec<_> = listed.iter().filter(|entry| !released.contains(*entry)).cloned().collect();
    (kept.len() < listed.len()).then_some(kept)
}

/// Returns the claims of a pod.
pub fn claims(pod: &Pod) -> impl Iterator<Item = ClaimName> {
    volumes(pod).filter_map(|volume| claim(pod, volume))
}

/// Plans the next step for each pod that is to leave the dead node `node`.
#[must_use]
pub fn plan<'a>(node: &str, observed: &'a Observed) -> Vec<(&'a Pod, Step)> {
    // The pods of a machine that runs may work well. They leave only once Kubernetes or a person evicts them.
    let must_leave = |pod: &Pod| !observed.is_running || pod.metadata.deletion_timestamp.is_some();
    let (mut leaving, mut staying): (Vec<_>, Vec<_>) =
        observed.pods.iter().partition(|pod| must_leave(pod) && can_move(pod, observed));
    // A pod that stays keeps its volumes, and with them every pod that shares one.
    while !staying.is_empty() {
        let kept: BTreeSet<_> = staying.into_iter().flat_map(claims).collect();
        (staying, leaving) =
            leaving.into_iter().partition(|pod| claims(pod).any(|claim| kept.contains(&claim)));
    }
    let is_cut_off =
        |claim: &ClaimName| observed.volumes.get(claim).is_some_and(|volume| volume.has_cut_off(node));
    let is_running = |pod: &Pod| pod.metadata.deletion_timestamp.is_none();
    let in_use: BTreeSet<_> =
        leaving.iter().copied().filter(|pod| is_running(pod)).flat_map(claims).collect();
    let step = |pod: &Pod| {
        let open: Vec<_> = claims(pod).filter(|claim| !is_cut_off(claim)).collect();
        if is_running(pod) {
            Some(Step::Terminate { grace_seconds: grace_seconds(pod) })
        } else if open.is_empty() {
            // A finalizer may keep a pod that was deleted already.
            (pod.metadata.deletion_grace_period_seconds != Some(0)).then_some(Step::Delete)
        } else {
            open.iter().all(|claim| !in_use.contains(claim)).then_some(Step::CutOff(open))
        }
    };
    leaving.into_iter().filter_map(|pod| Some((pod, step(pod)?))).collect()
}

/// Returns the pod's own grace period, but never 0: with that the apiserver removes a pod at once.
pub(crate) fn grace_seconds(pod: &Pod) -> u32 {
    let own = pod.spec.as_ref().and_then(|spec| spec.termination_grace_period_seconds);
    u32::try_from(own.unwrap_or(1).max(1)).unwrap_or(u32::MAX)
}

/// Returns true if a controller would replace the pod, and all its lasting data is on Basalt volumes that are
/// served.
fn can_move(pod: &Pod, observed: &Observed) -> bool {
    let is_served = |volume: &Volume| {
        let mut conditions = volume.status.iter().flat_map(|status| &status.conditions);
        conditions.any(|condition| condition.type_ == "Ready" && condition.status == "True")
    };
    has_controller(pod)
        && !pod.spec.iter().flat_map(|spec| spec.tolerations.iter().flatten()).any(stays_for_ever)
        && claims(pod).next().is_some()
        && volumes(pod).all(|volume| match claim(pod, volume) {
            Some(claim) => observed.volumes.get(&claim).is_some_and(is_served),
            None => ends_with_pod(volume),
        })
}

pub(crate) fn has_controller(pod: &Pod) -> bool {
    pod.metadata.owner_references.iter().flatten().any(|owner| owner.controller == Some(true))
}

/// Returns true if a toleration keeps its pod on an unreachable node without a limit, as those of DaemonSets
/// do.
fn stays_for_ever(toleration: &Toleration) -> bool {
    toleration.toleration_seconds.is_none()
        && matches!(toleration.key.as_deref(), None | Some("" | UNREACHABLE_TAINT))
        && matches!(toleration.effect.as_deref(), None | Some("" | "NoExecute"))
}

fn ends_with_pod(volume: &core::Volume) -> bool {
    volume.config_map.is_some()
        || volume.secret.is_some()
        || volume.projected.is_some()
        || volume.downward_api.is_some()
        || volume.empty_dir.is_some()
        || volume.image.is_some()
}

fn volumes(pod: &Pod) -> impl Iterator<Item = &core::Volume> {
    pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten())
}

fn claim(pod: &Pod, volume: &core::Volume) -> Option<ClaimName> {
    let name = match (&volume.persistent_volume_claim, &volume.ephemeral) {
        (Some(source), _) => source.claim_name.clone(),
        // The naming rule of `EphemeralVolumeSource.volumeClaimTemplate`.
        (None, Some(_)) => format!("{}-{}", pod.metadata.name.as_ref()?, volume.name),
        (None, None) => return None,
    };
    Some((pod.metadata.namespace.clone()?, name))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    const EPOCH: &str = "1970-01-01T00:00:00Z";

    fn pod(claims: &[&str]) -> Value {
        let claims = claims.iter().map(|claim| json!({"persistentVolumeClaim": {"claimName": claim}}));
        json!({
            "metadata": {"name": "p", "namespace": "", "deletionTimestamp": EPOCH, "ownerReferences": [{"controller": true}]},
            "spec": {
                "volumes": Vec::from_iter([json!({"projected": {}})].into_iter().chain(claims)),
                "tolerations": [{"key": UNREACHABLE_TAINT, "effect": "NoExecute", "tolerationSeconds": 300}],
            },
        })
    }

    fn steps(pods: &[Value]) -> Vec<Step> {
        plan("dead", &observed(pods)).into_iter().map(|(_, step)| step).collect()
    }

    fn observed(pods: &[Value]) -> Observed {
        let volumes = [
            ("free", "other", 2, "True"),
            ("p-draining", "dead", 2, "True"),
            ("stale", "other", 1, "True"),
            ("unserved", "dead", 2, "False"),
        ];
        let volumes = volumes.map(|(claim, node, observed, ready)| {
            let status = json!({
                "observedGeneration": observed,
                "attachments": [{"node": node, "hostNqn": "", "state": "Detaching"}],
                "conditions": [{"type": "Ready", "status": ready, "lastTransitionTime": EPOCH}],
            });
            let volume =
                json!({"metadata": {"name": claim, "generation": 2}, "spec": {"size": 1}, "status": status});
            ((String::new(), claim.to_owned()), from_value(volume).unwrap())
        });
        Observed { pods: from_value(pods.into()).unwrap(), volumes: volumes.into(), is_running: false }
    }

    #[test]
    fn a_machine_that_runs_loses_only_the_pods_that_were_evicted() {
        let mut running = pod(&["stale"]);
        running["metadata"]["deletionTimestamp"] = Value::Null;
        let observed = Observed { is_running: true, ..observed(&[running, pod(&["stale"]), pod(&["free"])]) };
        assert_eq!(plan("dead", &observed), [(&observed.pods[2], Step::Delete)]);
    }

    #[test]
    fn only_the_volumes_of_deleted_pods_leave_the_nodes_list() {
        let listed = ["basalt.storage^free", "basalt.storage^stale", "example.com^free"]
            .map(|name| format!("kubernetes.io/csi/{name}"));
        let node = from_value(json!({"status": {"volumesInUse": listed}})).unwrap();
        let observed = observed(&[pod(&["free"]), pod(&["stale"])]);
        assert_eq!(still_in_use(&node, &observed, &[&observed.pods[0]]), Some(listed[1..].to_vec()));
        assert_eq!(still_in_use(&node, &observed, &[]), None);
    }

    #[test]
    fn the_last_nodes_to_return_from_an_outage_are_not_dead() {
        let at = |seconds| Timestamp::UNIX_EPOCH + SignedDuration::from_secs(seconds);
        let count = |others_ready_at: i64, now: i64| {
            let nodes = [("Unknown", 100), ("True", others_ready_at), ("True", others_ready_at)];
            let nodes = nodes.map(|(status, since)| {
                let ready =
                    json!({"type": "Ready", "status": status, "lastTransitionTime": at(since).to_string()});
                from_value(json!({"status": {"conditions": [ready]}})).unwrap()
            });
            dead(&nodes, at(now)).len()
        };
        assert_eq!([count(600, 601), count(600, 659), count(600, 660)], [0, 0, 1]);
        assert_eq!(count(99, 115), 1, "the others were ready before");
    }

    #[test]
    fn a_pod_is_deleted_only_once_all_its_volumes_are_cut_off() {
        let cut_off = |claim: &str| [Step::CutOff(vec![(String::new(), claim.to_owned())])];
        assert_eq!(steps(&[pod(&["free"])]), [Step::Delete]);
        assert_eq!(steps(&[pod(&["free", "p-draining"])]), cut_off("p-draining"));
        assert_eq!(steps(&[pod(&["free", "stale"])]), cut_off("stale"));
        let mut ephemeral = pod(&["free"]);
        ephemeral["spec"]["volumes"][0] = json!({"name": "draining", "ephemeral": {}});
        assert_eq!(steps(&[ephemeral]), cut_off("p-draining"));
    }

    #[test]
    fn a_volume_is_cut_off_only_once_all_its_pods_are_terminating() {
        let mut running = pod(&["stale"]);
        running["metadata"]["deletionTimestamp"] = Value::Null;
        for (own, grace_seconds) in [(0, 1), (30, 30)] {
            running["spec"]["terminationGracePeriodSeconds"] = own.into();
            assert_eq!(steps(&[pod(&["stale"]), running.clone()]), [Step::Terminate { grace_seconds }]);
        }
    }

    #[test]
    fn a_pod_that_cannot_move_safely_stays() {
        assert_eq!(steps(&[pod(&[]), pod(&["free", "foreign"]), pod(&["stale", "unserved"])]), []);
        for (field, value) in [
            ("/metadata/ownerReferences", json!([])),
            ("/spec/volumes/0", json!({"hostPath": {}})),
            ("/spec/tolerations/0/tolerationSeconds", Value::Null),
            ("/spec/tolerations/0", json!({"operator": "Exists"})),
        ] {
            let mut pod = pod(&["free"]);
            *pod.pointer_mut(field).unwrap() = value;
            assert_eq!(steps(&[pod]), [], "{field}");
        }
        let chain = [pod(&["free"]), pod(&["free", "stale"]), pod(&["stale", "foreign"])];
        assert_eq!(steps(&chain), []);
    }

    #[test]
    fn a_node_is_dead_after_its_grace_period_unless_most_are_silent() {
        let count = |statuses: [&str; 3], after: SignedDuration| {
            let nodes = statuses.map(|status| {
                let ready = json!({"type": "Ready", "status": status, "lastTransitionTime": EPOCH});
                from_value(json!({"metadata": {"name": "n"}, "status": {"conditions": [ready]}})).unwrap()
            });
            dead(&nodes, Timestamp::UNIX_EPOCH + after).len()
        };
        assert_eq!(count(["Unknown", "False", "True"], GRACE), 1);
        assert_eq!(count(["Unknown", "False", "True"], GRACE / 2), 0);
        assert_eq!(count(["Unknown", "Unknown", "True"], GRACE), 0);
    }
}
