//! Administrator: restores the control plane, recovers it from the disks, and decides what only a person may.
//!
//! The administrator knows only what the commands show. A choice is excused only where a script has destroyed
//! the last in-sync copy.

use super::causes::Expiries;
use super::everything::Objects;
use super::volume::node_number;
use super::world::{World, pick};
use crate::control::invariants::broken;
use crate::control::{node_name, pool_name};
use crate::event;
use crate::run::Violation;
use basalt_clock::{Instant, Random};
use basalt_model::recovery::{self, Inventories, Request};
use basalt_model::{
    Drain, LinkKey, MemberId, Mutation, NodeName, Placement, RunningTime, State, Timestamp, Volume,
    VolumeChange, VolumeId, VolumeState,
};
use basalt_raft::MemoryDisk;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Time for which a doubt must last, without any fault, before a person decides it.
const THOUGHT: Duration = Duration::from_secs(6);

/// Time in which a cluster without faults answers.
const ANSWER_MAX: Duration = Duration::from_secs(60);

/// Memory of the administrator.
#[derive(Default)]
pub(super) struct Administrator {
    /// Directory of a member that was copied aside.
    copy: Option<(MemberId, MemoryDisk)>,
    /// Volumes that were in doubt at the last look, with their states and the time since which they have had
    /// them.
    seen: BTreeMap<VolumeId, (VolumeState, Instant)>,
    /// Nodes whose copies have lost a choice, and were not seen in the trash yet.
    pub(super) losers: BTreeSet<usize>,
    /// Entries that the trash had before the last restore.
    pub(super) forgotten_trash: BTreeSet<VolumeId>,
    pub(super) expiries: Expiries,
    /// Deleted volumes, each with the nodes whose copies a dead disk or a purge for space has taken.
    pub(super) taken_from_trash: BTreeSet<(VolumeId, usize)>,
    /// Deleted volumes that had lost copies before the last restore, each with the nodes that had none.
    pub(super) gone_copies: BTreeSet<(VolumeId, usize)>,
    /// True if the next recovery from the disks also finds the nodes' data directories empty.
    pub(super) loses_directories: bool,
}

impl Administrator {
    /// True between a copy of the control plane and its restore.
    pub(super) fn has_copy(&self) -> bool {
        self.copy.is_some()
    }

    /// Notes the copies in service that a choice has removed.
    pub(super) fn note_losers(&mut self, before: &State, after: &Volume) {
        let copies = before.volumes().get(&after.id).and_then(|volume| volume.replication.as_ref());
        let is_kept = |id| after.replication.as_ref().is_some_and(|all| all.get(id).is_some());
        let losers =
            copies.iter().flat_map(|all| &all.replicas).filter(|copy| copy.is_online() && !is_kept(copy.id));
        self.losers.extend(losers.map(|copy| node_number(copy.node())));
    }

    pub(super) fn follow_trash(&mut self, state: &State) {
        self.taken_from_trash.retain(|(id, _)| !state.volumes().contains_key(id));
        self.losers
            .retain(|node| state.trash().on(&node_name(*node)).all(|entry| entry.reclaimable.is_none()));
    }
}

impl World {
    /// Copies the directory of any member aside. Without objects, snapshots are deleted first: a restored
    /// control plane does not find copies that have moved, and only objects lead to a recovery from the
    /// disks.
    pub(super) fn copy_aside(&mut self) -> Result<(), Violation> {
        if self.objects.is_none() {
            self.delete_snapshots();
        }
        self.await_answers()?;
        self.pass(Duration::from_millis(300))?;
        let member = pick(&mut self.random, &Vec::from_iter(self.control.admin.voters.iter().copied()));
        self.expect(ANSWER_MAX, "members join", |world| {
            // A member changes its role when the first snapshot arrives, and its state once that is stored.
            let state = world.control.processes[&member].running.as_ref()?.member.state();
            state.cluster().is_none().then(|| format!("member {member} has no log to copy"))
        })?;
        event!("the directory of member {member} is copied at {}", self.state.revision());
        let process = &self.control.processes[&member];
        let snapshots = process.running.iter().flat_map(|it| it.member.state().snapshots().values());
        let complete: BTreeSet<_> = snapshots.filter(|it| it.taken_at.is_some()).map(|it| it.id).collect();
        for link in &self.links {
            link.complete_in_copy.replace(Some(complete.clone()));
        }
        self.administrator.copy = Some((member, process.disk.duplicate()));
        Ok(())
    }

    /// Puts the copy back, and recovers from it.
    pub(super) fn restore_control(&mut self) -> Result<(), Violation> {
        self.pause_operator()?;
        let (member, copy) = self.administrator.copy.take().expect("a script copies first");
        self.administrator.forgotten_trash = self.state.trash().entries().keys().copied().collect();
        let lost = self.state.clone();
        let held: BTreeMap<_, _> =
            self.living().into_iter().filter_map(|node| Some((node, self.held_by(node)?))).collect();
        let taken = std::mem::take(&mut self.administrator.taken_from_trash);
        let restored_at = self.now();
        self.note_existing_replicas();
        self.control.restore(member, copy);
        self.order_again()?;
        self.note_gone_copies(&lost, &held, &taken, restored_at);
        Ok(())
    }

