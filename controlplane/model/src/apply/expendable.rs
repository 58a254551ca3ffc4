//! Expendable snapshots: idle bases of backups, which give way when their space is needed.
//!
//! The operator marks the snapshot of a complete backup, and its holders store the mark. A pool that lacks
//! space deletes its copy and reports that. The snapshot is then deleted everywhere, so that nobody copies it
//! back. The control plane also deletes expendable snapshots to admit a volume, its growth or a snapshot.
//!
//! The snapshot of an unfinished backup gives way only to writes, so only a pool deletes it. Its record stays
//! until the operator has written the reason into the Backup.

use super::Context;
use crate::command::Receipt;
use crate::health::says_expended;
use crate::ids::{Bytes, NodeName, VolumeId};
use crate::node::PoolObserved;
use crate::old_levels::OldRule;
use crate::placement::Placement;
use crate::refusal::Refusal;
use crate::snapshot::Snapshot;
use crate::space::{CommittedSpace, Room};
use crate::state::State;
use crate::volume::VolumeObserved;

/// Bases that a command deletes for their space, once nothing can refuse it any more.
#[derive(Default)]
pub(super) struct Displaced {
    bases: Vec<VolumeId>,
    /// Snapshot that the command reads.
    spared: Option<VolumeId>,
}

impl Displaced {
    pub(super) fn sparing(spared: Option<VolumeId>) -> Self {
        Self { bases: Vec::new(), spared }
    }
}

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
        if self.expendable.remove(&id) || self.snapshots.get(&id).is_some_and(|it| self.is_of_backup(it)) {
            self.mark_desired_changed(context, id);
        }
    }

    /// Returns true if a node's pool may delete its copy of a snapshot. A restore that reads it holds it.
    pub(crate) fn may_expend(&self, snapshot: &Snapshot, node: &NodeName) -> bool {
        (self.expendable.contains(&snapshot.id) || self.is_of_backup(snapshot))
            && snapshot.placements().any(|at| at.node == *node && snapshot.replicas().is_held_in(at))
            && self.restoring(snapshot.id, node).is_none()
    }

    /// Returns true for a snapshot that was taken for a backup. Before that is known here, a node that had
    /// deleted it would take it again, with other content.
    fn is_of_backup(&self, snapshot: &Snapshot) -> bool {
        !OldRule::BackupSnapshotsStay.holds_at(self.level)
            && snapshot.is_internal()
            && snapshot.import.is_none()
            && snapshot.is_usable()
    }

    /// Returns true if a report says that a pool has deleted its copy of an expendable snapshot.
    pub(super) fn is_expended(&self, id: VolumeId, seen: &VolumeObserved) -> bool {
        self.expendable.contains(&id) && says_expended(seen)
    }

    /// Deletes an expendable snapshot permanently, in all its pools. Its claim ends at once.
    pub(super) fn expend(&mut self, context: &mut Context<'_>, id: VolumeId) {
        if self.expendable.remove(&id) && self.dataset(id).is_some_and(|snapshot| !snapshot.is_going()) {
            self.destroy(context, id);
            self.touch_snapshot(context, id, |snapshot| snapshot.footprint = Bytes(0));
        }
    }

    pub(super) fn displace(&mut self, context: &mut Context<'_>, displaced: Displaced) {
        displaced.bases.into_iter().for_each(|base| self.expend(context, base));
    }

    /// Runs a check for room in a pool. If it passes only without some bases, they are added to `displaced`.
    /// A read-only pool admits nothing, but a lack of room is reported first.
    pub(super) fn admit(
        &self,
        placement: &Placement,
        displaced: &mut Displaced,
        check: impl Fn(&PoolObserved, &Room) -> Result<CommittedSpace, Refusal>,
    ) -> Result<CommittedSpace, Refusal> {
        if let Some((observed, room)) = self.read_only_room(placement) {
            check(observed, &room)?;
        }
        let (observed, room) = self.usable(placement)?;
        self.check_disks_match(placement)?;
        let mut answer = check(observed, &room);
        if answer.is_ok() {
            return answer;
        }
        let mut bases: Vec<_> =
            self.idle_bases(placement).filter(|it| Some(it.id) != displaced.spared).collect();
        // Those that go for another pool come first, then the largest.
        bases.sort_by_key(|base| {
            let size = base.footprint.0.saturating_add(self.exclusive(base, placement));
            std::cmp::Reverse((displaced.bases.contains(&base.id), size))
        });
        let (mut observed, mut room) = (observed.clone(), room);
        for base in bases {
            self.leave_out(base, placement, &mut observed, &mut room);
            displaced.bases.push(base.id);
            answer = check(&observed, &room);
            if answer.is_ok() {
                break;
            }
        }
        answer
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

    fn idle_bases(&self, placement: &Placement) -> impl Iterator<Item = &Snapshot> {
        self.snapshots_on(&placement.node)
            .filter(|base| self.expendable.contains(&base.id) && !base.is_going())
            .filter(move |base| base.placements().any(|at| at == placement) && !self.is_being_restored(base))
    }

    /// Takes the data and the claim of a base out of a pool's report and room.
    fn leave_out(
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

    fn exclusive(&self, base: &Snapshot, placement: &Placement) -> u64 {
        self.measured(base.id, &placement.node).map_or(0, |it| it.exclusive)
    }

    fn is_being_restored(&self, snapshot: &Snapshot) -> bool {
        snapshot.placements().any(|at| self.restoring(snapshot.id, &at.node).is_some())
    }
}
