//! Requests whose page of the table is not in memory: their cost, and the hazards of deferred entries.

use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use basalt_bdev::{BlockSize, IoError, Lba};
use basalt_clock::{Random, SeededRandom};
use basalt_device_mem::{Crashes, Fault, FaultyDevice, OperationKind, RecordingDevice};
use basalt_replica_wire::PageCheck::{Unverified, Verified};
use futures::future::{join, join_all};

use super::{PAGE, Rig, STEP, blank, checked, disk_with, page, sum};
use crate::support::late::LateDevice;
use crate::support::{MIB, ram, run, volume, volume_id};

impl Rig {
    /// Restarts with the least memory, 16 pages, of which none is loaded without need. Volume 1 has peers,
    /// because logged writes are not deferred.
    async fn cold(self) -> Self {
        self.set_members(&[1, 2]).await;
        let rig = self.restarted().await;
        rig.pool.set_checksum_memory(0);
        rig
    }

    /// Closes all regions without a write in flight.
    async fn close(&self) {
        self.pool.prepare_for_shutdown().await.unwrap();
    }
}

#[test]
fn a_quarter_of_the_checksums_in_memory_costs_few_requests_and_no_further_step() {
    run(30, |handle| async move {
        const COUNT: u64 = 2000;
        let disk = Arc::new(LateDevice::new(ram(260 * MIB), STEP, STEP));
        let rig = Rig::on(&handle, vec![disk.clone()], checked(volume(1, 224 * MIB))).await.cold().await;
        assert_eq!(rig.census(1).await, (0, 0));
        let (bytes, mut costs) = (rig.bytes(1), Vec::new());
        for writes in [true, false] {
            // The reads check the writes.
            let (before, mut random, mut steps) = (disk.requests.load(SeqCst), SeededRandom::new(1), 0);
            for offset in (0..COUNT).map(|_| random.below(224 * MIB / PAGE) * PAGE) {
                steps += match writes {
                    true => rig.steps(async { bytes.write_durably(offset, &page(9)).await.unwrap() }).await,
                    false => {
                        rig.steps(async { assert_eq!(bytes.read(offset, 4096).await, Ok(page(9))) }).await
                    }
                };
            }
            costs.push(disk.requests.load(SeqCst) - before);
            println!("{COUNT} requests, writes: {writes}; {steps} steps; requests to the disk: {costs:?}");
            assert!(steps * 100 <= COUNT * 101);
        }
        assert!(costs[0] * 80 <= COUNT * 100 && costs[1] * 55 <= COUNT * 100);
        assert_eq!(rig.restarted().await.census(1).await, (0, 0));
    });
}

#[test]
fn a_closed_region_costs_one_step_unless_the_write_was_announced() {
    run(31, |handle| async move {
        let disk = Arc::new(LateDevice::new(ram(24 * MIB), STEP, STEP));
        let rig = Rig::on(&handle, vec![disk], checked(volume(1, 12 * MIB))).await.cold().await;
        assert_eq!(rig.steps(rig.read(1, 0)).await, 1, "mark, page and data are read side by side");
        assert_eq!(rig.steps(rig.write(1, 1000, 9)).await, 2, "the page is read beside the mark's write");
        rig.close().await;
        let announce = async |offset| rig.verifier(1).prepare_writes(vec![offset]).await.unwrap();
        assert_eq!([rig.steps(announce(u64::MAX)).await, rig.steps(announce(2000 * PAGE)).await], [0, 1]);
        assert_eq!(rig.steps(rig.write(1, 2000, 9)).await, 1);
    });
}

#[test]
fn a_page_is_loaded_once_for_many_readers_and_for_a_sequential_writer() {
    run(32, |handle| async move {
        let disk = Arc::new(LateDevice::new(ram(24 * MIB), STEP, STEP));
        let rig = Rig::on(&handle, vec![disk.clone()], checked(volume(1, 8 * MIB))).await.cold().await;
        for (indexes, loads) in [(0..60, 0), (60..70, 1)] {
            for index in indexes {
                rig.write(1, index, 9).await;
            }
            assert_eq!(rig.pool.checksum_stats().loads, loads);
        }
        let before = disk.requests.load(SeqCst);
        join_all((1024..1032).map(|index| rig.read(1, index))).await;
        assert_eq!(disk.requests.load(SeqCst) - before, 9);
    });
}

#[test]
fn a_write_to_a_bad_unit_is_not_deferred() {
    run(33, |handle| async move {
        let rig = Rig::new(&handle).await;
        rig.assert_rot_is_found(1, 0).await;
        let rig = rig.cold().await;
        rig.write(1, 0, 9).await;
        assert_eq!(rig.crashed().await.read(1, 0).await, Ok(page(9)));
    });
}

