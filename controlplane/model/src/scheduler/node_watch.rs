//! Filter of the changes of nodes. Most are reports that change only a measurement, such as a pool's use, and
//! need no review of the node's volumes and snapshots. A review that waits for room has a timer.

use crate::ids::{NodeName, Revision};
use crate::measurements::changes_fact;
use crate::nodes::{Node, NodeObserved};
use crate::state::State;
use std::collections::BTreeMap;
use std::mem::take;

/// Last seen records of the nodes.
#[derive(Debug, Default)]
pub(super) struct NodeWatch(BTreeMap<NodeName, Seen>);

#[derive(Debug)]
struct Seen {
    /// Record without its report and its revisions.
    rest: Node,
    /// Last report.
    latest: NodeObserved,
    /// Report at the last review, without its sockets. Small steps of a pool's use add up against it.
    reviewed: NodeObserved,
}

impl NodeWatch {
    /// Records a node that has changed or was removed. Returns true if its volumes and snapshots need a
    /// review. A change without a new report always does: a cordon is not in the node's record.
    pub(super) fn note(&mut self, state: &State, name: &NodeName) -> bool {
        let before = self.0.remove(name);
        let Some(node) = state.nodes.get(name) else { return true };
        let mut rest = Node { desired: Revision(0), modified: Revision(0), ..node.clone() };
        let latest = take(&mut rest.observed);
        // The change of a socket is also a change of its volume.
        let present = NodeObserved { sockets: BTreeMap::new(), ..latest.clone() };
        let still_valid = before.filter(|before| {
            before.rest == rest && before.latest != latest && !changes_fact(&before.reviewed, &present)
        });
        let needs_review = still_valid.is_none();
        let reviewed = still_valid.map_or(present, |before| before.reviewed);
        self.0.insert(name.clone(), Seen { rest, latest, reviewed });
        needs_review
    }
}
