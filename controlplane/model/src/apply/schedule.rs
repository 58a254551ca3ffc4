//! Decisions of the scheduler. Other commands may have been applied since a decision, so each step is checked
//! again.

use super::Applier;
use crate::command::Receipt;
use crate::data::{Kind, Links, Replication, Stage};
use crate::ids::VolumeId;
use crate::nodes::{Placement, Problem, ProblemReason};
use crate::old_levels;
use crate::scheduler::{Basis, Decision, Step};
use basalt_desired::ReplicaRole;
use basalt_ids::ReplicaId;

impl Applier<'_> {
    pub(super) fn schedule(&mut self, decisions: &[Decision]) -> Receipt {
        for Decision { id, basis, steps } in decisions {
            if Basis::of(self.state, *id) == Some(*basis) {
                steps.iter().for_each(|step| self.take_step(*id, step));
            }
        }
        Receipt::Done
    }

    fn take_step(&mut self, id: VolumeId, step: &Step) {
        match step {
            Step::Replicate(links) => self.start_mirror(id, *links),
            Step::Raise { count } => self.raise_replicas(id, *count),
            Step::Rekey { key } => self.rekey(id, *key),
            Step::Commit => {
                let asked = self.state.volumes().get(&id).zip(self.state.data.replication(id));
                let asked = asked.and_then(|(volume, known)| known.asked_by(known.mirror(volume.epoch)?));
                if let Some(members) = asked.cloned() {
                    self.touch_replicas(id, |replication| replication.commit(&members));
                }
            }
            Step::Verify => self.verify(id),
            Step::Unlisted { node, key, trash_id } => self.adopt_unlisted(id, node, *key, *trash_id),
            Step::GiveUp => {
                if let Some(target) = self
                    .state
                    .volumes()
                    .get(&id)
                    .and_then(|volume| volume.replication.as_ref()?.awaits_only_lost(volume.epoch))
                {
                    let cause = Problem::new(
                        ProblemReason::ReplicaLost,
                        "the replicas that the takeover waited for were lost",
                    );
                    self.give_up_awaited(id, target, cause);
                }
            }
            Step::Target { replica, cause } => {
                if self
                    .state
                    .data
                    .replication(id)
                    .is_some_and(|known| known.members().any(|member| member.id == *replica))
                {
                    self.name_target(id, *replica, cause.clone());
                }
            }
            Step::Add { placement } => self.add_replica(id, placement),
            Step::AddOrigin { placement, key } => {
                let has_replica =
                    self.state.data.replication(id).is_some_and(|known| known.at(placement).is_some());
                if let Some(origin) = self.state.origin_of(id).map(|origin| origin.id).filter(|_| has_replica)
                {
                    self.start_mirror(origin, old_levels::links(self.state.level, *key));
                    self.add_replica(origin, placement);
                }
            }
            Step::Role { replica, role: ReplicaRole::Leaving }
                if self.state.covers_released(id, *replica) => {}
            Step::Role { replica, role } => self.touch_replicas(id, |replication| {
                let replica = replication.get_mut(*replica);
                if let Some(replica) = replica.filter(|replica| replica.role.is_member() == role.is_member())
                {
                    replica.role = *role;
                }
            }),
            Step::Remove { replica, trash_id } => self.remove_replica(id, *replica, *trash_id),
            Step::Copies { count } => self.annotate(id, |known| known.internal.copies = *count),
            Step::Misplaced(problem) => self.annotate(id, |known| known.misplaced.clone_from(problem)),
            Step::CutLink(problem) => self.annotate(id, |known| known.cut_link.clone_from(problem)),
            Step::HasReplacement(has) => self.touch_replicas(id, |set| set.internal.has_replacement = *has),
            Step::NodeProblem(problem) => self.touch_volume(id, |it| it.node_problem.clone_from(problem)),
        }
    }

    /// Raises a volume's count, unless a user has stated one meanwhile.
    fn raise_replicas(&mut self, id: VolumeId, count: u8) {
        if self
            .state
            .volumes()
            .get(&id)
            .is_some_and(|volume| volume.awaits_nodes() && volume.spec.replicas < count)
        {
            self.touch_volume(id, |volume| {
                volume.spec.replicas = count;
                // The new generation voids pending decisions, which might remove a replica.
                volume.generation += u64::from(volume.is_mirrored());
            });
            self.mark_desired_changed(id);
        }
    }

    /// Removes a replica if that is safe. With a `trash_id`, its data goes to the trash.
    fn remove_replica(&mut self, id: VolumeId, replica: ReplicaId, trash_id: Option<VolumeId>) {
        let going = self
            .state
            .data
            .replication(id)
            .and_then(|known| known.get(replica))
            .filter(|_| self.state.may_remove(id, replica));
        let Some((placement, size)) = going.map(|going| (going.placement.clone(), going.size())) else {
            return;
        };
        self.remove_replicas(id, |other| other.id == replica);
        if let Some(trash_id) = trash_id {
            self.save_dropped(id, placement, size, trash_id);
        }
    }

    /// Changes a field that is not part of any desired state.
    pub(super) fn annotate(&mut self, id: VolumeId, change: impl FnOnce(&mut Replication)) {
        self.touch(id, |dataset| dataset.replicas.edit_mirror(change));
    }

    /// Gives a volume or snapshot its mirror, with the existing data as the first in-sync replica.
    fn start_mirror(&mut self, id: VolumeId, links: Links) {
        let Some(dataset) = self.state.data.dataset(id).filter(|it| !it.replicas.is_mirrored()) else {
            return;
        };
        let (mut set, only) =
            (Replication::new(links, Stage::Running, dataset.size, None), dataset.replicas.main());
        let first = set.add(only.placement.clone(), ReplicaRole::InSync);
        (first.internal.provisioned, first.internal.observed) =
            (true, only.observed.cloned().map(Into::into));
        let (first, recovered) = (first.id, self.is_recovered_since(dataset.created));
        match dataset.kind {
            Kind::Volume(volume) if !self.state.may_replicate(volume) => return,
            Kind::Volume(_) => {
                self.touch_volume(id, |volume| {
                    volume.replication = Some(set);
                    // A control plane that is recovered from an older state must not serve this replica
                    // alone: the node refuses the older generation, and any desired state without the
                    // replica's id.
                    volume.generation += 1;
                });
                self.name_target(
                    id,
                    first,
                    Some(Problem::new(ProblemReason::Replicated, "the volume got a mirror")),
                );
            }
            Kind::Snapshot(snapshot) => {
                let source = self.state.data.replication(snapshot.source);
                set.link_key_expired = source.is_some_and(|source| source.link_key_expired);
                set.block_size = source
                    .and_then(|source| source.block_size)
                    .or(snapshot.imported_block_size())
                    .or_else(|| self.state.nodes.block_size(&snapshot.placement));
                if set.block_size.is_none() {
                    return;
                }
                self.touch_snapshot(id, |snapshot| snapshot.replication = Some(set));
                self.mark_desired_changed(id);
            }
        }
        if recovered {
            self.mark_unverified(id);
        }
    }

    pub(super) fn add_replica(&mut self, id: VolumeId, placement: &Placement) {
        if !self.state.may_add(id, placement) {
            return;
        }
        let blank = self.state.volumes().get(&id).is_some_and(|volume| volume.restored_from.is_none());
        let taken = self.state.snapshots().get(&id).is_some_and(|snapshot| snapshot.taken_at.is_some());
        self.touch_replicas(id, |replication| {
            let role = match replication.internal.stage {
                // Blank replicas are identical until there is a target.
                Stage::Forming if blank => ReplicaRole::InSync,
                _ if taken => ReplicaRole::Rebuilding,
                _ => ReplicaRole::OutOfSync,
            };
            replication.set_version.0 += u64::from(role.is_member());
            replication.add(placement.clone(), role);
        });
        // The node gets the snapshots with the same desired state, so that the replica can begin as a clone
        // of the newest.
        for snapshot in self.state.data.snapshots_of(id).map(|snapshot| snapshot.id).collect::<Vec<_>>() {
            self.add_replica(snapshot, placement);
        }
    }
}
