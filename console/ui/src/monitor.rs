//! Shared copy of the cluster's state.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use basalt_client::{ClusterStatus, Event, MemberInfo};
use basalt_model::{
    CommittedSpace, NamespaceUse, Node, NodeName, Placement, RunningTime, Snapshot, SpaceUse, TrashItem,
    Volume, VolumeId, VolumeState,
};
use tokio::sync::Notify;

use crate::findings::{self, Finding};
use crate::kubernetes::{Binding, Objects};
use crate::stats::History;

/// Copy of a cluster's state that tasks keep current. Clones share it.
#[derive(Clone)]
pub struct Monitor {
    state: Arc<Mutex<State>>,
    /// Signal that a view has read the state. The scraper sleeps on it while nobody looks.
    pub(crate) viewed: Arc<Notify>,
}

/// Phases of `kubectl basalt`, which the views repeat.
#[derive(Clone, Copy, Debug)]
pub struct Diagnosis {
    /// Returns the phase of a node.
    pub node_phase: fn(&Node) -> &'static str,
    /// Returns the phase of a volume.
    pub volume_phase: fn(&VolumeState) -> &'static str,
}

/// State of the control plane that its watch does not carry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Summary {
    /// Name, leader and version.
    pub status: ClusterStatus,
    /// Members by id.
    pub members: Vec<MemberInfo>,
    /// Findings that need requests of their own.
    pub operations: Vec<Finding>,
}

pub(crate) struct State {
    pub(crate) diagnosis: Diagnosis,
    pub(crate) records: Records,
    /// Records of a watch that has restarted. They replace `records` once they are complete.
    incoming: Option<Records>,
    /// True once `records` has been complete.
    pub(crate) is_loaded: bool,
    pub(crate) summary: Option<Summary>,
    /// Error of the last request to the control plane.
    pub(crate) outage: Option<String>,
    /// Entries of the trash, the newest first.
    pub(crate) trash: Vec<TrashItem>,
    pub(crate) retention: Option<RunningTime>,
    /// Space of each volume and snapshot in its main pool.
    pub(crate) space: HashMap<VolumeId, SpaceUse>,
    /// Space in their other pools.
    pub(crate) space_elsewhere: Vec<SpaceUse>,
    /// Space of the namespaces, the fullest quota first.
    pub(crate) namespaces: Vec<NamespaceUse>,
    /// False for a page of a cluster without an operator, where `objects` stays empty.
    pub(crate) has_kubernetes: bool,
    pub(crate) objects: Objects,
    /// Stores that the page has read, by the name of their BackupTarget.
    pub(crate) stores: HashMap<String, crate::web::Listing>,
    pub(crate) stats: History,
    /// Problems, the worst first.
    pub(crate) findings: Vec<Finding>,
    /// True if something has changed since `findings` was computed.
    is_changed: bool,
    pub(crate) viewed_at: Option<Instant>,
}

/// Nodes, volumes and snapshots of the control plane.
#[derive(Default)]
pub(crate) struct Records {
    /// Nodes by name.
    pub(crate) nodes: Vec<Node>,
    pub(crate) volumes: Table<Volume>,
    pub(crate) snapshots: Table<Snapshot>,
}

/// Unordered slice with an index by id.
pub(crate) struct Table<T> {
    pub(crate) items: Vec<T>,
    ids: Vec<VolumeId>,
    index: HashMap<VolumeId, usize>,
}

/// Contents of a pool.
#[derive(Clone, Copy, Default)]
pub(crate) struct PoolLoad {
    pub(crate) claim: CommittedSpace,
    pub(crate) replicas: usize,
}

impl Monitor {
    /// Creates an empty monitor. The `follow` methods fill it.
    pub fn new(diagnosis: Diagnosis) -> Self {
        let state = State {
            diagnosis,
            records: Records::default(),
            incoming: None,
            is_loaded: false,
            summary: None,
            outage: None,
            trash: Vec::new(),
            retention: None,
            space: HashMap::new(),
            space_elsewhere: Vec::new(),
            namespaces: Vec::new(),
            has_kubernetes: true,
            objects: Objects::default(),
            stores: HashMap::new(),
            stats: History::default(),
            findings: Vec::new(),
            is_changed: false,
            viewed_at: None,
        };
        Self { state: Arc::new(Mutex::new(state)), viewed: Arc::default() }
    }

    /// Applies an event of the control plane's watch.
    pub fn apply(&self, event: Event) {
        let state = &mut *self.change();
        let records = state.incoming.as_mut().unwrap_or(&mut state.records);
        match event {
            Event::Node(node) => match records.position(&node.name) {
                Ok(index) => records.nodes[index] = *node,
                Err(index) => records.nodes.insert(index, *node),
            },
            Event::NodeDeleted(name) => records.nodes.retain(|node| node.name != name),
            Event::Volume(volume) => records.volumes.put(volume.id, *volume),
            Event::VolumeDeleted { id, .. } => records.volumes.remove(id),
            Event::Snapshot(snapshot) => records.snapshots.put(snapshot.id, *snapshot),
            Event::SnapshotDeleted { id, .. } => records.snapshots.remove(id),
            Event::Reset => state.incoming = Some(Records::default()),
            Event::Synced(_) => {
                state.is_loaded = true;
                if let Some(complete) = state.incoming.take() {
                    state.records = complete;
                }
            }
        }
    }

