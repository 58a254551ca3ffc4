//! Check that Karpenter will not replace a machine with data.
//!
//! Karpenter deletes an expired NodeClaim without a look at `karpenter.sh/do-not-disrupt` (its
//! `pkg/controllers/nodeclaim/expiration`). The claim decides, not the NodePool: its spec is an immutable
//! copy (`pkg/apis/v1/nodeclaim.go`).

use k8s_openapi::api::core::v1::Node;
use kube::ResourceExt as _;
use kube::api::{Api, ApiResource, DynamicObject, GroupVersionKind, ListParams};
use serde_json::Value;

use super::facts::label;
use super::machines::subject;
use super::{Facts, Findings};
use crate::kubernetes::{KubeError, Kubernetes};

const POOL_LABEL: &str = "karpenter.sh/nodepool";
const DEFAULT_EXPIRY: &str = "720h";

/// Returns the spec and status of each NodeClaim. Asks only if one of the nodes is Karpenter's.
pub(super) async fn read(kubernetes: &Kubernetes, nodes: &[Node]) -> Result<Vec<Value>, KubeError> {
    let mut claims = Vec::new();
    if nodes.iter().any(|node| label(node, POOL_LABEL).is_some()) {
        let resource = ApiResource::from_gvk(&GroupVersionKind::gvk("karpenter.sh", "v1", "NodeClaim"));
        let api = Api::all_with(kubernetes.client.clone(), &resource);
        let add = |claim: DynamicObject| claims.push(claim.data);
        kubernetes.visit(&api, &resource.plural, ListParams::default(), add).await?;
    }
    Ok(claims)
}

pub(super) fn lifetimes(facts: &Facts, findings: &mut Findings) -> Option<()> {
    let (claims, members) = (facts.node_claims.as_ref()?, facts.member_nodes());
    let has_data = |node: &&Node| facts.stores(node) || members.contains(&node.name_any().as_str());
    for node in facts.nodes.as_ref()?.iter().filter(has_data) {
        let name = node.name_any();
        let claim = claims.iter().find(|claim| claim["status"]["nodeName"] == name);
        let Some((claim, pool)) = claim.zip(label(node, POOL_LABEL)) else { continue };
        let remedy = |change: &str| {
            format!(
                "{change} in spec.template.spec of the NodePool {pool}, then replace its nodes one at a time; see \
                 docs/operate/maintenance.md#autoscalers"
            )
        };
        let expiry = claim["spec"]["expireAfter"].as_str().unwrap_or(DEFAULT_EXPIRY);
        if expiry != "Never" {
            let message =
                format!("Karpenter replaces the machine at the age of {expiry}, despite its annotations");
            findings.fail(&subject(node), &message, &remedy("set `expireAfter: Never`"));
        }
        if let Some(limit) = claim["spec"]["terminationGracePeriod"].as_str() {
            let message =
                format!("Karpenter ends a drain by force after {limit}, and data that is left is lost");
            findings.warn(&subject(node), &message, &remedy("remove terminationGracePeriod"));
        }
    }
    Some(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_machine_with_data_must_never_expire() {
        let specs = [
            ("a", json!({"expireAfter": "Never"})),
            ("b", json!({"expireAfter": "720h"})),
            ("c", json!({})),
            ("d", json!({"expireAfter": "Never", "terminationGracePeriod": "1h"})),
            ("member", json!({})),
            ("worker", json!({})),
        ];
        let nodes = specs.each_ref().map(|(name, _)| {
            let labels =
                json!({POOL_LABEL: "disks", "basalt.storage/storage": (name.len() == 1).to_string()});
            json!({"metadata": {"name": name, "labels": labels}})
        });
        let cluster = json!({"metadata": {}, "status": {"members": [{"node": "member"}]}});
        let facts = Facts {
            nodes: serde_json::from_value(json!(nodes)).unwrap(),
            objects: serde_json::from_value(json!([["StorageCluster", cluster]])).unwrap(),
            node_claims: Some(
                specs.map(|(name, spec)| json!({"spec": spec, "status": {"nodeName": name}})).into(),
            ),
            ..Facts::default()
        };
        let report = super::super::Report::of(&facts).document();
        let found = report["findings"].as_array().unwrap().iter().filter(|it| it["check"] == "lifetime");
        assert_eq!(
            Value::from_iter(found.map(|it| json!([it["severity"], it["subjects"]]))),
            json!([["error", ["node b", "node c", "node member"]], ["warning", ["node d"]]])
        );
        assert!(
            report.to_string().contains("`expireAfter: Never` in spec.template.spec of the NodePool disks")
        );
    }
}
