//! Manifests of a share's objects.

use basalt_crds::share::{COMPONENT, PORT, SERVER_PORT, State, VOLUME_LABEL};
use basalt_crds::{GROUP, VERSION, Volume};
use kube::ResourceExt as _;
use serde_json::{Value, json};

use super::{ADDRESS_ANNOTATION, Observed, SILENCE_MAX, condition};
use crate::digest;
use crate::workloads::{REVISION, WORKLOAD, pull_secrets};

/// Annotation of the StorageCluster with the memory limit of each server.
const MEMORY_ANNOTATION: &str = "basalt.storage/share-memory-limit";

fn metadata(name: &str, volume: &Volume) -> Value {
    let mut metadata = crate::metadata(name, COMPONENT);
    metadata["labels"][VOLUME_LABEL] = json!(volume.name_any());
    metadata
}

/// Returns the companion. It is thick, so that clients can still mount and delete files in a full pool.
pub(super) fn companion(volume: &Volume) -> Value {
    let mut metadata = metadata(&super::name(&volume.name_any()), volume);
    metadata["labels"]["velero.io/exclude-from-backup"] = json!("true");
    json!({"apiVersion": format!("{GROUP}/{VERSION}"), "kind": "Volume", "metadata": metadata, "spec": {
        "size": "32Mi",
        "replicas": volume.desired_replicas(),
        "replication": volume.spec.replication,
        "transport": volume.spec.transport,
        "preferredNode": volume.status.as_ref().and_then(|status| status.target_node.as_ref()),
        "trashRetention": "0",
    }})
}

/// Returns the change of a companion's spec that makes it follow its volume. One that finds too few nodes
/// begins with one replica, so a degraded volume can be mounted too.
pub(super) fn companion_change(volume: &Volume, companion: &Volume) -> Option<Value> {
    let replicas = match (&companion.status.as_ref()?.volume_id, condition(companion, "Synced")) {
        (Some(_), _) => volume.desired_replicas()?,
        (None, Some(synced)) if matches!(&*synced.reason, "NoRoom" | "WaitingForPool") => 1,
        (None, _) => return None,
    };
    let transport = volume.spec.transport;
    ((Some(replicas), transport) != (companion.spec.replicas, companion.spec.transport))
        .then(|| json!({"replicas": replicas, "transport": transport}))
}

/// Returns the Service. Its endpoint waits for no readiness: a server listens only when it can serve.
pub(super) fn service(volume: &Volume, state: &State) -> Value {
    json!({"kind": "Service", "metadata": metadata(&state.companion, volume), "spec": {
        "clusterIP": state.address,
        "publishNotReadyAddresses": true,
        "selector": {VOLUME_LABEL: volume.name_any()},
        "ports": [{"name": "nfs", "port": PORT, "targetPort": SERVER_PORT}],
    }})
}

pub(super) fn lease(volume: &Volume, state: &State) -> Value {
    let spec = json!({"holderIdentity": state.pod, "leaseDurationSeconds": SILENCE_MAX.as_secs()});
    json!({"kind": "Lease", "metadata": metadata(&state.pod, volume), "spec": spec})
}

/// Returns the budget by which a drain waits for the operator's move.
pub(super) fn budget(volume: &Volume, state: &State) -> Value {
    let spec = json!({"minAvailable": 1, "selector": {"matchLabels": {WORKLOAD: state.pod}}});
    json!({"kind": "PodDisruptionBudget", "metadata": metadata(&state.pod, volume), "spec": spec})
}

/// Returns the server's pod. It has no `emptyDir`, for which `kubectl drain` would demand a flag.
pub(super) fn pod(observed: &Observed<'_>, state: &State, image: &str) -> Value {
    let (cluster, volume) = (observed.cluster, observed.volume.name_any());
    let plugin = format!("{}/plugins/{GROUP}", cluster.spec.kubelet_dir);
    let memory = cluster.annotations().get(MEMORY_ANNOTATION).map_or("2Gi", String::as_str);
    let spec = json!({
        "nodeName": state.node,
        // A kubelet that shuts down stops this pod after its clients.
        "priorityClassName": "system-node-critical",
        "serviceAccountName": "basalt-share",
        "enableServiceLinks": false,
        "tolerations": [{"operator": "Exists", "effect": "NoExecute"}],
        "imagePullSecrets": pull_secrets(&cluster.spec),
        "containers": [{
            "name": COMPONENT,
            "image": image,
            "imagePullPolicy": cluster.spec.image.pull_policy,
            "args": [
                "share",
                format!("--volume={volume}"),
                format!("--node={}", state.node),
                format!("--pod={}", state.pod),
                format!("--endpoint={plugin}/csi.sock"),
                format!("--state-dir={plugin}/shares/{volume}"),
            ],
            "ports": [{"name": "nfs", "containerPort": SERVER_PORT}],
            // No scheduler sees this pod, and a kubelet evicts others for its requests. So they are small.
            "resources": {"requests": {"cpu": "10m", "memory": "64Mi"}, "limits": {"memory": memory}},
            "securityContext": {"privileged": true, "runAsUser": 0},
            "terminationMessagePath": "/termination-log",
            "volumeMounts": [
                {"name": "plugin", "mountPath": plugin, "mountPropagation": "HostToContainer"},
                {"name": "dev", "mountPath": "/dev"},
            ],
        }],
        "volumes": [{"name": "plugin", "hostPath": {"path": plugin}}, {"name": "dev", "hostPath": {"path": "/dev"}}],
    });
    let mut metadata = metadata(&state.pod, observed.volume);
    metadata["labels"][WORKLOAD] = json!(state.pod);
    metadata["annotations"] = json!({REVISION: digest(&spec.to_string()), ADDRESS_ANNOTATION: state.address});
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec})
}
