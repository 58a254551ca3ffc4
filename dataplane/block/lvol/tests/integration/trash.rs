//! Trash: deleted volumes come back whole or not at all, and give up their space when it is needed, the
//! oldest first.

use std::sync::Arc;
use std::time::Duration;

use crate::support::late::LateDevice;
use crate::support::{
    Bytes, CLUSTER, MIB, create, create_of, named_all, new_disk, ram, run, snapshot, thin, volume, volume_id,
};
use basalt_bdev::{BlockDevice, IoError};
use basalt_lvol::id::{Epoch, Generation, PurgeOrder, VolumeId};
use basalt_lvol::{LogicalVolume, Pool, PoolHealth, VolumeError, VolumeStatus};
use basalt_reactor::Handle;

/// Extents of [`pool`], and the limit for first writes.
const EXTENTS: u64 = 40;
const LIMIT: u64 = 38;

async fn pool(handle: &Handle) -> (Pool, [Arc<dyn BlockDevice>; 1]) {
    let disks = [ram(45 * MIB)];
    let pool = create(handle, &disks).await.unwrap();
    assert_eq!(pool.capacity(), EXTENTS * MIB);
    (pool, disks)
}

async fn imported(handle: &Handle, disks: &[Arc<dyn BlockDevice>]) -> Pool {
    Pool::import(handle, CLUSTER, named_all(disks)).await.unwrap()
}

/// Creates a thin volume and fills its first extents.
async fn written(handle: &Handle, pool: &Pool, number: u8, extents: u64) -> Arc<LogicalVolume> {
    let device = pool.create_volume(thin(number, 100 * MIB)).await.unwrap();
    fill(handle, &device, number, 0..extents).await.unwrap();
    device
}

async fn fill(
    handle: &Handle,
    device: &Arc<LogicalVolume>,
    byte: u8,
    extents: std::ops::Range<u64>,
) -> Result<(), IoError> {
    let bytes = Bytes::open(handle, &**device);
    for extent in extents {
        bytes.write(extent * MIB, &vec![byte; 1 << 20]).await?;
    }
    Ok(())
}

async fn delete(pool: &Pool, number: u8, order: u64) {
    pool.trash_volume(volume_id(number), Generation(11), PurgeOrder(order)).await.unwrap();
}

async fn restore_volume(pool: &Pool, number: u8) -> Result<Arc<LogicalVolume>, VolumeError> {
    pool.restore_volume(volume_id(number), Generation(12), Epoch { incarnation: 1, counter: 2 }).await
}

async fn holds(handle: &Handle, device: &Arc<LogicalVolume>, byte: u8, extents: std::ops::Range<u64>) {
    let bytes = Bytes::open(handle, &**device);
    for extent in extents {
        assert_eq!(bytes.read(extent * MIB, 512).await.unwrap(), [byte; 512], "extent {extent}");
    }
}

fn trash(pool: &Pool) -> Vec<VolumeId> {
    pool.trash().into_iter().map(|volume| volume.id).collect()
}

fn extents(bytes: u64) -> u64 {
    assert!(bytes.is_multiple_of(MIB));
    bytes / MIB
}

#[test]
fn a_deleted_volume_is_served_to_nobody_and_comes_back_whole() {
    run(1, |handle| async move {
        let (pool, disks) = pool(&handle).await;
        let device = written(&handle, &pool, 1, 5).await;
        delete(&pool, 1, 7).await;
        assert_eq!(
            Bytes::open(&handle, &*written(&handle, &pool, 2, 1).await).read(0, 512).await.unwrap(),
            [2; 512]
        );
        assert!(device.open(&handle).is_err());
        assert!(matches!(pool.volume(volume_id(1)), Some(VolumeStatus::Trash(Generation(11)))));
        let usage = pool.usage();
        assert_eq!((usage.used, usage.reclaimable, usage.volumes, usage.deleted), (MIB, 5 * MIB, 1, 1));
        // The deletion is durable, and so are all writes before it.
        drop((pool, device));
        let pool = imported(&handle, &disks).await;
        assert_eq!((trash(&pool), extents(pool.reclaimable())), (vec![volume_id(1)], 5));
        for generation in [10, 11] {
            let refused = pool.restore_volume(volume_id(1), Generation(generation), Epoch::default()).await;
            assert!(matches!(refused, Err(VolumeError::StaleRestore { .. })));
        }
        assert!(matches!(pool.snapshot(volume_id(1), snapshot(3)).await, Err(VolumeError::NotFound(_))));
        assert!(matches!(pool.rename(volume_id(1), "a").await, Err(VolumeError::Deleted(_))));
        let device = restore_volume(&pool, 1).await.unwrap();
        holds(&handle, &device, 1, 0..5).await;
        fill(&handle, &device, 9, 0..1).await.unwrap();
        drop((pool, device));
        let pool = imported(&handle, &disks).await;
        assert_eq!((trash(&pool), pool.reclaimable()), (vec![], 0));
        let Some(VolumeStatus::Ready(record, device)) = pool.volume(volume_id(1)) else {
            panic!("it is back")
        };
        assert_eq!((record.generation, record.epoch.counter), (Generation(12), 2));
        holds(&handle, &device, 1, 1..5).await;
        let late = pool.trash_volume(volume_id(1), Generation(11), PurgeOrder(7)).await;
        assert!(matches!(late, Err(VolumeError::StaleGeneration { .. })));
    });
}

