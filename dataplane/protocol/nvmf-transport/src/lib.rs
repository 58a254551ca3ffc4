//! Types that NVMe-oF targets, hosts and their transports share: names, identifiers, identities and limits.
//!
//! Owns no policy and does no I/O. Begin reading at [`Association`].

mod endpoint;
mod identity;
mod ids;
mod limits;

pub use endpoint::{Endpoint, EndpointError, TransportKind};
pub use identity::{
    Association, Authentication, HostId, HostIdentity, INSTANCE_FIELD, Nqn, NqnError, TAKEOVER_FIELD,
};
pub use ids::{CommandId, ControllerId, ControllerIdRange, ControllerIdRangeError, QueueId};
pub use limits::TransportLimits;
