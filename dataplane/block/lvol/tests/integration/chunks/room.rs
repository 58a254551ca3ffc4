//! Full pools: reservations of thick volumes, expendable snapshots, loose chunks and borrowed metadata.

use std::sync::Arc;
use std::time::Duration;

use basalt_bdev::{BlockDevice, IoError};
use basalt_lvol::id::{Epoch, Generation};
use basalt_lvol::layout::Expendable;
use basalt_lvol::{PoolHealth, VolumeError, VolumeStatus, inspect};
use basalt_reactor::Handle;
use futures::future::join_all;

use super::{CHUNK, EXTENT, PAGE, Rig};
use crate::support::late::LateDevice;
use crate::support::{Bytes, MIB, in_life, named_all, new_disk, ram, run, snapshot, thin, volume, volume_id};

/// Runs a test in an empty pool.
fn in_pool(test: impl AsyncFn(Rig, Arc<dyn BlockDevice>) + 'static) {
    run(1, move |handle: Handle| async move {
        let disk = ram(12 * MIB);
        test(Rig::new(&handle, Arc::clone(&disk)).await, disk).await;
    });
}

#[test]
pub(super) fn a_thick_volume_is_overwritten_in_a_pool_that_a_neighbour_has_filled() {
    in_pool(async |mut rig, disk| {
        rig.create_full(1, 8 * EXTENT, false).await;
        rig.snapshot(1, 2).await;
        rig.write(1, 1, 5).await;
        rig.snapshot(1, 3).await;
        // The space of a trim of shared data is reserved too, and so is all after an import.
        rig.try_write(1, 0..2 * EXTENT, 0).await.unwrap();
        rig.pool.export().await.unwrap();
        let mut rig = rig.import(disk).await;
        assert_eq!(rig.space(1)[2], 8 * 16);
        rig.fill(9).await;
        assert!(rig.pool.usage().is_full());
        let refused = rig.pool.create_volume(volume(8, EXTENT * PAGE)).await;
        assert!(matches!(refused, Err(VolumeError::Full { .. })), "{refused:?}");
        for page in (0..8 * EXTENT).map(|page| page * 37 % (8 * EXTENT)) {
            let (pool, mut write) = (rig.pool.clone(), std::pin::pin!(rig.write(1, page, 6)));
            std::future::poll_fn(|context| {
                assert_eq!(pool.usage().reserve_missing, 0, "while page {page} is written");
                context.waker().wake_by_ref();
                write.as_mut().poll(context)
            })
            .await;
        }
        assert_eq!((rig.pool.reserved(), rig.pool.usage().reserve_missing), (0, 0));
        rig.check().await;
    });
}

#[test]
fn neither_a_snapshot_nor_a_restore_takes_a_reservation_that_the_pool_lacks() {
    in_pool(async |mut rig, _| {
        rig.create_full(1, 10 * EXTENT, false).await;
        rig.snapshot(1, 2).await;
        rig.trash(2).await;
        assert_eq!(rig.pool.reserved(), 0, "the trash gives way");
        rig.create(8, 12 * EXTENT, false).await;
        let refused = rig.pool.snapshot(volume_id(1), snapshot(3)).await;
        assert!(matches!(refused, Err(VolumeError::Full { .. })), "{refused:?}");
        let refused = rig.pool.restore_volume(volume_id(2), Generation(12), Epoch::default()).await;
        assert!(matches!(refused, Err(VolumeError::Full { .. })), "{refused:?}");
        assert_eq!((rig.pool.trash().len(), rig.pool.reserved()), (1, 0));
        rig.fill(9).await;
        rig.overwrite(1, 7).await.unwrap();
        for (generation, is_taken) in [(9, false), (10, true)] {
            rig.pool.waive_reservation(volume_id(1), Generation(generation));
            assert_eq!(rig.pool.snapshot(volume_id(1), snapshot(3)).await.is_ok(), is_taken);
        }
        rig.contents.remove(&2);
        rig.check().await;
    });
}

