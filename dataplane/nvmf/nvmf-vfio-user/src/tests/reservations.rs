//! A guest whose disk other hosts reserve.

use std::sync::Weak;

use basalt_nvmf_target::GuestDevice;
use basalt_reservation::{
    Acquire, AcquireAction, Command, Drain, HostId, Notice, Observer, Outcome, PersistenceChange, Release,
    ReleaseAction, ReservationKey, ReservationType, Reservations, SetKey, Ticket,
};

use super::*;

/// The identifier that the controller uses inside. A host that has it must not share its rights.
const HOLDER: HostId = HostId([1; 16]);
const KEY: ReservationKey = ReservationKey(1);

/// The frontend of the host that reserves.
struct Frontend;

impl Observer for Frontend {
    fn is_standby(&self) -> bool {
        false
    }

    fn set_restricted(&self, _: bool) {}

    fn notify(&self, _: HostId, _: Notice) {}

    fn abort(&self, _: &[HostId], _: &Arc<Drain>) {}

    fn wake(&self) {}
}

fn submit(reservations: &Arc<Reservations>, command: Command) {
    let frontend = Arc::new(Frontend);
    let origin: Weak<Frontend> = Arc::downgrade(&frontend);
    assert!(matches!(reservations.submit(origin, HOLDER, command), Outcome::Now(Ok(()))));
}

fn guest(reservations: &Arc<Reservations>) -> (Rig, Arc<Mutex<Script>>) {
    let ram = RamDevice::new("ram", uuid::Uuid::nil(), BlockSize::B512, 1 << 20).unwrap();
    let script = Arc::default();
    let device = GuestDevice::new(Arc::new(Disk(ram, Arc::clone(&script))), Arc::clone(reservations));
    (Rig::new(Arc::new(device), WriteData::InPlace), script)
}

/// Tries every command that reads, then every one that writes. Only allowed ones may reach the disk.
fn check(rig: &mut Rig, script: &Mutex<Script>, [reads, writes]: [bool; 2]) {
    let deallocate =
        Sqe { cdw10: 0.into(), cdw11: 4.into(), cdw12: 0.into(), ..block(Io::DatasetManagement) };
    let commands = [Io::Read, Io::Compare].map(|opcode| (block(opcode), reads));
    let changes = [block(Io::Write), block(Io::WriteZeroes), deallocate].map(|sqe| (sqe, writes));
    for (sqe, is_allowed) in commands.into_iter().chain(changes).chain([(block(Io::Flush), true)]) {
        let is_range = sqe.opcode == Io::DatasetManagement.code();
        rig.write(DATA, [0, u32::from(is_range), 0, 0].as_bytes());
        let succeeds = rig.run(1, sqe) == OK;
        let has_run = !std::mem::take(&mut script.lock().unwrap().executed).is_empty();
        assert_eq!([succeeds, has_run], [is_allowed; 2], "opcode {}", sqe.opcode);
    }
}

#[test]
fn every_type_of_reservation_binds_the_guest_until_it_is_released() {
    let reservations = Reservations::open([0; 16], None, false).unwrap();
    let (mut rig, script) = guest(&reservations);
    let register = SetKey { current: None, new: KEY, persistence: PersistenceChange::Keep };
    submit(&reservations, Command::SetKey(register));
    for (kind, reads) in [
        (ReservationType::WriteExclusive, true),
        (ReservationType::ExclusiveAccess, false),
        (ReservationType::WriteExclusiveRegistrants, true),
        (ReservationType::ExclusiveAccessRegistrants, false),
        (ReservationType::WriteExclusiveAll, true),
        (ReservationType::ExclusiveAccessAll, false),
    ] {
        let (action, current) = (AcquireAction::Acquire, KEY);
        let acquire = Acquire { action, ignore_key: false, kind, current, preempted: KEY };
        submit(&reservations, Command::Acquire(acquire));
        check(&mut rig, &script, [reads, false]);
        let release =
            Release { action: ReleaseAction::Release, ignore_key: false, kind: kind.code(), current };
        submit(&reservations, Command::Release(release));
        check(&mut rig, &script, [true, true]);
    }
}

#[test]
fn a_guest_that_starts_under_scsis_reserve_is_kept_out() {
    let reservations = Reservations::open([0; 16], None, false).unwrap();
    reservations.set_exclusive(HOLDER, true).unwrap();
    let (mut rig, script) = guest(&reservations);
    check(&mut rig, &script, [false, false]);
}

#[test]
fn preempt_and_abort_waits_for_a_write_from_before_the_reservation() {
    let reservations = Reservations::open([0; 16], None, false).unwrap();
    let (mut rig, script) = guest(&reservations);
    script.lock().unwrap().is_stalled = true;
    rig.submit(1, block(Io::Write));
    assert_eq!(rig.completion(1), None);
    let register = SetKey { current: None, new: KEY, persistence: PersistenceChange::Keep };
    submit(&reservations, Command::SetKey(register));
    let kind = ReservationType::WriteExclusive;
    let acquire =
        |action| Command::Acquire(Acquire { action, ignore_key: false, kind, current: KEY, preempted: KEY });
    submit(&reservations, acquire(AcquireAction::Acquire));
    let frontend: Arc<dyn Observer> = Arc::new(Frontend);
    let outcome =
        reservations.submit(Arc::downgrade(&frontend), HOLDER, acquire(AcquireAction::PreemptAndAbort));
    let Outcome::Later(ticket) = outcome else { panic!("it has not waited") };
    rig.submit(1, block(Io::Read));
    assert_eq!((rig.completion(1), Ticket::outcome(&ticket)), (None, None));
    script.lock().unwrap().is_stalled = false;
    rig.send(&[], &[]);
    rig.settle();
    assert_eq!((script.lock().unwrap().executed.len(), Ticket::outcome(&ticket)), (2, Some(Ok(()))));
    // An idle guest is not waited for.
    submit(&reservations, acquire(AcquireAction::PreemptAndAbort));
}
