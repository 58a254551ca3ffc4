//! After a crash, only the data that a replica with peers can write in place is unverified.

use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use basalt_bdev::{BlockSize, IoError, Lba};
use basalt_clock::SeededRandom;
use basalt_device_mem::{Crashes, Fault, FaultyDevice, OperationKind, RecordingDevice};
use basalt_lvol::id::{Epoch, Generation, PurgeOrder};
use basalt_lvol::{Remedy, inspect, repair};
use basalt_replica_wire::PageCheck::{Bad, Unverified, Verified};
use futures::future::join_all;

use super::{PAGE, Rig, STEP, blank, checked, disk_with, page, sum};
use crate::support::late::LateDevice;
use crate::support::{MIB, flip, named_all, ram, run, snapshot, thin, volume, volume_id};

impl Rig {
    /// Flips a bit of a page. Right after an import, that comes before the recovery of its region.
    async fn flip(&self, number: u8, index: u64) {
        let (disk, offset) = self.pool.locate_data(volume_id(number), index * PAGE).unwrap();
        flip(&self.handle, &*self.disks[disk], offset + 1000).await;
    }
}

#[test]
fn at_each_step_of_a_power_failure_rot_is_found_and_nothing_else() {
    for new in [thin(1, MIB), volume(1, MIB)] {
        run(50, |handle| async move {
            let disk = RecordingDevice::new(disk_with(vec![0; 9 << 20], BlockSize::B512));
            let recording = Arc::clone(disk.recording());
            let rig = Rig::on(&handle, vec![Arc::new(disk)], checked(new)).await;
            let bytes = rig.bytes(1);
            bytes.flush().await.unwrap();
            let began = recording.len();
            for round in [10, 20] {
                // Several versions of a page wait in the cache, and each may be torn.
                bytes.write(0, &[round; 8192]).await.unwrap();
                bytes.write(1024, &[round + 1; 6144]).await.unwrap();
                bytes.write(512, &[round + 2; 512]).await.unwrap();
                // No single sector tears, but the cache may keep any of them.
                for sector in [1, 3, 5, 7] {
                    bytes.write(5 * PAGE + sector * 512, &[round; 512]).await.unwrap();
                }
                bytes.write_zeroes(2 * PAGE, PAGE).await.unwrap();
                bytes.write_durably(2 * PAGE, &[round + 3; 3 * 4096]).await.unwrap();
                rig.write(1, 3, round + 4).await;
                // The log is trimmed, and the region closes.
                handle.sleep(Duration::from_secs(round.into()) + STEP).await;
                rig.write(1, 1, round + 5).await;
            }
            rig.pool.snapshot(volume_id(1), snapshot(2)).await.unwrap();
            rig.write(1, 1, 30).await;
            rig.write(1, 1, 31).await;
            let mut crashes = Crashes::new(&recording, vec![0; 9 << 20], BlockSize::B512, true);
            let mut random = SeededRandom::new(1);
            for (rotten, point) in (0..4).cycle().zip((began..=recording.len()).flat_map(|at| [at; 2])) {
                crashes.advance(point);
                let crashed = Rig::import(&handle, vec![Arc::new(crashes.state(&mut random).device)]).await;
                crashed.flip(1, rotten).await;
                for (index, check) in (0..).zip(crashed.verifier(1).verify(0..8 * PAGE).await.unwrap()) {
                    let is_right = matches!((index == rotten, check), (true, Bad(_)) | (false, Verified(_)));
                    assert!(is_right, "page {index} is {check:?} at point {point}, with rot in {rotten}");
                }
            }
        });
    }
}

#[test]
fn rot_in_a_new_write_expects_the_newest_checksum() {
    run(51, |handle| async move {
        for block in [BlockSize::B512, BlockSize::B4096] {
            let rig = Rig::on(&handle, vec![blank(block)], checked(thin(1, MIB))).await.restarted().await;
            for (index, value) in [(0, 8), (0, 9), (1, 9), (100, 9)] {
                rig.write(1, index, value).await;
            }
            // The second crash comes before the recovery.
            let rig = rig.crashed().await.crashed().await;
            for index in [0, 2, 100] {
                rig.tamper(1, index, &page(0xee)).await;
            }
            let checks = rig.verifier(1).verify(0..3 * PAGE).await.unwrap();
            assert_eq!(checks, [Bad(Some(sum(9))), Verified(sum(9)), Bad(Some(sum(3)))]);
            assert_eq!(rig.read(1, 100).await, Err(IoError::Medium));
        }
    });
}