#[test]
fn a_pool_that_cannot_cover_its_reservations_serves_and_tells_what_is_missing() {
    run(5, |handle| async move {
        let (lead, member) = (ram(12 * MIB), ram(8 * MIB));
        let mut rig = Rig::new(&handle, Arc::clone(&lead)).await;
        rig.create_full(1, 20 * EXTENT, false).await;
        rig.create(9, EXTENT, true).await;
        rig.pool.add_disk(new_disk("member", member)).await.unwrap();
        rig.snapshot(1, 2).await;
        rig.pool.export().await.unwrap();
        // The member has only free space, and its part of the checksum table.
        let rig = rig.import(lead).await;
        let usage = rig.pool.usage();
        assert!(usage.reserve_missing > 0 && usage.is_full(), "{usage:?}");
        assert_eq!(usage.reserve_missing, 20 * EXTENT * PAGE - rig.pool.free());
        assert_eq!(rig.bytes(9).write(0, &[9; 4096]).await, Err(IoError::CapacityExceeded));
        rig.bytes(1).write(0, &[1; 4096]).await.unwrap();
        rig.check().await;
    });
}

#[test]
pub(super) fn the_trash_gives_way_to_a_thick_volume_beside_a_busy_neighbour() {
    run(6, |handle| async move {
        let disk = LateDevice::new(ram(12 * MIB), Duration::ZERO, Duration::from_millis(100));
        let mut rig = Rig::new(&handle, Arc::new(disk)).await;
        for (number, extents) in [(1, 1), (3, 12)] {
            rig.create(number, extents * EXTENT, false).await;
            rig.snapshot(number, number + 1).await;
        }
        rig.trash(2).await;
        rig.create(5, (rig.pool.free() - rig.pool.reserved()) / PAGE / EXTENT * EXTENT, false).await;
        // Each write of the neighbour drops a reference, which is pending until the next commit. Fewer
        // writers, or a wider stagger, fall into step and leave moments in which nothing is pending.
        let neighbours = (0..8).map(async |writer| {
            handle.sleep(Duration::from_millis(70 * writer)).await;
            for chunk in 24 * writer..24 * (writer + 1) {
                rig.bytes(3).write(chunk * CHUNK * PAGE, &[3; 4 * 4096]).await.unwrap();
            }
        });
        let write = async {
            handle.sleep(Duration::from_secs(1)).await;
            let began = handle.now();
            rig.bytes(1).write(0, &vec![1; 64 * 4096]).await.unwrap();
            handle.now().since(began)
        };
        let (waited, _) = futures::join!(write, join_all(neighbours));
        assert!(waited < Duration::from_secs(3), "it waits {waited:?} for the neighbour's later writes");
        assert_eq!(rig.pool.trash(), []);
    });
}

#[test]
fn an_expendable_snapshot_gives_way_to_a_write_and_no_other_does() {
    in_pool(async |mut rig, disk| {
        rig.create_full(1, 17 * EXTENT, true).await;
        rig.create_full(5, EXTENT, true).await;
        for (origin, number) in [(1, 2), (5, 6)] {
            rig.snapshot(origin, number).await;
            rig.pool.set_expendable(volume_id(number), Some(Expendable::Idle)).await.unwrap();
        }
        rig.pool.set_expendable(volume_id(2), None).await.unwrap();
        rig.overwrite(1, 2).await.unwrap_err();
        rig.pool.set_expendable(volume_id(2), Some(Expendable::Idle)).await.unwrap();
        rig.pool.export().await.unwrap();
        let mut rig = rig.import(disk).await;
        rig.overwrite(1, 3).await.unwrap();
        assert!(matches!(rig.pool.set_expendable(volume_id(2), None).await, Err(VolumeError::NotFound(_))));
        assert!(matches!(rig.pool.volume(volume_id(6)), Some(VolumeStatus::Ready(..))), "it holds nothing");
        assert_eq!(rig.pool.usage().expendable_dropped, 1);
        rig.contents.remove(&2);
        rig.check().await;
    });
}

