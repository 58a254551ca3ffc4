//! Count of the problems of a cluster without an operator. An operator counts them itself, with its objects.

use std::{cmp::Reverse, collections::BTreeMap};

use basalt_model::{Snapshot, State, Volume};
use basalt_problems::{Counts, Finding, Observed, Records, of_cordon, of_rebalance};

/// Volumes that are copied at once, with their snapshots. A copy of all would double the member's memory.
const VOLUMES_AT_ONCE: usize = 1_024;

/// Counts the problems; `None` if an operator does.
pub(crate) fn count(state: &State) -> Option<Counts> {
    if state.nodes().values().any(|node| node.uid.is_some()) {
        return None;
    }
    let nodes: Vec<_> = state.nodes().values().cloned().collect();
    let rebalance = state.balance().rebalance.and_then(|view| of_rebalance(&view, ""));
    let operations: Vec<_> = state.cordons().iter().map(of_cordon).chain(rebalance).collect();
    // Each part finds the problems of the nodes again. The part in which one is gravest counts.
    let mut all: BTreeMap<(String, String), Vec<Finding>> = BTreeMap::new();
    for (volumes, snapshots) in parts(state) {
        let (nodes, volumes, snapshots, operations) = (&nodes, &volumes, &snapshots, &operations);
        let records = Some(Records { nodes, volumes, snapshots, operations, ..Records::default() });
        let mut found: BTreeMap<(String, String), Vec<Finding>> = BTreeMap::new();
        for mut finding in (Observed { records, ..Observed::now() }).findings() {
            finding.affects = Vec::new();
            found.entry((finding.subject.to_string(), finding.reason.clone())).or_default().push(finding);
        }
        let gravity = |same: &[Finding]| (same.iter().map(|it| Reverse(it.severity)).max(), same.len());
        found.retain(|id, same| all.get(id).is_none_or(|known| gravity(same) > gravity(known)));
        all.extend(found);
    }
    Some(Counts::of(&Vec::from_iter(all.into_values().flatten())))
}

/// Copies the volumes and snapshots in at least one part. A snapshot is in the part of its volume.
fn parts(state: &State) -> impl Iterator<Item = (Vec<Volume>, Vec<Snapshot>)> {
    let mut snapshots = Vec::from_iter(state.snapshots().values());
    snapshots.sort_by_cached_key(|snapshot| snapshot.source);
    let (mut volumes, mut snapshots) =
        (state.volumes().values().peekable(), snapshots.into_iter().peekable());
    (0..state.volumes().len().div_ceil(VOLUMES_AT_ONCE).max(1)).map(move |_| {
        let part = Vec::from_iter(volumes.by_ref().take(VOLUMES_AT_ONCE).cloned());
        let end = volumes.peek().map(|next| next.id);
        let own = std::iter::from_fn(|| snapshots.next_if(|it| end.is_none_or(|end| it.source < end)));
        (part, own.cloned().collect())
    })
}