#[test]
fn a_snapshot_the_trash_and_a_set_of_one_end_the_doubt_about_a_replica() {
    for (case, is_restarted) in (0..3).flat_map(|case| [(case, false), (case, true)]) {
        run(52, move |handle| async move {
            let mut rig = Rig::new(&handle).await;
            rig.set_members(&[1, 2]).await;
            rig.write(1, 0, 9).await;
            rig.write(1, 1, 9).await;
            if is_restarted {
                rig = rig.crashed().await;
            }
            match case {
                0 => drop(rig.pool.snapshot(volume_id(1), snapshot(2)).await.unwrap()),
                1 => rig.pool.trash_volume(volume_id(1), Generation(10), PurgeOrder(1)).await.unwrap(),
                _ => rig.set_members(&[1]).await,
            }
            let (rig, number) = (rig.crashed().await, if case == 0 { 2 } else { 1 });
            if case == 1 {
                rig.pool.restore_volume(volume_id(1), Generation(11), Epoch::default()).await.unwrap();
            }
            rig.flip(number, 1).await;
            let checks = [rig.check(number, 0).await, rig.check(number, 1).await];
            match is_restarted {
                // The first crash has left these writes unverified, which must not turn into an alarm.
                true => assert!(checks[0] == Unverified(sum(9)) && matches!(checks[1], Unverified(_))),
                false => assert_eq!(checks, [Verified(sum(9)), Bad(Some(sum(9)))], "case {case}"),
            }
        });
    }
}

#[test]
fn the_writes_of_a_replica_with_peers_cost_its_neighbours_and_snapshots_no_trust() {
    run(53, |handle| async move {
        let rig = Rig::new(&handle).await;
        rig.pool.create_volume(checked(volume(3, MIB))).await.unwrap();
        rig.set_members(&[1, 2]).await;
        rig.pool.snapshot(volume_id(1), snapshot(2)).await.unwrap();
        rig.write(1, 100, 9).await;
        let rig = rig.crashed().await;
        assert_eq!([rig.census(1).await, rig.census(2).await, rig.census(3).await], [(1, 0), (0, 0), (0, 0)]);
        rig.assert_rot_is_found(2, 0).await;
        rig.assert_rot_is_found(3, 0).await;
    });
}

#[test]
fn a_replica_logs_from_the_record_that_leaves_it_alone_and_writes_share_a_group() {
    for (block, steps) in [(BlockSize::B4096, 2), (BlockSize::B512, 3)] {
        run(54, move |handle| async move {
            let disk = Arc::new(LateDevice::new(blank(block), STEP, STEP));
            let rig = Rig::on(&handle, vec![disk.clone()], checked(thin(1, MIB))).await;
            assert_eq!(rig.steps(rig.write(1, 0, 5)).await, steps, "the default");
            rig.set_members(&[1, 2]).await;
            assert_eq!(rig.steps(rig.write(1, 0, 6)).await, 1);
            rig.set_members(&[1]).await;
            let before = disk.requests.load(SeqCst);
            assert_eq!(rig.steps(join_all((0..4).map(|index| rig.write(1, index, 7)))).await, steps);
            assert_eq!(disk.requests.load(SeqCst) - before, 4 * (steps - 1) + 1);
            let bytes = rig.bytes(1);
            bytes.flush().await.unwrap();
            let first = async { bytes.write_durably(100 * PAGE, &page(8)).await.unwrap() };
            assert_eq!(rig.steps(first).await, 2, "the record of a first write goes beside its data");
        });
    }
}