#[test]
fn an_expendable_snapshot_gives_its_reservation_to_a_new_volume_that_fits_then() {
    in_pool(async |mut rig, _| {
        rig.create_full(1, 10 * EXTENT, false).await;
        rig.snapshot(1, 2).await;
        rig.pool.set_expendable(volume_id(2), Some(Expendable::Idle)).await.unwrap();
        rig.pool.create_volume(volume(8, 100 * MIB)).await.unwrap_err();
        assert_eq!(rig.pool.usage().expendable_dropped, 0);
        rig.create(8, 15 * EXTENT, false).await;
        assert_eq!(rig.pool.usage().expendable_dropped, 1);
    });
}

#[test]
fn a_snapshot_in_use_gives_way_only_to_a_write_and_after_idle_ones() {
    in_pool(async |mut rig, _| {
        for (origin, mark) in [(1, Expendable::InUse), (3, Expendable::Idle)] {
            rig.create_full(origin, 6 * EXTENT, true).await;
            rig.snapshot(origin, origin + 1).await;
            rig.pool.set_expendable(volume_id(origin + 1), Some(mark)).await.unwrap();
            rig.overwrite(origin, 2).await.unwrap();
        }
        rig.create_full(5, rig.pool.free() / PAGE, true).await;
        rig.pool.create_volume(volume(8, 8 * EXTENT * PAGE)).await.unwrap_err();
        assert_eq!([2, 4].map(|number| rig.pool.volume(volume_id(number)).is_some()), [true, false]);
        rig.create_full(6, 8 * EXTENT, true).await;
        assert_eq!(rig.pool.usage().expendable_dropped, 2);
        rig.contents.retain(|number, _| ![2, 4].contains(number));
        rig.check().await;
    });
}

#[test]
fn an_expendable_snapshot_stays_if_its_deletion_gains_nothing() {
    in_pool(async |mut rig, _| {
        // A user's snapshot keeps all that base 2 has. Volume 5 keeps all that base 6 has.
        rig.create_full(1, 2 * EXTENT, false).await;
        rig.create(5, 4 * EXTENT, true).await;
        rig.write(5, 0, 1).await;
        for (origin, number) in [(1, 2), (1, 3), (5, 6)] {
            rig.snapshot(origin, number).await;
            let mark = (number != 3).then_some(Expendable::Idle);
            rig.pool.set_expendable(volume_id(number), mark).await.unwrap();
        }
        rig.write(1, 0, 2).await;
        rig.write(5, EXTENT, 2).await;
        rig.fill(9).await;
        rig.try_write(5, 2 * EXTENT..3 * EXTENT, 3).await.unwrap_err();
        assert_eq!(rig.pool.usage().expendable_dropped, 0);
        rig.write(5, 0, 4).await;
        assert_eq!([2, 6].map(|number| rig.pool.volume(volume_id(number)).is_some()), [true, false]);
    });
}

#[test]
fn a_snapshot_from_the_trash_does_not_fill_the_pool_of_thin_volumes() {
    in_pool(async |mut rig, _| {
        rig.create_full(1, EXTENT, true).await;
        rig.snapshot(1, 2).await;
        rig.overwrite(1, 2).await.unwrap();
        rig.trash(2).await;
        rig.create(3, (rig.pool.capacity() / PAGE / EXTENT * 95 / 100 - 1) * EXTENT, false).await;
        let refused = rig.pool.restore_volume(volume_id(2), Generation(12), Epoch::default()).await;
        assert!(matches!(refused, Err(VolumeError::Full { .. })), "{refused:?}");
        rig.delete(3).await;
        rig.check().await;
    });
}

#[test]
fn loose_chunks_serve_any_write_and_become_a_thick_volume() {
    run(2, |handle| async move {
        let mut rig = Rig::new(&handle, ram(12 * MIB)).await;
        let chunks = rig.fill(1).await;
        assert_eq!(chunks, rig.pool.capacity() / EXTENT / PAGE * 95 / 100 * 16);
        let thin_out = async |rig: &mut Rig, number: u8| {
            for chunk in (0..rig.contents[&number].len() as u64 / CHUNK).step_by(2) {
                rig.try_write(number, chunk * CHUNK..(chunk + 1) * CHUNK, 0).await.unwrap();
            }
        };
        thin_out(&mut rig, 1).await;
        rig.create_full(2, chunks / 32 * EXTENT, true).await;
        thin_out(&mut rig, 2).await;
        rig.create(3, chunks / 64 * EXTENT, false).await;
        rig.check().await;
    });
}

