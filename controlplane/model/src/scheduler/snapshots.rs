//! Copies of a snapshot. They follow the replicas of its volume, and are kept like replicas once that is gone.

use super::repair::Goal;
use super::{Review, Step};
use crate::node::Problem;
use crate::placement::{Placement, Selector};
use crate::replication::{Replica, Replication};
use crate::snapshot::Snapshot;
use basalt_desired::ReplicaRole;
use std::time::Duration;

/// Interval of reviews while a restore keeps a copy from going.
const RESTORE_POLL: Duration = Duration::from_secs(5);

impl Review<'_> {
    pub(super) fn snapshot(&mut self, snapshot: &Snapshot) {
        let (state, copies) = (self.state, self.replication);
        let has_source = copies.online_members().next().is_some();
        for copy in copies.replicas.iter().filter(|copy| !copy.role.is_member()) {
            // Each node queues its copies itself.
            let possible = has_source && self.has_room(copy, snapshot.demand());
            self.assign(copy, if possible { ReplicaRole::Rebuilding } else { ReplicaRole::OutOfSync });
        }
        if !has_source && snapshot.taken_at.is_some() {
            return;
        }
        match state.volumes.get(&snapshot.source).zip(state.replication(snapshot.source)) {
            Some((volume, source)) => self.follow(snapshot, source, volume.spec.replicas),
            None => self.keep_alone(snapshot),
        }
    }

    fn follow(&mut self, snapshot: &Snapshot, source: &Replication, count: u8) {
        let copies = self.replication;
        if copies.internal.copies != count {
            self.steps.push(Step::Copies { count });
        }
        let follows = |copy: &Replica| source.at(&copy.placement).is_some();
        let holders = copies.members().filter(|holder| follows(holder) && self.is_present(holder)).count();
        self.remove_copies(|copy| match follows(copy) {
            // The report of the mirror names its takers by the volume's replicas, so their copies stay until the commit.
            true => copy.is_lost() && snapshot.taken_at.is_some(),
            false => {
                let in_the_way = source.on(copy.node()).is_some() && holders > 0;
                !copy.role.is_member() || copy.is_lost() || holders >= count.into() || in_the_way
            }
        });
        let lacks = |replica: &&Replica| !replica.is_lost() && copies.at(&replica.placement).is_none();
        let lacking: Vec<&Placement> =
            source.replicas.iter().filter(lacks).map(|replica| &replica.placement).collect();
        let Some(Placement { node, pool }) = lacking.first() else { return self.explain(None) };
        if let Some(placement) = lacking.iter().find(|placement| self.state.may_add(self.id, placement)) {
            self.add((*placement).clone(), snapshot.demand());
        } else if self.may_search() {
            self.search_failed();
            let message =
                format!("pool {pool} of node {node} has a replica of the volume, and cannot take a copy now");
            self.explain(Some(Problem::new("NoPoolFits", message)));
        }
    }

    fn keep_alone(&mut self, snapshot: &Snapshot) {
        let goal = Goal {
            count: self.replication.internal.copies.max(1).into(),
            demand: snapshot.demand(),
            selector: &Selector::default(),
            spread_label: None,
            replace_after: self.state.repair.replace_after,
            copies_data: true,
        };
        let keepers = self.keepers(&goal);
        let whole = self.is_whole(&goal, &keepers);
        self.remove_copies(|copy| {
            !keepers.contains(&copy.id) && (whole || copy.is_lost() || !copy.role.is_member())
        });
        self.place(&goal, &keepers, None);
    }

    fn remove_copies(&mut self, goes: impl Fn(&Replica) -> bool) {
        if self.replication.replicas.iter().any(&goes) {
            self.notes.timers.wake_in(RESTORE_POLL);
        }
        self.remove(goes);
    }
}
