//! The room of placement: the cluster's policies, and the choice of the pool for a new volume or replica.

mod balance;
mod copy_size;
mod groups;
mod index;

pub(crate) use balance::{Balance, Policies, Rebalance};
pub use balance::{
    BalanceRefusal, BalanceRequest, BalanceView, Move, MoveKind, MoveStage, MoveView, RebalanceView,
};
pub(crate) use copy_size::{Arrivals, CopySize};
pub(crate) use groups::Crowd;
pub use groups::GroupPlan;
pub use index::PoolIndex;

use crate::data::{Data, Volume, VolumeSpec};
use crate::ids::{Bytes, NodeName, PoolName};
use crate::nodes::{
    CommittedSpace, Demand, NoFit, Node, Nodes, Placement, PoolObserved, PoolSpec, Room, Selector, space,
};
use basalt_desired::PoolHealth;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// Number of replicas in a pool, or of targets on a node, up to which only space counts. A few volumes differ
/// too much for their number to measure load.
pub(crate) const FEW_VOLUMES: u64 = 8;

/// Number of peers from which a node seeks no more. Fewer peers need fewer links; more peers share the
/// rebuilds after the node's loss.
const PEERS_WANTED: usize = 32;

/// Zones and nodes that the replicas of a volume are in.
#[derive(Clone, Default)]
pub(crate) struct Spread<'a> {
    label: Option<&'a str>,
    taken: BTreeSet<Option<&'a String>>,
    holders: Vec<NodeName>,
    crowd: Crowd<'a>,
}

impl<'a> Spread<'a> {
    pub(crate) fn of<'p>(
        nodes: &'a Nodes,
        label: Option<&'a str>,
        replicas: impl IntoIterator<Item = &'p Placement>,
    ) -> Self {
        let (taken, holders) = replicas
            .into_iter()
            .map(|placement| (nodes.zone(placement, label), placement.node.clone()))
            .unzip();
        Self { label, taken, holders, crowd: Crowd::default() }
    }

    /// Makes [`Self::choose`] avoid the other members of the volume's spread group.
    pub(crate) fn avoiding(self, crowd: Crowd<'a>) -> Self {
        Self { crowd, ..self }
    }

    /// Returns the fewest members of its group that the volume is served beside, given a replica on `node`.
    pub(crate) fn crowding(&self, node: &NodeName) -> usize {
        self.holders.iter().map(|holder| self.crowd.on(holder)).fold(self.crowd.on(node), Ord::min)
    }

    pub(crate) fn zones(&self) -> usize {
        self.taken.len()
    }

    /// Returns true if no replica is in the zone of this pool.
    pub(crate) fn is_new(&self, nodes: &Nodes, placement: &Placement) -> bool {
        !self.taken.contains(&nodes.zone(placement, self.label))
    }

    /// Chooses the pool for one more replica, by the rules of [`Request::place`].
    pub(crate) fn choose<'f>(
        &self,
        pools: Pools<'_>,
        fits: impl Iterator<Item = &'f Fit>,
    ) -> Option<Placement> {
        let rank_of = |fit: &Fit| Rank {
            in_new_zone: self.is_new(pools.nodes, &fit.placement),
            crowding: Reverse(self.crowding(&fit.placement.node)),
            ..fit.rank
        };
        let ranked: Vec<(Rank, &Fit)> = fits.map(|fit| (rank_of(fit), fit)).collect();
        let (highest, most) = ranked.iter().map(|(rank, fit)| (*rank, fit.free)).max()?;
        let best = ranked.into_iter().filter(|(rank, fit)| *rank == highest && is_comparable(fit.free, most));
        let surplus = |fit: &Fit| self.surplus_peers(pools.data, &fit.placement.node);
        best.min_by_key(|(_, fit)| (surplus(fit), fit.load, Reverse(fit.free)))
            .map(|(_, fit)| fit.placement.clone())
    }

    /// Returns true if a replica in this pool is spread as well as in any pool of the index.
    pub(crate) fn is_best_zone(&self, nodes: &Nodes, placement: &Placement, index: &PoolIndex) -> bool {
        self.is_new(nodes, placement) || index.zones().all(|zone| self.taken.contains(&zone))
    }

    /// Returns the number of new pairs of peers that a replica on `node` would make, of nodes that both have
    /// [`PEERS_WANTED`]. A node with fewer is open to all, or else a new node would get no replicas.
    fn surplus_peers(&self, data: &Data, node: &NodeName) -> usize {
        let enough = |name: &NodeName| data.peers_of(name).filter(|peers| peers.len() >= PEERS_WANTED);
        let Some(peers) = enough(node) else { return 0 };
        self.holders.iter().filter(|holder| !peers.contains_key(*holder) && enough(holder).is_some()).count()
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
    pub(crate) fn is_offered_by(self, nodes: &Nodes, node: &NodeName) -> bool {
        !self.iscsi || nodes.get(node).is_some_and(Node::has_portal)
    }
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
    /// Number of replicas that the node gets: this one, and those of the snapshots that follow it.
    pub(crate) replicas: usize,
}

