//! Replacement of a disk: its pool is emptied, and then created anew (docs/internals/balance.md).
//!
//! Nothing is given up by force. The pool is drained like any other, and an in-sync replica leaves only
//! through its mirror. The one difference is that a replica may go before its successor exists, because the
//! new pool may be the only place for that. The pool is renewed when no volume or snapshot has a replica in
//! it, and its trash has copies elsewhere.

use super::Review;
use super::survey::Action;
use crate::data::{DatasetRef, Need, Replica, Snapshot, Volume};
use crate::nodes::{Node, Placement, ProblemReason, ReplacementStage};
use crate::state::State;
use crate::trash::Trashed;
use basalt_desired::ReplicaRole;

/// Most volumes and snapshots that a blocked replacement names.
const NAMES_MAX: usize = 5;

impl State {
    /// Returns the next stage of each replacement that has one.
    pub(super) fn survey_replacements(&self) -> Vec<Action> {
        let mut actions = Vec::new();
        for node in self.nodes().values().filter(|node| node.liveness.is_live()) {
            for (pool, replacement) in &node.replacements {
                let pool = Placement { node: node.name.clone(), pool: pool.clone() };
                let stage = self.next_stage(node, &pool, &replacement.stage);
                if stage.as_ref() != Some(&replacement.stage) {
                    actions.push(Action::Replacement { pool, seen: node.modified, stage });
                }
            }
        }
        actions
    }

    fn next_stage(&self, node: &Node, at: &Placement, stage: &ReplacementStage) -> Option<ReplacementStage> {
        if *stage == ReplacementStage::Creating {
            let has_ended = node.pool_ids.contains_key(&at.pool) || node.withdraws_renewal(&at.pool);
            return (!has_ended).then_some(ReplacementStage::Creating);
        }
        if node.runs_as_named(&at.pool) {
            return None;
        }
        if !node.has_blank_replacement(&at.pool) || node.would_wipe_unseen(&at.pool) {
            return Some(ReplacementStage::Named);
        }
        if !self.holds_data(at) {
            return Some(ReplacementStage::Creating);
        }
        let is_sole = |it: &DatasetRef<'_>| {
            !it.replicas.suffices(Need::Serve, |other| other != at && self.nodes.stays(other))
        };
        let sole = self.data.datasets_in(at).filter(is_sole).chain(self.unlisted_in(at));
        let mut names: Vec<_> = sole
            .map(DatasetRef::title)
            .chain(self.sole_trash_in(at).map(|name| format!("{name} in the trash")))
            .collect();
        names.sort();
        names.dedup();
        if names.len() > NAMES_MAX {
            let more = names.split_off(NAMES_MAX).len();
            names.push(format!("and {more} more"));
        }
        Some(if names.is_empty() {
            ReplacementStage::Clearing
        } else {
            ReplacementStage::SoleCopies(names.join(", "))
        })
    }

    /// Returns true if a pool has a replica of a volume or snapshot that is not deleted, or the only copy of
    /// a trash entry.
    pub(crate) fn holds_data(&self, pool: &Placement) -> bool {
        self.data.datasets_in(pool).chain(self.unlisted_in(pool)).next().is_some()
            || self.sole_trash_in(pool).next().is_some()
    }

    /// Returns the volumes with a replica in a pool that only its node knows. It may be their newest one.
    fn unlisted_in(&self, pool: &Placement) -> impl Iterator<Item = DatasetRef<'_>> {
        let found = self.nodes.get(&pool.node).into_iter().flat_map(|node| &node.observed.unlisted);
        found
            .filter(|(_, replica)| replica.pool == pool.pool.as_str())
            .filter_map(|(id, _)| self.volumes().get(id).map(Volume::dataset))
    }

    /// Returns the names of the trash entries that only a pool holds, and of the replicas that are on their
    /// way to its trash. A pool that was declared lost has none.
    fn sole_trash_in(&self, pool: &Placement) -> impl Iterator<Item = &str> {
        let is_elsewhere =
            move |at: &Placement| at != pool && self.nodes.stays(at) && self.nodes.is_in_service(at);
        let is_sole = move |entry: &&Trashed| {
            entry.purge.is_none()
                && entry.placement_on(&pool.node) == pool
                && !entry.replicas().suffices(Need::Keep, is_elsewhere)
        };
        let saved = self.dropped.saved_on(&pool.node).filter(move |one| one.placement == *pool);
        let is_lost = self.nodes.get(&pool.node).is_none_or(|node| node.is_lost(&pool.pool));
        let entries = self.trash.on(&pool.node).filter(is_sole).map(Trashed::name);
        entries.chain(saved.map(|one| one.name.as_str())).filter(move |_| !is_lost)
    }
}

impl Review<'_> {
    /// Returns true if one of `count` replicas is to go for the replacement of its disk, without waiting for
    /// a successor. One that still works waits for as long as a successor can be placed.
    pub(super) fn makes_way(&self, replica: &Replica, count: usize) -> bool {
        let works = replica.role == ReplicaRole::InSync && replica.is_online();
        let misplaced = self.replication.misplaced.as_ref();
        let is_stuck = misplaced.is_some_and(|problem| problem.reason == ProblemReason::NoPoolFits);
        (!works || is_stuck) && self.is_dispensable(replica, count)
    }

    /// Returns true if a replica's pool is being cleared, and the other replicas suffice. One that still
    /// works is given up only while all the others that are wanted are sound, and at least one.
    fn is_dispensable(&self, replica: &Replica, count: usize) -> bool {
        let state = self.state;
        if !state.nodes.is_clearing(&replica.placement) {
            return false;
        }
        let is_sound = |other: &Replica| {
            other.role == ReplicaRole::InSync
                && other.failure.is_none()
                && state.nodes.is_in_service(&other.placement)
                && !state.counts_as_down(other.node())
                && !state.nodes.distrusts(&other.placement)
        };
        let own = &replica.placement;
        let is_other = |other: &Replica| other.placement != *own && self.is_available(other);
        if !(replica.role.is_member() && replica.is_online()) {
            return self
                .replication
                .suffices(Need::Serve, |it| is_other(it) && state.nodes.stays(&it.placement));
        }
        // Of two pools that are being cleared, the first counts on the second. Else each would wait for ever.
        let remains = |at: &Placement| state.nodes.stays(at) || at > own;
        self.replication
            .suffices(Need::Spare(count), |it| is_other(it) && remains(&it.placement) && is_sound(it))
    }

    /// Removes the copies of a snapshot that make way for the replacement of their disk. A copy beside a
    /// replica of its volume goes after that replica. Returns true if one is removed.
    pub(super) fn clear_snapshot(&mut self, snapshot: &Snapshot) -> bool {
        let (state, copies) = (self.state, self.replication);
        let (source, count) = (state.data.replication(snapshot.source), copies.internal.copies.into());
        let goes = |copy: &&Replica| match source.map(|source| source.at(&copy.placement)) {
            Some(Some(_)) => false,
            // No further copy is on its way once all are complete.
            Some(None) if snapshot.incomplete_copies().next().is_none() => self.is_dispensable(copy, count),
            _ => self.makes_way(copy, count),
        };
        let going = copies.replicas.iter().find(goes).map(|copy| copy.id);
        self.remove_copies(|copy| state.is_interim(snapshot, copy), |_| false, |copy| Some(copy.id) == going);
        !self.steps.is_empty()
    }
}
