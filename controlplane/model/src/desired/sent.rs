//! Incremental desired states (docs/internals/desired-state.md).
//!
//! The leader remembers a digest of each entry that it has sent to a node. A [`Change`] marks the entries
//! that are built from the changed record as stale. The node's next state rebuilds only those, and names the
//! others as runs of the state before. With debug assertions, each result is compared with the whole
//! computation.

use super::addresses;
use crate::data::{ReplicaSet, Snapshot};
use crate::ids::{NodeName, VolumeId};
use crate::state::{Change, State};
use basalt_clock::mark;
use basalt_desired::{Delta, DesiredNode, DesiredVolume, Run};
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hasher as _};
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
    /// Volumes that had a limit of bandwidth when the entry of one of their snapshots was built.
    limited: BTreeSet<VolumeId>,
    /// Last seen addresses of the nodes, which the entries of their peers contain.
    addresses: BTreeMap<NodeName, [Vec<SocketAddr>; 2]>,
}

/// Entries of one node, without its saved replicas. Those are few, and are always sent.
#[derive(Debug, Default)]
struct Sent {
    /// Entries in ascending order.
    entries: Vec<((Section, VolumeId), Digest)>,
    /// The entries themselves, for the comparison with the whole computation.
    #[cfg(debug_assertions)]
    whole: Option<DesiredNode>,
    /// Ids whose entries may have changed, appeared or gone.
    stale: BTreeSet<VolumeId>,
    /// False until the first state is built, and after a change that may affect every entry.
    is_tracked: bool,
}

/// Hash of an entry. It is compared only with the next version of that entry, and never leaves the process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Digest(u64);

impl Digest {
    /// Hashes the form in which a daemon stores the entry.
    fn of(entry: &DesiredVolume) -> Self {
        let (mut hasher, mut bytes) = (DefaultHasher::new(), Vec::with_capacity(1_000));
        serde_json::to_writer(&mut bytes, entry).expect("an entry has a JSON form");
        hasher.write(&bytes);
        Self(hasher.finish())
    }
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
        let (mut volumes, unchanged) = self.rebuild(state, name);
        volumes.extend(state.saved_entries(name));
        let delta = Delta { state: DesiredNode { volumes: volumes.into(), ..rest }, unchanged };
        #[cfg(debug_assertions)]
        if let Some(Sent { whole, .. }) = self.nodes.get_mut(name) {
            *whole = delta.clone().apply(whole.as_ref());
            assert_eq!(*whole, state.desired(name), "a change of the desired state of {name} was missed");
        }
        Some(delta)
    }

    /// Same as [`Self::next_delta`], for a daemon that takes only whole states.
    pub fn next_whole(&mut self, state: &State, name: &NodeName) -> Option<DesiredNode> {
        let delta = self.next_delta(state, name)?;
        if delta.unchanged.is_empty() { Some(delta.state) } else { state.desired(name) }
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
                    let affects_snapshots = self.limited.remove(id) || has_bandwidth(state, *id);
                    let snapshots = state.data.snapshot_ids_of(*id).filter(|_| affects_snapshots);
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
                at.map(|at| sent.entries[at].1) != build(state, section, id, name).as_ref().map(Digest::of)
            };
            sent.is_tracked
                && !sent.stale.contains(&id)
                && (differs(Section::Volumes) || differs(Section::Snapshots))
        };
        concerned(&self.holders, state, id).filter(is_missed).cloned().collect()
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
        if self.nodes.is_empty() {
            self.addresses =
                state.nodes().iter().map(|(name, node)| (name.clone(), addresses(node))).collect();
        }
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
                let snapshot = (section == Section::Snapshots).then(|| &state.snapshots()[&id]);
                match snapshot {
                    Some(it) => self.limited.extend(has_bandwidth(state, it.source).then_some(it.source)),
                    None => self.sources.extend(state.data.snapshot_ids_of(id).map(|it| (it, id))),
                }
                sent.stale.extend(is_volatile(state, entry, snapshot).then_some(id));
            }
            let digest = entry.as_ref().map(Digest::of);
            let found = sent.entries.binary_search_by_key(&key, |(key, _)| *key);
            if found.ok().map(|at| sent.entries[at].1) == digest {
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
            if let Some((entry, digest)) = entry.zip(digest) {
                sent.entries.insert(at, (key, digest));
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
    let is_here = |set: ReplicaSet<'_>| set.placements().any(|placement| placement.node == *name);
    match section {
        Section::Volumes => {
            state.volume_entry(state.volumes().get(&id).filter(|it| is_here(it.replicas()))?, name)
        }
        Section::Snapshots => {
            state.snapshot_entry(state.snapshots().get(&id).filter(|it| is_here(it.replicas()))?, name)
        }
    }
}

/// Returns true if a volume has a limit of bandwidth of its own, or from a move. The entries of its snapshots
/// take nothing else from it.
fn has_bandwidth(state: &State, id: VolumeId) -> bool {
    state.policies.running_move(id).is_some()
        || state.volumes().get(&id).is_some_and(|it| it.spec.replica_policy.rebuild_bandwidth.is_some())
}

/// Returns true for an entry that stays stale, because records that do not name it may change it. The
/// bandwidth of a move depends on all snapshots of the volume. A restore holds a snapshot until it ends,
/// which may be by the removal of its volume.
fn is_volatile(state: &State, entry: &DesiredVolume, snapshot: Option<&Snapshot>) -> bool {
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
