//! Answers and refusals of single commands.

use std::sync::atomic::Ordering;
use std::time::Duration;

use basalt_bdev::{BlockCount, BlockDevice, Capabilities, IoError};
use basalt_device_mem::{Fault, OperationKind};
use basalt_scsi::{AccessState, Initiator, Lun, Reservations, Residual};

use crate::rig::{
    BLOCKS, Device, GOOD, INVALID_FIELD, READY, Rig, UUID, cdb16, codes, read, unit, unmap, write,
};

const OUT_OF_RANGE: [u8; 3] = [5, 0x21, 0];
const CAPACITY: [u8; 14] = [0x9e, 0x10, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 32];
const LUNS: [u8; 10] = [0xa0, 0, 0, 0, 0, 0, 0, 0, 1, 0];

fn page(code: u8) -> [u8; 5] {
    [0x12, 1, code, 0, 255]
}

#[test]
fn inquiry_names_the_volume_and_its_limits() {
    let mut rig = Rig::new();
    let host = rig.host(0, "a");
    let standard = rig.ask(host, &[0x12, 0, 0, 0, 36]);
    assert_eq!(standard, b"\x00\x00\x06\x12\x5b\x10\x10\x02Basalt  Basalt volume   0001");
    for code in rig.ask(host, &page(0)).split_off(4) {
        let page = rig.ask(host, &page(code));
        assert_eq!((page[1], usize::from(page[3]) + 4), (code, page.len()));
    }
    assert_eq!(rig.ask(host, &page(0x80))[4..], *b"BSLT0001");
    assert_eq!(rig.ask(host, &page(0x83))[4..24], [&[1, 2, 0, 16], &UUID[..]].concat());
    assert_eq!(rig.ask(host, &page(0xb0))[4..12], [1, 4, 0, 1, 0, 0, 8, 0]);
    assert_eq!(rig.ask(host, &page(0xb2))[5..7], [0xe4, 2]);
    assert_eq!(rig.send(host, &page(0x89), &[]), INVALID_FIELD);
    assert_eq!(rig.ask(host, &CAPACITY)[..15], [0, 0, 0, 0, 0, 0, 15, 255, 0, 0, 2, 0, 0, 0, 0xc0]);
}

#[test]
fn lba_status_calls_the_rest_of_the_disk_mapped() {
    let mut rig = Rig::new();
    let host = rig.host(0, "a");
    let status = rig.ask(host, &cdb16(0x9e, 0x12, BLOCKS - 3, 24));
    assert_eq!(
        status,
        [[0, 0, 0, 20, 0, 0, 0, 0], (BLOCKS - 3).to_be_bytes(), [0, 0, 0, 3, 0, 0, 0, 0]].concat()
    );
    assert_eq!(rig.ask(host, &cdb16(0x9e, 0x12, 0, 8)), status[..8]);
    assert_eq!(rig.send(host, &cdb16(0x9e, 0x12, BLOCKS, 24), &[]), OUT_OF_RANGE);
}

#[test]
fn a_plain_device_offers_no_more_than_it_can_do() {
    let device = Device::new(|info| info.with_capabilities(Capabilities::NONE));
    let mut rig = Rig::with(device, Reservations::open(UUID, None, false).unwrap());
    let host = rig.host(0, "a");
    let (cdb, list) = unmap(&[(0, 1)]);
    assert_eq!(rig.send(host, &cdb, &list), [5, 0x20, 0]);
    assert_eq!(rig.send(host, &cdb16(0x89, 0, 0, 1), &[0; 1024]), [5, 0x20, 0]);
    assert_eq!(rig.send(host, &cdb16(0x93, 8, 0, 1), &[0; 512]), INVALID_FIELD);
    for (opcode, support) in [(0x42, 1), (0x89, 1), (0x93, 3)] {
        assert_eq!(rig.ask(host, &[0xa3, 0x0c, 1, opcode, 0, 0, 0, 0, 1, 0])[1], support);
    }
    assert_eq!((rig.ask(host, &page(0xb0))[5], rig.ask(host, &CAPACITY)[14]), (0, 0));
}

