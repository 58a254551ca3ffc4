//! State with its scheduler, among daemons that are played: each does at once as it is ordered.

use super::*;
use basalt_clock::SeededRandom;
use basalt_desired::{
    DesiredReplication, DesiredVolume, MirrorPhase, MirrorReport, ReplicaReport, SetRequest, StoredSet,
    UnlistedReplica,
};
use std::time::Duration;

/// Deviation of the daemons: changes the report of a node.
type Quirk = Box<dyn Fn(u8, &mut VolumeObserved)>;

type PoolQuirk = Box<dyn Fn(u8, &basalt_desired::DesiredPool, &mut PoolObserved)>;

pub(super) struct Played {
    pub(super) state: State,
    /// True if a new volume gets checksums only on request, as below level 16.
    without_checksums: bool,
    /// Nodes whose daemons are dead.
    pub(super) down: BTreeSet<u8>,
    /// Nodes whose daemons work, and are not responsive to the scheduler.
    pub(super) unheard: BTreeSet<u8>,
    /// True while no rebuild or import ends.
    pub(super) slow: bool,
    pub(super) log: Vec<Command>,
    /// Storage links that work.
    pub(super) reaches: Box<dyn Fn(u8, u8) -> bool>,
    /// Replicas that nodes hold of volume 0 in place of the ordered ones.
    pub(super) held: BTreeMap<u8, ReplicaId>,
    /// MiB that volumes and snapshots hold, by name. A pool is used by the sum of its complete copies.
    pub(super) data: BTreeMap<String, u64>,
    /// MiB that copies share with others, by name.
    pub(super) shared: BTreeMap<String, u64>,
    /// Node that has lost its replica of a volume.
    pub(super) lost: Option<(u8, VolumeId)>,
    quirk: Quirk,
    /// Deviation of the daemons in their reports of pools.
    pub(super) pool_quirk: PoolQuirk,
    /// Block sizes that the first nodes report for their pools.
    pub(super) blocks: &'static [u32],
    /// Sets in the member records.
    records: BTreeMap<(VolumeId, ReplicaId), (SetVersion, BTreeSet<ReplicaId>)>,
    /// False if each new volume is placed by a search of all pools.
    pub(super) has_index: bool,
    /// Space of commands that are in flight for ever.
    pub(super) reserved: BTreeMap<Placement, CommittedSpace>,
    scheduler: Scheduler,
    now: Duration,
    random: SeededRandom,
}

pub(super) fn number(node: impl ToString) -> u8 {
    node.to_string()[1..].parse().unwrap()
}

pub(super) fn replicated(replicas: u8) -> VolumeSpec {
    let selector = Selector { preferred: Some(node(0)), ..Selector::default() };
    VolumeSpec { replicas, selector, ..volume_spec(8) }
}

pub(super) fn mirror(seen: &mut VolumeObserved) -> Option<&mut MirrorReport> {
    seen.replica.as_mut()?.mirror.as_mut()
}

pub(super) fn missing() -> VolumeHealth {
    VolumeHealth::Faulted { reason: "VolumeMissing".into(), message: "it is not there".into() }
}

impl Played {
    /// Cluster at the floor whose volumes have no checksums.
    pub(super) fn new(nodes: u8) -> Self {
        let mut played = Self {
            state: State::at_level(FeatureLevel::FLOOR),
            without_checksums: true,
            down: BTreeSet::new(),
            unheard: BTreeSet::new(),
            slow: false,
            log: Vec::new(),
            reaches: Box::new(|_, _| true),
            held: BTreeMap::new(),
            data: BTreeMap::new(),
            shared: BTreeMap::new(),
            lost: None,
            quirk: Box::new(|_, _| {}),
            pool_quirk: Box::new(|_, _, _| {}),
            blocks: &[],
            records: BTreeMap::new(),
            has_index: true,
            reserved: BTreeMap::new(),
            scheduler: Scheduler::default(),
            now: Duration::ZERO,
            random: SeededRandom::new(1),
        };
        played.apply(Body::Bootstrap { cluster: ClusterId::from_random(1) }).unwrap();
        (0..nodes).for_each(|n| played.add_node(n, ""));
        played.pass(10);
        played
    }

