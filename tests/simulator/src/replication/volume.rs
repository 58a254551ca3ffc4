//! Replicated volume as the checkers know it: its committed set, its mirror, and what a power failure may have cost.

use super::hosts::Hosts;
use crate::blocks::Blocks;
use crate::data::node::Node;
use crate::event;
use basalt_bdev::{IoStats, MeteredKind};
use basalt_desired::{MirrorPhase, MirrorReport, VolumeHealth};
use basalt_model::{
    Epoch, NodeName, Placement, ReplicaId, ReplicaRole, Replication, SetVersion, State, VolumeId, VolumeName,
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

/// Nodes that faults have touched since the cluster was last whole. Checkers excuse only what these explain.
#[derive(Debug, Default)]
pub(super) struct Damage {
    /// Nodes that have lost their power.
    pub(super) powerless: BTreeSet<usize>,
    /// Nodes that a mirror may have had to do without.
    pub(super) silent: BTreeSet<usize>,
    /// Replicas that their mirror was told to drop, by volume and node.
    pub(super) leaving: BTreeSet<(VolumeId, usize)>,
    /// Nodes whose disks have failed requests.
    pub(super) failing: BTreeSet<usize>,
    /// Failing nodes whose flushes fail. Such a flush drops cached writes, as a power failure does.
    pub(super) failing_flushes: BTreeSet<usize>,
    /// Nodes whose pools were filled.
    pub(super) full: BTreeSet<usize>,
}

/// Volume that hosts use.
pub(super) struct Volume {
    pub(super) id: VolumeId,
    pub(super) name: VolumeName,
    pub(super) hosts: Rc<Hosts>,
    pub(super) roles: Roles,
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
    meters: Meters,
}

impl Volume {
    pub(super) fn new(id: VolumeId, name: VolumeName, hosts: Rc<Hosts>, meters: Meters) -> Self {
        let (roles, served, targets, deposed, dead) = Default::default();
        Self { id, name, hosts, roles, mirror: None, served, targets, deposed, dead, meters }
    }

    /// Takes roles that raft has committed, before any node knows them.
    pub(super) fn committed(&mut self, roles: Roles, damage: &Damage) {
        event!("{} has {roles:?}", self.name);
        self.check_deposed();
        if roles.epoch == self.roles.epoch && roles.target != self.roles.target {
            self.hosts.volume.broken("an epoch has one target", format!("{:?} became {roles:?}", self.roles));
        }
        self.deposed.remove(&roles.target);
        self.targets.insert(roles.target, roles.epoch);
        let dropped = &self.roles.members() - &roles.members();
        self.roles = roles;
        // A mirror that drops an intact member without need has no excuse.
        let intact = &dropped - &damage.powerless;
        let had_to_go = |node| damage.silent.contains(node) || damage.leaving.contains(&(self.id, *node));
        if !intact.is_empty() && intact.iter().all(had_to_go) {
            self.excuse_cached_writes(damage);
        }
        self.excuse_errors(damage);
    }

    /// Takes the report of a node's mirror; true if it is news.
    pub(super) fn reported(&mut self, node: usize, report: &MirrorReport) -> bool {
        if self.mirror.as_ref().is_some_and(|known| known.epoch > report.epoch || known == report) {
            return false;
        }
        event!("{} on node {node}: {report:?}", self.name);
        self.mirror = Some(report.clone());
        if report.phase == MirrorPhase::Serving && report.epoch > self.served {
            self.served = report.epoch;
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
            self.hosts.volume.tell(Blocks::single_copy_restarted);
        } else if self.roles.members().iter().eq([&node]) {
            self.hosts.volume.tell(Blocks::only_member_restarted);
        }
    }

    pub(super) fn node_started(&mut self, node: usize) {
        self.dead.remove(&node);
    }

    /// Lets writes that were not durable be lost, if a member has lost its power, and each other one has too or fails its flushes.
    pub(super) fn excuse_cached_writes(&self, damage: &Damage) {
        let members = self.roles.members();
        let powered = &members - &damage.powerless;
        if powered.len() < members.len() && powered.is_subset(&damage.failing_flushes) {
            event!("{} may have lost cached writes", self.name);
            self.hosts.volume.tell(Blocks::caches_lost);
        }
    }

    /// Lets requests fail, if no member has a sound disk or one has no space.
    pub(super) fn excuse_errors(&self, damage: &Damage) {
        if self.roles.members().is_subset(&damage.failing) {
            self.hosts.may_fail.set(true);
        }
        if !self.roles.members().is_disjoint(&damage.full) {
            self.hosts.may_lack_space.set(true);
        }
    }

    /// Checks that a step of the committed state deletes no copy which redundancy may still need.
    pub(super) fn check_deletions(&self, before: &State, after: &State, nodes: &[Node]) {
        let [before, after] = [before, after].map(|state| {
            let volume = state.volumes().get(&self.id)?;
            Some((volume.replication.as_ref()?, usize::from(volume.spec.replicas)))
        });
        let Some((before, after)) = before.zip(after) else { return };
        let whole = [before, after].iter().any(|(all, wanted)| all.members().count() >= *wanted);
        // The copy that reaches the limit may be added in the same step.
        let added = after.0.replicas.iter().filter(|copy| before.0.get(copy.id).is_none()).count();
        let crowded = before.0.replicas.len() + added >= ReplicaId::PER_VOLUME_MAX;
        // The report of a loss and the deletion may be committed in one step.
        let is_faulted = |node| {
            let mut copies = nodes[node_number(node)].report().into_iter().flat_map(|report| report.volumes);
            copies.any(|copy| copy.id == self.id && matches!(copy.health, VolumeHealth::Faulted(_)))
        };
        let deleted = before
            .0
            .replicas
            .iter()
            .find(|copy| !copy.is_lost() && after.0.get(copy.id).is_none() && !is_faulted(copy.node()));
        if let Some(copy) = deleted.filter(|_| !whole && !crowded) {
            self.hosts.volume.broken("a copy is deleted only with full redundancy", format!("{copy:?}"));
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
        let meters = self.meters.borrow();
        let Some(stats) = meters.get(&(self.id, node)) else { return 0 };
        MeteredKind::ALL.iter().map(|kind| stats.snapshot(*kind).latency.count()).sum()
    }
}

fn node_number(name: &NodeName) -> usize {
    name.as_str().trim_start_matches("node-").parse().expect("the name of a simulated node")
}
