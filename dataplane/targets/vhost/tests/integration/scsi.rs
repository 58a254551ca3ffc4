//! virtio-scsi under a simulated guest.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use basalt_bdev::{BlockCount, BlockDevice, BlockSize, LimitedDevice, Limiter, Rates};
use basalt_device_mem::{DelayDevice, Delays, RamDevice};
use basalt_device_uring::{UringDevice, UringOptions};
use basalt_reactor::{DiskOptions, Handle};
use basalt_scsi::{AccessState, Identity, LogicalUnit, Lun, Reservations, Target, UnitConfig};
use basalt_vhost::sim::scsi::{RESPONSE_BYTES, command};
use basalt_vhost::sim::{self, Answer, Guest, Rig, target_of};
use uuid::Uuid;
use virtio_bindings::virtio_blk::{VIRTIO_BLK_T_IN as READ, VIRTIO_BLK_T_OUT as WRITE};

const WRITE_10: [u8; 9] = [0x2a, 0, 0, 0, 0, 0, 0, 0, 1];

fn ram() -> Arc<dyn BlockDevice> {
    Arc::new(RamDevice::new("ram", Uuid::nil(), BlockSize::B512, 4 << 20).unwrap())
}

/// A rig whose guest has taken the first unit attention of LUN 0.
fn rig_of(target: &Arc<Target>) -> Rig {
    let target = Arc::clone(target);
    let mut rig = Rig::scsi(1, Box::new(move |_| Arc::clone(&target)));
    assert_eq!(rig.request(READ, 0, &[], 512).status, 0);
    rig
}

fn answers(rig: &mut Rig) -> Vec<Answer> {
    rig.settle();
    rig.guest.answers()
}

fn ask(rig: &mut Rig, slot: u16, request: Vec<u8>, room: usize) -> Vec<u8> {
    rig.guest.submit_bytes(slot, request, room);
    answers(rig).pop().unwrap().data
}

fn function(subtype: u8, lun: u8, tag: u64) -> Vec<u8> {
    [[0, 0, 0, 0, subtype, 0, 0, 0], [1, 0, 0x40, lun, 0, 0, 0, 0], tag.to_le_bytes()].concat()
}

/// Kind, LUN and reason of the next event, if there is one.
fn event(rig: &mut Rig) -> Option<(u32, u8, u32)> {
    rig.guest.submit_bytes(Guest::EVENT_SLOT, Vec::new(), 16);
    let bytes = answers(rig).pop()?.data;
    let word = |at: usize| u32::from_le_bytes(bytes[at..at + 4].try_into().unwrap());
    Some((word(0), bytes[7], word(12)))
}

#[test]
fn the_guest_keeps_its_data_through_kills_and_power_failures() {
    let open = |handle: &Handle| -> Arc<dyn BlockDevice> {
        let disk = DiskOptions { create_with_length: Some(sim::DISK_BYTES), ..DiskOptions::default() };
        let options = UringOptions { name: "disk".to_owned(), uuid: Uuid::nil(), block_size: None, disk };
        Arc::new(UringDevice::open(handle, Path::new(sim::DISK_PATH), &options).unwrap())
    };
    let mut faults = 0;
    sim::run_scsi(1, Box::new(open), &mut |_, event| {
        faults += u32::from(matches!(event, sim::Event::Fault(_)))
    });
    assert!(faults > 10);
}

#[test]
fn long_transfers_work_and_malformed_requests_fail_alone() {
    let mut rig = rig_of(&target_of([ram()]));
    let data: Vec<u8> = (0..251).cycle().take((2 << 20) + 512).collect();
    assert_eq!(rig.request(WRITE, 1, &data, 0).status, 0);
    let mut other_target = command(0, 0, &[0], &[]);
    other_target[1] = 1;
    for (request, room, code) in [
        (other_target, RESPONSE_BYTES, 3),
        (vec![1; 50], RESPONSE_BYTES, 9),
        (command(0, 0, &[0], &[]), 12, 9),
        (command(0, 0, &WRITE_10, &[0; 512]), RESPONSE_BYTES + 512, 9),
        (command(0, 0, &[0x08, 0, 0, 0, 2], &[]), RESPONSE_BYTES + 512, 1),
    ] {
        assert_eq!(ask(&mut rig, 0, request, room)[11], code);
    }
    let absent = ask(&mut rig, 0, command(9, 0, &[0x08, 0, 0, 0, 1], &[]), RESPONSE_BYTES + 512);
    assert_eq!((&absent[..12], absent[24]), (&[18, 0, 0, 0, 0, 2, 0, 0, 0, 0, 2, 0][..], 0x25));
    assert!(rig.request(READ, 1, &[], data.len()).data == data);
}

