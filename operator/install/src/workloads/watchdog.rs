//! The container that ends the freezes of a killed node service (docs/internals/quiescing.md).

use basalt_crds::StorageClusterSpec;
use serde_json::{Value, json};

use super::RUN_DIR;

/// Name of the container. It runs the image of its pod's first container.
pub(super) const NAME: &str = "basalt-thaw";

/// Returns the container without its image. The `guard` of a version that never freezes starts too.
pub(super) fn container(spec: &StorageClusterSpec) -> Value {
    json!({
        "name": NAME,
        "imagePullPolicy": spec.image.pull_policy,
        "args": ["guard", format!("--state-dir={RUN_DIR}/csi")],
        // With the same limits, the pod keeps its class of service.
        "resources": spec.pods.csi_node.resources,
        "securityContext": {"privileged": true},
        "volumeMounts": [
            {"name": "run", "mountPath": RUN_DIR},
            {"name": "kubelet", "mountPath": spec.kubelet_dir, "mountPropagation": "HostToContainer"},
        ],
    })
}
