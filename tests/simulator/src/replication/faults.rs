//! Faults of nodes, disks, links and the control plane. Each lasts for a time.

use super::causes::RecentFailures;
use super::world::{World, pick};
use crate::control::World as Control;
use crate::data::volume::Ask;
use crate::event;
use crate::network::Weather;
use crate::run::Violation;
use basalt_clock::{Instant, Random, SeededRandom, mark};
use basalt_reactor::sim::{Chance, DiskFaults, LinkFaults, NodeId};
use std::collections::BTreeMap;
use std::time::Duration;

/// Time during which a disk or link takes the requests that will hang.
const HANG_WINDOW: Duration = Duration::from_micros(1_500);

/// Longest additional time of a slow disk or link.
const SLOW_MAX: Duration = Duration::from_millis(200);

/// Length of a lease (docs/internals/replication-protocol.md).
const LEASE: Duration = Duration::from_millis(1_500);

/// Bytes of the disk that hold the pool's pages (docs/internals/disk-format.md).
const METADATA: std::ops::Range<u64> = 2 << 20..5 << 20;

/// Kind of a fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fault {
    Kill,
    /// SIGTERM: mirrors hand over, and the process ends a second later.
    Termination,
    PowerFailure,
    /// Power failure of all nodes and of the control plane. Each comes back at its own time.
    Blackout,
    Pause,
    /// Pause of a virtual machine: its clock stands still.
    Freeze,
    /// Cut from all but the direct host.
    Isolation,
    /// Cut from all but the control plane.
    StorageCut,
    /// Cut from the other nodes.
    PeersCut,
    /// Cut from one other node, in one direction.
    OneWayCut,
    /// Cut from the multipath host.
    HostCut,
    /// Cut from the control plane.
    ControlCut,
    /// Reset of connections to other nodes.
    Reset,
    /// Reset of the direct host's connections, whose requests are aborted.
    HostAbort,
    /// Packet loss on the ways to and from other nodes.
    SlowLinks,
    /// Data that is sent to other nodes now, and arrives at the fault's end.
    DelayedData,
    /// Changed bits on the ways to and from other nodes.
    DamagedData,
    SlowDisk,
    /// Requests that a disk takes now, and carries out at the fault's end.
    HungRequests,
    ReadErrors,
    WriteErrors,
    SyncErrors,
    /// End of all members of the control plane.
    Outage,
    LeaderCrash,
    /// Lost, late and repeated messages of the control plane.
    BadWeather,
    ClockLeap,
    /// Damage to one kind of metadata while the node is off.
    Rot,
    /// End of a node for good.
    Loss,
}

impl Fault {
    /// Faults that may meet in any combination, the frequent ones repeated.
    const RANDOM: &[Self] = &[
        Self::Kill,
        Self::Kill,
        Self::PowerFailure,
        Self::PowerFailure,
        Self::Blackout,
        Self::Termination,
        Self::Pause,
        Self::Isolation,
        Self::PeersCut,
        Self::OneWayCut,
        Self::HostCut,
        Self::ControlCut,
        Self::Reset,
        Self::HostAbort,
        Self::SlowLinks,
        Self::DelayedData,
        Self::DamagedData,
        Self::SlowDisk,
        Self::HungRequests,
        Self::ReadErrors,
        Self::WriteErrors,
        Self::SyncErrors,
        Self::Outage,
        Self::LeaderCrash,
        Self::BadWeather,
    ];

    /// Name under which it is counted.
    fn family(self) -> &'static str {
        match self {
            Self::Kill | Self::Termination => "kill",
            Self::PowerFailure => "power failure",
            Self::Blackout => "crash of all",
            Self::Pause | Self::Freeze => "pause",
            Self::Isolation | Self::StorageCut | Self::PeersCut | Self::HostCut | Self::ControlCut => {
                "partition"
            }
            Self::OneWayCut => "one-way partition",
            Self::Reset | Self::HostAbort => "reset",
            Self::SlowLinks | Self::DelayedData | Self::DamagedData | Self::BadWeather => "bad link",
            Self::SlowDisk | Self::HungRequests => "slow disk",
            Self::ReadErrors | Self::WriteErrors | Self::SyncErrors => "disk fault",
            Self::Outage | Self::LeaderCrash => "control-plane crash",
            Self::ClockLeap => "leap of a clock",
            Self::Rot => "bit rot",
            Self::Loss => "lost node",
        }
    }
}