/// Rank of a pool that fits. Earlier fields weigh more.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    offers_service: bool,
    /// False until [`Spread::choose`] sets it, so that a [`Fit`] holds for every replica of a volume.
    in_new_zone: bool,
    /// True unless a disk of the pool is failing.
    is_trusted: bool,
    /// Zero until [`Spread::choose`] sets it to [`Spread::crowding`].
    crowding: Reverse<usize>,
    /// True if no base of a backup has to give way.
    keeps_bases: bool,
    /// True if the replica's data is sure to leave the pool below [`space::NEAR_FULL`].
    stays_roomy: bool,
    has_origin: bool,
}

/// Pool that fits.
pub(crate) struct Fit {
    pub(crate) placement: Placement,
    rank: Rank,
    free: Bytes,
    /// Number of its replicas. For a single replica, which is its own target, the node's targets are added.
    load: u64,
}

impl Fit {
    /// Returns true if only its zone or group could rank another pool above this one, for a blank volume.
    pub(crate) fn is_flawless(&self) -> bool {
        self.rank.offers_service && self.rank.is_trusted && self.rank.keeps_bases && self.rank.stays_roomy
    }
}

impl Request<'_> {
    /// Chooses among the pools with the highest [`Rank`] that are `open` to another replica. Of those whose
    /// room is comparable to the most, the one that adds the fewest surplus peers wins, then the least
    /// loaded, then the one with the most room, then the first by name.
    pub(crate) fn place(
        &self,
        pools: Pools<'_>,
        open: impl Fn(&NodeName, &PoolName) -> bool,
    ) -> Result<Placement, NoFit> {
        self.place_on(pools, pools.nodes.all().values(), open)
    }

    /// Chooses as [`Self::place`] does, among the pools of some nodes.
    pub(crate) fn place_on<'n>(
        &self,
        pools: Pools<'_>,
        nodes: impl IntoIterator<Item = &'n Node>,
        open: impl Fn(&NodeName, &PoolName) -> bool,
    ) -> Result<Placement, NoFit> {
        let (fits, refused) = self.fits(pools, nodes, open);
        self.spread.choose(pools, fits.iter()).ok_or(refused)
    }

    /// Returns the pools of some nodes that fit, and the reasons why the others do not.
    pub(crate) fn fits<'n>(
        &self,
        pools: Pools<'_>,
        nodes: impl IntoIterator<Item = &'n Node>,
        open: impl Fn(&NodeName, &PoolName) -> bool,
    ) -> (Vec<Fit>, NoFit) {
        let mut refused = NoFit { demand: self.demand, ..NoFit::default() };
        let mut fits = Vec::new();
        for node in nodes {
            for (pool, spec) in &node.spec.pools {
                basalt_clock::mark!("pool-considered");
                refused.pools += 1;
                let online = node.pool(pool).filter(|pool| pool.health == PoolHealth::Online);
                match online {
                    _ if !self.selector.chooses(&node.name, pool, spec) => refused.not_selected += 1,
                    _ if !open(&node.name, pool) => refused.occupied += 1,
                    _ if self.service.is_single && node.refuses_single_replicas(pool) => {
                        refused.write_back += 1
                    }
                    _ if node.spec.unschedulable || node.is_drained(pool) => refused.unschedulable += 1,
                    _ if pools.nodes.cordons().contains_key(&node.name) => refused.cordoned += 1,
                    _ if !node.liveness.is_live() => refused.not_live += 1,
                    None => refused.not_online += 1,
                    Some(seen) if seen.other_disks().or(seen.unfit()).is_some() => refused.other_disks += 1,
                    Some(seen) if tears(seen.block_size, self.service.block_size) => {
                        refused.small_blocks += 1
                    }
                    Some(seen) if self.service.size > seen.volume_size_max() => refused.small_units += 1,
                    Some(_) if !pools.has_slots(&node.name, self.replicas, self.reserved) => {
                        refused.node_full += 1
                    }
                    Some(seen) => {
                        let placement = Placement { node: node.name.clone(), pool: pool.clone() };
                        fits.extend(self.judge(pools, &placement, spec, seen, &mut refused));
                    }
                }
            }
        }
        (fits, refused)
    }

    /// Ranks a pool that is in service, or counts why it has no room.
    fn judge(
        &self,
        pools: Pools<'_>,
        placement: &Placement,
        spec: &PoolSpec,
        observed: &PoolObserved,
        refused: &mut NoFit,
    ) -> Option<Fit> {
        let (demand, size) = (self.demand.without((self.claimed)(placement)), (self.size)(placement));
        let mut claim = pools.data.claim(placement);
        claim.add(self.reserved.get(placement).copied().unwrap_or_default());
        let arriving = self.arrivals.get(placement).copied().unwrap_or_default();
        let room = Room::new(observed, spec.over_provisioning, claim);
        let needed = demand.claim(observed.allocation_unit).map(CommittedSpace::total);
        let keeps_bases = !self.displaces_bases || needed <= Some(demand.most(&room.expecting(arriving)));
        let room = if keeps_bases { room } else { pools.data.room_without_bases(placement, observed, room) };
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
                offers_service: self.service.is_offered_by(pools.nodes, &placement.node),
                in_new_zone: false,
                is_trusted: pools
                    .nodes
                    .get(&placement.node)
                    .is_some_and(|node| !node.distrusts(&placement.pool)),
                crowding: Reverse(0),
                keeps_bases,
                stays_roomy: !demand.thin || room.holds(size.most, space::NEAR_FULL),
                has_origin: size.shares,
            };
            let targets = if self.service.is_single { target_load(pools, &placement.node) } else { 0 };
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
pub(crate) fn target_load(pools: Pools<'_>, node: &NodeName) -> u64 {
    let unmirrored = pools.data.unmirrored_on(node);
    u64::from(pools.data.targets_on(node) + unmirrored).max(FEW_VOLUMES)
}

