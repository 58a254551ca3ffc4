//! Pools of a node: rules for changing their disks, pools that accept no new data, and abandoned pools.

use super::Applier;
use crate::command::{FeatureLevel, Receipt};
use crate::ids::{Bytes, DiskPath, NodeName, PoolName, VolumeId};
use crate::nodes::{DiskObserved, Node, NodeSpec, PoolSpec, Tombstone, space};
use crate::old_levels::OldRule;
use crate::refusal::Refusal;
use crate::trash::Trashed;
use basalt_desired::{DiskHealth, PoolHealth};

impl Applier<'_> {
    /// Refuses a specification that removes a non-empty pool, or a disk that such a pool needs.
    pub(super) fn check_pools(&self, node: &Node, spec: &NodeSpec) -> Result<(), Refusal> {
        for (pool, present) in &node.spec.pools {
            let volumes = self.occupants(node).filter(|held| *held == pool).count() as u64;
            if volumes == 0 {
                continue;
            }
            let Some(asked) = spec.pools.get(pool) else {
                let (node, pool) = (node.name.clone(), pool.clone());
                return Err(Refusal::PoolHoldsVolumes { node, pool, volumes });
            };
            if !OldRule::UncheckedDisks.holds_at(self.state.level) && !node.is_lost(pool) {
                check_disks(self.state.level, node, pool, present, asked, volumes)?;
            }
        }
        Ok(())
    }

    /// Forgets the data on a pool whose disks are lost. Its tombstones are kept, as the disks may come back.
    pub(super) fn abandon_pool(&mut self, name: &NodeName, pool: &PoolName) -> Result<Receipt, Refusal> {
        let node = self.node(name)?;
        if !node.spec.pools.contains_key(pool) {
            return Err(Refusal::NoSuchPool { node: name.clone(), pool: pool.clone() });
        }
        if node.has_online(pool) {
            return Err(Refusal::PoolOnline { node: name.clone(), pool: pool.clone() });
        }
        if !node.abandoned_pools.contains(pool) {
            let may_replace =
                !OldRule::NoReplacements.holds_at(self.state.level) && !node.replacements.contains_key(pool);
            self.touch_node(name, |node| {
                node.abandoned_pools.insert(pool.clone());
                if may_replace {
                    node.propose_replacement(pool);
                }
            });
            if may_replace {
                self.changes.desired(name);
            }
        }
        self.detach_from_lost(name);
        self.refresh_copies(name);
        self.abandon_trashed_replicas(name);
        // Trash entries are abandoned with their disks.
        let kept = self.state.trash.on(name).filter(|entry| entry.placement_on(name).pool == *pool);
        let kept: Vec<_> = kept.map(Trashed::id).collect();
        kept.into_iter().for_each(|id| self.purge(id));
        // A replica's tombstone stays unchanged, because its volume may still exist.
        let single =
            |tombstone: &&Tombstone| tombstone.pool == *pool && !self.state.has_copy(name, tombstone.volume);
        let orders: Vec<_> = self.state.tombstones_on(name).filter(single).cloned().collect();
        orders.into_iter().for_each(|tombstone| self.forget(tombstone));
        Ok(Receipt::Done)
    }

    /// Forgets a volume or snapshot on an abandoned pool or node.
    pub(super) fn forget(&mut self, tombstone: Tombstone) {
        let id = tombstone.volume;
        if !self.is_taken(id) {
            return;
        }
        // An abandoned node is not bound to a daemon that could receive a tombstone.
        if self.state.nodes.get(&tombstone.node).is_some_and(|node| !node.abandoned) {
            let node = tombstone.node.clone();
            self.touch_node(&node, |node| node.forgotten.push(tombstone));
        }
        self.remove(id);
        self.remove_trash(id);
    }

    /// Confirms that a node has carried out the tombstone of a replica or of forgotten data.
    pub(super) fn confirm_forgotten(
        &mut self,
        name: &NodeName,
        id: VolumeId,
        generation: u64,
    ) -> Result<Receipt, Refusal> {
        let ordered = |tombstone: &Tombstone| tombstone.volume == id && tombstone.generation == generation;
        if self.state.dropped.get(name, id).is_some_and(|copy| ordered(&copy.tombstone)) {
            let saved = self.state.dropped.remove(name, id).and_then(|copy| copy.saved_as);
            saved.into_iter().for_each(|snapshot| self.discard_saved(*snapshot));
            self.changes.desired(name);
            return Ok(Receipt::Done);
        }
        if !self.state.nodes.get(name).is_some_and(|node| node.forgotten.iter().any(ordered)) {
            return Err(Refusal::NoSuchTombstone { volume: id });
        }
        self.touch_node(name, |node| node.forgotten.retain(|tombstone| !ordered(tombstone)));
        self.changes.desired(name);
        Ok(Receipt::Done)
    }

    /// Returns the pool of each replica on a node, including replicas whose deletion the node has not
    /// reported. Until it does, the node may serve the data to hosts, and must stay registered to receive the
    /// deletion. No deletion waits for disks that were declared lost.
    pub(super) fn occupants<'a>(&'a self, node: &'a Node) -> impl Iterator<Item = &'a PoolName> {
        let name = &node.name;
        let in_use = self.state.data.datasets_on(name).flat_map(|dataset| dataset.replicas.placements());
        let trash = self.state.trash.on(name).filter(|entry| entry.reclaimable_on(name).is_none());
        let all = in_use.chain(trash.flat_map(Trashed::placements));
        let dropped = self
            .state
            .dropped
            .tombstones_on(name)
            .map(|tombstone| &tombstone.pool)
            .filter(|pool| !node.is_lost(pool));
        all.filter(|placement| placement.node == *name).map(|placement| &placement.pool).chain(dropped)
    }
}

