//! NVMe's side of reservations (Base 7.2 to 7.5, 8.19; docs/reference/reservations.md).
//!
//! `basalt-reservation` has the state, which a namespace may share with a SCSI disk. [`crate::abort`] ends
//! the commands of preempted hosts.

mod guest;
mod queue;
mod report;

use basalt_nvme_wire::Status;
use basalt_reservation::Refusal;
pub use guest::GuestDevice;
pub(crate) use queue::{Access, KnownRights, Pending, begin};
pub(crate) use report::report;

/// Status of a reservation command.
pub(crate) fn status_of(result: Result<(), Refusal>) -> Status {
    match result {
        Ok(()) => Status::SUCCESS,
        Err(Refusal::Conflict) => Status::RESERVATION_CONFLICT.dnr(),
        Err(Refusal::Invalid | Refusal::WrongType) => Status::INVALID_FIELD.dnr(),
        Err(Refusal::NoHost) => Status::HOST_ID_INCONSISTENT.dnr(),
        Err(Refusal::Full | Refusal::NotSaved) => Status::INTERNAL_ERROR,
        Err(Refusal::Busy) => Status::COMMAND_INTERRUPTED,
        Err(Refusal::Standby) => Status::ANA_INACCESSIBLE,
        Err(Refusal::Gone) => Status::INVALID_NAMESPACE.dnr(),
    }
}