#[test]
fn the_work_of_an_announced_snapshot_does_not_grow_with_the_written_data() {
    /// Distance at which two pages have their checksums in pages of the table that are no neighbours.
    const APART: u64 = 1792;
    run(61, |handle| async move {
        let requests = async |is_announced: bool, pages: u64| {
            let disk = Arc::new(LateDevice::new(ram(80 * MIB), STEP, STEP));
            let rig = Rig::on(&handle, vec![disk.clone()], checked(volume(1, 32 * MIB))).await;
            rig.set_members(&[1, 2]).await;
            let write_all =
                async |value| join_all((0..pages).map(|nth| rig.write(1, nth * APART, value))).await;
            write_all(5).await;
            if is_announced {
                rig.pool.announce_snapshot(volume_id(1)).await.unwrap();
            }
            write_all(6).await;
            let before = disk.requests.load(SeqCst);
            rig.pool.snapshot(volume_id(1), snapshot(2)).await.unwrap();
            let count = disk.requests.load(SeqCst) - before;
            let crashed = rig.crashed().await;
            assert_eq!(crashed.check(2, (pages - 1) * APART).await, Verified(sum(6)));
            crashed.assert_rot_is_found(2, 0).await;
            count
        };
        assert_eq!(requests(false, 5).await, requests(false, 1).await + 4);
        assert_eq!(requests(true, 5).await, requests(true, 1).await);
    });
}

#[test]
fn writes_are_logged_from_an_announcement_until_the_snapshot_or_for_ten_seconds() {
    run(62, |handle| async move {
        let disk = Arc::new(LateDevice::new(blank(BlockSize::B4096), STEP, STEP));
        let rig = Rig::on(&handle, vec![disk], checked(thin(1, MIB))).await;
        rig.set_members(&[1, 2]).await;
        let steps_of_an_overwrite = async |value| {
            rig.write(1, 0, value).await;
            rig.steps(rig.write(1, 0, value + 1)).await
        };
        rig.pool.announce_snapshot(volume_id(1)).await.unwrap();
        assert_eq!(steps_of_an_overwrite(3).await, 2);
        rig.pool.snapshot(volume_id(1), snapshot(2)).await.unwrap();
        assert_eq!(steps_of_an_overwrite(5).await, 1);
        rig.pool.announce_snapshot(volume_id(1)).await.unwrap();
        handle.sleep(Duration::from_secs(11)).await;
        assert_eq!(steps_of_an_overwrite(7).await, 1);
    });
}

#[test]
fn the_log_is_reused_many_times_under_load() {
    run(55, |handle| async move {
        let disk = Arc::new(LateDevice::new(ram(24 * MIB), STEP / 100, STEP / 100));
        let rig = Rig::on(&handle, vec![disk], checked(volume(1, 8 * MIB))).await;
        let bytes = &rig.bytes(1);
        let writer = async |nth: u64| {
            for round in 1..=14 {
                bytes.write(nth * MIB, &vec![round; 1 << 20]).await.unwrap();
            }
        };
        join_all((0..8).map(writer)).await;
        let rig = rig.crashed().await;
        rig.flip(1, 2047).await;
        assert_eq!(rig.check(1, 2047).await, Bad(Some(sum(14))));
        for start in (0..7).map(|nth| nth * MIB) {
            assert_eq!(rig.verifier(1).verify(start..start + MIB).await, Ok(vec![Verified(sum(14)); 256]));
        }
    });
}

#[test]
fn a_damaged_log_raises_no_alarm_and_is_replaced() {
    run(56, |handle| async move {
        let rig = Rig::new(&handle).await;
        flip(&handle, &*rig.disks[0], PAGE + 30).await;
        let rig = rig.crashed().await.crashed().await;
        assert_eq!(rig.check(1, 0).await, Unverified(sum(1)));
        rig.write(1, 0, 8).await;
        rig.write(1, 100, 9).await;
        let rig = rig.crashed().await;
        assert_eq!(rig.check(1, 0).await, Verified(sum(8)));
        rig.assert_rot_is_found(1, 100).await;
    });
}

#[test]
fn a_repair_that_removes_the_member_record_turns_no_write_into_rot() {
    run(61, |handle| async move {
        let rig = Rig::on(&handle, vec![ram(24 * MIB)], checked(thin(1, 4 * MIB))).await;
        rig.set_members(&[1, 2]).await;
        for index in [0, 256, 512, 768] {
            rig.write(1, index, 9).await;
            rig.bytes(1).flush().await.unwrap();
        }
        let disks = rig.disks.clone();
        drop(rig);
        // Damage both copies of the journal's second group.
        let journal = MIB + inspect(&handle, named_all(&disks)).await.unwrap().checkpoint % 2 * (512 << 10);
        for copy in [2, 3] {
            flip(&handle, &*disks[0], journal + copy * 512 + 70).await;
        }
        let found = inspect(&handle, named_all(&disks)).await.unwrap();
        assert!(found.findings.iter().any(|finding| finding.remedy == Remedy::AcceptLoss));
        repair(&handle, named_all(&disks)).await.unwrap();
        assert_eq!(Rig::import(&handle, disks).await.check(1, 0).await, Unverified(sum(9)));
    });
}