#[test]
fn first_writes_purge_the_oldest_and_no_more_than_they_need() {
    run(2, |handle| async move {
        let (pool, disks) = pool(&handle).await;
        for number in 1..=3 {
            written(&handle, &pool, number, 10).await;
        }
        // Delete them in another order than they were created.
        for (number, order) in [(3, 30), (1, 31), (2, 32)] {
            delete(&pool, number, order).await;
        }
        let device = written(&handle, &pool, 4, 8).await;
        assert_eq!(trash(&pool), [3, 1, 2].map(volume_id), "as long as there is room");
        fill(&handle, &device, 4, 8..12).await.unwrap();
        handle.sleep(Duration::from_millis(50)).await;
        assert_eq!(trash(&pool), [1, 2].map(volume_id));
        fill(&handle, &device, 4, 12..LIMIT).await.unwrap();
        assert_eq!(trash(&pool), []);
        assert_eq!(fill(&handle, &device, 4, LIMIT..LIMIT + 1).await, Err(IoError::CapacityExceeded));
        assert!(matches!(restore_volume(&pool, 2).await, Err(VolumeError::NotFound(_))));
        drop((pool, device));
        let pool = imported(&handle, &disks).await;
        let Some(VolumeStatus::Ready(_, device)) = pool.volume(volume_id(4)) else { panic!("it is there") };
        holds(&handle, &device, 4, 0..LIMIT).await;
        assert_eq!(pool.volumes().len(), 1);
    });
}

#[test]
fn a_thick_volume_purges_what_it_needs_and_nothing_if_that_does_not_suffice() {
    run(3, |handle| async move {
        let (pool, _disks) = pool(&handle).await;
        let live = written(&handle, &pool, 1, 5).await;
        pool.snapshot(volume_id(1), snapshot(5)).await.unwrap();
        written(&handle, &pool, 2, 10).await;
        written(&handle, &pool, 3, 10).await;
        // The snapshot shares all extents, so its purge frees none.
        for (number, order) in [(5, 1), (2, 2), (3, 3)] {
            delete(&pool, number, order).await;
        }
        assert_eq!((extents(pool.reclaimable()), extents(pool.free())), (20, 35));
        let frees: Vec<u64> = pool.trash().iter().map(|volume| extents(volume.reclaimable)).collect();
        assert_eq!(frees, [0, 10, 10]);
        let refused = pool.create_volume(volume(6, 36 * MIB)).await.unwrap_err();
        assert!(
            matches!(refused, VolumeError::Full { needed, free } if (needed, free) == (36 * MIB, 35 * MIB))
        );
        assert_eq!(trash(&pool).len(), 3, "nothing was given up in vain");
        let thick = pool.create_volume(volume(6, 20 * MIB)).await.unwrap();
        assert_eq!(trash(&pool), [volume_id(3)]);
        assert!(pool.resize(volume_id(6), 36 * MIB).await.is_err());
        assert_eq!(trash(&pool), [volume_id(3)]);
        pool.resize(volume_id(6), 35 * MIB).await.unwrap();
        assert_eq!((trash(&pool), pool.free()), (vec![], 0));
        holds(&handle, &thick, 0, 0..35).await;
        holds(&handle, &live, 1, 0..5).await;
    });
}

