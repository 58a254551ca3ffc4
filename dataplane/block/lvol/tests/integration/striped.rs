//! Striped pools: extents come from the disks in turn.

use std::sync::Arc;

use crate::support::{
    Bytes, CLUSTER, MIB, create_as, named, named_all, ram, run, snapshot, thin, volume, volume_id,
};
use basalt_bdev::{BlockDevice, IoError};
use basalt_device_mem::{Fault, FaultyDevice, OperationKind};
use basalt_lvol::layout::{DiskLayout, EXTENT_BYTES};
use basalt_lvol::{LogicalVolume, NewPoolDisk, Pool, VolumeStatus, inspect};
use basalt_reactor::Handle;

async fn striped(handle: &Handle, disks: &[Arc<dyn BlockDevice>]) -> Pool {
    let new = named_all(disks).into_iter();
    let new = new.map(|disk| NewPoolDisk { disk, overwrite_foreign_data: false }).collect();
    create_as(handle, new, EXTENT_BYTES, DiskLayout::Striped).await.unwrap()
}

/// Marks an extent of a volume, so that it can be found on a disk. A whole first chunk begins a new extent.
async fn mark(bytes: &Bytes, volume: u8, extent: u64) {
    let mark = [u64::from(volume), extent].map(u64::to_le_bytes).concat().repeat(4096);
    bytes.write(extent * MIB, &mark).await.unwrap();
}

/// Finds the disk of each extent of a volume by the marks.
async fn where_it_lies(
    handle: &Handle,
    pool: &Pool,
    disks: &[Arc<dyn BlockDevice>],
    volume: u8,
) -> Vec<usize> {
    let mut found = Vec::new();
    for (index, (disk, status)) in disks.iter().zip(pool.disks()).enumerate() {
        let bytes = Bytes::open(handle, &**disk);
        for extent in 0..status.record.extents {
            let content = bytes.read(status.record.data_offset + extent * MIB, 512).await.unwrap();
            let field = |at: usize| u64::from_le_bytes(content[at..at + 8].try_into().unwrap());
            if field(0) == u64::from(volume) && content[..16] == content[496..] {
                found.push((field(8), index));
            }
        }
    }
    found.sort_unstable();
    assert!(found.iter().zip(0..).all(|((extent, _), expected)| *extent == expected), "each once: {found:?}");
    found.into_iter().map(|(_, disk)| disk).collect()
}

fn device(pool: &Pool, number: u8) -> Arc<LogicalVolume> {
    match pool.volume(volume_id(number)) {
        Some(VolumeStatus::Ready(_, device)) => device,
        other => panic!("volume {number}: {other:?}"),
    }
}

/// Number of extents on each of three disks.
fn shares(disks: &[usize]) -> [usize; 3] {
    [0, 1, 2].map(|disk| disks.iter().filter(|of| **of == disk).count())
}

#[test]
fn thick_and_thin_volumes_are_spread_over_all_disks() {
    run(1, |handle| async move {
        let disks = [ram(24 * MIB), ram(20 * MIB), ram(20 * MIB)];
        let pool = striped(&handle, &disks).await;
        let thick = pool.create_volume(volume(1, 12 * MIB)).await.unwrap();
        let bytes = Bytes::open(&handle, &*thick);
        for extent in 0..12 {
            mark(&bytes, 1, extent).await;
        }
        let found = where_it_lies(&handle, &pool, &disks, 1).await;
        assert_eq!(shares(&found), [4; 3]);
        assert!(found.windows(3).all(|three| shares(three) == [1; 3]), "{found:?}");
        // Write the extents in any order.
        let volume = pool.create_volume(thin(2, 100 * MIB)).await.unwrap();
        let other = pool.create_volume(thin(3, 100 * MIB)).await.unwrap();
        let (bytes, neighbour) = (Bytes::open(&handle, &*volume), Bytes::open(&handle, &*other));
        for step in 0..12 {
            mark(&bytes, 2, step * 5 % 12).await;
            mark(&neighbour, 3, step).await;
        }
        for number in [2, 3] {
            let found = where_it_lies(&handle, &pool, &disks, number).await;
            assert!(found.windows(3).all(|three| shares(three) == [1; 3]), "{found:?}");
        }
        // After a snapshot the origin's extents move to the same disks.
        pool.snapshot(volume_id(2), snapshot(4)).await.unwrap();
        bytes.write(MIB, &vec![0x77; 1 << 20]).await.unwrap();
        assert_eq!(bytes.read(MIB, 1 << 20).await.unwrap(), vec![0x77; 1 << 20]);
    });
}

