//! Checker of the space that the control plane promises in each pool.

use super::volume::node_number;
use crate::control::invariants::broken;
use crate::control::pool_name;
use crate::run::Violation;
use basalt_clock::mark;
use basalt_model::{NodeName, State, VolumeId};
use std::collections::{BTreeMap, BTreeSet};

/// Space that one volume or snapshot is promised in a pool.
#[derive(Debug, Clone, Copy)]
struct Promise {
    /// The volume itself, or the source of the snapshot.
    volume: VolumeId,
    bytes: u64,
    /// Part of `bytes` that this step has added: a volume's growth, or all of a snapshot that it orders.
    added_bytes: u64,
}

/// Checks that a step of the committed state promises no pool more than it has. A volume's growth and
/// snapshots need no room beside a stale replica of that volume.
pub(super) fn check_commitment(before: &State, after: &State) -> Result<(), Violation> {
    for (name, node) in after.nodes() {
        let Some(capacity) = node.pool(&pool_name()).map(|pool| pool.capacity.0).filter(|bytes| *bytes > 0)
        else {
            continue;
        };
        let limit = capacity.max(footprints(before, name).map(|(_, bytes)| bytes).sum());
        let promised: u64 = footprints(after, name).map(|(_, bytes)| bytes).sum();
        if promised <= limit {
            continue;
        }
        let volumes = [before, after].into_iter().flat_map(|state| state.volumes_on(name));
        let stale: BTreeSet<_> = volumes
            .filter_map(|volume| Some((volume.id, volume.replication.as_ref()?.on(name)?)))
            .filter(|(_, replica)| !replica.role.is_member() || !replica.is_online())
            .map(|(id, _)| id)
            .collect();
        if room_needed(&promises(before, after, name), &stale) > limit {
            let node = node_number(name);
            let detail = format!("{promised} of {capacity} bytes on node {node}, where {stale:?} are stale");
            return Err(broken("a pool is not over-committed", detail));
        }
        mark!("excuse-no-room-beside-stale-replica");
    }
    Ok(())
}

/// Lists the volumes and snapshots on a node, each with its guaranteed bytes.
fn footprints<'a>(state: &'a State, node: &'a NodeName) -> impl Iterator<Item = (VolumeId, u64)> {
    let snapshots = state.snapshots_on(node).map(|snapshot| (snapshot.id, snapshot.footprint.0));
    state.volumes_on(node).map(|volume| (volume.id, volume.footprint.0)).chain(snapshots)
}

/// Lists the promises on a node after a step.
fn promises(before: &State, after: &State, node: &NodeName) -> Vec<Promise> {
    let volumes = after.volumes_on(node).map(|volume| {
        // A replica that is new here needs room for the size that its volume had before the step.
        let former = before.volumes().get(&volume.id).unwrap_or(volume).footprint.0;
        let bytes = volume.footprint.0;
        Promise { volume: volume.id, bytes, added_bytes: bytes.saturating_sub(former) }
    });
    let held: BTreeMap<_, _> = footprints(before, node).collect();
    let snapshots = after.snapshots_on(node).map(|snapshot| {
        // A new copy of a snapshot that was taken before the step needs room like a new replica.
        let taken = before.snapshots().get(&snapshot.id).filter(|old| old.taken_at.is_some());
        let former = held.get(&snapshot.id).copied().or(taken.map(|old| old.footprint.0)).unwrap_or(0);
        let bytes = snapshot.footprint.0;
        Promise { volume: snapshot.source, bytes, added_bytes: bytes.saturating_sub(former) }
    });
    volumes.chain(snapshots).collect()
}

/// Returns the promised bytes, without those that the step has added for the `stale` volumes.
fn room_needed(promises: &[Promise], stale: &BTreeSet<VolumeId>) -> u64 {
    let excused = |promise: &Promise| if stale.contains(&promise.volume) { promise.added_bytes } else { 0 };
    promises.iter().map(|promise| promise.bytes - excused(promise)).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stale_replica_excuses_only_the_growth_and_snapshots_of_its_own_volume() {
        let (stale, other) = (VolumeId::from_random(1), VolumeId::from_random(2));
        let needed = |volume, bytes, added_bytes| {
            room_needed(&[Promise { volume, bytes, added_bytes }], &BTreeSet::from([stale]))
        };
        assert_eq!(needed(stale, 3, 1), 2, "its growth");
        assert_eq!(needed(stale, 3, 3), 0, "its snapshot");
        assert_eq!(needed(stale, 3, 0), 3, "the replica itself");
        assert_eq!(needed(other, 3, 1), 3, "the growth of another volume");
        assert_eq!(needed(other, 3, 3), 3, "a snapshot of another volume");
    }
}