    /// Notes the replicas that exist just before the control plane is lost.
    fn note_existing_replicas(&mut self) {
        let mut existing = BTreeSet::new();
        for volume in self.state.volumes().values() {
            for replica in volume.replication.iter().flat_map(|all| &all.replicas) {
                let node = node_number(replica.node());
                if self.held_by(node).is_none_or(|held| held.contains(&volume.id)) {
                    existing.insert((volume.id, replica.id, node));
                }
            }
        }
        self.damage.losses.before_recovery = Some(existing);
    }

    /// Notes the copies that a dead disk or a purge has taken from volumes whose deletion is now forgotten.
    /// All arguments are from just before the restore: the state, each pool's volumes, the trash's losses.
    fn note_gone_copies(
        &mut self,
        lost: &State,
        held: &BTreeMap<usize, BTreeSet<VolumeId>>,
        taken: &BTreeSet<(VolumeId, usize)>,
        restored_at: Instant,
    ) {
        let mut gone = BTreeSet::new();
        for (id, volume) in self.state.volumes().iter().filter(|(id, _)| !lost.volumes().contains_key(*id)) {
            let absent: Vec<_> =
                held.iter().filter(|(_, ids)| !ids.contains(id)).map(|(node, _)| (*id, *node)).collect();
            let is_expired = self.administrator.expiries.is_due(*id, restored_at);
            let wanted = usize::from(volume.spec.replicas);
            let missing = wanted.saturating_sub(held.len() - absent.len());
            let explained = absent.iter().filter(|copy| taken.contains(*copy)).count();
            if is_expired || (1..=explained).contains(&missing) {
                // The restored state may list a replica on a node that it had left before the deletion.
                gone.extend(absent);
            }
        }
        self.administrator.gone_copies = gone;
    }

    /// Destroys all directories, and recovers from the disks of the nodes that run.
    pub(super) fn recover_from_disks(&mut self) -> Result<(), Violation> {
        self.pause_operator()?;
        self.note_existing_replicas();
        for member in self.control.admin.voters.clone() {
            self.control.crash(member);
        }
        let has_directories = !std::mem::take(&mut self.administrator.loses_directories);
        for node in self.living().into_iter().filter(|_| !has_directories) {
            self.control.tally.fault("lost data directory", 1);
            self.end_node(node, false);
            self.nodes[node].lose_directory();
            self.start_node(node);
        }
        let is_closed = |world: &Self, node: usize| {
            world.nodes[node]
                .agent()
                .is_none_or(|it| has_directories && it.pool(pool_name().as_str()).is_none())
        };
        self.expect(ANSWER_MAX, "nodes come back", |world| {
            world
                .living()
                .into_iter()
                .find(|node| is_closed(world, *node))
                .map(|node| format!("node {node} has no pool"))
        })?;
        let request = Request {
            nodes: (0..self.nodes.len()).map(|node| (node_name(node), Some(self.node_spec(node)))).collect(),
            objects: self.objects.as_ref().map(Objects::by_id),
            without: self.faults.lost.map(node_name).into_iter().collect(),
            commit: true,
        };
        let mut inventories = Inventories::new();
        for node in self.living() {
            let named = request.disks_of(&node_name(node));
            let (agent, handle) =
                self.nodes[node].agent().zip(self.nodes[node].handle()).expect("the node runs");
            let mut inventory = handle.spawn(async move { agent.inventory(named).await });
            self.fleet.poke(self.nodes[node].machine);
            self.wait(ANSWER_MAX, |_| inventory.is_done())?;
            inventories.extend(inventory.take_output().map(|inventory| (node_name(node), inventory)));
        }
        let key = || LinkKey(u128::from(self.random.next_u64()).to_le_bytes());
        let (plan, state) =
            recovery::plan(&inventories, &request, Timestamp(0), key).expect("inventories of one cluster");
        event!("{plan:?}");
        let waits = || broken("intact disks are recovered", format!("{:?}", plan.waiting));
        self.control.begin_with(state.ok_or_else(waits)?);
        self.order_again()
    }

    /// Waits for all answers, and has the operator send nothing more.
    fn pause_operator(&mut self) -> Result<(), Violation> {
        self.await_answers()?;
        self.objects.iter_mut().for_each(|objects| objects.is_paused = true);
        Ok(())
    }

