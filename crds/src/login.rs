//! Logins of attached nodes (docs/internals/logins.md).

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Label of a Node whose CSI node service announces logins.
pub const LOGINS_LABEL: &str = "attach.basalt.storage/logins";
/// Annotation of a Node with the addresses under which storage nodes see it through a NAT, with commas
/// between them, or `*` for any.
pub const NAT_ANNOTATION: &str = "basalt.storage/nat-addresses";

/// Secret and addresses of one node, sealed to the operator. An empty login admits no connection.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq, Eq)]
#[serde(rename_all = "camelCase")]
pub struct SealedLogin {
    /// Number that rises with each new content.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1))]
    pub version: Option<i64>,
    /// The `status.sealingKey` that was used.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 64))]
    pub sealing_key: String,
    /// The sealed box, in base64.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 8192))]
    pub sealed: String,
}

/// Way in which a target recognises an attached node.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Authentication {
    /// The node's name is taken on trust.
    #[default]
    None,
    /// The node has announced no login yet, and cannot connect.
    Pending,
    /// The node has no secret, and connects only from its addresses.
    Address,
    /// The node proves a secret by the CHAP of iSCSI.
    Chap,
    /// The node proves a secret by DH-HMAC-CHAP.
    DhChap,
    /// The node proves a key by TLS, and its traffic is encrypted.
    Tls,
}
