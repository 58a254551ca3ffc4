//! Decisions about what the control plane learns from the disks (docs/internals/newer-disks.md).
//!
//! Each fact has a counter that only rises, and the record with the highest counter wins. This module only
//! decides. `recovery` writes the results into an empty state, and `apply` into a running one.

mod evidence;
mod provenance;
mod sets;

pub use evidence::Object;
pub(crate) use evidence::{Evidence, Place};
pub(crate) use provenance::{Facts, Role};
pub(crate) use sets::{check_choice, check_newest};

use crate::ids::{NodeName, PoolName, VolumeId};
use crate::placement::Placement;
use crate::replication::{Replica, Stage};
use crate::revert::Reverts;
use crate::state::{Dropped, State};
use crate::volume::{Lifecycle, Volume};
use basalt_clock::planted;
use basalt_desired::{Reservation, UnlistedReplica};
use basalt_ids::ReplicaId;

/// Generations that a recovery skips. Each removed replica raises the generation, and a node refuses a lower
/// one than it has seen.
pub(crate) const GENERATION_JUMP: u64 = 1 << 20;

impl State {
    /// Returns true if the state has something to learn from a node's evidence.
    pub(crate) fn lags(&self, node: &NodeName, evidence: &Evidence<'_>) -> bool {
        let is_behind = |known| {
            evidence.used.is_some_and(|used| known < used.0) && !planted!("mixed-generation-stays-old")
        };
        let id = &evidence.id;
        match (self.volumes.get(id), self.snapshots.get(id), self.trash.entries().get(id)) {
            (Some(volume), ..) => {
                let lags = is_behind(volume.generation)
                    || volume.size < evidence.size()
                    || evidence.newer_reverts(volume).is_some()
                    || evidence.newer_adoption(volume, &self.reservation(*id)).is_some();
                lags && !volume.is_going() && volume.placements().any(|at| at.node == *node)
            }
            (_, Some(snapshot), _) => is_behind(snapshot.generation) && !snapshot.is_going(),
            (.., entry) => entry.is_some_and(|entry| is_behind(entry.generation())),
        }
    }

    /// Returns a replica that a node has reported and the state does not list, if it can be handled now.
    pub(crate) fn unlisted(&self, id: VolumeId, node: &NodeName) -> Option<(Placement, &UnlistedReplica)> {
        let volume = self.volumes.get(&id).filter(|volume| !volume.is_going())?;
        let found = self.nodes.get(node)?.observed.unlisted.get(&id)?;
        let placement = Placement { node: node.clone(), pool: PoolName::new(&found.pool).ok()? };
        // A tombstone from after the last recovery deletes any replica that the node has.
        let saves = |dropped: &Dropped| {
            dropped.saved_as.is_some() && dropped.tombstone.generation + GENERATION_JUMP > volume.generation
        };
        let dropped = self.dropped.get(node).and_then(|dropped| dropped.get(&id));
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
}

impl Evidence<'_> {
    /// Returns a generation that no node refuses. An empty state knows generation 0.
    pub(crate) fn generation_after(&self, known: u64) -> u64 {
        self.used.max(self.deleted).map_or(known, |seen| seen.0.max(known)).saturating_add(1)
    }

    /// Returns true if the data belongs in the trash, because its deletion is newer than its last use.
    pub(crate) fn is_deleted(&self) -> bool {
        self.deleted > self.used
    }

    /// Returns true if the data was in use. Without a provenance, the answer is `presumed`.
    pub(crate) fn is_active(&self, presumed: bool) -> bool {
        self.role().map_or(presumed, |role| role == Role::Active)
    }

    /// Returns true if the volume was adopted after this reservation, which ends it.
    pub(crate) fn voids(&self, reservation: &Reservation) -> bool {
        self.adopted > reservation.life
    }

    /// Returns the reverts that the disks know.
    pub(crate) fn reverts(&self) -> Option<&Reverts> {
        self.facts.as_ref()?.reverts.as_ref().filter(|_| !planted!("mixed-recovery-forgets-reverts"))
    }

    /// Returns the reverts that the disks know, if they are newer than the volume's.
    pub(crate) fn newer_reverts(&self, volume: &Volume) -> Option<&Reverts> {
        let counts = !self.awaits_successor(volume) && !planted!("mixed-replaced-content-served");
        self.reverts().filter(|reverts| counts && reverts.last.number > volume.last_revert())
    }

    /// Returns the facts of an adoption that is newer than the volume's reservation.
    pub(crate) fn newer_adoption(&self, volume: &Volume, known: &Reservation) -> Option<&Facts> {
        self.facts.as_ref().filter(|_| self.voids(known) && !self.awaits_successor(volume))
    }

    /// Returns true for former content that the state still has in use. Its nodes refuse to serve it, and it
    /// waits for the report of its successor.
    fn awaits_successor(&self, volume: &Volume) -> bool {
        self.role() == Some(Role::Former) && volume.lifecycle == Lifecycle::Active
    }
}
