//! The control plane: the real model in one process, with daemons that do what they are told when the test
//! says so.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use basalt_calls::{Answer, Call};
use basalt_clock::SeededRandom;
use basalt_controller::control_plane::{ControlPlane, ControlPlaneError};
use basalt_crds::{Snapshot as SnapshotObject, StorageNode, Volume as VolumeObject};
use basalt_model::{
    AnaState, Body, BootId, Bytes, ClusterId, Command, FeatureLevel, InstanceId, Lifecycle, Liveness, Member,
    MemberId, Mutation, Node, NodeName, NodeObserved, ObjectUid, PathObserved, PoolHealth, PoolId, PoolName,
    PoolObserved, Refusal, RefusalKind, ReportNode, RequestKey, Revision, Snapshot, SnapshotName, State,
    Timestamp, TrashItem, TrashObserved, Volume, VolumeHealth, VolumeId, VolumeName, VolumeObserved,
};
use basalt_plan::{Intent, Rejection, RejectionKind};

use super::apiserver::Apiserver;
use super::faults::{Fate, Faults};

/// The control plane.
#[derive(Debug)]
pub(crate) struct Control {
    faults: Arc<Faults>,
    /// Whose objects intents are checked against.
    apiserver: Option<Apiserver>,
    held: Mutex<Held>,
    asked: AtomicUsize,
    /// True if the query for the cluster fails, with which every observation begins.
    pub(crate) is_down: AtomicBool,
    /// True if the reads of volumes by name fail.
    pub(crate) hides_volumes: AtomicBool,
}

#[derive(Debug)]
struct Held {
    state: State,
    revision: u64,
    random: SeededRandom,
}

impl Held {
    fn apply(&mut self, request: Option<RequestKey>, body: Body) -> Result<(), Refusal> {
        self.revision += 1;
        let command = Command::new(Timestamp(self.revision), request, body);
        self.state.apply(Revision(self.revision), &command).result.map(|_| ())
    }
}

impl Control {
    pub(crate) fn new(faults: Arc<Faults>, apiserver: Option<Apiserver>) -> Self {
        let state = State::at_level(FeatureLevel::SUPPORTED);
        let mut held = Held { state, revision: 0, random: SeededRandom::new(1) };
        held.apply(None, Body::Bootstrap { cluster: ClusterId::from_random(1) }).unwrap();
        Self {
            faults,
            apiserver,
            held: Mutex::new(held),
            asked: AtomicUsize::new(0),
            is_down: AtomicBool::new(false),
            hides_volumes: AtomicBool::new(false),
        }
    }

    fn held(&self) -> MutexGuard<'_, Held> {
        self.held.lock().unwrap()
    }

    pub(crate) fn state(&self) -> State {
        self.held().state.clone()
    }

    /// Applies a command that must be accepted.
    pub(crate) fn apply(&self, body: Body) {
        self.held().apply(None, body).unwrap();
    }

    /// How many mutations it was asked for.
    pub(crate) fn asked(&self) -> usize {
        self.asked.load(Ordering::Relaxed)
    }

    /// Grows with every change that can be seen.
    pub(crate) fn revision(&self) -> u64 {
        let held = self.held();
        let nodes = held.state.nodes().values().map(|node| node.modified.0);
        let volumes = held.state.volumes().values().map(|volume| volume.modified.0);
        let snapshots = held.state.snapshots().values().map(|snapshot| snapshot.modified.0);
        let counts = held.state.nodes().len() + held.state.volumes().len() + held.state.snapshots().len();
        let counts = counts as u64;
        nodes.chain(volumes).chain(snapshots).max().unwrap_or_default() * 1_000 + counts
    }

    /// Every daemon connects, does what is desired, and says so.
    pub(crate) fn daemons_work(&self) {
        let mut held = self.held();
        for node in held.state.nodes().keys().cloned().collect::<Vec<_>>() {
            daemon_works(&mut held, &node);
        }
    }

    /// Reports that its pool has deleted a snapshot for its space.
    pub(crate) fn expend(&self, snapshot: &Snapshot) {
        let health = VolumeHealth::Unavailable { reason: "Expended".into(), message: String::new() };
        self.apply(Body::ReportNode(ReportNode {
            node: snapshot.placement.node.clone(),
            instance: InstanceId::from_random(7),
            boot: BootId::from_random(3),
            observed: None,
            volumes: [(snapshot.id, VolumeObserved { health, ..snapshot.observed.clone().unwrap() })].into(),
            trash: BTreeMap::new(),
            space: BTreeMap::new(),
            newer: BTreeMap::new(),
        }));
    }

    fn read<T>(&self, read: impl FnOnce(&State) -> T) -> Result<T, ControlPlaneError> {
        match self.faults.call() {
            Fate::Answered => Ok(read(&self.held().state)),
            Fate::Unheard | Fate::Lost => Err(dead()),
        }
    }

    /// Checks that requests which take something away, and no others, carry the UID of a deleted object.
    fn check(&self, intent: &Intent) {
        let Some(apiserver) = &self.apiserver else { return };
        let volume = |name: &VolumeName| apiserver.get::<VolumeObject>(name.as_str()).unwrap().metadata;
        let snapshot = |name: &SnapshotName| apiserver.get::<SnapshotObject>(name.as_str()).unwrap().metadata;
        let node = |name: &NodeName| apiserver.get::<StorageNode>(name.as_str()).unwrap().metadata;
        let (metadata, takes_away) = match &intent.mutation {
            Mutation::SetClaimRecord { .. } => return,
            Mutation::DeleteVolume { name, .. } | Mutation::ReleaseVolume { name, .. } => {
                (volume(name), true)
            }
            Mutation::DeleteNode { name, .. } => (node(name), true),
            Mutation::CreateVolume { name, .. } | Mutation::UpdateVolume { name, .. } => {
                (volume(name), false)
            }
            Mutation::DeleteSnapshot { name, .. } | Mutation::ReleaseSnapshot { name, .. } => {
                (snapshot(name), true)
            }
            Mutation::CreateSnapshot { name, .. } => (snapshot(name), false),
            Mutation::PutNode { name, .. } => (node(name), node(name).deletion_timestamp.is_some()),
            other => panic!("the operator asks for {other:?}"),
        };
        assert_eq!(metadata.uid.as_deref(), intent.mutation.owner().map(ObjectUid::as_str), "{intent:?}");
        assert_eq!(metadata.deletion_timestamp.is_some(), takes_away, "{intent:?}");
        assert!(metadata.finalizers.is_some_and(|all| !all.is_empty()), "{intent:?} before the finalizer");
    }
}

