//! Origin snapshots of clones. When a clone gets a new replica, its origin is copied to the same pool. The
//! rebuild then transfers only the clone's own changes, and clones in that pool share the origin's space
//! (docs/internals/control-plane-replication.md).

use super::{Review, Step};
use crate::compose::new_key;
use crate::data::Snapshot;
use crate::ids::{Bytes, VolumeId};
use crate::nodes::{Placement, space};
use crate::placement::CopySize;
use basalt_ids::ReplicaId;
use std::collections::BTreeSet;

/// Number of copies of an origin at which clones add no more. One slot stays free for the snapshot's own
/// volume.
const COPIES_MAX: usize = ReplicaId::PER_VOLUME_MAX - 1;

/// Snapshot copies that earlier decisions of this batch add, by snapshot and pool.
pub(super) type PlannedCopies = BTreeSet<(VolumeId, Placement)>;

/// Returns the space that a replica needs in a pool. It needs less if the pool has its origin, or gets it in
/// this batch.
pub(super) fn size_in(
    size: CopySize,
    origin: Option<&Snapshot>,
    planned_copies: &PlannedCopies,
    pool: &Placement,
) -> CopySize {
    let is_there = |origin: &&Snapshot| {
        origin.placements().any(|at| at == pool) || planned_copies.contains(&(origin.id, pool.clone()))
    };
    origin.filter(is_there).map_or(size, |origin| size.beside(origin))
}

impl<'a> Review<'a> {
    /// Returns the volume's origin, if an in-sync replica shares a pool with a complete copy of it. Only such
    /// a replica can tell which blocks differ from the origin.
    pub(super) fn origin(&self) -> Option<&'a Snapshot> {
        let origin = self.state.origin_of(self.id)?;
        self.replication
            .members()
            .any(|member| origin.replicas().is_held_in(&member.placement))
            .then_some(origin)
    }

    /// Returns the step that copies the origin to the pool of a new replica, if the pool has room for it.
    pub(super) fn copy_origin_to(&mut self, to: &Placement, size: CopySize) -> Option<Step> {
        let (state, origin) = (self.state, self.origin()?);
        if origin.placements().any(|at| at.node == to.node) || origin.placements().count() >= COPIES_MAX {
            return None;
        }
        let arriving = self.batch.arrivals.as_ref().and_then(|all| all.get(to)).copied().unwrap_or_default();
        let (room, data) = (state.room(to)?.expecting(arriving), origin.thin_data().max(origin.footprint));
        // A sole clone shares the origin with nobody, and may have overwritten all of it: so both must fit in
        // full.
        let fits = match state.clones_of(origin.id).nth(1) {
            Some(_) => room.holds(data.max(size.least), space::REBUILD_STOP),
            None => room.holds(Bytes(data.0.saturating_add(size.most.0)), space::NEAR_FULL),
        };
        let entry = (origin.id, to.clone());
        (fits || self.batch.planned_copies.contains(&entry)).then(|| {
            self.batch.planned_copies.insert(entry);
            Step::AddOrigin { placement: to.clone(), key: new_key(self.random) }
        })
    }
}