    /// Cluster at the newest level whose pools have these block sizes.
    pub(super) fn with_blocks(blocks: &'static [u32]) -> Self {
        Self::at_level(FeatureLevel::SUPPORTED, blocks)
    }

    pub(super) fn at_level(level: FeatureLevel, blocks: &'static [u32]) -> Self {
        let (state, without_checksums) = (State::at_level(level), level < FeatureLevel(16));
        let mut played =
            Self { blocks, state, without_checksums, scheduler: Scheduler::default(), ..Self::new(0) };
        played.apply(Body::Bootstrap { cluster: ClusterId::from_random(1) }).unwrap();
        (0..).zip(blocks).for_each(|(n, _)| played.add_node(n, ""));
        played
    }

    /// Cluster that serves volume 0 from the first nodes, with node 0 as the target.
    pub(super) fn serving(nodes: u8, replicas: u8) -> Self {
        let mut played = Self::new(nodes);
        played.create(0, replicated(replicas)).unwrap();
        assert_eq!(played.phase(), "Online");
        played
    }

    pub(super) fn add_node(&mut self, n: u8, zone: &str) {
        let mut spec = node_spec(false);
        spec.pools.get_mut(&pool()).unwrap().labels.insert("zone".into(), zone.into());
        self.apply(Body::PutNode { name: node(n), uid: None, spec }).unwrap();
        self.revive(n);
    }

    pub(super) fn apply(&mut self, body: Body) -> Result<Receipt, Refusal> {
        let command = Command::new(Timestamp(1), None, body);
        let outcome = self.state.apply(Revision(self.state.revision().0 + 1), &command);
        self.scheduler.note_changes(&self.state, &outcome.changes);
        self.log.push(command);
        outcome.result
    }

    /// Applies a mutation, and lets everything happen that needs no time.
    pub(super) fn ask(&mut self, mutation: Mutation) -> Result<(), Refusal> {
        self.propose(mutation)?;
        self.pass(0);
        Ok(())
    }

    /// Applies a mutation, to which neither the daemons nor the scheduler react yet.
    pub(super) fn propose(&mut self, mut mutation: Mutation) -> Result<(), Refusal> {
        if let Mutation::CreateVolume { adopt: None, spec, .. } = &mut mutation
            && self.without_checksums
        {
            spec.settings.checksums = spec.settings.checksums.or(Some(false));
        }
        let (pools, random) = (Some(self.scheduler.pools()).filter(|_| self.has_index), &mut self.random);
        let groups = &GroupPlan::default();
        let composed =
            self.state.compose_indexed(&leader(), &self.reserved, groups, pools, random, &mutation)?;
        self.apply(composed.body).map(drop)
    }

    pub(super) fn create(&mut self, n: u8, spec: VolumeSpec) -> Result<(), Refusal> {
        self.ask(Mutation::CreateVolume { name: name(n), uid: None, adopt: None, spec })
    }

    pub(super) fn change(&mut self, change: VolumeChange) -> Result<(), Refusal> {
        self.ask(Mutation::UpdateVolume { name: name(0), uid: None, change })
    }

    pub(super) fn count(&mut self, replicas: u8) -> Result<(), Refusal> {
        self.change(VolumeChange { replicas: Some(replicas), ..VolumeChange::default() })
    }

    pub(super) fn drain(&mut self, n: u8, drain: Drain, active: bool) {
        self.ask(Mutation::SetDrain { node: node(n), drain, active }).unwrap();
    }

