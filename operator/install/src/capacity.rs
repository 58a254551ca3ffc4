//! Storage capacity for nodes that do not exist yet (docs/internals/csi.md).
//!
//! The provisioner publishes a class's capacity for each registered node. The cluster autoscaler tries a pod
//! on an imagined node, which none of those objects selects (`nodeHasAccess` in Kubernetes'
//! `pkg/scheduler/framework/plugins/volumebinding/binder.go`). So one object of each class is copied with a
//! wider selector. It is the one with the least room: under strict locality the nodes differ, and a larger
//! copy would send pods to nodes without room.

use std::collections::BTreeMap;

use basalt_crds::{Size, StorageClusterSpec};
use k8s_openapi::api::storage::v1::CSIStorageCapacity;
use kube::ResourceExt as _;
use serde_json::{Value, json};

use crate::{digest, metadata, scheduling};

/// Deployment that owns the provisioner's objects.
const SOURCE: &str = "basalt-csi-controller";
const PREFIX: &str = "basalt-capacity-";

/// Returns the copies that must change, by name: each with its manifest, or with `None` to delete it.
#[must_use]
pub fn changes(spec: &StorageClusterSpec, present: &[CSIStorageCapacity]) -> BTreeMap<String, Option<Value>> {
    let is_source = |it: &&CSIStorageCapacity| {
        spec.capacity_tracking && it.owner_references().iter().any(|owner| owner.name == SOURCE)
    };
    let mut sources = Vec::from_iter(present.iter().filter(is_source));
    sources.sort_by_key(|it| (&it.storage_class_name, largest_volume(it)));
    sources.dedup_by_key(|it| &it.storage_class_name);
    let mut copies: BTreeMap<_, _> =
        present.iter().map(|it| (it.name_any(), it)).filter(|(name, _)| name.starts_with(PREFIX)).collect();
    let sizes = |it: &CSIStorageCapacity| (it.capacity.clone(), it.maximum_volume_size.clone());
    let (nodes, mut changes) = (served_nodes(spec), BTreeMap::new());
    for source in sources {
        let class = &source.storage_class_name;
        // The selector of an object is immutable.
        let name = format!("{PREFIX}{}", digest(&format!("{class} {nodes}")));
        if copies.remove(&name).map(sizes) != Some(sizes(source)) {
            let manifest = json!({
                "metadata": metadata(&name, "capacity"),
                "storageClassName": class,
                "nodeTopology": nodes,
                "capacity": source.capacity,
                "maximumVolumeSize": source.maximum_volume_size,
            });
            changes.insert(name, Some(manifest));
        }
    }
    changes.extend(copies.into_keys().map(|name| (name, None)));
    changes
}

/// Returns the size in bytes of the largest volume that an object has room for.
fn largest_volume(object: &CSIStorageCapacity) -> Option<u64> {
    let size = object.maximum_volume_size.as_ref().or(object.capacity.as_ref())?;
    Size::Text(size.0.clone()).exact_bytes()
}

/// Returns the selector of the nodes that get the CSI node service.
fn served_nodes(spec: &StorageClusterSpec) -> Value {
    let mut selector = scheduling::real_machines();
    selector["matchLabels"] = json!(spec.pods.csi_node.node_selector);
    // An imagined node may lack this label.
    let is_linux = json!({"key": "kubernetes.io/os", "operator": "NotIn", "values": ["windows"]});
    if let Some(all) = selector["matchExpressions"].as_array_mut() {
        all.push(is_linux);
    }
    selector
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_copy_promises_no_node_more_than_it_has() {
        let spec = StorageClusterSpec { capacity_tracking: true, ..StorageClusterSpec::default() };
        let source = |largest: &str| {
            let owner = json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": SOURCE, "uid": "u"});
            let metadata = json!({"name": largest, "ownerReferences": [owner]});
            let object =
                json!({"metadata": metadata, "storageClassName": "local", "maximumVolumeSize": largest});
            serde_json::from_value(object).unwrap()
        };
        for (sizes, least) in [(["1Gi", "900Mi", "2Gi"], "900Mi"), (["1Gi", "0", "2Gi"], "0")] {
            let copies = changes(&spec, &sizes.map(source)).into_values().flatten();
            assert_eq!(Vec::from_iter(copies.map(|copy| copy["maximumVolumeSize"].clone())), [least]);
        }
    }
}
