//! Defaults that cannot be derived, for struct literals that end with `..Default::default()`.
//!
//! An optional field has the value that it gets when a manifest leaves it out. A required field is empty,
//! zero or in its first state, and the caller sets it.

use crate::Size;
use crate::login::Authentication;
use crate::storage_cluster::{Image, PullPolicy};
use crate::storage_node_status::{PoolState, PoolStatus};
use crate::volume::{AttachmentState, AttachmentStatus};

impl Default for Size {
    fn default() -> Self {
        Self::Bytes(0)
    }
}

impl Default for AttachmentStatus {
    fn default() -> Self {
        Self {
            node: String::new(),
            host_nqn: String::new(),
            state: AttachmentState::Attaching,
            authentication: Authentication::default(),
            addresses: Vec::new(),
            login: None,
        }
    }
}

impl Default for PoolStatus {
    fn default() -> Self {
        Self {
            name: String::new(),
            state: PoolState::Pending,
            capacity: None,
            used: None,
            committed: None,
            provisioned: None,
            allocation_unit: None,
            message: None,
            cache: None,
        }
    }
}

impl Default for Image {
    fn default() -> Self {
        Self {
            repository: String::new(),
            tag: String::new(),
            pull_policy: PullPolicy::IfNotPresent,
            pull_secrets: Vec::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;
    use crate::storage_node::Pool;
    use crate::{StorageClusterSpec, VolumeSpec};

    #[test]
    fn a_default_equals_a_manifest_with_only_the_required_fields() {
        assert_eq!(VolumeSpec::default(), from_value(json!({"size": 0})).unwrap());
        assert_eq!(Pool::default(), from_value(json!({"name": "", "disks": []})).unwrap());
        assert_eq!(PoolStatus::default(), from_value(json!({"name": "", "state": "Pending"})).unwrap());
        let attachment = json!({"node": "", "hostNqn": "", "state": "Attaching"});
        assert_eq!(AttachmentStatus::default(), from_value(attachment).unwrap());
        let cluster = json!({
            "image": {"repository": "", "tag": "", "pullPolicy": "IfNotPresent"},
            "sidecars": {"provisioner": "", "attacher": "", "resizer": "", "snapshotter": ""},
            "memberCount": 0,
            "volumeDefaults": {"thin": false},
            "daemon": {"pin": false},
            "kubeletDir": "",
        });
        assert_eq!(StorageClusterSpec::default(), from_value(cluster).unwrap());
    }
}
