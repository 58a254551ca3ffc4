//! Admission: the checks for room in a pool.

use crate::checks::SIZE_MAX;
use crate::data::{Need, ReplicaSet, Volume, VolumeSpec};
use crate::ids::{Bytes, VolumeId};
use crate::nodes::{CacheRefusal, CommittedSpace, Demand, Node, NodeSpec, Placement, PoolObserved, Room};
use crate::old_levels::OldRule;
use crate::refusal::{Field, Refusal, Rule};
use crate::state::State;
use basalt_desired::PoolHealth;

impl State {
    /// Claim of a volume on a pool, if there is room for the part that it does not have yet.
    pub(crate) fn room_for(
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
    pub(crate) fn make_room(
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
    pub(crate) fn room_in_members(
        &self,
        replicas: ReplicaSet<'_>,
        mut room: impl FnMut(&Placement) -> Result<CommittedSpace, Refusal>,
    ) -> Result<CommittedSpace, Refusal> {
        let mut claim = None;
        let all = replicas.members().map(|member| member.placement);
        for placement in all.filter(|placement| self.nodes.is_live(&placement.node)) {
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
    pub(crate) fn read_only_room(&self, placement: &Placement) -> Option<(&PoolObserved, Room)> {
        let observed = self.nodes.get(&placement.node)?.pool(&placement.pool)?;
        let counts = !OldRule::RoughRoom.holds_at(self.level) && observed.health == PoolHealth::ReadOnly;
        counts.then_some(observed).zip(self.room(placement))
    }

    /// Last report about a pool that is in service, and its room.
    pub(crate) fn usable(&self, placement: &Placement) -> Result<(&PoolObserved, Room), Refusal> {
        let Placement { node, pool } = placement;
        let present = self.nodes.get(node).filter(|node| node.spec.pools.contains_key(pool));
        let observed = present.and_then(|node| node.pool(pool));
        match (observed.filter(|observed| observed.health == PoolHealth::Online), self.room(placement)) {
            (Some(observed), Some(room)) => Ok((observed, room)),
            _ => Err(Refusal::PoolNotUsable { node: node.clone(), pool: pool.clone() }),
        }
    }

    /// Runs a check for room in a pool. If it passes only without some bases, they are added to `displaced`.
    /// A read-only pool admits nothing, but a lack of room is reported first.
    pub(crate) fn admit(
        &self,
        placement: &Placement,
        displaced: &mut Displaced,
        check: impl Fn(&PoolObserved, &Room) -> Result<CommittedSpace, Refusal>,
    ) -> Result<CommittedSpace, Refusal> {
        if let Some((observed, room)) = self.read_only_room(placement) {
            check(observed, &room)?;
        }
        let (observed, room) = self.usable(placement)?;
        self.check_disks_match(placement)?;
        let mut answer = check(observed, &room);
        if answer.is_ok() {
            return answer;
        }
        let mut bases: Vec<_> =
            self.data.idle_bases(placement).filter(|it| Some(it.id) != displaced.spared).collect();
        // Those that go for another pool come first, then the largest.
        bases.sort_by_key(|base| {
            let size = base.footprint.0.saturating_add(self.data.exclusive(base, placement));
            std::cmp::Reverse((displaced.bases.contains(&base.id), size))
        });
        let (mut observed, mut room) = (observed.clone(), room);
        for base in bases {
            self.data.leave_out(base, placement, &mut observed, &mut room);
            displaced.bases.push(base.id);
            answer = check(&observed, &room);
            if answer.is_ok() {
                break;
            }
        }
        answer
    }

    /// Refuses new data on a pool whose disks differ from its specification.
    pub(crate) fn check_disks_match(&self, placement: &Placement) -> Result<(), Refusal> {
        let observed = self.nodes.get(&placement.node).and_then(|node| node.pool(&placement.pool));
        let problem = observed.and_then(PoolObserved::other_disks);
        let Some(problem) = problem.filter(|_| !OldRule::UncheckedDisks.holds_at(self.level)) else {
            return Ok(());
        };
        let (Placement { node, pool }, problem) = (placement.clone(), problem.message.clone());
        Err(Refusal::PoolHasOtherDisks { node, pool, problem })
    }

    /// Checks that a volume of this specification may have a replica in a pool.
    pub(crate) fn check_consent(&self, spec: &VolumeSpec, pool: &Placement) -> Result<(), CacheRefusal> {
        match spec.replicas == 1 && self.nodes.refuses_single_replicas(pool) {
            true => Err(CacheRefusal::NoConsent(pool.clone())),
            false => Ok(()),
        }
    }

    /// Checks that an existing volume keeps its data in the pools that allow a new specification.
    pub(crate) fn check_consent_to_stay(
        &self,
        volume: &Volume,
        spec: &VolumeSpec,
    ) -> Result<(), CacheRefusal> {
        let set = volume.replicas();
        if set.suffices(Need::Keep, |pool| self.check_consent(spec, pool).is_ok()) {
            return Ok(());
        }
        let sound = set.members().filter(|member| !member.is_lost());
        let refusal = sound.filter_map(|member| self.check_consent(spec, member.placement).err()).last();
        refusal.map_or_else(|| self.check_consent(spec, &volume.placement), Err)
    }

    /// Refuses a specification under which a pool begins to bar single replicas that it holds. Volumes in the
    /// trash are checked when they return.
    pub(crate) fn check_write_back(&self, node: &Node, spec: &NodeSpec) -> Result<(), CacheRefusal> {
        for (pool, asked) in &spec.pools {
            let here = Placement { node: node.name.clone(), pool: pool.clone() };
            if !asked.bars_single_replicas() || self.nodes.bars_single_replicas(&here) {
                continue;
            }
            let volumes = (self.volumes_on(&node.name))
                .filter(|volume| volume.spec.replicas == 1 && !volume.is_going())
                .filter(|volume| volume.placements().any(|at| *at == here))
                .map(|volume| format!("volume {}", volume.name));
            let snapshots = (self.snapshots_on(&node.name))
                .filter(|snapshot| !self.volumes().contains_key(&snapshot.source) && !snapshot.is_going())
                .filter(|snapshot| snapshot.placements().eq([&here]))
                .map(|snapshot| format!("snapshot {}", snapshot.name));
            if let Some(data) = volumes.chain(snapshots).next() {
                return Err(CacheRefusal::HoldsSingleReplica { pool: pool.clone(), data });
            }
        }
        Ok(())
    }
}

/// Bases that a command deletes for their space, once nothing can refuse it any more.
#[derive(Default)]
pub(crate) struct Displaced {
    pub(crate) bases: Vec<VolumeId>,
    /// Snapshot that the command reads.
    spared: Option<VolumeId>,
}

impl Displaced {
    pub(crate) fn sparing(spared: Option<VolumeId>) -> Self {
        Self { bases: Vec::new(), spared }
    }
}
