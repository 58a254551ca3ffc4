//! Cache of fast disks in front of slow ones (docs/internals/cache.md).
//!
//! A [`SlowDisk`] wraps a device, and passes its requests on until a [`Cache`] covers it. Then read `hits` go
//! from their reactor straight to a fast disk. All other requests are relayed to the `engine` on the cache's
//! own reactor, which alone changes the log and the `index`.
//!
//! This crate knows no pools: an [`Anchor`] stores the label that ties the slow disks to their cache. Begin
//! reading at [`Cache`], or at `engine::requests` for the path of a request.

mod cache;
mod device;
mod engine;
mod error;
mod fast_disks;
mod format;
mod hits;
mod index;
mod policy;
mod range_lock;
mod shared;
mod slow_disk;

pub use cache::{Anchor, Cache, Label, Setup, State, Stored};
pub use error::CacheError;
pub use fast_disks::FastDisk;
pub use policy::{Mode, Settings};
pub use shared::{Meter, Stats};
pub use slow_disk::SlowDisk;

/// Converts a count that is bounded by memory.
fn to_usize(count: u64) -> usize {
    usize::try_from(count).expect("addresses have 64 bits")
}