    /// Ends a daemon for so long that its node is lost.
    pub(super) fn lose(&mut self, n: u8) {
        self.down.insert(n);
        self.apply(Body::SetNodeLiveness { node: node(n), liveness: Liveness::Lost { since: Timestamp(1) } })
            .unwrap();
        self.pass(0);
    }

    pub(super) fn revive(&mut self, n: u8) {
        self.reconnect(n);
        self.pass(0);
    }

    /// Gives a daemon its session, in which it has not reported yet.
    pub(super) fn reconnect(&mut self, n: u8) {
        self.down.remove(&n);
        self.apply(Body::BindNodeInstance { node: node(n), instance: instance(n) }).unwrap();
        self.apply(Body::SetNodeLiveness { node: node(n), liveness: Liveness::Live { since: Timestamp(1) } })
            .unwrap();
    }

    pub(super) fn deviate(&mut self, quirk: impl Fn(u8, &mut VolumeObserved) + 'static) {
        self.quirk = Box::new(quirk);
        self.pass(0);
    }

    /// Begins the term of another leader, which knows nothing but the stored state.
    pub(super) fn change_leader(&mut self) {
        assert_eq!(State::decode(&self.state.encode().unwrap()).unwrap(), self.state);
        self.restart_scheduler();
    }

    /// Changes the leader without the check of the stored state, which is slow in a large cluster.
    pub(super) fn restart_scheduler(&mut self) {
        (self.scheduler, self.now) = (Scheduler::new(&self.state), Duration::ZERO);
    }

    /// Changes to a leader whose wall clock shows this time.
    pub(super) fn change_leader_at(&mut self, wall: Timestamp) {
        (self.scheduler, self.now) =
            (Scheduler::new(&self.state).resuming(&self.state, wall), Duration::ZERO);
    }

    /// Lets seconds pass, then works until nothing changes.
    pub(super) fn pass(&mut self, seconds: u64) {
        self.now += Duration::from_secs(seconds);
        for _ in 0..100 {
            let before = self.state.revision();
            self.round(0);
            if self.state.revision() == before {
                return;
            }
        }
        panic!("no rest: {:#?}", &self.log[self.log.len() - 4..]);
    }

    /// Lets seconds pass. Then each daemon reports once, and the scheduler proposes one batch.
    pub(super) fn round(&mut self, seconds: u64) {
        self.now += Duration::from_secs(seconds);
        // Standbys miss a target before its deadline for them ends.
        let target = self.state.volume_named(&name(0)).map(|volume| number(&volume.placement.node));
        let mut nodes: Vec<_> = self.state.nodes().keys().map(number).collect();
        nodes.sort_by_key(|n| Some(*n) == target);
        for n in nodes {
            let is_heard = !self.down.contains(&n) && !self.unheard.contains(&n);
            self.scheduler.set_responsive(&self.state, &node(n), is_heard);
            if !self.down.contains(&n) {
                self.answer(n);
            }
        }
        if let Some(actions) = self.scheduler.survey(&self.state, self.now, BTreeMap::new) {
            self.apply(Body::Survey(actions)).unwrap();
        }
        let decisions = self.scheduler.decide(&self.state, self.now, BTreeMap::new(), &mut self.random);
        if !decisions.is_empty() {
            self.apply(Body::Schedule(decisions)).unwrap();
        }
    }

