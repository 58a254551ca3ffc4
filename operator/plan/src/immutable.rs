//! Comparison of the fields that a volume keeps for its whole life with what its object says.
//!
//! The rules of the custom resource refuse such a change once the status names the volume. Between the
//! volume's creation and that status, and for an object that takes over a volume by annotation, only this
//! comparison tells.

use basalt_model::{Selector, Volume, VolumeId, VolumeSpec};

/// Sentence about the first field that is not true of the volume, and what to do about it. `taken_over`:
/// another object created the volume.
#[must_use]
pub fn contradiction(
    present: &Volume,
    asked: &VolumeSpec,
    adopts: Option<VolumeId>,
    taken_over: bool,
) -> Option<String> {
    let is = &present.spec;
    let (node, pool) = (&present.placement.node, &present.placement.pool);
    if let Some(other) = adopts.filter(|id| !present.is_or_was(*id)) {
        return Some(format!(
            "spec.volumeId is {other}, but this object belongs to volume {}: leave spec.volumeId out, or create another Volume \
             object to adopt the other one",
            present.id
        ));
    }
    if !is_true_of(&asked.selector, present) {
        return Some(format!(
            "spec.topology does not match the volume, which is in pool {pool} of node {node}: correct spec.topology, or create \
             another Volume and copy into it"
        ));
    }
    if asked.thin != is.thin {
        return Some(format!(
            "spec.thin is {}, and the volume was created with {}: correct spec.thin, or create another Volume and copy into it",
            asked.thin, is.thin
        ));
    }
    if asked.encrypted != is.encrypted {
        return Some(format!(
            "spec.encrypted is {}, and the volume was created with {}: correct spec.encrypted, or create another Volume and copy \
             into it",
            asked.encrypted, is.encrypted
        ));
    }
    // The source of a volume that exists already may be left out, and must be beside spec.volumeId.
    let left_out = asked.source.is_none() && (taken_over || adopts.is_some());
    if asked.source != is.source && !left_out {
        let began =
            is.source.as_ref().map_or_else(|| "empty".to_owned(), |name| format!("from snapshot {name}"));
        return Some(format!(
            "spec.source does not match the volume, which was created {began}; correct spec.source, or create another Volume"
        ));
    }
    None
}

/// Returns true when the volume is certainly where the selector allows it. Labels of a pool may change later:
/// those asked for when the volume was placed count. So does the node, since replicas move.
fn is_true_of(selector: &Selector, present: &Volume) -> bool {
    let placed = &present.spec.selector;
    selector.node.as_ref().is_none_or(|node| {
        placed.node.as_ref() == Some(node) || present.placements().any(|at| at.node == *node)
    }) && selector.pool.as_ref().is_none_or(|pool| present.placements().all(|at| at.pool == *pool))
        && selector.labels.iter().all(|(key, value)| placed.labels.get(key) == Some(value))
}
