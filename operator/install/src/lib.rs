//! Installation and upgrade of Basalt in Kubernetes, as a pure function: observations in, a status and
//! actions out.
//!
//! The crate owns the placement of members, the pods of every program, and the order of an upgrade
//! (docs/guide/install.md). It never talks to a cluster, reads a clock, or touches data on a node.
//!
//! Begin with [`plan()`].

mod addresses;
pub mod capacity;
mod claims;
mod firewall;
mod firewall_tests;
pub mod guard;
mod handover;
mod local_volumes;
mod members;
mod nodes;
mod observed;
mod plan;
pub mod repair;
mod replacement;
mod scheduling;
pub mod shares;
mod sizing;
mod units;
mod upgrade;
mod workloads;

use std::hash::Hasher as _;

pub use claims::{Candidate, select_disks};
pub use firewall_tests::TestStep;
pub use handover::ReplicatedVolume;
pub use local_volumes::LocalVolume;
pub use members::{MEMBERS_ANNOTATION, endpoints};
pub use nodes::{MachinesView, Memory, NodeAction, Timers};
pub use observed::{ControlView, CordonView, Detail, Machine, Observed, Problems};
pub use plan::{Action, Plan, failed, plan};
pub use sizing::states_cores;
pub use upgrade::batch::upgrade_cordons;
pub use upgrade::recent_restart;
pub use workloads::{Holder, RELEASE, SELECTOR, member_of, metadata};

/// Returns a short digest that tells texts apart. Not for security.
#[must_use]
pub fn digest(text: &str) -> String {
    let mut hasher = fnv::FnvHasher::default();
    hasher.write(text.as_bytes());
    format!("{:016x}", hasher.finish())
}
