//! Hazards of compaction: races, power failures, failing disks, rot and damage.

use std::sync::Arc;
use std::time::Duration;

use basalt_bdev::{BlockDevice, IoError, Lba};
use basalt_device_mem::{Fault, FaultyDevice, OperationKind, RecordingDevice};
use basalt_lvol::PoolHealth;
use basalt_reactor::Handle;
use basalt_replica_wire::PageCheck;

use super::{CHUNK, EXTENT, Rig, device, finish};
use crate::support::late::LateDevice;
use crate::support::{MIB, flip, in_life, page_of_volume, ram, run, volume, volume_id};

const MILLISECOND: Duration = Duration::from_millis(1);

/// Returns a disk on which a read overtakes an earlier write.
fn slow(disk: Arc<dyn BlockDevice>) -> Arc<dyn BlockDevice> {
    Arc::new(LateDevice::new(disk, MILLISECOND / 4, MILLISECOND))
}

/// Lets something happen at each moment of a compaction, and shortly before it.
fn race(is_shared: bool, event: impl AsyncFn(&mut Rig) + Copy + 'static) {
    for moment in 0..30 {
        run(1, move |handle| async move {
            let disk = slow(ram(8 * MIB));
            let mut rig = Rig::bloated(&handle, Arc::clone(&disk), is_shared).await;
            if !is_shared {
                // The next write takes the fast path.
                rig.write(1, 1, 20).await;
            }
            let (pool, start) = (rig.pool.clone(), handle.sleep(5 * MILLISECOND));
            drop(handle.spawn(async move {
                start.await;
                pool.reclaim_idle();
            }));
            handle.sleep(MILLISECOND / 2 * moment).await;
            event(&mut rig).await;
            rig.rest().await;
            rig.check().await;
            assert!(rig.extents() <= rig.contents.len() as u64, "the compaction was completed");
            assert_eq!(rig.pool.scrub(u64::MAX).await.unwrap(), []);
            rig.pool.export().await.unwrap();
            rig.import(disk).await.check().await;
        });
    }
}

#[test]
fn writes_and_trims_race_with_a_move() {
    for (is_shared, value) in [(false, 30), (true, 30), (false, 0), (true, 0)] {
        race(is_shared, async move |rig| rig.write(1, 1, value).await);
    }
}

#[test]
fn snapshots_clones_and_deletions_race_with_a_move() {
    race(false, async |rig| {
        rig.snapshot(1, 2).await;
        rig.write(1, 1, 30).await;
    });
    race(true, async |rig| {
        rig.clone_snapshot(2, 3).await;
        rig.write(3, 1, 30).await;
    });
    race(true, async |rig| {
        rig.delete(2).await;
        rig.write(1, 1, 30).await;
    });
    race(false, async |rig| {
        rig.delete(1).await;
        rig.pool.create_volume(volume(1, EXTENT)).await.unwrap();
        rig.contents.insert(1, [0; 16]);
    });
    race(true, async |rig| rig.trash(2).await);
}

#[test]
fn a_repair_of_a_snapshot_races_with_a_move() {
    race(true, async |rig| {
        device(&rig.pool, 2).verifier(&rig.handle).replace(CHUNK, &[30; 4096]).await.unwrap();
        [1, 2].into_iter().for_each(|number| rig.expect(number, 1, 30));
    });
}

#[test]
fn a_chunk_of_the_trash_is_not_dead() {
    run(2, |handle| async move {
        let mut rig = Rig::bloated(&handle, ram(8 * MIB), true).await;
        rig.write(1, 5, 30).await;
        rig.trash(2).await;
        rig.rest().await;
        rig.check().await;
        assert_eq!(rig.extents(), 2);
    });
}

