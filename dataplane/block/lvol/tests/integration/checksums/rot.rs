//! Rotten data is never served or blessed, and can be repaired.

use std::sync::Arc;

use basalt_bdev::{BlockSize, IoError, Lba};
use basalt_device_mem::{Fault, FaultyDevice, OperationKind};
use basalt_dma::crc32c;
use basalt_lvol::id::Epoch;
use basalt_replica_wire::PageCheck::{Bad, Unverified, Verified};

use super::{PAGE, Rig, blank, checked, page, sum};
use crate::support::{MIB, run, snapshot, thin, volume, volume_id};

#[test]
fn flipped_dropped_stale_and_misplaced_pages_are_media_errors_until_rewritten() {
    run(1, |handle| async move {
        for block in [BlockSize::B512, BlockSize::B4096] {
            for new in [volume(1, MIB), thin(1, MIB)] {
                let rig = Rig::on(&handle, vec![blank(block)], checked(new)).await;
                rig.write(1, 2, 7).await;
                rig.write(1, 4, 5).await;
                let mut flipped = page(1);
                flipped[4095] ^= 0x10;
                for (index, content) in (0..).zip([flipped, page(0), page(3), page(5)]) {
                    rig.tamper(1, index, &content).await;
                    assert_eq!(rig.read(1, index).await, Err(IoError::Medium), "page {index}");
                }
                let checks = rig.verifier(1).verify(0..4 * PAGE).await.unwrap();
                assert_eq!(checks, [1, 2, 7, 4].map(|value| Bad(Some(sum(value)))));
                assert_eq!(rig.read(1, 4).await, Ok(page(5)));
                assert_eq!(
                    (rig.pool.checksum_stats().mismatches, rig.device(1).findings().found),
                    (vec![4], 4)
                );
                let rig = rig.restarted().await;
                assert_eq!(
                    rig.verifier(1).census().await.unwrap().bad_offsets,
                    [0, PAGE, 2 * PAGE, 3 * PAGE]
                );
                rig.write(1, 0, 9).await;
                rig.bytes(1).write_zeroes(PAGE, PAGE).await.unwrap();
                assert_eq!(rig.bytes(1).read(0, 8192).await, Ok([9, 0].map(page).concat()));
                assert_eq!(rig.census(1).await, (0, 2));
            }
        }
    });
}

#[test]
fn a_write_of_one_sector_does_not_bless_the_rest_of_its_page() {
    run(2, |handle| async move {
        let rig = Rig::new(&handle).await;
        let bytes = rig.bytes(1);
        rig.tamper(1, 0, &page(0xee)).await;
        bytes.write(0, &[9; 512]).await.unwrap();
        assert_eq!(bytes.read(0, 512).await, Ok(vec![9; 512]));
        for offset in (512..PAGE).step_by(512) {
            assert_eq!(bytes.read(offset, 512).await, Err(IoError::Medium));
            bytes.write(offset, &[9; 512]).await.unwrap();
        }
        assert_eq!((rig.check(1, 0).await, rig.census(1).await), (Verified(sum(9)), (0, 0)));
    });
}

#[test]
fn copies_do_not_bless_rot() {
    run(3, |handle| async move {
        let rig = Rig::new(&handle).await;
        rig.pool.snapshot(volume_id(1), snapshot(2)).await.unwrap();
        rig.tamper(1, 1, &page(0xee)).await;
        rig.write(1, 0, 9).await;
        rig.pool.clone_snapshot(volume_id(2), thin(3, 4 * MIB)).await.unwrap();
        rig.write(3, 0, 8).await;
        for (number, first) in [(1, 9), (2, 1), (3, 8)] {
            assert_eq!(rig.read(number, 1).await, Err(IoError::Medium), "volume {number}");
            assert_eq!(rig.check(number, 0).await, Verified(sum(first)));
            assert_eq!(rig.check(number, 2).await, Verified(sum(3)));
        }
    });
}

