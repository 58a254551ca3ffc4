//! Pools of several disks. A member dies, or leaves in good health, while hosts work and its node crashes.

use super::WAIT_MAX;
use crate::control::invariants::broken;
use crate::control::{node_name, pool_name};
use crate::data::volume::Ask;
use crate::event;
use crate::replication::faults::Fault;
use crate::replication::users::{Action, spec};
use crate::replication::world::{World, pick};
use crate::run::Violation;
use basalt_clock::Random;
use basalt_clock::mark;
use basalt_model::{Mutation, PoolLayout, RunningTime, Selector, VolumeId, VolumeSpec};
use basalt_reactor::sim::{Chance, DiskFaults};
use std::collections::BTreeSet;
use std::time::Duration;

/// Size of a member.
const MEMBER_BYTES: u64 = 32 << 20;

/// Size of a volume that takes the room of a pool's first disk.
const BALLAST_BYTES: u64 = 18 << 20;

/// Longest pause of a volume without data on a disk that has died.
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// Offsets of the two superblocks of a disk (docs/internals/disk-format.md).
const SLOTS: [u64; 2] = [0, 512 << 10];

/// Faults of a node with a dead member. A fault of another node could leave the dead disk with the only
/// replica in sync.
const CRASHES: &[Fault] = &[Fault::Kill, Fault::Termination, Fault::PowerFailure, Fault::LeaderCrash];

const SPARED: &str = "a volume without data on a dead member goes on";

/// Disk that is to leave its pool.
struct Victim {
    node: usize,
    path: String,
    /// Position in the pool's list.
    position: usize,
    /// Volumes, snapshots and trash entries with data on it, from before anything has happened to it.
    held: BTreeSet<VolumeId>,
}

impl World {
    /// Gives each pool two members. The pools must not exist yet.
    pub(super) fn add_members(&mut self, layout: PoolLayout) {
        self.layout = layout;
        for node in self.living().into_iter().flat_map(|node| [node; 2]) {
            let path = self.blank_disk(node, MEMBER_BYTES);
            self.disks[node].push(path);
        }
        self.control.admin.queue.clear();
        self.control.put_nodes(self.living().into_iter().map(|node| self.node_spec(node)).collect());
    }

    /// Takes a disk out of a pool of the newest volume. It `dies` first, unless that would lose data.
    pub(super) fn change_member(&mut self, dies: bool) -> Result<(), Violation> {
        let node = self.any_member();
        if self.layout == PoolLayout::Concatenated && self.random.chance(2, 3) {
            self.spill_over(node)?;
        }
        self.next_requests = Some(self.now());
        self.work_on_all()?;
        // The members must have room for the data of a lead that works.
        let is_lead = self.random.chance(1, 4)
            && self.pool(node).is_some_and(|pool| pool.usage().used + pool.usage().reserved < MEMBER_BYTES);
        let mut victim = self.choose_disk(node, is_lead);
        if dies && self.is_indispensable(&victim) {
            victim = self.choose_disk(node, is_lead);
        }
        // A disk that works keeps data that fails its checksums, and nothing repairs the trash.
        let has_rot = self.rotten.iter().flatten().any(|rotten| rotten.node == node);
        let has_trash = victim.held.iter().any(|id| self.state.trash().entries().contains_key(id));
        if has_rot && has_trash && (is_lead || !dies || self.is_indispensable(&victim)) {
            event!("{} of node {node} stays, because its trash may have rot", victim.path);
            mark!("excuse-rot-in-the-trash");
            return Ok(());
        }
        let staying = self.disks[node].iter().filter(|path| **path != victim.path);
        let labels = Vec::from_iter(staying.map(|path| (path.clone(), self.label(node, path))));
        match dies && !self.is_indispensable(&victim) {
            dies if is_lead => self.replace_lead(&victim, dies)?,
            true => self.lose_member(&victim)?,
            false => self.remove_member(&victim)?,
        }
        if self.disks[node].len() <= labels.len() {
            let path = self.blank_disk(node, MEMBER_BYTES);
            self.disks[node].push(path);
            self.put_node(node);
            self.work_under_faults()?;
            self.await_listed_disks(node)?;
        }
        match labels.into_iter().find(|(path, label)| self.label(node, path) != *label) {
            Some((path, _)) => Err(broken("a listed disk is not wiped", format!("{path} of node {node}"))),
            None => Ok(()),
        }
    }

