//! Placement of a move's worker away from the spread group of the claim that it fills.
//!
//! The new volume is provisioned for the staging claim, whose name gives no group. That volume goes to the
//! worker's node, and strict locality keeps it there permanently.

use std::collections::BTreeSet;

use basalt_crds::{CLAIM_ANNOTATION, Volume};
use basalt_plan::spread_group;
use serde_json::{Value, json};

use super::apiserver::Apiserver;
use super::record::{Goal, LABEL, Record};
use crate::backup::objects::{Objects, name_of};

/// Returns the preferences of the worker pod as an `affinity`, which is empty for a claim in no group.
pub(super) async fn affinity(cluster: &Apiserver, record: &Record) -> anyhow::Result<Value> {
    let Goal::Claim { manifest, .. } = &record.goal else { return Ok(json!({})) };
    let claim = format!("{}/{}", record.namespace, name_of(manifest));
    let class = cluster.class(manifest["spec"]["storageClassName"].as_str()).await?;
    let group = spread_group::of(class["parameters"]["spreadGroup"].as_str(), Some(&claim));
    let Ok(Some(group)) = group else { return Ok(json!({})) };
    let is_sibling = |volume: &Value| {
        let owner = volume["metadata"]["annotations"][CLAIM_ANNOTATION].as_str();
        let of_volume = spread_group::of(volume["spec"]["replication"]["spreadGroup"].as_str(), owner);
        owner != Some(&claim) && of_volume.is_ok_and(|it| it.as_ref() == Some(&group))
    };
    let siblings = Objects::of::<Volume>(&cluster.kubernetes).list(&is_sibling).await?;
    Ok(avoiding(&siblings.iter().filter_map(|it| it["status"]["targetNode"].as_str()).collect()))
}

/// Prefers a node that is none of these, and has no other worker, whose volume may be of the same group.
fn avoiding(nodes: &BTreeSet<&str>) -> Value {
    // A requirement for a field takes one value, and those of a term must all hold
    // (`ValidateNodeFieldSelectorRequirement` in Kubernetes, `pkg/apis/core/validation/validation.go`).
    let fields =
        nodes.iter().map(|node| json!({"key": "metadata.name", "operator": "NotIn", "values": [node]}));
    let others = json!({"weight": 100, "preference": {"matchFields": Vec::from_iter(fields)}});
    let workers = json!({"weight": 100, "podAffinityTerm": {
        "labelSelector": {"matchExpressions": [{"key": LABEL, "operator": "Exists"}]},
        "topologyKey": "kubernetes.io/hostname",
    }});
    json!({
        "nodeAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": (!nodes.is_empty()).then_some([others])},
        "podAntiAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": [workers]},
    })
}
