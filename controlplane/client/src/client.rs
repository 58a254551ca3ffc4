//! The client: retries each call across the members until a deadline.

use std::{
    collections::BTreeMap,
    future::Future,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use basalt_identity::{ASSERTED_IDENTITY_HEADER, Connector, Security, Tunnel};
use basalt_model::{
    ClusterId, FeatureLevel, Incarnation, MemberId, Node, NodeName, RepairPolicy, Revision, Volume, VolumeId,
    VolumeName,
};
use basalt_proto::{
    CLUSTER_ID_HEADER,
    api::{self, control_plane_client::ControlPlaneClient, get_volume_request},
    membership::membership_client::MembershipClient,
};
use basalt_wire as wire;
use tonic::{
    Request, Response, Status,
    metadata::{MetadataMap, MetadataValue},
    transport::{Channel, Endpoint},
};

use crate::{
    ClientError, Pages, Watch,
    error::{self, is_other_cluster, other_cluster},
    pages::Page,
    retry::{Advice, advice, waits},
};

/// Largest answer that is accepted: a page of 500 volumes with long lists of hosts fits.
pub(crate) const ANSWER_BYTES_MAX: usize = 64 << 20;
/// Maximum number of channels that are kept; hints to more members than this are ignored.
const CHANNELS_MAX: usize = 32;
/// Entries per page that are asked for.
pub(crate) const PAGE_SIZE: u32 = 500;

/// Calls a method of a service with this message.
macro_rules! call {
    ($client:ident, $service:ident.$method:ident, $message:expr) => {
        $client
            .call($message, |channel, message| async move { $service(channel).$method(message).await })
            .await?
    };
}
pub(crate) use call;

/// Configuration of a client.
#[derive(Debug, Clone)]
pub struct ClientConfig {
    /// Members as `host:port`, tried in turn.
    pub endpoints: Vec<String>,
    /// TLS, or plaintext on loopback.
    pub security: Security,
    /// Time for one call, retries included.
    pub deadline: Duration,
    /// Time that one member has for one answer.
    pub attempt_timeout: Duration,
    /// The only cluster to speak to; `None` takes the one whose member answers first, and stays with it.
    pub cluster: Option<ClusterId>,
}

impl ClientConfig {
    /// The usual deadlines: 30 s in all, 5 s for one answer.
    pub fn new(endpoints: Vec<String>, security: Security) -> Self {
        Self {
            endpoints,
            security,
            deadline: Duration::from_secs(30),
            attempt_timeout: Duration::from_secs(5),
            cluster: None,
        }
    }
}

/// Summary of the cluster's state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClusterStatus {
    /// Id; `None` before the cluster is bootstrapped.
    pub cluster: Option<ClusterId>,
    /// Name.
    pub name: String,
    /// Number of recoveries from a lost majority, plus one.
    pub incarnation: Incarnation,
    /// The committed feature level.
    pub level: FeatureLevel,
    /// Rules for replacements and rebuilds.
    pub repair: RepairPolicy,
    /// The member that answered.
    pub answered_by: Option<MemberId>,
    /// The leader, when one is known.
    pub leader: Option<MemberId>,
    /// The raft term.
    pub term: u64,
    /// The revision of the state that the answer is from.
    pub revision: Revision,
    /// Number of members.
    pub members: u32,
    /// Number of nodes.
    pub nodes: u32,
    /// Number of volumes.
    pub volumes: u32,
    /// Number of snapshots.
    pub snapshots: u32,
    /// Version of the program that answered.
    pub version: String,
}

/// Client of one cluster. Cheap to clone; clones share connections.
#[derive(Debug, Clone)]
pub struct Client {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    config: ClientConfig,
    tunnel: Option<Tunnel>,
    state: Mutex<Connections>,
}

/// Connections to members. The lock is never held over an await.
#[derive(Debug)]
struct Connections {
    channels: BTreeMap<String, Channel>,
    /// The member that answered last.
    preferred: String,
    /// The cluster that this client is bound to: answers from another one are rejected.
    cluster: Option<ClusterId>,
}

impl Client {
    /// Creates a client, which connects when it is used. Must be called within a tokio runtime.
    pub fn new(config: ClientConfig) -> Result<Self, ClientError> {
        Self::with_route(config, None)
    }

