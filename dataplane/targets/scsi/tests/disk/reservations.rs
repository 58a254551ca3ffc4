//! Persistent reservations, and RESERVE(6).

use std::sync::{Arc, Mutex};

use basalt_reservation::{ReservationState, ReservationStore, Saved, StoreError};
use basalt_scsi::{
    AccessState, EventKind, Forwarded, Forwarder, Function, Initiator, Lun, Reservations, Residual, Status,
};

use crate::rig::{CONFLICT, Device, GOOD, Host, READY, Rig, UUID, codes, only_response, read, write};

const REGISTER: u8 = 0;
const RESERVE: u8 = 1;
const RELEASE: u8 = 2;
const CLEAR: u8 = 3;
const PREEMPT_AND_ABORT: u8 = 5;

fn command(action: u8, kind: u8, key: u64, other: u64) -> ([u8; 9], Vec<u8>) {
    ([0x5f, action, kind, 0, 0, 0, 0, 0, 24], [key, other, 0].map(u64::to_be_bytes).concat())
}

fn out(rig: &mut Rig, host: Host, action: u8, kind: u8, key: u64, other: u64) -> [u8; 3] {
    let (cdb, list) = command(action, kind, key, other);
    rig.send(host, &cdb, &list)
}

fn report(rig: &mut Rig, host: Host, action: u8) -> Vec<u8> {
    rig.ask(host, &[0x5e, action, 0, 0, 0, 0, 0, 1, 0])
}

fn rights(rig: &mut Rig, host: Host) -> [bool; 2] {
    [rig.send(host, &read(0, 1), &[]), rig.send(host, &write(0, 1), &[0; 512])].map(|codes| match codes {
        GOOD => true,
        CONFLICT => false,
        other => panic!("{other:02x?}"),
    })
}

#[test]
fn each_type_gives_its_rights() {
    let (all, reads, none) = ([true; 2], [true, false], [false; 2]);
    for (kind, of_registrant, of_stranger) in
        [(1, reads, reads), (3, none, none), (5, all, reads), (6, all, none), (7, all, reads), (8, all, none)]
    {
        let mut rig = Rig::new();
        let [holder, registrant, stranger] = ["a", "b", "c"].map(|name| rig.host(0, name));
        assert_eq!(
            [out(&mut rig, holder, REGISTER, 0, 0, 1), out(&mut rig, registrant, REGISTER, 0, 0, 2)],
            [GOOD; 2]
        );
        assert_eq!(out(&mut rig, stranger, RESERVE, kind, 0, 0), CONFLICT);
        assert_eq!(out(&mut rig, holder, RESERVE, kind, 1, 0), GOOD);
        let found = [holder, registrant, stranger].map(|host| rights(&mut rig, host));
        assert_eq!(found, [all, of_registrant, of_stranger], "type {kind}");
        assert_eq!([&READY[..], &[0x1a, 0, 0x08]].map(|cdb| rig.send(stranger, cdb, &[])), [GOOD; 2]);
        let held = report(&mut rig, stranger, 1);
        assert_eq!((held[3], held[15], held[21]), (2, u8::from(kind < 7), kind));
        assert_eq!(report(&mut rig, stranger, 3).len(), 8 + 2 * 48);
        assert_eq!(out(&mut rig, holder, RELEASE, if kind == 1 { 3 } else { 1 }, 1, 0), [5, 0x26, 4]);
        assert_eq!(out(&mut rig, holder, CLEAR, 0, 1, 0), GOOD);
        assert_eq!(rig.send(registrant, &READY, &[]), [6, 0x2a, 3]);
        assert_eq!(rights(&mut rig, stranger), all);
    }
}

#[test]
fn a_host_registers_on_each_of_its_paths_and_is_one_registrant() {
    let mut rig = Rig::new();
    let paths =
        [0, 1].map(|port| rig.host_as(0, Initiator { name: "a".into(), port, ..Initiator::default() }));
    for (key, new) in [(0, 1), (1, 2), (2, 0), (0, 3)] {
        assert_eq!(paths.map(|path| out(&mut rig, path, REGISTER, 0, key, new)), [GOOD; 2]);
    }
    assert_eq!(out(&mut rig, paths[0], REGISTER, 0, 0, 4), CONFLICT);
    assert_eq!(report(&mut rig, paths[1], 0)[4..], [0, 0, 0, 8, 0, 0, 0, 0, 0, 0, 0, 3]);
}

