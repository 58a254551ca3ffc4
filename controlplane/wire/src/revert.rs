//! Reverts of volumes.

use basalt_model::{RevertAction, RevertRequest, Reverts};
use basalt_proto::api::{self, revert::Action};

use super::{WireError, name, optional_uuid, required, text, uuid};

/// Encodes a request.
pub fn encode_request(request: &RevertRequest) -> api::Revert {
    let action = match &request.action {
        RevertAction::To(snapshot) => Action::ToSnapshot(snapshot.to_string()),
        RevertAction::Undo => Action::Undo(true),
        RevertAction::Discard => Action::Discard(true),
    };
    api::Revert { volume_id: request.volume.to_string(), number: request.number, action: Some(action) }
}

/// Decodes a request.
pub fn decode_request(request: Option<&api::Revert>) -> Result<RevertRequest, WireError> {
    let request = required("revert", request)?;
    let action = match &request.action {
        Some(Action::ToSnapshot(snapshot)) => RevertAction::To(name("revert.to_snapshot", snapshot)?),
        Some(Action::Undo(true)) => RevertAction::Undo,
        Some(Action::Discard(true)) => RevertAction::Discard,
        _ => return Err(WireError::Missing { field: "revert.action" }),
    };
    Ok(RevertRequest {
        volume: uuid("revert.volume_id", &request.volume_id)?,
        number: request.number,
        action,
    })
}

pub(super) fn encode(reverts: &Reverts) -> api::Reverts {
    api::Reverts {
        last: Some(encode_request(&reverts.last)),
        kept_volume_id: text(reverts.kept.as_ref()),
        history_id: reverts.history.to_string(),
        earlier_ids: reverts.earlier.iter().map(ToString::to_string).collect(),
    }
}

pub(super) fn decode(reverts: &api::Reverts) -> Result<Reverts, WireError> {
    let earlier = reverts.earlier_ids.iter().map(|id| uuid("reverts.earlier_ids", id));
    Ok(Reverts {
        last: decode_request(reverts.last.as_ref())?,
        kept: optional_uuid("reverts.kept_volume_id", &reverts.kept_volume_id)?,
        history: uuid("reverts.history_id", &reverts.history_id)?,
        earlier: earlier.collect::<Result<_, _>>()?,
    })
}