/// Fails one request of a compaction. False if it has fewer.
async fn fail_request(handle: Handle, is_shared: bool, skip: u64) -> bool {
    let image = in_life(vec![0; 8 << 20], 1);
    let disk = Arc::new(FaultyDevice::new(image.clone()));
    let mut rig = Rig::bloated(&handle, disk.clone(), is_shared).await;
    disk.faults().inject(Fault { skip, count: 1, ..Fault::always(OperationKind::Any, IoError::Medium) });
    rig.pool.reclaim_idle();
    handle.sleep(Duration::from_secs(1)).await;
    disk.faults().clear();
    let has_failed = rig.pool.usage().compaction.moved == 0;
    if is_shared && device(&rig.pool, 2).verifier(&handle).replace(2 * CHUNK, &[40; 4096]).await.is_ok() {
        let found = rig.import(in_life(image.to_vec(), 1)).await;
        assert!(found.bytes(2).read(2 * CHUNK, 4096).await.unwrap() == [40; 4096], "a repair is durable");
    }
    if is_shared {
        // It takes effect even where it cannot be made durable.
        device(&rig.pool, 2).verifier(&handle).replace(2 * CHUNK, &[12; 4096]).await.ok();
    }
    match rig.bytes(1).write(CHUNK, &[30; 4096]).await {
        Ok(()) => rig.expect(1, 1, 30),
        Err(_) => assert!(matches!(rig.pool.health(), PoolHealth::ReadOnly(_))),
    }
    rig.pool.reclaim_idle();
    handle.sleep(Duration::from_secs(1)).await;
    rig.check().await;
    rig.import(in_life(image.to_vec(), 1)).await.check().await;
    rig.pool.resume().await.unwrap();
    rig.write(1, 1, 31).await;
    rig.rest().await;
    assert_eq!(rig.extents(), 1 + u64::from(is_shared));
    rig.import(in_life(image.to_vec(), 1)).await.check().await;
    has_failed
}

#[test]
fn each_request_of_a_move_fails() {
    for is_shared in [false, true] {
        // A move outlives some failures of the checksum log's trim, so the first success is not the end.
        let fails = |skip: &u64| {
            let skip = *skip;
            run(4, move |handle| fail_request(handle, is_shared, skip))
        };
        let failed: Vec<_> = (0..36).filter(fails).collect();
        assert!(failed.len() > 6 && failed.last() < Some(&30), "{failed:?}");
    }
}

#[test]
fn checksums_and_poison_move_with_the_data_and_survive_a_crash() {
    run(5, |handle| async move {
        let disk = in_life(vec![0; 8 << 20], 1);
        let rig = Rig::bloated(&handle, disk.clone(), false).await;
        let verifier = |rig: &Rig| device(&rig.pool, 1).verifier(&handle);
        verifier(&rig).poison(2 * CHUNK..3 * CHUNK).await.unwrap();
        let before = verifier(&rig).verify(0..EXTENT).await.unwrap();
        rig.pool.prepare_for_shutdown().await.unwrap();
        finish(&handle, &rig.pool).await;
        let rig = rig.import(in_life(disk.to_vec(), 1)).await;
        let census = verifier(&rig).census().await.unwrap();
        assert_eq!((rig.extents(), census.unverified, census.bad_offsets), (1, 0, vec![2 * CHUNK]));
        assert_eq!(verifier(&rig).verify(0..EXTENT).await.unwrap(), before);
    });
}

#[test]
fn rot_is_neither_blessed_nor_made_permanent() {
    run(6, |handle| async move {
        let disk = ram(8 * MIB);
        let rig = Rig::bloated(&handle, Arc::clone(&disk), true).await;
        let (_, offset) = rig.pool.locate_data(volume_id(1), CHUNK).unwrap();
        flip(&handle, &*disk, offset).await;
        for _ in 0..2 {
            rig.rest().await;
            assert_eq!(rig.bytes(1).read(CHUNK, 4096).await.err(), Some(IoError::Medium));
        }
        flip(&handle, &*disk, offset).await;
        rig.rest().await;
        rig.check().await;
        assert_eq!(rig.extents(), 1);
    });
}

#[test]
fn an_unreadable_chunk_is_not_read_again_and_again() {
    run(10, |handle| async move {
        let disk = Arc::new(FaultyDevice::new(ram(8 * MIB)));
        let rig = Rig::bloated(&handle, disk.clone(), true).await;
        let first = rig.pool.locate_data(volume_id(1), CHUNK).unwrap().1 / 512;
        let fault = Fault::always(OperationKind::Read, IoError::Medium);
        disk.faults().inject(Fault { range: Lba(first)..Lba(first + 1), count: 3, ..fault });
        for _ in 0..4 {
            rig.rest().await;
        }
        assert_eq!(rig.bytes(1).read(CHUNK, 4096).await.err(), Some(IoError::Medium), "the third read");
    });
}

