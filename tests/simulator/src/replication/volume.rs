//! Replicated volume as the checkers know it: its committed set, its mirror, and what a power failure may
//! have cost.

use super::excuses::Damage;
use super::hosts::Hosts;
use crate::blocks::{Blocks, Floor};
use crate::control::invariants::Oracle;
use crate::data::node::Node;
use crate::event;
use basalt_bdev::{IoStats, MeteredKind};
use basalt_clock::{Instant, mark};
use basalt_desired::{MirrorPhase, MirrorReport, VolumeHealth};
use basalt_model::{
    Epoch, NodeName, Placement, ProblemReason, Replica, ReplicaId, ReplicaRole, Replication, SetVersion,
    State, VolumeId, VolumeName,
};
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;

/// Counters of the requests that each node has completed for the hosts of each volume.
pub(super) type Meters = Rc<RefCell<BTreeMap<(VolumeId, usize), Arc<IoStats>>>>;

/// Committed roles of the nodes of a volume or snapshot.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Roles {
    pub(super) epoch: Epoch,
    /// Version of the set; `None` without a mirror.
    pub(super) version: Option<SetVersion>,
    pub(super) target: usize,
    pub(super) replicas: BTreeMap<usize, ReplicaRole>,
}

impl Roles {
    pub(super) fn new(epoch: Epoch, placement: &Placement, replication: Option<&Replication>) -> Self {
        let target = node_number(&placement.node);
        let replicas = match replication {
            Some(all) => {
                all.replicas.iter().map(|replica| (node_number(replica.node()), replica.role)).collect()
            }
            None => BTreeMap::from([(target, ReplicaRole::InSync)]),
        };
        Self { epoch, version: replication.map(|replication| replication.set_version), target, replicas }
    }

    /// Nodes of the in-sync set.
    pub(super) fn members(&self) -> BTreeSet<usize> {
        self.replicas.iter().filter(|(_, role)| role.is_member()).map(|(node, _)| *node).collect()
    }
}

/// End of a node's cache. It counts until the node's replica is known to have all writes again.
#[derive(Debug, Clone, Copy)]
struct CacheLoss {
    /// Epoch at that time.
    epoch: Epoch,
    /// True if cached writes are gone. After a failed flush alone the disk still has them, but no member can
    /// know that.
    is_empty: bool,
}

/// Planned removal of a replica from the set, as raft has committed it.
#[derive(Debug, Clone, Copy)]
struct Departure {
    replica: ReplicaId,
    epoch: Epoch,
    /// Last version of the set with the replica.
    from: SetVersion,
}

/// Volume that hosts use.
pub(super) struct Volume {
    pub(super) id: VolumeId,
    pub(super) name: VolumeName,
    pub(super) hosts: Rc<Hosts>,
    pub(super) roles: Roles,
    /// Last time at which the pool of an in-sync replica was full; never for a thick volume.
    pub(super) member_was_full: Option<Instant>,
    /// Last report of the mirror with the highest epoch.
    pub(super) mirror: Option<MirrorReport>,
    /// Highest epoch at which a mirror has served.
    pub(super) served: Epoch,
    /// Highest epoch at which each node was named the target.
    targets: BTreeMap<usize, Epoch>,
    /// Former targets, with the requests that they had completed when a successor began to serve.
    deposed: BTreeMap<usize, u64>,
    /// Nodes that are dead, with the epoch at their death.
    dead: BTreeMap<usize, Epoch>,
    uncached: BTreeMap<usize, CacheLoss>,
    /// Node for which a takeover must wait, so that its cache counts even if it is dropped.
    pub(super) awaited: Option<usize>,
    /// Last planned removal of each node's replica.
    departures: BTreeMap<usize, Departure>,
    /// Floors of the replicas that have left the set since the cluster was last whole.
    floors: BTreeMap<ReplicaId, Floor>,
    meters: Meters,
}

impl Volume {
    pub(super) fn new(id: VolumeId, name: VolumeName, hosts: Rc<Hosts>, meters: Meters) -> Self {
        let (roles, served, targets, deposed, dead, uncached, departures) = Default::default();
        let (mirror, member_was_full) = (None, None);
        Self {
            id,
            name,
            hosts,
            roles,
            member_was_full,
            mirror,
            served,
            targets,
            deposed,
            dead,
            uncached,
            awaited: None,
            departures,
            floors: BTreeMap::new(),
            meters,
        }
    }

