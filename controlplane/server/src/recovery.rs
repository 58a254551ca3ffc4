//! The service `basalt.recovery.v1.Recovery`: collects the inventories of nodes, and writes this member's
//! first state from them.

use std::{
    collections::BTreeMap,
    sync::{Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use basalt_core::{EmptyMember, Fatal, Recovered};
use basalt_identity::Security;
use basalt_model::{
    LinkKey, NodeName,
    recovery::{self, Inventories, Inventory},
};
use basalt_proto::{
    api::Reason,
    recovery::{
        Document,
        recovery_server::{Recovery, RecoveryServer},
    },
};
use basalt_raft::DirectoryDisk;
use basalt_wire::recovery::{decode, encode};
use tokio::sync::oneshot;
use tonic::{Code, Request, Response, Status, transport::Server};

use crate::{
    audit,
    config::Config,
    driver::Clock,
    edge, errors,
    guard::GuardLayer,
    listen, peers,
    run::{Failure, random},
};

/// Age at which an inventory is dropped. A daemon without a session offers one every few seconds.
const INVENTORY_AGE_MAX: Duration = Duration::from_secs(60);
/// Time for the last answer to reach its client.
const LINGER: Duration = Duration::from_secs(1);

/// Serves until the state is written.
pub(crate) async fn serve(
    config: &Config,
    security: Security,
    member: EmptyMember<DirectoryDisk>,
) -> Result<Recovered, Failure> {
    let connections = listen::listen(config.api_listen, "clients and daemons", security.clone()).await?;
    let (done, written) = oneshot::channel();
    let (inventories, offered, request) = Default::default();
    let service =
        Collector(Mutex::new(Collected { inventories, offered, request, member: Some((member, done)) }));
    let service = RecoveryServer::new(service).max_decoding_message_size(peers::MESSAGE_BYTES_MAX);
    tracing::info!(api = %config.api_listen, "collecting inventories; run kubectl basalt recover --from-disks");
    let served = Server::builder().layer(GuardLayer::new(security, None)).add_service(service);
    tokio::select! {
        served = served.serve_with_incoming(connections) => Err(served.map_or_else(Failure::from, |()| Failure::Thread)),
        written = async {
            let written = written.await;
            tokio::time::sleep(LINGER).await;
            written
        } => Ok(written.map_err(|_| Failure::Thread)??),
    }
}

struct Collector(Mutex<Collected>);

type Done = oneshot::Sender<Result<Recovered, Fatal>>;

struct Collected {
    /// Inventories by node. The number of node certificates bounds them.
    inventories: Inventories,
    offered: BTreeMap<NodeName, Instant>,
    /// Last request. It names the disks for daemons that have lost their desired state.
    request: recovery::Request,
    /// `None` once the state is written.
    member: Option<(EmptyMember<DirectoryDisk>, Done)>,
}

impl Collector {
    fn lock(&self) -> MutexGuard<'_, Collected> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[tonic::async_trait]
impl Recovery for Collector {
    async fn offer(&self, request: Request<Document>) -> Result<Response<Document>, Status> {
        let (caller, document) = edge::open(request)?;
        let invalid = |error| errors::invalid(&error);
        let node: NodeName = basalt_wire::name("node", caller.identity.name()).map_err(invalid)?;
        let (inventory, mut collected): (Inventory, _) = (decode(&document).map_err(invalid)?, self.lock());
        let known = collected.inventories.entry(node.clone()).or_insert_with(|| {
            tracing::info!(%node, "inventory received");
            Inventory::default()
        });
        // A daemon without a desired state begins each offer with an empty inventory.
        if inventory != Inventory::default() {
            *known = inventory;
        }
        let disks = collected.request.disks_of(&node);
        collected.offered.insert(node, Instant::now());
        Ok(Response::new(encode(&disks)))
    }

    async fn recover(&self, asked: Request<Document>) -> Result<Response<Document>, Status> {
        let refused = |why: String| errors::status(Code::FailedPrecondition, Reason::Precondition, why);
        let Collected { inventories, offered, request, member } = &mut *self.lock();
        let (caller, asked) = edge::open(asked)?;
        *request = decode(&asked).map_err(|error| errors::invalid(&error))?;
        inventories.retain(|node, _| offered.get(node).is_some_and(|at| at.elapsed() < INVENTORY_AGE_MAX));
        let now = Clock::new().now().wall;
        let planned = recovery::plan(inventories, request, now, || LinkKey(random().to_le_bytes()));
        let (mut plan, state) = planned.map_err(|error| refused(error.to_string()))?;
        if let Some(state) = state.filter(|_| request.commit) {
            let (member, done) =
                member.take().ok_or_else(|| refused("the recovery has ended already".to_owned()))?;
            let entry = audit::Entry::of_action(&caller, "recover", "the cluster, from its disks".to_owned());
            let written = member.recover(state, now);
            let failure = written.as_ref().err().map(|fatal| basalt_telemetry::sentence(fatal));
            // The receiver lives as long as the server.
            drop(done.send(written));
            if let Some(why) = failure {
                entry.failed(&why);
                return Err(refused(format!("the state was not written: {why}")));
            }
            entry.done(None);
            plan.committed = true;
        }
        Ok(Response::new(encode(&plan)))
    }
}
