//! The table of checksums: its regions, its space, its memory, and damage to it.

use std::sync::Arc;
use std::time::Duration;

use basalt_bdev::{BlockSize, IoError, Lba};
use basalt_device_mem::{Fault, FaultyDevice, OperationKind};
use basalt_lvol::id::{Generation, VolumeId};
use basalt_lvol::layout::SLOT_OFFSETS;
use basalt_lvol::{VolumeError, inspect};
use basalt_replica_wire::PageCheck::{Unverified, Verified};

use super::{PAGE, Rig, blank, checked, page, settle, sum};
use crate::support::{
    Bytes, MIB, flip, named_all, new_disk, page_of_volume, ram, run, snapshot, thin, volume, volume_id,
};

/// Lets the pool free a table that no volume needs.
async fn idle(rig: &Rig) {
    rig.pool.reclaim_idle();
    rig.handle.sleep(Duration::from_secs(1)).await;
}

/// Lowest byte of the ro-compat words of both superblocks, without the permanent bit of the log.
async fn features(rig: &Rig) -> u8 {
    let (bytes, mut bits) = (Bytes::open(&rig.handle, &*rig.disks[0]), 0);
    for offset in SLOT_OFFSETS {
        bits |= bytes.read(offset, 512).await.unwrap()[32];
    }
    bits & !(1 << 5)
}

#[test]
fn a_mismatch_in_an_open_region_of_a_replica_with_peers_is_unverified_until_it_is_adopted() {
    run(8, |handle| async move {
        let rig = Rig::new(&handle).await.restarted().await;
        rig.set_members(&[1, 2]).await;
        rig.write(1, 1, 9).await;
        // Neither a closing region nor a clean end may make the old checksum trusted.
        let rig = rig.crashed().await;
        rig.write(1, 3, 8).await;
        let rig = rig.restarted().await;
        assert_eq!(rig.read(1, 1).await, Ok(page(9)));
        assert_eq!((rig.check(1, 0).await, rig.check(1, 1).await), (Verified(sum(1)), Unverified(sum(9))));
        assert_eq!(rig.verifier(1).adopt(PAGE, &[Some(sum(2))]).await, Ok(0));
        assert_eq!(settle(&handle, &rig.device(1)).await, 1);
        let findings = rig.device(1).findings();
        assert_eq!((rig.census(1).await, findings.found, findings.adopted), ((0, 0), 0, 1));
        rig.assert_rot_is_found(1, 0).await;
        rig.assert_rot_is_found(1, 1).await;
    });
}

#[test]
fn an_idle_region_closes_within_30_seconds() {
    run(9, |handle| async move {
        let rig = Rig::new(&handle).await;
        for index in 0..2 {
            rig.write(1, index, 9).await;
            assert_eq!(rig.pool.checksum_stats().open_regions, 1);
            handle.sleep(Duration::from_secs(30)).await;
            assert_eq!(rig.pool.checksum_stats().open_regions, 0);
            let crashed = rig.crashed().await;
            assert_eq!(crashed.census(1).await, (0, 0));
            crashed.assert_rot_is_found(1, index).await;
        }
    });
}

#[test]
fn a_rotten_sector_of_the_table_makes_its_data_unverified() {
    run(10, |handle| async move {
        let rig = Rig::new(&handle).await;
        let (disk, offset) = rig.pool.locate_checksum(volume_id(1), 0).unwrap();
        rig.pool.export().await.unwrap();
        flip(&handle, &*rig.disks[disk], offset + 100).await;
        let rig = rig.crashed().await;
        assert_eq!((rig.read(1, 0).await, rig.check(1, 0).await), (Ok(page(1)), Unverified(sum(1))));
        assert!(settle(&handle, &rig.device(1)).await > 0);
        rig.restarted().await.assert_rot_is_found(1, 0).await;
    });
}

#[test]
fn the_table_and_the_feature_bit_come_with_the_first_volume_and_go_with_the_last() {
    run(11, |handle| async move {
        let rig = Rig::on(&handle, vec![ram(24 * MIB)], volume(1, MIB)).await;
        let (free, used) = (rig.pool.free(), rig.pool.usage().used);
        for number in [2, 4] {
            assert_eq!((features(&rig).await, rig.pool.usage().checksums, rig.pool.free()), (0, 0, free));
            rig.pool.create_volume(checked(thin(number, MIB))).await.unwrap();
            let usage = rig.pool.usage();
            assert_eq!((usage.checksums, usage.used, rig.pool.free()), (MIB, used, free - MIB));
            rig.write(number, 0, number).await;
            rig.pool.snapshot(volume_id(number), snapshot(number + 1)).await.unwrap();
            rig.pool.delete_volume(volume_id(number), Generation(10)).await.unwrap();
            idle(&rig).await;
            assert_eq!((features(&rig).await, rig.check(number + 1, 0).await), (8, Verified(sum(number))));
            assert_eq!(rig.pool.scrub(1 << 30).await.unwrap(), []);
            rig.pool.delete_volume(volume_id(number + 1), Generation(10)).await.unwrap();
            idle(&rig).await;
        }
        rig.pool.export().await.unwrap();
        assert_eq!(inspect(&handle, named_all(&rig.disks)).await.unwrap().findings, []);
    });
}

