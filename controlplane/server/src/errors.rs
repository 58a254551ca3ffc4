//! The error statuses that callers see, with their machine-readable details.

use basalt_core::RequestError;
use basalt_model::refusal::Field;
use basalt_model::{Refusal, RefusalKind};
use basalt_proto::api::{ErrorDetail, Reason};
use basalt_wire::WireError;
use prost::Message;
use tonic::{Code, Status};

use crate::driver::Refused;

/// A status with a reason.
pub(crate) fn status(code: Code, reason: Reason, message: impl Into<String>) -> Status {
    detailed(code, message, &ErrorDetail { reason: reason.into(), ..ErrorDetail::default() })
}

fn detailed(code: Code, message: impl Into<String>, detail: &ErrorDetail) -> Status {
    Status::with_details(code, message, detail.encode_to_vec().into())
}

/// A request that is wrong in one field.
pub(crate) fn invalid(error: &WireError) -> Status {
    let detail = ErrorDetail {
        reason: Reason::Invalid.into(),
        field: error.field().to_owned(),
        ..ErrorDetail::default()
    };
    detailed(Code::InvalidArgument, error.to_string(), &detail)
}

/// No leader can be asked; `leader` is its API address where known.
pub(crate) fn no_leader(message: impl Into<String>, leader: Option<String>) -> Status {
    let detail = ErrorDetail {
        reason: Reason::NoLeader.into(),
        leader_address: leader.unwrap_or_default(),
        ..ErrorDetail::default()
    };
    detailed(Code::Unavailable, message, &detail)
}

/// Returns the status for a request that the member's thread did not accept.
pub(crate) fn refused(refused: Refused) -> Status {
    match refused {
        Refused::Full => status(Code::ResourceExhausted, Reason::Overloaded, refused.to_string()),
        Refused::Stopped => no_leader(refused.to_string(), None),
    }
}

/// Returns the status for a failed request. `leader` is the leader's address, if known.
pub(crate) fn failed(error: &RequestError, leader: Option<String>) -> Status {
    let message = error.to_string();
    match error {
        RequestError::NotLeader { .. }
        | RequestError::Uncertain
        | RequestError::TimedOut
        | RequestError::Stopped => no_leader(message, leader),
        RequestError::Overloaded => status(Code::ResourceExhausted, Reason::Overloaded, message),
        RequestError::Refused(refusal) => refusal_status(refusal),
        RequestError::TooOld { .. } | RequestError::Ahead { .. } => {
            status(Code::OutOfRange, Reason::Precondition, message)
        }
        RequestError::NoSuchMember { .. } => status(Code::NotFound, Reason::NotFound, message),
        RequestError::NoVote { .. } | RequestError::NoSuccessor => {
            status(Code::FailedPrecondition, Reason::Precondition, message)
        }
    }
}

fn refusal_status(refusal: &Refusal) -> Status {
    let (code, reason) = match (refusal, refusal.kind()) {
        (Refusal::RequestIdReused, _) => (Code::InvalidArgument, Reason::RequestIdReused),
        (_, RefusalKind::NotFound) => (Code::NotFound, Reason::NotFound),
        (_, RefusalKind::Conflict) => (Code::AlreadyExists, Reason::Conflict),
        (_, RefusalKind::Invalid) => (Code::InvalidArgument, Reason::Invalid),
        (_, RefusalKind::Precondition) => (Code::FailedPrecondition, Reason::Precondition),
        (_, RefusalKind::Exhausted | RefusalKind::NoMatch | RefusalKind::Closed | RefusalKind::Quota) => {
            (Code::ResourceExhausted, Reason::Exhausted)
        }
        (_, RefusalKind::NoPool) => (Code::FailedPrecondition, Reason::NoPool),
    };
    let field = match refusal {
        Refusal::OutOfRange { field, .. } => field.to_string(),
        _ if refusal.kind() == RefusalKind::NoMatch => Field::Topology.to_string(),
        _ if refusal.kind() == RefusalKind::Closed => Field::Unschedulable.to_string(),
        _ if refusal.kind() == RefusalKind::Quota => basalt_model::QuotaRefusal::FIELD.to_owned(),
        _ => String::new(),
    };
    let detail = ErrorDetail { reason: reason.into(), field, ..ErrorDetail::default() };
    detailed(code, refusal.to_string(), &detail)
}

#[cfg(test)]
mod tests {
    use basalt_model::NoFit;

    use super::*;

    #[test]
    fn a_cause_other_than_room_is_named_as_the_field() {
        let cases =
            [(2, 0, 0, "spec.topology"), (1, 1, 0, "spec.unschedulable"), (1, 0, 1, ""), (0, 1, 1, "")];
        for (not_selected, unschedulable, too_small, field) in cases {
            let no_fit = NoFit { pools: 2, not_selected, unschedulable, too_small, ..NoFit::default() };
            let detail = ErrorDetail::decode(refusal_status(&Refusal::NoFit(no_fit)).details()).unwrap();
            assert_eq!((detail.reason(), detail.field.as_str()), (Reason::Exhausted, field));
        }
    }
}
