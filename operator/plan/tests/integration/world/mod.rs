//! A whole world in one value: an apiserver's objects, a control plane that is the real model, and daemons
//! with disks.

mod replicas;

use std::collections::{BTreeMap, BTreeSet};

use basalt_clock::SeededRandom;
use basalt_crds::storage_node::{AllocationUnit, CoreSet, Listener, Pool, PoolLayout, StorageNodeSpec};
use basalt_crds::volume::{ReclaimPolicy, VolumeSource, VolumeSpec};
use basalt_crds::{FINALIZER, Size, Snapshot, SnapshotSpec, StorageNode, Volume};
use basalt_model::{
    Body, BootId, Bytes, ClusterId, Command, FeatureLevel, InstanceId, Lifecycle, Liveness, Member, MemberId,
    Mutation, NodeName, NodeObserved, ObjectUid, PathObserved, PoolHealth, PoolId, PoolName, PoolObserved,
    Problem, Refusal, RefusalKind, ReportNode, RequestId, RequestKey, Revision, SnapshotName, State,
    Timestamp, TrashObserved, VolumeHealth, VolumeId, VolumeName, VolumeObserved,
};
use basalt_plan::{
    Definition, Event, Finalizer, Intent, ObservedNode, ObservedSnapshot, ObservedTrash, ObservedVolume,
    Plan, Progress, Rejection, RejectionKind, Seen, plan_snapshot, plan_storage_node, plan_volume,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use k8s_openapi::jiff;

/// Room for any number of test volumes.
const POOL_BYTES: u64 = 1 << 40;
/// More steps than any reconciliation needs.
const STEPS_MAX: usize = 8;

/// The world.
#[derive(Debug, Clone)]
pub(crate) struct World {
    pub(crate) volumes: BTreeMap<String, Volume>,
    pub(crate) nodes: BTreeMap<String, StorageNode>,
    pub(crate) snapshots: BTreeMap<String, Snapshot>,
    pub(crate) control: Control,
    /// The definitions of all kinds.
    pub(crate) definition: Definition,
    /// Verbs of the requests if the release before this one has sent them all already.
    pub(crate) repeats: Option<BTreeSet<&'static str>>,
    /// UIDs of objects that were deleted with their definitions.
    swept: BTreeSet<String>,
    /// Messages about each object, by name.
    pub(crate) events: BTreeMap<String, Vec<Event>>,
    /// UIDs of objects that were lost without having been deleted.
    pub(crate) lost: BTreeSet<String>,
    uids: u64,
    clock: i64,
}

/// The control plane and the daemons' disks.
#[derive(Debug, Clone)]
pub(crate) struct Control {
    pub(crate) state: State,
    pub(crate) reachable: bool,
    /// Nodes whose daemons do not run.
    pub(crate) silent: BTreeSet<NodeName>,
    /// Observation that nodes report of every volume that they serve.
    pub(crate) shortfall: Option<Problem>,
    /// Health that nodes report of every volume.
    pub(crate) health: VolumeHealth,
    random: SeededRandom,
    revision: u64,
    /// Progress that every mirror reports of its rebuilds.
    pub(crate) rebuilt_percent: u8,
    /// The host that volumes have refused last.
    pub(crate) refused_host: Option<String>,
    /// Report about every volume and snapshot that has checksums.
    pub(crate) integrity: Option<basalt_desired::IntegrityReport>,
    /// Measurement of every volume and snapshot.
    pub(crate) space: Option<basalt_model::SpaceReport>,
    /// Revision of attachments that the nodes keep until they get a higher one.
    pub(crate) remembered: Option<basalt_model::Revision>,
    /// Change of what every daemon reports of its node.
    pub(crate) machine: fn(&mut NodeObserved),
    /// Secrets and logins that the operator reads.
    pub(crate) proofs: basalt_plan::Proofs,
}

/// After which step of a reconciliation the operator dies.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Crash {
    Never,
    AfterFinalizer,
    AfterIntent,
    BeforeStatus,
}

impl World {
    pub(crate) fn new() -> Self {
        Self {
            volumes: BTreeMap::new(),
            nodes: BTreeMap::new(),
            snapshots: BTreeMap::new(),
            control: Control::new(1),
            definition: Definition::default(),
            repeats: None,
            swept: BTreeSet::new(),
            events: BTreeMap::new(),
            lost: BTreeSet::new(),
            uids: 0,
            clock: 0,
        }
    }