#[test]
pub(super) fn scattered_maps_of_many_snapshots_borrow_space_and_give_it_back() {
    run(3, |handle| async move {
        let small = in_life(vec![0; 8 << 20], 1);
        let rig = Rig::with_extents(&handle, small.clone(), 16).await;
        rig.pool.export().await.unwrap();
        let mut image = small.to_vec();
        image.resize(40 << 20, 0);
        let disk = in_life(image, 1);
        let mut rig = rig.import(disk.clone()).await;
        rig.pool.grow_disk(0).await.unwrap();
        // Each snapshot has a copy of each of the leaves.
        const LEAVES: u64 = 12;
        let bytes = Bytes::open(&handle, &*rig.pool.create_volume(thin(1, LEAVES * 16 * MIB)).await.unwrap());
        for number in 10..160 {
            for leaf in 0..LEAVES {
                bytes.write(leaf * 16 * MIB + PAGE, &[number; 4096]).await.unwrap();
            }
            rig.pool.snapshot(volume_id(1), snapshot(number)).await.unwrap();
        }
        let before = rig.pool.usage();
        assert!(before.metadata_used > 4 * MIB && before.metadata_borrowed > MIB, "{before:?}");
        assert_eq!(rig.pool.scrub(u64::MAX).await.unwrap(), []);
        // The process ends with more changed leaves than the pool has free pages after an import.
        let other = rig.pool.create_volume(thin(3, 110 * 16 * MIB)).await.unwrap();
        let bytes = Bytes::open(&handle, &*other);
        for leaf in 0..110 {
            bytes.write(leaf * 16 * MIB + PAGE, &[3; 4096]).await.unwrap();
        }
        let disk: Arc<dyn BlockDevice> = in_life(disk.to_vec(), 1);
        rig = rig.import(Arc::clone(&disk)).await;
        assert!(matches!(rig.pool.health(), PoolHealth::Online));
        assert_eq!(inspect(&handle, named_all(&[disk])).await.unwrap().findings, []);
        rig.delete(3).await;
        rig.create(2, rig.pool.free() * 3 / 4 / (16 * PAGE) * 16, false).await;
        rig.overwrite(2, 2).await.unwrap();
        assert_eq!(rig.pool.scrub(u64::MAX).await.unwrap(), [], "no data has hit a page");
        for number in 10..160 {
            assert!(rig.bytes(number).read(5 * 16 * MIB + PAGE, 4096).await.unwrap() == [number; 4096]);
            rig.delete(number).await;
        }
        rig.rest().await;
        assert!(rig.pool.usage().metadata_borrowed <= 2 * LEAVES * PAGE, "{:?}", rig.pool.usage());
        assert!(matches!(rig.pool.health(), PoolHealth::Online));
    });
}

#[test]
fn each_chunk_is_charged_once_and_a_deletion_frees_what_was_told() {
    run(4, |handle| async move {
        let mut rig = Rig::new(&handle, ram(12 * MIB)).await;
        rig.create_full(1, 2 * EXTENT, true).await;
        rig.snapshot(1, 2).await;
        rig.clone_snapshot(2, 4).await;
        for (number, chunk) in [(1, 0), (1, 1), (1, 20), (4, 1), (4, 20), (4, 30)] {
            rig.write(number, chunk * CHUNK + 1, 7).await;
        }
        rig.snapshot(1, 3).await;
        rig.write(1, 0, 8).await;
        assert_eq!(
            [1, 2, 3, 4].map(|number| rig.space(number)),
            [[35, 1, 0], [0, 2, 0], [1, 1, 0], [3, 3, 0]]
        );
        for number in [2, 3, 4, 1] {
            let (before, exclusive) = (rig.chunks(), rig.space(number)[1]);
            assert_eq!(rig.contents.keys().map(|number| rig.space(*number)[0]).sum::<u64>(), before);
            rig.delete(number).await;
            rig.rest().await;
            assert_eq!(rig.chunks(), before - exclusive, "volume {number}");
            rig.check().await;
        }
    });
}