#[test]
fn a_volume_that_grows_goes_on_with_the_turn() {
    run(2, |handle| async move {
        let disks = [ram(24 * MIB), ram(20 * MIB), ram(20 * MIB)];
        let pool = striped(&handle, &disks).await;
        let thick = pool.create_volume(volume(1, 4 * MIB)).await.unwrap();
        pool.resize(volume_id(1), 9 * MIB).await.unwrap();
        let bytes = Bytes::open(&handle, &*thick);
        for extent in 0..9 {
            assert_eq!(bytes.read(extent * MIB, 1 << 20).await.unwrap(), vec![0; 1 << 20]);
            mark(&bytes, 1, extent).await;
        }
        let found = where_it_lies(&handle, &pool, &disks, 1).await;
        assert!(found.windows(3).all(|three| shares(three) == [1; 3]), "{found:?}");
    });
}

#[test]
fn disks_of_unequal_size_are_used_to_their_ends() {
    run(3, |handle| async move {
        // The disks have 5, 11 and 31 extents.
        let disks = [ram(10 * MIB), ram(12 * MIB), ram(32 * MIB)];
        let pool = striped(&handle, &disks).await;
        assert_eq!(pool.capacity(), 47 * MIB);
        let thick = pool.create_volume(volume(1, 47 * MIB)).await.unwrap();
        assert_eq!(pool.free(), 0);
        let bytes = Bytes::open(&handle, &*thick);
        for extent in 0..47 {
            mark(&bytes, 1, extent).await;
        }
        let found = where_it_lies(&handle, &pool, &disks, 1).await;
        assert_eq!(shares(&found), [5, 11, 31]);
        assert_eq!(shares(&found[..15]), [5; 3]);
        assert_eq!(shares(&found[15..27]), [0, 6, 6]);
    });
}

#[test]
fn a_striped_volume_keeps_the_promises_of_block_devices() {
    run(4, |handle| async move {
        let pool = striped(&handle, &[ram(16 * MIB), ram(8 * MIB), ram(9 * MIB)]).await;
        let thick = pool.create_volume(volume(1, 4 * MIB)).await.unwrap();
        basalt_bdev::conformance::run(handle.clone(), &*thick, 14).await;
        let thin = pool.create_volume(thin(2, 4 * MIB)).await.unwrap();
        basalt_bdev::conformance::run(handle.clone(), &*thin, 15).await;
        pool.snapshot(volume_id(2), snapshot(3)).await.unwrap();
        basalt_bdev::conformance::run(handle, &*thin, 16).await;
    });
}

#[test]
fn the_layout_is_the_pools_for_good() {
    run(5, |handle| async move {
        let disks = [ram(24 * MIB), ram(20 * MIB), ram(20 * MIB)];
        let pool = striped(&handle, &disks[..2]).await;
        pool.create_volume(thin(1, 100 * MIB)).await.unwrap();
        drop(pool);
        let seen = inspect(&handle, named_all(&disks[..2])).await.unwrap();
        assert_eq!((seen.layout, seen.layout.to_string()), (DiskLayout::Striped, "striped".to_owned()));
        let pool = Pool::import(&handle, CLUSTER, named_all(&disks[..2])).await.unwrap();
        assert_eq!(pool.layout(), DiskLayout::Striped);
        // A new disk joins the stripes.
        let new = NewPoolDisk { disk: named("disk-2", &disks[2]), overwrite_foreign_data: false };
        pool.add_disk(new).await.unwrap();
        let bytes = Bytes::open(&handle, &*device(&pool, 1));
        for extent in 0..12 {
            mark(&bytes, 1, extent).await;
        }
        assert_eq!(shares(&where_it_lies(&handle, &pool, &disks, 1).await), [4; 3]);
        bytes.flush().await.unwrap();
        drop((bytes, pool));
        let pool = Pool::import(&handle, CLUSTER, named_all(&disks)).await.unwrap();
        assert_eq!(pool.layout(), DiskLayout::Striped);
        let bytes = Bytes::open(&handle, &*device(&pool, 1));
        for extent in 0..12 {
            let content = bytes.read(extent * MIB, 512).await.unwrap();
            assert_eq!(content[8..16], extent.to_le_bytes());
        }
    });
}