    /// Asks a recovered control plane for all that the lost one was asked for, as the operator does.
    /// Attachments are left out.
    fn order_again(&mut self) -> Result<(), Violation> {
        self.control.tally.fault("recovery of the control plane", 1);
        let lost = self.state.clone();
        self.wait(ANSWER_MAX, |world| world.state.incarnation() > lost.incarnation())?;
        if let Some(objects) = &mut self.objects {
            objects.is_paused = false;
            self.put_nodes();
            self.put_quotas();
            self.note_edit();
            return Ok(());
        }
        self.order(Mutation::SetRepairPolicy { policy: lost.repair_policy() });
        self.order(Mutation::Balance(basalt_model::BalanceRequest::EvacuateDisks(false)));
        self.order(Mutation::SetRetention { retention: lost.trash().retention() });
        if self.state.trash().next_due().is_some() {
            self.order(Mutation::PurgeTrash { id: None });
        }
        for (name, node) in lost.nodes() {
            if self.state.nodes().get(name).is_some_and(|known| known.drains != node.drains) {
                self.order(Mutation::SetDrain {
                    node: name.clone(),
                    drain: Drain::Node,
                    active: !node.drains.is_empty(),
                });
            }
        }
        for Volume { name, spec, .. } in lost.volumes().values() {
            let mut change = VolumeChange {
                size: Some(spec.size),
                replicas: Some(spec.replicas),
                ..VolumeChange::default()
            };
            change.settings.limits = spec.settings.limits.filter(|limits| !limits.is_none());
            self.order(Mutation::UpdateVolume { name: name.clone(), uid: None, change });
        }
        Ok(())
    }

    /// Looks at all volumes, and decides the doubts that have lasted.
    pub(super) fn decide_doubts(&mut self) {
        self.decide_for_keys();
        let (now, mut before) = (self.now(), std::mem::take(&mut self.administrator.seen));
        let is_in_doubt = |volume: &&Volume| !volume.state.is_served() || awaits_witness(&volume.state);
        let volumes: Vec<Volume> = self.state.volumes().values().filter(is_in_doubt).cloned().collect();
        for volume in volumes {
            let since = before
                .remove(&volume.id)
                .filter(|(state, _)| *state == volume.state)
                .map_or(now, |(_, since)| since);
            if now - since >= THOUGHT {
                self.decide(&volume);
            } else {
                self.administrator.seen.insert(volume.id, (volume.state, since));
            }
        }
    }

    /// Returns the pool of a volume's awaited replica, if a script has destroyed the disks of all that are
    /// awaited.
    fn destroyed_pool(&self, volume: &Volume) -> Option<Placement> {
        let awaited: Vec<_> = volume.replication.as_ref()?.awaited(volume.epoch).collect();
        let are_destroyed = awaited.iter().all(|copy| self.damage.destroyed.contains(&(volume.id, copy.id)));
        awaited.first().filter(|_| are_destroyed).map(|copy| copy.placement.clone())
    }

    fn decide(&mut self, volume: &Volume) {
        let (VolumeState::Degraded { reason, .. }
        | VolumeState::Unavailable { reason, .. }
        | VolumeState::Faulted { reason, .. }) = &volume.state
        else {
            return;
        };
        let Some(shown) = volume.replication.as_ref().map(|all| all.as_shown(volume.epoch)) else { return };
        let gone =
            self.faults.lost.and_then(|node| shown.on(&node_name(node))).filter(|copy| !copy.is_lost());
        let accept = |node: &NodeName| Mutation::AcceptLoss { name: volume.name.clone(), node: node.clone() };
        event!("the administrator looks at {}: {:?}", volume.name, volume.state);
        match (reason.as_str(), gone) {
            ("AwaitingReplica", Some(_)) if self.random.chance(1, 2) => {
                self.order(accept(&volume.placement.node))
            }
            ("AwaitingReplica" | "SetUnverified" | "NoInSyncReplica", Some(gone)) => {
                self.order(Mutation::AbandonNode { name: gone.node().clone() });
            }
            (_, Some(gone)) if awaits_witness(&volume.state) => {
                self.order(Mutation::AbandonNode { name: gone.node().clone() });
            }
            ("AwaitingReplica", None) => match self.destroyed_pool(volume) {
                Some(_) if self.random.chance(1, 2) => self.order(accept(&volume.placement.node)),
                Some(Placement { node, pool }) => self.order(Mutation::AbandonPool { node, pool }),
                None => {}
            },
            ("SetUnverified" | "InSyncReplicasLost", None) => {
                if self.objects.is_none() {
                    self.order(Mutation::SetRetention { retention: RunningTime(3_000) });
                }
                let mut copies: Vec<_> = shown.replicas.iter().filter(|copy| copy.is_online()).collect();
                copies.sort_by_key(|copy| copy.in_sync_until);
                // The worst copy is tried first, and must be refused.
                copies.into_iter().for_each(|copy| self.order(accept(copy.node())));
            }
            _ => {}
        }
    }
}

/// Returns true if a status says that a rebuild waits for a witness, whose node must return or be declared
/// lost.
fn awaits_witness(state: &VolumeState) -> bool {
    matches!(state, VolumeState::Degraded { message, .. } if message.contains("back, or declare it lost"))
}