    /// Takes roles that raft has committed, before any node knows them.
    /// `is_chosen` says that members were given up, and not dropped by their mirror.
    pub(super) fn committed(&mut self, roles: Roles, is_chosen: bool) {
        event!("{} has {roles:?}", self.name);
        self.check_deposed();
        if roles.epoch == self.roles.epoch && roles.target != self.roles.target {
            self.hosts.volume.broken("an epoch has one target", format!("{:?} became {roles:?}", self.roles));
        }
        self.deposed.remove(&roles.target);
        self.targets.insert(roles.target, roles.epoch);
        let has_dropped = !self.roles.members().is_subset(&roles.members());
        let is_recovered = roles.epoch.incarnation != self.roles.epoch.incarnation;
        self.roles = roles;
        if has_dropped && !is_chosen && !is_recovered {
            // A mirror flushes before it drops a member.
            self.hosts.volume.tell(|oracle| {
                let now = oracle.now();
                oracle.flush_acknowledged(now);
            });
        }
        if has_dropped {
            self.excuse_cached_writes();
        }
    }

    /// Notes the leaving replicas that are no members in the next committed roles.
    pub(super) fn note_departures(&mut self, before: &State, next: &Roles) {
        let Some(volume) = before.volumes().get(&self.id) else { return };
        let Some(set) = &volume.replication else { return };
        for replica in set.replicas.iter().filter(|replica| replica.role == ReplicaRole::Leaving) {
            let node = node_number(replica.node());
            if !next.members().contains(&node) {
                let departure = Departure { replica: replica.id, epoch: volume.epoch, from: set.set_version };
                self.departures.insert(node, departure);
            }
        }
    }

    /// Notes the floors of the members that the next committed roles drop. It must precede
    /// [`Self::committed`], because a dropped replica misses the flush of its own drop.
    pub(super) fn note_floors(&mut self, before: &State, next: &Roles) {
        let Some(set) = before.volumes().get(&self.id).and_then(|it| it.replication.as_ref()) else { return };
        let dropped = &self.roles.members() - &next.members();
        for replica in set.replicas.iter().filter(|replica| dropped.contains(&node_number(replica.node()))) {
            self.floors.extend(self.hosts.volume.tell(Blocks::floor).map(|floor| (replica.id, floor)));
        }
    }

    /// Lets the volume lose the writes that the chosen replica may have missed.
    pub(super) fn accept_loss(&self, chosen: Option<ReplicaId>) {
        mark!("excuse-loss-accepted");
        let floor = chosen.and_then(|id| self.floors.get(&id));
        self.hosts.volume.tell(|oracle| oracle.loss_accepted(floor));
    }

    /// Returns true if a node's replica has left the set as planned, and the serving mirror still waits for
    /// that answer. Until then the mirror must treat the replica as a member.
    pub(super) fn awaits_departure(&self, node: usize) -> bool {
        let Some((left, mirror)) = self.departures.get(&node).zip(self.mirror.as_ref()) else { return false };
        let Some(request) = &mirror.request else { return false };
        (mirror.epoch, request.from) == (left.epoch, left.from)
            && mirror.phase == MirrorPhase::Serving
            && !request.members.contains(&left.replica)
    }

    /// Takes the report of a node's mirror; true if it is news.
    pub(super) fn reported(&mut self, node: usize, report: &MirrorReport, state: &State) -> bool {
        if self.mirror.as_ref().is_some_and(|known| known.epoch > report.epoch || known == report) {
            return false;
        }
        event!("{} on node {node}: {report:?}", self.name);
        let asked_before = self.mirror.replace(report.clone()).and_then(|before| before.request);
        let replicas = state.volumes().get(&self.id).and_then(|volume| volume.replication.as_ref());
        for id in report.request.iter().flat_map(|request| &request.members) {
            let is_new = asked_before.as_ref().is_none_or(|before| !before.members.contains(id));
            let rebuilt =
                replicas.and_then(|all| all.get(*id)).filter(|replica| is_new && !replica.role.is_member());
            if let Some(node) = rebuilt
                .map(|replica| node_number(replica.node()))
                .filter(|node| !self.dead.contains_key(node))
            {
                self.uncached.remove(&node);
            }
        }
        if report.phase == MirrorPhase::Serving && report.epoch > self.served {
            self.served = report.epoch;
            // The takeover has judged the members' caches.
            let members = self.roles.members();
            self.uncached.retain(|node, loss| loss.epoch >= report.epoch || !members.contains(node));
            self.check_deposed();
            let former = self.targets.iter().filter(|(_, epoch)| **epoch < report.epoch);
            self.deposed = former.map(|(node, _)| (*node, self.completed(*node))).collect();
            // The fence has ended all that a dead target had begun.
            self.give_up(|node| self.dead.get(&node).is_some_and(|epoch| *epoch < report.epoch));
        }
        true
    }