#[test]
fn a_write_whose_record_fails_changes_nothing_and_the_next_one_passes_the_bad_block() {
    run(57, |handle| async move {
        let disk = Arc::new(FaultyDevice::new(blank(BlockSize::B512)));
        let rig = Rig::on(&handle, vec![disk.clone()], checked(thin(1, MIB))).await;
        let fault = Fault::always(OperationKind::Write, IoError::Medium);
        disk.faults().inject(Fault { range: Lba(8)..Lba(16), ..fault });
        assert_eq!(rig.bytes(1).write(0, &page(9)).await, Err(IoError::Medium));
        rig.write(1, 1, 9).await;
        for rig in [rig.crashed().await, rig] {
            assert_eq!([rig.check(1, 0).await, rig.check(1, 1).await], [Verified(sum(1)), Verified(sum(9))]);
        }
    });
}

#[test]
fn records_of_a_former_owner_do_not_condemn_the_next_data() {
    run(58, |handle| async move {
        let rig = Rig::on(&handle, vec![blank(BlockSize::B512)], checked(volume(1, MIB))).await;
        rig.pool.create_volume(checked(thin(2, MIB))).await.unwrap();
        rig.pool.create_volume(volume(3, rig.pool.free())).await.unwrap();
        rig.pool.delete_volume(volume_id(1), Generation(10)).await.unwrap();
        // Only the extent of the deleted volume is free.
        rig.pool.create_volume(volume(4, MIB)).await.unwrap();
        rig.write(4, 0, 9).await;
        rig.pool.enable_checksums(volume_id(4)).await.unwrap();
        assert_eq!(rig.crashed().await.check(4, 0).await, Unverified(sum(9)));
    });
}

#[test]
fn the_log_blesses_no_copy_of_unverified_data() {
    run(59, |handle| async move {
        let rig = Rig::on(&handle, vec![blank(BlockSize::B512)], thin(1, MIB)).await;
        rig.pool.enable_checksums(volume_id(1)).await.unwrap();
        rig.pool.snapshot(volume_id(1), snapshot(2)).await.unwrap();
        rig.write(1, 0, 9).await;
        let rig = rig.crashed().await;
        assert_eq!([rig.check(1, 0).await, rig.check(1, 1).await], [Verified(sum(9)), Unverified(sum(2))]);
    });
}

#[test]
fn regions_that_were_left_open_without_the_log_keep_the_old_rule_once() {
    run(60, |handle| async move {
        let busy = Rig::without_log(&handle, vec![blank(BlockSize::B512)], checked(thin(1, MIB))).await;
        let crashed = busy.crashed().await;
        for rig in [&busy, &crashed] {
            assert!(!rig.pool.logs_checksums());
            rig.pool.log_checksums().await.unwrap();
        }
        let after = busy.crashed().await;
        assert_eq!(after.check(1, 0).await, Verified(sum(1)), "the switch covers a region that is open");
        after.assert_rot_is_found(1, 1).await;
        let rig = crashed.crashed().await;
        assert_eq!((rig.pool.logs_checksums(), rig.check(1, 0).await), (true, Unverified(sum(1))));
        rig.write(1, 100, 9).await;
        rig.crashed().await.assert_rot_is_found(1, 100).await;
    });
}

#[cfg(basalt_planted)]
#[test]
fn every_planted_bug_is_found() {
    crate::support::assert_found(&[
        ("lvol-checksum-log-not-durable", at_each_step_of_a_power_failure_rot_is_found_and_nothing_else),
        ("lvol-checksum-records-not-voided", records_of_a_former_owner_do_not_condemn_the_next_data),
        ("lvol-overwritten-before-log", at_each_step_of_a_power_failure_rot_is_found_and_nothing_else),
        ("lvol-replica-not-covered", a_snapshot_the_trash_and_a_set_of_one_end_the_doubt_about_a_replica),
    ]);
}
