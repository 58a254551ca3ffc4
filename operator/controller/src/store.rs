//! Access to the apiserver: writes with a precondition on the object's UID, and reads past every cache.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use basalt_crds::{FIELD_MANAGER, FINALIZER};
use basalt_plan as plan;
use basalt_plan::{Definition, Urgency};
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use kube::api::{Api, Patch, PatchParams};
use kube::{Client, ResourceExt as _};
use serde_json::{Value, json};
use thiserror::Error;

use crate::events::Recorder;
use crate::managed::Managed;
use crate::overwritten::Overwritten;
use crate::status_budget::StatusBudget;

/// Writes to one apiserver.
#[derive(Clone)]
pub struct Store {
    client: Client,
    recorder: Recorder,
    overwritten: Arc<Overwritten>,
    budget: Arc<Mutex<StatusBudget>>,
}

/// Reason why a write did not happen, or may not have happened.
#[derive(Debug, Error)]
pub enum StoreError {
    /// The object changed or went away in the meantime: look again.
    #[error("the object changed in the meantime")]
    Changed(#[source] Box<kube::Error>),
    /// The apiserver did not do it.
    #[error("the apiserver: {0}")]
    Apiserver(#[source] Box<kube::Error>),
}

impl From<kube::Error> for StoreError {
    fn from(error: kube::Error) -> Self {
        match &error {
            kube::Error::Api(status) if status.code == 409 || status.code == 404 => {
                Self::Changed(Box::new(error))
            }
            _ => Self::Apiserver(Box::new(error)),
        }
    }
}

impl Store {
    /// Writes as `instance`, which events name.
    #[must_use]
    pub fn new(client: Client, instance: String) -> Self {
        Self {
            recorder: Recorder::new(client.clone(), instance),
            client,
            overwritten: Arc::default(),
            budget: Arc::default(),
        }
    }

    /// Returns the time that a status of this urgency must still wait; `None` if it may be written now.
    pub(crate) fn status_wait<K: Managed>(&self, object: &K, urgency: Urgency) -> Option<Duration> {
        let mut budget = self.budget.lock().unwrap_or_else(PoisonError::into_inner);
        budget.wait(K::WORD, object.meta().uid.as_deref()?, urgency, Instant::now())
    }

    /// Returns true if a recent write of this process has replaced this copy of an object.
    pub(crate) fn has_overwritten<K: Managed>(&self, object: &K) -> bool {
        self.overwritten.contains(object.meta())
    }

    /// Applies a status, all of whose fields are ours. The resource version keeps a status that was made from
    /// an old copy of the object from dropping an attachment.
    ///
    /// # Errors
    /// [`StoreError`]; the object that is returned otherwise is the one that is stored now.
    pub async fn apply_status<K: Managed>(&self, object: &K, status: &K::Status) -> Result<K, StoreError> {
        let patch = json!({
            "apiVersion": K::api_version(&()),
            "kind": K::kind(&()),
            "metadata": { "name": object.name_any(), "uid": object.uid(), "resourceVersion": object.resource_version() },
            "status": status,
        });
        let params = PatchParams::apply(FIELD_MANAGER).force();
        let api: Api<K> = Api::all(self.client.clone());
        let stored = api.patch_status(&object.name_any(), &params, &Patch::Apply(&patch)).await?;
        self.overwritten.insert(object.meta(), stored.meta());
        Ok(stored)
    }

    /// Adds our finalizer, together with a merge patch. If the patch would make the object invalid, only its
    /// metadata is applied.
    ///
    /// # Errors
    /// [`StoreError`]
    pub async fn add_finalizer<K: Managed>(&self, object: &K, patch: Option<Value>) -> Result<K, StoreError> {
        let (mut finalizers, patch) = (object.finalizers().to_vec(), patch.unwrap_or_default());
        finalizers.push(FINALIZER.to_owned());
        match self.set_finalizers(object, &finalizers, patch.clone()).await {
            Err(kube::Error::Api(status)) if status.code == 422 && patch["spec"].is_object() => {
                tracing::warn!(name = object.name_any(), status.message, "the former settings do not fit");
                Ok(self.set_finalizers(object, &finalizers, json!({"metadata": patch["metadata"]})).await?)
            }
            stored => Ok(stored?),
        }
    }

    /// Removes our finalizer. When it was the last one, the object goes away.
    ///
    /// # Errors
    /// [`StoreError`]
    pub async fn remove_finalizer<K: Managed>(&self, object: &K) -> Result<(), StoreError> {
        let mut finalizers = object.finalizers().to_vec();
        finalizers.retain(|finalizer| finalizer != FINALIZER);
        Ok(self.set_finalizers(object, &finalizers, Value::Null).await.map(drop)?)
    }

    /// Applies a merge patch, unless the object has changed.
    ///
    /// # Errors
    /// [`StoreError`]
    pub async fn amend<K: Managed>(&self, object: &K, patch: Value) -> Result<K, StoreError> {
        Ok(self.set_finalizers(object, object.finalizers(), patch).await?)
    }

    /// The resource version makes sure that nobody else's finalizer is lost.
    async fn set_finalizers<K: Managed>(
        &self,
        object: &K,
        finalizers: &[String],
        mut patch: Value,
    ) -> kube::Result<K> {
        patch["metadata"]["uid"] = json!(object.uid());
        patch["metadata"]["resourceVersion"] = json!(object.resource_version());
        patch["metadata"]["finalizers"] = json!(finalizers);
        let params = PatchParams { field_manager: Some(FIELD_MANAGER.to_owned()), ..PatchParams::default() };
        let api: Api<K> = Api::all(self.client.clone());
        let stored = api.patch(&object.name_any(), &params, &Patch::Merge(&patch)).await?;
        self.overwritten.insert(object.meta(), stored.meta());
        Ok(stored)
    }

    /// Publishes an event about an object, which may be gone by now.
    ///
    /// # Errors
    /// [`StoreError`]
    pub async fn publish<K: Managed>(&self, object: &K, event: &plan::Event) -> Result<(), StoreError> {
        Ok(self.recorder.publish(object, event).await?)
    }

    /// Publishes an event about a claim, which is given as `NAMESPACE/NAME`.
    ///
    /// # Errors
    /// [`StoreError`]
    pub async fn publish_on_claim(&self, claim: &str, event: &plan::Event) -> Result<(), StoreError> {
        let (namespace, name) = claim.split_once('/').unwrap_or_default();
        Ok(self.recorder.publish_on_claim(namespace, name, event).await?)
    }

    /// Reads the definition (CRD) of a kind. Without a resource version the apiserver asks etcd, not its
    /// cache (apiserver 0.34, `pkg/storage/cacher/delegator.go`). Its metadata suffices: the
    /// deletionTimestamp and the condition `Terminating` are one write (apiextensions-apiserver 0.34,
    /// `pkg/registry/customresourcedefinition/etcd.go`).
    pub async fn definition<K: kube::Resource<DynamicType = ()>>(&self) -> Definition {
        let name = format!("{}.{}", K::plural(&()), K::group(&()));
        let api: Api<CustomResourceDefinition> = Api::all(self.client.clone());
        match api.get_metadata_opt(&name).await {
            Ok(Some(found)) if found.metadata.deletion_timestamp.is_none() => {
                Definition::InForce { since: found.metadata.creation_timestamp.map(|time| time.0) }
            }
            Ok(_) => Definition::Removed,
            Err(kube::Error::Api(status)) if status.code == 403 => Definition::Unknown {
                message: format!(
                    "the operator may not read {name}; grant it `get` on customresourcedefinitions, as deploy/operator-rbac.yaml does"
                ),
            },
            Err(error) => Definition::Unknown { message: format!("reading {name} failed: {error}") },
        }
    }
}
