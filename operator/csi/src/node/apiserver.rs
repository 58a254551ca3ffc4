//! The node service's requests to Kubernetes. Reads are consistent, and every request has a deadline.

use std::collections::BTreeMap;
use std::time::Duration;

use basalt_crds::login::SealedLogin;
use basalt_crds::{StorageNode, Volume, firewall, mounts, quiesce, trim};
use futures::{Stream, StreamExt};
use k8s_openapi::api::core::v1::{ConfigMap, Node, Pod};
use kube::api::{ObjectMeta, Patch, PatchParams};
use kube::runtime::wait::await_condition;
use kube::runtime::{WatchStreamExt, watcher};
use kube::{Api, ResourceExt};
use serde_json::{Value, json};
use tokio::time::timeout;
use tonic::Status;
use uuid::Uuid;

use super::Result;
use crate::context::CONNECTED_PREFIX;
use crate::errors::{apiserver, is_object_name};

/// Deadline of a request; it fails with `UNAVAILABLE` then.
const REQUEST_TIME_MAX: Duration = Duration::from_secs(10);
/// Longest wait for the operator to confirm a change.
const CONFIRMATION_TIME_MAX: Duration = Duration::from_secs(60);

pub(super) struct Apiserver {
    volumes: Api<Volume>,
    nodes: Api<Node>,
    storage_nodes: Api<StorageNode>,
    pods: Api<Pod>,
    maps: Api<ConfigMap>,
    node: String,
}

impl Apiserver {
    pub(super) fn new(kube: kube::Client, node: &str) -> Self {
        Self {
            volumes: Api::all(kube.clone()),
            nodes: Api::all(kube.clone()),
            storage_nodes: Api::all(kube.clone()),
            maps: Api::default_namespaced(kube.clone()),
            pods: Api::default_namespaced(kube),
            node: node.to_owned(),
        }
    }

    pub(super) async fn volume(&self, name: &str) -> Result<Option<Volume>> {
        if is_object_name(name) { ask(self.volumes.get_opt(name)).await } else { Ok(None) }
    }

    /// Number of a storage node's reactors, if it can be read.
    pub(super) async fn reactors(&self, node: &str) -> Option<u32> {
        ask(self.storage_nodes.get(node)).await.ok()?.spec.cores.count()
    }

    /// Watches a volume. The stream survives outages of the apiserver.
    pub(super) fn watch(&self, name: &str) -> impl Stream<Item = Option<Volume>> + Send {
        watcher::watch_object(self.volumes.clone(), name)
            .default_backoff()
            .filter_map(|event| std::future::ready(event.ok()))
    }

    /// Watches the settings of the firewall; they are empty while there are none.
    pub(super) fn watch_firewall(&self) -> impl Stream<Item = BTreeMap<String, String>> + Send {
        watcher::watch_object(self.maps.clone(), firewall::CONFIG_MAP)
            .default_backoff()
            .filter_map(|event| std::future::ready(event.ok()))
            .map(|map| map.and_then(|map| map.data).unwrap_or_default())
    }

