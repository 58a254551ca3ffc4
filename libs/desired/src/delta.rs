//! Delta encoding of a desired state against an earlier one, its base (docs/internals/desired-state.md).

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::{DesiredNode, Entries};

/// Desired state without the volumes that are as in its base.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Delta {
    /// The new state, with only the new and the changed volumes.
    pub state: DesiredNode,
    /// Volumes to take from the base, in ascending order of both their indexes.
    pub unchanged: Vec<Run>,
}

/// Consecutive volumes that a state shares with its base.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Run {
    /// Index of the first in the base.
    pub from: usize,
    /// Its index in the new state.
    pub to: usize,
    /// Number of volumes.
    pub count: usize,
}

impl Delta {
    /// Feature in the hello of a daemon that takes deltas.
    pub const FEATURE: &str = "desired-deltas";

    /// Encodes `state` against `base`.
    #[must_use]
    pub fn between(base: &DesiredNode, state: &DesiredNode) -> Self {
        let former = state.volumes.former_indexes(&base.volumes);
        let (mut volumes, mut unchanged) = (Vec::new(), Vec::<Run>::new());
        for (to, volume) in state.volumes.iter().enumerate() {
            let next = unchanged.last().map_or(0, |run| run.from + run.count);
            let from = former[to].filter(|from| *from >= next && base.volumes.get(*from) == Some(volume));
            match (from, unchanged.last_mut()) {
                (Some(from), Some(run)) if (from, to) == (next, run.to + run.count) => run.count += 1,
                (Some(from), _) => unchanged.push(Run { from, to, count: 1 }),
                (None, _) => volumes.push(Arc::clone(volume)),
            }
        }
        let state = DesiredNode {
            volumes: volumes.into_iter().collect(),
            node: state.node.clone(),
            cores: state.cores.clone(),
            listeners: state.listeners.clone(),
            pools: state.pools.clone(),
            foreign_pools: state.foreign_pools.clone(),
            tombstones: state.tombstones.clone(),
            trash: state.trash.clone(),
            reservations: state.reservations.clone(),
            sockets: state.sockets.clone(),
            former_access: state.former_access.clone(),
            ..*state
        };
        Self { state, unchanged }
    }

    /// Returns the whole state, which shares its unchanged entries with `base`; `None` if the runs do not fit
    /// `base`.
    #[must_use]
    pub fn apply(mut self, base: Option<&DesiredNode>) -> Option<DesiredNode> {
        if self.unchanged.is_empty() {
            base.inspect(|base| self.state.volumes.share_with(&base.volumes));
            return Some(self.state);
        }
        let (mut changed, mut volumes, mut next) =
            (self.state.volumes.iter().cloned(), Entries::default(), 0);
        for Run { from, to, count } in self.unchanged {
            volumes.extend(changed.by_ref().take(to.checked_sub(volumes.len())?));
            next = from.checked_add(count).filter(|_| from >= next && volumes.len() == to)?;
            volumes.extend_from_slice(base?.volumes.get(from..next)?);
        }
        volumes.extend(changed);
        Some(DesiredNode { volumes, ..self.state })
    }
}