/// End of a fault. Of two faults of the same thing, the one that ends first ends both.
#[derive(Debug, Clone, Copy)]
enum Remedy {
    Start(usize),
    /// End of a node, and its start after a time.
    Restart(usize, Duration),
    Unblock(NodeId, NodeId),
    Link(NodeId, NodeId),
    Disk(usize, Fault),
    /// End of the cut between a node and the control plane.
    Session(usize),
    StartControl,
    Weather,
}

/// Faults of a run.
pub(super) struct Faults {
    /// Faults of this run's random episodes: a part of all, so that rare combinations are frequent in some
    /// run (swarm testing).
    pub(super) enabled: Vec<Fault>,
    /// Node that never comes back.
    pub(super) lost: Option<usize>,
    remedies: Vec<(Instant, Remedy)>,
    /// Present faults of each node's disk, of any number of kinds.
    disks: BTreeMap<usize, DiskFaults>,
    /// Time from which no fault has an effect.
    over: Instant,
}

impl Faults {
    pub(super) fn new(random: &mut SeededRandom) -> Self {
        let enabled = (0..random.within(3..12)).map(|_| pick(random, Fault::RANDOM)).collect();
        Self { enabled, lost: None, remedies: Vec::new(), disks: BTreeMap::new(), over: Instant::ORIGIN }
    }

    pub(super) fn next_end(&self) -> Option<Instant> {
        self.remedies.iter().map(|(at, _)| *at).min()
    }

    pub(super) fn are_over(&self, now: Instant) -> bool {
        self.remedies.is_empty() && now >= self.over
    }
}

impl World {
    /// Nodes that are not lost for good.
    pub(super) fn living(&self) -> Vec<usize> {
        (0..self.nodes.len()).filter(|node| self.faults.lost != Some(*node)).collect()
    }

    /// Lets a fault strike a node for a time.
    pub(super) fn strike(&mut self, fault: Fault, node: usize, length: Duration) {
        event!("fault: {fault:?} of node {node} for {length:?}");
        self.control.tally.fault(fault.family(), 1);
        self.faults.over = self.faults.over.max(self.now() + length + SLOW_MAX);
        let (machine, [multipath, direct]) =
            (self.machine(node), self.host_machines.map(|host| self.fleet.node(host)));
        match fault {
            Fault::Kill | Fault::PowerFailure => self.restart(node, fault == Fault::PowerFailure, length),
            Fault::Termination => self.terminate(node, length),
            Fault::Blackout => {
                self.stop_control(length);
                for node in self.living() {
                    let off = length * pick(&mut self.random, &[1, 2, 3]) / 2;
                    self.restart(node, true, off);
                }
            }
            Fault::Pause | Fault::Freeze => self.pause(node, fault == Fault::Freeze, length),
            Fault::Isolation => {
                self.strike_links(Fault::PeersCut, node, length);
                self.cut(machine, multipath, length);
                self.cut_session(node, length);
            }
            Fault::StorageCut => {
                self.strike_links(Fault::PeersCut, node, length);
                [multipath, direct].into_iter().for_each(|host| self.cut(machine, host, length));
            }
            Fault::HostCut => self.cut(machine, multipath, length),
            Fault::ControlCut => self.cut_session(node, length),
            Fault::HostAbort => self.fleet.world.reset_connections(direct, machine, Chance::ALWAYS),
            Fault::PeersCut
            | Fault::OneWayCut
            | Fault::Reset
            | Fault::SlowLinks
            | Fault::DelayedData
            | Fault::DamagedData => self.strike_links(fault, node, length),
            Fault::SlowDisk
            | Fault::HungRequests
            | Fault::ReadErrors
            | Fault::WriteErrors
            | Fault::SyncErrors => self.strike_disk(fault, node, length),
            Fault::Outage => self.stop_control(length),
            Fault::LeaderCrash => {
                if self.control.leader().is_some_and(|leader| self.control.crash(leader)) {
                    self.later(length, Remedy::StartControl);
                }
            }
            Fault::BadWeather => {
                self.control.network.set_weather(Weather::bad(&mut self.random));
                self.later(length, Remedy::Weather);
                self.faults.over = self.faults.over.max(self.now() + length + Weather::LATE_MAX);
            }
            Fault::ClockLeap => {
                let mut clock = self.fleet.world.clock(machine);
                clock.leap(Duration::from_millis(1 << self.random.within(8..25)));
                self.fleet.world.set_clock(machine, clock);
            }
            Fault::Rot => {
                self.restart(node, false, length);
                self.rot(node);
            }
            Fault::Loss => {
                self.end_drain();
                self.end_node(node, true);
                self.faults.lost = Some(node);
            }
        }
    }