    /// Creates a client that opens all connections through a tunnel, also those to a leader that a member
    /// names. A call ends at once if the tunnel fails with [`std::io::ErrorKind::PermissionDenied`].
    pub fn through(config: ClientConfig, tunnel: Tunnel) -> Result<Self, ClientError> {
        Self::with_route(config, Some(tunnel))
    }

    fn with_route(config: ClientConfig, tunnel: Option<Tunnel>) -> Result<Self, ClientError> {
        let preferred = config.endpoints.first().cloned().ok_or(ClientError::NoEndpoints)?;
        let mut channels = BTreeMap::new();
        for endpoint in &config.endpoints {
            channels.insert(endpoint.clone(), channel(endpoint, &config, tunnel.as_ref())?);
        }
        let state = Mutex::new(Connections { channels, preferred, cluster: config.cluster });
        Ok(Self { shared: Arc::new(Shared { config, tunnel, state }) })
    }

    /// Returns a node; `None` if there is none of this name.
    pub async fn get_node(&self, name: &NodeName) -> Result<Option<Node>, ClientError> {
        let request = api::GetNodeRequest { name: name.to_string() };
        let answer = self
            .call(request, |channel, request| async move { control(channel).get_node(request).await })
            .await;
        found(answer)?.and_then(|answer| answer.node).map(wire::node::decode).transpose().map_err(Into::into)
    }

    /// Lists nodes, page by page.
    pub fn nodes(&self) -> Pages<Node> {
        Pages::new(self, |client, page_token| async move {
            let request = api::ListNodesRequest { page_size: PAGE_SIZE, page_token };
            let answer = call!(client, control.list_nodes, request);
            Page::decode(answer.nodes, wire::node::decode, answer.next_page_token, answer.revision)
        })
    }

    /// Returns a volume by name; `None` if there is none.
    pub async fn get_volume(&self, name: &VolumeName) -> Result<Option<Volume>, ClientError> {
        self.get_volume_by(get_volume_request::Key::Name(name.to_string())).await
    }

    /// Returns a volume by id; `None` if there is none.
    pub async fn get_volume_by_id(&self, id: VolumeId) -> Result<Option<Volume>, ClientError> {
        self.get_volume_by(get_volume_request::Key::VolumeId(id.to_string())).await
    }

    async fn get_volume_by(&self, key: get_volume_request::Key) -> Result<Option<Volume>, ClientError> {
        let request = api::GetVolumeRequest { key: Some(key) };
        let answer = self
            .call(request, |channel, request| async move { control(channel).get_volume(request).await })
            .await;
        found(answer)?
            .and_then(|answer| answer.volume)
            .map(wire::volume::decode)
            .transpose()
            .map_err(Into::into)
    }

    /// Lists volumes, page by page, including those that are released or being deleted.
    pub fn volumes(&self) -> Pages<Volume> {
        Pages::new(self, |client, page_token| async move {
            let request = api::ListVolumesRequest { page_size: PAGE_SIZE, page_token };
            let answer = call!(client, control.list_volumes, request);
            Page::decode(answer.volumes, wire::volume::decode, answer.next_page_token, answer.revision)
        })
    }

    /// Summary of the cluster's state.
    pub async fn cluster_status(&self) -> Result<ClusterStatus, ClientError> {
        let answer = call!(self, control.get_cluster_status, api::GetClusterStatusRequest {});
        Ok(ClusterStatus {
            cluster: wire::optional_uuid("cluster_id", &answer.cluster_id)?,
            name: answer.cluster_name,
            incarnation: Incarnation(answer.incarnation),
            level: FeatureLevel(answer.feature_level),
            repair: answer.repair_policy.map(wire::replicas::decode_repair).unwrap_or_default(),
            answered_by: MemberId::new(answer.answered_by),
            leader: MemberId::new(answer.leader_id),
            term: answer.term,
            revision: Revision(answer.revision),
            members: answer.members_total,
            nodes: answer.nodes_total,
            volumes: answer.volumes_total,
            snapshots: answer.snapshots_total,
            version: answer.version,
        })
    }

