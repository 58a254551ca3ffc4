//! Translation layer that makes a zoned disk an ordinary block device (docs/internals/zoned.md).
//!
//! The zones hold one `log`, and a `map` in memory says where each block is. One task, the `writer`, makes
//! all changes and runs the `collector`. Reads run beside it, in the `store`. `recovery` rebuilds the map.
//!
//! This crate knows no drivers and no pools. A driver implements [`ZonedDisk`]. Begin reading at
//! [`TranslatedDisk`].

mod bitmaps;
mod collector;
mod device;
mod disk;
mod error;
mod format;
mod log;
mod map;
mod medium;
mod recovery;
mod scan;
mod store;
mod writer;

pub use device::{Options, Stats, TranslatedDisk};
pub use disk::{Zone, ZoneCommand, ZoneState, ZonedDisk};
pub use error::ZonedError;
pub use medium::erase;

/// Converts a count that is bounded by memory.
fn to_usize(count: u64) -> usize {
    usize::try_from(count).expect("addresses have 64 bits")
}
