//! Scenario `attach`: a volume moves between hosts that never stop writing, and a detached host must not
//! change it. The production state machine, without raft, drives one agent.

mod hosts;

use crate::cluster::node_spec;
use crate::control::admin::{member, member_id, node_name};
use crate::data::fleet::MachineId;
use crate::data::world::{Later, World};
use crate::event;
use crate::run::{Seed, Tally, Violation};
use basalt_clock::{Instant, Random, SeededRandom};
use basalt_desired::NodeReport;
use basalt_model::{
    AllowedHosts, AttachmentChange, Attachments, Body, BootId, Bytes, ClusterId, Command, FeatureLevel,
    InstanceId, Liveness, Mutation, ReclaimPolicy, ReportNode, Revision, Selector, State, Timestamp, Volume,
    VolumeName, VolumeSpec,
};
use basalt_wire::session::{decode_report, encode_report};
use hosts::{Hosts, OBSERVER, WRITERS, attachment};
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::time::Duration;

/// Requests of hosts while faults strike.
const REQUESTS: u64 = 4_000;

/// Faults that must have struck before the end.
const FAULTS: u64 = 20;

/// Detaches that must have been confirmed before the end.
const DETACHES: u64 = 20;

/// Step of time: shorter than a stalled write, so that an early confirmation overtakes it.
const BEAT: Duration = Duration::from_millis(1);

/// Time limit of each phase.
const PHASE_MAX: Duration = Duration::from_secs(120);

/// Control plane, storage node and hosts.
struct Run {
    state: State,
    data: World,
    hosts: Rc<Hosts>,
    /// Machines of the hosts, by number.
    machines: Vec<MachineId>,
    /// Reports on their way, with the time of arrival.
    reports: VecDeque<(Instant, NodeReport)>,
    last_report: Option<NodeReport>,
    /// End of an outage of the session, during which the agent gets no desired state.
    session_back: Instant,
}

/// Runs the scenario.
///
/// # Errors
/// Violation of a rule.
pub fn run(seed: Seed) -> Result<Tally, Violation> {
    let mut run = Run::new(SeededRandom::new(seed.0 ^ 0xa77a_c4ed));
    run.until("the volume is created", Run::create_volume)?;
    run.start_hosts();
    run.until("hosts write and are detached under faults", |run| {
        run.strike();
        run.hosts.requests.get() >= REQUESTS
            && run.hosts.detaches.get() >= DETACHES
            && run.data.tally.faults_total() >= FAULTS
    })?;
    for writer in 0..WRITERS {
        run.attach(&[(writer, false)]);
        run.until("the volume moves", |run| {
            let Attachments { attaching, detaching, .. } = &run.volume().attachments;
            attaching.is_empty() && detaching.is_empty()
        })?;
        run.hosts.last_writer.set(None);
        run.until("the attached host writes", |run| run.hosts.last_writer.get() == Some(writer))?;
    }
    run.data.tally.operations += run.hosts.requests.get();
    Ok(run.data.finish())
}

impl Run {
    fn new(random: SeededRandom) -> Self {
        let mut data = World::new(1, 0, random);
        data.scripted = false;
        data.start_node(0);
        let machines = (0..=OBSERVER).map(|_| data.fleet.add()).collect();
        let founding = [
            Body::Bootstrap { cluster: ClusterId::from_random(1) },
            Body::PutNode { name: node_name(0), uid: None, spec: node_spec(&data, 0) },
            Body::BindNodeInstance { node: node_name(0), instance: InstanceId::from_random(1) },
            Body::SetNodeLiveness { node: node_name(0), liveness: Liveness::Live { since: Timestamp(0) } },
        ];
        let mut run = Self {
            state: State::at_level(FeatureLevel::SUPPORTED),
            session_back: data.now(),
            data,
            hosts: Rc::default(),
            machines,
            reports: VecDeque::new(),
            last_report: None,
        };
        founding.into_iter().for_each(|body| run.commit(body));
        run
    }

    /// Creates the volume; false while the pool is not in service.
    fn create_volume(&mut self) -> bool {
        let spec = VolumeSpec {
            size: Bytes(1 << 20),
            replicas: 1,
            replica_policy: Default::default(),
            thin: self.data.random.chance(1, 2),
            allowed_hosts: AllowedHosts([attachment(OBSERVER, false).host_nqn].into()),
            selector: Selector::default(),
            reclaim: ReclaimPolicy::Delete,
            source: None,
            ..VolumeSpec::default().with_checksums(Some(false))
        };
        let name = VolumeName::new("moving").expect("a valid name");
        let create = Mutation::CreateVolume { name, uid: None, adopt: None, spec };
        let composed =
            self.state.compose(&member(member_id(1)), &BTreeMap::new(), &mut self.data.random, &create);
        composed.map(|composed| self.commit(composed.body)).is_ok()
    }

