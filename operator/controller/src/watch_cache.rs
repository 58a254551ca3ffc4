//! Cache of the control plane's watch. Each event names the objects that have to be reconciled because of it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use basalt_client::Event;
use basalt_model::{
    Lifecycle, Node, NodeName, Placement, Snapshot, SnapshotName, Volume, VolumeId, VolumeName,
};
use basalt_plan::backup::Records;
use tokio::sync::Notify;
use tokio::sync::futures::Notified;

/// A copy of the control plane's volumes and snapshots, which may lag.
#[derive(Debug, Default)]
pub struct WatchCache {
    contents: Mutex<Contents>,
    synced: Notify,
}

#[derive(Debug, Default)]
struct Contents {
    volumes: BTreeMap<VolumeId, Arc<Volume>>,
    by_node: BTreeMap<NodeName, BTreeSet<VolumeId>>,
    snapshots: BTreeMap<VolumeId, Arc<Snapshot>>,
    snapshots_by_node: BTreeMap<NodeName, BTreeSet<VolumeId>>,
    nodes: BTreeMap<NodeName, Node>,
    /// Volumes that were released, by the names that they had.
    released_volumes: BTreeMap<VolumeName, BTreeSet<VolumeId>>,
    released_snapshots: BTreeMap<SnapshotName, BTreeSet<VolumeId>>,
    /// True once the watch has shown everything that exists.
    complete: bool,
    /// Contents before the watch began anew: an entry that does not come again is gone.
    before: Option<Box<Contents>>,
}

/// Names of the objects to reconcile.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Touched {
    /// `Volume`s.
    pub volumes: BTreeSet<String>,
    /// `StorageNode`s.
    pub nodes: BTreeSet<String>,
    /// `Snapshot`s.
    pub snapshots: BTreeSet<String>,
    /// True when something appeared that other objects may wait for: room, a volume, a snapshot.
    pub room: bool,
}

impl Touched {
    /// Adds the objects that were there before a reset, and are not among the new contents.
    fn add_gone(&mut self, before: Contents, contents: &Contents) {
        for volume in before.volumes.values().filter(|it| !contents.volumes.contains_key(&it.id)) {
            self.volumes.insert(volume.name.to_string());
            self.add_nodes(volume.placements());
        }
        let snapshots = before.snapshots.into_values();
        for snapshot in snapshots.filter(|seen| !contents.snapshots.contains_key(&seen.id)) {
            self.snapshots.insert(snapshot.name.to_string());
            self.add_nodes(snapshot.placements());
        }
        let gone = before.nodes.keys().filter(|name| !contents.nodes.contains_key(*name));
        self.nodes.extend(gone.map(ToString::to_string));
    }

    fn add_nodes<'a>(&mut self, placements: impl Iterator<Item = &'a Placement>) {
        self.nodes.extend(placements.map(|at| at.node.to_string()));
    }
}

impl WatchCache {
    /// The volumes on a node, by id; `None` before everything has been seen.
    #[must_use]
    pub fn volumes_on(&self, node: &NodeName) -> Option<Vec<Arc<Volume>>> {
        let contents = self.contents();
        if !contents.complete {
            return None;
        }
        let ids = contents.by_node.get(node).into_iter().flatten();
        Some(ids.filter_map(|id| contents.volumes.get(id)).cloned().collect())
    }

    /// The snapshots on a node, by id; `None` before everything has been seen.
    #[must_use]
    pub fn snapshots_on(&self, node: &NodeName) -> Option<Vec<Arc<Snapshot>>> {
        let contents = self.contents();
        let ids = contents.snapshots_by_node.get(node).into_iter().flatten();
        contents.complete.then(|| ids.filter_map(|id| contents.snapshots.get(id)).cloned().collect())
    }

    /// The volumes that were released under a name, by id; `None` before everything has been seen.
    #[must_use]
    pub fn released_volumes(&self, name: &VolumeName) -> Option<Vec<Volume>> {
        let contents = self.contents();
        let ids = contents.released_volumes.get(name).into_iter().flatten();
        contents
            .complete
            .then(|| ids.filter_map(|id| contents.volumes.get(id).map(Arc::as_ref)).cloned().collect())
    }

    /// The snapshots that were released under a name, by id; `None` before everything has been seen.
    #[must_use]
    pub fn released_snapshots(&self, name: &SnapshotName) -> Option<Vec<Snapshot>> {
        let contents = self.contents();
        let ids = contents.released_snapshots.get(name).into_iter().flatten();
        contents
            .complete
            .then(|| ids.filter_map(|id| contents.snapshots.get(id).map(Arc::as_ref)).cloned().collect())
    }