#[test]
fn a_function_ends_after_the_commands_that_it_aborts() {
    let delays = Delays { write: Duration::from_secs(1), ..Delays::default() };
    let mut rig = rig_of(&target_of([Arc::new(DelayDevice::new(ram(), delays)) as _]));
    for (subtype, code) in [(0, 2), (5, 4)] {
        // Both are in their rings before the daemon looks.
        rig.guest.submit_bytes(0, command(0, 77, &WRITE_10, &[1; 512]), RESPONSE_BYTES);
        rig.guest.submit_bytes(Guest::CONTROL_SLOT, function(subtype, 0, 77), 1);
        let mut seen = Vec::new();
        while rig.step() {
            seen.extend(Some(rig.guest.answers()).filter(|answers| !answers.is_empty()));
        }
        assert_eq!((seen.len(), seen[0][0].data[11], &seen[1][0].data[..]), (2, code, &[0][..]));
    }
    for (request, code) in
        [(function(0, 0, 5), 0), (function(5, 3, 0), 12), (function(2, 0, 0), 11), (vec![0; 5], 9)]
    {
        assert_eq!(ask(&mut rig, Guest::CONTROL_SLOT, request, 1), [code]);
    }
    assert_eq!(ask(&mut rig, Guest::CONTROL_SLOT, vec![1, 0, 0, 0], 5), [0; 5]);
}

#[test]
fn a_long_write_is_aborted_in_a_later_part_and_repeated_whole_after_a_kill() {
    let second = Duration::from_secs(1);
    let slow = DelayDevice::new(ram(), Delays { write: second, ..Delays::default() });
    let target = target_of([Arc::new(slow) as _]);
    let mut rig = rig_of(&target);
    let reach_second_part = |rig: &mut Rig| {
        let end = rig.now() + second;
        while rig.now() < end {
            assert!(rig.step());
        }
        rig.step();
    };
    let cdb = [0x2a, 0, 0, 0, 0, 0, 0, 0x10, 1];
    rig.guest.submit_bytes(0, command(0, 77, &cdb, &vec![1; (2 << 20) + 512]), RESPONSE_BYTES);
    reach_second_part(&mut rig);
    rig.guest.submit_bytes(Guest::CONTROL_SLOT, function(0, 0, 77), 1);
    let aborted = answers(&mut rig).into_iter().find(|answer| answer.slot == 0);
    assert_eq!(aborted.unwrap().data[11], 2);
    assert_eq!([0, 4096].map(|block| rig.request(READ, block, &[], 512).data[0]), [1, 0]);

    let data: Vec<u8> = (0..251).cycle().take(3 << 20).collect();
    rig.guest.submit(0, WRITE, 0, &data, 0);
    reach_second_part(&mut rig);
    rig.kill();
    rig.connect();
    rig.start();
    assert!(answers(&mut rig).is_empty(), "the guest repeats it after the unit attention");
    assert_eq!(answers(&mut rig)[0].status, 0);
    assert!(rig.request(READ, 0, &[], data.len()).data == data);
}

#[test]
fn events_wait_for_buffers_and_are_repeated_after_a_restart() {
    let (target, spare) = (target_of([ram(), ram()]), target_of([ram()]));
    let mut rig = rig_of(&target);
    let removed = target.remove_unit(Lun(1)).unwrap();
    target.add_unit(Lun(7), spare.unit(Lun(0)).unwrap()).unwrap();
    target.unit(Lun(0)).unwrap().device().info().set_blocks(BlockCount(16));
    rig.settle();
    assert!(!removed.is_in_use());
    assert_eq!([(); 3].map(|()| event(&mut rig).unwrap()), [(1, 1, 2), (1, 7, 1), (3, 0, 0x092a)]);
    rig.kill();
    rig.connect();
    rig.start();
    assert_eq!([(); 3].map(|()| event(&mut rig).unwrap()), [(1 << 31, 0, 0), (3, 0, 0x092a), (3, 7, 0x092a)]);
    assert_eq!(event(&mut rig), None);
    // A buffer that waits for an event does not hold up a stop.
    rig.stop();
}

