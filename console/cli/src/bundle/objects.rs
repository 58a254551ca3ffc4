//! Choice of the Kubernetes objects in a bundle: Basalt's own, the nodes, and those about Basalt's volumes.

use std::collections::BTreeSet;

use basalt_crds::GROUP;
use kube::api::{ApiResource, GroupVersionKind};
use serde_json::Value;

/// Objects of a kind that belong into the bundle.
#[derive(Debug, Clone, Copy)]
pub(super) enum Choice {
    All,
    /// Objects in the release's namespace whose names begin with `basalt`.
    Release,
    /// Objects that name Basalt's driver at this JSON pointer.
    Driver(&'static str),
    /// Claims of a chosen class or volume.
    Claims,
    /// Events about a chosen object.
    Events,
}

/// API version, kind, plural and choice. A choice depends only on the kinds before it.
pub(super) const KINDS: [(&str, &str, &str, Choice); 22] = [
    ("basalt.storage/v1alpha1", "StorageCluster", "storageclusters", Choice::All),
    ("basalt.storage/v1alpha1", "StorageNode", "storagenodes", Choice::All),
    ("v1", "Node", "nodes", Choice::All),
    ("v1", "Pod", "pods", Choice::Release),
    ("apps/v1", "DaemonSet", "daemonsets", Choice::Release),
    ("apps/v1", "Deployment", "deployments", Choice::Release),
    ("policy/v1", "PodDisruptionBudget", "poddisruptionbudgets", Choice::Release),
    ("coordination.k8s.io/v1", "Lease", "leases", Choice::Release),
    ("storage.k8s.io/v1", "CSIDriver", "csidrivers", Choice::Driver("/metadata/name")),
    ("storage.k8s.io/v1", "CSINode", "csinodes", Choice::All),
    ("storage.k8s.io/v1", "StorageClass", "storageclasses", Choice::Driver("/provisioner")),
    ("basalt.storage/v1alpha1", "Volume", "volumes", Choice::All),
    ("basalt.storage/v1alpha1", "Snapshot", "snapshots", Choice::All),
    ("basalt.storage/v1alpha1", "Schedule", "schedules", Choice::All),
    ("basalt.storage/v1alpha1", "GroupSnapshot", "groupsnapshots", Choice::All),
    ("basalt.storage/v1alpha1", "BackupTarget", "backuptargets", Choice::All),
    ("basalt.storage/v1alpha1", "Backup", "backups", Choice::All),
    ("storage.k8s.io/v1", "VolumeAttachment", "volumeattachments", Choice::Driver("/spec/attacher")),
    (
        "snapshot.storage.k8s.io/v1",
        "VolumeSnapshotContent",
        "volumesnapshotcontents",
        Choice::Driver("/spec/driver"),
    ),
    ("v1", "PersistentVolume", "persistentvolumes", Choice::Driver("/spec/csi/driver")),
    ("v1", "PersistentVolumeClaim", "persistentvolumeclaims", Choice::Claims),
    ("v1", "Event", "events", Choice::Events),
];

/// Kind, namespace and name of each object that was chosen so far.
#[derive(Debug, Default)]
pub(super) struct Chosen(BTreeSet<[String; 3]>);

impl Chosen {
    /// Returns true if an object belongs into the bundle, and remembers it.
    pub(super) fn admits(
        &mut self,
        kind: &str,
        choice: Choice,
        object: &Value,
        release: Option<&str>,
    ) -> bool {
        let text = |pointer: &str| object.pointer(pointer).and_then(Value::as_str).unwrap_or_default();
        let has = |key: [&str; 3]| self.0.contains(&key.map(str::to_owned));
        let is_chosen = match choice {
            Choice::All => true,
            Choice::Release => text("/metadata/name").starts_with("basalt"),
            Choice::Driver(pointer) => text(pointer) == GROUP,
            Choice::Claims => {
                has(["StorageClass", "", text("/spec/storageClassName")])
                    || has(["PersistentVolume", "", text("/spec/volumeName")])
            }
            Choice::Events => {
                let about @ [_, namespace, name] =
                    ["kind", "namespace", "name"].map(|field| text(&format!("/involvedObject/{field}")));
                // The kubelet and the attach controller quote the volume's name in their events about pods.
                let names_a_volume =
                    || text("/message").split('"').any(|word| has(["PersistentVolume", "", word]));
                has(about)
                    || text("/involvedObject/apiVersion").starts_with(GROUP)
                    || (Some(namespace) == release && name.starts_with("basalt"))
                    || names_a_volume()
            }
        };
        if is_chosen {
            self.0.insert([kind, text("/metadata/namespace"), text("/metadata/name")].map(str::to_owned));
        }
        is_chosen
    }
}

pub(super) fn resource(api_version: &str, kind: &str, plural: &str) -> ApiResource {
    let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
    ApiResource::from_gvk_with_plural(&GroupVersionKind::gvk(group, version, kind), plural)
}
