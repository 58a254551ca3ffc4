//! Choosing the pool for a new volume or replica. Pure; the leader calls it before it proposes.

use crate::copy_size::{Arrivals, CopySize};
use crate::ids::{Bytes, NodeName, PoolName};
use crate::node::{Node, PoolObserved, PoolSpec};
use crate::space::{self, CommittedSpace, Room};
use crate::state::State;
use crate::volume::VolumeSpec;
use basalt_desired::PoolHealth;
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

/// Number of replicas in a pool, or of targets on a node, up to which only space counts. A few volumes differ
/// too much for their number to measure load.
pub(crate) const FEW_VOLUMES: u64 = 8;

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
    /// The demand of a volume with this specification, at a size.
    pub(crate) fn of(spec: &VolumeSpec, size: Bytes) -> Self {
        Self { size, thin: spec.thin, checksums: spec.has_checksums() }
    }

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

/// Zones that the replicas of a volume are in.
#[derive(Default)]
pub(crate) struct Spread<'a> {
    label: Option<&'a str>,
    taken: BTreeSet<Option<&'a String>>,
}

impl<'a> Spread<'a> {
    pub(crate) fn of<'p>(
        state: &'a State,
        label: Option<&'a str>,
        replicas: impl IntoIterator<Item = &'p Placement>,
    ) -> Self {
        Self { label, taken: replicas.into_iter().map(|placement| state.zone(placement, label)).collect() }
    }

    pub(crate) fn zones(&self) -> usize {
        self.taken.len()
    }

    /// Returns true if no replica is in the zone of this pool.
    pub(crate) fn is_new(&self, state: &State, placement: &Placement) -> bool {
        !self.taken.contains(&state.zone(placement, self.label))
    }
}

/// Properties of a volume that its hosts depend on.
#[derive(Clone, Copy, Default)]
pub(crate) struct Service {
    /// Block size, once the volume has one.
    pub(crate) block_size: Option<u32>,
    pub(crate) size: Bytes,
    /// Export by iSCSI.
    pub(crate) iscsi: bool,
    /// True if the data is to have only one replica.
    pub(crate) is_single: bool,
}

impl Service {
    /// Returns true if the node has the listeners that the volume's hosts need.
    pub(crate) fn is_offered_by(self, state: &State, node: &NodeName) -> bool {
        !self.iscsi || state.nodes().get(node).is_some_and(Node::has_portal)
    }
}

/// Chooses a fitting pool with much free space and few volumes.
///
/// `reserved` is space that commands which are not applied yet will take.
pub fn place(
    state: &State,
    selector: &Selector,
    demand: Demand,
    reserved: &BTreeMap<Placement, CommittedSpace>,
) -> Result<Placement, NoFit> {
    let (arrivals, spread, service) =
        (&state.arrivals(), &Spread::default(), Service { size: demand.size, ..Service::default() });
    let request = Request {
        selector,
        demand,
        claimed: &|_| Bytes(0),
        reserved,
        arrivals,
        spread,
        service,
        size: &|_| CopySize::default(),
        displaces_bases: false,
    };
    request.place(state, |_, _| true)
}

/// Request for the pool of one replica.
pub(crate) struct Request<'a> {
    pub(crate) selector: &'a Selector,
    pub(crate) demand: Demand,
    /// Part of the demand that a pool's claim includes already.
    pub(crate) claimed: &'a dyn Fn(&Placement) -> Bytes,
    /// Space that commands which are not applied yet will take.
    pub(crate) reserved: &'a BTreeMap<Placement, CommittedSpace>,
    pub(crate) arrivals: &'a Arrivals,
    pub(crate) spread: &'a Spread<'a>,
    pub(crate) service: Service,
    /// Data that the replica would bring to a pool.
    pub(crate) size: &'a dyn Fn(&Placement) -> CopySize,
    /// True if idle bases of backups give way to the replica.
    pub(crate) displaces_bases: bool,
}

/// Rank of a pool that fits. Earlier fields weigh more.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    offers_service: bool,
    in_new_zone: bool,
    /// True unless a disk of the pool is failing.
    is_trusted: bool,
    /// True if no base of a backup has to give way.
    keeps_bases: bool,
    /// True if the replica's data is sure to leave the pool below [`space::NEAR_FULL`].
    stays_roomy: bool,
    has_origin: bool,
}

/// Pool that fits.
struct Fit {
    placement: Placement,
    rank: Rank,
    free: Bytes,
    /// Number of its replicas. For a single replica, which is its own target, the node's targets are added.
    load: u64,
}