#[test]
fn a_disk_that_is_gone_takes_only_what_lies_on_it() {
    run(41, |handle| async move {
        let faulty = FaultyDevice::new(ram(16 * MIB));
        let faults = Arc::clone(faulty.faults());
        let disks: [Arc<dyn BlockDevice>; 2] = [ram(16 * MIB), Arc::new(faulty)];
        let pool = striped(&handle, &disks).await;
        let [both, first, second] = [(1, 2 * MIB), (2, MIB), (3, MIB)];
        for (number, size) in [both, first, second] {
            pool.create_volume(volume(number, size)).await.unwrap();
            let bytes = Bytes::open(&handle, &*device(&pool, number));
            for extent in 0..size / MIB {
                mark(&bytes, number, extent).await;
            }
            bytes.flush().await.unwrap();
        }
        let places = where_it_lies(&handle, &pool, &disks, 1).await;
        let lost = places.iter().position(|disk| *disk == 1).unwrap() as u64;
        let kept = 1 - lost;
        let of_one_disk = if where_it_lies(&handle, &pool, &disks, 2).await == [1] { 2 } else { 3 };
        let alone = Bytes::open(&handle, &*device(&pool, of_one_disk));
        let bytes = Bytes::open(&handle, &*device(&pool, 1));
        faults.inject(Fault::always(OperationKind::Any, IoError::DeviceGone));
        // Hosts wait for a device that is gone, with all their requests; a medium error is that of one
        // request.
        assert_eq!(bytes.read(lost * MIB, 512).await, Err(IoError::Medium));
        assert_eq!(bytes.write(lost * MIB, &[1; 512]).await, Err(IoError::Medium));
        assert_eq!(bytes.flush().await, Err(IoError::Medium));
        assert!(bytes.read(kept * MIB, 512).await.is_ok());
        bytes.write(kept * MIB, &[1; 512]).await.unwrap();
        assert_eq!(alone.read(0, 512).await, Err(IoError::DeviceGone), "nothing of it is elsewhere");
    });
}

#[test]
fn a_volume_on_several_disks_is_gone_when_its_pool_is_closed() {
    run(42, |handle| async move {
        let pool = striped(&handle, &[ram(16 * MIB), ram(16 * MIB)]).await;
        let device = pool.create_volume(thin(1, 8 * MIB)).await.unwrap();
        let bytes = Bytes::open(&handle, &*device);
        for extent in 0..2 {
            mark(&bytes, 1, extent).await;
        }
        drop(pool);
        assert_eq!(bytes.write(2 * MIB, &[1; 512]).await, Err(IoError::DeviceGone), "nobody gives it space");
        assert!(bytes.read(0, 512).await.is_ok(), "the disks are there");
    });
}

#[test]
fn without_stripes_volumes_spread_over_the_disks_and_each_stays_on_one() {
    run(1, |handle| async move {
        let disks = [(); 3].map(|()| ram(32 * MIB));
        let mut pool = crate::support::create(&handle, &disks).await.unwrap();
        for number in 0..6 {
            let new = if number < 2 { volume(number, 4 * MIB) } else { thin(number, 4 * MIB) };
            pool.create_volume(new).await.unwrap();
        }
        for extent in 0..4 {
            for number in 0..6 {
                let bytes = Bytes::open(&handle, &*device(&pool, number));
                bytes.write(extent * MIB, &vec![1; 4096 << (2 * extent)]).await.unwrap();
            }
            pool.export().await.unwrap();
            pool = Pool::import(&handle, CLUSTER, named_all(&disks)).await.unwrap();
        }
        let volumes_on = |disk| (0..6).filter(|number| pool.needs_disk(volume_id(*number), disk)).count();
        assert_eq!([0, 1, 2].map(volumes_on), [2, 2, 2]);
    });
}
