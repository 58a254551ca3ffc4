//! The condition of a `Volume` whose mounts have failed, and the plan for their pods.
//!
//! A failed mount never works again. The node service mounts the volume anew for the next pod, so the cure is
//! to delete the pods and let their controllers replace them. The deletion is graceful, and no eviction: the
//! disruption budget of a database often allows none for its primary.

use std::collections::BTreeMap;

use basalt_crds::Volume;
use basalt_crds::mounts::Report;
use basalt_crds::volume::AttachmentState;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::jiff::{SignedDuration, Timestamp};

use crate::condition_reason::ConditionReason;
use crate::dead_nodes::{ClaimName, claims, grace_seconds, has_controller};
use crate::replicas::{REACHED, REDUNDANT};
use crate::volume_status::ROOM;

/// Condition that is present, and `False`, while an attached node reports failed mounts.
pub(crate) const CONDITION: &str = "MountsWork";
/// Reason of that condition, and of its event.
pub const REASON: &str = "MountFailed";
/// Least age of a pod that is restarted. It bounds the rate for a mount that fails again and again, and needs
/// no state.
const POD_AGE_MIN: SignedDuration = SignedDuration::from_mins(2);

/// Restart of one pod.
#[derive(Debug, PartialEq)]
pub struct Restart<'a> {
    /// Pod to delete.
    pub pod: &'a Pod,
    /// The pod's claim whose mount has failed.
    pub claim: ClaimName,
    /// Time that the pod has to stop.
    pub grace_seconds: u32,
}

/// Returns the reason of the condition; `None` if no mount has failed.
pub(crate) fn reason(volume: &Volume) -> Option<ConditionReason> {
    let mut reports = Report::all(volume);
    let (node, first) = reports.next()?;
    let others = match reports.count() {
        0 => String::new(),
        count => format!(" and {count} more"),
    };
    let cause = first.cause.as_str();
    let message = format!("pods on node {node}{others} get I/O errors until they are deleted: {cause}");
    Some(ConditionReason::new(REASON, message))
}

/// Returns true if a new pod on this node could read and write the volume.
#[must_use]
pub fn is_sound(volume: &Volume, node: &str) -> bool {
    let Some(status) = volume.status.as_ref().filter(|_| volume.is_observed()) else { return false };
    let condition = |name: &str| status.conditions.iter().find(|it| it.type_ == name);
    // A volume in a full or read-only pool is ready too, with another reason.
    let is_ready = condition("Ready")
        .is_some_and(|it| it.status == "True" && matches!(it.reason.as_str(), "Online" | "Degraded"));
    let is_attached =
        status.attachments.iter().any(|it| it.node == node && it.state == AttachmentState::Attached);
    is_ready
        && condition(REDUNDANT)
            .is_none_or(|it| it.reason != basalt_model::ProblemReason::BelowMinInSync.as_str())
        && [ROOM, REACHED].into_iter().filter_map(condition).all(|it| it.status == "True")
        && (is_attached || volume.is_shared())
}

/// Plans the restarts for one node's report on the volume `name`. `pods` are the reported pods on that node,
/// and `volumes` the Basalt volumes of their claims.
///
/// The pods restart together or not at all: one that stays would keep the others from a new mount.
#[must_use]
pub fn plan<'a>(
    name: &str,
    node: &str,
    pods: &'a [Pod],
    volumes: &BTreeMap<ClaimName, Volume>,
    now: Timestamp,
) -> Vec<Restart<'a>> {
    let is_failed =
        |claim: &ClaimName| volumes.get(claim).is_some_and(|it| it.metadata.name.as_deref() == Some(name));
    let running = pods.iter().filter(|pod| pod.metadata.deletion_timestamp.is_none());
    // Any node can write a report, so the pod's own spec must name the volume.
    let restart =
        |pod| Some(Restart { pod, claim: claims(pod).find(is_failed)?, grace_seconds: grace_seconds(pod) });
    let restarts: Vec<_> = running.filter_map(restart).collect();
    let is_due = |pod: &Pod| {
        is_replaced(pod)
            && pod
                .metadata
                .creation_timestamp
                .as_ref()
                .is_some_and(|at| now.duration_since(at.0) >= POD_AGE_MIN)
            && claims(pod).filter_map(|claim| volumes.get(&claim)).all(|volume| is_sound(volume, node))
    };
    if restarts.iter().all(|restart| is_due(restart.pod)) { restarts } else { Vec::new() }
}