    fn metadata(&mut self, name: &str) -> ObjectMeta {
        self.uids += 1;
        ObjectMeta {
            name: Some(name.to_owned()),
            uid: Some(format!("uid-{}", self.uids)),
            generation: Some(1),
            creation_timestamp: Some(Time(self.now())),
            ..ObjectMeta::default()
        }
    }

    pub(crate) fn create_volume(&mut self, name: &str, reclaim_policy: ReclaimPolicy) {
        if !self.volumes.contains_key(name) {
            let metadata = self.metadata(name);
            let spec = serde_json::json!({ "size": "1Gi", "reclaimPolicy": reclaim_policy });
            let spec: VolumeSpec = serde_json::from_value(spec).unwrap();
            self.volumes.insert(name.to_owned(), Volume { metadata, spec, status: None });
        }
    }

    pub(crate) fn create_snapshot(&mut self, name: &str, of: &str, reclaim_policy: ReclaimPolicy) {
        if !self.snapshots.contains_key(name) {
            let metadata = self.metadata(name);
            let spec = SnapshotSpec { volume: of.to_owned(), reclaim_policy, snapshot_id: None };
            self.snapshots.insert(name.to_owned(), Snapshot { metadata, spec, status: None });
        }
    }

    pub(crate) fn restore_volume(&mut self, name: &str, snapshot: &str) {
        if !self.volumes.contains_key(name) {
            self.create_volume(name, ReclaimPolicy::Delete);
            let spec = &mut self.volumes.get_mut(name).unwrap().spec;
            spec.size = Size::Text("2Gi".to_owned());
            spec.thin = true;
            spec.source = Some(VolumeSource { snapshot: snapshot.to_owned() });
        }
    }

    pub(crate) fn delete_snapshot(&mut self, name: &str) {
        let now = self.now();
        if let Some(snapshot) = self.snapshots.get_mut(name)
            && mark_deleted(&mut snapshot.metadata, now)
        {
            self.snapshots.remove(name);
        }
    }

    pub(crate) fn create_node(&mut self, name: &str) {
        if !self.nodes.contains_key(name) {
            let metadata = self.metadata(name);
            let spec = StorageNodeSpec {
                address: "127.0.0.1".to_owned(),
                cores: CoreSet::Count(1),
                listeners: vec![Listener {
                    name: "tcp".to_owned(),
                    transport: Default::default(),
                    bind: "127.0.0.1:4420".to_owned(),
                    advertise: None,
                }],
                pools: vec![Pool {
                    name: "pool".to_owned(),
                    disks: vec![format!("/disks/{name}")],
                    layout: PoolLayout::default(),
                    allocation_unit: AllocationUnit::default(),
                    labels: BTreeMap::new(),
                    over_provisioning_percent: None,
                    driver: Default::default(),
                    cache: None,
                }],
                unschedulable: false,
                unsafe_no_iommu: false,
            };
            self.nodes.insert(name.to_owned(), StorageNode { metadata, spec, status: None });
        }
    }

    pub(crate) fn change_volume(&mut self, name: &str, change: impl FnOnce(&mut VolumeSpec)) {
        if let Some(volume) = self.volumes.get_mut(name) {
            change(&mut volume.spec);
            volume.metadata.generation = volume.metadata.generation.map(|generation| generation + 1);
        }
    }

    pub(crate) fn revert_volume(&mut self, name: &str, action: basalt_model::RevertAction) {
        let request = self.control.state.volume_named(&name.parse().unwrap()).unwrap().next_revert(action);
        self.change_volume(name, |spec| spec.revert = Some(basalt_plan::revert_resource(&request)));
    }

    pub(crate) fn change_node(&mut self, name: &str, change: impl FnOnce(&mut StorageNodeSpec)) {
        if let Some(node) = self.nodes.get_mut(name) {
            change(&mut node.spec);
            node.metadata.generation = node.metadata.generation.map(|generation| generation + 1);
        }
    }

    pub(crate) fn delete_volume(&mut self, name: &str) {
        let now = self.now();
        if let Some(volume) = self.volumes.get_mut(name)
            && mark_deleted(&mut volume.metadata, now)
        {
            self.volumes.remove(name);
        }
    }