fn dead() -> ControlPlaneError {
    ControlPlaneError::Unavailable { message: "the process is dead".to_owned() }
}

impl ControlPlane for Control {
    async fn cluster(&self) -> Result<ClusterId, ControlPlaneError> {
        if self.is_down.load(Ordering::Relaxed) {
            return Err(dead());
        }
        self.read(|state| state.cluster().unwrap())
    }

    fn level(&self) -> basalt_model::FeatureLevel {
        self.held().state.level()
    }

    async fn node(&self, name: &NodeName) -> Result<Option<Node>, ControlPlaneError> {
        self.read(|state| state.nodes().get(name).cloned())
    }

    async fn volumes_on(&self, node: &NodeName) -> Result<Vec<Arc<Volume>>, ControlPlaneError> {
        self.read(|state| state.volumes_on(node).cloned().map(Arc::new).collect())
    }

    async fn volume(&self, name: &VolumeName) -> Result<Option<Volume>, ControlPlaneError> {
        if self.hides_volumes.load(Ordering::Relaxed) {
            return Err(dead());
        }
        self.read(|state| state.volume_named(name).cloned())
    }

    async fn volume_by_id(&self, id: VolumeId) -> Result<Option<Volume>, ControlPlaneError> {
        self.read(|state| state.volumes().get(&id).cloned())
    }

    async fn snapshot(&self, name: &SnapshotName) -> Result<Option<Snapshot>, ControlPlaneError> {
        self.read(|state| state.snapshot_named(name).cloned())
    }

    async fn snapshot_by_id(&self, id: VolumeId) -> Result<Option<Snapshot>, ControlPlaneError> {
        self.read(|state| state.snapshots().get(&id).cloned())
    }

    async fn snapshots_on(&self, node: &NodeName) -> Result<Vec<Arc<Snapshot>>, ControlPlaneError> {
        self.read(|state| state.snapshots_on(node).cloned().map(Arc::new).collect())
    }

    async fn trashed(&self, id: VolumeId) -> Result<Option<TrashItem>, ControlPlaneError> {
        self.read(|state| state.trash().find(id))
    }

    async fn trash(&self) -> Result<Vec<TrashItem>, ControlPlaneError> {
        self.read(|state| state.trash().after(None).map(|entry| state.trash().item(entry)).collect())
    }

    async fn nodes(&self) -> Result<Vec<Node>, ControlPlaneError> {
        self.read(|state| state.nodes().values().cloned().collect())
    }

    async fn trashed_volume(&self, id: VolumeId) -> Result<Option<Volume>, ControlPlaneError> {
        self.read(|state| state.trash().volume(id).cloned())
    }

    async fn space(&self, id: VolumeId) -> Result<Option<basalt_model::SpaceUse>, ControlPlaneError> {
        self.read(|state| state.space_of(id).into_iter().next())
    }

    fn released_volumes(&self, name: &VolumeName) -> Option<Vec<Volume>> {
        let state = self.state();
        let aside = state.volumes().values();
        let aside = aside.filter(|volume| volume.name == *name && volume.lifecycle == Lifecycle::Released);
        Some(aside.cloned().collect())
    }

    fn released_snapshots(&self, name: &SnapshotName) -> Option<Vec<Snapshot>> {
        let state = self.state();
        let aside = state.released_snapshots(None);
        Some(aside.filter(|snapshot| snapshot.name == *name).cloned().collect())
    }