    /// Fills the first disk of a concatenated pool for a while, so that new data goes to a member.
    fn spill_over(&mut self, node: usize) -> Result<(), Violation> {
        let selector = Selector { node: Some(node_name(node)), ..Selector::default() };
        let ballast = self.create("ballast", VolumeSpec { selector, ..spec(BALLAST_BYTES, 1) });
        self.await_answers()?;
        self.pass(Duration::from_secs(1))?;
        let action = pick(&mut self.random, &[Action::Grow, Action::Snapshot]);
        self.act(action, node);
        self.pass(Duration::from_secs(1))?;
        self.work()?;
        self.delete(ballast, RunningTime(0));
        self.recover()
    }

    fn choose_disk(&mut self, node: usize, is_lead: bool) -> Victim {
        let position = if is_lead { 0 } else { self.random.within(1..self.disks[node].len() as u64) };
        let position = usize::try_from(position).expect("a pool has few disks");
        let path = self.disks[node][position].clone();
        let pool = self.pool(node).expect("the cluster is whole");
        let index = pool.disks().iter().position(|disk| disk.name.as_ref() == Some(&path));
        let index = index.expect("a pool runs on its listed disks");
        let held = pool.volumes().into_iter().map(|(id, _)| id).filter(|id| pool.needs_disk(*id, index));
        Victim { node, path, position, held: held.collect() }
    }

    /// Returns true if the disk has data without another copy. The trash counts while a restore of the
    /// control plane can bring it back.
    fn is_indispensable(&self, victim: &Victim) -> bool {
        victim.held.iter().any(|id| {
            let volume = self.state.volumes().get(id).map(|volume| volume.replicas());
            let replicas = volume.or_else(|| Some(self.state.snapshots().get(id)?.replicas()));
            replicas.map_or(self.administrator.has_copy(), |all| all.members().count() < 2)
        })
    }

    /// Empties a disk that works. Its user may change their mind, or name it again after it has left.
    fn remove_member(&mut self, victim: &Victim) -> Result<(), Violation> {
        let Victim { node, ref path, .. } = *victim;
        event!("{path} of node {node} is removed, with data of {:?}", victim.held);
        self.control.tally.fault("removed member", 1);
        self.unlist(victim);
        let is_calm = self.faults.are_over(self.now()) && self.random.chance(1, 4);
        if !is_calm {
            self.work_beside(node, true)?;
        }
        if is_calm || self.random.chance(2, 3) {
            self.await_listed_disks(node)?;
        }
        // A crash just after the disk has left may spare its labels.
        self.expect(WAIT_MAX, "a disk that has left has no label", |world| {
            world.label(node, path).filter(|_| is_calm).map(|_| format!("{path} of node {node} has one"))
        })?;
        if self.random.chance(1, 2) {
            event!("{path} of node {node} is listed again");
            self.disks[node].insert(victim.position, path.clone());
            self.put_node(node);
            self.work_beside(node, true)?;
            self.wait(WAIT_MAX, |world| world.faults.are_over(world.now()))?;
            self.pass(Duration::from_secs(10))?;
            if self.label(node, path).is_some() && self.is_refused(node, path) {
                event!("{path} of node {node} is replaced, because it has left with its labels");
                self.disks[node][victim.position] = self.blank_disk(node, MEMBER_BYTES);
            }
        }
        self.await_listed_disks(node)
    }

    /// Has a disk die: it vanishes, or fails all requests. One of the second kind works again in the end.
    fn lose_member(&mut self, victim: &Victim) -> Result<(), Violation> {
        let (node, path, vanishes) = (victim.node, &victim.path, self.random.chance(1, 2));
        event!("fault: {path} of node {node} dies, with data of {:?}; it vanishes: {vanishes}", victim.held);
        self.control.tally.fault("dead member", 1);
        self.note_loss(victim);
        self.kill_disk(victim, vanishes);
        if self.random.chance(1, 2) {
            self.expect_spared(victim)?;
        }
        self.work_beside(node, false)?;
        let millis = pick(&mut self.random, &[0, 2_000, 25_000]);
        self.pass(Duration::from_millis(millis))?;
        self.unlist(victim);
        self.work_beside(node, false)?;
        self.await_departure(victim)?;
        if vanishes { Ok(()) } else { self.bring_back(victim) }
    }