#[test]
fn a_thick_restore_of_a_damaged_snapshot_needs_checksums_and_says_so() {
    run(12, |handle| async move {
        let rig = Rig::on(&handle, vec![blank(BlockSize::B512)], checked(thin(1, MIB))).await;
        rig.pool.snapshot(volume_id(1), snapshot(2)).await.unwrap();
        rig.tamper(2, 1, &page(0xee)).await;
        let said = rig.pool.clone_snapshot(volume_id(2), volume(3, MIB)).await.unwrap_err().to_string();
        for words in ["snapshot volume-2 has bad blocks", "restore with checksums or as a thin volume"] {
            assert!(said.contains(words), "{said}");
        }
        for (number, new) in [(3, checked(volume(3, MIB))), (4, thin(4, MIB))] {
            rig.pool.clone_snapshot(volume_id(2), new).await.unwrap();
            assert_eq!(rig.read(number, 0).await, Ok(page(1)));
            assert_eq!(rig.read(number, 1).await, Err(IoError::Medium));
        }
    });
}

#[test]
fn a_repair_by_rewriting_heals_the_snapshot_too() {
    run(4, |handle| async move {
        let rig = Rig::new(&handle).await;
        rig.pool.snapshot(volume_id(1), snapshot(2)).await.unwrap();
        rig.tamper(1, 1, &page(0xee)).await;
        rig.verifier(1).announce_repair(PAGE..2 * PAGE).await.unwrap();
        rig.write(1, 1, 2).await;
        assert_eq!(rig.read(2, 1).await, Ok(page(2)));
        assert_eq!(rig.pool.locate_data(volume_id(1), PAGE), rig.pool.locate_data(volume_id(2), PAGE));
        // Other content must stay out of the snapshot.
        rig.assert_rot_is_found(1, 2).await;
        rig.verifier(1).announce_repair(2 * PAGE..3 * PAGE).await.unwrap();
        rig.write(1, 2, 9).await;
        assert_eq!(rig.read(2, 2).await, Err(IoError::Medium));
        rig.verifier(1).replace(2 * PAGE, &page(3)).await.unwrap_err();
        rig.verifier(2).replace(2 * PAGE, &page(3)).await.unwrap();
        let rig = rig.crashed().await;
        assert_eq!((rig.read(1, 2).await, rig.read(2, 2).await), (Ok(page(9)), Ok(page(3))));
    });
}

#[test]
fn poison_is_copied_and_outlasts_a_crash_until_it_is_overwritten() {
    run(5, |handle| async move {
        let rig = Rig::new(&handle).await;
        let verifier = rig.verifier(1);
        rig.tamper(1, 1, &page(0xee)).await;
        let salvaged = verifier.salvage(0..2 * PAGE).await.unwrap();
        assert!(salvaged[..4096] == page(1) && verifier.is_poison(&salvaged[4096..]));
        rig.bytes(1).write(300 * PAGE, &salvaged).await.unwrap();
        verifier.poison(600 * PAGE..601 * PAGE).await.unwrap();
        rig.bytes(1).flush().await.unwrap();
        for rig in [rig.crashed().await, rig] {
            for index in [301, 600] {
                assert_eq!(rig.read(1, index).await, Err(IoError::Medium));
                assert_eq!(rig.check(1, index).await, Bad(None));
                rig.write(1, index, 9).await;
                assert_eq!(rig.read(1, index).await, Ok(page(9)));
            }
        }
    });
}

#[test]
fn a_failed_write_leaves_its_range_unverified_and_an_unreadable_page_is_bad() {
    run(6, |handle| async move {
        let faulty = FaultyDevice::new(blank(BlockSize::B512));
        let faults = Arc::clone(faulty.faults());
        let rig = Rig::on(&handle, vec![Arc::new(faulty)], checked(volume(1, MIB))).await;
        let first = rig.pool.locate_data(volume_id(1), PAGE).unwrap().1 / 512;
        let fault =
            |kind| Fault { range: Lba(first)..Lba(first + 8), ..Fault::always(kind, IoError::Medium) };
        faults.inject(fault(OperationKind::Write));
        rig.bytes(1).write(PAGE, &page(9)).await.unwrap_err();
        faults.clear();
        rig.tamper(1, 1, &page(8)).await;
        assert_eq!(rig.check(1, 1).await, Unverified(sum(8)));
        rig.write(1, 1, 2).await;
        faults.inject(fault(OperationKind::Read));
        let checks = rig.verifier(1).verify(0..3 * PAGE).await.unwrap();
        assert_eq!(checks, [Verified(sum(1)), Bad(Some(sum(2))), Verified(sum(3))]);
    });
}

