//! Admission: the checks for room in a pool.

use super::expendable::Displaced;
use super::volumes::SIZE_MAX;
use crate::ids::Bytes;
use crate::node::PoolObserved;
use crate::old_levels::OldRule;
use crate::placement::{Demand, Placement};
use crate::refusal::{Field, Refusal, Rule};
use crate::replica_set::ReplicaSet;
use crate::space::{CommittedSpace, Room};
use crate::state::State;
use basalt_desired::PoolHealth;

impl State {
    /// Claim of a volume on a pool, if there is room for the part that it does not have yet.
    pub(super) fn room_for(
        &self,
        placement: &Placement,
        demand: Demand,
        has: CommittedSpace,
    ) -> Result<CommittedSpace, Refusal> {
        let (observed, room) = self.usable(placement)?;
        self.check_disks_match(placement)?;
        self.check_room(placement, (observed, &room), demand, has)
    }

    /// Same as [`Self::room_for`], but idle bases of backups give way.
    pub(super) fn make_room(
        &self,
        placement: &Placement,
        demand: Demand,
        has: CommittedSpace,
        displaced: &mut Displaced,
    ) -> Result<CommittedSpace, Refusal> {
        self.admit(placement, displaced, |observed, room| {
            self.check_room(placement, (observed, room), demand, has)
        })
    }

    fn check_room(
        &self,
        placement: &Placement,
        (observed, room): (&PoolObserved, &Room),
        demand: Demand,
        has: CommittedSpace,
    ) -> Result<CommittedSpace, Refusal> {
        let Placement { node, pool } = placement.clone();
        if !OldRule::UncheckedSizes.holds_at(self.level) && demand.size > observed.volume_size_max() {
            return Err(Refusal::OutOfRange { field: Field::Size, rule: Rule::Addressable });
        }
        if demand.thin && room.near_full {
            return Err(Refusal::PoolNearFull { node, pool });
        }
        let free = demand.most(room);
        match demand.claim(observed.allocation_unit) {
            Some(claim) if claim.total().0 <= has.total().0.saturating_add(free.0) => Ok(claim),
            claim => {
                let needed = claim.map_or(SIZE_MAX, CommittedSpace::total);
                let needed = Bytes(needed.0 - has.total().0);
                Err(Refusal::PoolTooSmall { node, pool, free, needed })
            }
        }
    }

    /// Checks for room in the pool of each member that is in service, or in the main pool if there is none.
    /// A stale replica does not block the change. A member in a read-only pool may stay in sync, so it needs
    /// the room too.
    pub(super) fn room_in_members(
        &self,
        replicas: ReplicaSet<'_>,
        mut room: impl FnMut(&Placement) -> Result<CommittedSpace, Refusal>,
    ) -> Result<CommittedSpace, Refusal> {
        let mut claim = None;
        let all = replicas.members().map(|member| member.placement);
        for placement in all.filter(|placement| self.is_live(&placement.node)) {
            if self.usable(placement).is_ok() {
                claim = Some(room(placement)?);
            } else if self.read_only_room(placement).is_some()
                && let Err(lack @ (Refusal::PoolTooSmall { .. } | Refusal::Trash(_))) = room(placement)
            {
                return Err(lack);
            }
        }
        claim.map_or_else(|| room(replicas.main().placement), Ok)
    }

    /// Last report about a read-only pool, and its room.
    pub(super) fn read_only_room(&self, placement: &Placement) -> Option<(&PoolObserved, Room)> {
        let observed = self.nodes.get(&placement.node)?.pool(&placement.pool)?;
        let counts = !OldRule::RoughRoom.holds_at(self.level) && observed.health == PoolHealth::ReadOnly;
        counts.then_some(observed).zip(self.room(placement))
    }

    /// Last report about a pool that is in service, and its room.
    pub(super) fn usable(&self, placement: &Placement) -> Result<(&PoolObserved, Room), Refusal> {
        let Placement { node, pool } = placement;
        let present = self.nodes.get(node).filter(|node| node.spec.pools.contains_key(pool));
        let observed = present.and_then(|node| node.pool(pool));
        match (observed.filter(|observed| observed.health == PoolHealth::Online), self.room(placement)) {
            (Some(observed), Some(room)) => Ok((observed, room)),
            _ => Err(Refusal::PoolNotUsable { node: node.clone(), pool: pool.clone() }),
        }
    }
}
