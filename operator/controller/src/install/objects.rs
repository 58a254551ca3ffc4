//! The installer's objects in Kubernetes.

use std::collections::BTreeMap;
use std::fmt::Debug;

use basalt_crds::FIELD_MANAGER;
use basalt_crds::pages;
use basalt_install::SELECTOR;
use k8s_openapi::NamespaceResourceScope;
use k8s_openapi::api::core::v1::{ConfigMap, Pod};
use k8s_openapi::api::rbac::v1::ClusterRole;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use kube::api::{DeleteParams, ListParams, Patch, PatchParams, PostParams};
use kube::{Api, Client, Resource};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::InstallError;

/// The chart's ClusterRole that owns all that the installer makes. No clean-up of a namespace or of CRDs
/// takes it away.
pub(crate) const OWNER: &str = "basalt-installer";

/// Kind of object that lives in a namespace.
pub(super) trait Namespaced:
    Resource<DynamicType = (), Scope = NamespaceResourceScope> + Clone + Debug + DeserializeOwned
{
}

impl<K: Resource<DynamicType = (), Scope = NamespaceResourceScope> + Clone + Debug + DeserializeOwned>
    Namespaced for K
{
}

/// Access to the apiserver, and to the namespace of the release.
#[derive(Clone)]
pub(super) struct Objects {
    pub(super) kube: Client,
    pub(super) namespace: String,
}

impl Objects {
    pub(super) fn new(kube: Client, namespace: &str) -> Self {
        Self { kube, namespace: namespace.to_owned() }
    }

    pub(super) fn global<K: Resource<DynamicType = ()>>(&self) -> Api<K> {
        Api::all(self.kube.clone())
    }

    pub(super) fn local<K: Namespaced>(&self) -> Api<K> {
        Api::namespaced(self.kube.clone(), &self.namespace)
    }

    /// Lists the objects that the installer made.
    pub(super) async fn list<K: Namespaced>(&self) -> Result<Vec<K>, InstallError> {
        Ok(pages::select(self.local::<K>(), ListParams::default().labels(SELECTOR), Some).await?)
    }

    /// Returns the reference by which an object goes at an uninstall.
    pub(super) async fn owner(&self) -> Result<Option<OwnerReference>, InstallError> {
        Ok(self.global::<ClusterRole>().get(OWNER).await?.owner_ref(&()))
    }

    /// Applies a manifest as a dependent of the release.
    pub(super) async fn apply<K: Namespaced>(&self, mut manifest: Value) -> Result<K, InstallError> {
        let owner = self.owner().await?;
        manifest["apiVersion"] = json!(K::api_version(&()));
        manifest["kind"] = json!(K::kind(&()));
        manifest["metadata"]["ownerReferences"] = json!([owner]);
        let name = manifest["metadata"]["name"].as_str().unwrap_or_default();
        Ok(self
            .local()
            .patch(name, &PatchParams::apply(FIELD_MANAGER).force(), &Patch::Apply(&manifest))
            .await?)
    }

    /// Applies a pod with the release as its controller, so that `kubectl drain` needs no `--force`.
    pub(super) async fn apply_evictable(&self, mut manifest: Value) -> Result<(), InstallError> {
        let owner = self.owner().await?.map(|owner| OwnerReference { controller: Some(true), ..owner });
        manifest["metadata"]["ownerReferences"] = json!([owner]);
        let name = manifest["metadata"]["name"].as_str().unwrap_or_default();
        self.local::<Pod>().patch(name, &PatchParams::apply(FIELD_MANAGER), &Patch::Apply(&manifest)).await?;
        Ok(())
    }

    /// Sets the data of one of the chart's ConfigMaps, if it differs.
    pub(super) async fn set_data(
        &self,
        name: &str,
        data: BTreeMap<String, String>,
    ) -> Result<(), InstallError> {
        let maps = self.local::<ConfigMap>();
        let mut map = maps.get(name).await?;
        if map.data.take().unwrap_or_default() != data {
            maps.replace(name, &PostParams::default(), &ConfigMap { data: Some(data), ..map }).await?;
        }
        Ok(())
    }

    /// Deletes an object if it exists.
    pub(super) async fn delete<K: Namespaced>(&self, name: &str) -> Result<(), InstallError> {
        unless_gone(self.local::<K>().delete(name, &DeleteParams::background()).await)
    }
}

/// Takes the deletion of an absent object for a success.
pub(super) fn unless_gone<T>(deletion: kube::Result<T>) -> Result<(), InstallError> {
    match deletion {
        Err(kube::Error::Api(status)) if status.code == 404 => Ok(()),
        answer => Ok(answer.map(drop)?),
    }
}
