//! The installed release: its namespace, its pods, and a client of its control plane.
//!
//! Everything goes through the apiserver with the user's own rights. The port of a pod is reached by a
//! port-forward without a local listener, and the certificate stays in memory.

use std::io::{self, ErrorKind};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use anyhow::{Context as _, anyhow, bail, ensure};
use basalt_client::{Client, ClientConfig};
use basalt_crds::StorageCluster;
use basalt_crds::storage_cluster::{API_PORT, CLI_SECRET, COMPONENT_LABEL, NAME};
use basalt_identity::{Credentials, Security, Tunnel, TunnelStream};
use http_body_util::{BodyExt as _, Empty, Limited};
use hyper_util::rt::TokioIo;
use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::core::v1::{Pod, Secret};
use kube::ResourceExt as _;
use kube::api::{Api, ApiResource, DynamicObject, Portforwarder};
use tokio::io::{AsyncRead, ReadBuf};

use crate::kubernetes::{KubeError, Kubernetes};

/// Label selector of all pods of a release.
const SELECTOR: &str = "app.kubernetes.io/name=basalt";
/// Label of a pod with the name of its DaemonSet, which outlasts the pod.
const WORKLOAD_LABEL: &str = "basalt.storage/workload";
/// Largest page of metrics; a longer one is an error.
const METRICS_BYTES_MAX: usize = 64 << 20;

/// Basalt in one Kubernetes cluster. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct Release {
    /// The cluster.
    pub(crate) kubernetes: Kubernetes,
    /// Namespace of the pods and Secrets.
    pub(crate) namespace: String,
}

impl Release {
    /// Finds the release by its StorageCluster, or by its operator while that has written none. Returns
    /// `None` if Basalt is not installed. A user without cluster-wide rights gets the context's namespace.
    pub(crate) async fn find(kubernetes: &Kubernetes) -> Result<Option<Self>, KubeError> {
        let client = &kubernetes.client;
        let at = |namespace: &str| Self { kubernetes: kubernetes.clone(), namespace: namespace.to_owned() };
        // Untyped, so that the object of any version can be read.
        let clusters =
            Api::<DynamicObject>::all_with(client.clone(), &ApiResource::erase::<StorageCluster>(&()));
        let cluster = match kubernetes.ask("read the StorageCluster", clusters.get(NAME)).await {
            Ok(cluster) => cluster.data,
            Err(KubeError::NotFound { .. } | KubeError::Forbidden { .. }) => serde_json::Value::Null,
            Err(error) => return Err(error),
        };
        if let Some(namespace) = cluster["status"]["namespace"].as_str() {
            return Ok(Some(at(namespace)));
        }
        let selector = format!("{SELECTOR},{COMPONENT_LABEL}=operator");
        match kubernetes.list(&Api::<Deployment>::all(client.clone()), &selector).await {
            Ok(operators) => Ok(operators.first().and_then(|one| one.namespace()).as_deref().map(at)),
            Err(KubeError::Forbidden { message, .. }) => {
                let own = at(client.default_namespace());
                if own.pods(None).await.is_ok_and(|pods| !pods.is_empty()) {
                    return Ok(Some(own));
                }
                Err(KubeError::Forbidden { action: "find Basalt's namespace without -n".to_owned(), message })
            }
            Err(error) => Err(error),
        }
    }

    /// Lists the pods of a component, such as `control` or `daemon`, or of all. The ready ones come first.
    pub(crate) async fn pods(&self, component: Option<&str>) -> Result<Vec<Pod>, KubeError> {
        let selector =
            component.map_or(SELECTOR.to_owned(), |one| format!("{SELECTOR},{COMPONENT_LABEL}={one}"));
        let mut pods = self.kubernetes.list(&self.api(), &selector).await?;
        pods.sort_by_key(|pod| !is_ready(pod));
        Ok(pods)
    }

    /// Returns the API of a kind in the release's namespace.
    pub(crate) fn api<K>(&self) -> Api<K>
    where
        K: kube::Resource<DynamicType = (), Scope = kube::core::NamespaceResourceScope>,
    {
        Api::namespaced(self.kubernetes.client.clone(), &self.namespace)
    }

    /// Opens a connection to a port of a pod. If nothing listens there, the first read fails.
    pub(crate) async fn forward(&self, pod: &str, port: u16) -> Result<impl TunnelStream + use<>, KubeError> {
        let (action, ports) = (format!("forward a port of pod {pod}"), [port]);
        let mut forwarder = self.kubernetes.ask(&action, self.api::<Pod>().portforward(pod, &ports)).await?;
        let Some((stream, error)) = forwarder.take_stream(port).zip(forwarder.take_error(port)) else {
            unreachable!("a new forwarder has the port that was asked for")
        };
        let (data, writer) = tokio::io::split(stream);
        Ok(tokio::io::join(Incoming { data, error: Some(Box::pin(error)), forwarder }, writer))
    }

    /// Reads the metrics of a pod, in Prometheus' text format. The caller limits the time.
    pub(crate) async fn metrics(&self, pod: &Pod) -> anyhow::Result<String> {
        let name = pod.name_any();
        let port = metrics_port(pod).with_context(|| format!("pod {name} has no port for metrics"))?;
        let stream = TokioIo::new(self.forward(&name, port).await?);
        let read = async {
            let (mut sender, connection) = hyper::client::conn::http1::handshake(stream).await?;
            // The task ends when the sender is dropped.
            tokio::spawn(connection);
            let request = hyper::Request::get("/metrics").header("host", "localhost");
            let answer = sender.send_request(request.body(Empty::<&[u8]>::new())?).await?;
            ensure!(answer.status().is_success(), "the answer is {}", answer.status());
            let body = Limited::new(answer.into_body(), METRICS_BYTES_MAX).collect().await;
            Ok(String::from_utf8_lossy(&body.map_err(|error| anyhow!(error))?.to_bytes()).into_owned())
        };
        read.await.map_err(|error| anyhow!("cannot read the metrics of pod {name}: {}", error.root_cause()))
    }

