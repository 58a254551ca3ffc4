//! Reservations of hosts that outlive the daemon that serves the volume (`docs/reference/reservations.md`).

use super::{Data, Lifecycle};
use crate::ids::{Epoch, InstanceId, NodeName, VolumeId};
use basalt_desired::Reservation;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Request of a volume's target to persist a reservation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeepReservation {
    /// The target's node.
    pub node: NodeName,
    /// The node's daemon; must be the one that the node is bound to.
    pub instance: InstanceId,
    /// The volume.
    pub volume: VolumeId,
    /// Epoch at which the target serves it: a target that was fenced changes nothing any more.
    pub epoch: Epoch,
    /// Reservation to persist.
    pub reservation: Reservation,
}

impl Data {
    /// Returns the reservation of a volume.
    pub(crate) fn reservation(&self, volume: VolumeId) -> Reservation {
        self.reservations.get(&volume).cloned().unwrap_or_default()
    }

    /// Returns true if a request would change anything: false for one that was applied, is late, or comes
    /// from a target that was replaced.
    pub(crate) fn lacks_reservation(&self, request: &KeepReservation) -> bool {
        let Some(volume) = self.volumes.get(&request.volume) else { return false };
        let from_target = volume.replicas().target() == Some(&request.node) && volume.epoch == request.epoch;
        let kept = self.reservations.get(&request.volume).map_or((0, 0), |kept| (kept.life, kept.number));
        from_target
            && volume.lifecycle == Lifecycle::Active
            && request.reservation.life == kept.0
            && request.reservation.number > kept.1
            && request.reservation.state.len() <= Reservation::STATE_BYTES_MAX
    }

    /// Recorded reservations of the volumes that a node serves.
    pub(crate) fn reservations_on(&self, node: &NodeName) -> BTreeMap<VolumeId, Reservation> {
        let kept = |id: VolumeId| Some((id, self.reservations.get(&id)?.clone()));
        let Some(ids) = self.index.by_node.get(node) else { return BTreeMap::new() };
        // Most volumes have no reservation, so the walk takes the shorter of the two lists.
        if self.reservations.len() < ids.len() {
            self.reservations.keys().copied().filter(|id| ids.contains(id)).filter_map(kept).collect()
        } else {
            ids.iter().copied().filter_map(kept).collect()
        }
    }

    pub(crate) fn set_reservation(&mut self, volume: VolumeId, reservation: Reservation) {
        self.reservations.insert(volume, reservation);
    }

    /// Begins a new life of the reservation, without registrants.
    pub(crate) fn reset_reservation(&mut self, volume: VolumeId, life: u64) {
        self.set_reservation(volume, Reservation { life, ..Reservation::default() });
    }

    pub(crate) fn forget_reservation(&mut self, volume: VolumeId) {
        self.reservations.remove(&volume);
    }
}
