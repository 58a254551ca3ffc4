//! The firewall that keeps pods away from the listeners (docs/internals/firewall.md).

#![allow(
    unreachable_pub,
    reason = "KubeSchema copies each struct, with its visibility, into a function body"
)]

use kube::KubeSchema;
use serde::{Deserialize, Serialize};

/// ConfigMap in which the operator tells the nodes what to protect.
pub const CONFIG_MAP: &str = "basalt-firewall";
/// Key in [`CONFIG_MAP`] with one address and port on each line. Without any, nodes remove their rules.
pub const LISTENERS: &str = "listeners";
/// Key in [`CONFIG_MAP`] with one network on each line, from which the listeners may be reached.
pub const EXEMPT: &str = "exempt";
/// Key in [`CONFIG_MAP`] with [`IN_PLACE`] and a digest of the settings.
pub const RECEIPT: &str = "receipt";
/// Annotation of a Node: the [`RECEIPT`] of its rules, or the reason why they could not be set.
pub const ANNOTATION: &str = "attach.basalt.storage/firewall";
/// Beginning of every [`RECEIPT`].
pub const IN_PLACE: &str = "in place";

/// Settings of the firewall.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct Firewall {
    /// If false, pods can connect to the listeners. Absent: true.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub enabled: Option<bool>,

    /// Addresses, or networks in CIDR notation, that may connect: those of pods, or of outside hosts that
    /// reach a listener through a bridge which does not have its address.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 256), inner(length(max = 64)))]
    #[x_kube(validation = Rule::new("self.all(one, isCIDR(one) || isIP(one))").message(
        "spec.firewall.exempt must be IP addresses or networks in CIDR notation, for example 10.244.7.0/24"))]
    pub exempt: Vec<String>,
}
