//! Messages between daemons and members.

use basalt_desired::{Delta, DesiredNode};
use basalt_model::{
    BootId, ClusterId, DataKey, FeatureLevel, InstanceId, MemberId, NodeName, Report, Revision,
};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// Message of a daemon.
#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(clippy::large_enum_variant, reason = "a message is moved once, and few are under way")]
pub enum NodeMessage {
    /// The first message of a connection.
    Hello(Hello),
    /// Heartbeat.
    Heartbeat,
    /// Report about the node.
    Report(Report),
}

/// The first message of a daemon.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Hello {
    /// Cluster that the daemon belongs to; `None` before its first welcome.
    pub cluster: Option<ClusterId>,
    /// Name of its node.
    pub node: NodeName,
    /// Identity of the daemon.
    pub instance: InstanceId,
    /// Boot id of the machine.
    pub boot: BootId,
    /// The lowest protocol version that it speaks.
    pub version_min: u32,
    /// The highest protocol version that it speaks.
    pub version_max: u32,
    /// The features that it has.
    pub features: BTreeSet<String>,
    /// The highest revision that it has seen.
    pub revision: Revision,
    /// True if a failover or a change of an in-sync set waits for its report.
    pub is_urgent: bool,
}

/// Message to a daemon.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ToNode {
    /// The session begins.
    Welcome(Welcome),
    /// The session ends, or does not begin. Nothing follows.
    Refused(SessionRefusal),
    /// Desired state of the node.
    Desired {
        /// The leader's term.
        term: u64,
        /// The state; see [`DesiredNode::revision`].
        desired: Arc<DesiredNode>,
    },
    /// Desired state of the node, against the one before. Only for a daemon with [`Delta::FEATURE`].
    DesiredDelta {
        /// The leader's term.
        term: u64,
        /// The delta.
        delta: Arc<Delta>,
    },
    /// Data keys of the node's encrypted volumes, as far as the leader has them.
    DataKeys {
        /// The leader's term.
        term: u64,
        /// The keys.
        keys: Vec<DataKey>,
    },
    /// Answer to a heartbeat.
    HeartbeatAck {
        /// The leader's term.
        term: u64,
    },
}

/// The answer to a hello.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Welcome {
    /// The cluster. The daemon persists it, and refuses other clusters from then on.
    pub cluster: ClusterId,
    /// The protocol version of this session.
    pub version: u32,
    /// The leader's term.
    pub term: u64,
    /// Interval between heartbeats.
    pub heartbeat: Duration,
    /// Silence after which the session ends.
    pub timeout: Duration,
}

/// Lowest and highest version of the node protocol that this program speaks. The table of
/// [`FeatureLevel`] says what each version adds.
pub const NODE_PROTOCOL: (u32, u32) =
    (FeatureLevel::RELEASE_0_3.node_protocol(), FeatureLevel::SUPPORTED.node_protocol());

/// Reason why a session does not begin, or ends.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SessionRefusal {
    /// Another member leads.
    #[error("this member does not lead")]
    NotLeader {
        /// The leader, when one is known.
        leader: Option<MemberId>,
    },
    /// The daemon belongs to another cluster.
    #[error("the daemon belongs to another cluster; this is {cluster}")]
    WrongCluster {
        /// Cluster of this member.
        cluster: ClusterId,
    },
    /// The cluster was not bootstrapped.
    #[error("the cluster is not bootstrapped yet")]
    NotBootstrapped,
    /// Unknown node.
    #[error("there is no StorageNode {node}; create it first")]
    UnknownNode {
        /// Name.
        node: NodeName,
    },
    /// The node is bound to another daemon.
    #[error("node {node} belongs to another daemon (identity {bound}); stop this one, or unbind the node")]
    OtherInstance {
        /// The node.
        node: NodeName,
        /// The daemon that it belongs to.
        bound: InstanceId,
    },
    /// Second daemon with one identity.
    #[error("a daemon with the identity of node {node} is connected already; two run with one identity")]
    Duplicate {
        /// The node.
        node: NodeName,
    },
    /// No common protocol version.
    #[error(
        "no common protocol version: this member speaks {min} to {max}; run the daemon with the release of the \
         control plane"
    )]
    Version {
        /// The lowest.
        min: u32,
        /// The highest.
        max: u32,
    },
    /// The daemon has seen a later revision than the cluster has.
    #[error(
        "the daemon has seen revision {seen}, the cluster is at {present}: it was restored from a copy or lost its latest state; \
         stop its members and run basalt-control recover on the one with the highest log"
    )]
    Future {
        /// Revision that the daemon has seen.
        seen: Revision,
        /// Revision of the cluster.
        present: Revision,
    },
    /// The daemon broke the protocol.
    #[error("protocol error: the daemon must send one hello, then a full report")]
    Protocol,
    /// The daemon was silent for too long.
    #[error("the session timed out without a heartbeat")]
    Silent,
    /// Too many sessions.
    #[error("the member has too many sessions")]
    Overloaded,
}
