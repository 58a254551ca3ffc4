//! Strict locality: a volume that is pinned to the node of its first pod, and a PersistentVolume that keeps
//! its pods there (docs/guide/statefulsets.md).

use basalt_crds::Volume;
use tonic::Status;

use super::parameters::Parameters;
use crate::capability::Capability;
use crate::{TOPOLOGY_KEY, v1};

/// Parameter of a StorageClass.
pub(super) const PARAMETER: &str = "strictLocality";

/// Returns the node to which a new volume is pinned; `None` without strict locality.
pub(super) fn node_to_pin(
    parameters: &Parameters,
    capabilities: &[Capability],
    pod_node: Option<&String>,
) -> Result<Option<String>, Status> {
    let spec = &parameters.spec;
    let remedy = match pod_node {
        _ if !parameters.strict_locality => return Ok(None),
        _ if spec.topology.as_ref().is_some_and(|it| it.node.is_some()) => "remove the parameter node",
        _ if spec.replication.as_ref().is_some_and(|it| it.follow_pod) => "remove the parameter followPod",
        _ if capabilities.iter().any(Capability::is_share) => "use another class for ReadWriteMany",
        None => "give the class volumeBindingMode: WaitForFirstConsumer",
        Some(node) => return Ok(Some(node.clone())),
    };
    Err(Status::invalid_argument(format!("{PARAMETER} pins a volume to the node of its first pod: {remedy}")))
}

/// Returns the node to which a volume is pinned.
pub(super) fn pinned_node(volume: &Volume) -> Option<&String> {
    volume.spec.replication.as_ref()?.pinned_node.as_ref()
}

/// Returns the topology of a volume, which becomes the node affinity of its PersistentVolume
/// (`GenerateVolumeNodeAffinity` in external-provisioner, `pkg/controller/topology.go`).
pub(super) fn topology(volume: &Volume) -> Vec<v1::Topology> {
    let of_node = |node: &String| v1::Topology { segments: [(TOPOLOGY_KEY.to_owned(), node.clone())].into() };
    Vec::from_iter(pinned_node(volume).map(of_node))
}
