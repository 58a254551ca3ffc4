//! The SnapshotMetadata service in the pod of the CSI controller.

use basalt_crds::StorageClusterSpec;
use basalt_crds::storage_cluster::CSI_SECRET;
use serde_json::{Value, json};

use super::{CONTROL_DIR, ENDPOINTS, NON_ROOT, RELEASE, TLS_DIR, Template, confined};

/// Adds the sidecar, and the driver's way to the control plane, if the spec asks for them. The Secrets are
/// optional, so that a missing one does not stop provisioning.
pub(super) fn add(pod: &mut Template, spec: &StorageClusterSpec, socket: &Value) {
    let Some(settings) = &spec.snapshot_metadata else { return };
    pod.volumes.extend([
        json!({"name": "control", "projected": {"sources": [
            {"secret": {"name": CSI_SECRET, "optional": true}},
            {"configMap": {"name": RELEASE, "items": [{"key": ENDPOINTS, "path": ENDPOINTS}], "optional": true}},
        ]}}),
        json!({"name": "metadata-tls", "secret": {"secretName": settings.tls_secret, "optional": true}}),
    ]);
    pod.mounts.push(json!({"name": "control", "mountPath": CONTROL_DIR, "readOnly": true}));
    // A variable, so that the image of a version without this setting still starts.
    pod.container["env"] = json!([{"name": "BASALT_CONTROL_DIR", "value": CONTROL_DIR}]);
    // Flags and port: pkg/sidecar/sidecar.go of external-snapshot-metadata.
    pod.sidecars.push(json!({
        "name": "snapshot-metadata",
        "image": settings.image,
        "imagePullPolicy": spec.image.pull_policy,
        "args": [
            "--csi-address=/csi/csi.sock",
            format!("--tls-cert={TLS_DIR}/tls.crt"),
            format!("--tls-key={TLS_DIR}/tls.key"),
        ],
        "ports": [{"name": "metadata", "containerPort": 50051}],
        "resources": spec.pods.sidecars.resources,
        "securityContext": confined(NON_ROOT),
        "volumeMounts": [socket, {"name": "metadata-tls", "mountPath": TLS_DIR, "readOnly": true}],
    }));
}