#[test]
fn a_verifier_refuses_bad_ranges_plain_volumes_and_old_epochs() {
    run(7, |handle| async move {
        let rig = Rig::new(&handle).await;
        let verifier = rig.verifier(1);
        assert_eq!(rig.check(1, 1023).await, Verified(sum(0)));
        assert_eq!(verifier.verify(512..PAGE).await, Err(IoError::Malformed));
        assert_eq!(verifier.verify(4 * MIB..5 * MIB).await, Err(IoError::OutOfRange));
        verifier.verify(0..2 * MIB).await.unwrap_err();
        rig.pool.create_volume(thin(2, MIB)).await.unwrap();
        assert_eq!(rig.verifier(2).verify(0..PAGE).await, Err(IoError::Unsupported));
        let served = rig.pool.raise_epoch(volume_id(1), Epoch { incarnation: 2, counter: 1 }).await.unwrap();
        assert_eq!(verifier.poison(0..PAGE).await, Err(IoError::Fenced));
        assert_eq!(served.verifier(&handle).verify(0..PAGE).await, Ok(vec![Verified(sum(1))]));
    });
}

#[test]
fn copies_of_unverified_data_are_unverified() {
    run(8, |handle| async move {
        let rig = Rig::on(&handle, vec![blank(BlockSize::B512)], thin(1, MIB)).await;
        rig.pool.enable_checksums(volume_id(1)).await.unwrap();
        rig.pool.snapshot(volume_id(1), snapshot(2)).await.unwrap();
        rig.write(1, 0, 9).await;
        rig.pool.clone_snapshot(volume_id(2), checked(volume(3, MIB))).await.unwrap();
        for number in [1, 3] {
            assert_eq!(rig.check(number, 1).await, Unverified(sum(2)), "volume {number}");
        }
    });
}

#[test]
fn copy_on_write_keeps_the_checksum_of_a_corrupt_page_that_it_leaves_alone() {
    run(9, |handle| async move {
        let rig = Rig::new(&handle).await;
        rig.pool.snapshot(volume_id(1), snapshot(2)).await.unwrap();
        for index in 0..3 {
            rig.tamper(1, index, &page(0xee)).await;
        }
        rig.bytes(1).write_durably(0, &[9; 4608]).await.unwrap();
        for rig in [rig.crashed().await, rig] {
            let checks = rig.verifier(1).verify(0..3 * PAGE).await.unwrap();
            assert_eq!(checks, [Verified(sum(9)), Bad(None), Bad(Some(sum(3)))]);
            assert_eq!(rig.bytes(1).read(PAGE, 512).await, Ok(vec![9; 512]));
        }
    });
}

#[test]
fn a_host_write_with_the_same_checksum_stays_out_of_the_snapshot() {
    run(10, |handle| async move {
        let [old, new] =
            [[1; 4092], [2; 4092]].map(|body| [&body[..], &crc32c(&body).to_le_bytes()[..]].concat());
        assert_eq!(crc32c(&old), crc32c(&new));
        let rig = Rig::new(&handle).await;
        rig.bytes(1).flush().await.unwrap();
        // A write in place uses the announcement up too.
        rig.verifier(1).announce_repair(0..PAGE).await.unwrap();
        rig.bytes(1).write(0, &old).await.unwrap();
        rig.pool.snapshot(volume_id(1), snapshot(2)).await.unwrap();
        rig.assert_rot_is_found(1, 0).await;
        rig.bytes(1).write(0, &new).await.unwrap();
        assert_eq!((rig.read(1, 0).await, rig.read(2, 0).await), (Ok(new), Err(IoError::Medium)));
    });
}