    pub(crate) fn delete_node(&mut self, name: &str) {
        let now = self.now();
        let Some(StorageNode { metadata, .. }) = self.nodes.get_mut(name) else { return };
        if metadata.deletion_timestamp.is_none() {
            metadata.generation = metadata.generation.map(|generation| generation + 1);
        }
        if mark_deleted(metadata, now) {
            self.nodes.remove(name);
        }
    }

    /// Gives up the trash for the removal that a node's object asks for now.
    pub(crate) fn discard_trash(&mut self, node: &str) {
        let metadata = &mut self.nodes.get_mut(node).unwrap().metadata;
        let (key, value) = (basalt_crds::DISCARD_TRASH_ANNOTATION, metadata.generation.unwrap());
        metadata.annotations.get_or_insert_default().insert(key.to_owned(), value.to_string());
    }

    /// `kubectl delete crd`, for all kinds: every object is marked, one after the other.
    pub(crate) fn remove_definitions(&mut self) {
        self.definition = Definition::Removed;
        let now = self.now();
        let swept = &mut self.swept;
        let mut keep = |metadata: &mut ObjectMeta| {
            if metadata.deletion_timestamp.is_none() {
                swept.extend(metadata.uid.clone());
            }
            !mark_deleted(metadata, now)
        };
        self.volumes.retain(|_, volume| keep(&mut volume.metadata));
        self.nodes.retain(|_, node| keep(&mut node.metadata));
        self.snapshots.retain(|_, snapshot| keep(&mut snapshot.metadata));
    }

    /// The definitions are applied; objects that are still in etcd are back.
    pub(crate) fn define(&mut self) {
        self.definition = Definition::InForce { since: Some(self.now()) };
    }

    /// All objects vanish without having been deleted.
    pub(crate) fn wipe_apiserver(&mut self) {
        self.replace_objects(BTreeMap::new(), BTreeMap::new(), BTreeMap::new());
    }

    pub(crate) fn replace_objects(
        &mut self,
        volumes: BTreeMap<String, Volume>,
        nodes: BTreeMap<String, StorageNode>,
        snapshots: BTreeMap<String, Snapshot>,
    ) {
        let uids = |world: &World| -> BTreeSet<String> {
            let volumes = world.volumes.values().filter_map(|volume| volume.metadata.uid.clone());
            let nodes = world.nodes.values().filter_map(|node| node.metadata.uid.clone());
            let snapshots = world.snapshots.values().filter_map(|seen| seen.metadata.uid.clone());
            volumes.chain(nodes).chain(snapshots).collect()
        };
        let before = uids(self);
        self.volumes = volumes;
        self.nodes = nodes;
        self.snapshots = snapshots;
        let after = uids(self);
        self.lost.extend(before.difference(&after).cloned());
        for uid in after {
            self.lost.remove(&uid);
        }
    }

    /// Plans and carries out until nothing is left to do, or the operator dies. True when something was done.
    pub(crate) fn reconcile_volume(&mut self, name: &str, crash: Crash) -> bool {
        let mut progress = Progress::default();
        let mut acted = false;
        for _ in 0..STEPS_MAX {
            let Some(object) = self.volumes.get(name).cloned() else { return acted };
            let now = self.now();
            let seen = self.control.see_volume(&object);
            let plan = plan_volume(&object, &self.definition, &seen, &progress, now);
            let Some(stored) = self.volumes.get_mut(name) else { return acted };
            acted |= !is_empty(&plan);
            self.events.entry(name.to_owned()).or_default().extend(plan.events.clone());
            if let Some(status) = plan.status.clone().filter(|_| crash != Crash::BeforeStatus) {
                stored.status = Some(status);
            }
            match self.step(plan.finalizer, plan.intent.clone(), crash, name, Kind::Volume) {
                Step::Again(Some(answer)) => progress.record(plan.intent.unwrap(), answer),
                Step::Again(None) => (),
                Step::Done => return acted,
            }
        }
        panic!("volume {name} does not come to rest: {:?}", self.volumes.get(name));
    }

