//! Composition of a revert (docs/internals/revert.md).

use crate::command::{Body, RevertVolume};
use crate::compose::{Composed, Site, create_volume};
use crate::data::{RevertAction, RevertRequest, VolumeSpec};
use crate::ids::{ObjectUid, VolumeName};
use crate::nodes::{CommittedSpace, Placement, Selector};
use crate::placement::GroupPlan;
use crate::refusal::Refusal;
use crate::state::State;
use basalt_clock::Random;
use std::collections::BTreeMap;

/// Places the incoming volume as any restore or adoption.
pub(super) fn compose(
    state: &State,
    reserved: &BTreeMap<Placement, CommittedSpace>,
    random: &mut dyn Random,
    name: VolumeName,
    uid: Option<ObjectUid>,
    request: RevertRequest,
) -> Result<Composed, Refusal> {
    let mut revert = RevertVolume { name, uid, request, incoming: None };
    let volume = state.to_revert(&revert)?;
    let mut spec = VolumeSpec { size: volume.size, source: None, ..volume.spec.clone() };
    // The incoming volume takes the place of the present one, and gets these rules back with its name.
    (spec.replica_policy.group, spec.replica_policy.pinned_node) = (None, None);
    let kept = state.data.kept_by(volume);
    match &revert.request.action {
        RevertAction::Discard => return Ok(Body::RevertVolume(revert).into()),
        RevertAction::To(snapshot) => {
            (spec.source, spec.settings.checksums) = (Some(snapshot.clone()), Some(spec.has_checksums()));
            // A drain may have moved the data from the node that was asked for.
            (spec.selector.node, spec.selector.preferred) = (None, Some(volume.placement.node.clone()));
        }
        RevertAction::Undo => {
            spec.selector = Selector::default();
            spec.replicas = spec.replicas.max(kept.map_or(0, |kept| kept.spec.replicas));
        }
    }
    let adopt = kept.map(|kept| kept.id);
    let composed = create_volume(
        Site { state, reserved, groups: GroupPlan::NONE, index: None },
        random,
        volume.former_name(),
        None,
        adopt,
        spec,
    )?;
    let Body::CreateVolume(incoming) = composed.body else { unreachable!("a creation was composed") };
    revert.incoming = Some(Box::new(incoming));
    Ok(Composed { body: Body::RevertVolume(revert), reserved: composed.reserved })
}
