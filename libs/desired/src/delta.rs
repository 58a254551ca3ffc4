//! Delta encoding of a desired state against an earlier one, its base (docs/internals/desired-state.md).

use std::collections::BTreeMap;

use basalt_ids::VolumeId;
use serde::{Deserialize, Serialize};

use crate::DesiredNode;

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
        let former =
            former_indexes(base.volumes.iter().map(|it| it.id), state.volumes.iter().map(|it| it.id));
        let (mut volumes, mut unchanged) = (Vec::new(), Vec::<Run>::new());
        for (to, volume) in state.volumes.iter().enumerate() {
            let next = unchanged.last().map_or(0, |run| run.from + run.count);
            let from = former[to].filter(|from| *from >= next && base.volumes[*from] == *volume);
            match (from, unchanged.last_mut()) {
                (Some(from), Some(run)) if (from, to) == (next, run.to + run.count) => run.count += 1,
                (Some(from), _) => unchanged.push(Run { from, to, count: 1 }),
                (None, _) => volumes.push(volume.clone()),
            }
        }
        let state = DesiredNode {
            volumes,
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

    /// Returns the whole state; `None` if the runs do not fit `base`.
    #[must_use]
    pub fn apply(self, base: Option<&DesiredNode>) -> Option<DesiredNode> {
        let (mut changed, mut volumes, mut next) = (self.state.volumes.into_iter(), Vec::new(), 0);
        for Run { from, to, count } in self.unchanged {
            volumes.extend(changed.by_ref().take(to.checked_sub(volumes.len())?));
            next = from.checked_add(count).filter(|_| from >= next && volumes.len() == to)?;
            volumes.extend_from_slice(base?.volumes.get(from..next)?);
        }
        volumes.extend(changed);
        Some(DesiredNode { volumes, ..self.state })
    }
}

/// Returns for each id of `after` its index in `before`. The ids of each list must be unique.
///
/// The common head and tail are paired by position, so only the ids between the first and the last difference
/// are searched.
#[must_use]
pub fn former_indexes(
    before: impl Iterator<Item = VolumeId>,
    after: impl Iterator<Item = VolumeId>,
) -> Vec<Option<usize>> {
    let (before, after): (Vec<VolumeId>, Vec<VolumeId>) = (before.collect(), after.collect());
    let head = before.iter().zip(&after).take_while(|(old, new)| old == new).count();
    let from_end = before[head..].iter().rev().zip(after[head..].iter().rev());
    let tail = from_end.take_while(|(old, new)| old == new).count();
    let middle: BTreeMap<VolumeId, usize> = (head..before.len() - tail).map(|at| (before[at], at)).collect();
    let searched = after[head..after.len() - tail].iter().map(|id| middle.get(id).copied());
    (0..head).map(Some).chain(searched).chain((before.len() - tail..before.len()).map(Some)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn former_indexes_equal_those_of_a_search() {
        let lists: [&[u8]; 8] =
            [&[], &[1], &[1, 2, 3], &[1, 3], &[3, 2, 1], &[1, 4, 2, 3], &[1, 2, 3, 4], &[4, 2, 5]];
        let id = |number: &u8| VolumeId::from_bytes([*number; 16]);
        for before in lists {
            for after in lists {
                let found: Vec<_> =
                    after.iter().map(|new| before.iter().position(|old| old == new)).collect();
                assert_eq!(former_indexes(before.iter().map(id), after.iter().map(id)), found);
            }
        }
    }
}