    /// As for volumes.
    pub(crate) fn reconcile_node(&mut self, name: &str, crash: Crash) -> bool {
        let mut progress = Progress::default();
        let mut acted = false;
        for _ in 0..STEPS_MAX {
            let Some(object) = self.nodes.get(name).cloned() else { return acted };
            let now = self.now();
            let seen = self.control.see_node(name);
            let plan = plan_storage_node(&object, &self.definition, &seen, &progress, now);
            let Some(stored) = self.nodes.get_mut(name) else { return acted };
            acted |= !is_empty(&plan);
            self.events.entry(name.to_owned()).or_default().extend(plan.events.clone());
            if let Some(status) = plan.status.clone().filter(|_| crash != Crash::BeforeStatus) {
                stored.status = Some(status);
            }
            match self.step(plan.finalizer, plan.intent.clone(), crash, name, Kind::Node) {
                Step::Again(Some(answer)) => progress.record(plan.intent.unwrap(), answer),
                Step::Again(None) => (),
                Step::Done => return acted,
            }
        }
        panic!("node {name} does not come to rest: {:?}", self.nodes.get(name));
    }

    /// As for volumes.
    pub(crate) fn reconcile_snapshot(&mut self, name: &str, crash: Crash) -> bool {
        let mut progress = Progress::default();
        let mut acted = false;
        for _ in 0..STEPS_MAX {
            let Some(object) = self.snapshots.get(name).cloned() else { return acted };
            let now = self.now();
            let seen = self.control.see_snapshot(&object);
            let plan = plan_snapshot(&object, &self.definition, &seen, &progress, now);
            let Some(stored) = self.snapshots.get_mut(name) else { return acted };
            acted |= !is_empty(&plan);
            self.events.entry(name.to_owned()).or_default().extend(plan.events.clone());
            if let Some(status) = plan.status.clone().filter(|_| crash != Crash::BeforeStatus) {
                stored.status = Some(status);
            }
            match self.step(plan.finalizer, plan.intent.clone(), crash, name, Kind::Snapshot) {
                Step::Again(Some(answer)) => progress.record(plan.intent.unwrap(), answer),
                Step::Again(None) => (),
                Step::Done => return acted,
            }
        }
        panic!("snapshot {name} does not come to rest: {:?}", self.snapshots.get(name));
    }

    fn step(
        &mut self,
        finalizer: Finalizer,
        intent: Option<Intent>,
        crash: Crash,
        name: &str,
        kind: Kind,
    ) -> Step {
        match finalizer {
            Finalizer::Keep => (),
            Finalizer::Add => {
                let metadata = self.metadata_of(name, kind);
                metadata.finalizers.get_or_insert_default().push(FINALIZER.to_owned());
                return if crash == Crash::AfterFinalizer { Step::Done } else { Step::Again(None) };
            }
            Finalizer::Remove => {
                assert!(self.metadata_of(name, kind).deletion_timestamp.is_some(), "let go of a live object");
                match kind {
                    Kind::Volume => drop(self.volumes.remove(name)),
                    Kind::Node => drop(self.nodes.remove(name)),
                    Kind::Snapshot => drop(self.snapshots.remove(name)),
                }
                return Step::Done;
            }
        }
        let Some(intent) = intent else { return Step::Done };
        self.check_intent(&intent);
        let answer = Some(match &mut self.repeats {
            None => self.control.carry_out(&intent),
            Some(verbs) => {
                verbs.insert(intent.mutation.verb());
                self.control.carry_out_again(&intent)
            }
        });
        if crash == Crash::AfterIntent { Step::Done } else { Step::Again(answer) }
    }

    fn metadata_of(&mut self, name: &str, kind: Kind) -> &mut ObjectMeta {
        match kind {
            Kind::Volume => &mut self.volumes.get_mut(name).unwrap().metadata,
            Kind::Node => &mut self.nodes.get_mut(name).unwrap().metadata,
            Kind::Snapshot => &mut self.snapshots.get_mut(name).unwrap().metadata,
        }
    }