    /// Starts all hosts anew.
    fn start_hosts(&mut self) {
        let address = self.data.scripts[0].desired.listeners[0].bind;
        for (number, machine) in (0..).zip(self.machines.clone()) {
            if self.data.fleet.runs(machine) {
                self.data.fleet.kill(machine);
            }
            let handle = self.data.fleet.start(machine);
            let nqn = self.volume().identity.nqn.clone();
            drop(handle.spawn(Rc::clone(&self.hosts).run(handle.clone(), number, address, nqn)));
            self.data.fleet.poke(machine);
        }
    }

    fn volume(&self) -> &Volume {
        self.state.volumes().values().next().expect("the volume was created")
    }

    fn commit(&mut self, body: Body) {
        let revision = Revision(self.state.revision().0 + 1);
        self.state.apply(revision, &Command::new(Timestamp(0), None, body)).result.expect("a valid command");
        if let Some(volume) = self.state.volumes().values().next() {
            self.hosts.note(&volume.attachments);
        }
    }

    /// Attaches these writers, each read-only or not, and detaches all others.
    fn attach(&mut self, writers: &[(u8, bool)]) {
        event!("the volume is to be attached to {writers:?}");
        let attachments = writers.iter().map(|(number, read_only)| attachment(*number, *read_only)).collect();
        let replaces = self.volume().attachments.version;
        let change = AttachmentChange::next(replaces, attachments);
        self.commit(Body::SetAttachments { name: self.volume().name.clone(), uid: None, change });
    }

    /// Occasionally moves the volume or injects a fault. Every fault ends by itself.
    fn strike(&mut self) {
        let data = &mut self.data;
        let length = Duration::from_millis(data.random.within(5..150));
        let end = data.now() + length;
        let machine = self.machines[usize::try_from(data.random.below(WRITERS.into())).unwrap_or(0)];
        let fault = match data.random.below(800) {
            kind @ 0..2 => {
                data.node_dies(0, kind == 0);
                data.later(length, Later::StartNode(0));
                self.hosts.target_died();
                // The agent restarts with the attachments that it has persisted.
                self.session_back = end + length;
                // Hosts would wait seconds for their time-outs, and check nothing meanwhile.
                data.fleet.power_on(data.nodes[0].machine);
                self.start_hosts();
                if kind == 0 { "power failure" } else { "kill" }
            }
            2..4 => {
                data.fleet.pause(machine, end);
                "host hangs"
            }
            4..6 => {
                data.fleet.world.partition(data.fleet.node(machine), data.fleet.node(data.nodes[0].machine));
                data.later(length, Later::Heal);
                "host cut off"
            }
            6 => {
                data.nodes[0].saves_fail(true);
                data.later(length, Later::StoreWorks(0));
                "state not kept"
            }
            7..27 => {
                let mut chosen: Vec<_> =
                    (0..WRITERS).map(|number| (number, data.random.chance(1, 5))).collect();
                chosen.retain(|_| data.random.chance(1, 2));
                return self.attach(&chosen);
            }
            _ => return,
        };
        self.data.tally.fault(fault, 1);
    }

    /// Lets time pass until `step` returns true.
    fn until(&mut self, goal: &str, mut step: impl FnMut(&mut Self) -> bool) -> Result<(), Violation> {
        let end = self.data.now() + PHASE_MAX;
        while !step(self) {
            self.data.beat(BEAT)?;
            self.hosts.violation.take().map_or(Ok(()), Err)?;
            self.carry_reports();
            self.carry_orders();
            if self.data.now() > end {
                return Err(Violation::Stuck { waited: PHASE_MAX, detail: format!("waiting until {goal}") });
            }
        }
        Ok(())
    }

    fn carry_reports(&mut self) {
        let (now, report) = (self.data.now(), self.data.nodes[0].report());
        if report != self.last_report {
            let delay_ms = if self.data.random.chance(1, 8) { self.data.random.below(60) } else { 0 };
            self.reports.extend(report.clone().map(|report| (now + Duration::from_millis(delay_ms), report)));
            self.last_report = report;
        }
        while let Some((_, report)) = self.reports.front().filter(|(arrival, _)| *arrival <= now) {
            let (node, instance, boot) = (node_name(0), InstanceId::from_random(1), BootId::from_random(1));
            let seen = decode_report(encode_report(node.as_str(), report), "simulated", boot)
                .expect("the agent's report can be read");
            self.reports.pop_front();
            let basalt_model::Report { observed, volumes, trash, space, newer, .. } = seen;
            self.commit(Body::ReportNode(ReportNode {
                node,
                instance,
                boot,
                observed,
                volumes,
                trash,
                space,
                newer,
            }));
        }
    }

    fn carry_orders(&mut self) {
        let node = &self.data.nodes[0];
        let orders = self.state.desired(&node_name(0)).expect("the node exists");
        let is_new = node.taken().is_none_or(|taken| taken.revision != orders.revision);
        if is_new && self.data.now() >= self.session_back && node.apply(orders, |_| ()) {
            self.data.fleet.poke(node.machine);
        }
    }
}
