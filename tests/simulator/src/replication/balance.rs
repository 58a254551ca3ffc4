//! Actions that move data without a failure: rebalances, evacuations, replaced disks and pods that move.

use super::access::host_nqn;
use super::faults::Fault;
use super::volume::node_number;
use super::world::{DISK_BYTES, World, pick};
use crate::control::{node_name, pool_name};
use crate::event;
use crate::run::Violation;
use basalt_clock::Random;
use basalt_desired::{NodeReport, NvmeHealth, NvmeReport};
use basalt_model::{
    Attachment, AttachmentChange, BalanceRequest, Bytes, DiskHealth, DiskObserved, HostId, Move, MoveKind,
    Mutation, NodeName, Placement, PlanOptions, PoolHealth, ReplacementStage, ReplicaPolicy, SnapshotName,
    VolumeChange,
};
use std::time::Duration;

/// Time in which a cluster without faults must have done what it is waited for.
const WORK_MAX: Duration = Duration::from_secs(120);

/// Number of the host that stands for a pod. No connection uses it.
const POD_HOST: u8 = 200;

impl World {
    /// Starts a rebalance: the planner's, or the move of any replica and of the target.
    pub(super) fn rebalance(&mut self) -> Result<(), Violation> {
        let options = PlanOptions { unreplicated: true, tolerance_percent: 1, ..PlanOptions::default() };
        let mut moves = self.state.plan_rebalance(options).moves;
        if moves.is_empty() {
            let (subject, free) = (self.subject(), self.nodes_with_room(false));
            let (volume, name, target) = (subject.id, subject.name.clone(), subject.roles.target);
            let members: Vec<_> = subject.roles.members().into_iter().collect();
            let from = pick(&mut self.random, &members);
            let to = if free.is_empty() { from } else { pick(&mut self.random, &free) };
            let pool = |node| Placement { node: node_name(node), pool: pool_name() };
            let replica =
                (to != from).then(|| MoveKind::Replica { from: pool(from), to: pool(to), size: Bytes(1) });
            let kinds =
                replica.into_iter().chain([MoveKind::Target { from: node_name(target), to: node_name(to) }]);
            moves = kinds.map(|kind| Move { volume, name: name.clone(), kind }).collect();
        }
        event!("a rebalance is asked for: {moves:?}");
        self.order(Mutation::Balance(BalanceRequest::Start { moves, bandwidth: Some(Bytes(1 << 20)) }));
        self.await_answers()
    }

    /// Cancels the rebalance in one of three episodes.
    pub(super) fn consider_cancelling(&mut self) -> Result<(), Violation> {
        if self.random.chance(1, 3) {
            self.order(Mutation::Balance(BalanceRequest::Cancel));
        }
        Ok(())
    }

    /// Has the disk of a member report its wear, and waits for its evacuation to begin. Evacuations are off
    /// in other episodes, whose disks fail at random.
    pub(super) fn wear_disk(&mut self) -> Result<(), Violation> {
        self.end_drain();
        let members: Vec<_> = self.subject().roles.members().into_iter().collect();
        let node = pick(&mut self.random, &members);
        self.set_worn(node, true);
        self.expect(WORK_MAX, "a worn disk is evacuated", |world| {
            let known = &world.state.nodes()[&node_name(node)];
            (!known.is_drained(&pool_name())).then(|| format!("node {node} has {:?}", known.evacuations))
        })
    }

    /// Checks that the worn disk is emptied if there is room, and ends its evacuation.
    pub(super) fn finish_evacuation(&mut self) -> Result<(), Violation> {
        let node = self.users.worn.expect("a script wears the disk first");
        self.wait(WORK_MAX, |world| world.faults.are_over(world.now()))?;
        if self.has_spare_node() {
            self.expect(WORK_MAX, "a worn disk is evacuated", |world| {
                world
                    .state
                    .volumes_on(&node_name(node))
                    .next()
                    .map(|volume| format!("{} is on it", volume.name))
            })?;
        }
        self.set_worn(node, false);
        self.await_answers()
    }

    fn set_worn(&mut self, node: usize, is_worn: bool) {
        event!("the disk of node {node} is worn: {is_worn}");
        self.users.worn = is_worn.then_some(node);
        self.nodes[node].memory.reported.set(true);
        self.order(Mutation::Balance(BalanceRequest::EvacuateDisks(is_worn)));
    }

    /// Adds the health log of a worn disk to a node's report. Simulated disks have none.
    pub(super) fn add_wear(&self, node: usize, report: &mut NodeReport) {
        let health = Some(NvmeHealth { used_percent: 100, ..NvmeHealth::default() });
        let disks = report.pools.iter_mut().flat_map(|pool| &mut pool.disks);
        for disk in disks.filter(|_| self.users.worn == Some(node)) {
            disk.nvme = Some(NvmeReport { health, ..NvmeReport::default() });
        }
    }

