//! The loop that deletes the pods of dead nodes, by the plan of [`basalt_plan::dead_nodes`].
//!
//! The loop has no cache. It lists the nodes, and reads pods and claims only while a node is dead.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::time::Duration;

use basalt_crds::{GROUP, Volume, pages};
use basalt_plan::dead_nodes::{ClaimName, Observed, Step, claims, dead, plan};
use basalt_plan::{Event, EventKind};
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim, Pod};
use k8s_openapi::api::storage::v1::VolumeAttachment;
use k8s_openapi::jiff::Timestamp;
use kube::api::{DeleteParams, ListParams, Preconditions};
use kube::{Api, Client, Resource, ResourceExt};
use serde::de::DeserializeOwned;
use tokio::sync::{OnceCell, watch};

use crate::events::Recorder;
use crate::leadership::{Leadership, LeadershipLost};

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
    leadership: Leadership,
}

/// Reason why a step was not taken.
#[derive(Debug, thiserror::Error)]
enum StepError {
    #[error(transparent)]
    Apiserver(#[from] kube::Error),
    #[error(transparent)]
    Leadership(#[from] LeadershipLost),
}

impl DeadNodes {
    /// Returns a deleter whose events name `instance`.
    #[must_use]
    pub fn new(kube: Client, instance: String, leadership: Leadership) -> Self {
        Self { recorder: Recorder::new(kube.clone(), instance), kube, leadership }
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
            for (pod, step) in plan(&name, &observed) {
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
        let fields = format!("spec.nodeName={node},status.phase!=Succeeded,status.phase!=Failed");
        let pods =
            Api::<Pod>::all(self.kube.clone()).list(&ListParams::default().fields(&fields)).await?.items;
        let (mut volumes, mut claim_by_persistent_volume) = (BTreeMap::new(), BTreeMap::new());
        for claim in pods.iter().flat_map(claims).collect::<BTreeSet<_>>() {
            if let Some((persistent_volume, volume)) = self.resolve(&claim).await? {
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
        Ok((Observed { pods, volumes }, attachments.collect()))
    }

    /// Returns the name of a claim's PersistentVolume, and its `Volume`. Returns `None` for a claim that is
    /// not bound to Basalt.
    async fn resolve(&self, (namespace, name): &ClaimName) -> kube::Result<Option<(String, Volume)>> {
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
            Step::Terminate { grace_seconds } => self.delete(pods, pod, *grace_seconds).await?,
            Step::CutOff(claims) => {
                for attachment in claims.iter().filter_map(|claim| attachments.get(claim)) {
                    self.delete(Api::all(self.kube.clone()), attachment, 0).await?;
                }
            }
            Step::Delete => {
                self.delete(pods, pod, 0).await?;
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

    /// Deletes an object, and never a successor of the same name.
    async fn delete<K>(&self, api: Api<K>, object: &K, grace_seconds: u32) -> Result<(), StepError>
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
