//! Desired and observed state of sockets for virtual machines.

use std::collections::BTreeMap;

use basalt_desired::{DesiredSocket, IoLimits, SocketProtocol, SocketTarget};
use basalt_model::SocketObserved;
use basalt_proto::{api, node};
use uuid::Uuid;

use crate::attachment::{decode_host, encode_host};
use crate::node::decode_addresses;
use crate::policy::SentAs;
use crate::{WireError, decode_problem, encode_problem, required, uuid};

pub(crate) fn encode_order(order: &DesiredSocket) -> node::DesiredSocket {
    let target = |target: &SocketTarget| node::SocketTarget {
        node: target.node.clone(),
        addresses: target.addresses.iter().map(ToString::to_string).collect(),
        rdma_addresses: target.rdma_addresses.iter().map(ToString::to_string).collect(),
    };
    node::DesiredSocket {
        volume_id: order.volume.to_string(),
        name: order.name.clone(),
        nqn: order.nqn.clone(),
        nsid: order.nsid,
        uuid: Uuid::from_bytes(order.uuid).to_string(),
        serial: order.serial.clone(),
        read_only: order.read_only,
        host: Some(encode_host(&order.host)),
        key: order.key.map(|key| key.0.to_vec()),
        limits: (!order.limits.is_default()).then(|| order.limits.encode()),
        protocol: order.protocol.encode(),
        targets: order.targets.iter().map(target).collect(),
    }
}

pub(crate) fn decode_order(order: node::DesiredSocket) -> Result<DesiredSocket, WireError> {
    let target = |target: node::SocketTarget| {
        Ok(SocketTarget {
            node: target.node,
            addresses: decode_addresses("sockets.targets.addresses", &target.addresses)?,
            rdma_addresses: decode_addresses("sockets.targets.rdma_addresses", &target.rdma_addresses)?,
        })
    };
    Ok(DesiredSocket {
        volume: uuid("sockets.volume_id", &order.volume_id)?,
        name: order.name,
        nqn: order.nqn,
        nsid: order.nsid,
        uuid: uuid::<Uuid>("sockets.uuid", &order.uuid)?.into_bytes(),
        serial: order.serial,
        read_only: order.read_only,
        host: decode_host(required("sockets.host", order.host)?)?,
        key: order.key.map(crate::secrets::decode_key).transpose()?,
        limits: IoLimits::decode(order.limits.unwrap_or_default())?,
        protocol: SocketProtocol::decode(order.protocol)?,
        targets: order.targets.into_iter().map(target).collect::<Result<_, WireError>>()?,
    })
}

/// Encodes the sockets of a node, by volume, or those of a volume, by node.
pub(crate) fn encode<K: ToString>(
    sockets: &BTreeMap<K, SocketObserved>,
) -> BTreeMap<String, api::SocketStatus> {
    let status = |seen: &SocketObserved| api::SocketStatus {
        path: seen.path.clone(),
        connected: seen.connected,
        problem: seen.problem.as_ref().map(encode_problem),
    };
    sockets.iter().map(|(key, seen)| (key.to_string(), status(seen))).collect()
}

pub(crate) fn decode<K: Ord>(
    sockets: BTreeMap<String, api::SocketStatus>,
    parse_key: fn(&'static str, &str) -> Result<K, WireError>,
) -> Result<BTreeMap<K, SocketObserved>, WireError> {
    let observed = |api::SocketStatus { path, connected, problem }| SocketObserved {
        path,
        connected,
        problem: problem.map(decode_problem),
    };
    sockets.into_iter().map(|(key, status)| Ok((parse_key("sockets", &key)?, observed(status)))).collect()
}
