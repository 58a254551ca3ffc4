//! Cache of a pool: its part of a `StorageNode`'s spec and status.

#![allow(
    unreachable_pub,
    reason = "KubeSchema copies each struct, with its visibility, into a function body"
)]

use kube::KubeSchema;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::Size;

/// Form of the cut-off. It is a pattern because the apiserver's estimate of costs leaves no room for a rule
/// that parses a quantity of each pool.
const CUTOFF: &str = "^[0-9]+([.][0-9]+)?([KMGT]i|[kMGT])?$";

/// Fast disks in front of those of a pool.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct Cache {
    /// Absolute paths of 1 to 8 block devices or files, by a name that survives a reboot. No other pool or
    /// cache may use them. After a change the node drains the cache, and makes a new one.
    #[schemars(length(min = 1, max = 8), inner(length(min = 2, max = 255)))]
    #[x_kube(
        merge_strategy = ListMerge::Set,
        validation = Rule::new("self.all(d, d.startsWith('/') && !d.matches('/[.]?[.]?(/|$)'))").message(
            "spec.pools[].cache.disks must be absolute paths without ., .., // or a final /, for example \
            /dev/disk/by-id/nvme-..."),
        validation = Rule::new(
            "self.all(d, !d.matches('^/dev/((sd|vd|xvd|hd|nvme)[a-z0-9]+|dm-[0-9]+)$'))").message(
            "spec.pools[].cache.disks must be names that survive a reboot: use the link in /dev/disk/by-id")
    )]
    pub disks: Vec<String>,

    /// Treatment of writes. `WriteThrough` (default): they go to the pool's disks and to the cache.
    /// `WriteBack`: they go to the cache first, so the pool is lost if the cache fails with dirty data.
    /// `WriteAround`: only reads fill the cache. `PassThrough`: the cache is neither filled nor read.
    #[serde(default)]
    pub mode: CacheMode,

    /// Length from which a sequential run bypasses the cache, as a quantity. With 0 none does. Absent: 128Ki.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("pattern" = CUTOFF, "minimum" = 0))]
    pub sequential_cutoff: Option<Size>,

    /// Share of the cache that may be dirty, in percent: from 1 to 70. Absent: 20.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[x_kube(validation = Rule::new("self >= 1 && self <= 70").message(
        "spec.pools[].cache.dirtyLimitPercent must be from 1 to 70"))]
    pub dirty_limit_percent: Option<i32>,

    /// If true, volumes with one replica may be on the pool in the mode `WriteBack`. They are lost if the
    /// cache fails with dirty data. Default: false.
    #[serde(default)]
    pub allow_single_replicas: bool,
}

impl Cache {
    /// Returns true if the pool takes no volume with one replica.
    #[must_use]
    pub fn bars_single_replicas(&self) -> bool {
        self.mode == CacheMode::WriteBack && !self.allow_single_replicas
    }
}

/// Mode of a cache.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum CacheMode {
    /// Writes go to the slow disks. Reads and writes fill the cache.
    #[default]
    WriteThrough,
    /// Writes go to the cache, and later to the slow disks.
    WriteBack,
    /// Writes go to the slow disks. Only reads fill the cache.
    WriteAround,
    /// The cache is neither filled nor read.
    PassThrough,
}

/// One cache as it was reported.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct CacheStatus {
    /// State of the cache.
    pub state: CacheState,
    /// Mode in effect.
    pub mode: CacheMode,
    /// Size, as a quantity.
    pub capacity: String,
    /// Cached data, clean or dirty, as a quantity.
    pub used: String,
    /// Data that the pool's disks do not have yet, as a quantity.
    pub dirty: String,
    /// Share of recent reads that the cache has answered, in percent. Absent before the first read.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hit_percent: Option<i32>,
    /// Recent rate at which dirty data went to the pool's disks, as a quantity.
    pub cleaned_per_second: String,
    /// Problem of the cache, if there is one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub message: Option<String>,
}

/// State of a cache.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, PartialEq, Eq)]
pub enum CacheState {
    /// In service.
    Online,
    /// In service, and writing all dirty data to the pool's disks.
    Draining,
    /// Out of service. The pool serves without it.
    Offline,
    /// Failed or missing with dirty data. The pool serves nothing.
    Lost,
    /// The node is not connected.
    Unknown,
}
