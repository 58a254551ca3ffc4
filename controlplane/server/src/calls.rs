//! Requests that a daemon answers: `CallNode` and `ListChanges`. Only the leader has sessions, so a follower
//! forwards them.

use basalt_calls::{Answer, Call, ChangesCall};
use basalt_core::{Read, ReadResult};
use basalt_identity::Role;
use basalt_model::{NodeName, Snapshot};
use basalt_proto::api::{self, Reason, control_plane_client::ControlPlaneClient};
use basalt_wire as wire;
use std::sync::Arc;
use tonic::{Code, Request, Response, Status, transport::Channel};

use crate::edge::{self, Edge};
use crate::guard::Caller;
use crate::relay::RelayError;
use crate::{audit, errors};

/// Answers `CallNode`.
pub(crate) async fn call_node(
    edge: &Edge,
    request: Request<api::CallNodeRequest>,
) -> Result<Response<api::CallNodeResponse>, Status> {
    let (caller, message) = edge::open(request)?;
    let node: NodeName = wire::name("node", &message.node).map_err(|error| errors::invalid(&error))?;
    if let Some(mut leader) = other_leader(edge, &caller)? {
        return leader.call_node(edge.forwarded(&caller, message)?).await;
    }
    // The operator polls its jobs, and Kubernetes records the objects that cause them.
    let is_person = caller.identity.role() == Role::Cli;
    let entry = is_person.then(|| audit::Entry::of_action(&caller, "call_node", format!("node {node}")));
    let answer = relay(edge, &node, &message.call).await;
    match (entry, &answer) {
        (Some(entry), Ok(_)) => entry.done(None),
        (Some(entry), Err(status)) => entry.failed(&status.message()),
        (None, _) => {}
    }
    Ok(Response::new(api::CallNodeResponse { answer: answer? }))
}

/// Answers `ListChanges` from a node that holds both snapshots.
pub(crate) async fn list_changes(
    edge: &Edge,
    request: Request<api::ListChangesRequest>,
) -> Result<Response<api::ListChangesResponse>, Status> {
    let (caller, message) = edge::open(request)?;
    if let Some(mut leader) = other_leader(edge, &caller)? {
        return leader.list_changes(edge.forwarded(&caller, message)?).await;
    }
    let target = snapshot(edge, "snapshot", &message.snapshot).await?;
    let mut holders = target.live_holders();
    let mut call = ChangesCall { snapshot: target.id, base: None, from: message.from };
    if !message.base.is_empty() {
        let base = snapshot(edge, "base", &message.base).await?;
        if base.source != target.source || base.created > target.created {
            let words = format!("{} is not an earlier snapshot of the volume of {}", base.name, target.name);
            return Err(errors::status(Code::InvalidArgument, Reason::Invalid, words));
        }
        holders.retain(|node| base.live_holders().contains(node));
        call.base = Some(base.id);
    }
    if message.from >= target.size.0 {
        return Ok(Response::new(api::ListChangesResponse {
            size_bytes: target.size.0,
            ..Default::default()
        }));
    }
    let call =
        serde_json::to_vec(&Call::Changes(call)).map_err(|error| Status::internal(error.to_string()))?;
    let with_base = if message.base.is_empty() { "" } else { " and its base" };
    let mut failure = not_now(format!("no connected node holds snapshot {}{with_base} now", target.name));
    for node in holders {
        failure = match relay(edge, node, &call).await.map(|answer| serde_json::from_slice(&answer)) {
            Ok(Ok(Answer::Changes(page))) => {
                let ranges = page.ranges.iter().map(|it| api::ChangedRange { start: it.start, end: it.end });
                let (size_bytes, ranges) = (page.size, ranges.collect());
                return Ok(Response::new(api::ListChangesResponse { size_bytes, ranges, next: page.next }));
            }
            Ok(Ok(Answer::Failed(why))) => not_now(format!("node {node}: {why}")),
            Ok(_) => not_now(format!("node {node}: its answer cannot be understood")),
            Err(status) => status,
        };
    }
    Err(failure)
}

/// Returns a client of the leader; `None` if this member leads.
fn other_leader(edge: &Edge, caller: &Caller) -> Result<Option<ControlPlaneClient<Channel>>, Status> {
    let status = edge.driver.status().borrow().clone();
    if status.leader == Some(status.id) {
        return Ok(None);
    }
    Ok(Some(ControlPlaneClient::new(edge.leader_channel(caller, status.leader)?)))
}

async fn relay(edge: &Edge, node: &NodeName, call: &[u8]) -> Result<Vec<u8>, Status> {
    edge.driver.relay.call(node.as_str(), call).await.map_err(|error| {
        let words = format!("node {node}: {error}");
        match error {
            RelayError::TooLarge => errors::status(Code::InvalidArgument, Reason::Invalid, words),
            RelayError::Absent | RelayError::Busy | RelayError::Silent => not_now(words),
        }
    })
}

async fn snapshot(edge: &Edge, field: &'static str, name: &str) -> Result<Arc<Snapshot>, Status> {
    let read = Read::Snapshot(wire::name(field, name).map_err(|error| errors::invalid(&error))?);
    let (_, ReadResult::Snapshot(found)) = edge.read(read).await? else { return Err(edge::mismatch()) };
    found.ok_or_else(|| {
        errors::status(Code::NotFound, Reason::NotFound, format!("there is no snapshot {name}"))
    })
}

fn not_now(words: String) -> Status {
    errors::status(Code::FailedPrecondition, Reason::Precondition, words)
}