#[test]
fn copy_on_write_fails_only_for_unreadable_pages_that_it_needs() {
    run(11, |handle| async move {
        let faulty = FaultyDevice::new(blank(BlockSize::B512));
        let faults = Arc::clone(faulty.faults());
        let rig = Rig::on(&handle, vec![Arc::new(faulty)], checked(thin(1, MIB))).await;
        rig.pool.snapshot(volume_id(1), snapshot(2)).await.unwrap();
        // The last written page, and the hole behind it.
        let first = rig.pool.locate_data(volume_id(1), 3 * PAGE).unwrap().1 / 512;
        faults.inject(Fault {
            range: Lba(first)..Lba(first + 16),
            ..Fault::always(OperationKind::Read, IoError::Medium)
        });
        rig.write(1, 0, 9).await;
        assert_eq!(rig.bytes(1).write(3 * PAGE, &[9; 512]).await, Err(IoError::Medium));
        rig.write(1, 3, 9).await;
        assert_eq!(rig.bytes(1).read(0, 5 * 4096).await, Ok([9, 2, 3, 9, 0].map(page).concat()));
        // A shared chunk that has a base is moved with a copy of its own pages.
        rig.pool.snapshot(volume_id(1), snapshot(3)).await.unwrap();
        let own = rig.pool.locate_data(volume_id(1), 3 * PAGE).unwrap().1 / 512;
        let fault = Fault::always(OperationKind::Read, IoError::Medium);
        faults.inject(Fault { range: Lba(own)..Lba(own + 8), ..fault });
        assert_eq!(rig.bytes(1).write(0, &page(8)).await, Err(IoError::Medium));
        rig.write(1, 3, 8).await;
    });
}

#[test]
fn a_bad_page_that_reads_well_stays_bad_until_it_is_written_again() {
    run(1, |handle| async move {
        let disk = Arc::new(FaultyDevice::new(blank(BlockSize::B512)));
        let rig = Rig::on(&handle, vec![disk.clone()], checked(volume(1, MIB))).await;
        rig.tamper(1, 0, &page(0xee)).await;
        assert_eq!(rig.read(1, 0).await, Err(IoError::Medium));
        // The pool cannot tell this from a cache that has the page.
        rig.tamper(1, 0, &page(1)).await;
        let at = rig.pool.locate_data(volume_id(1), 0).unwrap().1 / 512;
        let fault = Fault::always(OperationKind::Write, IoError::Medium);
        disk.faults().inject(Fault { range: Lba(at)..Lba(at + 1), count: 1, ..fault });
        for bad in [1, 0] {
            assert_eq!((rig.check(1, 0).await, rig.census(1).await), (Verified(sum(1)), (0, bad)));
        }
    });
}

#[test]
fn poison_of_a_cache_is_a_media_error_without_checksums_too() {
    run(1, |handle| async move {
        let rig = Rig::on(&handle, vec![blank(BlockSize::B512)], thin(1, 4 * MIB)).await;
        assert!(!rig.device(1).has_checksums());
        let poison =
            u128::from_le_bytes(rig.pool.id().to_bytes()) ^ u128::from_le_bytes(*b"BASALT-LOST-DATA");
        rig.tamper(1, 1, &[poison.to_le_bytes(), *b"BASALT-LOST-LINE"].concat().repeat(128)).await;
        let rig = rig.restarted().await;
        // The first read loads the extent on the slow path, and the second takes the fast path.
        for _ in 0..2 {
            assert_eq!(rig.read(1, 1).await, Err(IoError::Medium));
        }
        assert_eq!(rig.read(1, 0).await, Ok(page(1)));
        rig.write(1, 1, 9).await;
        assert_eq!(rig.read(1, 1).await, Ok(page(9)));
    });
}
