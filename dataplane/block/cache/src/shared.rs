//! State of a cache that all reactors see.

use std::ops::Range;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Mutex, Weak};

use basalt_bdev::BlockDevice;
use basalt_bdev::relay::Relay;
use basalt_clock::planted;
use basalt_reactor::Remote;

use crate::fast_disks::SlotMap;
use crate::format::{LINE_BITS, LINE_BYTES, Layout};
use crate::index::Index;

/// Bits of an address that are the offset on its disk.
const OFFSET_BITS: u32 = LINE_BITS + LINE_BYTES.ilog2();

pub(crate) struct Shared {
    pub(crate) layout: Layout,
    pub(crate) map: SlotMap,
    pub(crate) fast: Vec<Arc<dyn BlockDevice>>,
    pub(crate) index: Index,
    /// Oldest position that is not reused.
    pub(crate) tail: AtomicU64,
    /// Oldest position that may be read. It is above the tail while older segments await their replay.
    pub(crate) floor: AtomicU64,
    /// End of the durable log.
    pub(crate) written: AtomicU64,
    /// False if clean lines are not to be read.
    pub(crate) serves_hits: AtomicBool,
    /// Relay to the engine. It is closed when the cache has ended. Unserved requests are submitted again.
    pub(crate) jobs: Arc<Relay<Access>>,
    /// Reactors with a hit reader, which are woken at the end.
    pub(crate) reactors: Mutex<Vec<Remote>>,
    pub(crate) counters: Counters,
}

#[derive(Default)]
pub(crate) struct Counters {
    pub(crate) hits: AtomicU64,
    pub(crate) misses: AtomicU64,
    pub(crate) cleaned_lines: AtomicU64,
    pub(crate) corrupt_lines: AtomicU64,
    pub(crate) dirty_lines_max: AtomicU64,
}

/// Message of a relayed request.
#[derive(Clone)]
pub(crate) struct Access {
    /// Addresses, as made by [`address`].
    pub(crate) bytes: Range<u64>,
    /// True if the request must not fill the cache.
    pub(crate) is_uncached: bool,
}

/// Figures of a cache. Counters begin when it opens.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stats {
    /// Size of the log.
    pub capacity_bytes: u64,
    /// Cached data, clean or dirty.
    pub used_bytes: u64,
    /// Data that the slow disks may lack.
    pub dirty_bytes: u64,
    /// Most dirty data.
    pub dirty_limit_bytes: u64,
    /// Dirty data that has become clean.
    pub cleaned_bytes: u64,
    /// Reads that needed no slow disk.
    pub read_hits: u64,
    /// All other reads.
    pub read_misses: u64,
    /// Reads of a line from a fast disk that have failed its checksum.
    pub corrupt_lines: u64,
}

/// Reader of a cache's figures, for any thread.
#[derive(Clone, Debug)]
pub struct Meter(pub(crate) Weak<Shared>);

impl Meter {
    /// Current figures; `None` once the cache has ended and released its disks.
    #[must_use]
    pub fn stats(&self) -> Option<Stats> {
        let shared = self.0.upgrade()?;
        let bytes = |lines: &AtomicU64| lines.load(Relaxed) * LINE_BYTES;
        Some(Stats {
            capacity_bytes: shared.layout.slots * LINE_BYTES,
            used_bytes: bytes(&shared.index.used),
            dirty_bytes: bytes(&shared.index.dirty),
            dirty_limit_bytes: bytes(&shared.counters.dirty_lines_max),
            cleaned_bytes: bytes(&shared.counters.cleaned_lines),
            read_hits: shared.counters.hits.load(Relaxed),
            read_misses: shared.counters.misses.load(Relaxed),
            corrupt_lines: shared.counters.corrupt_lines.load(Relaxed),
        })
    }
}

impl Shared {
    #[inline]
    pub(crate) fn tail(&self) -> u64 {
        self.tail.load(SeqCst)
    }

    #[inline]
    pub(crate) fn written(&self) -> u64 {
        self.written.load(SeqCst)
    }

    #[inline]
    pub(crate) fn slot(&self, position: u64) -> u64 {
        position % self.layout.slots
    }

    /// Position of a key's line, readable or not. If its slot is reused meanwhile, it is below the new tail.
    #[inline]
    pub(crate) fn position(&self, key: u64) -> Option<u64> {
        let tail = self.tail();
        Some(tail + self.slot(self.index.find(key)? + self.layout.slots - self.slot(tail)))
    }

    /// Position of a key's line, if it is known to be current.
    #[inline]
    pub(crate) fn lookup(&self, key: u64) -> Option<u64> {
        let floor = self.floor.load(SeqCst);
        self.position(key).filter(|position| *position >= floor || planted!("cache-read-before-replay"))
    }

    /// True if a read of `position` that has just ended saw the right line.
    #[inline]
    pub(crate) fn is_intact(&self, position: u64) -> bool {
        position >= self.tail() || planted!("cache-reused-slot-believed")
    }
}

/// Address of a byte among all slow disks. Divided by the size of a line, it is that line's key.
#[inline]
pub(crate) fn address(disk: u8, offset: u64) -> u64 {
    u64::from(disk) << OFFSET_BITS | offset
}

/// Disk and offset of an address.
pub(crate) fn split(address: u64) -> (u8, u64) {
    ((address >> OFFSET_BITS).to_le_bytes()[0], address % (1 << OFFSET_BITS))
}

/// Keys of the lines that these addresses touch.
#[inline]
pub(crate) fn keys_of(bytes: &Range<u64>) -> Range<u64> {
    bytes.start / LINE_BYTES..bytes.end.div_ceil(LINE_BYTES)
}
