//! Report of a node whose entries are kept by id, with the version at which each has changed
//! (docs/internals/desired-state.md).
//!
//! A reader remembers only the version that it has seen, and asks for what has changed since.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound;

use basalt_ids::VolumeId;

use crate::{NodeReport, ReplicaReport, SpaceReport, VolumeReport};

/// Most ids that are remembered as gone. A reader that has missed more gets the whole report.
const GONE_MAX: usize = 4096;

/// Report that changes entry by entry.
#[derive(Clone, Debug, Default)]
pub struct KeyedReport {
    /// Report without volumes and space.
    node: NodeReport,
    entries: BTreeMap<VolumeId, Entry>,
    /// Ids of the entries by their versions.
    changed: BTreeMap<u64, VolumeId>,
    /// Ids that have left a list which the leader merges, each with the version of that change.
    gone: VecDeque<(u64, VolumeId)>,
    /// Number of changes so far.
    version: u64,
    /// Version of the last change that a partial report cannot tell.
    whole_at: u64,
    /// Number of entries for which hosts wait.
    urgent: usize,
}

#[derive(Clone, Debug)]
struct Entry {
    report: VolumeReport,
    space: Option<SpaceReport>,
    version: u64,
}

/// Changes of a report since an earlier version.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PartialReport {
    /// Report with only the volumes that have changed, and their space. All other fields are whole.
    pub report: NodeReport,
    /// Ids about which the receiver must forget all that it knows, before it merges `report`.
    pub gone: BTreeSet<VolumeId>,
}

impl KeyedReport {
    /// Number that grows with each change.
    #[must_use]
    pub fn version(&self) -> u64 {
        self.version
    }

    /// Report without its volumes and their space.
    #[must_use]
    pub fn node(&self) -> &NodeReport {
        &self.node
    }

    /// Report of a volume or snapshot.
    #[must_use]
    pub fn volume(&self, id: VolumeId) -> Option<&VolumeReport> {
        self.entries.get(&id).map(|entry| &entry.report)
    }

    /// Number of volumes and snapshots.
    #[must_use]
    pub fn volume_count(&self) -> usize {
        self.entries.len()
    }

    /// True if a failover or a change of an in-sync set waits for the leader.
    #[must_use]
    pub fn is_urgent(&self) -> bool {
        self.urgent > 0
    }

    /// Sets all but the volumes and their space, which `node` must not have.
    pub fn set_node(&mut self, node: NodeReport) {
        if self.node == node {
            return;
        }
        let before = std::mem::replace(&mut self.node, node);
        self.version += 1;
        // The wire repeats the RDMA endpoints in each volume. A recovered leader may have dropped entries of
        // the former incarnation that it has learned of since.
        if before.rdma_endpoints != self.node.rdma_endpoints
            || before.revision.incarnation != self.node.revision.incarnation
        {
            self.whole_at = self.version;
        }
        let left = |ids: fn(&NodeReport) -> BTreeSet<VolumeId>| &ids(&before) - &ids(&self.node);
        let left = [
            left(|report| report.deleted.iter().map(|it| it.id).collect()),
            left(|report| report.trash.iter().map(|it| it.id).collect()),
            left(|report| report.reservations.keys().copied().collect()),
        ];
        left.into_iter().flatten().for_each(|id| self.note_gone(id));
    }

    /// Sets the report of a volume or snapshot, and its space if that has been measured.
    pub fn set_volume(&mut self, report: VolumeReport, space: Option<SpaceReport>) {
        let id = report.id;
        if self.entries.get(&id).is_some_and(|known| known.report == report && known.space == space) {
            return;
        }
        if self.take(id).is_some_and(|known| known.space.is_some() && space.is_none()) {
            self.note_gone(id);
        }
        self.version += 1;
        self.put(Entry { report, space, version: self.version });
    }

    /// Sets the allocated bytes and the space of every entry.
    pub fn set_usage(&mut self, usage: impl Fn(VolumeId) -> (u64, Option<SpaceReport>)) {
        let differing = self.entries.iter().filter_map(|(id, known)| {
            let (allocated, space) = usage(*id);
            ((allocated, space) != (known.report.allocated, known.space))
                .then(|| (VolumeReport { allocated, ..known.report.clone() }, space))
        });
        for (report, space) in Vec::from_iter(differing) {
            self.set_volume(report, space);
        }
    }