#[test]
fn a_failed_write_leaves_its_unit_unverified_and_a_failed_merge_its_region_open() {
    run(34, |handle| async move {
        let faulty = FaultyDevice::new(blank(BlockSize::B512));
        let faults = Arc::clone(faulty.faults());
        let rig = Rig::on(&handle, vec![Arc::new(faulty)], checked(volume(1, MIB))).await.cold().await;
        for (_, at) in [rig.pool.locate_data(volume_id(1), 0), rig.pool.locate_checksum(volume_id(1), 0)]
            .map(Option::unwrap)
        {
            let range = Lba(at / 512)..Lba(at / 512 + 1);
            faults.inject(Fault { range, ..Fault::always(OperationKind::Write, IoError::Medium) });
        }
        assert_eq!(rig.bytes(1).write(0, &page(9)).await, Err(IoError::Medium));
        rig.write(1, 1, 9).await;
        rig.close().await;
        let stats = rig.pool.checksum_stats();
        assert_eq!((stats.loads, stats.open_regions), (0, 1));
        faults.clear();
        let rig = rig.restarted().await;
        assert_eq!((rig.check(1, 0).await, rig.check(1, 1).await), (Unverified(sum(1)), Verified(sum(9))));
    });
}

#[test]
fn requests_may_meet_a_deferred_write_or_a_merge_at_any_step() {
    for times in [[70, 20], [20, 70]] {
        run(35, move |handle| async move {
            let [read, write] = times.map(Duration::from_micros);
            let disk = Arc::new(LateDevice::new(ram(9 * MIB), read, write));
            let mut rig = Rig::on(&handle, vec![disk], checked(volume(1, MIB))).await;
            for round in 0..60_u8 {
                rig = rig.cold().await;
                let first = async {
                    rig.write(1, 0, round).await;
                    rig.close().await;
                };
                let second = async {
                    handle.sleep(Duration::from_micros(u64::from(round / 3) * 15)).await;
                    match round % 3 {
                        0 => rig.read(1, 0).await.map(drop),
                        1 => rig.bytes(1).write(0, &[round + 100; 512]).await,
                        _ => rig.bytes(1).write(0, &page(round + 100)).await,
                    }
                };
                assert_eq!(join(first, second).await.1, Ok(()), "round {round}");
                assert!(matches!(rig.check(1, 0).await, Verified(_)), "round {round}");
                assert_eq!(rig.pool.checksum_stats().mismatches, [0], "round {round}");
            }
        });
    }
}

#[test]
fn the_power_may_fail_at_each_step_of_deferred_writes_and_of_their_merge() {
    run(36, |handle| async move {
        let late = LateDevice::new(disk_with(vec![0; 9 << 20], BlockSize::B512), STEP / 10, STEP);
        let disk = RecordingDevice::new(Arc::new(late));
        let recording = Arc::clone(disk.recording());
        let rig = Rig::on(&handle, vec![Arc::new(disk)], checked(volume(1, MIB))).await.cold().await;
        let (began, mut acknowledged) = (recording.len(), Vec::new());
        for index in 0..8_u32 {
            let write = async {
                rig.bytes(1).write_durably(u64::from(index) * PAGE, &page(9)).await.unwrap();
                acknowledged.push(recording.len());
            };
            let close = async {
                handle.sleep(STEP * index / 3).await;
                rig.close().await;
            };
            join(write, close).await;
        }
        rig.close().await;
        assert_eq!(rig.pool.checksum_stats().loads, 0);
        let mut crashes = Crashes::new(&recording, vec![0; 9 << 20], BlockSize::B512, true);
        let mut random = SeededRandom::new(1);
        for point in (began..=recording.len()).flat_map(|point| [point; 2]) {
            crashes.advance(point);
            let crashed = Rig::import(&handle, vec![Arc::new(crashes.state(&mut random).device)]).await;
            for (index, at) in (0..).zip(&acknowledged) {
                let found = crashed.read(1, index).await.unwrap();
                assert!(point < *at || found == page(9), "page {index} at point {point}");
            }
        }
        rig.crashed().await.assert_rot_is_found(1, 7).await;
    });
}

#[cfg(basalt_planted)]
#[test]
fn every_planted_bug_is_found() {
    crate::support::assert_found(&[
        ("lvol-closed-before-merge", the_power_may_fail_at_each_step_of_deferred_writes_and_of_their_merge),
        ("lvol-deferred-over-bad-unit", a_write_to_a_bad_unit_is_not_deferred),
        ("lvol-hot-region-without-peers", super::hot::a_region_with_data_that_no_mirror_compares_closes),
        ("lvol-merge-drops-newer-entry", requests_may_meet_a_deferred_write_or_a_merge_at_any_step),
        ("lvol-stale-page-loaded", requests_may_meet_a_deferred_write_or_a_merge_at_any_step),
    ]);
}
