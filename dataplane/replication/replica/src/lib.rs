//! Replica side of replication: the fence, the lease and the member record of one replica
//! (docs/internals/replication-protocol.md).
//!
//! The crate answers the calls that arrive over links: [`Member`] for a replica, and [`Holder`] for a
//! committed snapshot. Both live on the reactor of their pool's client. It never decides which replicas are
//! in sync, and knows no transport. Begin reading at [`Member`].

mod changes;
mod device;
mod handover;
mod hashes;
mod holder;
mod holder_channel;
mod lease;
mod local_link;
mod local_scrub;
mod member;
mod pair;
mod partial_blocks;
mod scrub_calls;
mod snapshot_copy;

pub use holder::Holder;
pub use local_link::LocalLink;
pub use local_scrub::LocalScrub;
pub use member::Member;
pub use snapshot_copy::{
    CopyError, SnapshotCopy, Witness, copy_snapshot, discard_partial_copies, is_copied, partial_id,
    partial_volume,
};
