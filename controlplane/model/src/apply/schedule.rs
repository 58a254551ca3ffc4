//! Decisions of the scheduler. Other commands may have been applied since a decision, so each step is checked
//! again.

use super::Context;
use crate::command::Receipt;
use crate::ids::VolumeId;
use crate::node::Problem;
use crate::old_levels;
use crate::placement::{Placement, tears};
use crate::replication::{Links, Replica, Replication, Stage};
use crate::scheduler::{Decision, Step};
use crate::space::CommittedSpace;
use crate::state::State;
use crate::sufficiency::Need;
use crate::volume::{Volume, VolumeObserved};
use basalt_desired::ReplicaRole;
use basalt_ids::ReplicaId;

impl State {
    pub(super) fn schedule(&mut self, context: &mut Context<'_>, decisions: &[Decision]) -> Receipt {
        for Decision { id, basis, steps } in decisions {
            if self.basis(*id) == Some(*basis) {
                steps.iter().for_each(|step| self.take_step(context, *id, step));
            }
        }
        Receipt::Done
    }

    fn take_step(&mut self, context: &mut Context<'_>, id: VolumeId, step: &Step) {
        match step {
            Step::Replicate(links) => {
                self.replicate_volume(context, id, *links);
                self.replicate_snapshot(context, id, *links);
            }
            Step::Raise { count } => self.raise_replicas(context, id, *count),
            Step::Rekey { key } => self.rekey(context, id, *key),
            Step::Commit => {
                let asked = self.volumes.get(&id).zip(self.replication(id));
                let asked = asked.and_then(|(volume, known)| known.asked_by(known.mirror(volume.epoch)?));
                if let Some(members) = asked.cloned() {
                    self.touch_replicas(context, id, |replication| replication.commit(&members));
                }
            }
            Step::Verify => self.verify(context, id),
            Step::Unlisted { node, key, trash_id } => self.adopt_unlisted(context, id, node, *key, *trash_id),
            Step::GiveUp => {
                if let Some(target) = self
                    .volumes
                    .get(&id)
                    .and_then(|volume| volume.replication.as_ref()?.awaits_only_lost(volume.epoch))
                {
                    let cause =
                        Problem::new("ReplicaLost", "the replicas that the takeover waited for were lost");
                    self.give_up_awaited(context, id, target, cause);
                }
            }
            Step::Target { replica, cause } => {
                if self
                    .replication(id)
                    .is_some_and(|known| known.members().any(|member| member.id == *replica))
                {
                    self.name_target(context, id, *replica, cause.clone());
                }
            }
            Step::Add { placement } => self.add_replica(context, id, placement),
            Step::AddOrigin { placement, key } => {
                let has_replica = self.replication(id).is_some_and(|known| known.at(placement).is_some());
                if let Some(origin) = self.origin_of(id).map(|origin| origin.id).filter(|_| has_replica) {
                    self.replicate_snapshot(context, origin, old_levels::links(self.level, *key));
                    self.add_replica(context, origin, placement);
                }
            }
            Step::Role { replica, role: ReplicaRole::Leaving } if self.covers_released(id, *replica) => {}
            Step::Role { replica, role } => self.touch_replicas(context, id, |replication| {
                let replica = replication.get_mut(*replica);
                if let Some(replica) = replica.filter(|replica| replica.role.is_member() == role.is_member())
                {
                    replica.role = *role;
                }
            }),
            Step::Remove { replica, trash_id } => self.remove_replica(context, id, *replica, *trash_id),
            Step::Copies { count } => self.annotate(context, id, |known| known.internal.copies = *count),
            Step::Misplaced(problem) => {
                self.annotate(context, id, |known| known.misplaced.clone_from(problem))
            }
            Step::CutLink(problem) => self.annotate(context, id, |known| known.cut_link.clone_from(problem)),
        }
    }