    /// Lends all records to `reader`; `None` before everything has been seen.
    pub(crate) fn read<T>(&self, reader: impl FnOnce(Records<'_>) -> T) -> Option<T> {
        let contents = self.contents();
        let Contents { nodes, volumes, snapshots, complete, .. } = &*contents;
        complete.then(|| reader(Records { nodes, volumes, snapshots }))
    }

    /// Returns a future that resolves at the first [`Event::Synced`] after this call.
    pub(crate) fn synced(&self) -> Notified<'_> {
        self.synced.notified()
    }

    /// Applies an event, and returns the objects that it concerns.
    pub fn take(&self, event: &Event) -> Touched {
        let mut touched = Touched::default();
        let mut contents = self.contents();
        match event {
            Event::Node(node) => {
                contents.nodes.insert(node.name.clone(), Node::clone(node));
                touched.nodes.insert(node.name.to_string());
                touched.room = true;
            }
            Event::NodeDeleted(name) => {
                contents.nodes.remove(name);
                touched.nodes.insert(name.to_string());
            }
            Event::Volume(volume) => {
                let before = contents.remove(volume.id);
                if !before.as_ref().is_some_and(|before| is_same_to_nodes(before, volume)) {
                    touched.add_nodes(before.iter().flat_map(|it| it.placements()));
                    touched.add_nodes(volume.placements());
                }
                touched.volumes.insert(volume.name.to_string());
                contents.insert((**volume).clone());
                // A snapshot may wait for it to be there, or wait to go until it is restored.
                touched.room |= volume.provisioned;
            }
            Event::VolumeDeleted { id, name } => {
                if let Some(volume) = contents.remove(*id) {
                    touched.add_nodes(volume.placements());
                }
                touched.volumes.insert(name.to_string());
                touched.room = true;
            }
            Event::Snapshot(snapshot) => {
                let before = contents.remove_snapshot(snapshot.id);
                contents.insert_snapshot((**snapshot).clone());
                if before.as_ref().is_none_or(|before| before.placements().ne(snapshot.placements())) {
                    touched.add_nodes(before.iter().flat_map(|it| it.placements()));
                    touched.add_nodes(snapshot.placements());
                }
                touched.snapshots.insert(snapshot.name.to_string());
                // A volume may wait to be restored from it, or wait to go until it is taken.
                touched.room |= snapshot.taken_at.is_some();
            }
            Event::SnapshotDeleted { id, name } => {
                if let Some(snapshot) = contents.remove_snapshot(*id) {
                    touched.add_nodes(snapshot.placements());
                }
                touched.snapshots.insert(name.to_string());
                touched.room = true;
            }
            Event::Reset => {
                contents.before = Some(Box::new(std::mem::take(&mut *contents)));
            }
            Event::Synced(_) => {
                contents.complete = true;
                self.synced.notify_waiters();
                // Objects of these names can be told now what is there for them.
                touched.volumes.extend(contents.released_volumes.keys().map(ToString::to_string));
                touched.snapshots.extend(contents.released_snapshots.keys().map(ToString::to_string));
                if let Some(before) = contents.before.take() {
                    touched.add_gone(*before, &contents);
                }
            }
        }
        touched
    }

