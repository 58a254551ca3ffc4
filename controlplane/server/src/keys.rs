//! Calls about the keys of encrypted volumes that only the leader can answer, and that change no state.

use basalt_core::{ClientRequest, KeysRequest, ReadResult, Reply, RequestError};
use basalt_proto::api::{self, control_plane_client::ControlPlaneClient};
use basalt_wire::{self as wire, keys};
use tonic::{Request, Response, Status, transport::Channel};

use crate::driver::About;
use crate::edge::{self, Edge};
use crate::errors;
use crate::guard::Caller;

/// Answers `ListKeys`.
pub(crate) async fn list(
    edge: &Edge,
    request: Request<api::ListKeysRequest>,
) -> Result<Response<api::ListKeysResponse>, Status> {
    let (caller, message) = edge::open(request)?;
    let after =
        wire::optional_uuid("page_token", &message.page_token).map_err(|error| errors::invalid(&error))?;
    match ask(edge, &caller, KeysRequest::List { after, with_work: message.with_work }).await? {
        Answer::Here(page) => Ok(Response::new(page)),
        Answer::AtLeader(mut leader) => leader.list_keys(edge.forwarded(&caller, message)?).await,
    }
}

/// Answers `SupplyKeys`.
pub(crate) async fn supply(
    edge: &Edge,
    request: Request<api::SupplyKeysRequest>,
) -> Result<Response<api::SupplyKeysResponse>, Status> {
    let (caller, message) = edge::open(request)?;
    let supplied: Result<_, _> = message.keys.iter().map(keys::decode_supplied).collect();
    match ask(edge, &caller, KeysRequest::Supply(supplied.map_err(|error| errors::invalid(&error))?)).await? {
        Answer::Here(_) => Ok(Response::new(api::SupplyKeysResponse {})),
        Answer::AtLeader(mut leader) => leader.supply_keys(edge.forwarded(&caller, message)?).await,
    }
}

enum Answer {
    Here(api::ListKeysResponse),
    AtLeader(ControlPlaneClient<Channel>),
}

async fn ask(edge: &Edge, caller: &Caller, request: KeysRequest) -> Result<Answer, Status> {
    let answer = edge.driver.ask(ClientRequest::Keys(request), About::Nothing).await;
    match answer.map_err(errors::refused)?.reply {
        Reply::Read { revision, result: ReadResult::Keys { items, next } } => {
            Ok(Answer::Here(api::ListKeysResponse {
                keys: items.iter().map(keys::encode).collect(),
                next_page_token: next.map(|id| id.to_string()).unwrap_or_default(),
                revision: revision.0,
            }))
        }
        Reply::Failed(RequestError::NotLeader { leader }) => {
            Ok(Answer::AtLeader(ControlPlaneClient::new(edge.leader_channel(caller, leader)?)))
        }
        Reply::Failed(error) => Err(errors::failed(&error, None)),
        _ => Err(edge::mismatch()),
    }
}