    /// Watches changes after `from`; from revision 0 everything that exists comes first.
    pub fn watch(&self, from: Revision) -> Watch {
        Watch::new(self.clone(), from)
    }

    /// Calls one method until a member gives a final answer or the deadline is over.
    pub(crate) fn call<Q, A, F, R>(
        &self,
        request: Q,
        method: F,
    ) -> impl Future<Output = Result<A, ClientError>>
    where
        Q: Clone,
        F: Fn(Channel, Request<Q>) -> R,
        R: Future<Output = Result<Response<A>, Status>>,
    {
        self.call_within(self.shared.config.attempt_timeout, request, method)
    }

    /// Calls as [`Self::call`] does, with another timeout for each attempt.
    pub(crate) async fn call_within<Q, A, F, R>(
        &self,
        timeout: Duration,
        request: Q,
        method: F,
    ) -> Result<A, ClientError>
    where
        Q: Clone,
        F: Fn(Channel, Request<Q>) -> R,
        R: Future<Output = Result<Response<A>, Status>>,
    {
        let config = &self.shared.config;
        let end = Instant::now() + config.deadline;
        let mut waits = waits();
        let mut failed_in_a_row = 0;
        let mut other_clusters_in_a_row = 0;
        loop {
            let (endpoint, channel) = self.preferred();
            let attempt = method(channel, self.request(request.clone(), timeout));
            let status = match tokio::time::timeout(timeout, attempt).await {
                Ok(Ok(answer)) => match self.recognise(&endpoint, answer.metadata()) {
                    Ok(()) => return Ok(answer.into_inner()),
                    Err(other_cluster) => other_cluster,
                },
                Ok(Err(status)) => status,
                Err(_) => Status::deadline_exceeded(format!("no answer within {} s", timeout.as_secs())),
            };
            tracing::debug!(%endpoint, why = error::status_words(&status), "call failed");
            if let Some(denial) = self.shared.tunnel.as_ref().and_then(|_| error::denial(&status)) {
                return Err(denial);
            }
            let mut hinted = false;
            match advice(&status) {
                Advice::GiveUp => return Err(ClientError::refused(&status)),
                Advice::Ask(leader) => hinted = self.prefer(&endpoint, &leader)?,
                Advice::Retry => self.rotate(&endpoint),
            }
            other_clusters_in_a_row = if is_other_cluster(&status) { other_clusters_in_a_row + 1 } else { 0 };
            if let Some(cluster) = self.cluster()
                && other_clusters_in_a_row >= config.endpoints.len()
            {
                return Err(ClientError::OtherCluster {
                    cluster,
                    endpoint,
                    found: status.message().to_owned(),
                });
            }
            // Every member is asked once without waiting; so is a hint that leads somewhere new.
            failed_in_a_row += 1;
            let wait = if hinted || failed_in_a_row % config.endpoints.len() != 0 {
                Duration::ZERO
            } else {
                waits.next().unwrap_or(config.deadline)
            };
            if Instant::now() + wait >= end {
                let last = format!("{endpoint}: {}", error::status_words(&status));
                return Err(ClientError::Unavailable { deadline: config.deadline, last });
            }
            tokio::time::sleep(wait).await;
        }
    }

    /// Builds a request as this process sends it.
    pub(crate) fn request<Q>(&self, message: Q, timeout: Duration) -> Request<Q> {
        let mut request = Request::new(message);
        request.set_timeout(timeout);
        self.identify(&mut request);
        request
    }

    /// The cluster that this client is bound to, once it is known.
    pub fn cluster(&self) -> Option<ClusterId> {
        self.lock().cluster
    }

    /// Checks that an answer comes from a member of this client's cluster; the first one to answer decides
    /// which that is.
    pub(crate) fn recognise(&self, endpoint: &str, answer: &MetadataMap) -> Result<(), Status> {
        let stated = answer.get(CLUSTER_ID_HEADER).and_then(|value| value.to_str().ok());
        // Without it: a member that is of no cluster yet, or older than the header.
        let found = stated.and_then(|value| wire::uuid::<ClusterId>(CLUSTER_ID_HEADER, value).ok());
        let Some(found) = found else { return Ok(()) };
        let expected = *self.lock().cluster.get_or_insert(found);
        if expected == found {
            return Ok(());
        }
        tracing::warn!(%endpoint, %found, %expected, "a member of another cluster answered; asking the others");
        Err(other_cluster(&format!("it is of cluster {found}")))
    }