    /// Ends the faults whose time is over.
    pub(super) fn end_due_faults(&mut self) {
        while let Some(due) = self.faults.remedies.iter().position(|(at, _)| *at <= self.now()) {
            match self.faults.remedies.remove(due).1 {
                Remedy::Start(node) => self.start_node(node),
                Remedy::Restart(node, off) => self.restart(node, false, off),
                Remedy::Unblock(from, to) => self.fleet.world.unblock(from, to),
                Remedy::Link(from, to) => self.fleet.world.set_link_faults(from, to, None),
                Remedy::Disk(node, fault) => self.spoil_disk(node, fault, Chance::NEVER, Duration::ZERO),
                Remedy::Session(_) => self.set_session_cuts(),
                Remedy::StartControl => self
                    .control
                    .admin
                    .voters
                    .clone()
                    .into_iter()
                    .for_each(|member| self.control.restart(member)),
                Remedy::Weather => self.control.network.set_weather(Weather::CALM),
            }
        }
    }

    pub(super) fn start_node(&mut self, node: usize) {
        let machine = self.nodes[node].machine;
        if self.fleet.runs(machine) || self.faults.lost == Some(node) {
            return;
        }
        event!("node {node} starts");
        self.fleet.power_on(machine);
        self.nodes[node].start(&mut self.fleet);
        self.control.daemons[node].off_until = Some(self.now());
        self.volumes.iter_mut().for_each(|volume| volume.node_started(node));
    }

    /// Ends a node's process: by SIGKILL, or with its power.
    pub(super) fn end_node(&mut self, node: usize, power: bool) {
        match power {
            true => self.fleet.power_fail(self.nodes[node].machine),
            false => self.fleet.kill(self.nodes[node].machine),
        }
        self.nodes[node].ended();
        self.damage.failing.entry(node).and_modify(|failing| failing.recent = RecentFailures::default());
        self.links[node].report.take();
        self.links[node].orders.take();
        self.links[node].keys.take();
        self.audits.retain(|audit| audit.node != node);
        // The kernel closes the stream of a process that was killed.
        if let Some(session) = self.control.daemons[node].session.take_if(|_| !power) {
            self.control.close_at_member(node, session.id);
        }
        self.control.daemon_dies(node, Duration::from_secs(u32::MAX.into()));
        for volume in &mut self.volumes {
            volume.node_died(node);
            if power {
                volume.cache_lost(node, true);
            }
        }
    }

