//! Defaults that cannot be derived, for struct literals that end with `..Default::default()`.
//!
//! An optional field has the value that it gets when a manifest leaves it out. A required field is empty,
//! zero or in its first state, and the caller sets it.

use std::collections::BTreeMap;

use crate::login::Authentication;
use crate::storage_cluster::{Image, PullPolicy};
use crate::storage_node_status::{PoolState, PoolStatus};
use crate::volume::{AttachmentState, AttachmentStatus, ReclaimPolicy, Transport};
use crate::{Size, VolumeSpec};

impl Default for VolumeSpec {
    fn default() -> Self {
        Self {
            size: Size::Bytes(0),
            replicas: None,
            replication: None,
            thin: false,
            encrypted: false,
            read_only: false,
            cache: None,
            write_cache: None,
            checksums: None,
            scrub_interval: None,
            limits: None,
            transport: Transport::default(),
            vhost: None,
            topology: None,
            allowed_hosts: Vec::new(),
            host_secrets: Vec::new(),
            attachments: Vec::new(),
            logins: BTreeMap::new(),
            initialized: false,
            preferred_node: None,
            reclaim_policy: ReclaimPolicy::default(),
            trash_retention: None,
            source: None,
            revert: None,
            restore: None,
            volume_id: None,
        }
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
    use crate::StorageClusterSpec;
    use crate::storage_node::Pool;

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
