//! The loop that deletes the pods of dead nodes, by the plan of [`basalt_plan::dead_nodes`].
//!
//! The loop has no cache. It lists the nodes, and reads pods and claims only while a node is dead.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use basalt_crds::{StorageNode, pages};
use basalt_plan::dead_nodes::{ClaimName, Observed, Step, claims, dead, plan, still_in_use};
use basalt_plan::{Event, EventKind};
use k8s_openapi::api::core::v1::{Node, Pod};
use k8s_openapi::api::storage::v1::VolumeAttachment;
use k8s_openapi::jiff::Timestamp;
use kube::api::{Patch, PatchParams};
use kube::{Api, Client, ResourceExt};
use serde_json::json;
use tokio::sync::{OnceCell, watch};

use crate::events::Recorder;
use crate::leadership::Leadership;
use crate::pods::{Pods, StepError};

/// Pause between two passes while no pod is leaving.
const IDLE_PAUSE: Duration = Duration::from_secs(10);
/// Pause while a pod is leaving. It is short, because Kubernetes tries to attach again as long as the pod
/// exists.
const BUSY_PAUSE: Duration = Duration::from_secs(1);
/// Longest pass. The next one begins with fresh observations.
const PASS_TIME_MAX: Duration = Duration::from_secs(60);

/// Deleter of the pods of dead nodes.
pub struct DeadNodes {
    kube: Client,
    recorder: Recorder,
    pods: Pods,
}

impl DeadNodes {
    /// Returns a deleter whose events name `instance`.
    #[must_use]
    pub fn new(kube: Client, instance: String, leadership: Leadership) -> Self {
        let pods = Pods { kube: kube.clone(), leadership };
        Self { recorder: Recorder::new(kube.clone(), instance), kube, pods }
    }

    /// Runs until the future is dropped. `reached` is true while the control plane answers.
    pub async fn run(&self, reached: &watch::Receiver<bool>) {
        loop {
            let is_reached = *reached.borrow();
            let mut pause = IDLE_PAUSE;
            match tokio::time::timeout(PASS_TIME_MAX, self.pass_if(is_reached)).await {
                Ok(Ok(0)) => (),
                Ok(Ok(_)) => pause = BUSY_PAUSE,
                Ok(Err(error)) => {
                    tracing::warn!(%error, "cannot look for pods of dead nodes; will try again")
                }
                Err(_) => tracing::warn!("the search for pods of dead nodes took too long; will try again"),
            }
            tokio::time::sleep(pause).await;
        }
    }

    /// Makes no pass in an outage of the control plane. Volumes still show `Ready` then, but no node can be
    /// cut off, so a pod would be stopped without a successor.
    pub(crate) async fn pass_if(&self, is_reached: bool) -> Result<usize, kube::Error> {
        if is_reached { self.pass().await } else { Ok(0) }
    }

    /// Takes the next step for each pod that is to leave a dead node. Returns the number of steps.
    ///
    /// # Errors
    /// A failed read. A failed step is only logged, so that it holds no other pod back.
    pub async fn pass(&self) -> Result<usize, kube::Error> {
        let nodes = pages::all(Api::<Node>::all(self.kube.clone())).await?;
        let (mut steps, all_attachments) = (0, OnceCell::new());
        for node in dead(&nodes, Timestamp::now()) {
            let name = node.name_any();
            let (observed, attachments) = self.observe(&name, &all_attachments).await?;
            let planned = plan(&name, &observed);
            let deleted = planned.iter().filter(|(_, step)| *step == Step::Delete).map(|(pod, _)| *pod);
            if let Some(kept) = still_in_use(node, &observed, &Vec::from_iter(deleted))
                && let Err(error) = self.set_volumes_in_use(node, &kept).await
            {
                tracing::warn!(node = name, %error, "cannot release the volumes; they move up to a minute later");
            }
            for (pod, step) in planned {
                match self.take(node, pod, &step, &attachments).await {
                    Ok(()) => steps += 1,
                    Err(error) => {
                        tracing::warn!(node = name, pod = pod.name_any(), ?step, %error, "a step has failed");
                    }
                }
            }
        }
        Ok(steps)
    }

    /// Returns the node's pods with their volumes, and its VolumeAttachments that are not deleted yet. All
    /// nodes of a pass share one list of those, because a zone's nodes die together.
    async fn observe(
        &self,
        node: &str,
        all: &OnceCell<Vec<VolumeAttachment>>,
    ) -> kube::Result<(Observed, BTreeMap<ClaimName, VolumeAttachment>)> {
        let pods = self.pods.on(node).await?;
        let (mut volumes, mut claim_by_persistent_volume) = (BTreeMap::new(), BTreeMap::new());
        for claim in pods.iter().flat_map(claims).collect::<BTreeSet<_>>() {
            if let Some((persistent_volume, volume)) = self.pods.resolve(&claim).await? {
                claim_by_persistent_volume.insert(persistent_volume, claim.clone());
                volumes.insert(claim, volume);
            }
        }
        if volumes.is_empty() {
            return Ok(Default::default());
        }
        let all = all.get_or_try_init(|| pages::all(Api::all(self.kube.clone()))).await?;
        let attachments = all.iter().filter_map(|attachment| {
            let claim =
                claim_by_persistent_volume.get(attachment.spec.source.persistent_volume_name.as_ref()?)?;
            let stands =
                attachment.spec.node_name == node && attachment.metadata.deletion_timestamp.is_none();
            stands.then(|| (claim.clone(), attachment.clone()))
        });
        let attachments = attachments.collect();
        Ok((Observed { pods, volumes, is_running: self.is_running(node).await? }, attachments))
    }