    /// Removes the report of a volume or snapshot.
    pub fn remove_volume(&mut self, id: VolumeId) {
        if self.take(id).is_some() {
            self.note_gone(id);
        }
    }

    /// Makes this report equal to a later version of itself, and copies only the entries that have changed.
    pub fn catch_up(&mut self, newer: &Self) {
        if self.version < newer.whole_at {
            return self.clone_from(newer);
        }
        for (version, id) in newer.gone_since(self.version) {
            self.take(id);
            self.gone.push_back((version, id));
        }
        self.gone.drain(..self.gone.len().saturating_sub(GONE_MAX));
        for entry in newer.changed_since(self.version) {
            self.take(entry.report.id);
            self.put(entry.clone());
        }
        self.node.clone_from(&newer.node);
        (self.version, self.whole_at) = (newer.version, newer.whole_at);
    }

    /// Returns the whole report, with the volumes in ascending order of their ids.
    #[must_use]
    pub fn whole(&self) -> NodeReport {
        self.with(self.entries.values())
    }

    /// Returns the changes since a version. Returns `None` if only the whole report can tell them.
    #[must_use]
    pub fn since(&self, version: u64) -> Option<PartialReport> {
        (version >= self.whole_at).then(|| PartialReport {
            report: self.with(self.changed_since(version)),
            gone: self.gone_since(version).map(|(_, id)| id).collect(),
        })
    }

    /// Adds up to `count` entries to a partial report, whether they have changed or not: the first ones with
    /// an id above `after`. Returns the last of their ids, or `None` if no entry is left.
    pub fn repeat(
        &self,
        partial: &mut NodeReport,
        after: Option<VolumeId>,
        count: usize,
    ) -> Option<VolumeId> {
        let mut later =
            self.entries.range((after.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded));
        let mut last = None;
        for (id, Entry { report, space, .. }) in later.by_ref().take(count) {
            if partial.volumes.iter().all(|it| it.id != *id) {
                partial.space.extend(space.map(|space| (*id, space)));
                partial.volumes.push(report.clone());
            }
            last = Some(*id);
        }
        later.next().and(last)
    }

    fn with<'a>(&self, entries: impl Iterator<Item = &'a Entry>) -> NodeReport {
        let mut report = self.node.clone();
        for Entry { report: volume, space, .. } in entries {
            report.space.extend(space.map(|space| (volume.id, space)));
            report.volumes.push(volume.clone());
        }
        report
    }

    fn changed_since(&self, version: u64) -> impl Iterator<Item = &Entry> {
        self.changed.range(version + 1..).map(|(_, id)| &self.entries[id])
    }

    fn gone_since(&self, version: u64) -> impl Iterator<Item = (u64, VolumeId)> {
        self.gone.range(self.gone.partition_point(|(at, _)| *at <= version)..).copied()
    }

    /// Has readers forget an id. If the id still has an entry, they get that again.
    fn note_gone(&mut self, id: VolumeId) {
        self.version += 1;
        self.gone.push_back((self.version, id));
        if self.gone.len() > GONE_MAX
            && let Some((forgotten, _)) = self.gone.pop_front()
        {
            self.whole_at = self.whole_at.max(forgotten);
        }
        if let Some(entry) = self.take(id) {
            self.put(Entry { version: self.version, ..entry });
        }
    }

    fn take(&mut self, id: VolumeId) -> Option<Entry> {
        let entry = self.entries.remove(&id)?;
        self.changed.remove(&entry.version);
        self.urgent -= usize::from(entry.is_urgent());
        Some(entry)
    }

    fn put(&mut self, entry: Entry) {
        self.changed.insert(entry.version, entry.report.id);
        self.urgent += usize::from(entry.is_urgent());
        self.entries.insert(entry.report.id, entry);
    }
}

impl Entry {
    fn is_urgent(&self) -> bool {
        self.report.replica.as_ref().is_some_and(ReplicaReport::is_urgent)
    }
}