    /// Destroys all disks of a member, whose daemon may run on, and names blank ones in their place.
    pub(super) fn replace_disk(&mut self) -> Result<(), Violation> {
        let members: Vec<_> = self.subject().roles.members().into_iter().collect();
        let node = pick(&mut self.random, &members);
        let (machine, name) = (self.machine(node), node_name(node));
        event!("the disk of node {node} dies");
        self.control.tally.fault("dead disk", 1);
        let replicas = self
            .state
            .volumes_on(&name)
            .filter_map(|volume| Some((volume.id, volume.replication.as_ref()?.on(&name)?.id)));
        self.damage.destroyed.extend(replicas);
        self.damage.losses.harmed.insert(node);
        self.administrator.taken_from_trash.extend(self.state.trash().on(&name).map(|it| (it.id(), node)));
        let lost = self.single_copy_snapshots(&name);
        self.volumes.iter_mut().for_each(|volume| volume.cache_lost(node, true));
        for path in std::mem::take(&mut self.disks[node]) {
            self.fleet.world.remove_disk(machine, path.as_ref());
            let blank = self.blank_disk(node, DISK_BYTES);
            self.disks[node].push(blank);
        }
        if self.random.chance(1, 2) {
            self.strike(Fault::PowerFailure, node, Duration::from_millis(500));
        }
        self.expect(WORK_MAX, "a dead disk is reported", |world| {
            let pool = world.state.nodes()[&name].pool(&pool_name());
            let works =
                |disk: &DiskObserved| matches!(disk.health, DiskHealth::Online | DiskHealth::Suspected);
            pool.filter(|pool| pool.health == PoolHealth::Online || pool.disks.values().any(works))
                .map(|pool| format!("{pool:?}"))
        })?;
        self.put_node(node);
        lost.into_iter().try_for_each(|snapshot| self.give_up_snapshot(&name, snapshot))?;
        self.await_answers()
    }

    /// Returns the snapshots that are meant to have one copy, and have it on a node. Scripts begin with two
    /// copies of everything, but a copy beside a clone goes when the episode deletes that clone.
    fn single_copy_snapshots(&self, node: &NodeName) -> Vec<SnapshotName> {
        let single = self.users.snapshots.iter().filter(|known| known.copies == Some(1));
        single
            .filter_map(|known| self.state.snapshot_named(&known.name))
            .filter(|snapshot| snapshot.placements().all(|at| at.node == *node))
            .map(|snapshot| snapshot.name.clone())
            .collect()
    }

    /// Checks that a replacement waits for a snapshot whose only copy was destroyed. Then deletes the
    /// snapshot, as docs/operate/disks.md tells a person to.
    fn give_up_snapshot(&mut self, node: &NodeName, name: SnapshotName) -> Result<(), Violation> {
        let entry = format!("snapshot {name}");
        self.expect(WORK_MAX, "a replacement waits for an only copy", |world| {
            match world.state.nodes()[node].replacements.get(&pool_name()).map(|one| &one.stage) {
                Some(ReplacementStage::SoleCopies(all)) if all.split(", ").any(|one| one == entry) => None,
                stage => Some(format!("{entry} is lost, and the replacement is at {stage:?}")),
            }
        })?;
        self.order(Mutation::DeleteSnapshot { name, uid: None });
        Ok(())
    }

    /// Has the volume follow a pod on any node with room.
    pub(super) fn start_pod(&mut self) -> Result<(), Violation> {
        self.end_drain();
        let nodes = self.nodes_with_room(true);
        let node = pick(&mut self.random, &nodes);
        self.set_pod(Some(node))
    }

    /// Checks that the target has followed the pod if a replica has, and ends the pod.
    pub(super) fn finish_pod(&mut self) -> Result<(), Violation> {
        self.wait(WORK_MAX, |world| world.faults.are_over(world.now()))?;
        self.expect(WORK_MAX, "a target follows its pod", |world| {
            let (subject, roles) = (world.subject(), &world.subject().roles);
            let pod = world.state.volumes()[&subject.id].attachments.all().next()?;
            let node = node_number(&pod.node);
            (roles.replicas.contains_key(&node) && roles.target != node)
                .then(|| format!("{roles:?}, not {node}"))
        })?;
        self.set_pod(None)
    }

    fn set_pod(&mut self, node: Option<usize>) -> Result<(), Violation> {
        event!("the pod is on node {node:?}");
        let volume = &self.state.volumes()[&self.subject().id];
        let (name, replaces) = (volume.name.clone(), volume.attachments.version);
        let attachment = |node| Attachment {
            node: node_name(node),
            host_nqn: host_nqn(POD_HOST),
            host_id: HostId::from_bytes([POD_HOST; 16]),
            read_only: false,
            vhost: false,
        };
        let attachments = node.map(attachment).into_iter().collect();
        let change = AttachmentChange::next(replaces, attachments);
        self.order(Mutation::SetAttachments { name: name.clone(), uid: None, change });
        let replica_policy = Some(ReplicaPolicy { follow_pod: node.is_some(), ..ReplicaPolicy::default() });
        let change = VolumeChange { replica_policy, ..VolumeChange::default() };
        self.order(Mutation::UpdateVolume { name, uid: None, change });
        self.await_answers()
    }

    /// Returns the nodes whose disks suit the volume at which episodes aim, with or without its own.
    fn nodes_with_room(&self, with_own: bool) -> Vec<usize> {
        let subject = self.subject();
        let fits = |node: &usize| {
            u64::from(self.blocks[*node]) >= subject.hosts.block_bytes.get()
                && self.users.drained != Some(*node)
                && (with_own || !subject.roles.replicas.contains_key(node))
        };
        self.living().into_iter().filter(fits).collect()
    }

    /// Names a rebalance or a replacement that is not finished.
    pub(super) fn unbalanced(&self) -> Option<String> {
        let running = self.state.balance().rebalance.filter(|rebalance| !rebalance.has_ended());
        let replaced = self.state.nodes().values().find(|node| !node.replacements.is_empty());
        (running.map(|rebalance| format!("{rebalance:?} runs")))
            .or_else(|| replaced.map(|node| format!("node {} has {:?}", node.name, node.replacements)))
    }
}