    /// Returns true if the machine has a daemon that is connected to the control plane.
    async fn is_running(&self, node: &str) -> kube::Result<bool> {
        let storage = Api::<StorageNode>::all(self.kube.clone()).get_opt(node).await?;
        let conditions = storage.and_then(|it| it.status).map(|it| it.conditions).unwrap_or_default();
        Ok(conditions.iter().any(|it| it.type_ == "Connected" && it.status == "True"))
    }

    /// Replaces a Node's `status.volumesInUse`, unless its kubelet has changed the list meanwhile.
    async fn set_volumes_in_use(&self, node: &Node, kept: &[String]) -> Result<(), StepError> {
        let (path, listed) = ("/status/volumesInUse", node.status.as_ref().map(|it| &it.volumes_in_use));
        let steps = json!([
            {"op": "test", "path": path, "value": listed},
            {"op": "replace", "path": path, "value": kept},
        ]);
        let patch = Patch::<()>::Json(serde_json::from_value(steps).map_err(kube::Error::SerdeError)?);
        let (nodes, name) = (Api::<Node>::all(self.kube.clone()), node.name_any());
        self.pods.leadership.within(nodes.patch_status(&name, &PatchParams::default(), &patch)).await??;
        Ok(())
    }

    async fn take(
        &self,
        node: &Node,
        pod: &Pod,
        step: &Step,
        attachments: &BTreeMap<ClaimName, VolumeAttachment>,
    ) -> Result<(), StepError> {
        let namespace = pod.namespace().unwrap_or_default();
        let pods = Api::namespaced(self.kube.clone(), &namespace);
        match step {
            Step::Terminate { grace_seconds } => self.pods.delete(pods, pod, *grace_seconds).await?,
            Step::CutOff(claims) => {
                for attachment in claims.iter().filter_map(|claim| attachments.get(claim)) {
                    self.pods.delete(Api::all(self.kube.clone()), attachment, 0).await?;
                }
            }
            Step::Delete => {
                self.pods.delete(pods, pod, 0).await?;
                let name = pod.name_any();
                let note = format!(
                    "deleted pod {namespace}/{name}: the node is unreachable and cut off from its volumes"
                );
                tracing::info!(node = node.name_any(), "{note}");
                let event = Event { kind: EventKind::Warning, reason: "PodDeleted".to_owned(), note };
                self.recorder.publish(node, &event).await?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::sync::{Arc, Mutex};

    use http::{Request, Response};
    use kube::client::Body;
    use serde_json::{Value, json};

    use super::*;

    const NODES: usize = 1200;

    /// Returns an apiserver with [`NODES`] nodes, and the number of nodes in each of its answers.
    fn apiserver() -> (Client, Arc<Mutex<Vec<usize>>>) {
        let sizes = Arc::new(Mutex::new(Vec::new()));
        let noted = Arc::clone(&sizes);
        let service = tower::service_fn(move |request: Request<Body>| {
            let query = request.uri().query().unwrap_or_default();
            let number =
                |key: &str| query.split('&').find_map(|pair| pair.strip_prefix(key)?.parse::<usize>().ok());
            let start = number("continue=").unwrap_or(0);
            let end = NODES.min(start + number("limit=").unwrap_or(NODES));
            noted.lock().unwrap().push(end - start);
            let items: Vec<Value> =
                (start..end).map(|index| json!({"metadata": {"name": index.to_string()}})).collect();
            let token = if end < NODES { end.to_string() } else { String::new() };
            let list = json!({
                "apiVersion": "v1", "kind": "NodeList", "metadata": {"continue": token}, "items": items,
            });
            async move { Ok::<_, Infallible>(Response::new(Body::from(list.to_string().into_bytes()))) }
        });
        (Client::new(service, "default"), sizes)
    }

    #[tokio::test]
    async fn the_pages_have_each_object_once() {
        let nodes = pages::all(Api::<Node>::all(apiserver().0)).await.unwrap();
        assert!(nodes.iter().map(|node| node.name_any()).eq((0..NODES).map(|index| index.to_string())));
    }

    #[tokio::test]
    async fn the_search_for_dead_nodes_lists_in_pages() {
        let (kube, sizes) = apiserver();
        let steps = DeadNodes::new(kube, "test".to_owned(), Leadership::new()).pass().await.unwrap();
        assert_eq!(steps, 0);
        assert_eq!(*sizes.lock().unwrap(), [500, 500, 200]);
    }

    #[tokio::test]
    async fn the_search_for_dead_nodes_rests_without_a_control_plane() {
        let (kube, sizes) = apiserver();
        DeadNodes::new(kube, "test".to_owned(), Leadership::new()).pass_if(false).await.unwrap();
        assert!(sizes.lock().unwrap().is_empty());
    }
}
