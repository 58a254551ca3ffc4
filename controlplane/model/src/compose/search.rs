//! The search for the pools of a new volume.

use super::Site;
use crate::data::{ReplicaRefusal, Snapshot, VolumeSpec};
use crate::ids::{Bytes, NodeName, PoolName};
use crate::nodes::{CommittedSpace, Demand, NoFit, Placement, Selector};
use crate::placement::{self, Arrivals, CopySize, Crowd, Fit, PoolIndex, Request, Service, Spread};
use crate::refusal::Refusal;
use crate::state::State;
use basalt_clock::Random;
use std::collections::{BTreeMap, BTreeSet};

/// Search for the pools of a new volume.
pub(super) struct Search<'a> {
    state: &'a State,
    reserved: &'a BTreeMap<Placement, CommittedSpace>,
    /// The leader's index, if its shortlist serves this volume.
    index: Option<&'a PoolIndex>,
    arrivals: Arrivals,
    /// Nodes of the shortlist that were judged, and their flawless pools.
    shortlist: (BTreeSet<&'a NodeName>, Vec<Fit>),
    /// Verdict on all pools for a replica which is not bound to a node. It holds for all replicas.
    fits: Option<(Vec<Fit>, NoFit)>,
    spec: &'a VolumeSpec,
    /// True if the request has stated no count.
    is_default: bool,
    demand: Demand,
    source: Option<&'a Snapshot>,
    crowd: Crowd<'a>,
}

impl<'a> Search<'a> {
    pub(super) fn new(
        Site { state, reserved, groups, index }: Site<'a>,
        spec: &'a VolumeSpec,
        is_default: bool,
        demand: Demand,
        source: Option<&'a Snapshot>,
    ) -> Self {
        let label = spec.replica_policy.spread_label.as_deref();
        let index = index.filter(|index| source.is_none() && index.covers(&spec.selector, label));
        let (arrivals, shortlist) = (state.pools().arrivals(), Default::default());
        let (crowd, fits) =
            (state.data.crowd_for(&spec.replica_policy, source.map(|it| it.id), groups), None);
        Self { state, reserved, index, arrivals, shortlist, fits, spec, is_default, demand, source, crowd }
    }

    /// Smallest block size among the pools that a later replica may go to.
    pub(super) fn smallest_block(&self) -> Option<u32> {
        let of_all = || placement::smallest_block(&self.state.nodes, &self.spec.selector);
        self.index.map_or_else(of_all, PoolIndex::smallest_block)
    }

    /// Pools of the first replicas, at least one, the target's first. A restored volume begins on the holders
    /// of its snapshot. A volume that begins with too few replicas gets the others by rebuilds.
    pub(super) fn all(
        &mut self,
        preferred: Option<&NodeName>,
        random: &mut dyn Random,
    ) -> Result<Vec<Placement>, Refusal> {
        let asked: &'a Selector = &self.spec.selector;
        let preferred = preferred.filter(|node| self.service().is_offered_by(&self.state.nodes, node));
        if let Some(snapshot) = self.source {
            let named = |held: &Placement| {
                asked.node.iter().all(|node| *node == held.node)
                    && asked.pool.iter().all(|pool| *pool == held.pool)
            };
            if !snapshot.placements().any(named) {
                let Placement { node, pool } = snapshot.placement.clone();
                return Err(Refusal::SnapshotElsewhere { snapshot: snapshot.name.clone(), node, pool });
            }
            // An import was placed for this volume, and holds its space.
            if !snapshot.reserved_for(self.demand).is_zero()
                && self.state.nodes.is_live(&snapshot.placement.node)
            {
                return Ok(vec![snapshot.placement.clone()]);
            }
        }
        let (first, is_target) = self.first(preferred).map_err(Refusal::NoFit)?;
        let target = is_target.then(|| first.node.clone());
        let mut chosen = vec![first];
        for found in 1..self.spec.replicas {
            match self.next(None, &chosen) {
                Ok(placement) => chosen.push(placement),
                Err(_) if u32::from(found) >= self.least_replicas() && self.may_add_later(&chosen) => break,
                Err(no_fit) => {
                    return Err(
                        ReplicaRefusal::TooFewNodes { wanted: self.spec.replicas, found, no_fit }.into()
                    );
                }
            }
        }
        if chosen.len() > 1 {
            // The random part spreads volumes that are proposed together.
            chosen.sort_by_cached_key(|Placement { node, .. }| {
                let is_closed = !self.service().is_offered_by(&self.state.nodes, node);
                let targets =
                    (placement::target_load(self.state.pools(), node), self.state.data.targets_on(node));
                (Some(node) != target.as_ref(), is_closed, self.crowd.on(node), targets, random.next_u64())
            });
        }
        Ok(chosen)
    }

