//! Types for placement: the address of a pool, a selector, a demand for space, and the reason why none fits.

use super::{CommittedSpace, PoolSpec, Room};
use crate::ids::{Bytes, NodeName, PoolName};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;

/// Node and pool of a volume's data.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Placement {
    /// The node.
    pub node: NodeName,
    /// The pool on it.
    pub pool: PoolName,
}

/// Choice of pools by a user. An empty one fits every pool.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Selector {
    /// Node of the first replica; `None` for any.
    pub node: Option<NodeName>,
    /// Name of the pool; `None` for any.
    pub pool: Option<PoolName>,
    /// Labels that a pool must all have.
    pub labels: BTreeMap<String, String>,
    /// Preferred node of a new volume, used if it fits. This hint for the leader is not persisted with the
    /// volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub preferred: Option<NodeName>,
}

impl Selector {
    /// Returns true if a volume may be in this pool.
    pub fn chooses(&self, node: &NodeName, pool: &PoolName, spec: &PoolSpec) -> bool {
        self.node.as_ref().is_none_or(|name| name == node)
            && self.pool.as_ref().is_none_or(|name| name == pool)
            && self.labels.iter().all(|(key, value)| spec.labels.get(key) == Some(value))
    }
}

/// Reasons why no pool fits, each with the number of pools that it rules out.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NoFit {
    /// Pools of the cluster.
    pub pools: u32,
    /// Pools that the selector rules out.
    pub not_selected: u32,
    /// Pools on nodes with another replica of the volume.
    #[serde(default)]
    pub occupied: u32,
    /// Pools that are drained, or on nodes that take no new volumes.
    pub unschedulable: u32,
    /// Pools on cordoned nodes.
    #[serde(skip)]
    pub cordoned: u32,
    /// Pools on nodes that are not connected.
    pub not_live: u32,
    /// Pools that are not in service.
    pub not_online: u32,
    /// Pools whose disks differ from their specification.
    #[serde(default)]
    pub other_disks: u32,
    /// Pools with smaller blocks than the volume's.
    #[serde(skip)]
    pub small_blocks: u32,
    /// Pools whose extent maps cannot address the volume's size.
    #[serde(skip)]
    pub small_units: u32,
    /// Pools with a write-back cache and without consent to single replicas.
    #[serde(skip)]
    pub write_back: u32,
    /// Pools on nodes that hold the most replicas that a node may.
    #[serde(skip)]
    pub node_full: u32,
    /// Pools that are too full for thin volumes.
    pub near_full: u32,
    /// Pools that the data of a thin replica would fill beyond the limit of rebuilds.
    #[serde(skip)]
    pub would_fill: u32,
    /// Pools without enough free space.
    pub too_small: u32,
    /// The most free space among those that are too small.
    pub largest_free: Bytes,
    /// Space that is needed in that pool.
    pub demand: Demand,
}

/// Space demand of a new volume.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Demand {
    /// Size.
    pub size: Bytes,
    /// Thin provisioning: it takes space when it is first written.
    pub thin: bool,
    /// Checksums: its pool needs a checksum table.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub checksums: bool,
}

impl Demand {
    /// Returns the claim on a pool with this extent size; `None` if it does not fit a number.
    pub fn claim(self, allocation_unit: Bytes) -> Option<CommittedSpace> {
        let table =
            CommittedSpace { checksummed: self.checksums.into(), replicas: 1, ..CommittedSpace::default() };
        if self.thin {
            return Some(CommittedSpace { promised: self.size, ..table });
        }
        self.size.round_up(allocation_unit).map(|size| CommittedSpace { guaranteed: size, ..table })
    }

    /// Returns the demand that remains once a part of it is met.
    pub(crate) fn without(self, part: Bytes) -> Self {
        Self { size: Bytes(self.size.0.saturating_sub(part.0)), ..self }
    }

    /// Returns the largest size of this kind for which there is room.
    pub fn most(self, room: &Room) -> Bytes {
        let room = room.for_checksums(self.checksums);
        if self.thin { room.for_promise() } else { room.for_guarantee() }
    }
}

impl std::error::Error for NoFit {}

impl fmt::Display for NoFit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.pools == 0 {
            return f.write_str("there is no pool yet");
        }
        if self.matches_none() {
            let pools = self.pools;
            return write!(
                f,
                "no pool matches spec.topology (there are {pools}): check the names and labels in it"
            );
        }
        write!(f, "no pool can take it: of {} pools", self.pools)?;
        let reasons = [
            (self.not_selected, "not selected"),
            (self.occupied, "on nodes that hold a copy of it"),
            (self.unschedulable, "drained or on unschedulable nodes"),
            (self.cordoned, "on cordoned nodes"),
            (self.not_live, "on nodes that are not connected"),
            (self.not_online, "not online"),
            (self.other_disks, "running without some of their disks, or differing from their specification"),
            (
                self.small_blocks,
                "with blocks of 512 bytes, where a power failure could tear its blocks of 4096",
            ),
            (
                self.small_units,
                "whose volumes cannot be so large (at most 256Ti, or 16Ti with an allocationUnit of 64Ki)",
            ),
            (
                self.write_back,
                "with a write-back cache (raise spec.replicas, or set cache.allowSingleReplicas)",
            ),
            (self.node_full, "on nodes at their limit of replicas and snapshot copies"),
            (self.near_full, "too full for thin volumes"),
            (self.would_fill, "without room for the data that it holds"),
            (self.too_small, "with too little free space"),
        ];
        for (count, reason) in reasons.into_iter().filter(|(count, _)| *count > 0) {
            write!(f, ", {count} {reason}")?;
        }
        if self.too_small > 0 {
            // Free space is rounded down and needed space up, so that the numbers explain the refusal.
            let (largest, needed) = (self.largest_free.at_most(), self.demand.size.at_least());
            match self.demand.thin {
                true => write!(
                    f,
                    " (the largest may promise {largest} more to thin volumes, and {needed} are asked for; the pools' \
                     overProvisioningPercent sets the limit)"
                )?,
                false => write!(f, " (the largest has {largest} free, and {needed} are needed)")?,
            }
        }
        Ok(())
    }
}

impl NoFit {
    /// Returns true if there are pools, and the topology selects none of them.
    pub(crate) const fn matches_none(&self) -> bool {
        self.pools > 0 && self.not_selected == self.pools
    }

    /// Returns true if all selected pools are drained or on unschedulable nodes, so that room would not help.
    pub(crate) const fn is_closed(&self) -> bool {
        self.unschedulable > 0 && self.unschedulable + self.not_selected == self.pools
    }

    /// Returns true if the volume may fit once a pool comes into service: no pool in service is too small.
    #[must_use]
    pub const fn is_waiting(&self) -> bool {
        self.too_small == 0
            && self.near_full == 0
            && (self.pools == 0 || self.cordoned + self.not_live + self.not_online + self.other_disks > 0)
    }
}
