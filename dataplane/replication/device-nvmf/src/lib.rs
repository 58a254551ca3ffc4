//! Link from a mirror to a remote replica, over NVMe-oF (docs/reference/nvme.md, "Links between nodes").
//!
//! A link is one association. Its admin queue carries the calls, and each channel of its device is an I/O
//! queue. It never reconnects, and sets no deadline for calls or requests. Begin reading at [`dial`].
//!
//! [`MultipathVolume`] is a whole volume as a host sees it. It reconnects and fails over.

mod association;
mod channel;
mod device;
mod handshakes;
mod link;
mod multipath;
mod names;
mod renewals;
mod secret;
mod target_link;
mod transfer;

pub use handshakes::is_queued;
pub use link::{RemoteReplica, dial};
pub use multipath::MultipathVolume;
pub use names::replica_nqn;
pub use renewals::is_slow;
pub use secret::LinkSecret;
pub use target_link::TargetLink;
