//! The operator's shell: loops, network and time around `basalt-plan`.
//!
//! Owns: watching `StorageNode`, `Volume` and `Snapshot` objects, carrying out plans against the apiserver
//! and the control plane, leader election, events, back-off. Never: decides what is to be done, or holds
//! state that it could not observe again.
//!
//! Begin with [`reconcile::reconcile`], which carries out the plans for one object, and [`operator::run`],
//! which wires everything together.

pub mod backoff;
mod backups;
pub mod control_plane;
pub mod dead_nodes;
pub mod election;
mod events;
mod expiring;
pub mod failed_mounts;
mod groups;
pub mod grpc;
pub mod install;
pub mod keys;
pub mod kubernetes;
pub mod leadership;
pub mod managed;
pub mod meters;
pub mod operator;
mod overwritten;
mod parts;
mod pods;
mod problems;
pub mod proofs;
pub mod quiesce;
pub mod reconcile;
mod release_0_3;
pub mod schedules;
pub mod settings;
mod status_budget;
pub mod store;
mod triggers;
pub mod unreadable;
pub mod watch_cache;
mod watch_errors;
pub mod waves;