/// Adds volume 5 in two extents. It is thick, and has no checksums that could notice a stale copy.
async fn with_thick_volume(handle: &Handle) -> Rig {
    let mut rig = Rig::new(handle, slow(ram(8 * MIB))).await;
    rig.pool.create_volume(volume(5, EXTENT)).await.unwrap();
    rig.contents.insert(5, [0; 16]);
    rig.snapshot(5, 6).await;
    rig.write(5, 1, 20).await;
    rig.delete(6).await;
    rig
}

#[test]
fn a_move_waits_for_a_write_in_flight() {
    run(12, |handle| async move {
        let mut rig = with_thick_volume(&handle).await;
        let pool = rig.pool.clone();
        futures::join!(rig.write(5, 1, 30), finish(&handle, &pool));
        assert_eq!(rig.extents(), 2);
        rig.check().await;
    });
}

#[test]
fn a_trim_during_a_move_leaves_a_thick_volume_its_space() {
    for moment in 0..10 {
        run(11, move |handle| async move {
            let mut rig = with_thick_volume(&handle).await;
            rig.pool.reclaim_idle();
            handle.sleep(MILLISECOND / 2 * moment).await;
            rig.write(5, 1, 0).await;
            assert_eq!(rig.pool.volume_usage(volume_id(5)).unwrap().mapped, EXTENT);
            rig.check().await;
        });
    }
}

#[test]
fn unverified_data_stays_so() {
    run(7, |handle| async move {
        let disk = ram(8 * MIB);
        let rig = Rig::bloated(&handle, Arc::clone(&disk), true).await;
        rig.pool.export().await.unwrap();
        flip(&handle, &*disk, rig.pool.locate_checksum(volume_id(1), CHUNK).unwrap().1).await;
        let rig = rig.import(disk).await;
        rig.rest().await;
        let checks = device(&rig.pool, 1).verifier(&handle).verify(CHUNK..2 * CHUNK).await.unwrap();
        assert!(rig.extents() == 1 && matches!(checks[..], [PageCheck::Unverified(_)]), "{checks:?}");
    });
}

#[test]
fn nothing_moves_while_a_map_is_damaged() {
    run(8, |handle| async move {
        let disk = ram(8 * MIB);
        let mut rig = Rig::bloated(&handle, Arc::clone(&disk), true).await;
        rig.write(1, 5, 30).await;
        rig.pool.export().await.unwrap();
        flip(&handle, &*disk, page_of_volume(&handle, &*disk, volume_id(2)).await + 700).await;
        let mut rig = rig.import(disk).await;
        rig.pool.reclaim_idle();
        handle.sleep(Duration::from_secs(1)).await;
        assert_eq!(rig.pool.usage().compaction.moved, 0);
        rig.delete(2).await;
        finish(&handle, &rig.pool).await;
        assert_eq!(rig.extents(), 1);
        rig.check().await;
    });
}

#[test]
fn no_write_follows_an_export() {
    for moment in 0..10 {
        run(9, move |handle| async move {
            let disk = Arc::new(RecordingDevice::new(slow(ram(8 * MIB))));
            let rig = Rig::bloated(&handle, disk.clone(), true).await;
            rig.pool.reclaim_idle();
            handle.sleep(MILLISECOND * moment).await;
            rig.pool.export().await.unwrap();
            let events = disk.recording().len();
            handle.sleep(Duration::from_secs(60)).await;
            assert_eq!(disk.recording().len(), events);
            rig.import(disk).await.check().await;
        });
    }
}

#[cfg(basalt_planted)]
#[test]
fn every_planted_bug_is_found() {
    crate::support::assert_found(&[
        ("lvol-compaction-beside-damage", nothing_moves_while_a_map_is_damaged),
        ("lvol-compaction-blesses-rot", rot_is_neither_blessed_nor_made_permanent),
        ("lvol-compaction-drops-checksums", checksums_and_poison_move_with_the_data_and_survive_a_crash),
        ("lvol-compaction-forgets-trash", a_chunk_of_the_trash_is_not_dead),
        ("lvol-compaction-under-writers", writes_and_trims_race_with_a_move),
        ("lvol-compaction-without-grace", a_move_waits_for_a_write_in_flight),
    ]);
}
