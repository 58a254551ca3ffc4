//! Incremental desired states (docs/internals/desired-state.md).
//!
//! The leader remembers the entries that it has sent to each node. A [`Change`] marks the entries that are
//! built from the changed record as stale. The node's next state rebuilds only those, and names the others
//! as runs of the state before. With debug assertions, each result is compared with the whole computation.

use super::addresses;
use crate::ids::{NodeName, VolumeId};
use crate::state::{Change, State};
use basalt_clock::mark;
use basalt_desired::{Delta, DesiredNode, DesiredVolume, Run};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::ops::Bound;

/// Desired states that the leader has sent last, by node. It must be told of every applied change.
#[derive(Debug, Default)]
pub struct SentStates {
    nodes: BTreeMap<NodeName, Sent>,
    /// Nodes that were sent an entry, by its id. The state no longer names the node of a removed replica.
    holders: BTreeMap<VolumeId, Vec<NodeName>>,
    /// Volumes whose entry may list a snapshot, by the snapshot. The state no longer has a removed snapshot.
    sources: BTreeMap<VolumeId, VolumeId>,
    /// Last seen addresses of the nodes, which the entries of their peers contain.
    addresses: BTreeMap<NodeName, [Vec<SocketAddr>; 2]>,
}

/// Entries of one node, without its saved replicas. Those are few, and are always sent.
#[derive(Debug, Default)]
struct Sent {
    /// Entries in ascending order. They are boxed, so that an insertion moves little.
    entries: Vec<((Section, VolumeId), Box<DesiredVolume>)>,
    /// Ids whose entries may have changed, appeared or gone.
    stale: BTreeSet<VolumeId>,
    /// False until the first state is built, and after a change that may affect every entry.
    is_tracked: bool,
}

/// Part of the list of entries.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Section {
    Volumes,
    Snapshots,
}

impl SentStates {
    /// Returns a node's desired state as a delta against the last one. The first has no runs: it is whole.
    /// Returns `None` for an unknown node or before the bootstrap.
    pub fn next_delta(&mut self, state: &State, name: &NodeName) -> Option<Delta> {
        let rest = state.desired_with(name, Vec::new())?;
        let base = cfg!(debug_assertions)
            .then(|| DesiredNode { volumes: self.entries(name).cloned().collect(), ..rest.clone() });
        let (mut volumes, unchanged) = self.rebuild(state, name);
        volumes.extend(state.saved_entries(name));
        let delta = Delta { state: DesiredNode { volumes, ..rest }, unchanged };
        debug_assert_eq!(
            delta.clone().apply(base.as_ref()).map(|whole| whole.volumes),
            Some(state.entries_on(name).collect::<Vec<_>>()),
            "a change of the desired state of {name} was missed"
        );
        Some(delta)
    }

    /// Same as [`Self::next_delta`], for a daemon that takes only whole states.
    pub fn next_whole(&mut self, state: &State, name: &NodeName) -> Option<DesiredNode> {
        let rest = self.next_delta(state, name)?.state;
        let volumes = self.entries(name).cloned().chain(state.saved_entries(name)).collect();
        Some(DesiredNode { volumes, ..rest })
    }

    /// Forgets what a node was sent, so that its next state is whole.
    pub fn forget(&mut self, name: &NodeName) {
        for ((_, id), _) in self.nodes.remove(name).unwrap_or_default().entries {
            remove_holder(&mut self.holders, id, name);
        }
        if self.nodes.is_empty() {
            // Changes are not followed while no node has a state.
            *self = Self::default();
        }
    }

    /// Marks the entries that an applied command may have changed.
    pub fn note_changes(&mut self, state: &State, changes: &[Change]) {
        if self.nodes.is_empty() {
            return;
        }
        for change in changes {
            match change {
                Change::Cluster => self.nodes.values_mut().for_each(|sent| sent.is_tracked = false),
                Change::Node(name) | Change::NodeRemoved(name) => self.note_addresses(state, name),
                Change::Volume(id) | Change::VolumeRemoved(id, _) => {
                    let snapshots = state.data.snapshots_of(*id).map(|snapshot| snapshot.id);
                    let restored_from = state.volumes().get(id).and_then(|volume| volume.restored_from);
                    self.mark_stale(state, snapshots.chain(restored_from).chain([*id]));
                }
                Change::Snapshot(id) | Change::SnapshotRemoved(id, _) => {
                    let clones = state.data.clones_of(*id).map(|clone| clone.id);
                    let source = state.snapshots().get(id).map(|snapshot| snapshot.source);
                    let former_source = self.sources.remove(id);
                    self.mark_stale(state, clones.chain(source).chain(former_source).chain([*id]));
                }
                Change::Key(id) => self.mark_stale(state, state.data.family_ids(*id)),
                // A move that begins or ends also changes its volume.
                Change::Balance
                | Change::Member(_)
                | Change::MemberRemoved(_)
                | Change::Desired(_)
                | Change::Trash(_)
                | Change::Cordon(_) => {}
            }
        }
    }

    /// Returns the lowest id after `after` that a volume, a snapshot or a sent entry has.
    pub fn id_after(&self, state: &State, after: Option<VolumeId>) -> Option<VolumeId> {
        let start = after.map_or(Bound::Unbounded, Bound::Excluded);
        let ids = [
            state.volumes().after(after.as_ref()).next().map(|(id, _)| *id),
            state.snapshots().after(after.as_ref()).next().map(|(id, _)| *id),
            self.holders.range((start, Bound::Unbounded)).next().map(|(id, _)| *id),
        ];
        ids.into_iter().flatten().min()
    }

