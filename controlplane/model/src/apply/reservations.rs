//! Commands about reservations of hosts.

use super::Applier;
use crate::command::Receipt;
use crate::data::KeepReservation;
use crate::ids::VolumeId;
use crate::old_levels::OldRule;
use crate::refusal::Refusal;

impl Applier<'_> {
    /// Persists a volume's reservation. The node's new desired state acknowledges it to the target.
    pub(super) fn keep_reservation(&mut self, request: &KeepReservation) -> Result<Receipt, Refusal> {
        self.check_daemon(&request.node, request.instance)?;
        if self.state.lacks_reservation(request) {
            self.state.data.set_reservation(request.volume, request.reservation.clone());
            self.mark_desired_changed(request.volume);
        }
        Ok(Receipt::Done)
    }

    /// Clears the reservation of a released volume: no host could connect to it, and its former hosts must
    /// not lock out its next users.
    pub(super) fn reset_reservation(&mut self, volume: VolumeId, generation: u64) {
        if !OldRule::NoReservations.holds_at(self.state.level) {
            self.state.data.reset_reservation(volume, generation);
        }
    }
}
