//! Reservations of hosts: whose word counts, and when they end.

use super::*;

/// Wishes of targets, for random sequences.
pub(super) fn any_body() -> impl Strategy<Value = Body> {
    (0..3_u8, 0..3_u8, 0..6_u128, 1..6_u64, 0..3_u64, 0..9_u64).prop_map(
        |(n, i, id, counter, life, number)| {
            Body::KeepReservation(KeepReservation {
                node: node(n),
                instance: instance(i),
                volume: VolumeId::from_random(id),
                epoch: Epoch { incarnation: 1, counter },
                reservation: Reservation { life, number, state: vec![i] },
            })
        },
    )
}

fn wish(epoch: Epoch, life: u64, number: u64, state: &[u8]) -> KeepReservation {
    let reservation = Reservation { life, number, state: state.to_vec() };
    let volume = VolumeId::from_random(1);
    KeepReservation { node: node(1), instance: instance(1), volume, epoch, reservation }
}

fn keep(state: &mut State, wish: KeepReservation) -> Vec<u8> {
    let volume = wish.volume;
    assert_eq!(apply(state, Body::KeepReservation(wish)).result, Ok(Receipt::Done));
    state.reservation(volume).state
}

/// A node that serves volume 1, and the epoch at which it does.
fn serving() -> (State, Epoch) {
    serving_at(FeatureLevel::FLOOR)
}

fn serving_at(level: FeatureLevel) -> (State, Epoch) {
    let mut state = ready_at(level);
    apply(&mut state, create(1, 1, 1, 1, 10, false));
    let epoch = state.volumes()[&VolumeId::from_random(1)].epoch;
    (state, epoch)
}

#[test]
fn a_reservation_is_kept_and_sent_with_the_desired_state() {
    let (mut state, epoch) = serving();
    let before = state.nodes()[&node(1)].desired;
    assert_eq!(state.desired(&node(1)).unwrap().reservations, Some(BTreeMap::new()));
    assert_eq!(keep(&mut state, wish(epoch, 0, 1, b"first")), b"first");
    let desired = state.desired(&node(1)).unwrap();
    assert!(desired.revision.index > before.0, "the node is sent what answers its wish");
    let kept = &desired.reservations.unwrap()[&VolumeId::from_random(1)];
    assert_eq!((kept.number, kept.state.as_slice()), (1, &b"first"[..]));
    // It goes with its volume.
    apply(&mut state, Body::DeleteVolume { name: name(1), uid: uid(1), retention: None });
    apply(&mut state, Body::AbandonPool { node: node(1), pool: pool() });
    let volume = VolumeId::from_random(1);
    apply(&mut state, Body::ConfirmVolumeDeleted { node: node(1), volume, generation: 2 });
    assert_eq!(state.reservation(volume), Reservation::default());
}

#[test]
fn late_and_strange_wishes_change_nothing() {
    let (mut state, epoch) = serving();
    keep(&mut state, wish(epoch, 0, 5, b"present"));
    let older = Epoch { counter: epoch.counter - 1, ..epoch };
    let long = vec![0; Reservation::STATE_BYTES_MAX + 1];
    for late in [
        wish(epoch, 0, 4, b"late"),
        wish(epoch, 0, 5, b"repeated"),
        wish(older, 0, 6, b"fenced"),
        wish(epoch, 1, 6, b"of another life"),
        wish(epoch, 0, 6, &long),
        KeepReservation { node: node(1), volume: VolumeId::from_random(9), ..wish(epoch, 0, 6, b"unknown") },
    ] {
        let desired = state.desired(&node(1));
        keep(&mut state, late);
        assert_eq!(state.desired(&node(1)), desired);
    }
    assert_eq!(state.reservation(VolumeId::from_random(1)).state, b"present");
    let stranger = KeepReservation { instance: instance(2), ..wish(epoch, 0, 6, b"a stranger's") };
    let refused = apply(&mut state, Body::KeepReservation(stranger)).result;
    assert!(matches!(refused, Err(Refusal::OtherInstance { .. })), "{refused:?}");
}

#[test]
fn reservations_end_when_a_volume_that_was_put_aside_is_adopted() {
    let (mut state, epoch) = serving();
    keep(&mut state, wish(epoch, 0, 5, b"of hosts that are gone"));
    apply(&mut state, Body::ReleaseVolume { name: name(1), uid: uid(1) });
    assert_eq!(keep(&mut state, wish(epoch, 0, 6, b"too late")), b"of hosts that are gone");
    assert!(apply(&mut state, create(2, 2, 1, 1, 10, true)).result.is_ok());
    let volume = &state.volumes()[&VolumeId::from_random(1)];
    let (epoch, life) = (volume.epoch, volume.generation);
    assert_eq!(state.reservation(volume.id), Reservation { life, ..Reservation::default() });
    assert_eq!(keep(&mut state, wish(epoch, 0, 7, b"of the life before")), b"");
    assert_eq!(keep(&mut state, wish(epoch, life, 1, b"new")), b"new");
}

/// The bytes of level 5. A later version must still read them, and read the same from them.
#[test]
fn golden_reservations_stay_readable() {
    let (mut state, epoch) = serving_at(FeatureLevel(5));
    let command = Command::new(Timestamp(5), None, Body::KeepReservation(wish(epoch, 0, 1, b"BSLTRESV")));
    state.apply(Revision(30), &command);
    check_golden("command-5-reservation", &command.encode().unwrap());
    check_golden("state-5-reservation", &state.encode().unwrap());
}
