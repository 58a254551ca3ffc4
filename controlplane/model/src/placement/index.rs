//! The leader's index of the pools, from which a new volume gets a shortlist
//! (docs/decisions/0340-deltas-in-the-leader.md).
//!
//! The index only proposes nodes. Each of their pools is judged by the state, so a stale entry can make a
//! placement less even, but never wrong.

use super::{FEW_VOLUMES, Pools};
use crate::ids::{Bytes, NodeName};
use crate::nodes::{CommittedSpace, Nodes, Placement, Selector};
use crate::tables::edit;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// Pools of each zone that a shortlist takes from each of the two orders.
const POOLS_PER_ORDER: usize = 3;
/// Number of nodes up to which all pools are judged.
const FEW_NODES: usize = 16;

/// Pools that take new replicas, ordered within each zone.
#[derive(Debug, Default)]
pub struct PoolIndex {
    /// Orders by the value of the default zone label. None is empty.
    zones: BTreeMap<Option<String>, Orders>,
    /// Entries of the orders, with their zones.
    entries: BTreeMap<NodeName, Vec<(Option<String>, Entry)>>,
    /// Smallest block size of each node's pools, whether or not they take replicas.
    blocks: BTreeMap<NodeName, u32>,
    /// Number of nodes for each value of `blocks`.
    block_counts: BTreeMap<u32, usize>,
}

#[derive(Debug, Default, PartialEq)]
struct Orders {
    by_load: BTreeSet<Entry>,
    by_room: BTreeSet<(Reverse<Bytes>, Placement)>,
}

/// Pool, in the order in which placement prefers pools of comparable room.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Entry {
    load: u64,
    room: Reverse<Bytes>,
    pool: Placement,
}

impl PoolIndex {
    /// Reads the pools of a node again, after a change of the node or of its replicas.
    pub(crate) fn note(&mut self, pools: Pools<'_>, name: &NodeName) {
        self.note_block_size(pools, name);
        let (before, now) = (self.entries.remove(name).unwrap_or_default(), entries_of(pools, name));
        if before != now {
            for (zone, entry) in before {
                edit(&mut self.zones, &zone, |orders| {
                    orders.by_load.remove(&entry);
                    orders.by_room.remove(&(entry.room, entry.pool));
                });
            }
            for (zone, entry) in now.iter().cloned() {
                let orders = self.zones.entry(zone).or_default();
                orders.by_room.insert((entry.room, entry.pool.clone()));
                orders.by_load.insert(entry);
            }
        }
        self.entries.extend((!now.is_empty()).then(|| (name.clone(), now)));
    }

    /// Returns true if a shortlist can stand for all pools that this selector and spread label allow.
    pub(crate) fn covers(&self, selector: &Selector, spread_label: Option<&str>) -> bool {
        self.entries.len() > FEW_NODES
            && selector.pool.is_none()
            && selector.labels.is_empty()
            && spread_label.is_none_or(|label| label == Nodes::ZONE_LABEL)
    }

    pub(super) fn zones(&self) -> impl Iterator<Item = Option<&String>> {
        self.zones.keys().map(Option::as_ref)
    }

    /// Returns the nodes of the roomiest and of the least loaded pools of each zone. The order by load does
    /// not know the commands in flight, so their pools come last.
    pub(crate) fn shortlist(&self, reserved: &BTreeMap<Placement, CommittedSpace>) -> BTreeSet<&NodeName> {
        let mut nodes = BTreeSet::new();
        for Orders { by_load, by_room } in self.zones.values() {
            let pools = || by_load.iter().map(|entry| &entry.pool);
            let idle = pools().filter(|pool| !reserved.contains_key(*pool));
            let roomiest = by_room.iter().map(|(_, pool)| pool).take(POOLS_PER_ORDER);
            let chosen = idle.chain(pools()).take(POOLS_PER_ORDER).chain(roomiest);
            nodes.extend(chosen.map(|pool| &pool.node));
        }
        nodes
    }

    /// Returns the smallest block size among all pools.
    pub(crate) fn smallest_block(&self) -> Option<u32> {
        self.block_counts.keys().next().copied()
    }

    fn note_block_size(&mut self, pools: Pools<'_>, name: &NodeName) {
        if let Some(before) = self.blocks.remove(name) {
            edit(&mut self.block_counts, &before, |count| *count -= 1);
        }
        let node = pools.nodes.get(name);
        let sizes =
            node.iter().flat_map(|it| it.spec.pools.keys().filter_map(|pool| it.pool(pool)?.block_size));
        if let Some(size) = sizes.min() {
            self.blocks.insert(name.clone(), size);
            *self.block_counts.entry(size).or_default() += 1;
        }
    }
}

/// Returns the pools of a node that take new replicas, with their zones.
fn entries_of(pools: Pools<'_>, name: &NodeName) -> Vec<(Option<String>, Entry)> {
    let node =
        pools.nodes.get(name).filter(|it| it.liveness.is_live() && !pools.nodes.cordons().contains_key(name));
    let online = node.iter().flat_map(|it| it.lasting_pools().filter(|(pool, _)| it.has_online(pool)));
    let entries = online.filter_map(|(pool, _)| {
        let pool = Placement { node: name.clone(), pool: pool.clone() };
        let (zone, room) = (pools.nodes.zone(&pool, None).cloned(), pools.room(&pool)?);
        let load = room.claim.replicas.max(FEW_VOLUMES);
        Some((zone, Entry { load, room: Reverse(room.for_guarantee()), pool }))
    });
    entries.collect()
}