    /// Everything is asked under the object's own UID; what takes something away only for an object that was
    /// deleted, by itself; and what existed once is never created again.
    fn check_intent(&self, intent: &Intent) {
        let volume = |name: &VolumeName| &self.volumes[name.as_str()];
        let node = |name: &NodeName| &self.nodes[name.as_str()];
        let snapshot = |name: &SnapshotName| &self.snapshots[name.as_str()];
        let (metadata, takes_away) = match &intent.mutation {
            Mutation::DeleteVolume { name, .. } | Mutation::ReleaseVolume { name, .. } => {
                (&volume(name).metadata, true)
            }
            Mutation::DeleteNode { name, .. } => (&node(name).metadata, true),
            Mutation::CreateVolume { name, .. } => {
                let existed = volume(name).status.as_ref().and_then(|status| status.volume_id.as_ref());
                assert_eq!(existed, None, "volume {name} is created again");
                (&volume(name).metadata, false)
            }
            Mutation::UpdateVolume { name, .. } | Mutation::RevertVolume { name, .. } => {
                (&volume(name).metadata, false)
            }
            // A deleted object is still detached.
            Mutation::SetAttachments { name, .. } => {
                (&volume(name).metadata, volume(name).metadata.deletion_timestamp.is_some())
            }
            Mutation::DeleteSnapshot { name, .. } | Mutation::ReleaseSnapshot { name, .. } => {
                (&snapshot(name).metadata, true)
            }
            Mutation::CreateSnapshot { name, .. } => {
                let existed = snapshot(name).status.as_ref().and_then(|status| status.snapshot_id.as_ref());
                assert_eq!(existed, None, "snapshot {name} is taken again");
                (&snapshot(name).metadata, false)
            }
            Mutation::PutNode { name, .. } => {
                (&node(name).metadata, node(name).metadata.deletion_timestamp.is_some())
            }
            other => panic!("the operator asks for {other:?}"),
        };
        let owner = intent.mutation.owner().unwrap();
        let own = metadata.uid.as_deref() == Some(owner.as_str());
        assert!(own || self.names_data_of(intent), "{intent:?} for another object's UID");
        assert_eq!(metadata.deletion_timestamp.is_some(), takes_away, "{intent:?} against the object's wish");
        let in_force = matches!(self.definition, Definition::InForce { .. });
        let swept = self.swept.contains(owner.as_str());
        assert!(!takes_away || (in_force && !swept), "{intent:?} because a definition went");
    }

    /// True if an object has the id of its owner's data in its specification or its status.
    fn names_data_of(&self, intent: &Intent) -> bool {
        let held = self.control.state.volumes().values();
        let mut held = held.filter(|volume| volume.uid.as_ref() == intent.mutation.owner());
        let volume = held.any(|held| {
            let object = &self.volumes[held.name.as_str()];
            let status = object.status.as_ref();
            let recorded =
                status.and_then(|status| status.volume_id.as_ref().zip(status.owner_uid.as_deref()));
            let (id, owner) = (held.id.to_string(), held.uid.as_ref().map(ObjectUid::as_str));
            object.spec.volume_id.as_ref() == Some(&id) || recorded == Some(&id).zip(owner)
        });
        let held = self.control.state.snapshots().values();
        let mut held = held.filter(|snapshot| snapshot.uid.as_ref() == intent.mutation.owner());
        volume
            || held.any(|held| {
                let object = &self.snapshots[held.name.as_str()];
                let status = object.status.as_ref();
                let recorded =
                    status.and_then(|status| status.snapshot_id.as_ref().zip(status.owner_uid.as_deref()));
                let (id, owner) = (held.id.to_string(), held.uid.as_ref().map(ObjectUid::as_str));
                object.spec.snapshot_id.as_ref() == Some(&id) || recorded == Some(&id).zip(owner)
            })
    }

    /// Everything is reconciled and every daemon reports, until nothing moves.
    pub(crate) fn come_to_rest(&mut self) {
        for _ in 0..32 {
            let mut acted = false;
            let nodes: Vec<String> = self.nodes.keys().cloned().collect();
            let volumes: Vec<String> = self.volumes.keys().cloned().collect();
            let snapshots: Vec<String> = self.snapshots.keys().cloned().collect();
            for name in &snapshots {
                acted |= self.reconcile_snapshot(name, Crash::Never);
            }
            for name in &nodes {
                acted |= self.reconcile_node(name, Crash::Never);
            }
            for name in &volumes {
                acted |= self.reconcile_volume(name, Crash::Never);
            }
            for name in self.control.state.nodes().keys().cloned().collect::<Vec<_>>() {
                acted |= !self.control.silent.contains(&name) && self.control.report(&name);
            }
            if !acted {
                return;
            }
        }
        panic!("the world does not come to rest");
    }

    fn now(&mut self) -> jiff::Timestamp {
        self.clock += 1;
        jiff::Timestamp::from_second(self.clock).unwrap()
    }
}

/// The kinds of objects.
#[derive(Debug, Clone, Copy)]
enum Kind {
    Volume,
    Node,
    Snapshot,
}

enum Step {
    Again(Option<Result<(), Rejection>>),
    Done,
}

/// A plan that was made because something was refused again is still empty when it says nothing new.
fn is_empty<S>(plan: &Plan<S>) -> bool {
    plan.finalizer == Finalizer::Keep && plan.status.is_none() && plan.events.is_empty()
}