/// Returns true if a controller would replace the pod. A pod that is meant to end, as that of a Job or of a
/// virtual machine, may count as failed instead.
fn is_replaced(pod: &Pod) -> bool {
    let policy = pod.spec.as_ref().and_then(|spec| spec.restart_policy.as_deref());
    has_controller(pod) && !matches!(policy, Some("Never" | "OnFailure"))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    const EPOCH: &str = "1970-01-01T00:00:00Z";

    fn pod(name: &str, claims: &[&str]) -> Value {
        let claims = claims.iter().map(|claim| json!({"persistentVolumeClaim": {"claimName": claim}}));
        json!({
            "metadata": {
                "name": name, "namespace": "", "creationTimestamp": EPOCH, "deletionTimestamp": null,
                "ownerReferences": [{"controller": true}],
            },
            "spec": {"restartPolicy": "Always", "volumes": Vec::from_iter(claims)},
        })
    }

    fn volume(name: &str) -> Value {
        let conditions = [("Ready", "Degraded"), (ROOM, ""), (REACHED, "")]
            .map(|(kind, reason)| json!({"type": kind, "status": "True", "reason": reason, "lastTransitionTime": EPOCH}));
        let attachments = [json!({"node": "n", "hostNqn": "", "state": "Attached"})];
        let status = json!({"observedGeneration": 2, "attachments": attachments, "conditions": conditions});
        json!({"metadata": {"name": name, "generation": 2}, "spec": {"size": 1}, "status": status})
    }

    /// Returns the pods that are restarted for a report on the volume `failed`.
    fn restarted(pods: &[Value], volumes: &[Value]) -> Vec<String> {
        let pods: Vec<Pod> = from_value(pods.into()).unwrap();
        let volumes = volumes.iter().map(|volume| from_value::<Volume>(volume.clone()).unwrap());
        let volumes = volumes.map(|it| ((String::new(), it.metadata.name.clone().unwrap()), it)).collect();
        let restarts = plan("failed", "n", &pods, &volumes, Timestamp::UNIX_EPOCH + POD_AGE_MIN);
        restarts.iter().map(|restart| restart.pod.metadata.name.clone().unwrap()).collect()
    }

    #[test]
    fn only_running_users_of_the_volume_are_restarted() {
        let mut leaving = pod("leaving", &["failed"]);
        leaving["metadata"]["deletionTimestamp"] = EPOCH.into();
        let pods = [pod("a", &["failed"]), pod("b", &["foreign", "failed"]), pod("c", &["other"]), leaving];
        assert_eq!(restarted(&pods, &[volume("failed"), volume("other")]), ["a", "b"]);
    }

    #[test]
    fn a_pod_that_stays_keeps_the_other_users() {
        for (field, value) in [
            ("/metadata/ownerReferences", json!([])),
            ("/metadata/creationTimestamp", json!("1970-01-01T00:00:01Z")),
            ("/spec/restartPolicy", json!("Never")),
            ("/spec/restartPolicy", json!("OnFailure")),
        ] {
            let mut staying = pod("b", &["failed"]);
            *staying.pointer_mut(field).unwrap() = value;
            assert!(restarted(&[pod("a", &["failed"]), staying], &[volume("failed")]).is_empty(), "{field}");
        }
    }

    #[test]
    fn a_pod_waits_until_all_its_volumes_are_sound() {
        let pods = [pod("a", &["failed", "other"])];
        assert_eq!(restarted(&pods, &[volume("failed"), volume("other")]), ["a"]);
        for (field, value) in [
            ("/status/observedGeneration", json!(1)),
            ("/status/attachments/0/node", json!("elsewhere")),
            ("/status/attachments/0/state", json!("Attaching")),
            ("/status/conditions/0/status", json!("Unknown")),
            ("/status/conditions/0/reason", json!("OutOfSpace")),
            ("/status/conditions/0/reason", json!("PoolReadOnly")),
            ("/status/conditions/1/status", json!("False")),
            ("/status/conditions/2/status", json!("False")),
        ] {
            for index in 0..2 {
                let mut volumes = [volume("failed"), volume("other")];
                *volumes[index].pointer_mut(field).unwrap() = value.clone();
                assert!(restarted(&pods, &volumes).is_empty(), "{field}");
            }
        }
    }
}