    /// Chooses the pool of the first replica, and returns true if that is on a node which was asked for. The
    /// `preferred` node gives way to one with fewer members of the volume's group.
    fn first(&mut self, preferred: Option<&NodeName>) -> Result<(Placement, bool), NoFit> {
        let (policy, required) = (&self.spec.replica_policy, self.spec.selector.node.as_ref());
        if let Some(pinned) = &policy.pinned_node {
            let found = self.next(Some(pinned), &[]);
            if found.is_ok() || self.source.is_none() {
                return Ok((found?, true));
            }
            // A restore begins beside its snapshot, and then moves to the pinned node, which must have room.
            let source = self.source.take();
            let has_room = self.next(Some(pinned), &[]);
            self.source = source;
            has_room?;
        }
        let (crowd, asked) = (self.crowd, required.or(preferred));
        let first = self.next(asked, &[]).or_else(|_| self.next(required, &[]))?;
        let other = crowd.less_crowded(&first, || self.next(required, &[]).ok());
        let first = other.filter(|_| !policy.follow_pod).unwrap_or(first);
        let is_asked = asked == Some(&first.node);
        Ok((first, is_asked))
    }

    /// Returns the fewest replicas with which the volume may begin: a majority of a stated count, and enough
    /// to take writes. A restored volume must begin on the holders of its snapshot, however few they are.
    fn least_replicas(&self) -> u32 {
        let majority = if self.is_default { 1 } else { u32::from(self.spec.replicas) / 2 + 1 };
        if self.source.is_some() { 1 } else { majority.max(self.spec.policy().in_sync_min()) }
    }

    /// Returns true if a further replica lacks only a node or its snapshot, and not room. Without this rule,
    /// each reboot in a cluster of three would stop all creations.
    fn may_add_later(&self, chosen: &[Placement]) -> bool {
        let selector = &self.spec.selector;
        self.source.is_some()
            || self.state.nodes.has_absent_node(selector, chosen)
            || usize::from(self.state.pools().default_replicas(selector)) <= chosen.len()
    }

    fn service(&self) -> Service {
        Service {
            block_size: None,
            size: self.demand.size,
            iscsi: self.spec.iscsi,
            is_single: self.spec.replicas == 1,
        }
    }

    /// Chooses the pool of one more replica, on `node` if one is given.
    fn next(&mut self, node: Option<&NodeName>, chosen: &[Placement]) -> Result<Placement, NoFit> {
        let (state, spec, source) = (self.state, self.spec, self.source);
        let (pools, nodes) = (state.pools(), &state.nodes);
        let spread =
            Spread::of(nodes, spec.replica_policy.spread_label.as_deref(), chosen).avoiding(self.crowd);
        let has_source = |node: &NodeName, pool: &PoolName| {
            source.is_none_or(|snapshot| {
                snapshot.replicas().is_held_in(&Placement { node: node.clone(), pool: pool.clone() })
            })
        };
        let is_free = |fit: &&Fit| chosen.iter().all(|other| other.node != fit.placement.node);
        let request = Request {
            selector: &Selector { node: node.cloned(), ..spec.selector.clone() },
            demand: self.demand,
            claimed: &|_| Bytes(0),
            reserved: self.reserved,
            arrivals: &self.arrivals,
            spread: &spread,
            service: self.service(),
            size: &|_| CopySize::default(),
            displaces_bases: true,
            replicas: 1,
        };
        if let Some(index) = self.index.filter(|_| node.is_none()) {
            let (judged, fits) = &mut self.shortlist;
            let peers = chosen.first().into_iter().flat_map(|first| pools.preferred_peers(&first.node));
            let new = index.shortlist(self.reserved).into_iter().chain(peers).filter(|it| judged.insert(*it));
            let (found, _) = request.fits(pools, new.filter_map(|name| nodes.get(name)), has_source);
            fits.extend(found.into_iter().filter(Fit::is_flawless));
            let best = spread.choose(pools, fits.iter().filter(is_free));
            let is_best = |best: &Placement| {
                spread.is_best_zone(nodes, best, index) && spread.crowding(&best.node) == 0
            };
            if let Some(placement) = best.filter(is_best) {
                return Ok(placement);
            }
        }
        let found = if let Some(node) = node {
            request.place_on(pools, nodes.get(node), has_source).map_err(|mut no_fit| {
                let others = nodes.all().values().filter(|other| other.name != *node);
                let count = others.flat_map(|other| &other.spec.pools).map(|_| 1).sum::<u32>();
                (no_fit.pools, no_fit.not_selected) = (no_fit.pools + count, no_fit.not_selected + count);
                no_fit
            })
        } else {
            let judge = || request.fits(pools, nodes.all().values(), has_source);
            let (fits, no_fit) = &*self.fits.get_or_insert_with(judge);
            // If none is chosen, each pool that fits is on the node of an earlier replica.
            let occupied = no_fit.occupied + fits.iter().map(|_| 1).sum::<u32>();
            spread
                .choose(pools, fits.iter().filter(is_free))
                .ok_or_else(|| NoFit { occupied, ..no_fit.clone() })
        };
        found.map_err(|mut no_fit| {
            if source.is_some() {
                no_fit.not_selected += std::mem::take(&mut no_fit.occupied);
            }
            no_fit
        })
    }
}