    /// Gives up the abandoned writes that went to the chosen nodes.
    pub(super) fn give_up(&self, chosen: impl Fn(usize) -> bool) {
        for (_, write) in self.hosts.abandoned.borrow_mut().extract_if(.., |(node, _)| chosen(*node)) {
            self.hosts.volume.give_up(write);
        }
    }

    pub(super) fn node_died(&mut self, node: usize) {
        self.dead.entry(node).or_insert(self.roles.epoch);
        if node == self.roles.target && self.served == Epoch::default() {
            mark!("excuse-single-copy-restarted");
            self.hosts.volume.tell(Blocks::single_copy_restarted);
        } else if self.roles.members().iter().eq([&node]) {
            mark!("excuse-only-member-restarted");
            self.hosts.volume.tell(Blocks::only_member_restarted);
        }
    }

    pub(super) fn node_started(&mut self, node: usize) {
        self.dead.remove(&node);
    }

    /// Notes that a node's cache is empty, or that its flush has failed.
    pub(super) fn cache_lost(&mut self, node: usize, is_empty: bool) {
        let is_empty = is_empty || !self.has_cache(node);
        self.uncached.insert(node, CacheLoss { epoch: self.roles.epoch, is_empty });
        if self.roles.members().contains(&node) {
            self.excuse_cached_writes();
        }
    }

    /// Returns true if a member on this node must have the writes that were not flushed.
    pub(super) fn has_cache(&self, node: usize) -> bool {
        self.uncached.get(&node).is_none_or(|loss| !loss.is_empty)
    }

    /// Ends all excuses: the cluster is whole.
    pub(super) fn repaired(&mut self) {
        self.check_deposed();
        self.give_up(|_| true);
        self.uncached.clear();
        self.awaited = None;
        self.floors.clear();
        self.hosts.frozen.borrow_mut().clear();
    }

    /// Excuses the completions of former targets whose clocks have stood still, until a lease after the
    /// pause. It runs at every instant, because that lease can end within a step.
    pub(super) fn observe_frozen(&mut self, now: Instant) {
        let completed = |node| completed(&self.meters, self.id, node);
        if excuse_completions(&mut self.deposed, &self.hosts.frozen.borrow(), now, completed) {
            mark!("excuse-clock-stood-still");
        }
    }

    /// Lets writes that were not durable be lost, if the cache of a member is empty and no other one can be
    /// sure of its own.
    fn excuse_cached_writes(&self) {
        let members = self.roles.members();
        if members.iter().chain(&self.awaited).all(|node| self.uncached.contains_key(node))
            && !members.iter().all(|node| self.has_cache(*node))
        {
            event!("{} may have lost cached writes", self.name);
            mark!("excuse-all-caches-lost");
            self.hosts.volume.tell(Blocks::caches_lost);
        }
    }