    fn contents(&self) -> MutexGuard<'_, Contents> {
        self.contents.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Contents {
    fn insert(&mut self, volume: Volume) {
        for at in volume.placements() {
            self.by_node.entry(at.node.clone()).or_default().insert(volume.id);
        }
        if volume.lifecycle == Lifecycle::Released {
            self.released_volumes.entry(volume.name.clone()).or_default().insert(volume.id);
        }
        self.volumes.insert(volume.id, Arc::new(volume));
    }

    fn remove(&mut self, id: VolumeId) -> Option<Arc<Volume>> {
        let volume = self.volumes.remove(&id)?;
        volume.placements().for_each(|at| take_out(&mut self.by_node, &at.node, id));
        take_out(&mut self.released_volumes, &volume.name, id);
        Some(volume)
    }

    fn insert_snapshot(&mut self, snapshot: Snapshot) {
        for at in snapshot.placements() {
            self.snapshots_by_node.entry(at.node.clone()).or_default().insert(snapshot.id);
        }
        if snapshot.lifecycle == Lifecycle::Released {
            self.released_snapshots.entry(snapshot.name.clone()).or_default().insert(snapshot.id);
        }
        self.snapshots.insert(snapshot.id, Arc::new(snapshot));
    }

    fn remove_snapshot(&mut self, id: VolumeId) -> Option<Arc<Snapshot>> {
        let snapshot = self.snapshots.remove(&id)?;
        snapshot.placements().for_each(|at| take_out(&mut self.snapshots_by_node, &at.node, id));
        take_out(&mut self.released_snapshots, &snapshot.name, id);
        Some(snapshot)
    }
}

/// Returns true if a change of a volume leaves the statuses of all nodes as they are.
fn is_same_to_nodes(before: &Volume, now: &Volume) -> bool {
    let summary = |volume: &Volume| (volume.claim().total(), volume.is_replicated());
    summary(before) == summary(now)
        && before.placement == now.placement
        && before.placements().eq(now.placements())
}

/// Takes an id out of an index, and its entry with the last one.
fn take_out<K: Ord>(index: &mut BTreeMap<K, BTreeSet<VolumeId>>, key: &K, id: VolumeId) {
    if let Some(ids) = index.get_mut(key) {
        ids.remove(&id);
        if ids.is_empty() {
            index.remove(key);
        }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use basalt_model::{
        Bytes, Epoch, PoolName, Revision, Timestamp, VolumeIdentity, VolumeSpec, VolumeState,
    };

    use super::*;

    pub(crate) fn volume(number: u128, node: &str) -> Volume {
        let id = VolumeId::from_random(number);
        Volume {
            key: None,
            id,
            name: VolumeName::new(format!("v-{number}")).unwrap(),
            uid: None,
            spec: VolumeSpec { size: Bytes(1 << 20), replicas: 1, ..VolumeSpec::default() },
            size: Bytes(1 << 20),
            footprint: Bytes(1 << 20),
            identity: VolumeIdentity::of(id),
            placement: Placement { node: NodeName::new(node).unwrap(), pool: PoolName::new("p").unwrap() },
            restored_from: None,
            epoch: Epoch::default(),
            generation: 1,
            lifecycle: Lifecycle::Active,
            state: VolumeState::Creating,
            observed: None,
            provisioned: false,
            attachments: basalt_model::Attachments::default(),
            blank: false,
            claim_record: None,
            reverts: None,
            scrub_request: None,
            node_problem: None,
            integrity: None,
            replication: None,
            created_at: Timestamp(0),
            created: Revision(1),
            modified: Revision(1),
            sockets: Default::default(),
        }
    }

    fn put(volume: &Volume) -> Event {
        Event::Volume(Box::new(volume.clone()))
    }

    #[test]
    fn nothing_is_said_before_all_was_seen() {
        let cache = WatchCache::default();
        let node = NodeName::new("n").unwrap();
        cache.take(&put(&volume(1, "n")));
        assert_eq!(cache.volumes_on(&node), None);
        cache.take(&Event::Synced(Revision(1)));
        assert_eq!(cache.volumes_on(&node).unwrap().len(), 1);
    }

    #[test]
    fn a_node_is_touched_by_what_comes_and_goes_on_it() {
        let cache = WatchCache::default();
        let one = volume(1, "n");
        assert!(cache.take(&put(&one)).nodes.contains("n"));
        assert!(cache.take(&put(&one)).nodes.is_empty());
        assert_eq!(cache.take(&put(&volume(1, "m"))).nodes.len(), 2, "a copy that moves concerns both nodes");
        cache.take(&put(&one));
        let gone = cache.take(&Event::VolumeDeleted { id: one.id, name: one.name });
        assert!(gone.nodes.contains("n") && gone.volumes.contains("v-1") && gone.room);
    }

    #[test]
    fn what_was_put_aside_is_found_by_its_name_until_it_is_adopted() {
        let cache = WatchCache::default();
        let active = volume(1, "n");
        let released_volume = Volume { lifecycle: Lifecycle::Released, ..active.clone() };
        cache.take(&put(&released_volume));
        assert_eq!(cache.released_volumes(&active.name), None);
        assert!(cache.take(&Event::Synced(Revision(1))).volumes.contains("v-1"));
        assert_eq!(cache.released_volumes(&active.name), Some(vec![released_volume]));
        cache.take(&put(&active));
        assert_eq!(cache.released_volumes(&active.name), Some(Vec::new()));
    }

    #[test]
    fn what_does_not_come_again_after_a_reset_is_gone() {
        let cache = WatchCache::default();
        let (one, two) = (volume(1, "n"), volume(2, "m"));
        for event in [put(&one), put(&two), Event::Synced(Revision(1)), Event::Reset, put(&one)] {
            cache.take(&event);
        }
        let touched = cache.take(&Event::Synced(Revision(2)));
        assert_eq!(touched.volumes, BTreeSet::from(["v-2".to_owned()]));
        assert_eq!(cache.volumes_on(&NodeName::new("m").unwrap()), Some(Vec::new()));
    }
}
