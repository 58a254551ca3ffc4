//! Verification of in-sync sets after a recovery of the control plane. Each replicated volume loses its
//! target, and stays in `Stage::Verifying` until the newest set is certain or a person chooses a replica.

use super::Applier;
use crate::data::merge::GENERATION_JUMP;
use crate::data::{DatasetRef, LinkKey, Replica, ReplicaInternal, Replication, Stage};
use crate::ids::{Bytes, NodeName, VolumeId};
use crate::nodes::Placement;
use crate::old_levels::{self, OldRule};
use basalt_clock::{mark, planted};
use basalt_desired::{HostAccess, ReplicaRole, UnlistedReplica};
use basalt_ids::ReplicaId;

/// Replica ids that a recovery skips, as the lost members may have issued some.
const ID_JUMP: u32 = 1 << 10;

impl Applier<'_> {
    /// Marks the in-sync set of a volume or snapshot as unverified after a recovery of the control plane.
    pub(super) fn mark_unverified(&mut self, id: VolumeId) {
        if self.state.data.replication(id).is_none() {
            // An only copy has no set, but its node may have seen later generations too.
            let is_going = self.state.data.dataset(id).is_some_and(DatasetRef::is_going);
            if !OldRule::NoNewerDisks.holds_at(self.state.level)
                && !is_going
                && !planted!("mixed-generation-stays-old")
            {
                self.raise_generation(id, GENERATION_JUMP);
            }
            return;
        }
        let stage = if self.state.volumes().contains_key(&id) { Stage::Verifying } else { Stage::Running };
        let is_noted = stage == Stage::Verifying && !OldRule::NoMemberRecords.holds_at(self.state.level);
        self.touch_replicas(id, |replication| {
            if is_noted && replication.internal.stage != Stage::Verifying {
                replication.internal.last_known_id = Some(replication.internal.last_id);
            }
            replication.retarget(None);
            replication.internal.stage = stage;
            replication.internal.last_id += ID_JUMP;
        });
        self.raise_generation(id, GENERATION_JUMP);
    }

    /// Adopts a replica that only its node knows. While the set is unverified, its record counts as evidence;
    /// afterwards it is stale, and goes to the trash.
    pub(super) fn adopt_unlisted(&mut self, id: VolumeId, node: &NodeName, key: LinkKey, trash_id: VolumeId) {
        let Some((placement, found)) = self.state.unlisted(id, node).map(|(at, found)| (at, found.clone()))
        else {
            return;
        };
        if self.state.data.replication(id).is_none() {
            self.replicate_unverified(id, key, found.block_size);
        }
        let Some(replication) = self.state.data.replication(id) else { return };
        if replication.internal.stage != Stage::Verifying {
            mark!("failover-unlisted-replica-trashed");
            self.remove_replicas(id, |listed| listed.node() == node);
            let generation = self.raise_generation(id, 1);
            self.mark_desired_changed(id);
            self.drop_copy(id, generation, &placement, Some(found.id));
            return self.save_dropped(id, placement, Bytes(found.size), trash_id);
        }
        if replication.get(found.id).is_some() {
            return;
        }
        if replication.on(node).is_none() && replication.replicas.len() == ReplicaId::PER_VOLUME_MAX {
            let lost =
                replication.replicas.iter().find(|replica| replica.is_lost()).map(|replica| replica.id);
            self.remove_replicas(id, |replica| Some(replica.id) == lost);
        }
        mark!("failover-unlisted-replica-found");
        // A tombstone for an earlier replica on that node was carried out before this one was made.
        self.state.dropped.remove(node, id);
        self.touch_replicas(id, |replication| list(replication, placement, &found));
    }

    /// Turns a volume that the state knows as a single replica into a replicated one with an unverified set.
    fn replicate_unverified(&mut self, id: VolumeId, key: LinkKey, block_size: u32) {
        let links = old_levels::links(self.state.level, key);
        self.touch_volume(id, |volume| {
            let mut replication = Replication::new(links, Stage::Verifying, volume.size, Some(block_size));
            // It is unknown whether its hosts flush.
            replication.internal.write_through = true;
            replication.add(volume.placement.clone(), ReplicaRole::InSync).internal.provisioned = true;
            volume.replication = Some(replication);
        });
        self.mark_unverified(id);
    }

    /// Takes the newest set that the replicas have stored.
    pub(super) fn verify(&mut self, id: VolumeId) {
        let (Some(volume), Some(replication)) =
            (self.state.volumes().get(&id), self.state.data.replication(id))
        else {
            return;
        };
        let verified = match OldRule::NoNewerDisks.holds_at(self.state.level) {
            true => replication.newest_set(volume.epoch).ok(),
            false => volume.verified_set(),
        };
        let Some((version, members)) = verified else { return };
        let until = |replica: &Replica| {
            replication.last_membership(replica, volume.epoch).filter(|_| !members.contains(&replica.id))
        };
        let until: Vec<_> = replication
            .replicas
            .iter()
            .map(until)
            .filter(|_| !OldRule::NoMemberRecords.holds_at(self.state.level))
            .collect();
        mark!("failover-set-verified");
        self.end_verification(id, |replication| {
            replication.commit(&members);
            replication.set_version = version;
            replication
                .replicas
                .iter_mut()
                .zip(until)
                .for_each(|(replica, until)| replica.in_sync_until = until);
        });
    }

    /// Lets `choose` commit the set, and adopts the values that only the nodes knew: the size, the
    /// reservation and the attached hosts.
    pub(super) fn end_verification(&mut self, id: VolumeId, choose: impl FnOnce(&mut Replication)) {
        let (Some(volume), Some(replication)) =
            (self.state.volumes().get(&id), self.state.data.replication(id))
        else {
            return;
        };
        let HostAccess { reservation, attached } = replication.former_access(volume.epoch);
        let known = replication.internal.attached.as_ref().and_then(|known| known.revision);
        let is_newer = attached.revision > known.max(volume.attachments.revision.map(|revision| revision.0));
        if reservation.is_newer_than(&self.state.reservation(id)) {
            mark!("failover-reservation-recovered");
            self.state.data.set_reservation(id, reservation);
        }
        self.touch_replicas(id, |replication| {
            choose(replication);
            replication.serve_reported_size();
            replication.replicas.iter_mut().for_each(|replica| replica.internal.is_found = false);
            (replication.internal.stage, replication.internal.last_known_id) = (Stage::Running, None);
            if is_newer {
                replication.internal.attached = Some(attached);
            }
        });
    }
}

/// Lists a replica that was found, replacing an earlier one on its node.
fn list(replication: &mut Replication, placement: Placement, found: &UnlistedReplica) {
    let last_id = replication.internal.last_id.max(found.id.0);
    if replication.on(&placement.node).is_none() {
        replication.add(placement.clone(), ReplicaRole::OutOfSync);
    }
    if let Some(replica) = replication.replicas.iter_mut().find(|replica| *replica.node() == placement.node) {
        (replica.id, replica.placement, replica.in_sync_until) = (found.id, placement, None);
        replica.internal = ReplicaInternal {
            slot: replica.internal.slot,
            provisioned: true,
            observed: None,
            is_found: true,
        };
    }
    replication.replicas.sort_by_key(|replica| replica.id);
    replication.internal.last_id = last_id;
}
