//! Caches of pools: specification, last report, and consent to single replicas (docs/guide/cache.md).
//!
//! A write-back cache that fails with dirty data takes its pool with it. Data without a second replica is
//! therefore kept off such a pool, unless the pool's specification allows it.

use super::{Node, NodeSpec, Nodes, Placement, PoolSpec, Problem};
use crate::ids::{Bytes, DiskPath, InvalidName, PoolName};
use crate::refusal_kind::RefusalKind;
use basalt_desired::{CacheMode, CacheState, DesiredCache, DiskDriver, NvmeName};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// Specification of a pool's cache.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CacheSpec {
    /// The fast disks: files or block devices of the kernel.
    pub disks: Vec<DiskPath>,
    /// Treatment of writes.
    pub mode: CacheMode,
    /// Length from which a sequential run bypasses the cache; 0: none does.
    pub sequential_cutoff: Bytes,
    /// Share of the cache that may be dirty, in percent.
    pub dirty_limit_percent: u8,
    /// Consent to volumes with one replica in write-back mode. Nodes are not told of it.
    pub allow_single_replicas: bool,
}

/// Default settings. The list of disks is empty, which is refused: the caller sets it.
impl Default for CacheSpec {
    fn default() -> Self {
        Self {
            disks: Vec::new(),
            mode: CacheMode::default(),
            sequential_cutoff: Bytes(DesiredCache::SEQUENTIAL_CUTOFF_DEFAULT),
            dirty_limit_percent: DesiredCache::DIRTY_LIMIT_DEFAULT,
            allow_single_replicas: false,
        }
    }
}

impl CacheSpec {
    /// Returns the settings that the node acts on.
    pub fn desired(&self) -> DesiredCache {
        DesiredCache {
            disks: self.disks.iter().map(ToString::to_string).collect(),
            mode: self.mode,
            sequential_cutoff: self.sequential_cutoff.0,
            dirty_limit_percent: self.dirty_limit_percent,
        }
    }

    /// Returns the specification that leads to a desired cache.
    pub fn of(desired: &DesiredCache, allow_single_replicas: bool) -> Result<Self, InvalidName> {
        Ok(Self {
            disks: desired.disks.iter().map(DiskPath::new).collect::<Result<_, _>>()?,
            mode: desired.mode,
            sequential_cutoff: Bytes(desired.sequential_cutoff),
            dirty_limit_percent: desired.dirty_limit_percent,
            allow_single_replicas,
        })
    }
}

/// Last report about a cache. The numbers may lag by half a minute.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CacheObserved {
    /// State.
    pub state: CacheState,
    /// Mode in effect.
    pub mode: CacheMode,
    /// Size.
    pub capacity: Bytes,
    /// Cached data, clean or dirty.
    pub used: Bytes,
    /// Data that the slow disks do not have yet.
    pub dirty: Bytes,
    /// Share of recent reads that the cache has answered, in percent; `None` before the first read.
    pub hit_percent: Option<u8>,
    /// Recent rate at which dirty data went to the slow disks.
    pub cleaned_per_second: Bytes,
    /// Reason why it is offline or lost.
    pub problem: Option<Problem>,
}

/// Reason why a cache, or a volume behind one, was refused.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "snake_case")]
pub enum CacheRefusal {
    /// Too few or too many disks.
    #[error("cache.disks of pool {0} must name 1 to 8 disks; for no cache, leave out the whole field cache")]
    DiskCount(PoolName),
    /// Dirty limit out of its range.
    #[error("cache.dirtyLimitPercent of pool {0} must be from 1 to 70")]
    DirtyLimit(PoolName),
    /// Cache of a pool that is driven from user space.
    #[error("pool {0} cannot have a cache under driver vfio: set driver to kernel, or remove the cache")]
    Vfio(PoolName),
    /// Disk that is named by address or serial number.
    #[error("cache disk {0} is not a path: name a file, or the disk's link in /dev/disk/by-id")]
    NotAPath(DiskPath),
    /// Disk with a second use.
    #[error("cache disk {0} is named twice in spec.pools: give each cache its own disks or partitions")]
    DiskShared(DiskPath),
    /// Single replica that would come to lie on a write-back pool.
    #[error(
        "the only replica would be on pool {} of node {}, and lost with its write-back cache: ask for at \
         least 2 replicas, or set cache.allowSingleReplicas of that pool",
        .0.pool, .0.node
    )]
    NoConsent(Placement),
    /// Write-back for a pool that holds a single replica.
    #[error(
        "pool {pool} holds the only replica of {data}, which would be lost with a write-back cache: raise \
         spec.replicas, drain the pool, choose another cache.mode, or set cache.allowSingleReplicas"
    )]
    HoldsSingleReplica {
        /// The pool.
        pool: PoolName,
        /// Kind and name of a volume or snapshot.
        data: String,
    },
}

