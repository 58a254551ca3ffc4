//! Verification of in-sync sets after a recovery of the control plane. Each replicated volume loses its
//! target, and stays in `Stage::Verifying` until the newest set is certain or a person chooses a replica.

use super::Context;
use crate::dataset::DatasetRef;
use crate::ids::{Bytes, NodeName, VolumeId};
use crate::index::edit;
use crate::merge::GENERATION_JUMP;
use crate::old_levels::{self, OldRule};
use crate::placement::Placement;
use crate::replication::{LinkKey, Replica, ReplicaInternal, Replication, Stage};
use crate::state::State;
use basalt_clock::{mark, planted};
use basalt_desired::{HostAccess, ReplicaRole, UnlistedReplica};
use basalt_ids::ReplicaId;

/// Replica ids that a recovery skips, as the lost members may have issued some.
const ID_JUMP: u32 = 1 << 10;

impl State {
    /// Marks the in-sync set of a volume or snapshot as unverified after a recovery of the control plane.
    pub(super) fn mark_unverified(&mut self, context: &mut Context<'_>, id: VolumeId) {
        if self.replication(id).is_none() {
            // An only copy has no set, but its node may have seen later generations too.
            let is_going = self.dataset(id).is_some_and(DatasetRef::is_going);
            if !OldRule::NoNewerDisks.holds_at(self.level)
                && !is_going
                && !planted!("mixed-generation-stays-old")
            {
                self.raise_generation(context, id, GENERATION_JUMP);
            }
            return;
        }
        let stage = if self.volumes.contains_key(&id) { Stage::Verifying } else { Stage::Running };
        let is_noted = stage == Stage::Verifying && !OldRule::NoMemberRecords.holds_at(self.level);
        self.touch_replicas(context, id, |replication| {
            if is_noted && replication.internal.stage != Stage::Verifying {
                replication.internal.last_known_id = Some(replication.internal.last_id);
            }
            replication.retarget(None);
            replication.internal.stage = stage;
            replication.internal.last_id += ID_JUMP;
        });
        self.raise_generation(context, id, GENERATION_JUMP);
    }

    /// Adopts a replica that only its node knows. While the set is unverified, its record counts as evidence;
    /// afterwards it is stale, and goes to the trash.
    pub(super) fn adopt_unlisted(
        &mut self,
        context: &mut Context<'_>,
        id: VolumeId,
        node: &NodeName,
        key: LinkKey,
        trash_id: VolumeId,
    ) {
        let Some((placement, found)) = self.unlisted(id, node).map(|(at, found)| (at, found.clone())) else {
            return;
        };
        if self.replication(id).is_none() {
            self.replicate_unverified(context, id, key, found.block_size);
        }
        let Some(replication) = self.replication(id) else { return };
        if replication.internal.stage != Stage::Verifying {
            mark!("failover-unlisted-replica-trashed");
            self.remove_replicas(context, id, |listed| listed.node() == node);
            let generation = self.raise_generation(context, id, 1);
            self.mark_desired_changed(context, id);
            self.drop_copy(context, id, generation, &placement, Some(found.id));
            return self.save_dropped(context, id, placement, Bytes(found.size), trash_id);
        }
        if replication.get(found.id).is_some() {
            return;
        }
        if replication.on(node).is_none() && replication.replicas.len() == ReplicaId::PER_VOLUME_MAX {
            let lost =
                replication.replicas.iter().find(|replica| replica.is_lost()).map(|replica| replica.id);
            self.remove_replicas(context, id, |replica| Some(replica.id) == lost);
        }
        mark!("failover-unlisted-replica-found");
        // A tombstone for an earlier replica on that node was carried out before this one was made.
        edit(&mut self.dropped, node, |dropped| dropped.remove(&id));
        self.touch_replicas(context, id, |replication| list(replication, placement, &found));
    }

    /// Turns a volume that the state knows as a single replica into a replicated one with an unverified set.
    fn replicate_unverified(
        &mut self,
        context: &mut Context<'_>,
        id: VolumeId,
        key: LinkKey,
        block_size: u32,
    ) {
        let links = old_levels::links(self.level, key);
        self.touch_volume(context, id, |volume| {
            let mut replication = Replication::new(links, Stage::Verifying, volume.size, Some(block_size));
            // It is unknown whether its hosts flush.
            replication.internal.write_through = true;
            replication.add(volume.placement.clone(), ReplicaRole::InSync).internal.provisioned = true;
            volume.replication = Some(replication);
        });
        self.mark_unverified(context, id);
    }

    /// Takes the newest set that the replicas have stored.
    pub(super) fn verify(&mut self, context: &mut Context<'_>, id: VolumeId) {
        let (Some(volume), Some(replication)) = (self.volumes.get(&id), self.replication(id)) else { return };
        let verified = match OldRule::NoNewerDisks.holds_at(self.level) {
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
            .filter(|_| !OldRule::NoMemberRecords.holds_at(self.level))
            .collect();
        mark!("failover-set-verified");
        self.end_verification(context, id, |replication| {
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
    pub(super) fn end_verification(
        &mut self,
        context: &mut Context<'_>,
        id: VolumeId,
        choose: impl FnOnce(&mut Replication),
    ) {
        let (Some(volume), Some(replication)) = (self.volumes.get(&id), self.replication(id)) else { return };
        let HostAccess { reservation, attached } = replication.former_access(volume.epoch);
        let known = replication.internal.attached.as_ref().and_then(|known| known.revision);
        let is_newer = attached.revision > known.max(volume.attachments.revision.map(|revision| revision.0));
        if reservation.is_newer_than(&self.reservation(id)) {
            mark!("failover-reservation-recovered");
            self.reservations.insert(id, reservation);
        }
        self.touch_replicas(context, id, |replication| {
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