#[test]
fn a_thick_volume_is_overwritten_in_a_full_pool_once_its_snapshot_was_deleted() {
    run(4, |handle| async move {
        let (pool, _disks) = pool(&handle).await;
        let thick = pool.create_volume(volume(1, 20 * MIB)).await.unwrap();
        fill(&handle, &thick, 1, 0..20).await.unwrap();
        pool.snapshot(volume_id(1), snapshot(2)).await.unwrap();
        let refused = pool.create_volume(volume(3, 20 * MIB)).await;
        assert!(matches!(refused, Err(VolumeError::Full { .. })), "that space is reserved");
        delete(&pool, 2, 1).await;
        let other = pool.create_volume(volume(3, 20 * MIB)).await.unwrap();
        assert_eq!((pool.reclaimable(), trash(&pool).len()), (0, 1));
        fill(&handle, &thick, 4, 0..20).await.unwrap();
        assert_eq!(trash(&pool), [], "it kept the volume from its own space");
        holds(&handle, &thick, 4, 0..20).await;
        holds(&handle, &other, 0, 0..20).await;
    });
}

#[test]
fn a_write_that_no_purge_would_help_purges_nothing() {
    run(5, |handle| async move {
        let (pool, _disks) = pool(&handle).await;
        let live = written(&handle, &pool, 1, LIMIT).await;
        pool.snapshot(volume_id(1), snapshot(2)).await.unwrap();
        pool.snapshot(volume_id(1), snapshot(3)).await.unwrap();
        delete(&pool, 2, 1).await;
        // The other snapshot still has all extents.
        assert_eq!(fill(&handle, &live, 4, 0..1).await, Err(IoError::CapacityExceeded));
        assert_eq!(trash(&pool), [volume_id(2)]);
        delete(&pool, 3, 2).await;
        fill(&handle, &live, 4, 0..1).await.unwrap();
        assert_eq!(trash(&pool), []);
    });
}

#[test]
fn a_request_that_was_under_way_is_in_the_volume_or_failed() {
    run(6, |handle| async move {
        let disk: Arc<dyn BlockDevice> =
            Arc::new(LateDevice::new(ram(45 * MIB), Duration::from_millis(1), Duration::from_millis(5)));
        let pool = create(&handle, &[disk]).await.unwrap();
        let device = written(&handle, &pool, 1, 3).await;
        let writes: Vec<_> = (0..6)
            .map(|extent| {
                let bytes = Bytes::open(&handle, &*device);
                handle.spawn(async move { bytes.write(extent * MIB, &[7; 512]).await })
            })
            .collect();
        handle.sleep(Duration::from_millis(2)).await;
        delete(&pool, 1, 1).await;
        let device = restore_volume(&pool, 1).await.unwrap();
        for (extent, write) in (0..).zip(writes) {
            match write.await {
                Ok(()) => holds(&handle, &device, 7, extent..extent + 1).await,
                Err(error) => assert_eq!(error, IoError::DeviceGone),
            }
        }
    });
}

#[test]
fn a_deleted_volume_can_be_deleted_for_good_or_again() {
    run(7, |handle| async move {
        let (pool, _disks) = pool(&handle).await;
        written(&handle, &pool, 1, 3).await;
        delete(&pool, 1, 5).await;
        let checkpoint = pool.last_checkpoint();
        delete(&pool, 1, 5).await;
        assert_eq!(pool.last_checkpoint(), checkpoint, "it is known already");
        delete(&pool, 1, 6).await;
        assert_eq!(pool.trash()[0].order, PurgeOrder(6));
        pool.delete_volume(volume_id(1), Generation(11)).await.unwrap();
        assert_eq!((pool.free(), pool.reclaimable()), (pool.capacity(), 0));
        assert!(matches!(
            pool.trash_volume(volume_id(1), Generation(11), PurgeOrder(6)).await,
            Err(VolumeError::NotFound(_))
        ));
    });
}

