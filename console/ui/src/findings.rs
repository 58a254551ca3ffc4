//! Problems and pending objects of the monitor's state. [`basalt_problems`] has the rules.

pub(crate) use basalt_problems::{Finding, Severity};
use basalt_problems::{Object, Observed, Records};

use crate::monitor::State;

/// Returns all findings, the worst first.
pub(crate) fn of(state: &mut State) -> Vec<Finding> {
    let has_targets = state.objects.share_targets();
    let observed = Observed {
        records: records(state),
        space: state.space.values().chain(&state.space_elsewhere).collect(),
        outage: state.outage.as_deref(),
        objects: state.objects.own.iter().flat_map(|index| index.all()).collect(),
        has_targets,
        claims: state.objects.bound_claims(),
        lease: state.objects.leases.all().max().copied().filter(|_| state.objects.leases.error.is_none()),
        ..Observed::now()
    };
    observed.findings()
}

impl State {
    /// Returns the objects of the noun `volume` or `snapshot` of which the control plane has no record.
    pub(crate) fn pending(&self, noun: &str) -> Vec<&Object> {
        let all = self.objects.own.iter().flat_map(|index| index.all());
        records(self).map(|records| Object::pending(all, noun, &records)).unwrap_or_default()
    }
}

fn records(state: &State) -> Option<Records<'_>> {
    let summary = state.summary.as_ref();
    state.is_loaded.then(|| Records {
        // The records of an outage are too old to tell that one is lost.
        cluster: summary.and_then(|it| it.status.cluster).filter(|_| state.outage.is_none()),
        members: summary.map_or(&[], |it| &it.members),
        nodes: &state.records.nodes,
        volumes: &state.records.volumes.items,
        snapshots: &state.records.snapshots.items,
        operations: summary.map_or(&[], |it| &it.operations),
    })
}