#[test]
fn preempt_and_abort_waits_for_writes_also_of_a_closed_nexus() {
    for closes in [false, true] {
        let mut rig = Rig::new();
        let (winner, loser) = (rig.host(0, "a"), rig.host(1, "b"));
        assert_eq!(
            [out(&mut rig, winner, REGISTER, 0, 0, 1), out(&mut rig, loser, REGISTER, 0, 0, 2)],
            [GOOD; 2]
        );
        assert_eq!(out(&mut rig, loser, RESERVE, 1, 2, 0), GOOD);
        rig.device.hold(true);
        assert!(rig.begin(loser, 1, Lun(0), &write(0, 16), 0, &[9; 8192]).is_none());
        if closes {
            rig.engines[1].close(loser.nexus);
        }
        let (cdb, list) = command(PREEMPT_AND_ABORT, 1, 1, 2);
        assert!(rig.begin(winner, 2, Lun(0), &cdb, 0, &list).is_none());
        assert!(rig.settle().iter().all(Vec::is_empty));
        rig.device.hold(false);
        let [mut won, mut lost] = rig.settle();
        assert_eq!(codes(&only_response(&mut won)), GOOD);
        assert_eq!(rig.ask(winner, &read(8, 8)), [0; 4096], "the second step never began");
        if !closes {
            assert_eq!(only_response(&mut lost).status, Status::TaskAborted);
            assert_eq!(rig.send(loser, &READY, &[]), [6, 0x2a, 5]);
            assert_eq!(rights(&mut rig, loser), [true, false]);
        }
    }
}

#[test]
fn preempt_and_abort_ends_the_writes_of_an_unregistered_initiator_and_spares_its_reads() {
    for writes in [true, false] {
        let mut rig = Rig::new();
        let (holder, stranger) = (rig.host(0, "a"), rig.host(1, "b"));
        rig.device.hold(true);
        let begun = match writes {
            true => rig.begin(stranger, 1, Lun(0), &write(0, 16), 0, &[9; 8192]),
            false => rig.begin(stranger, 1, Lun(0), &read(0, 1), 512, &[]),
        };
        assert!(begun.is_none());
        assert_eq!(out(&mut rig, holder, REGISTER, 0, 0, 1), GOOD);
        assert_eq!(out(&mut rig, holder, RESERVE, 1, 1, 0), GOOD);
        let (cdb, list) = command(PREEMPT_AND_ABORT, 1, 1, 1);
        assert!(rig.begin(holder, 2, Lun(0), &cdb, 0, &list).is_none());
        assert_eq!(rig.settle()[0].is_empty(), writes, "only a write is waited for");
        rig.device.hold(false);
        let [mut won, mut lost] = rig.settle();
        if writes {
            assert_eq!(codes(&only_response(&mut won)), GOOD);
            assert_eq!(only_response(&mut lost).status, Status::TaskAborted);
            assert_eq!(rig.ask(holder, &read(8, 8)), [0; 4096], "the second step never began");
        } else {
            assert_eq!(codes(&only_response(&mut lost)), GOOD);
        }
    }
}

#[test]
fn reserve_6_ends_with_a_release_a_reset_or_its_nexus() {
    for end in 0..3 {
        let mut rig = Rig::new();
        let (holder, other) = (rig.host(0, "a"), rig.host(1, "b"));
        assert_eq!(rig.send(holder, &[0x16], &[]), GOOD);
        assert_eq!([rig.send(other, &[0x17], &[]), rig.send(other, &[0x12], &[])], [GOOD; 2]);
        for cdb in [&READY[..], &[0x16], &[0x1a, 0, 0x3f], &[0x5e]] {
            assert_eq!(rig.send(other, cdb, &[]), CONFLICT);
        }
        assert_eq!(out(&mut rig, other, REGISTER, 0, 0, 1), CONFLICT);
        assert_eq!([holder, other].map(|host| rights(&mut rig, host)), [[true; 2], [false; 2]]);
        match end {
            0 => assert_eq!(rig.send(holder, &[0x17], &[]), GOOD),
            1 => rig.engines[0].close(holder.nexus),
            _ => {
                rig.engines[1].manage(other.nexus, 0, Function::ResetTarget);
                rig.settle();
                assert_eq!(rig.send(other, &READY, &[]), [6, 0x29, 3]);
            }
        }
        assert_eq!(out(&mut rig, other, REGISTER, 0, 0, 1), GOOD);
        assert_eq!(rig.send(other, &[0x16], &[]), CONFLICT, "there is a registrant");
    }
}

#[test]
fn reserve_6_of_a_new_nexus_outlasts_the_old_one() {
    let mut rig = Rig::new();
    let [old, new] =
        [0, 1].map(|port| rig.host_as(0, Initiator { name: "a".into(), port, ..Initiator::default() }));
    let other = rig.host(1, "b");
    assert_eq!([old, new].map(|host| rig.send(host, &[0x16], &[])), [GOOD; 2]);
    rig.engines[0].close(old.nexus);
    assert_eq!(rig.send(other, &[0x16], &[]), CONFLICT);
    rig.engines[0].close(new.nexus);
    assert_eq!(rig.send(other, &[0x16], &[]), GOOD);
}

/// Store whose saves end when the test says so.
#[derive(Default)]
struct Store(Mutex<(Option<ReservationState>, Option<Saved>)>);

impl std::fmt::Debug for Store {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Store")
    }
}

impl ReservationStore for Store {
    fn load(&self, _: [u8; 16]) -> Result<Option<ReservationState>, StoreError> {
        Ok(self.0.lock().unwrap().0.clone())
    }

    fn save(&self, _: [u8; 16], state: Option<&ReservationState>, saved: Saved) {
        *self.0.lock().unwrap() = (state.cloned(), Some(saved));
    }
}

