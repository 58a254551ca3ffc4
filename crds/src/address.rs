//! Defaults for the address and the listeners of a StorageNode.

use std::net::{AddrParseError, IpAddr, SocketAddr};

use kube::ResourceExt as _;

use crate::storage_node::{Listener, Transport};
use crate::{StorageNode, StorageNodeSpec};

/// Annotation of a StorageNode without `spec.address`: the address that the operator has taken from its Node.
pub const ADDRESS_ANNOTATION: &str = "basalt.storage/address";
/// Annotation of a Node: the addresses of its network interfaces, separated by commas. The CSI node service
/// writes it, because a Node's status usually lists only the address of its kubelet.
pub const INTERFACES_ANNOTATION: &str = "attach.basalt.storage/addresses";

/// Port that IANA has assigned to NVMe over Fabrics.
const NVME_PORT: u16 = 4420;
/// Standard port of iSCSI (RFC 7143, 13.8).
const ISCSI_PORT: u16 = 3260;

impl Transport {
    /// Parses a listener's `bind` or `advertise`. Only iSCSI has a default port.
    ///
    /// # Errors
    /// The text is no such address.
    pub fn socket_address(self, text: &str) -> Result<SocketAddr, AddrParseError> {
        text.parse().or_else(|error| match self {
            Self::Iscsi => format!("{text}:{ISCSI_PORT}").parse(),
            Self::Tcp | Self::Rdma => Err(error),
        })
    }
}

impl StorageNode {
    /// Returns [`Self::zoned_spec`] with the defaults for the address and the listeners. The address is empty
    /// while neither the spec nor [`ADDRESS_ANNOTATION`] has one.
    #[must_use]
    pub fn effective_spec(&self) -> StorageNodeSpec {
        let mut spec = self.zoned_spec();
        if spec.address.is_empty() {
            spec.address = self.annotations().get(ADDRESS_ANNOTATION).cloned().unwrap_or_default();
        }
        let Ok(address) = spec.address.parse::<IpAddr>() else { return spec };
        if spec.listeners.is_empty() {
            let (name, bind) = ("tcp".to_owned(), String::new());
            spec.listeners.push(Listener { name, transport: Transport::Tcp, bind, advertise: None });
        }
        for listener in spec.listeners.iter_mut().filter(|listener| listener.bind.is_empty()) {
            let port = if listener.transport == Transport::Iscsi { ISCSI_PORT } else { NVME_PORT };
            listener.bind = SocketAddr::new(address, port).to_string();
        }
        spec
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn binds(spec: &Value, annotated: &str) -> Vec<String> {
        let metadata = json!({"annotations": {ADDRESS_ANNOTATION: annotated}});
        let node: StorageNode = serde_json::from_value(json!({"metadata": metadata, "spec": spec})).unwrap();
        node.effective_spec().listeners.into_iter().map(|listener| listener.bind).collect()
    }

    #[test]
    fn only_what_the_spec_leaves_out_follows_the_node() {
        assert_eq!(binds(&json!({}), "10.0.0.1"), ["10.0.0.1:4420"]);
        assert_eq!(binds(&json!({"address": "10.0.0.2"}), "10.0.0.1"), ["10.0.0.2:4420"]);
        let listeners = json!({"listeners": [
            {"name": "a", "bind": "10.0.0.3:1"}, {"name": "b", "transport": "rdma"}, {"name": "c", "transport": "iscsi"},
        ]});
        assert_eq!(binds(&listeners, "fd00::1"), ["10.0.0.3:1", "[fd00::1]:4420", "[fd00::1]:3260"]);
        assert!(binds(&json!({}), "no address").is_empty());
    }
}
