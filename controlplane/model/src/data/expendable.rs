//! Expendable snapshots, and the room that a pool has without them. `apply/expendable.rs` has the rules.

use super::{Data, Snapshot, VolumeObserved, says_expended};
use crate::ids::VolumeId;
use crate::nodes::{Placement, PoolObserved, Room};

impl Data {
    pub(crate) fn is_expendable(&self, id: VolumeId) -> bool {
        self.expendable.contains(&id)
    }

    /// Sets or clears the mark, and returns true if that changed it.
    pub(crate) fn set_expendable(&mut self, id: VolumeId, is_marked: bool) -> bool {
        if is_marked { self.expendable.insert(id) } else { self.expendable.remove(&id) }
    }

    /// Returns true if a report says that a pool has deleted its copy of an expendable snapshot.
    pub(crate) fn is_expended(&self, id: VolumeId, seen: &VolumeObserved) -> bool {
        self.expendable.contains(&id) && says_expended(seen)
    }

    /// Returns the room that a pool would have without its idle bases.
    pub(crate) fn room_without_bases(
        &self,
        placement: &Placement,
        observed: &PoolObserved,
        room: Room,
    ) -> Room {
        let (mut observed, mut room) = (observed.clone(), room);
        self.idle_bases(placement).for_each(|base| self.leave_out(base, placement, &mut observed, &mut room));
        room
    }

    pub(crate) fn idle_bases(&self, placement: &Placement) -> impl Iterator<Item = &Snapshot> {
        let on_node = self.index.snapshots_by_node.get(&placement.node).into_iter();
        on_node
            .flat_map(|ids| ids.intersection(&self.expendable))
            .filter_map(|id| self.snapshots.get(id))
            .filter(|base| !base.is_going())
            .filter(move |base| base.placements().any(|at| at == placement) && !self.is_being_restored(base))
    }

    /// Takes the data and the claim of a base out of a pool's report and room.
    pub(crate) fn leave_out(
        &self,
        base: &Snapshot,
        placement: &Placement,
        observed: &mut PoolObserved,
        room: &mut Room,
    ) {
        observed.used.0 = observed.used.0.saturating_sub(self.exclusive(base, placement));
        room.claim.remove(base.claim());
        *room = Room::new(observed, room.over(), room.claim);
    }

    pub(crate) fn exclusive(&self, base: &Snapshot, placement: &Placement) -> u64 {
        self.measured(base.id, &placement.node).map_or(0, |it| it.exclusive)
    }

    fn is_being_restored(&self, snapshot: &Snapshot) -> bool {
        snapshot.placements().any(|at| self.restoring(snapshot.id, &at.node).is_some())
    }
}