    /// Returns the nodes whose entry with this id differs from the state, though no change has marked it.
    /// Only a bug causes that. [`Self::forget`] repairs it.
    pub fn missed_on(&self, state: &State, id: VolumeId) -> BTreeSet<NodeName> {
        let is_missed = |name: &&NodeName| {
            let Some(sent) = self.nodes.get(*name) else { return false };
            let differs = |section: Section| {
                let at = sent.entries.binary_search_by_key(&(section, id), |(key, _)| *key).ok();
                at.map(|at| &*sent.entries[at].1) != build(state, section, id, name).as_ref()
            };
            sent.is_tracked
                && !sent.stale.contains(&id)
                && (differs(Section::Volumes) || differs(Section::Snapshots))
        };
        concerned(&self.holders, state, id).filter(is_missed).cloned().collect()
    }

    fn entries(&self, name: &NodeName) -> impl Iterator<Item = &DesiredVolume> {
        self.nodes.get(name).into_iter().flat_map(|sent| &sent.entries).map(|(_, entry)| &**entry)
    }

    fn note_addresses(&mut self, state: &State, name: &NodeName) {
        let present = state.nodes().get(name).map(addresses);
        if present.is_none() || self.addresses.get(name) != present.as_ref() {
            self.addresses.remove(name);
            self.addresses.extend(present.map(|present| (name.clone(), present)));
            self.mark_stale(state, state.ids_on(name));
        }
    }

    fn mark_stale(&mut self, state: &State, ids: impl Iterator<Item = VolumeId>) {
        for id in ids {
            for name in concerned(&self.holders, state, id) {
                if let Some(sent) = self.nodes.get_mut(name) {
                    sent.stale.insert(id);
                }
            }
        }
    }

    /// Rebuilds a node's stale entries. Returns those that differ, and the runs of the others.
    fn rebuild(&mut self, state: &State, name: &NodeName) -> (Vec<DesiredVolume>, Vec<Run>) {
        self.note_addresses(state, name);
        let sent = self.nodes.entry(name.clone()).or_default();
        let mut stale = std::mem::take(&mut sent.stale);
        if !std::mem::replace(&mut sent.is_tracked, true) {
            stale.extend(sent.entries.iter().map(|((_, id), _)| *id).chain(state.ids_on(name)));
        }
        let (mut changed, mut runs) = (Vec::new(), Vec::new());
        // Start of the open run, in the base and in the new list. The entries before `to` are final.
        let (mut from, mut to) = (0, 0);
        let in_section = |section: Section| stale.iter().map(move |id| (section, *id));
        for key @ (section, id) in in_section(Section::Volumes).chain(in_section(Section::Snapshots)) {
            let entry = build(state, section, id, name);
            if let Some(entry) = &entry {
                mark!("desired-entry-built");
                self.sources.extend(state.data.snapshots_of(id).map(|snapshot| (snapshot.id, id)));
                sent.stale.extend(is_volatile(state, entry).then_some(id));
            }
            let found = sent.entries.binary_search_by_key(&key, |(key, _)| *key);
            if found.ok().map(|at| &*sent.entries[at].1) == entry.as_ref() {
                continue;
            }
            let (Ok(at) | Err(at)) = found;
            runs.push(Run { from, to, count: at - to });
            (from, to) = (from + (at - to), at);
            if found.is_ok() {
                sent.entries.remove(at);
                remove_holder(&mut self.holders, id, name);
                from += 1;
            }
            if let Some(entry) = entry {
                sent.entries.insert(at, (key, Box::new(entry.clone())));
                self.holders.entry(id).or_default().push(name.clone());
                changed.push(entry);
                to += 1;
            }
        }
        runs.push(Run { from, to, count: sent.entries.len() - to });
        runs.retain(|run| run.count > 0);
        (changed, runs)
    }
}

/// Returns the nodes that are to have an entry, then those that have it. A node may come twice.
fn concerned<'a>(
    holders: &'a BTreeMap<VolumeId, Vec<NodeName>>,
    state: &'a State,
    id: VolumeId,
) -> impl Iterator<Item = &'a NodeName> {
    let placements = state.data.dataset(id).into_iter().flat_map(|it| it.replicas.placements());
    placements.map(|placement| &placement.node).chain(holders.get(&id).into_iter().flatten())
}

/// Builds an entry, if the node's desired state has one with this id in this section.
fn build(state: &State, section: Section, id: VolumeId, name: &NodeName) -> Option<DesiredVolume> {
    state.data.dataset(id)?.replicas.placements().find(|placement| placement.node == *name)?;
    match section {
        Section::Volumes => state.volume_entry(state.volumes().get(&id)?, name),
        Section::Snapshots => state.snapshot_entry(state.snapshots().get(&id)?, name),
    }
}

/// Returns true for an entry that stays stale, because records that do not name it may change it. The
/// bandwidth of a move depends on all snapshots of the volume. A restore holds a snapshot until it ends,
/// which may be by the removal of its volume.
fn is_volatile(state: &State, entry: &DesiredVolume) -> bool {
    let snapshot = state.snapshots().get(&entry.id);
    let may_give_way = snapshot.is_some_and(|it| state.data.is_expendable(it.id) || state.is_of_backup(it));
    let is_held = may_give_way && !entry.expendable && !entry.in_backup;
    is_held || state.policies.running_move(snapshot.map_or(entry.id, |it| it.source)).is_some()
}

fn remove_holder(holders: &mut BTreeMap<VolumeId, Vec<NodeName>>, id: VolumeId, name: &NodeName) {
    let names = holders.entry(id).or_default();
    if let Some(at) = names.iter().position(|holder| holder == name) {
        names.swap_remove(at);
    }
    if names.is_empty() {
        holders.remove(&id);
    }
}