#[test]
fn bad_fields_change_nothing() {
    let mut rig = Rig::new();
    let host = rig.host(0, "a");
    assert_eq!(rig.send(host, &write(0, 1), &[7; 512]), GOOD);
    let (beyond, many) = (unmap(&[(0, 1), (BLOCKS, 1)]), unmap(&[(0, 1); 257]));
    for (cdb, data, expected) in [
        (write(BLOCKS, 1), &[1; 512][..], OUT_OF_RANGE),
        (write(u64::MAX, 2), &[1; 1024], OUT_OF_RANGE),
        (read(BLOCKS + 1, 0), &[], OUT_OF_RANGE),
        (write(1, 4096), &[1; 2 << 20], OUT_OF_RANGE),
        (write(0, 4096), &[1; (1 << 20) + 200], [5, 0x0e, 3]),
        (cdb16(0x8a, 0x20, 0, 1), &[1; 512], INVALID_FIELD),
        (cdb16(0x93, 0, 0, 0), &[1; 512], INVALID_FIELD),
        (cdb16(0x93, 0, 0, 1), &[1; 256], [5, 0x0e, 3]),
        (write(0, 1), &[1; 200], [5, 0x0e, 3]),
        (cdb16(0x89, 0, 0, 1), &[7; 2048], INVALID_FIELD),
        (cdb16(0x89, 0, 0, 5), &[7; 5120], INVALID_FIELD),
        (beyond.0, &beyond.1, OUT_OF_RANGE),
        (many.0, &many.1, [5, 0x26, 0]),
        (vec![0x0a, 0, 0, 0, 1, 4], &[1; 512], INVALID_FIELD),
        (vec![0x9e, 0x13], &[], INVALID_FIELD),
        (vec![0x04], &[], [5, 0x20, 0]),
    ] {
        assert_eq!(rig.send(host, &cdb, data), expected, "{cdb:02x?}");
    }
    assert_eq!(rig.ask(host, &read(0, 1)), [7; 512]);
}

#[test]
fn residuals_tell_of_lengths_that_differ() {
    let mut rig = Rig::new();
    let host = rig.host(0, "a");
    assert_eq!(rig.run(host, &write(0, 1), 0, &[1; 1024]).residual, Residual::Under(512));
    assert_eq!(rig.run(host, &write(2, 2), 0, &[2; 512]).residual, Residual::Over(512));
    assert_eq!(rig.ask(host, &read(0, 4)), [[1; 512], [0; 512], [2; 512], [0; 512]].concat());
    for (room, residual) in [(0, Residual::Over(512)), (200, Residual::Over(312)), (600, Residual::Under(88))]
    {
        let response = rig.run(host, &read(0, 1), room, &[]);
        assert_eq!((response.data.to_vec(), response.residual), (vec![1; room.min(512) as usize], residual));
    }
    assert_eq!(rig.run(host, &[0x12, 0, 0, 0, 8], 100, &[]).residual, Residual::Under(92));
    assert_eq!(rig.run(host, &read(BLOCKS, 1), 512, &[]).residual, Residual::Under(512));
}

#[test]
fn a_miscompare_names_its_offset_and_writes_nothing() {
    let mut rig = Rig::new();
    let host = rig.host(0, "a");
    for (cdb, len, offset) in [(cdb16(0x89, 0, 0, 2), 2048, 700_u32), (cdb16(0x8f, 2, 0, 20), 10240, 9000)] {
        let mut data = vec![0; len];
        data[offset as usize..].fill(1);
        let sense = rig.run(host, &cdb, 0, &data).sense.unwrap().to_bytes();
        assert_eq!(
            (sense[0], sense[2], &sense[3..7], sense[12]),
            (0xf0, 0x0e, &offset.to_be_bytes()[..], 0x1d)
        );
    }
    assert_eq!(rig.ask(host, &read(0, 2)), [0; 1024]);
}

