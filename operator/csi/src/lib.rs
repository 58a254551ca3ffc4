//! The CSI driver `basalt.storage`: identity, controller and node services on a unix socket.
//!
//! The crate owns the translation of CSI calls into `Volume` and `Snapshot` objects, and a node's devices and
//! mounts. Only [`metadata`] talks to the control plane. Nothing in memory must survive a restart.
//!
//! Begin with `docs/internals/csi.md`, then [`server::serve`].

mod authority;
pub mod capability;
pub mod context;
pub mod controller;
pub mod errors;
pub mod exposure;
pub mod identity;
pub mod metadata;
pub mod meters;
pub mod node;
pub mod server;
pub mod settings;

/// Messages and services of `csi.v1`, generated from `proto/csi.proto`.
#[allow(missing_docs, unreachable_pub, clippy::all, clippy::pedantic, reason = "generated code")]
pub mod v1 {
    tonic::include_proto!("csi.v1");
}

/// Name of the driver in StorageClasses and PersistentVolumes.
pub const DRIVER_NAME: &str = basalt_crds::GROUP;
/// Topology key whose value is the name of the node.
pub const TOPOLOGY_KEY: &str = "basalt.storage/node";

/// Converts a size or count to the signed type of CSI's messages.
fn signed(amount: u64) -> i64 {
    i64::try_from(amount).unwrap_or(i64::MAX)
}
