//! Data loss that an administrator accepts: of all in-sync replicas, or of unflushed writes that only an
//! unresponsive replica may have.

use super::Applier;
use crate::command::Receipt;
use crate::data::merge::{check_choice, check_newest};
use crate::data::{ReplicaRefusal, Snapshot};
use crate::ids::{Bytes, NodeName, SnapshotName, VolumeId, VolumeName};
use crate::nodes::{Placement, Problem, ProblemReason};
use crate::old_levels::OldRule;
use crate::refusal::Refusal;
use basalt_clock::{mark, planted};
use basalt_ids::ReplicaId;
use std::collections::BTreeSet;

impl Applier<'_> {
    /// Makes the chosen replica the only one, and moves the others to the trash. If a takeover is waiting, it
    /// continues without the unresponsive members instead.
    pub(super) fn accept_loss(
        &mut self,
        name: &VolumeName,
        node: &NodeName,
        trash_ids: &[VolumeId],
    ) -> Result<Receipt, Refusal> {
        let (volume, replication, chosen) = self.replica_named(name, node)?;
        let (id, epoch) = (volume.id, volume.epoch);
        let refusal = |why| Refusal::from(ReplicaRefusal::CannotAccept { volume: name.clone(), why });
        let cause =
            Problem::new(ProblemReason::LossAccepted, format!("a person chose the copy on node {node}"));
        if let Some(target) =
            replication.target_replica().filter(|_| replication.awaited(epoch).next().is_some())
        {
            if !chosen.role.is_member() || replication.awaited(epoch).any(|silent| silent.id == chosen.id) {
                return Err(refusal(format!(
                    "only unflushed writes are in doubt; choose the replica on node {}",
                    target.node()
                )));
            }
            self.give_up_awaited(id, chosen.id, cause);
            return Ok(Receipt::Volume { id });
        }
        check_choice(volume, replication, chosen).map_err(refusal)?;
        if !OldRule::NoMemberRecords.holds_at(self.state.level) {
            check_newest(volume, replication, chosen).map_err(refusal)?;
        }
        let losers =
            replication.replicas.iter().filter(|other| other.id != chosen.id && other.internal.provisioned);
        let losers: Vec<_> = losers.map(|loser| (loser.placement.clone(), loser.size())).collect();
        let (chosen, highest) = (chosen.id, replication.highest_version(epoch));
        mark!("failover-loss-accepted");
        self.end_verification(id, |replication| {
            // The gap tells the mirror that the logs of missed writes are void.
            replication.set_version.0 = highest.0.saturating_add(1);
            replication.commit(&BTreeSet::from([chosen]));
        });
        self.name_target(id, chosen, Some(cause));
        self.remove_replicas(id, |replica| replica.id != chosen);
        for ((placement, size), trash_id) in losers.into_iter().zip(trash_ids) {
            self.save_dropped(id, placement, size, *trash_id);
        }
        Ok(Receipt::Volume { id })
    }

    /// Drops the members that a takeover waits for. The others are fenced, so no dropped member can be a
    /// target that still serves.
    pub(super) fn give_up_awaited(&mut self, id: VolumeId, target: ReplicaId, cause: Problem) {
        let Some(epoch) = self.state.volumes().get(&id).map(|volume| volume.epoch) else { return };
        mark!("failover-awaited-member-given-up");
        self.touch_replicas(id, |replication| {
            let awaited: BTreeSet<_> = replication.awaited(epoch).map(|member| member.id).collect();
            replication.commit(&(&replication.members().map(|member| member.id).collect() - &awaited));
        });
        self.name_target(id, target, Some(cause));
    }

    /// Tells a node to snapshot a dropped replica before it executes the replica's tombstone. The data needs
    /// its own id in the trash, because the node may get a new replica of the volume.
    pub(super) fn save_dropped(
        &mut self,
        id: VolumeId,
        placement: Placement,
        size: Bytes,
        trash_id: VolumeId,
    ) {
        let Some(volume) = self.state.volumes().get(&id).filter(|volume| {
            self.retention_of(&volume.name, id).0 > 0 && !planted!("failover-loser-deleted")
        }) else {
            return;
        };

        let named = SnapshotName::new(format!("{}-copy-on-{}", volume.name, placement.node));
        let Ok(name) = named.or_else(|_| SnapshotName::new(volume.name.as_str())) else { return };
        let now = self.command.issued_at;
        self.state.dropped.save_as(Snapshot {
            source: id,
            size: size.max(volume.size),
            key: volume.key,
            policy: volume.snapshot_policy(),
            epoch: volume.epoch,
            ..Snapshot::new(trash_id, name, volume.name.clone(), placement, now, self.revision)
        });
    }
}
