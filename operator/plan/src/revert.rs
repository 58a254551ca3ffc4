//! The plan for `spec.revert` of a `Volume` (docs/internals/revert.md).

use basalt_crds as crds;
use basalt_crds::revert::{Revert, RevertAction as Action, RevertStatus};
use basalt_model::{Mutation, RevertAction, RevertRequest, Reverts, Volume};

use crate::condition_reason::ConditionReason;
use crate::object::Facts;
use crate::{Event, EventKind, Intent};

/// The condition that is present, and `False`, while `spec.revert` is ignored.
pub(crate) const ACCEPTED: &str = "RevertAccepted";

/// Converts a request to the field `spec.revert`.
#[must_use]
pub fn revert_resource(request: &RevertRequest) -> Revert {
    let (action, snapshot) = match &request.action {
        RevertAction::To(snapshot) => (Action::Revert, Some(snapshot.to_string())),
        RevertAction::Undo => (Action::Undo, None),
        RevertAction::Discard => (Action::Discard, None),
    };
    Revert { action, snapshot, volume_id: request.volume.to_string(), number: request.number.into() }
}

/// Returns the intent for a request that is for the volume as it is now.
pub(crate) fn intent(object: &crds::Volume, facts: &Facts<'_>, present: &Volume) -> Option<Intent> {
    let request = request(object.spec.revert.as_ref()?).filter(|request| present.expects(request))?;
    let (name, uid) = (present.name.clone(), Some(facts.owner.clone()));
    Some(Intent::new(facts, present.modified.0, Mutation::RevertVolume { name, uid, request }))
}

/// Returns the reason for a request that is neither the last one nor the next one.
pub(crate) fn ignored(object: &crds::Volume, present: &Volume) -> Option<ConditionReason> {
    let last = present.reverts.as_ref().map(|reverts| &reverts.last);
    let asked = request(object.spec.revert.as_ref()?);
    asked.is_none_or(|asked| Some(&asked) != last && !present.expects(&asked)).then(|| {
        let RevertRequest { volume, number, .. } = present.next_revert(RevertAction::Undo);
        let message = format!(
            "spec.revert is ignored: remove it, or make it a new request with volumeId: {volume} and \
             number: {number}"
        );
        ConditionReason::new("RevertIgnored", message)
    })
}

pub(crate) fn status(reverts: &Reverts) -> RevertStatus {
    let Revert { action, snapshot, number, .. } = revert_resource(&reverts.last);
    RevertStatus {
        number,
        action,
        snapshot,
        kept: reverts.kept.map(|id| id.to_string()),
        history: reverts.history.to_string(),
        earlier: reverts.earlier.iter().map(ToString::to_string).collect(),
    }
}

/// Returns the event for an exchange that the old status does not show.
pub(crate) fn event(old: &crds::VolumeStatus, new: &crds::VolumeStatus) -> Option<Event> {
    let done = new.revert.as_ref().filter(|_| old.volume_id.is_some() && old.volume_id != new.volume_id)?;
    let content =
        done.snapshot.as_ref().map_or("its former content".to_owned(), |it| format!("snapshot {it}"));
    let note =
        format!("reverted to {content}; the replaced content is kept as volume {}", done.kept.as_ref()?);
    Some(Event { kind: EventKind::Normal, reason: "Reverted".to_owned(), note })
}

fn request(asked: &Revert) -> Option<RevertRequest> {
    let action = match asked.action {
        Action::Revert => RevertAction::To(asked.snapshot.as_ref()?.parse().ok()?),
        Action::Undo => RevertAction::Undo,
        Action::Discard => RevertAction::Discard,
    };
    Some(RevertRequest {
        volume: asked.volume_id.parse().ok()?,
        number: asked.number.try_into().ok()?,
        action,
    })
}
