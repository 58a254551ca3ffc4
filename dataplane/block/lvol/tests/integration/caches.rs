//! Volatile write caches: acknowledged writes survive the end of the process, and flushed ones a power
//! failure.

use std::sync::Arc;

use crate::support::{
    Bytes, CLUSTER, MIB, create, create_as, in_life, named_all, new_disk, ram, run, thin, volume_id,
};
use basalt_bdev::{BlockDevice, BlockSize, IoError};
use basalt_clock::SeededRandom;
use basalt_device_mem::{Fault, FaultyDevice, ImageDevice, OperationKind, RecordingDevice};
use basalt_lvol::layout::{DamageReason, DiskLayout, EXTENT_BYTES};
use basalt_lvol::{GrowError, Pool, PoolHealth, ReadOnlyReason, VolumeStatus};
use basalt_reactor::Handle;

async fn striped(handle: &Handle, devices: &[Arc<ImageDevice>]) -> Pool {
    let disk = |device: &Arc<ImageDevice>| Arc::clone(device) as Arc<dyn BlockDevice>;
    let disks = devices.iter().enumerate().map(|(index, device)| new_disk(&index.to_string(), disk(device)));
    create_as(handle, disks.collect(), EXTENT_BYTES, DiskLayout::Striped).await.unwrap()
}

async fn imported(handle: &Handle, devices: &[Arc<ImageDevice>]) -> Pool {
    let devices: Vec<_> = devices.iter().map(|device| Arc::clone(device) as Arc<dyn BlockDevice>).collect();
    Pool::import(handle, CLUSTER, named_all(&devices)).await.unwrap()
}

fn volume(handle: &Handle, pool: &Pool, number: u8) -> Bytes {
    match pool.volume(volume_id(number)) {
        Some(VolumeStatus::Ready(_, device)) => Bytes::open(handle, &*device),
        other => panic!("volume {number} is {other:?}"),
    }
}

#[test]
fn a_flush_while_a_disk_is_added_covers_what_was_written_before() {
    run(1, |handle| async move {
        let disk = in_life(vec![0; 16 << 20], 1);
        let pool = create(&handle, &[Arc::clone(&disk) as Arc<dyn BlockDevice>]).await.unwrap();
        pool.create_volume(thin(1, MIB)).await.unwrap();
        let bytes = volume(&handle, &pool, 1);
        bytes.write(0, &[7; 4096]).await.unwrap();
        // A disk that can be read and not be written.
        let full = FaultyDevice::new(in_life(vec![0; 16 << 20], 1));
        full.faults().inject(Fault::always(OperationKind::Write, IoError::Medium));
        pool.add_disk(new_disk("full", Arc::new(full))).await.unwrap_err();
        bytes.flush().await.unwrap();
        // Power fails.
        let pool = imported(&handle, &[in_life(disk.to_vec(), 2)]).await;
        assert_eq!(volume(&handle, &pool, 1).read(0, 4096).await, Ok(vec![7; 4096]));
    });
}

#[test]
fn a_disk_whose_cache_is_new_takes_nothing_from_volumes_that_are_not_on_it() {
    run(2, |handle| async move {
        let both = [in_life(vec![0; 16 << 20], 1), in_life(vec![0; 16 << 20], 1)];
        drop(create(&handle, &both.each_ref().map(|disk| Arc::clone(disk) as _)).await.unwrap());
        let pool = imported(&handle, &both).await;
        pool.create_volume(thin(1, MIB)).await.unwrap();
        volume(&handle, &pool, 1).write(0, &[7; 4096]).await.unwrap();
        drop(pool);
        let pool = imported(&handle, &both[..1]).await;
        assert!(matches!(pool.health(), PoolHealth::Online), "nothing is to be waited for");
        assert_eq!(volume(&handle, &pool, 1).read(0, 4096).await, Ok(vec![7; 4096]));
        drop(pool);
        let pool = imported(&handle, &[Arc::clone(&both[0]), in_life(both[1].to_vec(), 2)]).await;
        assert_eq!(volume(&handle, &pool, 1).read(0, 4096).await, Ok(vec![7; 4096]));
    });
}

#[test]
fn what_was_acknowledged_survives_a_disk_that_comes_or_goes_with_a_restart() {
    run(3, |handle| async move {
        for missing_at_first in [true, false] {
            let both = [in_life(vec![0; 16 << 20], 1), in_life(vec![0; 16 << 20], 1)];
            drop(striped(&handle, &both).await);
            let pool = imported(&handle, if missing_at_first { &both[..1] } else { &both }).await;
            pool.create_volume(thin(1, 4 * MIB)).await.unwrap();
            pool.create_volume(thin(2, 4 * MIB)).await.unwrap();
            let bytes = volume(&handle, &pool, 1);
            for extent in 0..4 {
                bytes.write(extent * MIB, &[7; 4096]).await.unwrap();
            }
            // Nothing was flushed, and no cache is lost: only the process ends, several times.
            drop((bytes, pool));
            if !missing_at_first {
                let pool = imported(&handle, &both[..1]).await;
                assert!(matches!(pool.health(), PoolHealth::ReadOnly(ReadOnlyReason::Unreadable)));
                // The volume's older data must not be served meanwhile. The unchanged volume is.
                let status = pool.volume(volume_id(1));
                let waits = matches!(&status, Some(VolumeStatus::Isolated(_, DamageReason::DiskMissing(1))));
                assert!(waits, "{status:?}");
                assert_eq!(volume(&handle, &pool, 2).read(0, 4096).await, Ok(vec![0; 4096]));
            }
            let pool = imported(&handle, &both).await;
            for extent in 0..4 {
                let read = volume(&handle, &pool, 1).read(extent * MIB, 4096).await;
                assert_eq!(read, Ok(vec![7; 4096]), "extent {extent}");
            }
        }
    });
}

