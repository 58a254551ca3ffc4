//! The law that [`Outcome::changes`] names everything that a command has changed.

use basalt_model::{Change, Outcome, State, Trashed};
use std::collections::BTreeMap;

/// Asserts that a watcher needs no scan to get from `before` to `after`.
pub(crate) fn check(before: &State, after: &State, outcome: &Outcome) {
    let mut expected = Vec::new();
    expected.extend(differing(before.keys(), after.keys()).map(|id| Change::Key(*id)));
    expected.extend(differing(before.cordons(), after.cordons()).cloned().map(Change::Cordon));
    let [old, new] = [before, after].map(|state| {
        let timeless = |entry: &Trashed| {
            let mut entry = entry.clone();
            entry.since.0 = 0;
            entry
        };
        BTreeMap::from_iter(state.trash().entries().iter().map(|(id, entry)| (*id, timeless(entry))))
    });
    expected.extend(differing(&old, &new).map(|id| Change::Trash(*id)));
    let [old, new] = [before, after].map(|state| state.volumes().to_map());
    expected.extend(differing(&old, &new).map(|id| match after.volumes().get(id) {
        Some(_) => Change::Volume(*id),
        None => Change::VolumeRemoved(*id, before.volumes()[id].name.clone()),
    }));
    let [old, new] = [before, after].map(|state| state.snapshots().to_map());
    expected.extend(differing(&old, &new).map(|id| match after.snapshots().get(id) {
        Some(_) => Change::Snapshot(*id),
        None => Change::SnapshotRemoved(*id, before.snapshots()[id].name.clone()),
    }));
    let [old, new] = [before, after].map(|state| {
        let view = state.balance();
        (
            view.evacuates_disks,
            view.rebalance.map(|it| Vec::from_iter(it.moves.into_iter().map(|one| one.stage))),
        )
    });
    expected.extend((old != new).then_some(Change::Balance));
    let policies = |state: &State| {
        (state.level(), state.repair_policy(), state.trash().retention(), state.quotas().clone())
    };
    expected.extend((policies(before) != policies(after)).then_some(Change::Cluster));
    expected.retain(|change| !outcome.changes.contains(change));
    assert_eq!(expected, [], "changes that revision {} does not name", outcome.revision);
}

fn differing<'a, K: Ord, V: PartialEq>(
    old: &'a BTreeMap<K, V>,
    new: &'a BTreeMap<K, V>,
) -> impl Iterator<Item = &'a K> {
    old.keys().chain(new.keys()).filter(|key| old.get(key) != new.get(key))
}
