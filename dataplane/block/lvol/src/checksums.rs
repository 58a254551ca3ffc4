//! Checksums of data (docs/internals/checksums.md).
//!
//! This layer lies between a volume and its disks. A checksum belongs to a physical unit of 4 KiB, so
//! snapshots share it with the data.
//!
//! [`channel`] has the fast path, [`checker`] the rest, and [`cache`] the pages of the table that are
//! in memory. The pool's owner loads and stores these (`pool::regions`).

pub(crate) mod cache;
pub(crate) mod channel;
pub(crate) mod checker;
pub(crate) mod doubts;
mod entry_group;
pub(crate) mod repairs;

use std::collections::BTreeSet;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Mutex, MutexGuard, PoisonError};

use basalt_bdev::IoError;
use basalt_clock::planted;
use basalt_dma::{Payload, crc32c};
use basalt_reactor::Handle;

use crate::id::PoolId;
use crate::layout::checksum_log::SectorSums;
use crate::layout::checksums::{DISK_UNITS, Entry, SECTOR_BYTES};
use crate::layout::{DISKS_MAX, PAGE_BYTES};
use cache::PageCache;

/// Default of [`crate::Pool::set_checksum_memory`]. It covers 215 GiB of data.
pub const CHECKSUM_MEMORY_DEFAULT: u64 = 256 << 20;

/// Counters of a volume since its pool was imported.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Findings {
    /// Units that have failed their checksums.
    pub found: u64,
    /// Unverified units that have got a checksum without a write.
    pub adopted: u64,
}

/// State of a pool's checksums that all reactors share.
#[derive(Debug)]
pub(crate) struct Checksums {
    pub(crate) cache: PageCache,
    /// True once the pool's checksum log takes records.
    pub(crate) is_logging: AtomicBool,
    /// Units that have failed their checksums, by disk.
    pub(crate) mismatches: [AtomicU64; DISKS_MAX],
    /// Counter of the events that may change the suspects of a volume.
    pub(crate) changes: AtomicU64,
    /// Reads of data that verifiers have sent to the disks.
    pub(crate) verifier_reads_begun: AtomicU64,
    /// Reads of data that have returned to their verifiers.
    pub(crate) verifier_reads_ended: AtomicU64,
    /// Pages that have had suspects since the import. Locked only for those.
    suspect_pages: Mutex<BTreeSet<u64>>,
    poison: [u8; 16],
}

/// Switch of a volume's checksums. Snapshots and clones share that of their origin.
#[derive(Debug)]
pub(crate) struct Switch {
    /// Writes update the table.
    records: AtomicBool,
    /// The table has no stale entry for the volume's data, so reads are checked.
    checks: AtomicBool,
}

/// Result of comparing a unit with its entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ChecksumResult {
    Verified,
    Unverified,
    Corrupt,
}

impl ChecksumResult {
    pub(crate) fn of(entry: Entry, crc: u32) -> Self {
        match entry.is_trusted() {
            _ if entry.crc() == Some(crc) => Self::Verified,
            true if !planted!("lvol-checksum-not-checked") => Self::Corrupt,
            _ => Self::Unverified,
        }
    }
}

impl Switch {
    pub(crate) fn new(is_on: bool) -> Self {
        Self { records: is_on.into(), checks: is_on.into() }
    }

    #[inline]
    pub(crate) fn records(&self) -> bool {
        self.records.load(SeqCst)
    }

    pub(crate) fn checks(&self) -> bool {
        self.checks.load(SeqCst)
    }

    pub(crate) fn start_recording(&self) {
        self.records.store(true, SeqCst);
    }

    pub(crate) fn start_checking(&self) {
        self.checks.store(true, SeqCst);
    }
}

/// Returns the pattern that fills a sector of poison in a pool.
pub(crate) fn poison_pattern(pool: PoolId) -> [u8; 16] {
    (u128::from_le_bytes(pool.to_bytes()) ^ u128::from_le_bytes(*b"BASALT-LOST-DATA")).to_le_bytes()
}

impl Checksums {
    pub(crate) fn new(pool: PoolId) -> Self {
        Self {
            cache: PageCache::new(CHECKSUM_MEMORY_DEFAULT),
            is_logging: AtomicBool::new(false),
            mismatches: std::array::from_fn(|_| AtomicU64::new(0)),
            changes: AtomicU64::new(0),
            verifier_reads_begun: AtomicU64::new(0),
            verifier_reads_ended: AtomicU64::new(0),
            suspect_pages: Mutex::default(),
            poison: poison_pattern(pool),
        }
    }

    pub(crate) fn suspect_pages(&self) -> MutexGuard<'_, BTreeSet<u64>> {
        self.suspect_pages.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Notes that a page has gained or lost suspects.
    #[cold]
    pub(crate) fn note_suspects(&self, page: u64) {
        self.suspect_pages().insert(page);
        self.changes.fetch_add(1, SeqCst);
    }

    /// Fills whole sectors with poison.
    pub(crate) fn poison(&self, sectors: &mut [u8]) {
        sectors.as_chunks_mut().0.fill(self.poison);
    }

    /// Counts the sectors that hold poison.
    pub(crate) fn poisoned(&self, sectors: &[u8]) -> usize {
        sectors.chunks_exact(SECTOR_BYTES).filter(|sector| sector.first_chunk() == Some(&self.poison)).count()
    }

    pub(crate) fn has_poison(&self, payload: &Payload) -> bool {
        let contiguous = payload.still();
        if let Some(bytes) = contiguous {
            return self.poisoned(bytes) > 0;
        }
        let mut start = [0; 16];
        (0..payload.len()).step_by(SECTOR_BYTES).any(|at| {
            payload.copy_to(at, &mut start);
            start == self.poison
        })
    }

    /// Result of a read without checksums. A cache leaves poison in any volume, and may be gone since.
    pub(crate) fn refuse_poison(&self, payload: &Payload) -> Result<(), IoError> {
        if self.has_poison(payload) { Err(IoError::Medium) } else { Ok(()) }
    }

    /// Entry of a unit that was written with this content.
    pub(crate) fn entry_of(&self, content: &[u8]) -> Entry {
        let entry = Entry::trusted(crc32c(content));
        match self.poisoned(content) * SECTOR_BYTES {
            0 => entry,
            PAGE_BYTES => entry.with_bad(true),
            // A crash during the next write to the unit must not condemn its good sectors.
            _ => entry.doubted().with_bad(true),
        }
    }
}

/// CRC32C of a unit of zeroes.
pub(crate) fn zeroes_crc() -> u32 {
    crc32c(&[0; PAGE_BYTES])
}

/// CRC32C of each sector of a unit.
pub(crate) fn sector_sums(content: &[u8]) -> SectorSums {
    std::array::from_fn(|nth| crc32c(&content[nth * SECTOR_BYTES..][..SECTOR_BYTES]))
}

/// Copies a payload that a guest may change during its write. `None` for any other.
#[inline]
fn private_copy(payload: &Payload, handle: &Handle) -> Option<Payload> {
    let Payload::Lent(view) = payload else { return None };
    view.still().is_none().then(|| {
        let mut copy = handle.buffers().take_or_allocate(view.len());
        view.copy_to(0, &mut copy);
        copy.into()
    })
}

/// Index of the disk that holds a unit.
pub(crate) fn disk_of(unit: u64) -> usize {
    length(unit / DISK_UNITS)
}

/// Converts a number that is bounded by the size of a request.
pub(crate) fn length(number: u64) -> usize {
    usize::try_from(number).unwrap_or(usize::MAX)
}
