//! Count of the problems of a cluster without an operator. An operator counts them itself, with its objects.

use basalt_model::State;
use basalt_problems::{Counts, Observed, Records, of_cordon, of_rebalance};

/// Copies the records, and returns the work that counts their problems outside the member's thread.
pub(crate) fn prepare(state: &State) -> Option<impl FnOnce() -> Counts + use<>> {
    if state.nodes().values().any(|node| node.uid.is_some()) {
        return None;
    }
    let nodes: Vec<_> = state.nodes().values().cloned().collect();
    let volumes: Vec<_> = state.volumes().values().cloned().collect();
    let snapshots: Vec<_> = state.snapshots().values().cloned().collect();
    let rebalance = state.balance().rebalance.and_then(|view| of_rebalance(&view, ""));
    let operations: Vec<_> = state.cordons().iter().map(of_cordon).chain(rebalance).collect();
    Some(move || {
        let (nodes, volumes, snapshots, operations) = (&nodes, &volumes, &snapshots, &operations);
        let records = Some(Records { nodes, volumes, snapshots, operations, ..Records::default() });
        Counts::of(&Observed { records, ..Observed::now() }.findings())
    })
}