    /// Names a blank disk in place of the first one. Only a lead that works is replaced under crashes,
    /// because the metadata of a dead one is in the daemon's memory. A dead lead fails the flushes of its
    /// whole pool, so it dies only if each volume there has another replica.
    fn replace_lead(&mut self, victim: &Victim, may_die: bool) -> Result<(), Violation> {
        let (node, name) = (victim.node, node_name(victim.node));
        let dies = may_die
            && self.faults.are_over(self.now())
            && self.state.volumes_on(&name).all(|volume| volume.replicas().members().count() > 1);
        event!(
            "{} of node {node} is replaced, with data of {:?}; it is dead: {dies}",
            victim.path,
            victim.held
        );
        self.control.tally.fault(if dies { "dead lead" } else { "replaced lead" }, 1);
        if dies {
            self.note_loss(victim);
            let vanishes = self.random.chance(1, 2);
            self.kill_disk(victim, vanishes);
            self.work_on_all()?;
        }
        self.disks[node][0] = self.blank_disk(node, super::DISK_BYTES);
        self.put_node(node);
        if dies {
            self.work_on_all()?;
            return self.await_departure(victim);
        }
        self.work_beside(node, true)?;
        self.await_listed_disks(node)
    }

    fn kill_disk(&mut self, victim: &Victim, vanishes: bool) {
        let (machine, path, always) = (self.machine(victim.node), victim.path.as_ref(), Chance::ALWAYS);
        let dead = DiskFaults { read: always, write: always, sync: always, ..DiskFaults::default() };
        self.damage.unreadable.extend(victim.held.iter().filter(|_| !vanishes).map(|id| (victim.node, *id)));
        match vanishes {
            true => self.fleet.world.remove_disk(machine, path),
            false => self.fleet.world.set_disk_faults(machine, path, dead),
        }
    }

    /// Waits until a dead disk has left. The trash keeps it in its pool until a person purges it.
    fn await_departure(&mut self, victim: &Victim) -> Result<(), Violation> {
        let trash = BTreeSet::from_iter(self.state.trash().entries().keys().copied());
        trash.intersection(&victim.held).for_each(|id| self.ask(Mutation::PurgeTrash { id: Some(*id) }));
        self.await_listed_disks(victim.node)?;
        self.recover()?;
        self.damage.unreadable.retain(|(node, _)| *node != victim.node);
        Ok(())
    }

    /// Tells the checkers which replicas the death of a disk costs. All others must stay.
    fn note_loss(&mut self, Victim { node, held, .. }: &Victim) {
        let name = node_name(*node);
        let volumes = self.state.volumes_on(&name).filter(|volume| held.contains(&volume.id));
        let replicas = volumes.filter_map(|it| Some((it.id, it.replication.as_ref()?.on(&name)?.id)));
        self.damage.destroyed.extend(replicas);
        let hit = self.volumes.iter_mut().filter(|volume| held.contains(&volume.id));
        hit.for_each(|volume| volume.cache_lost(*node, true));
    }

    /// Checks that the volumes without data on a dead disk are served at once, and keep their replicas.
    fn expect_spared(&mut self, victim: &Victim) -> Result<(), Violation> {
        let spared = self.volumes.iter().enumerate().filter(|(_, it)| !victim.held.contains(&it.id));
        let spared = Vec::from_iter(spared.map(|(index, volume)| (index, volume.roles.members())));
        for ask in [Ask::Write { fua: false }, Ask::Flush] {
            self.volumes.iter().for_each(|volume| volume.hosts.ask(ask));
            self.expect(PAUSE_MAX, SPARED, |world| {
                spared.iter().find_map(|(index, _)| world.volumes[*index].hosts.multipath_waits())
            })?;
        }
        self.work_on_all()?;
        self.pass(PAUSE_MAX)?;
        let mut spared = spared.iter().map(|(index, members)| (&self.volumes[*index], members));
        match spared.find(|(volume, members)| volume.roles.members().len() < members.len()) {
            Some((volume, _)) => Err(broken(SPARED, format!("{} has {:?}", volume.name, volume.roles))),
            None => Ok(()),
        }
    }