    /// Raises a volume's count, unless a user has stated one meanwhile.
    fn raise_replicas(&mut self, context: &mut Context<'_>, id: VolumeId, count: u8) {
        if self.volumes.get(&id).is_some_and(|volume| volume.awaits_nodes() && volume.spec.replicas < count) {
            self.touch_volume(context, id, |volume| {
                volume.spec.replicas = count;
                // The new generation voids pending decisions, which might remove a replica.
                volume.generation += u64::from(volume.replication.is_some());
            });
            self.mark_desired_changed(context, id);
        }
    }

    /// Removes a replica if that is safe. With a `trash_id`, its data goes to the trash.
    fn remove_replica(
        &mut self,
        context: &mut Context<'_>,
        id: VolumeId,
        replica: ReplicaId,
        trash_id: Option<VolumeId>,
    ) {
        let going = self
            .replication(id)
            .and_then(|known| known.get(replica))
            .filter(|_| self.may_remove(id, replica));
        let Some((placement, size)) = going.map(|going| (going.placement.clone(), going.size())) else {
            return;
        };
        self.remove_replicas(context, id, |other| other.id == replica);
        if let Some(trash_id) = trash_id {
            self.save_dropped(context, id, placement, size, trash_id);
        }
    }

    /// Changes a field that is not part of any desired state.
    pub(super) fn annotate(
        &mut self,
        context: &mut Context<'_>,
        id: VolumeId,
        change: impl FnOnce(&mut Replication),
    ) {
        self.touch(context, id, |dataset| dataset.replicas.edit_mirror(change));
    }

    /// Returns true if a volume needs more replicas, or must move.
    pub(crate) fn needs_mirror(&self, volume: &Volume) -> bool {
        volume.spec.replicas > 1
            || self.is_drained(&volume.placement)
            || self.running_move(volume.id).is_some()
            || self.followed_node(volume).is_some_and(|node| *node != volume.placement.node)
    }

    /// Returns true if replicas must leave this pool.
    pub(crate) fn is_drained(&self, placement: &Placement) -> bool {
        self.nodes.get(&placement.node).is_some_and(|node| node.is_drained(&placement.pool))
            || self.is_evicted(&placement.node)
    }

    /// Block size in bytes of a pool, if its node has reported one.
    pub(crate) fn block_size(&self, placement: &Placement) -> Option<u32> {
        self.nodes.get(&placement.node)?.pool(&placement.pool)?.block_size
    }

    /// Returns true if an unreplicated volume needs a mirror, and neither grows nor waits for a snapshot. On
    /// a read-only pool the mirror could not start, and hosts would lose read access.
    pub(crate) fn may_replicate(&self, volume: &Volume) -> bool {
        let steady = |seen: &VolumeObserved| seen.health.is_sound() && seen.size == volume.size;
        self.needs_mirror(volume)
            && volume.replication.is_none()
            && self.usable(&volume.placement).is_ok()
            && !volume.is_going()
            && volume.observed.as_ref().is_some_and(steady)
            && self.snapshots_to_take(volume).next().is_none()
    }

    fn replicate_volume(&mut self, context: &mut Context<'_>, id: VolumeId, links: Links) {
        let Some(volume) = self.volumes.get(&id).filter(|volume| self.may_replicate(volume)) else { return };
        let mut replication = Replication::new(links, Stage::Running, volume.size, None);
        let first = adopt_as_first_replica(&mut replication, &volume.placement, volume.observed.clone());
        let recovered = context.is_recovered_since(volume.created);
        self.touch_volume(context, id, |volume| {
            volume.replication = Some(replication);
            // A control plane that is recovered from an older state must not serve this replica alone: the
            // node refuses the older generation, and any desired state without the replica's id.
            volume.generation += 1;
        });
        self.name_target(context, id, first, Some(Problem::new("Replicated", "the volume got a mirror")));
        if recovered {
            self.mark_unverified(context, id);
        }
    }