/// True when nothing holds the object.
fn mark_deleted(metadata: &mut ObjectMeta, now: jiff::Timestamp) -> bool {
    metadata.deletion_timestamp.get_or_insert(Time(now));
    metadata.finalizers.as_ref().is_none_or(Vec::is_empty)
}

impl Control {
    /// A new cluster.
    pub(crate) fn new(seed: u64) -> Self {
        Self::at_level(seed, FeatureLevel::SUPPORTED)
    }

    pub(crate) fn at_level(seed: u64, level: FeatureLevel) -> Self {
        let state = State::at_level(level);
        let mut control = Self {
            state,
            reachable: true,
            silent: BTreeSet::new(),
            shortfall: None,
            health: VolumeHealth::Online,
            random: SeededRandom::new(seed),
            revision: 0,
            rebuilt_percent: 100,
            proofs: Default::default(),
            machine: |_| {},
            refused_host: None,
            integrity: None,
            remembered: None,
            space: None,
        };
        control.apply(None, Body::Bootstrap { cluster: ClusterId::from_random(seed.into()) }).unwrap();
        control
    }

    fn apply(&mut self, request: Option<RequestKey>, body: Body) -> Result<(), Refusal> {
        self.revision += 1;
        let command = Command::new(Timestamp(self.revision), request, body);
        self.state.apply(Revision(self.revision), &command).result.map(|_| ())
    }

    fn see<T>(&self, found: T) -> Seen<T> {
        match self.state.cluster() {
            Some(cluster) if self.reachable => Seen::Answered { cluster, found },
            _ => Seen::Unreachable { message: "no member answers".to_owned() },
        }
    }

    pub(crate) fn see_volume(&self, object: &Volume) -> Seen<ObservedVolume> {
        let name = VolumeName::new(object.metadata.name.clone().unwrap()).unwrap();
        let id = object.status.as_ref().and_then(|status| status.volume_id.as_ref());
        let id: Option<VolumeId> = id.map(|id| id.parse().unwrap());
        let by_name = self.state.volume_named(&name).cloned();
        let by_id = id.and_then(|id| self.state.volumes().get(&id)).cloned();
        let node =
            by_name.as_ref().and_then(|volume| self.state.nodes().get(&volume.placement.node)).cloned();
        let aside = self.state.volumes().values();
        let aside = aside.filter(|volume| volume.name == name && volume.lifecycle == Lifecycle::Released);
        let trashed = id.and_then(|id| self.state.trash().find(id));
        let (released, proofs) = (Some(aside.cloned().collect()), self.proofs.clone());
        let space = by_name.as_ref().and_then(|it| self.state.space_of(it.id).into_iter().next());
        self.see(ObservedVolume { by_name, by_id, released, trashed, node, proofs, space })
    }

    pub(crate) fn see_snapshot(&self, object: &Snapshot) -> Seen<ObservedSnapshot> {
        let name = SnapshotName::new(object.metadata.name.clone().unwrap()).unwrap();
        let id = object.status.as_ref().and_then(|status| status.snapshot_id.as_ref());
        let id: Option<VolumeId> = id.map(|id| id.parse().unwrap());
        let by_name = self.state.snapshot_named(&name).cloned();
        let by_id = id.and_then(|id| self.state.snapshots().get(&id)).cloned();
        let going = by_name.as_ref().filter(|snapshot| snapshot.is_going());
        let node = going.and_then(|snapshot| self.state.nodes().get(&snapshot.placement.node)).cloned();
        let aside = self.state.snapshots().values();
        let aside =
            aside.filter(|snapshot| snapshot.name == name && snapshot.lifecycle == Lifecycle::Released);
        let trashed = id.and_then(|id| self.state.trash().find(id));
        let (released, proofs) = (Some(aside.cloned().collect()), Default::default());
        let space = by_name.as_ref().and_then(|it| self.state.space_of(it.id).into_iter().next());
        self.see(ObservedSnapshot { by_name, by_id, released, trashed, node, proofs, space })
    }

