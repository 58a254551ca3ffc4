//! Shared layer of the gRPC services: requests to the member's thread, and forwarding to the leader.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, PoisonError},
    time::{Duration, Instant},
};

use basalt_core::{ClientRequest, Read, ReadResult, Reply, RequestError};
use basalt_identity::{ASSERTED_IDENTITY_HEADER, Connector, FORWARDED_IDENTITY_HEADER, Identity, Security};
use basalt_model::{MemberId, Mutation, Node, ObjectUid, RequestId, Revision, Snapshot, Volume, VolumeId};
use basalt_proto::{CLUSTER_ID_HEADER, api::MutationContext};
use basalt_wire::{self as wire, WireError};
use tonic::{
    Request, Status,
    metadata::MetadataValue,
    transport::{Channel, Endpoint},
};

use crate::{
    audit,
    driver::{About, Answer, Driver},
    errors,
    guard::Caller,
    run::waits_for,
};

/// Timeout of a request that is forwarded to the leader.
const FORWARD_TIMEOUT: Duration = Duration::from_secs(12);
/// Most cached channels to other members. At the limit, the first in address order is evicted.
const CHANNELS_MAX: usize = 32;

/// The member as the services see it. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct Edge {
    pub(crate) driver: Driver,
    pub(crate) cluster_name: Arc<str>,
    security: Security,
    channels: Arc<Mutex<BTreeMap<String, Channel>>>,
    audited: Arc<audit::Recent>,
}

/// Outcome of a change.
pub(crate) enum Changed {
    /// Done here: this member leads.
    Here(Box<Done>),
    /// Another member leads: send the request to this channel, wrapped by [`Edge::forwarded`].
    AtLeader(Channel),
}

/// A change that is committed.
pub(crate) struct Done {
    pub(crate) revision: Revision,
    pub(crate) node: Option<Node>,
    pub(crate) volume: Option<Volume>,
    pub(crate) snapshot: Option<Snapshot>,
}

impl Edge {
    /// The edge of a running member.
    pub(crate) fn new(driver: Driver, cluster_name: &str, security: Security) -> Self {
        Self {
            driver,
            cluster_name: cluster_name.into(),
            security,
            channels: Arc::default(),
            audited: Arc::default(),
        }
    }

    /// Executes a mutation here, or returns the channel to the leader.
    pub(crate) async fn change(
        &self,
        caller: &Caller,
        id: RequestId,
        mutation: Mutation,
        about: About,
    ) -> Result<Changed, Status> {
        let entry = audit::Entry::of_mutation(&self.audited, caller, &id, &mutation);
        self.execute_audited(caller, ClientRequest::Mutate { id, mutation }, about, &entry).await
    }

    /// Marks a snapshot as expendable here, or returns the channel to the leader.
    pub(crate) async fn mark_expendable(
        &self,
        caller: &Caller,
        id: RequestId,
        snapshot: VolumeId,
    ) -> Result<Changed, Status> {
        let entry = audit::Entry::of_action(caller, "mark_expendable", snapshot.to_string());
        self.execute_audited(caller, ClientRequest::MarkExpendable { id, snapshot }, About::Nothing, &entry)
            .await
    }

    async fn execute_audited(
        &self,
        caller: &Caller,
        request: ClientRequest,
        about: About,
        entry: &audit::Entry,
    ) -> Result<Changed, Status> {
        let changed = self.execute(caller, request, about).await;
        match &changed {
            Ok(Changed::Here(done)) => entry.done(Some(done.revision.0)),
            Ok(Changed::AtLeader(_)) => {}
            Err(status) => entry.failed_once(&self.audited, status.message()),
        }
        changed
    }

    async fn execute(
        &self,
        caller: &Caller,
        request: ClientRequest,
        about: About,
    ) -> Result<Changed, Status> {
        let began = Instant::now();
        let answer = self.driver.ask(request, about).await;
        let answer = answer.map_err(errors::refused)?;
        match answer.reply {
            Reply::Done { revision, .. } => {
                observe("change", "done", began);
                let Answer { node, volume, snapshot, .. } = answer;
                Ok(Changed::Here(Box::new(Done { revision, node, volume, snapshot })))
            }
            Reply::Failed(RequestError::NotLeader { leader }) => {
                observe("change", "forwarded", began);
                Ok(Changed::AtLeader(self.leader_channel(caller, leader)?))
            }
            Reply::Failed(error) => {
                observe("change", "failed", began);
                Err(errors::failed(&error, None))
            }
            Reply::Read { .. } | Reply::Watching { .. } | Reply::Transferring { .. } => Err(mismatch()),
        }
    }