    fn replicate_snapshot(&mut self, context: &mut Context<'_>, id: VolumeId, links: Links) {
        let Some(snapshot) = self.snapshots.get(&id).filter(|snapshot| snapshot.replication.is_none()) else {
            return;
        };
        let of_source = self.replication(snapshot.source).and_then(|source| source.block_size);
        let Some(block_size) =
            of_source.or(snapshot.imported_block_size()).or_else(|| self.block_size(&snapshot.placement))
        else {
            return;
        };
        let mut replication = Replication::new(links, Stage::Running, snapshot.size, Some(block_size));
        replication.link_key_expired =
            self.replication(snapshot.source).is_some_and(|of| of.link_key_expired);
        adopt_as_first_replica(&mut replication, &snapshot.placement, snapshot.observed.clone());
        let recovered = context.is_recovered_since(snapshot.created);
        self.touch_snapshot(context, id, |snapshot| snapshot.replication = Some(replication));
        self.mark_desired_changed(context, id);
        if recovered {
            self.mark_unverified(context, id);
        }
    }

    /// Returns true if a pool can get a new replica of a volume or snapshot.
    pub(crate) fn may_add(&self, id: VolumeId, placement: &Placement) -> bool {
        let has_room = |demand| self.room_for(placement, demand, CommittedSpace::default()).is_ok();
        let room = match (self.volumes.get(&id), self.snapshots.get(&id)) {
            (Some(volume), _) => {
                has_room(volume.demand()) && self.check_consent(&volume.spec, placement).is_ok()
            }
            // Every member needs the desired state of a snapshot before it can be taken.
            (None, Some(snapshot)) if snapshot.taken_at.is_none() => self.room(placement).is_some(),
            (None, snapshot) => snapshot.is_some_and(|snapshot| has_room(snapshot.demand())),
        };
        let fits = |known: &Replication| {
            known.replicas.len() < ReplicaId::PER_VOLUME_MAX
                && !tears(self.block_size(placement), known.block_size)
        };
        room && self.replication(id).is_some_and(fits) && !self.has_copy(&placement.node, id)
    }

    pub(super) fn add_replica(&mut self, context: &mut Context<'_>, id: VolumeId, placement: &Placement) {
        if !self.may_add(id, placement) {
            return;
        }
        let blank = self.volumes.get(&id).is_some_and(|volume| volume.restored_from.is_none());
        let taken = self.snapshots.get(&id).is_some_and(|snapshot| snapshot.taken_at.is_some());
        self.touch_replicas(context, id, |replication| {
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
        for snapshot in self.snapshots_of(id).map(|snapshot| snapshot.id).collect::<Vec<_>>() {
            self.add_replica(context, snapshot, placement);
        }
    }

    /// Returns true if a replica is the last in-sync one beside those on nodes that count as down.
    fn covers_released(&self, id: VolumeId, replica: ReplicaId) -> bool {
        let Some(set) = self.replication(id) else { return false };
        let stays = |member: &Replica| !self.counts_as_down(member.node());
        set.members().any(|member| !stays(member))
            && set.suffices(Need::Keep, stays)
            && !set.suffices(Need::Keep, |other| other.id != replica && stays(other))
    }

    /// Returns true if a replica can be removed safely. Only a target drops its members, and a restore needs
    /// its snapshot.
    pub(crate) fn may_remove(&self, id: VolumeId, replica: ReplicaId) -> bool {
        let Some(replication) = self.replication(id) else { return false };
        let Some(replica) = replication.get(replica) else { return false };
        if !replica.role.is_member() {
            return replication.target != Some(replica.id) && replication.replicas.len() > 1;
        }
        replication.target.is_none()
            && !self.covers_released(id, replica.id)
            && replication.suffices(Need::Keep, |other| other.id != replica.id)
            && (replica.is_lost() || self.restoring(id, replica.node()).is_none())
    }
}

/// Makes the existing data the first in-sync replica.
fn adopt_as_first_replica(
    replication: &mut Replication,
    placement: &Placement,
    observed: Option<VolumeObserved>,
) -> ReplicaId {
    let replica = replication.add(placement.clone(), ReplicaRole::InSync);
    (replica.internal.provisioned, replica.internal.observed) = (true, observed);
    replica.id
}