#[test]
fn a_lost_group_shows_no_volume_what_is_anothers() {
    run(4, |handle| async move {
        let disk = in_life(vec![0; 16 << 20], 1);
        let pool = create(&handle, &[Arc::clone(&disk) as Arc<dyn BlockDevice>]).await.unwrap();
        pool.create_volume(thin(1, MIB)).await.unwrap();
        pool.create_volume(thin(2, 16 * MIB)).await.unwrap();
        let (first, second) = (volume(&handle, &pool, 1), volume(&handle, &pool, 2));
        first.write_durably(0, &[1; 4096]).await.unwrap();
        first.unmap(0, MIB).await.unwrap();
        first.flush().await.unwrap();
        // The second volume gets the space that the first one has freed.
        for extent in 0..10 {
            second.write_durably(extent * MIB, &[2; 4096]).await.unwrap();
        }
        drop((first, second, pool));
        // Damage both copies of the group that freed it.
        let mut image = disk.to_vec();
        let groups: Vec<usize> =
            (0..image.len()).step_by(512).filter(|at| image[*at..].starts_with(b"BSLTJRNL")).collect();
        for copy in &groups[2..4] {
            image[copy + 70] ^= 1;
        }
        let pool = imported(&handle, &[in_life(image, 1)]).await;
        assert!(matches!(pool.health(), PoolHealth::ReadOnly(ReadOnlyReason::JournalDamaged)));
        for number in [1, 2] {
            let status = pool.volume(volume_id(number));
            assert!(matches!(&status, Some(VolumeStatus::Isolated(_, DamageReason::Journal))), "{status:?}");
        }
    });
}

#[test]
fn a_disk_with_a_cache_does_not_join_disks_that_have_none() {
    run(5, |handle| async move {
        let pool = create(&handle, &[ram(16 * MIB)]).await.unwrap();
        let refused = pool.add_disk(new_disk("cached", in_life(vec![0; 16 << 20], 1))).await.unwrap_err();
        assert!(matches!(&refused, GrowError::VolatileCache), "{refused}");
        pool.add_disk(new_disk("plain", ram(16 * MIB))).await.unwrap();
    });
}

#[test]
fn a_pool_that_is_left_in_good_order_needs_no_cache() {
    run(6, |handle| async move {
        let disk = in_life(vec![0; 16 << 20], 1);
        let pool = create(&handle, &[Arc::clone(&disk) as Arc<dyn BlockDevice>]).await.unwrap();
        pool.create_volume(thin(1, MIB)).await.unwrap();
        let bytes = volume(&handle, &pool, 1);
        bytes.write(0, &[7; 4096]).await.unwrap();
        pool.prepare_for_shutdown().await.unwrap();
        bytes.write(8192, &[8; 4096]).await.unwrap();
        // The machine restarts after a flush of its disks.
        let pool = imported(&handle, &[in_life(disk.to_vec(), 2)]).await;
        let bytes = volume(&handle, &pool, 1);
        assert_eq!(bytes.read(0, 4096).await, Ok(vec![7; 4096]));
        assert_eq!(bytes.read(8192, 4096).await, Ok(vec![8; 4096]));
    });
}

#[test]
fn adjacent_first_writes_are_merged_and_each_keeps_its_durability() {
    run(9, |handle| async move {
        let disk = Arc::new(RecordingDevice::new(in_life(vec![0; 16 << 20], 1)));
        let pool = create(&handle, &[Arc::clone(&disk) as _]).await.unwrap();
        pool.create_volume(thin(1, 2 * MIB)).await.unwrap();
        let (bytes, recording) = (volume(&handle, &pool, 1), disk.recording());
        // The writes cross the border of an extent, and leave a gap.
        let offset = |number: u8| MIB - 20 * 1536 + u64::from(number + number / 25) * 1536;
        let write = async |number| match number {
            ..10 => bytes.write(offset(number), &[number; 1536]).await,
            _ => bytes.write_durably(offset(number), &[number; 1536]).await,
        };
        let before = recording.len();
        futures::future::try_join_all((1..30).map(write)).await.unwrap();
        let point = recording.len();
        assert!(point - before < 29, "{} events at the disk", point - before);
        for seed in 0..8 {
            let mut image = vec![0; 16 << 20];
            recording.crash(&mut image, BlockSize::B512, point, &mut SeededRandom::new(seed));
            let survivor = imported(&handle, &[in_life(image, 2)]).await;
            for number in 1..30 {
                let source = volume(&handle, if number < 10 { &pool } else { &survivor }, 1);
                assert_eq!(source.read(offset(number), 1536).await, Ok(vec![number; 1536]));
            }
        }
    });
}