impl From<NodeReport> for KeyedReport {
    fn from(mut whole: NodeReport) -> Self {
        let (mut keyed, space) = (Self::default(), std::mem::take(&mut whole.space));
        for volume in std::mem::take(&mut whole.volumes) {
            let measured = space.get(&volume.id).copied();
            keyed.set_volume(volume, measured);
        }
        keyed.set_node(whole);
        keyed
    }
}

#[cfg(test)]
mod tests {
    use basalt_ids::Generation;

    use super::*;
    use crate::{DeletedVolume, VolumeHealth};

    fn id(number: u16) -> VolumeId {
        VolumeId::from_bytes(u128::from(number).to_be_bytes())
    }

    fn volume(number: u16, size: u64) -> VolumeReport {
        VolumeReport {
            id: id(number),
            generation: Generation(1),
            health: VolumeHealth::Online,
            size,
            allocated: 0,
            shortfall: None,
            refused_host: None,
            attached_revision: None,
            paths: Vec::new(),
            portals: Vec::new(),
            replica: None,
            integrity: None,
        }
    }

    /// Merges a partial report as the leader does.
    fn merge(known: &mut NodeReport, PartialReport { report, gone }: PartialReport) {
        let is_replaced = |id| gone.contains(&id) || report.volumes.iter().any(|it| it.id == id);
        known.volumes.retain(|it| !is_replaced(it.id));
        known.space.retain(|id, _| !gone.contains(id));
        known.deleted.retain(|it| !gone.contains(&it.id) && !report.deleted.contains(it));
        known.volumes.extend(report.volumes);
        known.volumes.sort_by_key(|it| it.id);
        known.space.extend(report.space);
        known.deleted.extend(report.deleted);
    }

    #[test]
    fn a_copy_and_the_merge_of_its_partial_reports_equal_the_report_after_any_four_changes() {
        let changes: [fn(&mut KeyedReport); 7] = [
            |it| it.set_volume(volume(1, 1), Some(SpaceReport::default())),
            |it| it.set_volume(volume(1, 1), None),
            |it| it.set_volume(volume(2, it.version()), None),
            |it| it.set_usage(|_| (7, Some(SpaceReport { charged: 7, ..SpaceReport::default() }))),
            |it| it.remove_volume(id(1)),
            |it| {
                let deleted = vec![DeletedVolume { id: id(1), generation: Generation(2) }];
                it.set_node(NodeReport { deleted, ..NodeReport::default() });
            },
            |it| it.set_node(NodeReport::default()),
        ];
        for (code, copies, sends) in
            (0..7_usize.pow(4)).flat_map(|code| [(code, 1, 1), (code, 1, 2), (code, 2, 4)])
        {
            let (mut report, mut copy) = (KeyedReport::default(), KeyedReport::default());
            let (mut known, mut sent) = (NodeReport::default(), 0);
            for step in 1..=4 {
                changes[code / 7_usize.pow(step - 1) % 7](&mut report);
                if step % copies == 0 {
                    copy.catch_up(&report);
                    assert_eq!(copy.whole(), report.whole());
                }
                if step % sends == 0 {
                    merge(&mut known, copy.since(sent).unwrap());
                    sent = copy.version();
                    assert_eq!(known, report.whole());
                }
            }
        }
    }

    #[test]
    fn a_reader_that_has_missed_too_many_removals_needs_the_whole_report() {
        let count = u16::try_from(GONE_MAX).unwrap() + 2;
        let volumes = (0..count).map(|number| volume(number, 1)).collect();
        let mut report = KeyedReport::from(NodeReport { volumes, ..NodeReport::default() });
        let (mut copy, seen) = (report.clone(), report.version());
        (2..count).for_each(|number| report.remove_volume(id(number)));
        assert_eq!(report.since(seen).map(|partial| partial.gone.len()), Some(GONE_MAX));
        report.remove_volume(id(1));
        assert_eq!(report.since(seen), None);
        copy.catch_up(&report);
        assert_eq!(copy.whole().volumes, [volume(0, 1)]);
    }
}