#[test]
fn a_pool_without_room_for_the_table_refuses_checksums() {
    run(12, |handle| async move {
        let rig = Rig::on(&handle, vec![ram(24 * MIB)], volume(1, MIB)).await;
        let free = rig.pool.free();
        let refused = rig.pool.create_volume(checked(volume(2, free))).await;
        assert!(matches!(refused, Err(VolumeError::Full { .. })), "{refused:?}");
        idle(&rig).await;
        rig.pool.create_volume(volume(2, free)).await.unwrap();
        let refused = rig.pool.enable_checksums(volume_id(1)).await;
        assert!(matches!(refused, Err(VolumeError::Full { .. })), "{refused:?}");
        assert_eq!((rig.device(1).has_checksums(), features(&rig).await), (false, 0));
        rig.pool.delete_volume(volume_id(2), Generation(10)).await.unwrap();
        // The table is reserved, so a full pool still takes the writes of a thick volume.
        rig.pool.create_volume(checked(volume(3, free - MIB))).await.unwrap();
        rig.write(3, 0, 9).await;
        rig.restarted().await.assert_rot_is_found(3, 0).await;
    });
}

#[test]
fn checksums_cover_added_disks_and_grown_volumes() {
    run(13, |handle| async move {
        let mut rig = Rig::on(&handle, vec![ram(16 * MIB), ram(8 * MIB)], checked(volume(1, MIB))).await;
        rig.disks.push(ram(128 * MIB));
        rig.pool.add_disk(new_disk("added", rig.disks[2].clone())).await.unwrap();
        let size = MIB + rig.pool.free();
        rig.pool.resize(volume_id(1), size).await.unwrap();
        let (rig, mut expected) = (rig.restarted().await, vec![0; 3]);
        assert_eq!(rig.census(1).await, (0, 0));
        for index in (0..size / PAGE).step_by(257) {
            rig.write(1, index, 9).await;
            rig.assert_rot_is_found(1, index).await;
            expected[rig.pool.locate_data(volume_id(1), index * PAGE).unwrap().0] += 1;
        }
        assert!(!expected.contains(&0));
        assert_eq!(rig.pool.checksum_stats().mismatches, expected);
    });
}

#[test]
fn enabling_covers_the_family_and_ignores_the_checksums_of_former_owners() {
    run(14, |handle| async move {
        let rig = Rig::on(&handle, vec![blank(BlockSize::B512)], checked(volume(1, MIB))).await;
        rig.pool.create_volume(checked(volume(2, rig.pool.free()))).await.unwrap();
        rig.pool.delete_volume(volume_id(1), Generation(10)).await.unwrap();
        // Only the extent of the deleted volume is free.
        rig.pool.create_volume(volume(3, MIB)).await.unwrap();
        rig.write(3, 0, 9).await;
        rig.pool.create_volume(checked(thin(5, MIB))).await.unwrap();
        rig.pool.delete_volume(volume_id(2), Generation(10)).await.unwrap();
        rig.pool.snapshot(volume_id(3), snapshot(4)).await.unwrap();
        rig.pool.enable_checksums(volume_id(3)).await.unwrap();
        assert_eq!(rig.crashed().await.check(4, 0).await, Unverified(sum(9)));
        assert!(settle(&handle, &rig.device(3)).await > 0);
        rig.pool.enable_checksums(volume_id(3)).await.unwrap();
        assert_eq!(rig.census(4).await, (0, 0));
        rig.assert_rot_is_found(4, 0).await;
    });
}

#[test]
fn checksums_that_do_not_fit_in_memory_are_stored_and_loaded_again() {
    run(15, |handle| async move {
        const MEMORY: u64 = 256 << 10;
        let rig =
            Rig::on(&handle, vec![ram(300 * MIB)], checked(volume(1, 256 * MIB))).await.restarted().await;
        rig.pool.set_checksum_memory(MEMORY);
        let places = || (1..64_u8).map(|value| (u64::from(value) * 1024, value));
        let bytes = &rig.bytes(1);
        let writes =
            places().map(|(index, value)| async move { bytes.write(index * PAGE, &page(value)).await });
        futures::future::try_join_all(writes).await.unwrap();
        let loads = rig.pool.checksum_stats().loads;
        for (index, value) in places() {
            assert_eq!(rig.check(1, index).await, Verified(sum(value)));
        }
        rig.assert_rot_is_found(1, 0).await;
        let stats = rig.pool.checksum_stats();
        assert!(stats.loads > loads && stats.memory <= MEMORY, "{stats:?}");
    });
}

#[test]
fn a_table_with_a_damaged_map_is_replaced() {
    run(20, |handle| async move {
        let rig = Rig::new(&handle).await;
        let free = rig.pool.free();
        rig.pool.export().await.unwrap();
        let record =
            page_of_volume(&handle, &*rig.disks[0], VolumeId::from_bytes(*b"BASALT-CHECKSUMS")).await;
        flip(&handle, &*rig.disks[0], record + 700).await;
        let rig = rig.crashed().await;
        assert_eq!((rig.pool.volumes().len(), rig.pool.free()), (1, free));
        assert_eq!(rig.check(1, 0).await, Unverified(sum(1)));
        assert_eq!(settle(&handle, &rig.device(1)).await, 4);
        rig.restarted().await.assert_rot_is_found(1, 0).await;
    });
}

#[test]
fn a_checksum_that_was_unreadable_during_a_write_does_not_come_back() {
    run(21, |handle| async move {
        let faulty = FaultyDevice::new(blank(BlockSize::B512));
        let faults = Arc::clone(faulty.faults());
        let rig = Rig::on(&handle, vec![Arc::new(faulty)], checked(thin(1, MIB))).await.restarted().await;
        let sector = rig.pool.locate_checksum(volume_id(1), 0).unwrap().1 / 512;
        let range = Lba(sector)..Lba(sector + 1);
        faults.inject(Fault { range, ..Fault::always(OperationKind::Read, IoError::Medium) });
        rig.bytes(1).write(0, &[9; 512]).await.unwrap();
        faults.clear();
        assert_eq!(rig.restarted().await.bytes(1).read(0, 512).await, Ok(vec![9; 512]));
    });
}
