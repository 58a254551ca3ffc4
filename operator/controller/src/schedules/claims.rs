//! The bound claims that schedules select volumes by, from a watch of PersistentVolumes and claims.

use std::collections::BTreeMap;
use std::sync::Arc;

use basalt_plan::claim_record::Binding;
use basalt_plan::schedule::BoundClaim;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use kube::{Api, Client, ResourceExt as _};
use tokio::task::JoinSet;

use crate::parts::Parts;

/// Caches of both kinds. Their watches end when this is dropped.
pub(super) struct Claims {
    /// Names of each PersistentVolume's volume, of its claim's namespace, and of that claim.
    bindings: Arc<Parts<[String; 3]>>,
    labels: Arc<Parts<BTreeMap<String, String>>>,
    _watches: JoinSet<()>,
}

impl Claims {
    pub(super) fn watch(kube: &Client) -> Self {
        let (bindings, labels) = (Arc::<Parts<_>>::default(), Arc::<Parts<_>>::default());
        let mut watches = JoinSet::new();
        let (parts, api) = (Arc::clone(&bindings), Api::all(kube.clone()));
        watches.spawn(async move { parts.keep(api, names, |_| ()).await });
        let (parts, api) = (Arc::clone(&labels), Api::all(kube.clone()));
        let take = |claim: &PersistentVolumeClaim| Some(claim.labels().clone());
        watches.spawn(async move { parts.keep(api, take, |_| ()).await });
        Self { bindings, labels, _watches: watches }
    }

    /// Returns the bound claims by the names of their Volumes, once both kinds are listed. The
    /// PersistentVolume decides, because a claim can name anybody's volume.
    pub(super) async fn bound(&self) -> Result<BTreeMap<String, BoundClaim>, String> {
        tokio::try_join!(self.bindings.listed(), self.labels.listed())?;
        let (bindings, labels) = (self.bindings.all(), self.labels.all());
        let bound = bindings.values().cloned().filter_map(|[volume, namespace, name]: [String; 3]| {
            let labels = labels.get(&format!("{namespace}/{name}"))?.clone();
            Some((volume, BoundClaim { namespace, name, labels }))
        });
        Ok(bound.collect())
    }
}

fn names(object: &PersistentVolume) -> Option<[String; 3]> {
    let (volume, binding) = Binding::of(object)?;
    binding.map(|Binding { namespace, claim, .. }| [volume, namespace, claim])
}