/// Checks a change to the disks of a non-empty pool. An open pool without a cache may lose disks while one
/// stays, if the others have room: its node empties them, and gives up no data. The first entry needs a new
/// disk in its place, because it is most likely the lead. The node keeps the real lead in any case.
///
/// Otherwise a disk in service keeps its path. Any other entry can get a new path, because a wrong path
/// loses nothing and can be corrected. An entry can be removed only if the node has reported that the disk
/// does not belong to the pool.
fn check_disks(
    level: FeatureLevel,
    node: &Node,
    pool: &PoolName,
    present: &PoolSpec,
    asked: &PoolSpec,
    volumes: u64,
) -> Result<(), Refusal> {
    let gone: Vec<&DiskPath> = present.disks.iter().filter(|disk| !asked.disks.contains(disk)).collect();
    let seen = |disk: &DiskPath| node.observed.pools.get(pool).and_then(|seen| seen.disks.get(disk));
    let runs =
        node.pool(pool).is_some_and(|seen| matches!(seen.health, PoolHealth::Online | PoolHealth::ReadOnly));
    let in_service = |disk: &DiskPath| {
        let health = seen(disk).map(|disk| disk.health);
        runs && matches!(health, Some(DiskHealth::Online | DiskHealth::Suspected))
    };
    let named_anew = asked.disks.iter().filter(|disk| !present.disks.contains(disk)).count();
    let may_shrink = level >= FeatureLevel::DISK_REMOVAL
        && present.cache.is_none()
        && asked.cache.is_none()
        && gone.len() < present.disks.len()
        && (named_anew > 0 || present.disks.first().is_some_and(|lead| asked.disks.contains(lead)));
    if let Some(observed) = node.pool(pool).filter(|_| may_shrink && runs) {
        // The size of a new disk is unknown, so only the node can check the room then.
        let emptied: Vec<_> = gone.into_iter().filter(|disk| named_anew == 0 && in_service(disk)).collect();
        let sizes = emptied.iter().filter_map(|disk| seen(disk)).map(|disk| disk.capacity.0);
        let rest = sizes.fold(observed.capacity.0, u64::saturating_sub);
        let (used, room) = (observed.used, Bytes(rest / 100 * space::FULL));
        return emptied.first().filter(|_| used > room).map_or(Ok(()), |disk| {
            let (node, pool, disk) = (node.name.clone(), pool.clone(), (*disk).clone());
            Err(Refusal::DisksTooSmall { node, pool, disk, used, room })
        });
    }
    if let Some(disk) = gone.iter().find(|disk| in_service(disk)) {
        let (node, pool, disk) = (node.name.clone(), pool.clone(), (*disk).clone());
        return Err(Refusal::DiskInService { node, pool, disk, volumes });
    }
    let stranger = |disk: &DiskObserved| {
        disk.is_not_the_pools() || (!OldRule::CopiedDisksStay.holds_at(level) && disk.may_be_a_copy())
    };
    let missed = gone.iter().filter(|disk| !seen(disk).is_some_and(stranger));
    if let Some(disk) = missed.skip(named_anew).last() {
        let (node, pool, disk) = (node.name.clone(), pool.clone(), (*disk).clone());
        return Err(Refusal::DiskNeeded { node, pool, disk, volumes });
    }
    Ok(())
}
