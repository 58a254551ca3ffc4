//! Memory for input and output: aligned, owned, recycled.
//!
//! Owns [`Buffer`] (memory that moves with a request and comes back with its completion), [`BufferPool`]
//! (hands out and takes back without allocation), [`Lent`] (a read-only view of memory that someone else
//! owns) and [`Payload`] (what a request carries). A [`MemoryMap`] registers a pool's memory with a device.
//! Buffers are not `Send`: they stay on the reactor that took them, and a [`Loan`] lets another one use their
//! bytes. Never does I/O. Begin reading at [`Buffer`].
#![allow(unsafe_code, reason = "raw aligned memory is this crate's job")]

mod arena;
mod arena_heap;
mod block;
mod buffer;
mod buffer_quota;
mod checksums;
mod copy;
mod lent;
mod loan;
mod memory_map;
mod pages;
mod payload;
mod pool;
mod segment;
mod shared;
mod slab;

pub use arena::{Arena, HUGE_PAGE_BYTES};
pub use buffer::Buffer;
pub use buffer_quota::{BufferBudget, BufferQuota, PeerUsage};
pub use checksums::crc32c;
pub use copy::{copy_and_prefetch, fence_streams};
pub use lent::{Lender, Lent, prefetch};
pub use loan::{Loan, Loaned};
pub use memory_map::MemoryMap;
pub use payload::Payload;
pub use pool::{BufferPool, MAX_CLASS_BYTES, MIN_CLASS_BYTES, PoolStats, pool_bytes};
pub use segment::Segment;
pub use shared::{MemoryLender, SharedMemory, page_bytes};
pub use slab::{REGIONS_MAX, RegionChange, RegionId};

/// Alignment of every buffer's start in bytes, which satisfies O_DIRECT on every device. A page of the system
/// may be larger: [`page_bytes`].
pub const ALIGNMENT: usize = 4096;
