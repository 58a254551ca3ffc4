//! Incremental desired states, and the sweep that finds a missed change.

use super::*;

/// Returns the ids for which a round of the sweep finds a missed change.
fn sweep(sent: &SentStates, state: &State) -> Vec<VolumeId> {
    let ids = std::iter::successors(sent.id_after(state, None), |id| sent.id_after(state, Some(*id)));
    ids.filter(|id| !sent.missed_on(state, *id).is_empty()).collect()
}

#[test]
fn the_sweep_finds_an_entry_that_has_appeared_changed_or_gone_unnoticed() {
    let (mut state, mut sent) = (ready(), SentStates::default());
    let id = VolumeId::from_random(1);
    for body in [
        create(1, 1, 1, 1, 10, false),
        report(1, 1, 1, 100, BTreeMap::from([(id, seen_online())])),
        Body::DeleteVolume { name: name(1), uid: uid(1), retention: None },
    ] {
        sent.forget(&node(1));
        assert_eq!(sent.next_whole(&state, &node(1)), state.desired(&node(1)));
        assert!(sweep(&sent, &state).is_empty());
        let outcome = apply(&mut state, body);
        assert_eq!(sweep(&sent, &state), [id], "{outcome:?}");
        sent.note_changes(&state, &outcome.changes);
        assert!(sweep(&sent, &state).is_empty());
    }
}

proptest! {
    #[test]
    fn deltas_add_up_to_the_whole_state(
        steps in proptest::collection::vec((any_body(), any::<bool>()), 1..120),
    ) {
        let (mut state, mut sent) = (ready(), SentStates::default());
        let mut held: BTreeMap<NodeName, DesiredNode> = BTreeMap::new();
        for (body, sends) in steps {
            let outcome = apply(&mut state, body);
            sent.note_changes(&state, &outcome.changes);
            prop_assert!(sweep(&sent, &state).is_empty());
            for name in state.nodes().keys().filter(|_| sends) {
                let whole = sent.next_delta(&state, name).unwrap().apply(held.get(name)).unwrap();
                prop_assert_eq!(&whole, &state.desired(name).unwrap());
                held.insert(name.clone(), whole);
            }
        }
    }
}