    fn answer(&mut self, n: u8) {
        let desired = self.state.desired(&node(n)).unwrap();
        let ordered = desired.volumes.iter().find_map(|order| Some(order.replication.as_ref()?.local));
        self.held.retain(|at, id| {
            *at != n
                || (Some(*id) != ordered && desired.tombstones.iter().all(|order| order.replica < Some(*id)))
        });
        let other = self.held.get(&n).copied();
        let volumes = desired
            .volumes
            .iter()
            .filter(|_| other.is_none())
            .map(|order| (order.id, self.observe(n, order)))
            .collect();
        let Body::ReportNode(mut said) = report(n, n, 1, 1_000, volumes) else { unreachable!() };
        let found = |id| {
            (
                self.volume().id,
                UnlistedReplica { pool: pool().to_string(), id, block_size: 512, size: 8 << 20 },
            )
        };
        said.observed.as_mut().unwrap().unlisted.extend(other.map(found));
        let seen = said.observed.as_mut().unwrap().pools.get_mut(&pool()).unwrap();
        seen.block_size = self.blocks.get(usize::from(n)).copied();
        let own =
            |order: &DesiredVolume| Some(self.mib_of(order)? - self.shared.get(&order.name).unwrap_or(&0));
        seen.used = Bytes(desired.volumes.iter().filter_map(|order| own(order)).sum::<u64>() << 20);
        let empty = PoolObserved { id: Some(PoolId::from_random(9)), used: Bytes(0), ..seen.clone() };
        desired.pools.iter().for_each(|wanted| (self.pool_quirk)(n, wanted, seen));
        let others = self.state.nodes()[&node(n)].spec.pools.keys().filter(|name| **name != pool());
        said.observed.as_mut().unwrap().pools.extend(others.map(|name| (name.clone(), empty.clone())));
        for order in &desired.trash {
            said.trash.insert(
                order.volume,
                TrashObserved { generation: order.generation.0, purged: false, reclaimable: Bytes(1) },
            );
        }
        if let Some(news) = self.state.report_to_propose(said) {
            self.apply(Body::ReportNode(news)).unwrap();
        }
        for order in &desired.tombstones {
            assert!(
                desired.volumes.iter().all(|volume| volume.id != order.volume),
                "a copy is both wanted and deleted"
            );
            self.apply(Body::ConfirmVolumeDeleted {
                node: node(n),
                volume: order.volume,
                generation: order.generation.0,
            })
            .unwrap();
        }
    }

    /// Data of a copy that is complete.
    fn mib_of(&self, order: &DesiredVolume) -> Option<u64> {
        let is_member = |all: &DesiredReplication| {
            all.replicas.iter().any(|replica| replica.id == all.local && replica.role.is_member())
        };
        self.data.get(&order.name).copied().filter(|_| order.replication.as_ref().is_none_or(is_member))
    }

    pub(super) fn observe(&mut self, n: u8, order: &DesiredVolume) -> VolumeObserved {
        let path =
            PathObserved { node: node(n), address: ([10, 0, 0, n], 4420).into(), ana: AnaState::Optimized };
        let mut seen = VolumeObserved {
            size: Bytes(order.size),
            generation: order.generation.0,
            attached_revision: order.attached.revision.map(Revision),
            paths: vec![path],
            allocated: self.mib_of(order).map(|mib| Bytes(mib << 20)),
            ..seen_online()
        };
        if !order.serve && !order.content.is_snapshot() {
            seen.health = VolumeHealth::Unavailable { reason: "NotServed".into(), message: String::new() };
        }
        if let Some(all) = &order.replication {
            let local = all.replicas.iter().find(|replica| replica.id == all.local).unwrap();
            let copied = local.role.is_member() || (local.role == ReplicaRole::Rebuilding && !self.slow);
            if matches!(order.content, Content::SnapshotOf(_)) && !copied {
                seen.health = VolumeHealth::Creating;
            }
            let target = all.replicas.iter().find(|replica| Some(replica.id) == all.target);
            let (version, members) = self.records.get(&(order.id, all.local)).cloned().unwrap_or_default();
            let report = ReplicaReport {
                id: all.local,
                block_size: self.blocks.get(usize::from(n)).copied().or(Some(if n == 1 {
                    512
                } else {
                    4096
                })),
                silent_target: target.filter(|target| !self.hears(n, &target.node)).map(|_| order.epoch),
                stored: target.is_none().then_some(StoredSet {
                    epoch: order.epoch,
                    version,
                    named: members.clone(),
                    members,
                    access: None,
                }),
                hosts: BTreeSet::new(),
                copied_percent: None,
                mirror: (all.target == Some(all.local)).then(|| self.run_mirror(n, order, all)),
                write_through: false,
                silent_hosts: Default::default(),
            };
            seen.replica = Some(report.into());
        }
        let is_new = order.provision == basalt_desired::Provision::Create;
        if self.slow && is_new && matches!(order.content, Content::Imported { .. }) {
            (seen.health, seen.size) = (VolumeHealth::Creating, Bytes(0));
        }
        if self.lost == Some((n, order.id)) {
            seen.health = missing();
        }
        (self.quirk)(n, &mut seen);
        seen
    }