    /// States who this process is, where TLS does not, and which cluster it means.
    pub(crate) fn identify<Q>(&self, request: &mut Request<Q>) {
        if let Some(cluster) = self.cluster()
            && let Ok(value) = MetadataValue::try_from(cluster.to_string())
        {
            request.metadata_mut().insert(CLUSTER_ID_HEADER, value);
        }
        if let Security::Plaintext(identity) = &self.shared.config.security
            && let Ok(value) = MetadataValue::try_from(identity.to_string())
        {
            request.metadata_mut().insert(ASSERTED_IDENTITY_HEADER, value);
        }
    }

    /// The member to ask next.
    pub(crate) fn preferred(&self) -> (String, Channel) {
        let state = self.lock();
        let channel = state.channels.get(&state.preferred).cloned();
        (
            state.preferred.clone(),
            channel.unwrap_or_else(|| unreachable!("the preferred member has a channel")),
        )
    }

    /// Prefers the configured member after this one, unless another call moved on already.
    pub(crate) fn rotate(&self, failed: &str) {
        let mut state = self.lock();
        if state.preferred != failed {
            return;
        }
        let endpoints = &self.shared.config.endpoints;
        let next = endpoints.iter().position(|endpoint| endpoint == failed).map_or(0, |at| at + 1);
        state.preferred = endpoints[next % endpoints.len()].clone();
    }

    /// Prefers the member that was hinted at; false if that is the one that just failed or cannot be used.
    fn prefer(&self, failed: &str, hinted: &str) -> Result<bool, ClientError> {
        if failed == hinted {
            self.rotate(failed);
            return Ok(false);
        }
        let mut state = self.lock();
        if !state.channels.contains_key(hinted) {
            if state.channels.len() >= CHANNELS_MAX {
                drop(state);
                self.rotate(failed);
                return Ok(false);
            }
            state.channels.insert(
                hinted.to_owned(),
                channel(hinted, &self.shared.config, self.shared.tunnel.as_ref())?,
            );
        }
        state.preferred = hinted.to_owned();
        Ok(true)
    }

    fn lock(&self) -> MutexGuard<'_, Connections> {
        self.shared.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn channel(endpoint: &str, config: &ClientConfig, tunnel: Option<&Tunnel>) -> Result<Channel, ClientError> {
    let security = &config.security;
    // A name is looked up, and then checked, when it is dialled.
    if let Ok(address) = endpoint.parse() {
        security.check_address(address)?;
    }
    let uri = format!("http://{endpoint}").parse::<tonic::codegen::http::Uri>();
    let uri = uri.map_err(|source| ClientError::Endpoint { endpoint: endpoint.to_owned(), source })?;
    let endpoint = Endpoint::from(uri)
        .connect_timeout(Duration::from_secs(2))
        .http2_keep_alive_interval(Duration::from_secs(2))
        .keep_alive_timeout(Duration::from_secs(3))
        .tcp_nodelay(true);
    Ok(match tunnel {
        // A tunnel takes several round trips to open.
        Some(tunnel) => {
            endpoint.connect_timeout(config.attempt_timeout).connect_with_connector_lazy(tunnel.clone())
        }
        None => endpoint.connect_with_connector_lazy(Connector::new(security.clone())),
    })
}

pub(crate) fn control(channel: Channel) -> ControlPlaneClient<Channel> {
    ControlPlaneClient::new(channel).max_decoding_message_size(ANSWER_BYTES_MAX)
}

pub(crate) fn membership(channel: Channel) -> MembershipClient<Channel> {
    MembershipClient::new(channel)
}

/// Turns "not found" into `None`.
pub(crate) fn found<A>(answer: Result<A, ClientError>) -> Result<Option<A>, ClientError> {
    match answer {
        Ok(answer) => Ok(Some(answer)),
        Err(error) if error.is_not_found() => Ok(None),
        Err(error) => Err(error),
    }
}