    async fn call_node(&self, node: &NodeName, _: &Call) -> Result<Answer, ControlPlaneError> {
        let message =
            self.read(|_| format!("node {node}: its daemon is not connected to the control plane"))?;
        Err(Rejection { kind: RejectionKind::Precondition, message }.into())
    }

    async fn carry_out(&self, intent: &Intent) -> Result<(), ControlPlaneError> {
        let fate = self.faults.call();
        if fate == Fate::Lost {
            return Err(dead());
        }
        self.asked.fetch_add(1, Ordering::Relaxed);
        self.check(intent);
        let answer = carry_out(&mut self.held(), intent);
        if fate == Fate::Unheard { Err(dead()) } else { answer.map_err(|refusal| rejected(&refusal).into()) }
    }
}

fn carry_out(held: &mut Held, intent: &Intent) -> Result<(), Refusal> {
    let me = Member {
        id: MemberId::new(1).unwrap(),
        disk: None,
        replaces: None,
        peer_address: String::new(),
        api_address: String::new(),
        supports: FeatureLevel::SUPPORTED,
        version: String::new(),
    };
    let composed = held.state.compose(&me, &BTreeMap::new(), &mut held.random, &intent.mutation)?;
    held.apply(Some(RequestKey { id: intent.request.clone(), digest: 0 }), composed.body)
}

fn daemon_works(held: &mut Held, name: &NodeName) {
    let node = name.clone();
    let instance = InstanceId::from_random(7);
    if held.state.nodes()[name].binding.is_none() {
        held.apply(None, Body::BindNodeInstance { node: node.clone(), instance }).unwrap();
        let liveness = Liveness::Live { since: Timestamp(1) };
        held.apply(None, Body::SetNodeLiveness { node: node.clone(), liveness }).unwrap();
    }
    let ordered: Vec<_> = held.state.tombstones_on(name).cloned().collect();
    for tombstone in ordered {
        let (volume, generation) = (tombstone.volume, tombstone.generation);
        held.apply(None, Body::ConfirmVolumeDeleted { node: node.clone(), volume, generation }).unwrap();
    }
    let desired = held.state.desired(name).unwrap();
    let path = PathObserved {
        node: node.clone(),
        address: "127.0.0.1:4420".parse().unwrap(),
        ana: AnaState::Optimized,
    };
    let online = desired.volumes.iter().map(|volume| {
        (
            volume.id,
            VolumeObserved {
                health: health_of(&held.state, volume.id),
                size: Bytes(volume.size),
                generation: volume.generation.0,
                allocated: (!volume.thin).then_some(Bytes(volume.size)),
                attached_revision: volume.attached.revision.map(basalt_model::Revision),
                paths: vec![path.clone()],
                ..VolumeObserved::default()
            },
        )
    });
    let pool = PoolObserved {
        id: Some(PoolId::from_random(9)),
        health: PoolHealth::Online,
        capacity: Bytes(1 << 40),
        allocation_unit: Bytes(1 << 20),
        ..PoolObserved::default()
    };
    // The daemon has carried out every order for the trash.
    let in_trash = desired.trash.iter().map(|order| {
        let generation = order.generation.0;
        (order.volume, TrashObserved { generation, purged: false, reclaimable: Bytes(0) })
    });
    let report = ReportNode {
        node,
        instance,
        boot: BootId::from_random(3),
        observed: Some(NodeObserved {
            version: "1.0".to_owned(),
            pools: BTreeMap::from([(PoolName::new("pool").unwrap(), pool)]),
            ..NodeObserved::default()
        }),
        volumes: online.collect(),
        trash: in_trash.collect(),
        space: BTreeMap::new(),
        newer: BTreeMap::new(),
    };
    held.apply(None, Body::ReportNode(report)).unwrap();
}

fn rejected(refusal: &Refusal) -> Rejection {
    let kind = match refusal.kind() {
        RefusalKind::NotFound => RejectionKind::NotFound,
        RefusalKind::Conflict => RejectionKind::Conflict,
        RefusalKind::Invalid => RejectionKind::Invalid,
        RefusalKind::Precondition => RejectionKind::Precondition,
        RefusalKind::Exhausted => RejectionKind::Exhausted,
        RefusalKind::NoPool => RejectionKind::NoPool,
        RefusalKind::NoMatch => RejectionKind::NoMatch,
        RefusalKind::Closed => RejectionKind::Closed,
        RefusalKind::Quota => RejectionKind::Quota,
    };
    Rejection { kind, message: refusal.to_string() }
}

/// Health that a daemon reports. A snapshot that has given way stays away.
fn health_of(state: &State, id: VolumeId) -> VolumeHealth {
    let last = state.snapshots().get(&id).and_then(|it| Some(it.observed.as_ref()?.health.clone()));
    last.filter(|it| matches!(it, VolumeHealth::Unavailable { reason, .. } if reason.as_str() == "Expended"))
        .unwrap_or(VolumeHealth::Online)
}
