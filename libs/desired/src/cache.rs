//! Cache of a pool: its settings and its observed state (docs/guide/cache.md).

use serde::{Deserialize, Serialize};

use crate::Problem;

/// Cache that a pool should have.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DesiredCache {
    /// Paths of the fast disks. After a change the node drains the cache, and makes a new one.
    pub disks: Vec<String>,
    /// Treatment of writes.
    pub mode: CacheMode,
    /// Length in bytes from which a sequential run bypasses the cache; 0: none does.
    pub sequential_cutoff: u64,
    /// Share of the cache that may be dirty, in percent.
    pub dirty_limit_percent: u8,
}

impl DesiredCache {
    /// Most disks of a cache.
    pub const DISKS_MAX: usize = 8;
    /// Default of [`Self::sequential_cutoff`].
    pub const SEQUENTIAL_CUTOFF_DEFAULT: u64 = 128 << 10;
    /// Default of [`Self::dirty_limit_percent`].
    pub const DIRTY_LIMIT_DEFAULT: u8 = 20;
    /// Highest [`Self::dirty_limit_percent`]. The lowest is 1.
    pub const DIRTY_LIMIT_MAX: u8 = 70;
}

/// Mode of a cache.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CacheMode {
    /// Writes go to the slow disks. Reads and writes fill the cache.
    #[default]
    WriteThrough,
    /// Writes go to the cache, and later to the slow disks.
    WriteBack,
    /// Writes go to the slow disks. Only reads fill the cache.
    WriteAround,
    /// The cache is neither filled nor read, but stays valid.
    PassThrough,
}

/// State of a cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CacheState {
    /// In service.
    Online,
    /// In service, and writing all dirty data to the slow disks: it has left write-back, or is being removed.
    Draining,
    /// Not attached, or dropped after a failure. The pool serves without it.
    Offline,
    /// Failed or missing with dirty data. The pool serves nothing.
    Lost,
}

/// Observed state of a cache. The figures may lag by half a minute.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CacheReport {
    /// State.
    pub state: CacheState,
    /// Mode in effect.
    pub mode: CacheMode,
    /// Size in bytes.
    pub capacity: u64,
    /// Bytes of cached data, clean or dirty.
    pub used: u64,
    /// Bytes that the slow disks do not have yet.
    pub dirty: u64,
    /// Share of recent reads that the cache has answered, in percent; `None` before the first read.
    pub hit_percent: Option<u8>,
    /// Recent rate at which dirty data went to the slow disks.
    pub cleaned_bytes_per_second: u64,
    /// Reason why it is offline or lost, or the disks that return corrupt data.
    pub problem: Option<Problem>,
}
