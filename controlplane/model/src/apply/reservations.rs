//! Commands about reservations of hosts.

use super::Context;
use crate::command::Receipt;
use crate::ids::VolumeId;
use crate::old_levels::OldRule;
use crate::refusal::Refusal;
use crate::reservation::KeepReservation;
use crate::state::State;
use basalt_desired::Reservation;

impl State {
    /// Persists a volume's reservation. The node's new desired state acknowledges it to the target.
    pub(super) fn keep_reservation(
        &mut self,
        context: &mut Context<'_>,
        request: &KeepReservation,
    ) -> Result<Receipt, Refusal> {
        self.check_daemon(&request.node, request.instance)?;
        if self.lacks_reservation(request) {
            self.reservations.insert(request.volume, request.reservation.clone());
            self.mark_desired_changed(context, request.volume);
        }
        Ok(Receipt::Done)
    }

    /// Clears the reservation of a released volume: no host could connect to it, and its former hosts must
    /// not lock out its next users.
    pub(crate) fn reset_reservation(&mut self, volume: VolumeId, generation: u64) {
        if !OldRule::NoReservations.holds_at(self.level) {
            let new = Reservation { life: generation, ..Reservation::default() };
            self.reservations.insert(volume, new);
        }
    }
}
