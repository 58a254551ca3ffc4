//! Expendable snapshots: idle bases of backups, which give way when their space is needed.
//!
//! The operator marks the snapshot of a complete backup, and its holders store the mark. A pool that lacks
//! space deletes its copy and reports that. The snapshot is then deleted everywhere, so that nobody copies it
//! back. The control plane also deletes expendable snapshots to admit a new snapshot.

use super::Context;
use crate::command::Receipt;
use crate::ids::{Bytes, NodeName, VolumeId};
use crate::node::PoolObserved;
use crate::placement::{Demand, Placement};
use crate::refusal::Refusal;
use crate::snapshot::Snapshot;
use crate::space::Room;
use crate::state::State;
use crate::volume::{Lifecycle, Tombstone, VolumeHealth, VolumeObserved};
use basalt_desired::Reason;

impl State {
    pub(super) fn mark_expendable(
        &mut self,
        context: &mut Context<'_>,
        id: VolumeId,
    ) -> Result<Receipt, Refusal> {
        let Some(snapshot) = self.snapshots.get(&id).filter(|snapshot| !snapshot.is_going()) else {
            return Ok(Receipt::Done);
        };
        // An import is the only data of its standby or restore.
        if !snapshot.is_internal() || snapshot.import.is_some() {
            return Err(Refusal::NameTaken { name: snapshot.name.to_string() });
        }
        if !snapshot.is_usable() {
            return Err(Refusal::SnapshotNotReady { snapshot: snapshot.name.clone() });
        }
        if self.expendable.insert(id) {
            self.touch_snapshot(context, id, |_| ());
            self.mark_desired_changed(context, id);
        }
        Ok(Receipt::Done)
    }

    /// Clears the mark of a snapshot that changes its owner.
    pub(super) fn clear_expendable(&mut self, context: &mut Context<'_>, id: VolumeId) {
        if self.expendable.remove(&id) {
            self.mark_desired_changed(context, id);
        }
    }

    /// Returns true if a node's pool may delete its copy of a snapshot. A restore that reads it holds it.
    pub(crate) fn may_expend(&self, snapshot: &Snapshot, node: &NodeName) -> bool {
        self.expendable.contains(&snapshot.id)
            && snapshot.placements().any(|at| at.node == *node && snapshot.is_held_in(at))
            && self.restoring(snapshot.id, node).is_none()
    }

    /// Returns true if a report says that a pool has deleted its copy of an expendable snapshot.
    pub(super) fn is_expended(&self, id: VolumeId, seen: &VolumeObserved) -> bool {
        let expended = Reason::Expended.as_str();
        self.expendable.contains(&id)
            && matches!(&seen.health, VolumeHealth::Unavailable { reason, .. } if reason == expended)
    }

    /// Deletes an expendable snapshot permanently, in all its pools. Its claim ends at once.
    pub(super) fn expend(&mut self, context: &mut Context<'_>, id: VolumeId) {
        let (true, Some(cluster)) = (self.expendable.remove(&id), self.cluster) else { return };
        let Some(snapshot) = self.snapshots.get(&id).filter(|snapshot| !snapshot.is_going()) else { return };
        if snapshot.replication.is_some() {
            return self.delete_copies(context, id);
        }
        let (Placement { node, pool }, generation) = (snapshot.placement.clone(), snapshot.generation + 1);
        context.desired(&node);
        let lifecycle = Lifecycle::Deleting(Tombstone { cluster, volume: id, generation, node, pool });
        self.touch_snapshot(context, id, |snapshot| {
            (snapshot.generation, snapshot.lifecycle, snapshot.footprint) = (generation, lifecycle, Bytes(0));
        });
    }

    /// Returns the expendable snapshots, the largest first, without which a pool has room for a new snapshot.
    /// Returns `None` if all of them are not enough.
    pub(super) fn bases_in_the_way(&self, placement: &Placement, demand: Demand) -> Option<Vec<VolumeId>> {
        let (observed, room) = self.usable(placement).ok()?;
        let needed = demand.claim(observed.allocation_unit)?.total();
        let exclusive =
            |base: &Snapshot| self.measured(base.id, &placement.node).map_or(0, |it| it.exclusive);
        let mut bases: Vec<_> = self
            .snapshots_on(&placement.node)
            .filter(|base| self.expendable.contains(&base.id) && !base.is_going())
            .filter(|base| base.placements().any(|at| at == placement) && !self.is_being_restored(base))
            .collect();
        bases.sort_by_key(|base| std::cmp::Reverse(base.footprint.0.saturating_add(exclusive(base))));
        let (mut without, mut claim, mut chosen) = (PoolObserved::clone(observed), room.claim, Vec::new());
        for base in bases {
            without.used.0 = without.used.0.saturating_sub(exclusive(base));
            claim.remove(base.claim());
            chosen.push(base.id);
            let room = Room::new(&without, room.over(), claim);
            if (demand.thin && !room.near_full) || (!demand.thin && needed <= demand.most(&room)) {
                return Some(chosen);
            }
        }
        None
    }

    fn is_being_restored(&self, snapshot: &Snapshot) -> bool {
        snapshot.placements().any(|at| self.restoring(snapshot.id, &at.node).is_some())
    }
}
