//! Settings, and the filters that keep scans out of the cache.

use std::collections::VecDeque;
use std::ops::Range;

use crate::index::spread;
use crate::to_usize;

/// Sequential streams that are followed at once. The least recent one is forgotten.
const STREAMS_MAX: usize = 64;
/// Largest gap within a stream. Its hits leave gaps, because the engine does not see them.
const GAP_BYTES_MAX: u64 = 128 << 10;

/// Treatment of writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// Writes go to the slow disks. Reads and writes fill the cache.
    WriteThrough,
    /// Writes go to the cache, and later to the slow disks.
    WriteBack,
    /// Writes go to the slow disks. Only reads fill the cache.
    WriteAround,
    /// Nothing fills the cache, and only dirty lines are read from it.
    PassThrough,
}

/// Settings of a cache. All may change while it serves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Settings {
    /// Treatment of writes.
    pub mode: Mode,
    /// Length in bytes from which a sequential run bypasses the cache; 0: none does.
    pub sequential_cutoff: u64,
    /// Share of the cache that may be dirty. Further writes go to the slow disks.
    pub dirty_limit_percent: u8,
}

impl Settings {
    /// Settings of a cache whose real ones are not known yet.
    pub const DORMANT: Self = Self { mode: Mode::PassThrough, sequential_cutoff: 0, dirty_limit_percent: 0 };
}

/// Detector of sequential streams: their ends and lengths, the most recent first.
#[derive(Default)]
pub(crate) struct Streams(VecDeque<(u64, u64)>);

impl Streams {
    /// Notes a request, and returns the length of its stream.
    pub(crate) fn note(&mut self, bytes: &Range<u64>) -> u64 {
        let found = self.0.iter().position(|(end, _)| (*end..=end + GAP_BYTES_MAX).contains(&bytes.start));
        let before = found.and_then(|at| self.0.remove(at)).map_or(0, |(_, length)| length);
        self.0.truncate(STREAMS_MAX - 1);
        self.0.push_front((bytes.end, before + (bytes.end - bytes.start)));
        self.0[0].1
    }
}

/// Ghost cache: one-byte fingerprints of the lines that were missed lately.
pub(crate) struct Ghosts(Vec<u8>);

impl Ghosts {
    pub(crate) fn new(slots: u64) -> Self {
        Self(vec![0; to_usize(slots / 2)])
    }

    /// Notes a miss. Returns true if its first line was missed before.
    pub(crate) fn note(&mut self, keys: Range<u64>) -> bool {
        let mut is_known = None;
        for key in keys {
            let hash = spread(key, (self.0.len() as u64) << 8);
            let fingerprint = hash.to_le_bytes()[0].max(1);
            let before = std::mem::replace(&mut self.0[to_usize(hash >> 8)], fingerprint);
            is_known.get_or_insert(before == fingerprint);
        }
        is_known == Some(true)
    }
}