    /// Has a flush of the target fail and lose writes. Its process ends before it can note that on the disk,
    /// and at times all others do too.
    pub(super) fn lose_flush(&mut self) -> Result<(), Violation> {
        let node = self.subject().roles.target;
        let (machine, length) = (self.machine(node), Duration::from_millis(50));
        let failed =
            |world: &Self| world.fleet.world.disk_failures(machine, world.disks[node][0].as_ref()).syncs;
        // A flush that hosts see succeed from now on may have left this node out.
        let (before, mut unflushed) = (failed(self), self.unflushed_chunks());
        self.watch_disk(node);
        self.spoil_disk(node, Fault::SyncErrors, Chance::ALWAYS, length);
        self.spoil_disk(node, Fault::WriteErrors, Chance::ALWAYS, length);
        self.subject().hosts.ask(Ask::Flush);
        self.wake_hosts();
        self.wait(length, |world| failed(world) > before)?;
        self.faults.disks.remove(&node);
        self.spoil_disk(node, Fault::SyncErrors, Chance::NEVER, length);
        let has_majority = self.volumes.iter().all(|volume| volume.roles.members().len() == 3);
        let all = has_majority && self.random.chance(1, 2);
        for victim in self.living().into_iter().filter(|victim| all || *victim == node) {
            self.strike(Fault::Kill, victim, length);
        }
        if failed(self) > before {
            mark!("excuse-flush-failed-unnoted");
            self.fleet.world.empty_disk_cache(machine, self.disks[node][0].as_ref());
            self.damage.losses.harmed.insert(node);
            unflushed.extend(self.unflushed_chunks());
            self.damage.deceived.entry(node).or_default().extend(unflushed);
            self.volumes.iter_mut().for_each(|volume| volume.cache_lost(node, true));
        }
        Ok(())
    }

    fn pause(&mut self, node: usize, with_clock: bool, length: Duration) {
        let (machine, end) = (self.machine(node), self.now() + length);
        self.fleet.pause(self.nodes[node].machine, end);
        self.note_stall(node, length);
        self.cut_session(node, length);
        if with_clock {
            let mut clock = self.fleet.world.clock(machine);
            clock.stand_still(length);
            self.fleet.world.set_clock(machine, clock);
            self.volumes
                .iter()
                .for_each(|volume| volume.hosts.frozen.borrow_mut().extend([(node, end + LEASE)]));
        }
    }

    fn note_stall(&mut self, node: usize, length: Duration) {
        let end = self.now() + length;
        self.damage.stalled.entry(node).and_modify(|until| *until = end.max(*until)).or_insert(end);
    }

    fn later(&mut self, after: Duration, remedy: Remedy) {
        self.faults.remedies.push((self.now() + after, remedy));
    }

    fn restart(&mut self, node: usize, power: bool, off: Duration) {
        self.end_node(node, power);
        self.later(off, Remedy::Start(node));
    }

    fn terminate(&mut self, node: usize, off: Duration) {
        if let Some((agent, handle)) = self.nodes[node].agent().zip(self.nodes[node].handle()) {
            let handover = self.has_checksums.then(|| handle.sleep(Duration::from_millis(700)));
            drop(handle.spawn(async move {
                agent.prepare_for_shutdown().await;
                if let Some(handover) = handover {
                    handover.await;
                    agent.finish_shutdown().await;
                }
            }));
            self.fleet.poke(self.nodes[node].machine);
            self.later(Duration::from_secs(1), Remedy::Restart(node, off));
        }
    }

    fn stop_control(&mut self, length: Duration) {
        for member in self.control.admin.voters.clone() {
            self.control.crash(member);
        }
        self.later(length, Remedy::StartControl);
    }

    fn cut_session(&mut self, node: usize, length: Duration) {
        self.later(length, Remedy::Session(node));
        self.set_session_cuts();
    }

    fn set_session_cuts(&mut self) {
        let members: Vec<_> = self.control.processes.keys().copied().map(Control::member_address).collect();
        self.control.network.mend();
        for (_, remedy) in &self.faults.remedies {
            if let Remedy::Session(node) = remedy {
                self.control.network.cut_off(&[Control::daemon_address(*node)], &members);
            }
        }
    }

    fn cut(&mut self, one: NodeId, other: NodeId, length: Duration) {
        self.block(one, other, length);
        self.block(other, one, length);
    }