#[test]
fn a_registration_with_aptpl_ends_when_it_is_saved_and_outlives_the_process() {
    let store = Arc::<Store>::default();
    let start =
        || Rig::with(Device::new(|info| info), Reservations::open(UUID, Some(store.clone()), false).unwrap());
    let mut rig = start();
    let host = rig.host(0, "a");
    let (cdb, mut list) = command(REGISTER, 0, 0, 1);
    list[20] = 1;
    for (result, expected) in [(Err(StoreError::TimedOut), [4, 0x44, 0]), (Ok(()), GOOD)] {
        assert!(rig.begin(host, 0, Lun(0), &cdb, 0, &list).is_none() && rig.settle()[0].is_empty());
        let saved = store.0.lock().unwrap().1.take().unwrap();
        saved(result);
        assert_eq!(codes(&only_response(&mut rig.settle()[0])), expected);
    }
    let mut rig = start();
    let (host, other) = (rig.host(0, "a"), rig.host(0, "b"));
    assert_eq!(report(&mut rig, other, 2)[2..4], [0x05, 0xb1]);
    assert_eq!(
        [out(&mut rig, host, RELEASE, 1, 1, 0), out(&mut rig, other, RELEASE, 1, 1, 0)],
        [GOOD, CONFLICT]
    );
}

/// Forwarder that leaves its commands to the test.
#[derive(Default)]
struct Held(Mutex<Vec<Forwarded>>);

impl Forwarder for Held {
    fn forward(&self, command: Forwarded) {
        self.0.lock().unwrap().push(command);
    }
}

impl Held {
    fn take(&self) -> Forwarded {
        self.0.lock().unwrap().pop().unwrap()
    }
}

fn standby() -> (Rig, Host, Arc<Held>) {
    let (mut rig, held) = (Rig::new(), Arc::<Held>::default());
    rig.unit.set_access(AccessState::Standby);
    rig.unit.set_forwarder(Some(held.clone()));
    let host = rig.host(0, "a");
    (rig, host, held)
}

#[test]
fn a_standby_gives_the_answer_of_the_node_that_serves() {
    let ((mut rig, host, held), serving) = (standby(), Rig::new());
    let mut run = |cdb: &[u8], room, list: &[u8]| {
        assert!(rig.begin(host, 0, Lun(0), cdb, room, list).is_none());
        let command = held.take();
        let initiator = Initiator { name: command.initiator.clone(), ..Initiator::default() };
        let answer = serving.unit.run_forwarded(&initiator, &command.cdb, &command.list).answer();
        command.finish(answer.unwrap());
        only_response(&mut rig.settle()[0])
    };
    for (action, kind, key, expected) in [
        (REGISTER, 0, 0, GOOD),
        (RESERVE, 1, 8, CONFLICT),
        (RESERVE, 1, 7, GOOD),
        (RELEASE, 3, 7, [5, 0x26, 4]),
    ] {
        let (cdb, list) = command(action, kind, key, 7);
        assert_eq!(codes(&run(&cdb, 0, &list)), expected);
    }
    for (room, residual) in [(256, Residual::Under(240)), (10, Residual::Over(6))] {
        let keys = run(&[0x5e, 0, 0, 0, 0, 0, 0, 1, 0], room, &[]);
        assert_eq!(
            (keys.data.to_vec()[7], keys.data.len(), keys.residual),
            (8, room.min(16) as usize, residual)
        );
    }
    assert_eq!(rig.send(host, &[0x16], &[]), [2, 4, 0x0b], "RESERVE(6) belongs to its path");
}

#[test]
fn a_forwarded_command_without_an_answer_is_repeated_unless_that_would_mislead() {
    const BUSY: [u8; 3] = [0xff, Status::Busy as u8, 0];
    let (mut rig, host, held) = standby();
    for (action, is_in_doubt, expected) in [
        (REGISTER, true, BUSY),
        (CLEAR, false, BUSY),
        (CLEAR, true, [0xb, 0, 0]),
        (PREEMPT_AND_ABORT, true, [0xb, 0, 0]),
    ] {
        let (cdb, list) = command(action, 1, 1, 2);
        assert!(rig.begin(host, 0, Lun(0), &cdb, 0, &list).is_none());
        held.take().is_in_doubt = is_in_doubt;
        assert_eq!(codes(&only_response(&mut rig.settle()[0])), expected);
    }
}

#[test]
fn an_abort_waits_for_a_forwarded_command() {
    let (mut rig, host, held) = standby();
    let (cdb, list) = command(REGISTER, 0, 0, 1);
    assert!(rig.begin(host, 5, Lun(0), &cdb, 0, &list).is_none());
    rig.engines[0].manage(host.nexus, 6, Function::AbortTask { lun: Lun(0), tag: 5 });
    assert!(rig.settle()[0].is_empty());
    assert!(held.take().is_aborted());
    assert!(matches!(
        rig.settle()[0][..],
        [EventKind::Aborted { tag: 5 }, EventKind::Managed { tag: 6, .. }]
    ));
}