#[test]
fn writes_are_durable_where_the_command_or_the_owner_says_so() {
    let mut rig = Rig::new();
    let plain = rig.host(0, "a");
    let through = rig.host_as(0, Initiator { name: "b".into(), write_through: true, ..Initiator::default() });
    for (host, cdb, data, forced) in [
        (plain, write(0, 1), &[1; 512][..], false),
        (plain, cdb16(0x8a, 8, 0, 1), &[1; 512], true),
        (plain, vec![0x0a, 0, 0, 0, 1], &[1; 512], false),
        (plain, vec![0x35], &[], true),
        (through, write(0, 9), &[1; 9 * 512], true),
        (through, cdb16(0x93, 0, 0, 9), &[1; 512], true),
        (through, cdb16(0x89, 0, 0, 1), &[1; 1024], true),
        (through, cdb16(0x93, 0, 0, 9), &[0; 512], true),
    ] {
        assert_eq!(rig.send(host, &cdb, data), GOOD);
        assert_eq!(rig.device.forced.load(Ordering::Relaxed), forced, "{cdb:02x?}");
    }
}

#[test]
fn mode_pages_are_read_and_cannot_be_changed() {
    let mut rig = Rig::new();
    let host = rig.host(0, "a");
    let mut all = rig.ask(host, &[0x1a, 0, 0x3f, 0, 255]);
    assert_eq!(all[..12], [67, 0, 0x10, 8, 0, 0, 16, 0, 0, 0, 2, 0]);
    assert_eq!(
        rig.ask(host, &[0x5a, 8, 0x08, 0, 0, 0, 0, 0, 255])[..11],
        [0, 26, 0, 0x10, 0, 0, 0, 0, 8, 0x12, 4]
    );
    assert_eq!(rig.ask(host, &[0x1a, 8, 0x48, 0, 255])[6], 0);
    assert_eq!(rig.send(host, &[0x15, 0x10, 0, 0, 68], &all), GOOD);
    assert_eq!(rig.send(host, &[0x15, 0x10, 0, 0, 67], &all), [5, 0x1a, 0]);
    all[26] = 0;
    assert_eq!(rig.send(host, &[0x15, 0x10, 0, 0, 68], &all), [5, 0x26, 0], "the cache is turned off");
}

#[test]
fn write_protection_is_the_devices_or_the_initiators() {
    let mut rig = Rig::new();
    let host = rig.host(0, "a");
    let reader = rig.host_as(0, Initiator { name: "b".into(), read_only: true, ..Initiator::default() });
    assert_eq!(rig.send(reader, &[0x16], &[]), [7, 0x27, 0]);
    rig.device.info().set_read_only(true);
    for host in [host, reader] {
        assert_eq!(rig.send(host, &READY, &[]), [6, 0x2a, 1]);
        assert_eq!(rig.ask(host, &[0x1a, 0, 0x3f, 0, 4])[2], 0x90);
        assert_eq!(rig.send(host, &write(0, 1), &[1; 512]), [7, 0x27, 0]);
        assert_eq!((rig.send(host, &read(0, 1), &[]), rig.send(host, &[0x35], &[])), (GOOD, GOOD));
    }
}

