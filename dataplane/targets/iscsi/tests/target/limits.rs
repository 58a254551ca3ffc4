//! Commands that wait for the I/O limits.

use std::time::Duration;

use basalt_bdev::Rates;
use basalt_iscsi::initiator::{Settings, transfer_cdb};
use basalt_scsi::AccessState;
use rstest::rstest;

use crate::rig::{Client, Rig, Setup, pattern, settings};

const SECOND: Duration = Duration::from_secs(1);

fn limit_writes(rig: &Rig, bytes_per_second: u64) {
    let limiter = rig.disk.device().limiter().expect("the disk has one");
    limiter.set(rig.handle.now(), Rates { bandwidth: [0, 0, bytes_per_second], ..Rates::default() });
}

/// A session whose write to block 0 waits for minutes, and the write's tag.
fn throttled(rig: &Rig) -> (Client<'_>, u32) {
    let mut client = rig.log_in(settings(""));
    limit_writes(rig, 1);
    client.write(1, &[1; 512]);
    let tag = client.begin_write(0, &[1; 512]);
    assert_eq!(client.read(0, 1), [0; 512], "a read passes the write");
    (client, tag)
}

fn assert_never_written(rig: &Rig) {
    limit_writes(rig, 0);
    rig.pass(SECOND);
    assert_eq!(rig.log_in(Settings { isid: 9, ..settings("") }).read(0, 1), [0; 512]);
}

#[test]
fn a_deep_queue_of_writes_waits_outside_of_the_pool_and_none_fails() {
    let rig = Rig::new(&Setup::default());
    let ((mut client, _), data) = (throttled(&rig), pattern(1, 64 << 10));
    for _ in 0..40 {
        client.begin_write(8, &data);
    }
    assert_eq!(client.reply_within(2 * SECOND), None);
    let pool = rig.handle.buffers().stats();
    assert!(pool.held_bytes - pool.idle_bytes <= 256 << 10, "only the receive memory is in use: {pool:?}");
    let began = rig.handle.now();
    limit_writes(&rig, 1 << 20);
    assert!((0..41).all(|_| client.done().1 == 0));
    assert!((2400..2600).contains(&rig.handle.now().since(began).as_millis()));
    assert!(client.read(8, 128) == data);
}

#[rstest]
#[case::abort(1, false)]
#[case::reset(5, false)]
#[case::reset_by_another(5, true)]
fn task_management_ends_a_waiting_write(#[case] function: u8, #[case] is_by_other: bool) {
    let rig = Rig::new(&Setup::default());
    let ((mut client, tag), mut other) = (throttled(&rig), rig.log_in(Settings { isid: 1, ..settings("") }));
    let aborter = if is_by_other { &mut other } else { &mut client };
    aborter.initiator.manage(function, tag);
    assert_eq!(aborter.pdu().0.codes()[0], 0);
    if is_by_other {
        assert_eq!(client.done(), (tag, 0x40, vec![]), "TASK ABORTED");
    }
    assert_never_written(&rig);
}

#[test]
fn a_standby_refuses_a_waiting_write_at_once() {
    let rig = Rig::new(&Setup::default());
    let (mut client, _) = throttled(&rig);
    rig.disk.set_access(AccessState::Standby);
    assert_eq!(client.done().1, 0x02, "CHECK CONDITION");
    rig.disk.set_access(AccessState::Optimized);
    assert_never_written(&rig);
}

#[test]
fn the_write_of_a_silent_session_overwrites_no_newer_one() {
    let rig = Rig::new(&Setup::default());
    let (mut old, mut new) = (rig.log_in(settings("")), rig.log_in(Settings { isid: 1, ..settings("") }));
    limit_writes(&rig, 5120);
    for lba in (0..6).rev() {
        old.begin_write(lba, &[1; 512]);
    }
    assert_eq!(old.done().1, 0);
    new.write(0, &[2; 512]);
    rig.pass(2 * SECOND);
    assert!((0..5).all(|_| old.done().1 == 0));
    assert_eq!(new.read(0, 1), [2; 512]);
}

#[test]
fn an_ordered_command_does_not_pass_a_waiting_write() {
    let rig = Rig::new(&Setup::default());
    let (mut client, write) = throttled(&rig);
    let read = client.initiator.command(transfer_cdb(false, 0, 1), 2, 512, &[]);
    assert_eq!(client.reply_within(SECOND), None);
    limit_writes(&rig, 0);
    assert_eq!([client.done(), client.done()], [(write, 0, vec![]), (read, 0, vec![1; 512])]);
}

#[rstest]
fn write_same_costs_bandwidth_unless_it_writes_zeroes(#[values(0, 1)] byte: u8) {
    let rig = Rig::new(&Setup::default());
    let (mut client, mut cdb) = (rig.log_in(settings("")), [0; 16]);
    limit_writes(&rig, 1024);
    (cdb[0], cdb[13]) = (0x93, 8);
    client.initiator.command(cdb, 1, 0, &[byte; 512]);
    assert_eq!(client.done().1, 0);
    client.begin_write(0, &[2; 512]);
    assert_eq!(client.reply_within(SECOND).is_some(), byte == 0);
}
