//! A large desired state as two files: a base, and the delta from it to the newest state.

use std::io;

use basalt_desired::{Delta, DesiredNode, EntryChange};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::{frame, unframe};

pub(super) const FILE: &str = "desired-delta";
pub(super) const BASE_MAGIC: &[u8; 8] = b"BSLTDES5";
const DELTA_MAGIC: &[u8; 8] = b"BSLTDLT1";
/// Fewest volumes of a base. A smaller state costs no more to write than its syncs do.
const VOLUMES_MIN: usize = 64;

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Base {
    id: Uuid,
    state: DesiredNode,
    /// Number of the volumes in all deltas that were written against this base.
    #[serde(skip)]
    rewritten: usize,
}

#[derive(Serialize, Deserialize)]
struct StoredDelta {
    base: Uuid,
    delta: Delta,
}

impl Base {
    /// Returns `None` for a small state.
    pub(super) fn of(state: &DesiredNode) -> Option<Self> {
        (state.volumes.len() >= VOLUMES_MIN).then(|| Self {
            id: Uuid::new_v4(),
            state: state.clone(),
            rewritten: 0,
        })
    }

    pub(super) fn encode(&self) -> io::Result<Vec<u8>> {
        frame(BASE_MAGIC, self)
    }

    /// Returns `None` if a new base is due. Each delta repeats the changes of those before it, so that is the
    /// case once the deltas have cost as much as the base.
    pub(super) fn encode_delta(&mut self, state: &DesiredNode) -> Option<io::Result<Vec<u8>>> {
        let delta = Delta::between(&self.state, state);
        self.rewritten += delta.state.volumes.len();
        let is_cheap = state.volumes.len() >= VOLUMES_MIN && self.rewritten < self.state.volumes.len();
        (is_cheap && !self.outlasts_secret(state))
            .then(|| frame(DELTA_MAGIC, &StoredDelta { base: self.id, delta }))
    }

    /// True if the base has a wrapped key or a host's secret that `state` has not. Those must leave the disk.
    fn outlasts_secret(&self, state: &DesiredNode) -> bool {
        state.volumes.changes_since(&self.state.volumes).into_iter().any(
            |EntryChange { before, after, .. }| {
                let with_secret = before.filter(|old| old.key.is_some() || !old.attached.secrets.is_empty());
                with_secret.is_some_and(|old| {
                    after.is_none_or(|new| new.key != old.key || new.attached.secrets != old.attached.secrets)
                })
            },
        )
    }
}

/// Decodes the newest state from the bytes of both files.
pub(super) fn decode(base: &[u8], delta: Option<&[u8]>) -> Result<DesiredNode, &'static str> {
    const DAMAGED: &str = "the file desired-delta beside it is not valid";
    let Base { id, state, .. } = unframe(BASE_MAGIC, base)?;
    match delta.map(|bytes| unframe(DELTA_MAGIC, bytes)).transpose().map_err(|_| DAMAGED)? {
        Some(StoredDelta { base, delta }) if base == id => delta.apply(Some(&state)).ok_or(DAMAGED),
        _ => Ok(state),
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use basalt_desired::DesiredVolume;
    use basalt_ids::VolumeId;
    use basalt_wire::session::delta as wire;

    use super::*;
    use crate::node::store::{self, DesiredFile};

    fn state(golden: &[u8], numbers: impl IntoIterator<Item = u8>) -> DesiredNode {
        let state = store::decode(golden).unwrap();
        let volume =
            |number| DesiredVolume { id: VolumeId::from_bytes([number; 16]), ..state.volumes[0].clone() };
        DesiredNode { volumes: numbers.into_iter().map(volume).collect(), ..state.clone() }
    }

    fn linked(numbers: impl IntoIterator<Item = u8>) -> DesiredNode {
        state(include_bytes!("../../../tests/golden/desired-12-links"), numbers)
    }

    /// Saves the states in turn, and returns which became deltas.
    fn save_all<const N: usize>(states: [DesiredNode; N]) -> [bool; N] {
        let directory = tempfile::tempdir().unwrap();
        let (file, delta) = (DesiredFile::new(directory.path()), directory.path().join(FILE));
        states.map(|state| {
            let former = fs::read(&delta);
            file.save(&state).unwrap();
            let is_delta = delta.exists();
            // A crash may undo the removal of the former delta.
            former.iter().filter(|_| !is_delta).for_each(|bytes| fs::write(&delta, bytes).unwrap());
            assert!(DesiredFile::new(directory.path()).load().unwrap() == Some(state));
            is_delta
        })
    }

    #[test]
    fn only_small_changes_of_large_states_are_stored_as_deltas() {
        let sizes = [0..9, 0..10, 0..100, 0..101, 5..110, 0..250, 1..250, 0..3];
        assert_eq!(save_all(sizes.map(linked)), [false, false, false, true, true, false, true, false]);
    }

    #[test]
    fn a_new_base_is_written_once_the_deltas_have_cost_as_much() {
        let sizes = [0..100, 0..120, 0..121, 0..122, 0..123, 0..124, 0..125];
        assert_eq!(save_all(sizes.map(linked)), [false, true, true, true, true, false, true]);
    }

    #[test]
    fn no_delta_keeps_a_secret() {
        let secret = include_bytes!("../../../tests/golden/desired-13-logins");
        assert_eq!(
            save_all([0..100, 0..101, 1..101].map(|numbers| state(secret, numbers))),
            [false, true, false]
        );
    }

    #[test]
    fn the_golden_files_open_unless_they_are_damaged() {
        let base = include_bytes!("../../../tests/golden/desired-base");
        let delta = include_bytes!("../../../tests/golden/desired-delta");
        assert_eq!(decode(base, None), Ok(linked([1, 2, 3])));
        assert_eq!(decode(base, Some(delta)), Ok(linked([9, 2, 3])));
        assert!(decode(base, Some(&delta[..delta.len() - 1])).is_err());
    }

    #[test]
    fn a_delta_on_the_wire_gives_the_whole_state_in_its_order() {
        let whole =
            |state: &DesiredNode| wire::decode(None, basalt_wire::session::encode_desired(state), 1).unwrap();
        let (base, mut grown) = (whole(&linked(0..4)), linked(0..4));
        grown.volumes[2].size *= 2;
        let cases = [(linked(0..4), 0), (grown, 1), (linked([7, 0, 8, 3, 9]), 3), (linked([2, 3, 0]), 1)];
        for (state, changed) in cases.map(|(state, changed)| (whole(&state), changed)) {
            let mut sent = wire::encode(&Delta::between(&base, &state));
            assert_eq!(
                (sent.volumes.len(), wire::decode(Some(&base), sent.clone(), 1).unwrap()),
                (changed, state)
            );
            assert!(wire::decode(Some(&linked([0])), sent.clone(), 1).is_err());
            sent.unchanged.extend(sent.unchanged.clone());
            assert!(wire::decode(Some(&base), sent, 1).is_err());
        }
    }
}