    /// Reads the plugin's certificate from its Secret.
    pub(crate) async fn credentials(&self) -> anyhow::Result<Arc<Credentials>> {
        let origin = format!("Secret {}/{CLI_SECRET}", self.namespace);
        let secret = match self
            .kubernetes
            .ask(&format!("read {origin}"), self.api::<Secret>().get(CLI_SECRET))
            .await
        {
            Err(KubeError::NotFound { .. }) => {
                bail!(
                    "there is no {origin}: leave -n out, or see with `kubectl basalt doctor` why the operator has not issued it"
                )
            }
            other => other?,
        };
        let mut data = secret.data.unwrap_or_default();
        let [ca, certificate, key] =
            ["ca.crt", "tls.crt", "tls.key"].map(|file| data.remove(file).unwrap_or_default().0);
        Credentials::from_pem(ca, certificate, key)
            .with_context(|| format!("{origin} is damaged; delete it, and the operator issues it again"))
    }

    /// Returns a client whose members are the pods of a component; `control` is the control plane.
    /// `configure` may change the usual deadlines. Each new connection looks its pod up again, so the client
    /// outlasts restarts.
    pub(crate) async fn client(
        &self,
        component: &'static str,
        credentials: Arc<Credentials>,
        configure: impl FnOnce(&mut ClientConfig),
    ) -> anyhow::Result<Client> {
        let pods = self.pods(Some(component)).await?;
        ensure!(
            pods.iter().any(is_running),
            "no member of the control plane runs in namespace {}: `kubectl basalt doctor` says why",
            self.namespace
        );
        let endpoints = pods.iter().map(|pod| format!("{}:{API_PORT}", workload(pod))).collect();
        let mut config = ClientConfig::new(endpoints, Security::Tls(Arc::clone(&credentials)));
        configure(&mut config);
        let release = self.clone();
        let tunnel = Tunnel::new(credentials, move |host| release.clone().dial(component, host));
        Ok(Client::through(config, tunnel)?)
    }

    /// Connects to a member. `host` is the name of its workload, or the address in a hint to the leader.
    async fn dial(self, component: &str, host: String) -> io::Result<impl TunnelStream + use<>> {
        let failed = |error: KubeError| {
            let is_final = matches!(error, KubeError::Forbidden { .. } | KubeError::Unauthorized { .. });
            io::Error::new(if is_final { ErrorKind::PermissionDenied } else { ErrorKind::Other }, error)
        };
        let pods = self.pods(Some(component)).await.map_err(failed)?;
        let has_address = |pod: &Pod| {
            let mut addresses = pod.status.iter().flat_map(|status| status.pod_ips.iter().flatten());
            addresses.any(|address| address.ip == host)
        };
        let pod = pods.iter().find(|pod| is_running(pod) && (workload(pod) == host || has_address(pod)));
        let pod = pod.ok_or_else(|| io::Error::other("its pod does not run"))?;
        self.forward(&pod.name_any(), API_PORT).await.map_err(failed)
    }
}

/// Returns true if a pod's condition `Ready` is true.
pub(crate) fn is_ready(pod: &Pod) -> bool {
    let mut conditions = pod.status.iter().flat_map(|status| status.conditions.iter().flatten());
    conditions.any(|condition| condition.type_ == "Ready" && condition.status == "True")
}

/// Returns true if a pod's phase is `Running`.
pub(crate) fn is_running(pod: &Pod) -> bool {
    pod.status.as_ref().is_some_and(|status| status.phase.as_deref() == Some("Running"))
}

/// Returns the number of a pod's port `metrics`.
pub(crate) fn metrics_port(pod: &Pod) -> Option<u16> {
    let mut ports =
        pod.spec.as_ref()?.containers.iter().flat_map(|container| container.ports.iter().flatten());
    ports.find(|port| port.name.as_deref() == Some("metrics"))?.container_port.try_into().ok()
}

fn workload(pod: &Pod) -> String {
    pod.labels().get(WORKLOAD_LABEL).cloned().unwrap_or_else(|| pod.name_any())
}

/// Incoming half of a port-forward. The kubelet reports a refused connection on a channel of its own
/// (k8s.io/kubelet, `pkg/cri/streaming/portforward/websocket.go`), which this turns into an error of the
/// read.
struct Incoming<R> {
    data: R,
    /// Message of the error channel; `None` once that has ended.
    error: Option<Pin<Box<dyn Future<Output = Option<String>> + Send>>>,
    forwarder: Portforwarder,
}

impl<R: AsyncRead + Unpin> AsyncRead for Incoming<R> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        let read = Pin::new(&mut self.data).poll_read(context, buffer);
        if buffer.filled().len() == before
            && let Some(error) = &mut self.error
            && let Poll::Ready(message) = error.as_mut().poll(context)
        {
            self.error = None;
            if let Some(message) = message {
                return Poll::Ready(Err(io::Error::other(message)));
            }
        }
        read
    }
}

impl<R> Drop for Incoming<R> {
    fn drop(&mut self) {
        self.forwarder.abort();
    }
}
