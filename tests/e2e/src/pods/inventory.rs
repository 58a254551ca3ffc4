//! List of all that a claim can leave behind.

use std::collections::BTreeSet;
use std::fs;

use anyhow::Result;
use basalt_crds::Size;
use basalt_kube::Nodes;
use serde_json::Value;

use super::{BASALT, Pods};

const OBJECTS: [&str; 10] = [
    "/api/v1/nodes",
    "/api/v1/namespaces/tests/pods",
    "/api/v1/namespaces/basalt/services",
    "/api/v1/persistentvolumeclaims",
    "/api/v1/persistentvolumes",
    "/apis/storage.k8s.io/v1/volumeattachments",
    "/apis/snapshot.storage.k8s.io/v1/volumesnapshots",
    "/apis/snapshot.storage.k8s.io/v1/volumesnapshotcontents",
    "/apis/basalt.storage/v1alpha1/volumes",
    "/apis/basalt.storage/v1alpha1/snapshots",
];

/// Script that lists a node's mounts, state files, folders of pods' volumes and NVMe/TCP peers.
/// UIDs of pods are left out, because a scenario may start the example's pod anew. So are the daemon's links
/// to other replicas, which move with the example's target.
const ON_NODE: &str = r#"set -e
    awk '$5 ~ "kubernetes.io.csi|/shares/|^/run/basalt/" { sub("/pods/[^/]*", "/pods/UID", $5); print "mount", $5 }' /proc/1/mountinfo
    find /run/basalt -xdev -name '*.json' -printf 'state files in %h\n' | uniq -c
    find /var/lib/kubelet/pods -mindepth 4 -maxdepth 4 -path '*~csi/*' -printf 'folder of %f\n'
    ss --no-header --tcp --numeric --processes state established dport 4420 | awk '!/"basaltd"/ { print "connection to", $4 }'"#;

impl Pods {
    /// Lists objects, attachments, space in pools, mounts, state files, connections and loop devices, one a
    /// line.
    pub fn inventory(&self) -> Result<BTreeSet<String>> {
        let mut lines = BTreeSet::new();
        for path in OBJECTS {
            for object in self.list(path)? {
                let (metadata, status) = (&object["metadata"], &object["status"]);
                let name = format!("{path}/{}", metadata["name"].as_str().unwrap_or_default());
                let each = |field: &str| status[field].as_array().into_iter().flatten();
                lines.extend(
                    each("attachments")
                        .map(|attachment| format!("{name}: attached to {}", attachment["node"])),
                );
                let annotations = metadata["annotations"].as_object().into_iter().flat_map(|all| all.keys());
                lines.extend(
                    annotations
                        .filter(|key| key.starts_with("connected.basalt.storage/"))
                        .map(|key| format!("{name}: {key}")),
                );
                lines.insert(name);
            }
        }
        // Space is compared with the Volumes, not with an earlier list: the status of a pool is some seconds
        // old.
        let provisioned = self.total_bytes("storagenodes", "/status/pools/0/provisioned", |_| 1)?;
        let replicas = |volume: &Value| volume["status"]["replicas"].as_array().map_or(0, Vec::len) as u64;
        let unexplained = provisioned.abs_diff(self.total_bytes("volumes", "/status/size", replicas)?);
        lines.extend((unexplained > 0).then(|| format!("pools and Volumes differ by {unexplained} bytes")));
        for node in Nodes::NAMES {
            lines.extend(
                self.nodes.run(node, &["sh", "-c", ON_NODE])?.lines().map(|line| format!("{node}: {line}")),
            );
        }
        for device in fs::read_dir("/sys/block")? {
            let file = fs::read_to_string(device?.path().join("loop/backing_file")).unwrap_or_default();
            // A device with a record was counted with the state files. kubelet has a device of its own on a
            // raw block volume.
            let is_orphan = file.trim().strip_prefix("/basalt-").is_some_and(|mark| {
                !Nodes::NAMES
                    .iter()
                    .any(|node| self.nodes.folder(node).join(format!("run/initiator/{mark}.json")).exists())
            });
            if is_orphan || file.contains("pvc-") {
                lines.insert(format!("loop device on {}", file.trim()));
            }
        }
        Ok(lines)
    }

    /// Returns the sum of a quantity over all objects of a kind, each counted `times`.
    fn total_bytes(&self, kind: &str, field: &str, times: impl Fn(&Value) -> u64) -> Result<u64> {
        let objects = self.list(&format!("{BASALT}/{kind}"))?;
        let bytes = |object: &Value| match object.pointer(field).filter(|value| *value != "0") {
            Some(value) => Ok(serde_json::from_value::<Size>(value.clone())?.bytes()? * times(object)),
            None => Ok(0),
        };
        objects.iter().map(bytes).sum()
    }
}