impl CacheRefusal {
    pub(crate) fn kind(&self) -> RefusalKind {
        match self {
            Self::NoConsent(_) | Self::HoldsSingleReplica { .. } => RefusalKind::Precondition,
            _ => RefusalKind::Invalid,
        }
    }
}

impl PoolSpec {
    /// Returns the disks of the pool, then those of its cache.
    pub fn all_disks(&self) -> impl Iterator<Item = &DiskPath> {
        self.disks.iter().chain(self.cache.iter().flat_map(|cache| &cache.disks))
    }

    pub(crate) fn bars_single_replicas(&self) -> bool {
        self.cache
            .as_ref()
            .is_some_and(|cache| cache.mode == CacheMode::WriteBack && !cache.allow_single_replicas)
    }
}

impl NodeSpec {
    /// Refuses caches that are wrong in any state.
    pub(crate) fn check_caches(&self) -> Result<(), CacheRefusal> {
        let mut taken: BTreeSet<_> = self.pools.values().flat_map(|pool| &pool.disks).collect();
        for (name, pool) in &self.pools {
            let Some(cache) = &pool.cache else { continue };
            if pool.driver == DiskDriver::Vfio {
                return Err(CacheRefusal::Vfio(name.clone()));
            }
            if !(1..=DesiredCache::DISKS_MAX).contains(&cache.disks.len()) {
                return Err(CacheRefusal::DiskCount(name.clone()));
            }
            if !(1..=DesiredCache::DIRTY_LIMIT_MAX).contains(&cache.dirty_limit_percent) {
                return Err(CacheRefusal::DirtyLimit(name.clone()));
            }
            for disk in &cache.disks {
                if disk.as_str().parse::<NvmeName>().is_ok() {
                    return Err(CacheRefusal::NotAPath(disk.clone()));
                }
                if !taken.insert(disk) {
                    return Err(CacheRefusal::DiskShared(disk.clone()));
                }
            }
        }
        Ok(())
    }
}

impl Node {
    /// Returns true if a pool takes no further single replica. That lasts until its cache has left write-back
    /// and is drained.
    pub(crate) fn refuses_single_replicas(&self, pool: &PoolName) -> bool {
        let Some(spec) = self.spec.pools.get(pool) else { return false };
        let may_be_dirty = self.pool(pool).and_then(|seen| seen.cache.as_ref()).is_some_and(|seen| {
            matches!(
                (seen.state, seen.mode),
                (CacheState::Draining, _) | (CacheState::Online, CacheMode::WriteBack)
            )
        });
        spec.bars_single_replicas()
            || (may_be_dirty && spec.cache.as_ref().is_none_or(|cache| !cache.allow_single_replicas))
    }
}

impl Nodes {
    pub(crate) fn refuses_single_replicas(&self, placement: &Placement) -> bool {
        self.nodes.get(&placement.node).is_some_and(|node| node.refuses_single_replicas(&placement.pool))
    }

    /// Returns true for a write-back pool without consent to single replicas.
    pub(crate) fn bars_single_replicas(&self, placement: &Placement) -> bool {
        let spec = self.nodes.get(&placement.node).and_then(|node| node.spec.pools.get(&placement.pool));
        spec.is_some_and(PoolSpec::bars_single_replicas)
    }
}