#[test]
fn volumes_in_service_that_fill_the_pool_leave_the_trash_alone() {
    run(8, |handle| async move {
        let (pool, _disks) = pool(&handle).await;
        let live = written(&handle, &pool, 2, 0).await;
        Bytes::open(&handle, &*live).write(0, &[2; 512]).await.unwrap();
        written(&handle, &pool, 3, 1).await;
        pool.create_volume(volume(1, LIMIT * MIB)).await.unwrap();
        delete(&pool, 3, 1).await;
        // A hole in a chunk that the volume has.
        Bytes::open(&handle, &*live).write(8192, &[2; 512]).await.unwrap();
        handle.sleep(Duration::from_millis(50)).await;
        assert_eq!(trash(&pool), [volume_id(3)]);
        assert_eq!(fill(&handle, &live, 2, 1..2).await, Err(IoError::CapacityExceeded));
        assert_eq!(trash(&pool), [volume_id(3)]);
    });
}

#[test]
fn a_first_write_does_not_wait_for_each_deleted_snapshot() {
    run(9, |handle| async move {
        let disk: Arc<dyn BlockDevice> =
            Arc::new(LateDevice::new(ram(45 * MIB), Duration::from_millis(20), Duration::from_millis(30)));
        let pool = create(&handle, &[disk]).await.unwrap();
        let live = written(&handle, &pool, 1, 1).await;
        // They free nothing, and were deleted before the one that does.
        for number in 10..90 {
            pool.snapshot(volume_id(1), snapshot(number)).await.unwrap();
            delete(&pool, number, u64::from(number)).await;
        }
        written(&handle, &pool, 2, LIMIT - 1).await;
        delete(&pool, 2, 1000).await;
        let began = handle.now();
        fill(&handle, &live, 1, 2..5).await.unwrap();
        assert!(handle.now() - began < Duration::from_secs(5), "{:?}", handle.now() - began);
    });
}

#[test]
fn two_thick_volumes_share_what_one_purge_gives() {
    run(10, |handle| async move {
        let (pool, _disks) = pool(&handle).await;
        written(&handle, &pool, 1, LIMIT).await;
        delete(&pool, 1, 1).await;
        let (one, other) =
            futures::join!(pool.create_volume(volume(2, 10 * MIB)), pool.create_volume(volume(3, 10 * MIB)));
        assert!(one.is_ok() && other.is_ok(), "{:?} {:?}", one.err(), other.err());
    });
}

#[test]
fn a_snapshot_does_not_take_the_space_that_a_new_volume_has_purged_for() {
    run(12, |handle| async move {
        let (pool, _disks) = pool(&handle).await;
        pool.create_volume(volume(1, 10 * MIB)).await.unwrap();
        written(&handle, &pool, 2, 20).await;
        delete(&pool, 2, 1).await;
        // 10 extents are free and 20 are in the trash. The snapshot would reserve 10.
        let (created, taken) =
            futures::join!(pool.create_volume(volume(3, 25 * MIB)), pool.snapshot(volume_id(1), snapshot(4)));
        assert!(created.is_ok(), "the trash was purged in vain: {:?}", created.err());
        assert!(matches!(taken, Err(VolumeError::Full { .. })), "{:?}", taken.err());
        pool.create_volume(volume(5, 5 * MIB)).await.expect("the hold has ended");
    });
}

#[test]
fn many_deletions_at_once_find_room_for_their_marks() {
    run(11, |handle| async move {
        let disks = [ram(45 * MIB)];
        let pool = create_of(&handle, vec![new_disk("disk", Arc::clone(&disks[0]))], 64 << 10).await.unwrap();
        // Each of these extents has a page of the map to itself.
        let sparse = pool.create_volume(thin(1, 16 << 30)).await.unwrap();
        let bytes = Bytes::open(&handle, &*sparse);
        for at in 0..500 {
            bytes.write(at * 256 * (64 << 10), &[1; 512]).await.unwrap();
        }
        let mut numbers = Vec::new();
        for number in 2..=u8::MAX {
            match pool.snapshot(volume_id(1), snapshot(number)).await {
                Ok(_) => numbers.push(number),
                Err(VolumeError::MetadataFull) => break,
                Err(error) => panic!("{error}"),
            }
        }
        let deletions = numbers.iter().map(|number| delete(&pool, *number, u64::from(*number)));
        assert!(numbers.len() < 250, "the metadata areas are full");
        futures::future::join_all(deletions).await;
        assert!(matches!(pool.health(), PoolHealth::Online), "{:?}", pool.health());
        assert_eq!(pool.usage().snapshots, 0);
        drop(pool);
        assert_eq!(imported(&handle, &disks).await.usage().snapshots, 0);
    });
}
