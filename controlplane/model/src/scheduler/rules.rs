//! Rules for the steps of the scheduler. `apply` checks each step against them again.

use crate::data::merge::GENERATION_JUMP;
use crate::data::{Need, Replica, ReplicaState, Replication, Snapshot, Stage, Volume, VolumeObserved};
use crate::ids::{NodeName, PoolName, VolumeId};
use crate::nodes::{CommittedSpace, Placement};
use crate::placement::tears;
use crate::state::State;
use crate::trash::Dropped;
use basalt_desired::{ReplicaRole, UnlistedReplica};
use basalt_ids::ReplicaId;

impl State {
    /// Returns true if a volume needs more replicas, or must move.
    pub(crate) fn needs_mirror(&self, volume: &Volume) -> bool {
        volume.spec.replicas > 1
            || (self.nodes.is_drained(&volume.placement) && !self.is_pinned(volume.id, &volume.placement))
            || self.policies.running_move(volume.id).is_some()
            || self.followed_node(volume).is_some_and(|node| *node != volume.placement.node)
    }

    /// Returns true if an unreplicated volume needs a mirror, and neither grows nor waits for a snapshot. On
    /// a read-only pool the mirror could not start, and hosts would lose read access.
    pub(crate) fn may_replicate(&self, volume: &Volume) -> bool {
        let steady = |seen: &VolumeObserved| seen.health.is_sound() && seen.size == volume.size;
        (self.needs_mirror(volume) || self.may_separate(volume))
            && !volume.is_mirrored()
            && self.usable(&volume.placement).is_ok()
            && !volume.is_going()
            && volume.observed.as_ref().is_some_and(steady)
            && self.data.snapshots_to_take(volume).next().is_none()
    }

    /// Returns true if a pool can get a new replica of a volume or snapshot.
    pub(crate) fn may_add(&self, id: VolumeId, placement: &Placement) -> bool {
        let has_room = |demand| self.room_for(placement, demand, CommittedSpace::default()).is_ok();
        let room = match (self.volumes().get(&id), self.snapshots().get(&id)) {
            (Some(volume), _) => {
                has_room(volume.demand()) && self.check_consent(&volume.spec, placement).is_ok()
            }
            // Every member needs the desired state of a snapshot before it can be taken.
            (None, Some(snapshot)) if snapshot.taken_at.is_none() => self.room(placement).is_some(),
            (None, snapshot) => snapshot.is_some_and(|snapshot| has_room(snapshot.demand())),
        };
        let fits = |known: &Replication| {
            known.replicas.len() < ReplicaId::PER_VOLUME_MAX
                && !tears(self.nodes.block_size(placement), known.block_size)
        };
        room && self.data.replication(id).is_some_and(fits) && !self.has_copy(&placement.node, id)
    }

    /// Returns true if a replica can be removed safely. Only a target drops its members, and a restore needs
    /// its snapshot.
    pub(crate) fn may_remove(&self, id: VolumeId, replica: ReplicaId) -> bool {
        let Some(replication) = self.data.replication(id) else { return false };
        let Some(replica) = replication.get(replica) else { return false };
        if !replica.role.is_member() {
            return replication.target != Some(replica.id) && replication.replicas.len() > 1;
        }
        replication.target.is_none()
            && !self.covers_released(id, replica.id)
            && replication.suffices(Need::Keep, |other| other.id != replica.id)
            && (replica.is_lost() || self.data.restoring(id, replica.node()).is_none())
    }

    /// Returns true if a replica is the last in-sync one beside those on nodes that count as down.
    pub(crate) fn covers_released(&self, id: VolumeId, replica: ReplicaId) -> bool {
        let Some(set) = self.data.replication(id) else { return false };
        let stays = |member: &Replica| !self.counts_as_down(member.node());
        set.members().any(|member| !stays(member))
            && set.suffices(Need::Keep, stays)
            && !set.suffices(Need::Keep, |other| other.id != replica && stays(other))
    }