#[test]
fn growth_and_new_units_are_told_once() {
    let mut rig = Rig::new();
    let host = rig.host(0, "a");
    rig.device.info().set_blocks(BlockCount(2 * BLOCKS));
    assert_eq!(rig.send(host, &page(0), &[]), GOOD, "INQUIRY keeps the condition");
    assert_eq!(rig.send(host, &read(BLOCKS, 1), &[]), [6, 0x2a, 9]);
    assert_eq!(rig.ask(host, &[0x25]), [0, 0, 31, 255, 0, 0, 2, 0]);

    assert_eq!(rig.run_at(host, Lun(300), &[0x12, 0, 0, 0, 36], 36, &[]).data.to_vec()[0], 0x7f);
    assert_eq!(codes(&rig.run_at(host, Lun(300), &READY, 0, &[])), [5, 0x25, 0]);
    let second = unit(&Device::new(|info| info), Reservations::open([1; 16], None, false).unwrap());
    rig.target.add_unit(Lun(300), second).unwrap();
    assert_eq!(rig.ask(host, &[0x03, 0, 0, 0, 18])[12..14], [0x3f, 0x0e]);
    assert_eq!(rig.send(host, &READY, &[]), GOOD);
    assert_eq!(rig.ask(host, &LUNS)[16..18], [0x41, 44]);
    rig.target.remove_unit(Lun(0)).unwrap();
    assert_eq!(rig.ask(host, &LUNS)[..10], [0, 0, 0, 8, 0, 0, 0, 0, 0x41, 44]);
}

#[test]
fn a_standby_describes_itself_and_leaves_its_device_alone() {
    let mut rig = Rig::new();
    let host = rig.host(0, "a");
    rig.unit.set_access(AccessState::Standby);
    rig.unit.set_other_groups(vec![(1, AccessState::Optimized)]);
    assert_eq!(rig.send(host, &READY, &[]), [6, 0x2a, 6]);
    for cdb in [&READY[..], &read(0, 1), &[0x35], &[0x5e]] {
        assert_eq!(rig.send(host, cdb, &[]), [2, 4, 0x0b]);
    }
    for cdb in [&CAPACITY[..], &LUNS, &[0x1a, 0, 0x3f, 0, 4]] {
        assert_eq!(rig.send(host, cdb, &[]), GOOD);
    }
    let groups = rig.ask(host, &[0xa3, 0x0a, 0, 0, 0, 0, 0, 0, 1, 0]);
    assert_eq!((groups[3], &groups[4..8], &groups[16..20]), (24, &[0, 0x8f, 0, 1][..], &[2, 0x8f, 0, 2][..]));
}

#[test]
fn errors_of_the_device_become_sense_data() {
    for (replicated, error, first, later) in [
        (false, IoError::CapacityExceeded, [7, 0x27, 7], [7, 0x27, 7]),
        (false, IoError::Medium, [3, 0x0c, 0], [3, 0x0c, 0]),
        (false, IoError::Fenced, [2, 4, 0x0a], [2, 4, 0x0a]),
        (false, IoError::DeviceGone, [2, 4, 1], [3, 0x0c, 0]),
        (true, IoError::DeviceGone, [2, 4, 0x0b], [2, 4, 0x0b]),
        (true, IoError::Fenced, [2, 4, 0x0b], [2, 4, 0x0b]),
    ] {
        let mut rig =
            Rig::with(Device::new(|info| info), Reservations::open(UUID, None, replicated).unwrap());
        let host = rig.host(0, "a");
        rig.device.faults().inject(Fault::always(OperationKind::Write, error));
        assert_eq!(rig.send(host, &write(0, 1), &[1; 512]), first, "{error}");
        rig.pass(Duration::from_secs(31));
        assert_eq!(rig.send(host, &write(0, 1), &[1; 512]), later, "{error}");
    }
}

#[test]
fn a_step_that_found_no_memory_is_repeated() {
    let mut rig = Rig::new();
    let host = rig.host(0, "a");
    for (blocks, skip) in [(1, 0), (20, 1)] {
        rig.device.faults().clear();
        rig.device.faults().inject(Fault {
            skip,
            count: 1,
            ..Fault::always(OperationKind::Write, IoError::NoMemory)
        });
        let data: Vec<u8> = (0..251).cycle().take(blocks as usize * 512).collect();
        assert_eq!(rig.send(host, &write(0, blocks), &data), GOOD);
        assert!(rig.ask(host, &read(0, blocks)) == data);
    }
}
