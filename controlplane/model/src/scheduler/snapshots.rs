//! Replicas of a snapshot. While its volume exists, a snapshot has a replica in the pool of each of the
//! volume's replicas. Once the volume is deleted, its replicas are maintained like a volume's. Additional
//! replicas stay in the pools of the snapshot's clones.

use super::repair::Goal;
use super::{Review, Step};
use crate::data::{Need, Replica, Replication, Snapshot, Volume};
use crate::nodes::{Placement, Problem, ProblemReason, Selector};
use basalt_desired::ReplicaRole;
use basalt_ids::ReplicaId;
use std::time::Duration;

/// Polling interval while a restore, a clone or a repair blocks the removal of a replica.
const RESTORE_POLL: Duration = Duration::from_secs(5);

impl Review<'_> {
    pub(super) fn snapshot(&mut self, snapshot: &Snapshot) {
        let (state, copies) = (self.state, self.replication);
        if self.clear_snapshot(snapshot) {
            return;
        }
        let has_source = copies.can_serve();
        for copy in copies.replicas.iter().filter(|copy| !copy.role.is_member()) {
            // Snapshot replicas bypass the rebuild queue: each node queues its own.
            let possible = has_source && self.has_room(copy, snapshot.demand());
            self.set_role(copy, if possible { ReplicaRole::Rebuilding } else { ReplicaRole::OutOfSync });
        }
        if !has_source && snapshot.taken_at.is_some() {
            return;
        }
        match state.volumes().get(&snapshot.source).zip(state.data.replication(snapshot.source)) {
            Some((volume, source)) => self.follow_volume(snapshot, volume, source),
            None => self.maintain_independently(snapshot),
        }
    }

    fn follow_volume(&mut self, snapshot: &Snapshot, volume: &Volume, source: &Replication) {
        let (copies, count) = (self.replication, volume.spec.replicas);
        if copies.internal.copies != count {
            self.steps.push(Step::Copies { count });
        }
        // The volume's lost replica is not replaced before a person acts, so copies elsewhere make up for it.
        let is_stalled = snapshot.taken_at.is_some()
            && source.replicas.iter().any(Replica::is_lost)
            && volume.awaits_adoption();
        let goal = Goal {
            count: count.into(),
            demand: snapshot.demand(),
            selector: &volume.spec.selector,
            spread_label: volume.spec.replica_policy.spread_label.as_deref(),
            replace_after: self.state.repair_policy().replace_after,
            copies_data: true,
        };
        let retained = if is_stalled { self.retained(&goal) } else { Vec::new() };
        let is_redundant = is_stalled && self.is_fully_redundant(&goal, &retained);
        let follows = |copy: &Replica| source.at(&copy.placement).is_some();
        let counts = |holder: &Replica| follows(holder) && self.is_available(holder);
        let is_held = copies.suffices(Need::Serve, counts);
        let is_complete = copies.suffices(Need::Redundancy(goal.count), counts);
        let lacks = |replica: &&Replica| !replica.is_lost() && copies.at(&replica.placement).is_none();
        let needs_slot = source.replicas.iter().any(|replica| lacks(&replica));
        let evicted = self.copy_to_evict(|copy| !follows(copy)).filter(|_| needs_slot);
        let in_the_way = |copy: &Replica| {
            let takes_node = source.on(copy.node()).is_some_and(|replica| !(is_stalled && replica.is_lost()));
            (takes_node && is_held) || evicted == Some(copy.id)
        };
        let kept = self.kept_for_clones(|copy| !follows(copy) && !in_the_way(copy));
        let state = self.state;
        let is_interim = |copy: &Replica| state.is_interim(snapshot, copy) && !retained.contains(&copy.id);
        let awaited = self.remove_copies(is_interim, in_the_way, |copy| match follows(copy) {
            // The mirror reports who took the snapshot by the ids of the volume's replicas, so snapshot
            // replicas stay until the snapshot is committed.
            true => copy.is_lost() && snapshot.taken_at.is_some(),
            false if kept.contains(&copy.id) => false,
            false if retained.contains(&copy.id) => in_the_way(copy),
            false if is_redundant => true,
            false => !copy.role.is_member() || copy.is_lost() || is_complete || in_the_way(copy),
        });
        let lacking: Vec<&Placement> =
            source.replicas.iter().filter(lacks).map(|replica| &replica.placement).collect();
        if is_stalled && lacking.is_empty() && retained.len() < goal.count {
            return self.place(&goal, &retained, None);
        }
        let Some(Placement { node, pool }) = lacking.first() else { return self.report_misplaced(None) };
        let takes_copy = |at: &Placement| {
            state.may_add(self.id, at) && state.pools().has_slots(&at.node, 1, &self.batch.reserved)
        };
        if let Some(placement) = lacking.iter().find(|placement| takes_copy(placement)) {
            self.add((*placement).clone(), snapshot.demand());
        } else if awaited.is_some() {
            self.report_misplaced(awaited);
        } else if self.may_search() {
            self.search_failed();
            let remedy = self.blocked_node_advice().unwrap_or_default();
            let message = format!(
                "pool {pool} of node {node} has a replica of the volume, and cannot take a copy now{remedy}"
            );
            self.report_misplaced(Some(Problem::new(ProblemReason::NoPoolFits, message)));
        }
    }

    fn maintain_independently(&mut self, snapshot: &Snapshot) {
        let goal = Goal {
            count: self.replication.internal.copies.max(1).into(),
            demand: snapshot.demand(),
            selector: &Selector::default(),
            spread_label: None,
            replace_after: self.state.repair_policy().replace_after,
            copies_data: true,
        };
        let retained = self.retained(&goal);
        let is_redundant = self.is_fully_redundant(&goal, &retained);
        let mut kept = self.kept_for_clones(|copy| !retained.contains(&copy.id));
        // A snapshot that was copied along with a clone is replicated even if its volume is not. Its replica
        // in that volume's pool stays.
        let source = self.state.volumes().get(&snapshot.source);
        let beside_source = source.and_then(|source| self.replication.at(&source.placement));
        if source.is_some() {
            self.notes.timers.wake_in(RESTORE_POLL);
        }
        kept.extend(beside_source.filter(|copy| !copy.is_lost()).map(|copy| copy.id));
        let is_other = |copy: &Replica| !retained.contains(&copy.id) && !kept.contains(&copy.id);
        let needs_slot = retained.len() < goal.count;
        let evicted = self.copy_to_evict(|copy| is_other(copy) && !copy.is_online()).filter(|_| needs_slot);
        let in_the_way = |copy: &Replica| evicted == Some(copy.id);
        let awaited = self.remove_copies(is_other, in_the_way, |copy| {
            is_other(copy) && (is_redundant || copy.is_lost() || !copy.role.is_member() || in_the_way(copy))
        });
        match awaited {
            Some(_) => self.report_misplaced(awaited),
            None => self.place(&goal, &retained, None),
        }
    }

    /// Returns the replica that frees a slot of a full list: the newest that `may_go` selects, if possible
    /// one that no repair needs. There is none unless one of the others is an available holder.
    fn copy_to_evict(&self, may_go: impl Fn(&Replica) -> bool) -> Option<ReplicaId> {
        let copies = self.replication;
        if copies.replicas.len() < ReplicaId::PER_VOLUME_MAX
            || !copies.suffices(Need::Serve, |holder| !may_go(holder) && self.is_available(holder))
        {
            return None;
        }
        let candidates = copies.replicas.iter().rev().filter(|copy| may_go(copy));
        candidates
            .min_by_key(|copy| copy.role.is_member() && self.may_have_only_good_block(copy, &may_go))
            .map(|copy| copy.id)
    }

    /// Returns the replicas among `others` that a clone still needs.
    fn kept_for_clones(&mut self, others: impl Fn(&Replica) -> bool) -> Vec<ReplicaId> {
        let copies = self
            .replication
            .replicas
            .iter()
            .filter(|copy| others(copy) && self.state.serves_clone(self.id, copy));
        let kept: Vec<_> = copies.map(|copy| copy.id).collect();
        if !kept.is_empty() {
            self.notes.timers.wake_in(RESTORE_POLL);
        }
        kept
    }

    /// Removes surplus replicas, and polls for as long as one has to stay. Returns a problem if a holder
    /// stays for a repair although it is `in_the_way` of a new replica, which must then wait.
    ///
    /// A holder that stays only for the interim is no reason to let another go. It may be back from a long
    /// absence, with bad blocks that it has not found yet.
    pub(super) fn remove_copies(
        &mut self,
        is_interim: impl Fn(&Replica) -> bool,
        in_the_way: impl Fn(&Replica) -> bool,
        is_surplus: impl Fn(&Replica) -> bool,
    ) -> Option<Problem> {
        let is_needed = |copy: &&Replica| {
            copy.role.is_member()
                && self.may_have_only_good_block(copy, |it| is_interim(it) || is_surplus(it))
        };
        let surplus = self.replication.replicas.iter().filter(|copy| is_surplus(copy));
        let (needed, going): (Vec<_>, Vec<_>) = surplus.partition(is_needed);
        if !(needed.is_empty() && going.is_empty()) {
            self.notes.timers.wake_in(RESTORE_POLL);
            self.remove(|copy| going.iter().any(|it| it.id == copy.id));
        }
        let Placement { node, pool } = &needed.into_iter().find(|holder| in_the_way(holder))?.placement;
        let message = format!(
            "a new copy waits for the place of the one in pool {pool} of node {node}, which may have the only \
             good copy of a block. Keep that pool readable for the repair. If it is lost, abandon it or delete \
             the snapshot (docs/operate/corruption.md)"
        );
        Some(Problem::new(ProblemReason::AwaitingRepair, message))
    }
}