    /// Returns a replica that a node has reported and the state does not list, if it can be handled now.
    pub(crate) fn unlisted(&self, id: VolumeId, node: &NodeName) -> Option<(Placement, &UnlistedReplica)> {
        let volume = self.volumes().get(&id).filter(|volume| !volume.is_going())?;
        let found = self.nodes.get(node)?.observed.unlisted.get(&id)?;
        let placement = Placement { node: node.clone(), pool: PoolName::new(&found.pool).ok()? };
        // A tombstone from after the last recovery deletes any replica that the node has.
        let saves = |dropped: &Dropped| {
            dropped.saved_as.is_some() && dropped.tombstone.generation + GENERATION_JUMP > volume.generation
        };
        let dropped = self.dropped.get(node, id);
        if dropped.is_some_and(|dropped| saves(dropped) || dropped.replica >= Some(found.id)) {
            return None;
        }
        let Some(replication) = &volume.replication else { return Some((placement, found)) };
        let is_due = match (replication.internal.stage, replication.on(node)) {
            _ if replication.get(found.id).is_some() => false,
            (Stage::Verifying, Some(listed)) => listed.id < found.id,
            (Stage::Verifying, None) => {
                replication.replicas.len() < ReplicaId::PER_VOLUME_MAX
                    || replication.replicas.iter().any(Replica::is_lost)
            }
            (_, Some(listed)) => listed.placement == placement && self.may_remove(id, listed.id),
            (_, None) => true,
        };
        is_due.then_some((placement, found))
    }

    /// Returns true if the replica in this pool never moves by itself, not even from a failing disk.
    pub(crate) fn is_pinned(&self, id: VolumeId, at: &Placement) -> bool {
        let both = self.volumes().get(&id).zip(self.nodes.get(&at.node));
        both.is_some_and(|(volume, node)| volume.is_pinned_in(node, &at.pool))
            && !self.nodes.is_evicted(&at.node)
    }

    /// Returns the storage node that a volume follows: its pinned node, or the only one that has it attached.
    pub(crate) fn followed_node<'a>(&self, volume: &'a Volume) -> Option<&'a NodeName> {
        if let Some(pinned) = &volume.spec.replica_policy.pinned_node {
            return self.nodes().contains_key(pinned).then_some(pinned);
        }
        let mut wanted = volume.attachments.attaching.iter().chain(&volume.attachments.attached);
        let follows = volume.spec.replica_policy.follow_pod && volume.spec.selector.node.is_none();
        let node = &wanted.next().filter(|_| follows)?.node;
        (wanted.next().is_none() && self.nodes().contains_key(node)).then_some(node)
    }

    /// Returns the higher count that a volume is due. After a recovery, its replicas are verified first.
    pub(crate) fn raised_replicas(&self, volume: &Volume) -> Option<u8> {
        let is_verifying = volume.replicas().stage() == Stage::Verifying;
        let count = (volume.awaits_nodes() && !is_verifying)
            .then(|| self.pools().default_replicas(&volume.spec.selector))?;
        (count > volume.spec.replicas).then_some(count)
    }

    /// Returns true if a replica of a snapshot is useful beside a clone: as a holder, or to a replica of the
    /// clone that has yet to be built.
    pub(crate) fn serves_clone(&self, origin: VolumeId, copy: &Replica) -> bool {
        let is_served = |clone: &Volume| match copy.role.is_member() {
            true => clone.placements().any(|at| *at == copy.placement),
            false => clone.replicas().at(&copy.placement).is_some_and(|replica| !replica.in_sync),
        };
        !copy.is_lost() && self.clones_of(origin).any(is_served)
    }

    /// Returns true if the rebuild of a clone's new replica should wait until the origin has arrived in its
    /// pool. Started earlier, the rebuild would copy all data.
    pub(crate) fn awaits_origin(&self, clone: VolumeId, replica: &Replica) -> bool {
        let copy = self.origin_of(clone).and_then(|origin| origin.replicas().at(&replica.placement));
        replica.in_sync_until.is_none()
            && copy.is_some_and(|copy| {
                copy.role == ReplicaRole::Rebuilding && copy.state == ReplicaState::Creating
            })
    }

    /// Returns true if a snapshot follows its volume, and a copy is beside no replica of that or of a clone.
    pub(crate) fn is_interim(&self, snapshot: &Snapshot, copy: &Replica) -> bool {
        self.data.replication(snapshot.source).is_some_and(|source| source.at(&copy.placement).is_none())
            && !self.serves_clone(snapshot.id, copy)
    }
}