/// Returns true if a pool is known to write less than a volume's block atomically.
pub(crate) fn tears(pool_block_size: Option<u32>, block_size: Option<u32>) -> bool {
    pool_block_size.is_some() && pool_block_size < block_size
}

/// Smallest block size among the pools that a later replica may go to.
pub(crate) fn smallest_block(nodes: &Nodes, selector: &Selector) -> Option<u32> {
    let selector = &Selector { node: None, ..selector.clone() };
    let sizes = nodes.all().values().flat_map(|node| {
        let chosen = node.spec.pools.iter().filter(|(pool, spec)| selector.chooses(&node.name, pool, spec));
        chosen.filter_map(|(pool, _)| node.pool(pool)?.block_size)
    });
    sizes.min()
}

/// View of the pools together with the data in them.
#[derive(Clone, Copy)]
pub(crate) struct Pools<'a> {
    nodes: &'a Nodes,
    data: &'a Data,
    /// False while entries are replayed from before clones shared the data of their origins.
    has_origins: bool,
}

impl<'a> Pools<'a> {
    pub(crate) fn new(nodes: &'a Nodes, data: &'a Data, has_origins: bool) -> Self {
        Self { nodes, data, has_origins }
    }

    /// Returns the peers of a node that has [`PEERS_WANTED`], and at most twice as many. A node with fewer
    /// prefers none.
    pub(crate) fn preferred_peers(&self, node: &NodeName) -> impl Iterator<Item = &'a NodeName> + use<'a> {
        let peers = self.data.peers_of(node).filter(|peers| peers.len() >= PEERS_WANTED);
        peers.into_iter().flat_map(BTreeMap::keys).take(2 * PEERS_WANTED)
    }

