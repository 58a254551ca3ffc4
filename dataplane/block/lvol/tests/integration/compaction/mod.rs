//! Compaction: space comes back, and each of its hazards leaves the data whole.

mod bad_flags;
mod hazards;
mod space;

use std::sync::Arc;
use std::time::Duration;

use basalt_bdev::BlockDevice;
use basalt_lvol::id::Generation;
use basalt_lvol::{LogicalVolume, NewVolume, Pool, VolumeStatus};
use basalt_reactor::Handle;

use crate::support::{create_of, new_disk, thin, volume_id};
use crate::tracked_pool::TrackedPool;

/// Size of a chunk, which is one page.
const CHUNK: u64 = 4096;
const EXTENT: u64 = 16 * CHUNK;

/// Waits until compaction has nothing left to do.
pub(crate) async fn finish(handle: &Handle, pool: &Pool) {
    loop {
        pool.reclaim_idle();
        handle.sleep(Duration::from_millis(100)).await;
        if !pool.usage().compaction.is_pending {
            return;
        }
    }
}

/// The same, also for the work that it has postponed.
pub(crate) async fn rest(handle: &Handle, pool: &Pool) {
    finish(handle, pool).await;
    handle.sleep(Duration::from_secs(300)).await;
    finish(handle, pool).await;
}

pub(crate) fn device(pool: &Pool, number: u8) -> Arc<LogicalVolume> {
    match pool.volume(volume_id(number)) {
        Some(VolumeStatus::Ready(_, device)) => device,
        other => panic!("volume {number} is {other:?}"),
    }
}

pub(crate) async fn delete(pool: &Pool, number: u8) {
    pool.delete_volume(volume_id(number), Generation(u64::MAX)).await.unwrap();
}

/// Pool with volumes of one extent, and the byte that fills each of their chunks.
type Rig = TrackedPool<[u8; 16]>;

impl Rig {
    /// Makes a pool with volume 1, which has checksums and is full of ones.
    async fn new(handle: &Handle, disk: Arc<dyn BlockDevice>) -> Self {
        let pool = create_of(handle, vec![new_disk("disk", disk)], EXTENT).await.unwrap();
        pool.create_volume(NewVolume { checksums: true, ..thin(1, EXTENT) }).await.unwrap();
        let rig = Self { handle: handle.clone(), pool, contents: [(1, [1; 16])].into() };
        rig.bytes(1).write(0, &vec![1; 16 * 4096]).await.unwrap();
        rig
    }

    /// The same with chunks 1 and 2 in a second extent. With `is_shared`, snapshot 2 has all of them too.
    async fn bloated(handle: &Handle, disk: Arc<dyn BlockDevice>, is_shared: bool) -> Self {
        let mut rig = Self::new(handle, disk).await;
        for chunk in [1, 2] {
            rig.snapshot(1, 2).await;
            rig.write(1, chunk, 10 + chunk).await;
            rig.delete(2).await;
        }
        if is_shared {
            rig.snapshot(1, 2).await;
        }
        assert_eq!(rig.extents(), 2);
        rig
    }

    /// Number of the disk's extents that hold a chunk.
    fn extents(&self) -> u64 {
        let usage = self.pool.usage();
        (usage.used + usage.reclaimable + usage.loose) / EXTENT
    }

    fn expect(&mut self, number: u8, chunk: u8, value: u8) {
        self.contents.get_mut(&number).unwrap()[usize::from(chunk)] = value;
    }

    /// Writes a chunk, or trims it for the value 0.
    async fn write(&mut self, number: u8, chunk: u8, value: u8) {
        match value {
            0 => self.bytes(number).unmap(u64::from(chunk) * CHUNK, CHUNK).await.unwrap(),
            _ => self.bytes(number).write(u64::from(chunk) * CHUNK, &[value; 4096]).await.unwrap(),
        }
        self.expect(number, chunk, value);
    }

    async fn clone_snapshot(&mut self, origin: u8, number: u8) {
        self.pool.clone_snapshot(volume_id(origin), thin(number, EXTENT)).await.unwrap();
        self.contents.insert(number, self.contents[&origin]);
    }

    /// Brings all volumes back from the trash, and checks their content.
    async fn check(&self) {
        self.restore_all().await;
        for (number, values) in &self.contents {
            let found = self.bytes(*number).read(0, 16 * 4096).await.unwrap();
            let firsts: Vec<_> = found.iter().step_by(4096).collect();
            let is_right = found.chunks(4096).zip(values).all(|(chunk, value)| chunk == [*value; 4096]);
            assert!(is_right, "volume {number} has {firsts:?} for {values:?}");
        }
    }
}