    /// Checks that a step of the committed state deletes no copy which redundancy may still need. A reported
    /// loss counts only if `damage` explains it, or the copy is on the `lost_node`.
    pub(super) fn check_deletions(
        &self,
        before: &State,
        after: &State,
        nodes: &[Node],
        damage: &Damage,
        lost_node: Option<usize>,
        oracle: &Oracle,
    ) {
        let since = before.revision();
        let [before, after] = [before, after].map(|state| {
            let volume = state.volumes().get(&self.id)?;
            Some((volume.replication.as_ref()?, usize::from(volume.spec.replicas)))
        });
        let Some((before, after)) = before.zip(after) else { return };
        let stays = |member: &&Replica| !member.is_lost() && after.0.get(member.id).is_some();
        let whole =
            [before, after].iter().any(|(all, wanted)| all.members().filter(stays).count() >= *wanted);
        // The copy that reaches the limit may be added in the same step.
        let added = after.0.replicas.iter().filter(|copy| before.0.get(copy.id).is_none()).count();
        let crowded = before.0.replicas.len() + added >= ReplicaId::PER_VOLUME_MAX;
        // The report of a loss and the deletion may be committed in one step.
        let is_faulted = |node: &NodeName| {
            let mut copies = nodes[node_number(node)].report().into_iter().flat_map(|report| report.volumes);
            copies.any(|copy| copy.id == self.id && matches!(copy.health, VolumeHealth::Faulted(_)))
        };
        let needed = |copy: &&Replica| {
            let node = node_number(copy.node());
            let may_be_lost = lost_node == Some(node) || damage.losses.explain(self.id, copy.id, node);
            let is_lost = may_be_lost && (copy.is_lost() || is_faulted(copy.node()));
            after.0.get(copy.id).is_none()
                && !is_lost
                && !damage.destroyed.contains(&(self.id, copy.id))
                // An earlier command of this step may have declared it lost, or restored redundancy.
                && !oracle.was_dispensable(self.id, copy.id, since, may_be_lost)
        };
        let deleted: Vec<_> = before.0.replicas.iter().filter(needed).filter(|_| !whole).collect();
        // A step may span several commands, so a rebuild may have begun or ended since `before`.
        let was_stale = |copy: &Replica| {
            !copy.role.is_member() && oracle.last_role(self.id, copy.id) == Some(ReplicaRole::OutOfSync)
        };
        let mapped = |node: usize| {
            let mut copies = nodes[node].report().into_iter().flat_map(|report| report.volumes);
            copies.find(|copy| copy.id == self.id).map(|copy| copy.allocated)
        };
        let frees_full_pool = |copy: &Replica| {
            let node = node_number(copy.node());
            damage.full.contains(&node)
                && after.0.members().filter(stays).count() >= 2
                && before.0.misplaced.as_ref().is_some_and(|it| it.reason == ProblemReason::NoPoolFits)
                && before.0.members().all(|member| mapped(node_number(member.node())) < mapped(node))
        };
        match deleted[..] {
            [] => {}
            [copy] if crowded && was_stale(copy) => mark!("excuse-stale-copy-makes-way"),
            [copy] if was_stale(copy) && frees_full_pool(copy) => mark!("excuse-stale-copy-frees-its-pool"),
            _ => self
                .hosts
                .volume
                .broken("a copy is deleted only with full redundancy", format!("{deleted:?}")),
        }
    }

    /// Checks that no former target has completed a request since its successor serves.
    pub(super) fn check_deposed(&self) {
        if let Some((node, _)) = self.deposed.iter().find(|(node, then)| self.completed(**node) != **then) {
            let detail = format!("node {node} completed requests while a successor served");
            self.hosts.volume.broken("one target serves at a time", detail);
        }
    }

    fn completed(&self, node: usize) -> u64 {
        completed(&self.meters, self.id, node)
    }
}

/// Returns the number of requests that a node has completed for the hosts of a volume.
fn completed(meters: &Meters, volume: VolumeId, node: usize) -> u64 {
    let meters = meters.borrow();
    let Some(stats) = meters.get(&(volume, node)) else { return 0 };
    MeteredKind::ALL.iter().map(|kind| stats.snapshot(*kind).latency.count()).sum()
}

/// Updates the counts of the `deposed` nodes that are still `frozen`. Returns true if a count has changed.
fn excuse_completions(
    deposed: &mut BTreeMap<usize, u64>,
    frozen: &BTreeMap<usize, Instant>,
    now: Instant,
    completed: impl Fn(usize) -> u64,
) -> bool {
    let mut has_changed = false;
    for (node, _) in frozen.iter().filter(|(_, until)| now < **until) {
        if let Some(count) = deposed.get_mut(node) {
            let former = std::mem::replace(count, completed(*node));
            has_changed |= former != *count;
        }
    }
    has_changed
}

pub(super) fn node_number(name: &NodeName) -> usize {
    name.as_str().trim_start_matches("node-").parse().expect("the name of a simulated node")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_frozen_target_is_excused_only_until_its_lease_ends() {
        let mut deposed = BTreeMap::from([(0, 5), (1, 5)]);
        let frozen = BTreeMap::from([(0, Instant::from_nanos(100))]);
        assert!(excuse_completions(&mut deposed, &frozen, Instant::from_nanos(99), |_| 6));
        assert!(!excuse_completions(&mut deposed, &frozen, Instant::from_nanos(100), |_| 7));
        assert_eq!(deposed, BTreeMap::from([(0, 6), (1, 5)]));
    }
}