    fn hears(&self, n: u8, other: &str) -> bool {
        !self.down.contains(&number(other)) && (self.reaches)(n, number(other))
    }

    fn run_mirror(&mut self, n: u8, order: &DesiredVolume, all: &DesiredReplication) -> MirrorReport {
        let members = all.replicas.iter().filter(|replica| replica.role.is_member());
        let members: BTreeSet<_> = members.map(|member| member.id).collect();
        let known = self.state.volumes()[&order.id].replication.as_ref().unwrap();
        let wanted = all.replicas.iter().filter(|replica| {
            let counts = replica.role == ReplicaRole::InSync
                || (replica.role == ReplicaRole::Rebuilding && !self.slow);
            counts && self.hears(n, &replica.node) && !known.get(replica.id).unwrap().is_lost()
        });
        let wanted: BTreeSet<_> = wanted.map(|replica| replica.id).collect();
        for member in &members & &wanted {
            self.records.insert((order.id, member), (all.set_version, members.clone()));
        }
        let taken = all.snapshots_to_take.iter().filter(|_| wanted == members);
        let alive = !wanted.is_disjoint(&members);
        MirrorReport {
            epoch: order.epoch,
            phase: if alive { MirrorPhase::Serving } else { MirrorPhase::NeedsEpoch },
            stored_version: all.set_version,
            snapshots: taken.map(|id| (*id, members.clone())).collect(),
            request: (alive && wanted != members)
                .then_some(SetRequest { from: all.set_version, members: wanted }),
            rebuilds: BTreeMap::new(),
            failures: BTreeMap::new(),
            awaited: Default::default(),
        }
    }

    pub(super) fn volume(&self) -> &Volume {
        self.state.volume_named(&name(0)).unwrap()
    }

    pub(super) fn replication(&self) -> &Replication {
        self.volume().replication.as_ref().unwrap()
    }

    pub(super) fn order(&self, n: u8) -> DesiredVolume {
        self.state
            .desired(&node(n))
            .unwrap()
            .volumes
            .into_iter()
            .find(|order| order.id == self.volume().id)
            .unwrap()
    }

    pub(super) fn target(&self) -> Option<u8> {
        self.replication().target_replica().map(|target| number(target.node()))
    }

    pub(super) fn members(&self) -> Vec<u8> {
        nodes_of(self.replication().members())
    }

    pub(super) fn replicas(&self) -> Vec<u8> {
        nodes_of(&self.replication().replicas)
    }

    pub(super) fn cause(&self) -> &str {
        self.replication().last_move.as_ref().unwrap().reason.as_str()
    }

    /// State of volume 0 with its reason.
    pub(super) fn phase(&self) -> String {
        match &self.volume().state {
            VolumeState::Degraded { reason, .. } => format!("Degraded {reason}"),
            VolumeState::Unavailable { reason, .. } => format!("Unavailable {reason}"),
            VolumeState::Faulted { reason, .. } => format!("Faulted {reason}"),
            other => format!("{other:?}"),
        }
    }
}

pub(super) fn nodes_of<'a>(replicas: impl IntoIterator<Item = &'a Replica>) -> Vec<u8> {
    replicas.into_iter().map(|replica| number(replica.node())).collect::<BTreeSet<_>>().into_iter().collect()
}
