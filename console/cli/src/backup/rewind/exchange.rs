//! Exchange of a claim's volume: a pure function from the observed objects to the next step.
//!
//! All progress is in the objects, so a run may end anywhere. docs/internals/rewind.md says why the order is
//! safe.

use basalt_plan::spread_group::KEPT_ANNOTATION;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::backup::objects::{is_live, name_of, text};
use crate::claims::{in_use, lasting_metadata};

pub(super) const POLICY: &str = "persistentVolumeReclaimPolicy";

/// All that an undo needs to give a PersistentVolume its claim back. Its annotation has this as JSON.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Kept {
    /// Manifest of the claim.
    pub(super) claim: Value,
    /// Reclaim policy that the PersistentVolume had.
    pub(super) reclaim_policy: String,
    /// Run that has replaced it. A run is named by its start in Unix milliseconds.
    pub(super) run: u64,
    /// Run of the undo that is bringing it back.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) returning: Option<u64>,
}

/// Exchange for one claim.
#[derive(Debug, Clone)]
pub(super) struct Exchange {
    /// Manifest of the incoming PersistentVolume, with its final reclaim policy.
    pub(super) persistent: Value,
    /// Manifest of its claim.
    pub(super) claim: Value,
    pub(super) run: u64,
}

/// Objects of an exchange. An absent one is null.
#[derive(Debug, Default)]
pub(super) struct Observed {
    /// Claim that has the name now.
    pub(super) claim: Value,
    /// PersistentVolume of that claim, and the incoming one. Both are read after the claim.
    pub(super) bound: Value,
    pub(super) incoming: Value,
    /// Pods that use the claim.
    pub(super) users: Vec<String>,
}

#[derive(Debug, PartialEq)]
pub(super) enum Step {
    CreatePersistent(Value),
    /// Merge patch, after the PersistentVolume as it was observed.
    PatchPersistent(Value, Value),
    CreateClaim,
    DeleteClaim,
    Wait(&'static str),
    /// Problem that only the user can solve.
    Refuse(String),
    /// The claim has the incoming volume, whose reclaim policy is still `Retain`.
    Done,
}

impl Kept {
    pub(super) fn of(persistent: &Value) -> Option<Self> {
        serde_json::from_str(persistent["metadata"]["annotations"][KEPT_ANNOTATION].as_str()?).ok()
    }

    /// Returns the patch that stores it, and keeps the data whatever happens to a claim.
    pub(super) fn patch(&self) -> Value {
        json!({"metadata": {"annotations": {KEPT_ANNOTATION: json!(self).to_string()}}, "spec": {POLICY: "Retain"}})
    }
}

/// Returns the claim of a manifest as `NAMESPACE/NAME`.
pub(super) fn key(claim: &Value) -> String {
    format!("{}/{}", text(&claim["metadata"]["namespace"]), name_of(claim))
}

/// Returns the name of a PersistentVolume's Volume.
pub(super) fn handle(persistent: &Value) -> &str {
    text(&persistent["spec"]["csi"]["volumeHandle"])
}

impl Exchange {
    pub(super) fn next(&self, seen: &Observed) -> Step {
        let Observed { claim, incoming, .. } = seen;
        let (name, metadata) = (name_of(&self.persistent), &self.claim["metadata"]);
        let has_incoming = claim["spec"]["volumeName"] == name;
        if incoming.is_null() {
            let mut persistent = self.persistent.clone();
            persistent["spec"][POLICY] = json!("Retain");
            return Step::CreatePersistent(persistent);
        }
        let holder = &incoming["spec"]["claimRef"];
        let is_for_claim = holder["name"] == metadata["name"] && holder["namespace"] == metadata["namespace"];
        if !is_live(incoming) || !(is_for_claim || holder.is_null()) {
            return Step::Refuse(format!("PersistentVolume {name} is being deleted, or has another claim"));
        }
        // A reference without a UID reserves it for the name, so that a claim which a StatefulSet creates
        // meanwhile gets this data too (`findMatchingVolume` in Kubernetes' component-helpers,
        // storage/volume).
        let is_reserved =
            is_for_claim && (holder["uid"].is_null() || holder["uid"] == claim["metadata"]["uid"]);
        if !is_reserved {
            let reference = json!({
                "namespace": metadata["namespace"], "name": metadata["name"], "uid": null, "resourceVersion": null,
            });
            return Step::PatchPersistent(incoming.clone(), json!({"spec": {"claimRef": reference}}));
        }
        if claim.is_null() {
            Step::CreateClaim
        } else if !is_live(claim) {
            Step::Wait("the former claim is being deleted; a pod that uses it holds it")
        } else if !has_incoming {
            self.displace(seen)
        } else if ["Released", "Failed"].contains(&text(&incoming["status"]["phase"])) {
            // In this phase the policy `Delete` would delete it (`shouldDelete` in
            // sig-storage-lib-external-provisioner, controller/controller.go).
            Step::Wait("Kubernetes has not bound the claim yet")
        } else {
            Step::Done
        }
    }

    /// Keeps the volume of the present claim, and then deletes that claim.
    fn displace(&self, Observed { claim, bound, users, .. }: &Observed) -> Step {
        if !users.is_empty() {
            return Step::Refuse(in_use(users));
        }
        if claim["spec"]["volumeName"].is_null() || bound.is_null() {
            return Step::DeleteClaim;
        }
        let earlier = Kept::of(bound);
        let mut manifest = json!({"metadata": lasting_metadata(claim), "spec": claim["spec"]});
        manifest["metadata"]["namespace"] = claim["metadata"]["namespace"].clone();
        let policy = earlier.as_ref().map_or(text(&bound["spec"][POLICY]), |kept| &kept.reclaim_policy);
        let kept =
            Kept { claim: manifest, reclaim_policy: policy.to_owned(), run: self.run, returning: None };
        if earlier.as_ref() == Some(&kept) && bound["spec"][POLICY] == "Retain" {
            return Step::DeleteClaim;
        }
        Step::PatchPersistent(bound.clone(), kept.patch())
    }

    /// Returns the patch of the incoming PersistentVolume that ends the exchange.
    pub(super) fn last_patch(&self) -> Value {
        let policy = &self.persistent["spec"][POLICY];
        json!({"metadata": {"annotations": {KEPT_ANNOTATION: null}}, "spec": {POLICY: policy}})
    }
}

#[cfg(test)]
mod tests;
