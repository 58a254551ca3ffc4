//! Quotas of namespaces, as the StorageCluster sets them.

#![allow(
    unreachable_pub,
    reason = "KubeSchema copies each struct, with its visibility, into a function body"
)]

use std::collections::BTreeMap;

use kube::KubeSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::Size;

/// Sizes that fit 64 bits. A pattern costs nothing in the apiserver's estimate, unlike a rule for each entry.
const SIZE_PATTERN: &str = "^(0|[1-9][0-9]{0,6}([.][0-9]{1,3})?[MGT]i?|[1-9][0-9]{0,3}Pi?)$";

/// Most bytes that the volumes and snapshots of each namespace may come to hold, with all replicas.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct Quotas {
    /// Quota of each namespace that has none of its own, for example 500Gi. Absent: no limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("pattern" = SIZE_PATTERN, "minimum" = 0))]
    pub default: Option<Size>,

    /// Quotas by the name of the namespace, for example `{shop: 2Ti}`; 0 allows nothing new.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(extend("maxProperties" = 4096, "additionalProperties" = size()))]
    #[x_kube(validation = Rule::new("self.all(key, key.matches('^[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?$'))")
        .message("spec.quotas.namespaces must have the names of namespaces as its keys, for example shop"))]
    pub namespaces: BTreeMap<String, Size>,
}

fn size() -> Value {
    json!({"x-kubernetes-int-or-string": true, "pattern": SIZE_PATTERN, "minimum": 0})
}