#[test]
fn a_nexus_that_its_owner_ends_is_a_reset_to_the_guest() {
    let delays = Delays { write: Duration::from_secs(1), ..Delays::default() };
    let target = target_of([Arc::new(DelayDevice::new(ram(), delays)) as _]);
    let mut rig = rig_of(&target);
    rig.guest.submit_bytes(0, command(0, 0, &WRITE_10, &[1; 512]), RESPONSE_BYTES);
    rig.step();
    target.end_nexuses(|_| true);
    assert_eq!(answers(&mut rig)[0].data[11], 4);
    assert_eq!(rig.request(WRITE, 0, &[2; 512], 0).status, 0);
}

/// A rig whose disk takes 100 requests per second.
fn limited_rig() -> Rig {
    let limiter = Arc::<Limiter>::default();
    let rig = rig_of(&target_of([Arc::new(LimitedDevice::new(ram(), Arc::clone(&limiter))) as _]));
    limiter.set(rig.now(), Rates { iops: [100, 0, 0], ..Rates::default() });
    rig
}

#[test]
fn commands_keep_to_the_limits() {
    let mut rig = limited_rig();
    let began = rig.now();
    for _ in 0..100 {
        assert_eq!(rig.request(WRITE, 0, &[1; 16 << 10], 0).status, 0);
    }
    assert!((850..1050).contains(&rig.now().since(began).as_millis()));
}

#[test]
fn a_plugged_disk_has_its_own_limits_and_can_leave_while_commands_wait() {
    let (target, limiter) = (target_of([ram()]), Arc::<Limiter>::default());
    let limited =
        target_of([Arc::new(LimitedDevice::new(ram(), Arc::clone(&limiter))) as _]).unit(Lun(0)).unwrap();
    let mut rig = rig_of(&target);
    target.add_unit(Lun(3), Arc::clone(&limited)).unwrap();
    limiter.set(rig.now(), Rates { iops: [1, 0, 0], ..Rates::default() });
    let (began, mut seen) = (rig.now(), Vec::new());
    for (slot, lun) in (0..).zip([3, 3, 3, 0, 0, 0]) {
        rig.guest.submit_bytes(slot, command(lun, slot.into(), &WRITE_10, &[2; 512]), RESPONSE_BYTES);
    }
    let mut time_until = |count| {
        while seen.len() < count {
            assert!(rig.step());
            seen.extend(rig.guest.answers());
        }
        rig.now().since(began)
    };
    assert!(time_until(3) < Duration::from_millis(10));
    target.remove_unit(Lun(3));
    assert!(time_until(6) > Duration::from_secs(1));
    assert_eq!(Arc::strong_count(&limited), 1);
}

#[test]
fn a_throttled_write_is_aborted_at_once_and_never_lands() {
    for (subtype, code) in [(0, 2), (1, 2), (4, 4), (5, 4)] {
        let mut rig = limited_rig();
        assert_eq!(rig.request(WRITE, 0, &vec![1; 2 << 20], 0).status, 0);
        let began = rig.now();
        rig.guest.submit_bytes(0, command(0, 77, &WRITE_10, &[2; 512]), RESPONSE_BYTES);
        rig.guest.submit_bytes(Guest::CONTROL_SLOT, function(subtype, 0, 77), 1);
        let mut seen = Vec::new();
        while seen.len() < 2 {
            assert!(rig.step());
            seen.extend(rig.guest.answers());
        }
        assert_eq!((seen[0].data[11], &seen[1].data[..]), (code, &[0][..]));
        assert!(rig.now().since(began) < Duration::from_millis(10));
        assert!(answers(&mut rig).is_empty());
        assert_eq!(rig.request(READ, 0, &[], 512).data[0], 1);
        rig.stop();
    }
}

#[test]
fn a_proxy_refuses_reservations_and_fails_at_once_when_it_is_cut_off() {
    let (target, device) = (Target::new(), ram());
    let unit = LogicalUnit::proxy(UnitConfig {
        identity: Identity { uuid: [1; 16], serial: String::new(), model: String::new() },
        device: Arc::clone(&device),
        reservations: Reservations::open([1; 16], None, false).unwrap(),
        port_group: 1,
        access: AccessState::Optimized,
    });
    target.add_unit(Lun(0), unit).unwrap();
    let mut rig = rig_of(&target);
    for opcode in [0x16, 0x17, 0x5e, 0x5f] {
        let response = ask(&mut rig, 0, command(0, 0, &[opcode], &[]), RESPONSE_BYTES);
        assert_eq!((response[14], response[24]), (5, 0x20), "INVALID COMMAND OPERATION CODE");
    }
    device.info().set_removed();
    assert_eq!(ask(&mut rig, 0, command(0, 0, &WRITE_10, &[1; 512]), RESPONSE_BYTES)[14], 3, "MEDIUM ERROR");
}
