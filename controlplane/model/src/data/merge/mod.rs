//! Decisions about what the control plane learns from the disks (docs/internals/newer-disks.md).
//!
//! Each fact has a counter that only rises, and the record with the highest counter wins. This module only
//! decides. `recovery` writes the results into an empty state, and `apply` into a running one. Two decisions
//! need other rooms too: `State::lags` and `State::unlisted`.

mod evidence;
mod provenance;
mod sets;

pub use evidence::Object;
pub(crate) use evidence::{Evidence, Place};
pub(crate) use provenance::{Facts, Role};
pub(crate) use sets::{check_choice, check_newest};

use crate::data::{Lifecycle, Reverts, Volume};
use basalt_clock::planted;
use basalt_desired::Reservation;

/// Generations that a recovery skips. Each removed replica raises the generation, and a node refuses a lower
/// one than it has seen.
pub(crate) const GENERATION_JUMP: u64 = 1 << 20;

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