impl Request<'_> {
    /// Chooses among the pools with the highest [`Rank`] that are `open` to another replica. Of those whose
    /// room is comparable to the most, the least loaded wins, then the one with the most room, then the first
    /// by name.
    pub(crate) fn place(
        &self,
        state: &State,
        open: impl Fn(&NodeName, &PoolName) -> bool,
    ) -> Result<Placement, NoFit> {
        self.place_on(state, state.nodes().values(), open)
    }

    /// Chooses as [`Self::place`] does, among the pools of some nodes.
    pub(crate) fn place_on<'n>(
        &self,
        state: &State,
        nodes: impl IntoIterator<Item = &'n Node>,
        open: impl Fn(&NodeName, &PoolName) -> bool,
    ) -> Result<Placement, NoFit> {
        let mut refused = NoFit { demand: self.demand, ..NoFit::default() };
        let mut fits = Vec::new();
        for node in nodes {
            for (pool, spec) in &node.spec.pools {
                refused.pools += 1;
                let online = node.pool(pool).filter(|pool| pool.health == PoolHealth::Online);
                match online {
                    _ if !self.selector.chooses(&node.name, pool, spec) => refused.not_selected += 1,
                    _ if !open(&node.name, pool) => refused.occupied += 1,
                    _ if self.service.is_single && node.refuses_single_replicas(pool) => {
                        refused.write_back += 1
                    }
                    _ if node.spec.unschedulable || node.is_drained(pool) => refused.unschedulable += 1,
                    _ if state.cordons.contains_key(&node.name) => refused.cordoned += 1,
                    _ if !node.liveness.is_live() => refused.not_live += 1,
                    None => refused.not_online += 1,
                    Some(seen) if seen.other_disks().or(seen.unfit()).is_some() => refused.other_disks += 1,
                    Some(seen) if tears(seen.block_size, self.service.block_size) => {
                        refused.small_blocks += 1
                    }
                    Some(seen) if self.service.size > seen.volume_size_max() => refused.small_units += 1,
                    Some(seen) => {
                        let placement = Placement { node: node.name.clone(), pool: pool.clone() };
                        fits.extend(self.judge(state, &placement, spec, seen, &mut refused));
                    }
                }
            }
        }
        let Some((rank, most)) = fits.iter().map(|fit| (fit.rank, fit.free)).max() else {
            return Err(refused);
        };
        let best = fits.into_iter().filter(|fit| fit.rank == rank && is_comparable(fit.free, most));
        best.min_by_key(|fit| (fit.load, Reverse(fit.free))).map(|fit| fit.placement).ok_or(refused)
    }

    /// Ranks a pool that is in service, or counts why it has no room.
    fn judge(
        &self,
        state: &State,
        placement: &Placement,
        spec: &PoolSpec,
        observed: &PoolObserved,
        refused: &mut NoFit,
    ) -> Option<Fit> {
        let (demand, size) = (self.demand.without((self.claimed)(placement)), (self.size)(placement));
        let mut claim = state.claim(placement);
        claim.add(self.reserved.get(placement).copied().unwrap_or_default());
        let arriving = self.arrivals.get(placement).copied().unwrap_or_default();
        let room = Room::new(observed, spec.over_provisioning, claim);
        let needed = demand.claim(observed.allocation_unit).map(CommittedSpace::total);
        let keeps_bases = !self.displaces_bases || needed <= Some(demand.most(&room.expecting(arriving)));
        let room = if keeps_bases { room } else { state.room_without_bases(placement, observed, room) };
        let room = room.expecting(arriving);
        let free = demand.most(&room);
        if demand.thin && room.near_full {
            refused.near_full += 1;
        } else if needed.is_none_or(|needed| needed > free) {
            refused.too_small += 1;
            if free >= refused.largest_free {
                (refused.largest_free, refused.demand) = (free, demand);
            }
        } else if !size.least.is_zero() && !room.holds(size.least, space::REBUILD_STOP) {
            refused.would_fill += 1;
        } else {
            let rank = Rank {
                offers_service: self.service.is_offered_by(state, &placement.node),
                in_new_zone: self.spread.is_new(state, placement),
                is_trusted: state
                    .nodes
                    .get(&placement.node)
                    .is_some_and(|node| !node.distrusts(&placement.pool)),
                keeps_bases,
                stays_roomy: !demand.thin || room.holds(size.most, space::NEAR_FULL),
                has_origin: size.shares,
            };
            let targets = if self.service.is_single { target_load(state, &placement.node) } else { 0 };
            return Some(Fit {
                placement: placement.clone(),
                rank,
                load: claim.replicas.max(FEW_VOLUMES) + targets,
                free: if demand.thin { free.min(room.backing()) } else { free },
            });
        }
        None
    }
}

/// Returns true if a pool has enough room, beside another, to be preferred for having fewer volumes.
pub(crate) fn is_comparable(free: Bytes, other: Bytes) -> bool {
    free.0 >= other.0 / 2
}

/// Returns the number of volumes that a node serves, and at least [`FEW_VOLUMES`].
pub(crate) fn target_load(state: &State, node: &NodeName) -> u64 {
    let unmirrored = state.index.unmirrored.get(node).copied().unwrap_or_default();
    u64::from(state.targets_on(node) + unmirrored).max(FEW_VOLUMES)
}

/// Returns true if a pool is known to write less than a volume's block atomically.
pub(crate) fn tears(pool_block_size: Option<u32>, block_size: Option<u32>) -> bool {
    pool_block_size.is_some() && pool_block_size < block_size
}

/// Smallest block size among the pools that a later replica may go to.
pub(crate) fn smallest_block(state: &State, selector: &Selector) -> Option<u32> {
    let selector = &Selector { node: None, ..selector.clone() };
    let sizes = state.nodes().values().flat_map(|node| {
        let chosen = node.spec.pools.iter().filter(|(pool, spec)| selector.chooses(&node.name, pool, spec));
        chosen.filter_map(|(pool, _)| node.pool(pool)?.block_size)
    });
    sizes.min()
}
