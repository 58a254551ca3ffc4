//! Untyped access to the Kubernetes objects of backups, restores and moves.

use anyhow::{Context as _, anyhow, ensure};
use basalt_plan::backup::{CONSENT_ANNOTATION, NEWER_BACKUP_UNAVAILABLE, RETRY_ANNOTATION};
use k8s_openapi::jiff::{SignedDuration, Timestamp};
use kube::Resource;
use kube::api::{Api, ApiResource, DeleteParams, DynamicObject, ListParams, Patch, PatchParams, PostParams};
use serde_json::{Value, json};

use crate::kubernetes::{KubeError, Kubernetes, object_name};
use crate::settings::Settings;
use crate::wait::Poll;

/// Reasons that no wait resolves.
const FINAL: [&str; 5] =
    ["BackupDamaged", "BackupKeyNeeded", "BackupMismatch", "BackupNotFound", "TargetInvalid"];
/// Time that a requested retry gets to replace the failure in a status.
const RETRY_TIMEOUT: SignedDuration = SignedDuration::from_secs(10);

/// Objects of one kind.
pub(crate) struct Objects {
    kubernetes: Kubernetes,
    resource: ApiResource,
    api: Api<DynamicObject>,
}

/// Connects to the cluster that the user means.
pub(super) async fn connect(settings: &Settings) -> anyhow::Result<Kubernetes> {
    ensure!(
        settings.uses_kubernetes(),
        "backups need Kubernetes: name its cluster with KUBECONFIG, --kubeconfig or --context; list, verify \
         and export also take --url"
    );
    settings.kubernetes().await
}

impl Objects {
    pub(crate) fn of<K: Resource<DynamicType = ()>>(kubernetes: &Kubernetes) -> Self {
        let resource = ApiResource::erase::<K>(&());
        let api = Api::all_with(kubernetes.client.clone(), &resource);
        Self { kubernetes: kubernetes.clone(), resource, api }
    }

    pub(crate) fn within(mut self, namespace: &str) -> Self {
        self.api = Api::namespaced_with(self.kubernetes.client.clone(), namespace, &self.resource);
        self
    }

    pub(crate) async fn get(&self, name: &str) -> anyhow::Result<Option<Value>> {
        object_name(name).map_err(|why| anyhow!(why))?;
        let object = self.kubernetes.ask(&self.action("read", name), self.api.get_opt(name)).await?;
        Ok(object.map(|object| json!(object)))
    }

    pub(crate) async fn require(&self, name: &str) -> anyhow::Result<Value> {
        self.get(name).await?.with_context(|| format!("there is no {} {name}", self.resource.kind))
    }

    /// Lists the objects that `keep` chooses.
    pub(crate) async fn list(&self, keep: &dyn Fn(&Value) -> bool) -> anyhow::Result<Vec<Value>> {
        let mut kept = Vec::new();
        self.visit(&mut |object| kept.extend(Some(json!(object)).filter(keep))).await?;
        Ok(kept)
    }

    /// Creates an object from its metadata and spec.
    pub(crate) async fn create(&self, object: &Value, dry_run: bool) -> anyhow::Result<Value> {
        let (action, mut object) = (self.action("create", name_of(object)), object.clone());
        (object["apiVersion"], object["kind"]) =
            (json!(self.resource.api_version), json!(self.resource.kind));
        let (object, parameters) =
            (serde_json::from_value(object)?, PostParams { dry_run, field_manager: None });
        Ok(json!(self.kubernetes.ask(&action, self.api.create(&parameters, &object)).await?))
    }

    /// Merges `spec` into an object.
    pub(super) async fn change(&self, object: &Value, spec: Value) -> anyhow::Result<()> {
        self.merge(object, json!({"spec": spec})).await
    }

    /// Applies a merge patch. The UID makes this fail if the object was replaced.
    pub(crate) async fn merge(&self, object: &Value, mut patch: Value) -> anyhow::Result<()> {
        patch["metadata"]["uid"] = object["metadata"]["uid"].clone();
        let patch = Patch::Merge(patch);
        let (name, parameters) = (name_of(object), PatchParams::default());
        self.kubernetes.ask(&self.action("change", name), self.api.patch(name, &parameters, &patch)).await?;
        Ok(())
    }

