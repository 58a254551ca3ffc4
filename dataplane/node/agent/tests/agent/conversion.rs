//! Conversion of an import into a thick volume: power failures, and the volume's reservation.

use std::sync::Arc;

use basalt_bdev::{BlockDevice, BlockSize};
use basalt_clock::SeededRandom;
use basalt_device_mem::{Crashes, ImageDevice, RecordingDevice};
use basalt_lvol::id::Generation;
use basalt_lvol::{Pool, VolumeError, VolumeStatus};
use basalt_reactor::Handle;

use crate::support::{Bytes, CLUSTER, MIB, create, named_all, ram, run, snapshot, thin, volume, volume_id};

/// Makes a pool with only the snapshot 2, which has 4 MiB and sevens in the first.
async fn pool_with_import(handle: &Handle, disk: Arc<dyn BlockDevice>) -> Pool {
    let pool = create(handle, &[disk]).await.unwrap();
    pool.create_volume(thin(1, 4 * MIB)).await.unwrap();
    open(handle, &pool, 1).unwrap().write(0, &vec![7; 1 << 20]).await.unwrap();
    pool.snapshot(volume_id(1), snapshot(2)).await.unwrap();
    let shared = pool.convert_snapshot(volume_id(2), volume(3, 4 * MIB)).await;
    assert!(matches!(shared, Err(VolumeError::Busy(_))), "{shared:?}");
    pool.delete_volume(volume_id(1), Generation(10)).await.unwrap();
    pool
}

fn open(handle: &Handle, pool: &Pool, number: u8) -> Option<Bytes> {
    let VolumeStatus::Ready(_, device) = pool.volume(volume_id(number))? else {
        panic!("{number} is not ready")
    };
    Some(Bytes::open(handle, &*device))
}

#[test]
fn a_power_failure_leaves_the_import_or_the_volume() {
    run(1, |handle| async move {
        let blank = || vec![0; 32 << 20];
        let image = ImageDevice::new(Arc::new(blank()), BlockSize::B512, true).with_cache_lifetime(1);
        let disk = Arc::new(RecordingDevice::new(Arc::new(image)));
        let pool = pool_with_import(&handle, disk.clone()).await;
        let first = disk.recording().len();
        pool.convert_snapshot(volume_id(2), volume(3, 4 * MIB)).await.unwrap();
        let mut crashes = Crashes::new(disk.recording(), blank(), BlockSize::B512, true);
        let (mut random, mut outcomes) = (SeededRandom::new(1), Vec::new());
        for point in (first..=disk.recording().len()).flat_map(|point| [point; 3]) {
            crashes.advance(point);
            let left: Arc<dyn BlockDevice> =
                Arc::new(crashes.state(&mut random).device.with_cache_lifetime(2));
            let found = Pool::import(&handle, CLUSTER, named_all(&[left])).await.unwrap();
            let [import, thick] = [2, 3].map(|number| open(&handle, &found, number));
            outcomes.push(thick.is_some());
            assert_eq!(found.reserved() / MIB, if thick.is_some() { 3 } else { 0 });
            let data = import.xor(thick).unwrap().read(MIB - 512, 1024).await.unwrap();
            assert!(data == [[7; 512], [0; 512]].concat());
        }
        assert!(outcomes.starts_with(&[false; 3]) && outcomes.ends_with(&[true; 3]), "{outcomes:?}");
    });
}

#[test]
fn the_volume_finds_space_after_a_snapshot_and_a_trim_in_a_full_pool() {
    run(1, |handle| async move {
        let (pool, data) = (pool_with_import(&handle, ram(32 * MIB)).await, vec![8; 1 << 20]);
        pool.convert_snapshot(volume_id(2), volume(3, 4 * MIB)).await.unwrap();
        let thick = open(&handle, &pool, 3).unwrap();
        thick.write(MIB, &data).await.unwrap();
        assert_eq!(pool.reserved() / MIB, 2);
        pool.snapshot(volume_id(3), snapshot(4)).await.unwrap();
        thick.unmap(0, 2 * MIB).await.unwrap();
        assert_eq!(pool.reserved() / MIB, 4);
        let (neighbour, mut at) =
            (Bytes::open(&handle, &*pool.create_volume(thin(5, 64 * MIB)).await.unwrap()), 0);
        while neighbour.write(at, &data).await.is_ok() {
            at += MIB;
        }
        for at in 0..4 {
            thick.write(at * MIB, &data).await.unwrap();
        }
        assert_eq!(pool.reserved(), 0);
    });
}