    /// Lets a dead disk that has left its pool work again, and lists it. The pool must refuse its old data.
    fn bring_back(&mut self, victim: &Victim) -> Result<(), Violation> {
        let (node, path, machine) = (victim.node, &victim.path, self.machine(victim.node));
        event!("{path} of node {node} returns");
        self.fleet.world.set_disk_faults(machine, path.as_ref(), DiskFaults::default());
        self.fleet.world.empty_disk_cache(machine, path.as_ref());
        self.next_requests = Some(self.now());
        self.disks[node].push(path.clone());
        self.put_node(node);
        self.work_beside(node, true)?;
        self.wait(WAIT_MAX, |world| world.faults.are_over(world.now()))?;
        self.expect(WAIT_MAX, "a dead disk that has left is refused", |world| {
            let pool = world.state.nodes()[&node_name(node)].pool(&pool_name());
            (!world.is_refused(node, path)).then(|| format!("node {node} has {pool:?}"))
        })?;
        self.disks[node].pop();
        self.put_node(node);
        self.await_listed_disks(node)
    }

    /// Returns true if a pool runs without a listed disk, and says why.
    fn is_refused(&self, node: usize, path: &str) -> bool {
        let pool = self.state.nodes()[&node_name(node)].pool(&pool_name());
        let mut disks = pool.into_iter().flat_map(|pool| &pool.disks);
        disks.any(|(disk, seen)| disk.as_str() == path && seen.problem.is_some())
            && self
                .pool(node)
                .is_some_and(|pool| pool.disks().iter().all(|it| it.name.as_deref() != Some(path)))
    }

    /// Leaves a disk out, or names a blank one in its place.
    fn unlist(&mut self, &Victim { node, position, .. }: &Victim) {
        self.disks[node].remove(position);
        if self.disks[node].len() < 3 && self.random.chance(1, 2) {
            let path = self.blank_disk(node, MEMBER_BYTES);
            self.disks[node].insert(position, path);
        }
        self.put_node(node);
    }

    /// Keeps the hosts busy while a node crashes. Other nodes fail too if the disk `works`.
    fn work_beside(&mut self, node: usize, works: bool) -> Result<(), Violation> {
        for _ in 0..self.random.below(4) {
            let (fault, millis) =
                (pick(&mut self.random, CRASHES), pick(&mut self.random, &[20, 500, 5_000]));
            self.work_on_all()?;
            match works && self.random.chance(1, 3) {
                true => self.strike_somehow(),
                false => self.strike(fault, node, Duration::from_millis(millis)),
            }
            if self.random.chance(2, 3) {
                self.pass(Duration::from_millis(millis))?;
            }
        }
        self.work_on_all()
    }

    fn work_on_all(&mut self) -> Result<(), Violation> {
        (0..self.volumes.len()).for_each(|index| self.burst(index));
        self.work()
    }

    /// Waits until a pool runs on exactly its listed disks. A refused edit is repeated, as the operator does.
    fn await_listed_disks(&mut self, node: usize) -> Result<(), Violation> {
        self.wait(WAIT_MAX, |world| world.faults.are_over(world.now()))?;
        let listed = BTreeSet::from_iter(self.disks[node].iter().cloned().map(Some));
        self.expect_with(
            WAIT_MAX,
            "a pool comes to run on its listed disks",
            |world| {
                let disks = world.pool(node).map(|pool| pool.disks()).unwrap_or_default();
                let used = disks.into_iter().filter(|it| !it.record.is_vacant()).map(|it| it.name);
                let (used, known) = (BTreeSet::from_iter(used), &world.state.nodes()[&node_name(node)]);
                let pool = known.pool(&pool_name());
                (used != listed || pool.is_none_or(|it| it.problem.is_some() || it.disks.len() != used.len()))
                    .then(|| format!("node {node} runs on {used:?}, not {listed:?}: {pool:?}"))
            },
            |world| {
                let known = &world.state.nodes()[&node_name(node)];
                if world.control.admin.is_idle() && known.spec.pools != world.node_spec(node).pools {
                    world.put_node(node);
                }
            },
        )
    }

    /// Returns the ids of the pool and of the disk that a disk's superblock has.
    fn label(&self, node: usize, path: &str) -> Option<Vec<u8>> {
        let slots = SLOTS.map(|at| self.fleet.world.read_disk(self.machine(node), path.as_ref(), at, 96));
        slots.iter().find(|slot| slot.starts_with(b"BASALT-POOL-DISK")).map(|slot| slot[64..].to_vec())
    }
}
