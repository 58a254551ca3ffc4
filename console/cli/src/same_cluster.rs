//! Check that the members which the settings name belong to the Kubernetes that the kubeconfig names. The
//! two are chosen separately, and a command must not read one cluster and change another.

use std::collections::BTreeSet;

use anyhow::{Context as _, ensure};
use basalt_client::Client;
use basalt_crds::{StorageCluster, StorageNode};
use kube::api::Api;

use crate::kubernetes::KubeError;
use crate::settings::Settings;

/// Fails if Kubernetes has the id of another cluster, and not that of the control plane. A Kubernetes that
/// has no id passes, as one does that was installed anew.
pub(crate) async fn check(client: &Client, settings: &Settings) -> anyhow::Result<()> {
    if !settings.is_direct() {
        return Ok(());
    }
    let recorded = recorded(settings).await;
    let recorded = recorded.context("cannot tell whether the kubeconfig and --control name one cluster")?;
    let Some(other) = recorded.first() else { return Ok(()) };
    let Some(id) = client.cluster_status().await?.cluster else { return Ok(()) };
    ensure!(
        recorded.contains(&id.to_string()),
        "--control or the settings file names cluster {id}, but Kubernetes at {} has cluster {other}: choose \
         another --context, or other settings with --config",
        settings.kubernetes().await?.server()
    );
    Ok(())
}

/// Returns the ids of clusters that the operator has written into Kubernetes.
async fn recorded(settings: &Settings) -> anyhow::Result<BTreeSet<String>> {
    fn if_defined<K>(listed: Result<Vec<K>, KubeError>) -> Result<Vec<K>, KubeError> {
        if matches!(listed, Err(KubeError::NotFound { .. })) { Ok(Vec::new()) } else { listed }
    }
    let kubernetes = settings.kubernetes().await?;
    let nodes = kubernetes.list(&Api::<StorageNode>::all(kubernetes.client.clone()), "").await;
    let nodes = if_defined(nodes)?.into_iter().filter_map(|node| node.status?.cluster_id);
    let mut ids = BTreeSet::from_iter(nodes);
    if ids.is_empty() {
        let clusters = kubernetes.list(&Api::<StorageCluster>::all(kubernetes.client.clone()), "").await;
        ids.extend(if_defined(clusters)?.into_iter().filter_map(|cluster| cluster.status?.cluster_id));
    }
    Ok(ids)
}