    /// Executes a linearizable read, which any member can serve.
    pub(crate) async fn read(&self, read: Read) -> Result<(Revision, ReadResult), Status> {
        let began = Instant::now();
        let answer = self.driver.ask(ClientRequest::Read(read), About::Nothing).await;
        match answer.map_err(errors::refused)?.reply {
            Reply::Read { revision, result } => {
                observe("read", "done", began);
                Ok((revision, result))
            }
            Reply::Failed(error) => {
                observe("read", "failed", began);
                Err(self
                    .leaderless(&error)
                    .unwrap_or_else(|| errors::failed(&error, self.leader_hint(&error))))
            }
            Reply::Done { .. } | Reply::Watching { .. } | Reply::Transferring { .. } => Err(mismatch()),
        }
    }

    /// Returns the channel to the leader. A request is forwarded only once; after that the client must find
    /// the leader itself.
    pub(crate) fn leader_channel(
        &self,
        caller: &Caller,
        leader: Option<MemberId>,
    ) -> Result<Channel, Status> {
        let address = leader.and_then(|leader| self.driver.api_address(leader));
        match address {
            Some(address) if !caller.forwarded => self.channel(&address),
            address => Err(errors::no_leader("this member does not lead", address)),
        }
    }

    /// Wraps a message for forwarding, with the original caller's identity.
    pub(crate) fn forwarded<Q>(&self, caller: &Caller, message: Q) -> Result<Request<Q>, Status> {
        let header = |identity: &Identity| {
            MetadataValue::try_from(identity.to_string())
                .map_err(|_| Status::internal("an identity is not a header value"))
        };
        let mut request = Request::new(message);
        request.set_timeout(FORWARD_TIMEOUT);
        request.metadata_mut().insert(FORWARDED_IDENTITY_HEADER, header(&caller.identity)?);
        if let Some(cluster) = self.driver.status().borrow().cluster
            && let Ok(value) = MetadataValue::try_from(cluster.to_string())
        {
            request.metadata_mut().insert(CLUSTER_ID_HEADER, value);
        }
        if let Security::Plaintext(own) = &self.security {
            request.metadata_mut().insert(ASSERTED_IDENTITY_HEADER, header(own)?);
        }
        Ok(request)
    }

    /// Returns a more helpful error if the cause is that there is no leader.
    fn leaderless(&self, error: &RequestError) -> Option<Status> {
        let caused = matches!(error, RequestError::NotLeader { leader: None } | RequestError::TimedOut);
        let why = waits_for(&self.driver.status().borrow()).filter(|_| caused)?;
        Some(errors::no_leader(why, None))
    }

    fn leader_hint(&self, error: &RequestError) -> Option<String> {
        match error {
            RequestError::NotLeader { leader } => leader.and_then(|leader| self.driver.api_address(leader)),
            _ => None,
        }
    }

    fn channel(&self, address: &str) -> Result<Channel, Status> {
        let mut channels = self.channels.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(channel) = channels.get(address) {
            return Ok(channel.clone());
        }
        let endpoint = Endpoint::from_shared(format!("http://{address}"))
            .map_err(|error| errors::no_leader(format!("the leader's address {address}: {error}"), None))?
            .connect_timeout(Duration::from_secs(2))
            .tcp_nodelay(true);
        let channel = endpoint.connect_with_connector_lazy(Connector::new(self.security.clone()));
        while channels.len() >= CHANNELS_MAX {
            channels.pop_first();
        }
        channels.insert(address.to_owned(), channel.clone());
        Ok(channel)
    }
}

/// Splits a request into its authenticated caller and its message.
pub(crate) fn open<Q>(request: Request<Q>) -> Result<(Caller, Q), Status> {
    let caller = request.extensions().get::<Caller>().cloned();
    let caller = caller.ok_or_else(|| Status::internal("the request bypassed the access check"))?;
    Ok((caller, request.into_inner()))
}

/// Request id and owner of a change.
pub(crate) fn context(context: Option<&MutationContext>) -> Result<(RequestId, Option<ObjectUid>), Status> {
    let context = context.ok_or_else(|| errors::invalid(&WireError::Missing { field: "context" }))?;
    let id = request_id("context.request_id", &context.request_id)?;
    let owner = wire::optional_name("context.owner_uid", &context.owner_uid);
    Ok((id, owner.map_err(|error| errors::invalid(&error))?))
}

/// A request id.
pub(crate) fn request_id(field: &'static str, id: &str) -> Result<RequestId, Status> {
    wire::name(field, id).map_err(|error| errors::invalid(&error))
}

/// Returns the internal error for a reply whose kind does not match its request.
pub(crate) fn mismatch() -> Status {
    debug_assert!(false, "an answer fits its request");
    Status::internal("the member's reply does not match the request")
}

fn observe(kind: &'static str, result: &'static str, began: Instant) {
    metrics::counter!("basalt_control_requests_total", "kind" => kind, "result" => result).increment(1);
    metrics::histogram!("basalt_control_request_seconds", "kind" => kind).record(began.elapsed());
}