    fn block(&mut self, from: NodeId, to: NodeId, length: Duration) {
        self.fleet.world.block(from, to);
        self.later(length, Remedy::Unblock(from, to));
    }

    fn strike_links(&mut self, fault: Fault, node: usize, length: Duration) {
        let mut peers: Vec<usize> = (0..self.nodes.len()).filter(|peer| *peer != node).collect();
        if fault == Fault::OneWayCut {
            let roles = &self.subject().roles;
            let member = roles.members().into_iter().find(|member| *member != node);
            peers = if node == roles.target { member } else { Some(roles.target) }.into_iter().collect();
        }
        let (own, some) =
            (self.machine(node), Chance { numerator: 1, denominator: self.random.within(1..8) });
        let slow = LinkFaults { late: some, delay: Duration::ZERO..SLOW_MAX, damaged: Chance::NEVER };
        for peer in peers {
            let peer = self.machine(peer);
            let mut spoil = |ways: &[(NodeId, NodeId)], faults: LinkFaults, length| {
                for (from, to) in ways {
                    self.fleet.world.set_link_faults(*from, *to, Some(faults.clone()));
                    self.later(length, Remedy::Link(*from, *to));
                }
            };
            let ways = [(own, peer), (peer, own)];
            match fault {
                Fault::SlowLinks => spoil(&ways, slow.clone(), length),
                Fault::DelayedData => {
                    spoil(&ways[..1], LinkFaults { delay: length..length, ..slow }, HANG_WINDOW)
                }
                Fault::DamagedData => {
                    spoil(&ways, LinkFaults { late: Chance::NEVER, damaged: some, ..slow.clone() }, length)
                }
                Fault::Reset => {
                    self.fleet.world.reset_connections(own, peer, Chance { numerator: 2, denominator: 3 })
                }
                Fault::OneWayCut => {
                    let (from, to) = pick(&mut self.random, &ways);
                    self.block(from, to, length);
                }
                _ => self.cut(own, peer, length),
            }
        }
    }

    fn strike_disk(&mut self, fault: Fault, node: usize, length: Duration) {
        if matches!(fault, Fault::SlowDisk | Fault::HungRequests) {
            self.note_stall(node, length);
        } else {
            self.watch_disk(node);
        }
        let some = Chance { numerator: 1, denominator: self.random.within(1..5) };
        self.spoil_disk(node, fault, some, length);
        self.later(
            if fault == Fault::HungRequests { HANG_WINDOW } else { length },
            Remedy::Disk(node, fault),
        );
    }

    /// Sets the chance of one kind of fault of a disk. The others go on.
    fn spoil_disk(&mut self, node: usize, fault: Fault, chance: Chance, length: Duration) {
        let machine = self.machine(node);
        let faults = self.faults.disks.entry(node).or_default();
        match fault {
            Fault::SlowDisk => (faults.late, faults.delay) = (chance, Duration::ZERO..SLOW_MAX),
            Fault::HungRequests => (faults.late, faults.delay) = (chance, length..length),
            Fault::ReadErrors => faults.read = chance,
            Fault::WriteErrors => faults.write = chance,
            _ => faults.sync = chance,
        }
        self.fleet.world.set_disk_faults(machine, self.disks[node][0].as_ref(), faults.clone());
    }

    /// Damages all pages of one kind: those of volumes, of extent maps, or of member records.
    fn rot(&mut self, node: usize) {
        self.damage.losses.harmed.insert(node);
        let (machine, world) = (self.machine(node), &self.fleet.world);
        // Pages of member records have no header.
        let kind = pick(&mut self.random, &[Some(3), Some(5), None, None]);
        event!("pages of kind {kind:?} rot");
        for page in METADATA.step_by(4096) {
            let start = world.read_disk(machine, self.disks[node][0].as_ref(), page, 16);
            if start != [0; 16] && start.strip_prefix(b"BSLTPAGE").map(|rest| rest[0]) == kind {
                world.corrupt_disk(machine, self.disks[node][0].as_ref(), page + 70, 1);
            }
        }
    }
}
