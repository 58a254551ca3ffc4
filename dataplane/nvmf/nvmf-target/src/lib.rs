//! The target's half of NVMe-oF as a state machine: subsystems, controllers, namespaces, ANA, discovery.
//!
//! Commands go in, a [`Step`] comes out: complete this, send this data, receive that data first, run this
//! block command. The crate owns admission, identify and log pages, features, reservations and the checks of
//! block commands. It never touches a socket or a device's data: a transport does, per connection, with one
//! [`Queue`]. Only authentication uses the reactor, for its generator, its helper thread and its time.
//!
//! [`Target`] and [`Subsystem`] are shared between reactors (their locks are taken when something is
//! configured or connects, never per command); a [`Queue`] lives on one reactor. Begin reading at
//! [`Queue::command`].

mod abort;
mod access;
mod access_state;
mod call_handler;
mod changes;
mod clones;
mod controller;
mod discovery;
mod events;
mod features;
mod finality;
mod fused;
mod identify;
mod io;
mod link;
mod logs;
mod namespace;
mod outage;
mod queue;
mod reply;
mod reservation;
mod subsystem;
mod subsystem_table;
mod target;

pub use abort::AbortRequest;
pub use access::{AllowedHosts, HostRule, Hosts};
pub use basalt_reservation::{ImageError, ReservationState, ReservationStore, Saved, StoreError};
pub use call_handler::{Answer, Answered, CallHandler};
pub use clones::Clones;
pub use discovery::{ListenerAddress, ListenerAddressError};
pub use fused::{aborted_with, fused_statuses};
pub use io::{BlockCommand, NamespaceSlot, UnmapRanges, status_of};
pub use namespace::{Namespace, NamespaceIdentity, Nsid};
pub use queue::{Activity, ConnectError, Queue, Refusal};
pub use reply::{Reply, Step};
pub use reservation::GuestDevice;
pub use subsystem::{NAMESPACES_MAX, Subsystem, SubsystemConfig, SubsystemError, SubsystemListener};
pub use target::{NewNamespace, Target, TargetError, TargetOptions};