    /// Stores an answer of the control plane, which also ends an outage.
    pub fn set_summary(&self, summary: Summary) {
        let mut state = self.change();
        (state.summary, state.outage) = (Some(summary), None);
    }

    /// Stores the trash and the retention of later deletions.
    pub fn set_trash(&self, mut trash: Vec<TrashItem>, retention: RunningTime) {
        trash.sort_by_key(|item| std::cmp::Reverse((item.deleted_at, item.id)));
        let mut state = self.lock();
        (state.trash, state.retention) = (trash, Some(retention));
    }

    /// Stores the space of all volumes and snapshots. The first entry of each is that of its main pool.
    pub fn set_space(&self, space: Vec<SpaceUse>) {
        let mut main = HashMap::new();
        let others = space.into_iter().rev().filter_map(|entry| main.insert(entry.id, entry)).collect();
        let mut state = self.change();
        (state.space, state.space_elsewhere) = (main, others);
    }

    /// Stores the space of the namespaces.
    pub fn set_namespaces(&self, namespaces: Vec<NamespaceUse>) {
        self.lock().namespaces = namespaces;
    }

    /// Locks the state for a view, with current findings.
    pub(crate) fn view(&self) -> MutexGuard<'_, State> {
        let mut state = self.lock();
        if std::mem::take(&mut state.is_changed) {
            state.findings = findings::of(&mut state);
        }
        state.viewed_at = Some(Instant::now());
        self.viewed.notify_one();
        state
    }

    /// Locks the state for a change that may affect the findings.
    pub(crate) fn change(&self) -> MutexGuard<'_, State> {
        let mut state = self.lock();
        state.is_changed = true;
        state
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    /// Returns the claims of a volume. A released volume has none: another one may have its name.
    pub(crate) fn claims(&self, volume: &Volume) -> impl Iterator<Item = &Binding> {
        let is_released = volume.state == VolumeState::Released;
        self.objects.bindings.get(volume.name.as_str()).filter(move |_| !is_released)
    }

    /// Returns the name by which users know a volume: that of its claim, if it has one.
    pub(crate) fn title<'a>(&'a self, volume: &'a Volume) -> &'a str {
        self.claims(volume).next().map_or(volume.name.as_str(), |binding| &binding.claim)
    }

    /// Returns the volume whose revert has replaced this content.
    pub(crate) fn keeper(&self, volume: &Volume) -> Option<&Volume> {
        let released = Some(volume).filter(|volume| volume.state == VolumeState::Released)?;
        self.records.volumes.items.iter().find(|other| other.kept() == Some(released.id))
    }

    pub(crate) fn phase(&self, volume: &Volume) -> &'static str {
        (self.diagnosis.volume_phase)(&volume.state)
    }
}

impl Records {
    pub(crate) fn node(&self, name: &str) -> Option<&Node> {
        self.nodes.iter().find(|node| node.name.as_str() == name)
    }

    /// Returns the volume of this name; a released one only if there is no other.
    pub(crate) fn volume_named(&self, name: &str) -> Option<&Volume> {
        let named = self.volumes.items.iter().filter(|volume| volume.name.as_str() == name);
        named.min_by_key(|volume| volume.state == VolumeState::Released)
    }

    /// Returns the contents of all pools, in one pass over the volumes and snapshots.
    pub(crate) fn pool_loads(&self) -> BTreeMap<&Placement, PoolLoad> {
        let mut loads = BTreeMap::<_, PoolLoad>::new();
        for volume in &self.volumes.items {
            for placement in volume.placements() {
                let load = loads.entry(placement).or_default();
                load.claim.add(volume.claim_on(&placement.node));
                load.replicas += 1;
            }
        }
        for snapshot in &self.snapshots.items {
            snapshot.placements().for_each(|at| loads.entry(at).or_default().claim.add(snapshot.claim()));
        }
        loads
    }

    fn position(&self, name: &NodeName) -> Result<usize, usize> {
        self.nodes.binary_search_by(|node| node.name.cmp(name))
    }
}

impl<T> Table<T> {
    pub(crate) fn get(&self, id: VolumeId) -> Option<&T> {
        self.items.get(*self.index.get(&id)?)
    }

    fn put(&mut self, id: VolumeId, item: T) {
        if let Some(index) = self.index.get(&id) {
            self.items[*index] = item;
        } else {
            self.index.insert(id, self.items.len());
            self.items.push(item);
            self.ids.push(id);
        }
    }

    fn remove(&mut self, id: VolumeId) {
        let Some(index) = self.index.remove(&id) else { return };
        self.items.swap_remove(index);
        self.ids.swap_remove(index);
        if let Some(moved) = self.ids.get(index) {
            self.index.insert(*moved, index);
        }
    }
}

impl<T> Default for Table<T> {
    fn default() -> Self {
        Self { items: Vec::new(), ids: Vec::new(), index: HashMap::new() }
    }
}
