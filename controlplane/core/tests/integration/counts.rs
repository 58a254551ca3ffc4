//! Counts of the leader's work for one change, in a small and a large cluster. Run with `--nocapture` for the
//! table. All replicas are on the first nodes, so that only the size differs between two clusters.

use crate::world::*;
use basalt_clock::fault::{record_marks, take_marks};
use basalt_core::*;
use basalt_desired::{Delta, DesiredNode, DesiredVolume, MirrorPhase, MirrorReport, SetRequest};
use basalt_model::*;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Steps of the world in one second.
const SECOND: u32 = 100;
/// Counts that may grow by a fifth at most.
const BOUNDED: [&str; 6] = [
    "commands",
    "entries-sent",
    "desired-entry-built",
    "report-entry-compared",
    "dataset-reviewed",
    "pool-considered",
];

type Counts = BTreeMap<&'static str, u64>;

#[test]
fn the_work_for_a_change_does_not_grow_with_the_nodes() {
    compare(Rig::new(5, 10, 1), Rig::new(500, 10, 1));
}

#[test]
fn the_work_for_a_change_does_not_grow_with_the_entries_of_a_node() {
    compare(Rig::new(5, 10, 1), Rig::new(5, 2_000, 1));
}

#[test]
fn the_work_for_three_replicas_does_not_grow_with_the_nodes() {
    compare(Rig::new(5, 10, 3), Rig::new(500, 10, 3));
}

#[test]
fn the_work_for_three_replicas_does_not_grow_with_the_entries_of_a_node() {
    compare(Rig::new(5, 10, 3), Rig::new(5, 2_000, 3));
}

#[test]
fn daemons_are_admitted_by_a_budget_and_urgent_ones_first() {
    const NODES: u64 = 120;
    let mut rig = Rig::new(NODES, 0, 1);
    for number in 0..NODES {
        let mut mutation = create_volume(&format!("v{number}"), 10);
        let Mutation::CreateVolume { spec, .. } = &mut mutation else { panic!() };
        spec.selector.node = Some(node_name(&format!("n{number}")));
        rig.ask(mutation);
    }
    rig.play(SECOND);
    let Rig { mut world, .. } = rig;
    world.configs.get_mut(&1).unwrap().limits.first_entries = 1;
    world.members.clear();
    world.start(1).unwrap();
    world.run(Duration::from_millis(200));
    let revision = world.members[&1].state().revision();
    for number in 0..NODES {
        let NodeMessage::Hello(mut hello) = hello(&format!("n{number}"), number.into()) else { panic!() };
        hello.revision = if number == NODES - 1 { Revision(0) } else { revision };
        hello.is_urgent = number == NODES / 2;
        world.say(1, number, NodeMessage::Hello(hello));
    }
    let (mut order, mut welcomes) = (Vec::new(), 0);
    for _ in 0..7 * SECOND {
        let before = order.len();
        (0..NODES).for_each(|session| world.say(1, session, NodeMessage::Heartbeat));
        world.step();
        for (_, session, message) in std::mem::take(&mut world.to_nodes) {
            welcomes += usize::from(matches!(message, ToNode::Welcome(_)));
            if let ToNode::Desired { desired, .. } = message {
                order.push(session.0);
                world.say(1, session.0, NodeMessage::Report(report(session, &desired, 1)));
            }
        }
        assert!(order.len() <= before + 1 && welcomes <= before + 1, "{welcomes}, {order:?}");
        assert!(world.members[&1].state().nodes().values().all(|node| node.liveness.is_live()));
    }
    assert_eq!((order.len() as u64, &order[..4]), (NODES, &[0, NODES / 2, NODES - 1, 1][..]));
}

#[allow(clippy::print_stdout, reason = "the table is for people")]
fn compare(mut small: Rig, mut large: Rig) {
    let mut excess = Vec::new();
    for ((change, few), (_, many)) in small.measure().into_iter().zip(large.measure()) {
        assert!(
            few["commands"] > 0 && few["desired-entry-built"] + few["report-entry-compared"] > 0,
            "{change}"
        );
        for name in BOUNDED {
            let row = format!("{change:10}{name:24}{:6}{:6}", few[name], many[name]);
            println!("{row}");
            if many[name] * 5 > few[name] * 6 {
                excess.push(row);
            }
        }
    }
    assert!(excess.is_empty(), "{excess:#?}");
    assert_eq!(large.count(None, 10 * SECOND)["commands"], 0, "commands while idle");
}