    /// The room of a pool, from its node's last report; `None` for an unknown pool.
    pub(crate) fn room(&self, placement: &Placement) -> Option<Room> {
        let node = self.nodes.get(&placement.node)?;
        let spec = node.spec.pools.get(&placement.pool)?;
        Some(Room::new(node.pool(&placement.pool)?, spec.over_provisioning, self.data.claim(placement)))
    }

    /// Returns true if a node stays within [`Data::REPLICAS_ON_NODE_MAX`] with `more` replicas, beside those
    /// of commands that are not applied yet.
    pub(crate) fn has_slots(
        &self,
        node: &NodeName,
        more: usize,
        reserved: &BTreeMap<Placement, CommittedSpace>,
    ) -> bool {
        let pools = self.nodes.get(node).into_iter().flat_map(|node| node.spec.pools.keys());
        let claims =
            pools.filter_map(|pool| reserved.get(&Placement { node: node.clone(), pool: pool.clone() }));
        let coming: u64 = claims.map(|claim| claim.replicas).sum();
        (self.data.count_on(node) + more) as u64 + coming <= Data::REPLICAS_ON_NODE_MAX as u64
    }

    /// Claim that a new replica would have on a pool.
    pub(crate) fn claim_of(&self, placement: &Placement, demand: Demand) -> CommittedSpace {
        let pool = self.nodes.get(&placement.node).and_then(|node| node.pool(&placement.pool));
        demand.claim(pool.map_or(Volume::SIZE_UNIT, |pool| pool.allocation_unit)).unwrap_or_default()
    }

    /// Returns the default count of a volume with this selector, whose node binds only the first replica.
    pub(crate) fn default_replicas(&self, selector: &Selector) -> u8 {
        let selector = Selector { node: None, ..selector.clone() };
        let fits =
            |node: &&Node| node.lasting_pools().any(|(pool, spec)| selector.chooses(&node.name, pool, spec));
        let counts = (1..=VolumeSpec::REPLICAS_DEFAULT).zip(self.nodes.all().values().filter(fits));
        counts.last().map_or(1, |(count, _)| count)
    }

    /// Returns true if a pool with thin volumes is above the low watermark, so that replicas elsewhere are
    /// preferred.
    pub(crate) fn is_under_pressure(&self, placement: &Placement) -> bool {
        self.stays_under_pressure(placement, Bytes(0))
    }

    pub(crate) fn stays_under_pressure(&self, placement: &Placement, freed: Bytes) -> bool {
        let pool = self.nodes.get(&placement.node).and_then(|node| node.pool(&placement.pool));
        !self.data.claim(placement).promised.is_zero()
            && pool.is_some_and(|pool| {
                space::exceeds(
                    Bytes(pool.used.0.saturating_sub(freed.0)),
                    pool.capacity,
                    LOW_WATERMARK_PERCENT,
                )
            })
    }
}

/// Low watermark: moves out of a pool stop at this usage. They start above [`space::NEAR_FULL`].
pub(crate) const LOW_WATERMARK_PERCENT: u64 = 80;
