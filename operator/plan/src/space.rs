//! The condition that shows the space of a volume or snapshot. Each message begins with a quantity.

use basalt_crds::{Condition, Conditions, Status, format_bytes};
use basalt_model::{Bytes, Placement, SpaceUse, VolumeId};

/// The condition that is present, and `True`, once a pool has measured the volume or snapshot.
pub(crate) const MEASURED: &str = "SpaceMeasured";

/// Shows what a volume takes with its snapshots.
pub(crate) fn of_volume(conditions: &mut Conditions<'_>, id: VolumeId, space: Option<&SpaceUse>) {
    let Some(space) = space.filter(|space| space.id == id) else { return };
    let mut message = format!("{} with its snapshots, {}", rounded(space.with_snapshots), place(space));
    if !space.reserved.is_zero() {
        message += &format!("; {} more is reserved for its overwrites", rounded(space.reserved));
    }
    conditions.set(MEASURED, Status::True, "Measured", message);
}

/// Shows what the deletion of a snapshot would free.
pub(crate) fn of_snapshot(conditions: &mut Conditions<'_>, id: VolumeId, space: Option<&SpaceUse>) {
    let Some(space) = space.filter(|space| space.id == id) else { return };
    let message = format!("{} would be freed by its deletion, {}", rounded(space.exclusive), place(space));
    conditions.set(MEASURED, Status::True, "Measured", message);
}

/// Returns all conditions but [`MEASURED`].
pub(crate) fn unmeasured(conditions: &[Condition]) -> Vec<Condition> {
    conditions.iter().filter(|condition| condition.type_ != MEASURED).cloned().collect()
}

fn place(space: &SpaceUse) -> String {
    let Placement { node, pool } = &space.placement;
    format!("in pool {pool} of node {node}")
}

/// Writes a size as a quantity in its largest unit, with one decimal at most.
fn rounded(Bytes(bytes): Bytes) -> String {
    let units = [(50, 'P'), (40, 'T'), (30, 'G'), (20, 'M')];
    let Some((shift, unit)) = units.into_iter().find(|(shift, _)| bytes >> shift > 0) else {
        return format_bytes(bytes);
    };
    let tenths = (u128::from(bytes) * 10 + (1 << (shift - 1))) >> shift;
    match (tenths / 10, tenths % 10) {
        (whole, 0) => format!("{whole}{unit}i"),
        (whole, tenth) => format!("{whole}.{tenth}{unit}i"),
    }
}