/// One member, with daemons that take deltas and do everything at once. Node `nN` has the session N.
/// With several replicas, the daemons report only the entries that have changed.
struct Rig {
    world: World,
    nodes: u64,
    replicas: u8,
    desired: BTreeMap<SessionId, DesiredNode>,
    entries_sent: u64,
}

impl Rig {
    fn new(nodes: u64, volumes: u64, replicas: u8) -> Self {
        let mut world = World::new(92, 1);
        world.configs.get_mut(&1).unwrap().limits = Limits::default();
        world.start_empty(1);
        world.run(Duration::from_millis(200));
        let mut rig = Self { world, nodes, replicas, desired: BTreeMap::new(), entries_sent: 0 };
        (0..nodes).for_each(|number| rig.ask(put_node(&format!("n{number}"))));
        rig.play(SECOND);
        for number in 0..nodes {
            let NodeMessage::Hello(mut hello) = hello(&format!("n{number}"), number.into()) else { panic!() };
            hello.features.insert(Delta::FEATURE.to_owned());
            rig.world.say(1, number, NodeMessage::Hello(hello));
        }
        rig.play(SECOND);
        for number in 0..volumes {
            rig.ask(rig.creation(&format!("v{number}")));
            if number % 250 == 249 {
                rig.play(1);
            }
        }
        rig.play(SECOND);
        rig
    }

    /// Request for a volume whose target is the first node.
    fn creation(&self, name: &str) -> Mutation {
        let mut mutation = create_volume(name, 10);
        let Mutation::CreateVolume { spec, .. } = &mut mutation else { panic!() };
        spec.replicas = self.replicas;
        spec.selector.preferred = (self.replicas > 1).then(|| node_name("n0"));
        mutation
    }

    fn state(&self) -> &State {
        self.world.members[&1].state()
    }

    /// Counts the work for each kind of change. The first round takes up the work that the setup has left.
    fn measure(&mut self) -> Vec<(&'static str, Counts)> {
        self.round(0);
        self.round(1)
    }

    fn round(&mut self, number: u8) -> Vec<(&'static str, Counts)> {
        let name = |text: &str| VolumeName::new(text).unwrap();
        let uid = |text: &str| Some(ObjectUid::new(format!("uid-{text}")).unwrap());
        let (old, new) = (format!("v{number}"), format!("new{number}"));
        let socket = Attachment {
            node: node_name("n0"),
            host_nqn: HostNqn::new(format!("{}n0", Attachment::SOCKET_NQN_PREFIX)).unwrap(),
            host_id: HostId::from_bytes([1; 16]),
            read_only: false,
            vhost: true,
        };
        let change = AttachmentChange::next(0, [socket].into());
        let snapshot = SnapshotName::new(format!("s{number}")).unwrap();
        let retention = Some(RunningTime(0));
        let changes = [
            ("create", self.creation(&new)),
            ("attach", Mutation::SetAttachments { name: name(&old), uid: uid(&old), change }),
            (
                "snapshot",
                Mutation::CreateSnapshot { name: snapshot, uid: None, volume: name(&old), adopt: None },
            ),
            ("delete", Mutation::DeleteVolume { name: name(&new), uid: uid(&new), retention }),
        ];
        changes.into_iter().map(|(kind, mutation)| (kind, self.count(Some(mutation), SECOND))).collect()
    }

    fn count(&mut self, mutation: Option<Mutation>, steps: u32) -> Counts {
        let before = self.state().revision();
        self.entries_sent = 0;
        record_marks();
        if let Some(mutation) = mutation {
            self.ask(mutation);
        }
        self.play(steps);
        let mut counts: Counts = BOUNDED.into_iter().map(|name| (name, 0)).collect();
        counts.extend(take_marks());
        counts.insert("commands", self.state().revision().0 - before.0);
        counts.insert("entries-sent", self.entries_sent);
        let whole = self.state().desired(&node_name("n0")).unwrap();
        assert_eq!(self.desired[&SessionId(0)].volumes, whole.volumes);
        counts
    }

    fn ask(&mut self, mutation: Mutation) {
        let id = RequestId::new(format!("r{}", self.world.next_reply)).unwrap();
        self.world.ask(1, ClientRequest::Mutate { id, mutation });
    }

