//! Requests about the pods of users, which the loops for dead nodes and for failed mounts share.

use std::fmt::Debug;

use basalt_crds::{GROUP, Volume};
use basalt_plan::dead_nodes::ClaimName;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, Pod};
use kube::api::{DeleteParams, ListParams, Preconditions};
use kube::{Api, Client, Resource, ResourceExt};
use serde::de::DeserializeOwned;

use crate::leadership::{Leadership, LeadershipLost};

/// Reader and deleter of pods, and of the objects that lead from them to their volumes.
pub(crate) struct Pods {
    pub(crate) kube: Client,
    pub(crate) leadership: Leadership,
}

/// Reason why a step was not taken.
#[derive(Debug, thiserror::Error)]
pub(crate) enum StepError {
    #[error(transparent)]
    Apiserver(#[from] kube::Error),
    #[error(transparent)]
    Leadership(#[from] LeadershipLost),
}

impl Pods {
    /// Returns the pods of a node that have not ended.
    pub(crate) async fn on(&self, node: &str) -> kube::Result<Vec<Pod>> {
        let fields = format!("spec.nodeName={node},status.phase!=Succeeded,status.phase!=Failed");
        Ok(Api::all(self.kube.clone()).list(&ListParams::default().fields(&fields)).await?.items)
    }

    /// Returns the name of a claim's PersistentVolume, and its `Volume`. Returns `None` for a claim that is
    /// not bound to Basalt.
    pub(crate) async fn resolve(
        &self,
        (namespace, name): &ClaimName,
    ) -> kube::Result<Option<(String, Volume)>> {
        let claim = get::<PersistentVolumeClaim>(Api::namespaced(self.kube.clone(), namespace), name).await?;
        // The owner of a claim that is not bound can name anybody's PersistentVolume in it.
        let bound =
            claim.and_then(|claim| (claim.status?.phase? == "Bound").then_some(claim.spec?.volume_name?));
        let Some(bound) = bound else { return Ok(None) };
        let persistent = get::<PersistentVolume>(Api::all(self.kube.clone()), &bound).await?;
        let source = persistent.and_then(|volume| volume.spec?.csi).filter(|source| source.driver == GROUP);
        let Some(source) = source else { return Ok(None) };
        Ok(get(Api::all(self.kube.clone()), &source.volume_handle).await?.map(|volume| (bound, volume)))
    }

    /// Deletes an object, and never a successor of the same name.
    pub(crate) async fn delete<K>(&self, api: Api<K>, object: &K, grace_seconds: u32) -> Result<(), StepError>
    where
        K: Resource + Clone + Debug + DeserializeOwned,
    {
        let same = Preconditions { uid: object.uid(), resource_version: None };
        let params = DeleteParams::default().preconditions(same).grace_period(grace_seconds);
        match self.leadership.within(api.delete(&object.name_any(), &params)).await? {
            Err(kube::Error::Api(status)) if matches!(status.code, 404 | 409) => Ok(()),
            deleted => Ok(deleted.map(drop)?),
        }
    }
}

/// Reads the object that a field names. Kubernetes does not check such a field.
async fn get<K: Clone + Debug + DeserializeOwned>(api: Api<K>, name: &str) -> kube::Result<Option<K>> {
    if basalt_crds::is_object_name(name) { api.get_opt(name).await } else { Ok(None) }
}
