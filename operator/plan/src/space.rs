//! The condition that shows the space of a volume or snapshot. Each message begins with a quantity.

use basalt_crds::{Conditions, Status, format_bytes};
use basalt_model::{Placement, SpaceUse, VolumeId};

/// The condition that is present, and `True`, once a pool has measured the volume or snapshot.
pub(crate) const MEASURED: &str = "SpaceMeasured";

/// Shows what a volume takes with its snapshots.
pub(crate) fn of_volume(conditions: &mut Conditions<'_>, id: VolumeId, space: Option<&SpaceUse>) {
    let Some(space) = space.filter(|space| space.id == id) else { return };
    let mut message =
        format!("{} with its snapshots, {}", format_bytes(space.with_snapshots.0), place(space));
    if !space.reserved.is_zero() {
        message += &format!("; {} more is reserved for its overwrites", format_bytes(space.reserved.0));
    }
    conditions.set(MEASURED, Status::True, "Measured", message);
}

/// Shows what the deletion of a snapshot would free.
pub(crate) fn of_snapshot(conditions: &mut Conditions<'_>, id: VolumeId, space: Option<&SpaceUse>) {
    let Some(space) = space.filter(|space| space.id == id) else { return };
    let message =
        format!("{} would be freed by its deletion, {}", format_bytes(space.exclusive.0), place(space));
    conditions.set(MEASURED, Status::True, "Measured", message);
}

fn place(space: &SpaceUse) -> String {
    let Placement { node, pool } = &space.placement;
    format!("in pool {pool} of node {node}")
}