    fn play(&mut self, steps: u32) {
        for step in 0..steps {
            if step.is_multiple_of(SECOND) {
                (0..self.nodes).for_each(|session| self.world.say(1, session, NodeMessage::Heartbeat));
            }
            self.world.step();
            for reply in std::mem::take(&mut self.world.replies).into_values() {
                assert!(matches!(reply, Reply::Done { .. }), "{reply:?}");
            }
            for (_, session, message) in std::mem::take(&mut self.world.to_nodes) {
                let delta = match message {
                    ToNode::Desired { desired, .. } => {
                        Delta { state: DesiredNode::clone(&desired), unchanged: Vec::new() }
                    }
                    ToNode::DesiredDelta { delta, .. } => Delta::clone(&delta),
                    ToNode::Refused(refusal) => panic!("{refusal}"),
                    _ => continue,
                };
                self.entries_sent += delta.state.volumes.len() as u64;
                let changed: BTreeSet<VolumeId> = delta.state.volumes.iter().map(|it| it.id).collect();
                let desired = delta.apply(self.desired.get(&session)).unwrap();
                let mut report = report(session, &desired, self.replicas);
                if self.replicas > 1 && self.desired.contains_key(&session) {
                    report.full = false;
                    report.volumes.retain(|id, _| changed.contains(id));
                    report.space.retain(|id, _| changed.contains(id));
                }
                self.world.say(1, session.0, NodeMessage::Report(report));
                self.desired.insert(session, desired);
            }
        }
    }
}

/// Whole report of a daemon that has done everything. The first nodes have by far the most room.
fn report(session: SessionId, desired: &DesiredNode, replicas: u8) -> Report {
    let mut report = full_report(if session.0 < u64::from(replicas) { 1 << 30 } else { 100 });
    for pool in report.observed.iter_mut().flat_map(|observed| observed.pools.values_mut()) {
        pool.id = Some(PoolId::from_random(session.0.into()));
        pool.block_size = Some(4096);
        pool.used = Bytes((desired.volumes.len() as u64) << 20);
    }
    report.revision = Revision(desired.revision.index);
    report.volumes = online(desired);
    report.space = desired.volumes.iter().map(|volume| (volume.id, Default::default())).collect();
    for volume in &desired.volumes {
        let seen = report.volumes.get_mut(&volume.id).unwrap();
        seen.attached_revision = volume.attached.revision.map(Revision);
        seen.replica = replica_report(volume).map(Into::into);
        // A snapshot's copy exists only once the mirror has taken it.
        let mut local =
            volume.replication.iter().flat_map(|set| set.replicas.iter().filter(|it| it.id == set.local));
        if volume.content.is_snapshot() && local.any(|it| it.role == basalt_desired::ReplicaRole::OutOfSync) {
            seen.health = VolumeHealth::Creating;
        }
    }
    report.deleted = desired.tombstones.iter().map(|it| (it.volume, it.generation.0)).collect();
    report
}

/// Report of a replica whose mirror, if it has one, reaches all replicas and takes each snapshot at once.
fn replica_report(volume: &DesiredVolume) -> Option<basalt_desired::ReplicaReport> {
    let set = volume.replication.as_ref()?;
    let mirror = || {
        let wanted = set.replicas.iter().filter(|it| it.role != basalt_desired::ReplicaRole::OutOfSync);
        let members: BTreeSet<_> = wanted.map(|it| it.id).collect();
        let differs = set.replicas.iter().any(|it| it.role.is_member() != members.contains(&it.id));
        let taken = set.snapshots_to_take.iter().filter(|_| !differs);
        let snapshots = taken.map(|id| (*id, members.clone())).collect();
        MirrorReport {
            epoch: volume.epoch,
            phase: MirrorPhase::Serving,
            stored_version: set.set_version,
            request: differs.then_some(SetRequest { from: set.set_version, members }),
            rebuilds: BTreeMap::new(),
            failures: BTreeMap::new(),
            snapshots,
            awaited: Default::default(),
        }
    };
    Some(basalt_desired::ReplicaReport {
        id: set.local,
        block_size: Some(4096),
        silent_target: None,
        stored: None,
        hosts: BTreeSet::new(),
        copied_percent: None,
        mirror: (set.target == Some(set.local)).then(mirror),
        write_through: false,
        silent_hosts: Default::default(),
    })
}