    /// Clears a volume's `status.blank`, and waits until the control plane has persisted that.
    pub(super) async fn initialize(&self, volume: &Volume) -> Result<()> {
        let name = volume.name_any();
        let patch = Patch::Merge(json!({"metadata": {"uid": volume.uid()}, "spec": {"initialized": true}}));
        ask(self.volumes.patch(&name, &PatchParams::default(), &patch)).await?;
        let is_stored = |volume: Option<&Volume>| {
            volume.and_then(|volume| volume.status.as_ref()).is_some_and(|status| !status.blank)
        };
        match timeout(CONFIRMATION_TIME_MAX, await_condition(self.volumes.clone(), &name, is_stored)).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(error)) => Err(Status::unavailable(format!("cannot watch Volume {name}: {error}"))),
            Err(_) => Err(Status::unavailable(format!(
                "Volume {name} is still marked as blank: check that basalt-operator and the control plane run"
            ))),
        }
    }

    /// Writes this node's entry of `spec.logins`.
    pub(super) async fn set_login(&self, volume: &Volume, login: &SealedLogin) -> Result<()> {
        let patch = json!({"metadata": {"uid": volume.uid()}, "spec": {"logins": {&self.node: login}}});
        ask(self.volumes.patch(&volume.name_any(), &PatchParams::default(), &Patch::Merge(patch)))
            .await
            .map(drop)
    }

    /// Writes the report of a trim by compare-and-swap: it fails if the volume has changed since it was read.
    pub(super) async fn report_trim(&self, volume: &Volume, report: &trim::Report) -> Result<()> {
        let annotations = json!({trim::REPORT_ANNOTATION: json!(report).to_string()});
        let patch =
            json!({"metadata": {"resourceVersion": volume.resource_version(), "annotations": annotations}});
        ask(self.volumes.patch(&volume.name_any(), &PatchParams::default(), &Patch::Merge(patch)))
            .await
            .map(drop)
    }

    /// Writes a host's report of a sync or freeze.
    pub(super) async fn report_quiesce(
        &self,
        volume: &str,
        host: &str,
        report: &quiesce::Report,
    ) -> Result<()> {
        let key = format!("{}{host}", quiesce::REPORT_PREFIX);
        let patch = Patch::Merge(json!({"metadata": {"annotations": {key: json!(report).to_string()}}}));
        ask(self.volumes.patch(volume, &PatchParams::default(), &patch)).await.map(drop)
    }

    /// Writes or removes this node's report of failed mounts.
    pub(super) async fn report_mounts(&self, volume: &Volume, report: Option<&mounts::Report>) -> Result<()> {
        let annotations = json!({mounts::annotation(&self.node): report.map(|it| json!(it).to_string())});
        let patch = Patch::Merge(json!({"metadata": {"uid": volume.uid(), "annotations": annotations}}));
        ask(self.volumes.patch(&volume.name_any(), &PatchParams::default(), &patch)).await.map(drop)
    }

    pub(super) async fn node(&self) -> Result<ObjectMeta> {
        Ok(ask(self.nodes.get_metadata(&self.node)).await?.metadata)
    }

    /// Returns the Node's labels; none if there is no Node.
    pub(super) async fn node_labels(&self) -> Result<BTreeMap<String, String>> {
        let node = ask(self.nodes.get_metadata_opt(&self.node)).await?;
        Ok(node.and_then(|node| node.metadata.labels).unwrap_or_default())
    }

    pub(super) async fn label(&self, labels: &BTreeMap<String, String>) -> Result<()> {
        self.patch_node(Patch::Merge(json!({"metadata": {"labels": labels}}))).await
    }

    /// Sets an annotation of the Node.
    pub(super) async fn annotate(&self, key: &str, value: &str) -> Result<()> {
        self.patch_node(Patch::Merge(json!({"metadata": {"annotations": {key: value}}}))).await
    }

    /// Sets the Node's annotation for a connection, with a value that is new each time.
    pub(super) async fn announce(&self, volume: &str) -> Result<()> {
        self.annotate(&format!("{CONNECTED_PREFIX}{volume}"), &Uuid::new_v4().to_string()).await
    }

    /// Removes that annotation by compare-and-swap: a request that arrives late must not remove the one of a
    /// later connection.
    pub(super) async fn withdraw(&self, volume: &str) -> Result<()> {
        let key = format!("{CONNECTED_PREFIX}{volume}");
        let Some(value) = self.node().await?.annotations.unwrap_or_default().remove(&key) else {
            return Ok(());
        };
        let path = format!("/metadata/annotations/{}", key.replace('/', "~1"));
        let steps = json!([{"op": "test", "path": path, "value": value}, {"op": "remove", "path": path}]);
        let steps = serde_json::from_value(steps).map_err(|error| Status::internal(error.to_string()))?;
        self.patch_node(Patch::Json(steps)).await
    }

    /// Returns true if a pod of the driver's namespace is gone or being deleted.
    pub(super) async fn is_pod_deleted(&self, name: &str) -> Result<bool> {
        Ok(ask(self.pods.get_metadata_opt(name))
            .await?
            .is_none_or(|pod| pod.metadata.deletion_timestamp.is_some()))
    }

    async fn patch_node(&self, patch: Patch<Value>) -> Result<()> {
        ask(self.nodes.patch_metadata(&self.node, &PatchParams::default(), &patch)).await.map(drop)
    }
}

async fn ask<T>(request: impl Future<Output = kube::Result<T>>) -> Result<T> {
    let answer = timeout(REQUEST_TIME_MAX, request).await;
    answer.map_err(|_| Status::unavailable("the apiserver does not answer"))?.map_err(apiserver)
}