    pub(crate) fn see_node(&self, name: &str) -> Seen<ObservedNode> {
        let name = NodeName::new(name).unwrap();
        let trash = self.state.trash();
        let volumes = trash.entries().keys().filter_map(|id| Some((*id, trash.volume(*id)?.clone())));
        self.see(ObservedNode {
            node: self.state.nodes().get(&name).cloned(),
            volumes: self.state.volumes_on(&name).cloned().map(Into::into).collect(),
            snapshots: self.state.snapshots_on(&name).cloned().map(Into::into).collect(),
            trash: ObservedTrash {
                items: trash.after(None).map(|entry| trash.item(entry)).collect(),
                nodes: self.state.nodes().values().cloned().collect(),
                volumes: volumes.collect(),
            },
        })
    }

    pub(crate) fn carry_out(&mut self, intent: &Intent) -> Result<(), Rejection> {
        let (me, reserved) = (member(), BTreeMap::new());
        let composed = self.state.compose(&me, &reserved, &mut self.random, &intent.mutation);
        let request = RequestKey { id: intent.request.clone(), digest: 0 };
        let done = composed.and_then(|composed| self.apply(Some(request), composed.body));
        done.map_err(|refusal| rejected(&refusal))
    }

    /// The release before this one has sent the request, keyed by Rust's debug output, and did not hear the
    /// answer.
    fn carry_out_again(&mut self, intent: &Intent) -> Result<(), Rejection> {
        let key = format!("operator.{}.1.{:032x}", intent.mutation.verb(), self.revision);
        let before = Intent { request: RequestId::new(key).unwrap(), ..intent.clone() };
        let first = self.carry_out(&before);
        let once = self.effect();
        let second = self.carry_out(intent);
        assert!(first.is_ok() || first == second, "{first:?}, then {second:?}");
        assert_eq!(self.effect(), once, "{intent:?} had two effects");
        second
    }

    /// All that the state says, but for what is remembered of requests, and the number of the last command.
    pub(crate) fn effect(&self) -> serde_json::Value {
        let mut document: serde_json::Value =
            serde_json::from_slice(&self.state.encode().unwrap()[1..]).unwrap();
        for bookkeeping in ["requests", "revision"] {
            document.as_object_mut().unwrap().remove(bookkeeping).unwrap();
        }
        document
    }

    /// The node's daemon connects, does what is desired, and says so. True when that was news.
    pub(crate) fn report(&mut self, name: &NodeName) -> bool {
        let before = self.revision_of_change();
        let instance = InstanceId::from_random(7);
        let node = name.clone();
        let bound = self.state.nodes()[name].binding.is_some();
        if !bound {
            self.apply(None, Body::BindNodeInstance { node: node.clone(), instance }).unwrap();
        }
        if !self.state.nodes()[name].liveness.is_live() {
            let liveness = Liveness::Live { since: Timestamp(1) };
            self.apply(None, Body::SetNodeLiveness { node: node.clone(), liveness }).unwrap();
        }
        let going = self.state.tombstones_on(name).map(|tombstone| (tombstone.volume, tombstone.generation));
        let going: Vec<_> = going.collect();
        for (volume, generation) in going {
            self.apply(None, Body::ConfirmVolumeDeleted { node: node.clone(), volume, generation }).unwrap();
        }
        let desired = self.state.desired(name).unwrap();
        let node_seen = self.observe_node(name, &desired.sockets);
        let volumes = desired.volumes.iter().map(|volume| {
            let path = PathObserved {
                node: node.clone(),
                address: "127.0.0.1:4420".parse().unwrap(),
                ana: basalt_model::AnaState::Optimized,
            };
            let observed = VolumeObserved {
                health: self.health.clone(),
                size: Bytes(volume.size),
                generation: volume.generation.0,
                allocated: (!volume.thin).then_some(Bytes(volume.size)),
                shortfall: self.shortfall.clone(),
                refused_host: self.refused_host.clone(),
                integrity: self.integrity.clone().filter(|_| volume.policy.checksums),
                attached_revision: volume.attached.revision.map(basalt_model::Revision).max(self.remembered),
                rdma_paths: node_seen
                    .rdma_endpoints
                    .iter()
                    .map(|&address| PathObserved { address, ..path.clone() })
                    .collect(),
                portals: (node_seen.portals.iter().filter(|_| volume.policy.iscsi))
                    .map(|&address| PathObserved { address, ..path.clone() })
                    .collect(),
                paths: vec![path],
                replica: replicas::report(volume, self.rebuilt_percent).map(Into::into),
            };
            (volume.id, observed)
        });
        // The daemon has carried out every order for the trash.
        let in_trash = desired.trash.iter().map(|order| {
            let generation = order.generation.0;
            (order.volume, TrashObserved { generation, purged: false, reclaimable: Bytes(0) })
        });
        let report = ReportNode {
            node: node.clone(),
            instance,
            boot: BootId::from_random(3),
            observed: Some(node_seen.clone()),
            volumes: volumes.collect(),
            trash: in_trash.collect(),
            space: desired.volumes.iter().filter_map(|volume| Some((volume.id, self.space?))).collect(),
            newer: BTreeMap::new(),
        };
        self.apply(None, Body::ReportNode(report)).unwrap();
        self.revision_of_change() != before
    }