    /// Applies a merge patch to the version that was seen. Returns false if the object has another by now.
    pub(crate) async fn merge_unless_changed(&self, seen: &Value, mut patch: Value) -> anyhow::Result<bool> {
        let version = &seen["metadata"]["resourceVersion"];
        patch["metadata"]["resourceVersion"] = version.clone();
        let Err(error) = self.merge(seen, patch).await else { return Ok(true) };
        let present = self.get(name_of(seen)).await?.unwrap_or_default();
        ensure!(present["metadata"]["resourceVersion"] != *version, error);
        Ok(false)
    }

    /// Creates an object. Returns false if another program was faster, as a StatefulSet can be with a claim.
    pub(crate) async fn create_unless_raced(&self, object: &Value) -> anyhow::Result<bool> {
        let Err(error) = self.create(object, false).await else { return Ok(true) };
        ensure!(self.get(name_of(object)).await?.is_some(), error);
        Ok(false)
    }

    pub(super) async fn delete(&self, name: &str) -> anyhow::Result<()> {
        let parameters = DeleteParams::default();
        self.kubernetes.ask(&self.action("delete", name), self.api.delete(name, &parameters)).await?;
        Ok(())
    }

    /// Deletes an object, unless it is gone. The UID makes this fail if it was replaced.
    pub(crate) async fn delete_exactly(&self, object: &Value) -> anyhow::Result<()> {
        let (name, uid) = (name_of(object), Some(text(&object["metadata"]["uid"]).to_owned()));
        let parameters =
            DeleteParams::default().preconditions(kube::api::Preconditions { uid, resource_version: None });
        match self.kubernetes.ask(&self.action("delete", name), self.api.delete(name, &parameters)).await {
            Ok(_) | Err(KubeError::NotFound { .. }) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// Polls an object until `is_done` holds for its status.
    pub(super) async fn poll(&self, name: &str, is_done: fn(&Value) -> bool) -> anyhow::Result<Poll<()>> {
        progress(&self.resource.kind, &self.require(name).await?, is_done, Timestamp::now())
    }

    /// Asks the operator to try a failed restore again at once, because the user may have repaired its cause.
    pub(super) async fn retry(&self, volume: &Value) -> anyhow::Result<()> {
        if failure(&self.resource.kind, volume).is_none() || volume["status"]["volumeId"].is_string() {
            return Ok(());
        }
        let annotations = json!({RETRY_ANNOTATION: Timestamp::now().to_string()});
        self.merge(volume, json!({"metadata": {"annotations": annotations}})).await
    }

    /// Visits every object. A cluster without the CRD has none.
    pub(super) async fn visit(&self, visit: &mut dyn FnMut(DynamicObject)) -> Result<(), KubeError> {
        match self.kubernetes.visit(&self.api, &self.resource.plural, ListParams::default(), visit).await {
            Err(KubeError::NotFound { .. }) => Ok(()),
            listed => listed,
        }
    }

    fn action(&self, verb: &str, name: &str) -> String {
        format!("{verb} {} {name}", self.resource.kind)
    }
}

/// Returns the work that is left until `is_done` holds for an object's status, or why no wait helps.
pub(super) fn progress(
    kind: &str,
    object: &Value,
    is_done: fn(&Value) -> bool,
    now: Timestamp,
) -> anyhow::Result<Poll<()>> {
    let asked_at = text(&object["metadata"]["annotations"][RETRY_ANNOTATION]).parse::<Timestamp>();
    let is_retried = asked_at.is_ok_and(|at| now.duration_since(at).abs() < RETRY_TIMEOUT);
    match failure(kind, object) {
        _ if is_done(&object["status"]) => Ok(Poll::Done(())),
        Some(_) if is_retried => Ok(Poll::Left("the operator is trying again".to_owned())),
        Some(why) => Err(anyhow!(why)),
        // The status of an earlier spec would advise the step that the user has just taken.
        None if is_outdated(object) => Ok(Poll::Left("the operator has not seen the change yet".to_owned())),
        None => Ok(Poll::Left(state(&object["status"]))),
    }
}

/// Returns true if the status is that of an earlier spec.
fn is_outdated(object: &Value) -> bool {
    let observed = &object["status"]["observedGeneration"];
    !observed.is_null() && *observed != object["metadata"]["generation"]
}

/// Describes a failure that needs a person.
fn failure(kind: &str, object: &Value) -> Option<String> {
    let (metadata, status) = (&object["metadata"], &object["status"]);
    if status["restore"]["reason"] == NEWER_BACKUP_UNAVAILABLE
        && metadata["annotations"][CONSENT_ANNOTATION] != "true"
    {
        let why = super::printable(text(&status["restore"]["message"]));
        return Some(format!("the promotion waits, because {why}"));
    }
    let is_current = status["observedGeneration"] == metadata["generation"];
    // A promotion that cannot go on asks for consent, or has it.
    let can_fall_back = status["restore"]["takenAt"].is_string();
    let is_final = is_current && !can_fall_back && FINAL.contains(&text(&ready(status)["reason"]));
    (is_final || matches!(text(&status["phase"]), "Failed" | "Faulted")).then(|| {
        format!("{kind} {}: {}; the object stays until you delete it", name_of(object), state(status))
    })
}

/// Returns a string of an object, or an empty one.
pub(crate) fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

pub(crate) fn name_of(object: &Value) -> &str {
    text(&object["metadata"]["name"])
}

/// Returns true for an object that exists and is not being deleted.
pub(crate) fn is_live(object: &Value) -> bool {
    !object.is_null() && object["metadata"]["deletionTimestamp"].is_null()
}

/// Makes a name that begins like `stem`, and is no longer than 63 characters.
pub(crate) fn fresh_name(stem: &str) -> String {
    let stem: String =
        stem.chars().take(54).map(|it| if it.is_ascii_alphanumeric() { it } else { '-' }).collect();
    format!("{stem}-{:08x}", uuid::Uuid::new_v4().as_fields().0)
}

pub(crate) fn is_ready(status: &Value) -> bool {
    ready(status)["status"] == "True"
}

/// Describes the condition `Ready` and the progress.
pub(crate) fn state(status: &Value) -> String {
    let percent = status["progress"].as_u64().or(status["restore"]["progress"].as_u64());
    let percent = percent.map(|percent| format!(" ({percent}%)")).unwrap_or_default();
    match ready(status) {
        Value::Null => "the operator has not seen it yet".to_owned(),
        ready => {
            super::printable(&format!("{}: {}{percent}", text(&ready["reason"]), text(&ready["message"])))
        }
    }
}

fn ready(status: &Value) -> &Value {
    let mut conditions = status["conditions"].as_array().into_iter().flatten();
    conditions.find(|condition| condition["type"] == "Ready").unwrap_or(&Value::Null)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failure_from_before_a_retry_ends_no_wait_until_the_retry_has_had_its_time() {
        let mut volume = json!({"status": {"restore": {"reason": NEWER_BACKUP_UNAVAILABLE, "message": "m"}}});
        let asked_at = Timestamp::UNIX_EPOCH;
        assert!(progress("Volume", &volume, is_ready, asked_at).is_err());
        volume["metadata"]["annotations"][RETRY_ANNOTATION] = json!(asked_at.to_string());
        assert!(matches!(progress("Volume", &volume, is_ready, asked_at), Ok(Poll::Left(_))));
        let error = progress("Volume", &volume, is_ready, asked_at + RETRY_TIMEOUT).unwrap_err();
        assert_eq!(error.to_string(), "the promotion waits, because m");
    }

    #[test]
    fn a_wait_does_not_repeat_the_status_of_an_earlier_spec() {
        let ready = json!({"type": "Ready", "status": "False", "reason": "Standby", "message": "promote it"});
        let status = json!({"observedGeneration": 1, "conditions": [ready]});
        for (generation, words) in
            [(1, "Standby: promote it"), (2, "the operator has not seen the change yet")]
        {
            let volume = json!({"metadata": {"generation": generation}, "status": status});
            let left = progress("Volume", &volume, is_ready, Timestamp::UNIX_EPOCH);
            assert!(matches!(left, Ok(Poll::Left(said)) if said == words), "{words}");
        }
    }

    #[test]
    fn a_fresh_name_is_valid_for_any_claim() {
        let name = fresh_name(&format!("shop/{}db", "db.".repeat(80)));
        assert!(name.starts_with("shop-db-") && name.len() == 63 && object_name(&name).is_ok(), "{name}");
    }
}
