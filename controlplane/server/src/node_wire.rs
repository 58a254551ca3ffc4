//! Hellos and refusals of the node session. `basalt-wire` converts the other messages.

use basalt_core::{Hello, SessionRefusal};
use basalt_model::Revision;
use basalt_proto::node as proto;
use basalt_wire::{self as wire, WireError};

// Daemons take their versions from `basalt_proto`, and members from the table of feature levels.
const _: () = assert!(basalt_proto::NODE_PROTOCOL_VERSION_MIN == basalt_core::NODE_PROTOCOL.0);
const _: () = assert!(basalt_proto::NODE_PROTOCOL_VERSION_MAX == basalt_core::NODE_PROTOCOL.1);

/// Decodes the first message of a daemon.
pub(crate) fn decode_hello(hello: &proto::NodeHello, revision: u64) -> Result<Hello, WireError> {
    Ok(Hello {
        cluster: wire::optional_uuid("hello.cluster_id", &hello.cluster_id)?,
        node: wire::name("hello.node_name", &hello.node_name)?,
        instance: wire::uuid("hello.instance_id", &hello.instance_id)?,
        boot: wire::uuid("hello.boot_id", &hello.boot_id)?,
        version_min: hello.version_min,
        version_max: hello.version_max,
        features: hello.features.iter().cloned().collect(),
        revision: Revision(revision),
        is_urgent: hello.urgent,
    })
}

/// Encodes the reason why a session ends. `leader_address` is the leader's, if it is known.
pub(crate) fn encode_refusal(refusal: &SessionRefusal, leader_address: Option<String>) -> proto::Refusal {
    let reason = match refusal {
        SessionRefusal::NotLeader { .. } => proto::RefusalReason::NotLeader,
        SessionRefusal::WrongCluster { .. } => proto::RefusalReason::OtherCluster,
        SessionRefusal::NotBootstrapped => proto::RefusalReason::NotBootstrapped,
        SessionRefusal::UnknownNode { .. } => proto::RefusalReason::UnknownNode,
        SessionRefusal::OtherInstance { .. } | SessionRefusal::Duplicate { .. } => {
            proto::RefusalReason::DuplicateIdentity
        }
        SessionRefusal::Version { .. } => proto::RefusalReason::Version,
        SessionRefusal::Future { .. } => proto::RefusalReason::RevisionAhead,
        SessionRefusal::Protocol => proto::RefusalReason::Protocol,
        SessionRefusal::Silent => proto::RefusalReason::Silent,
        SessionRefusal::Overloaded => proto::RefusalReason::Overloaded,
    };
    proto::Refusal {
        reason: reason.into(),
        message: refusal.to_string(),
        leader_address: leader_address.unwrap_or_default(),
    }
}