    fn observe_node(&self, name: &NodeName, sockets: &[basalt_desired::DesiredSocket]) -> NodeObserved {
        let pool = PoolName::new("pool").unwrap();
        let observed = PoolObserved {
            id: Some(PoolId::from_random(9)),
            health: PoolHealth::Online,
            capacity: Bytes(POOL_BYTES),
            allocation_unit: Bytes(1 << 20),
            ..PoolObserved::default()
        };
        let socket = |suffix| basalt_model::SocketObserved {
            path: Some(format!("/run/v{suffix}")),
            ..Default::default()
        };
        let mut seen = NodeObserved {
            vacant_disks: [].into(),
            blank_disks: [format!("/disks/{name}"), "/disks/spare".to_owned()]
                .map(|path| (path.parse().unwrap(), Bytes(POOL_BYTES)))
                .into(),
            sockets: sockets.iter().map(|order| (order.volume, socket(order.protocol.suffix()))).collect(),
            version: "0".to_owned(),
            pools: BTreeMap::from([(pool, observed)]),
            ..NodeObserved::default()
        };
        (self.machine)(&mut seen);
        seen
    }

    pub(crate) fn delete_by_hand(&mut self, name: VolumeName, uid: Option<ObjectUid>) {
        self.apply(None, Body::DeleteVolume { name, uid, retention: None }).unwrap();
    }

    pub(crate) fn purge(&mut self) {
        self.apply(None, Body::PurgeTrash { id: None }).unwrap();
    }

    pub(crate) fn lose(&mut self, name: &str) {
        let node = NodeName::new(name).unwrap();
        if self.state.nodes().contains_key(&node) {
            let liveness = Liveness::Lost { since: Timestamp(2) };
            self.apply(None, Body::SetNodeLiveness { node, liveness }).unwrap();
        }
    }

    pub(crate) fn abandon(&mut self, name: &str) {
        self.apply(None, Body::AbandonNode { name: NodeName::new(name).unwrap() }).unwrap();
    }

    /// The daemon lives, and its pool has this problem.
    pub(crate) fn break_pool(&mut self, name: &str, health: PoolHealth, reason: &str, message: &str) {
        let node = NodeName::new(name).unwrap();
        let mut observed = self.state.nodes()[&node].observed.clone();
        let problem = Problem { reason: reason.into(), message: message.to_owned() };
        for pool in observed.pools.values_mut() {
            (pool.health, pool.problem) = (health, Some(problem.clone()));
        }
        let (instance, boot) = (InstanceId::from_random(7), BootId::from_random(3));
        let (volumes, trash, space, newer) = Default::default();
        let report =
            ReportNode { node, instance, boot, observed: Some(observed), volumes, trash, space, newer };
        self.apply(None, Body::ReportNode(report)).unwrap();
    }

    pub(crate) fn abandon_pool(&mut self, name: &str) {
        let (node, pool) = (NodeName::new(name).unwrap(), PoolName::new("pool").unwrap());
        self.apply(None, Body::AbandonPool { node, pool }).unwrap();
    }

    fn revision_of_change(&self) -> Vec<(String, u64)> {
        let nodes = self.state.nodes().values().map(|node| (node.name.to_string(), node.modified.0));
        let snapshots = self.state.snapshots().values().map(|seen| (seen.id.to_string(), seen.modified.0));
        nodes
            .chain(snapshots)
            .chain(self.state.volumes().values().map(|volume| (volume.id.to_string(), volume.modified.0)))
            .collect()
    }
}

/// The member that leads.
fn member() -> Member {
    Member {
        id: MemberId::new(1).unwrap(),
        disk: None,
        replaces: None,
        peer_address: String::new(),
        api_address: String::new(),
        supports: FeatureLevel::SUPPORTED,
        version: String::new(),
    }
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
