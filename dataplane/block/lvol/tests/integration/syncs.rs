//! Syncs and serial disk steps of requests, and the power failures that each saving must survive.

use std::sync::Arc;
use std::time::Duration;

use basalt_bdev::{BlockDevice, BlockSize, IoError};
use basalt_clock::SeededRandom;
use basalt_device_mem::{
    Crashes, DelayDevice, Delays, Fault, Faults, FaultyDevice, OperationKind, Recording, RecordingDevice,
};
use basalt_lvol::layout::{DiskLayout, EXTENT_BYTES};
use basalt_lvol::{Pool, VolumeStatus};
use basalt_reactor::Handle;
use futures::future::{join, try_join_all};

use crate::support::{Bytes, CLUSTER, MIB, create_as, in_life, named_all, new_disk, run, thin, volume_id};
use crate::traffic::{Counted, Traffic};

/// Time of any write or flush.
const STEP: Duration = Duration::from_millis(1);
const PAGE: u64 = 4096;
const CHUNK: u64 = 16 * PAGE;

/// Thin volume of a striped pool on disks with write caches.
struct Rig {
    handle: Handle,
    pool: Pool,
    bytes: Bytes,
    traffic: Arc<Traffic>,
    disks: Vec<(Arc<Recording>, Arc<Faults>)>,
}

/// Content of a disk that counts as blank, with old data where extents will be.
pub(crate) fn used_disk() -> Vec<u8> {
    [vec![0; 5 << 20], vec![0xaa; 10 << 20], vec![0; 1 << 20]].concat()
}

fn on_disks(count: usize, test: impl AsyncFnOnce(&Rig) + 'static) {
    run(1, async move |handle| {
        let (traffic, mut disks, mut new) = (Arc::<Traffic>::default(), Vec::new(), Vec::new());
        for index in 0..count {
            let faulty = Arc::new(FaultyDevice::new(in_life(used_disk(), 1)));
            let delays = Delays { read: Duration::ZERO, write: STEP, flush: STEP };
            let disk = RecordingDevice::new(Arc::new(DelayDevice::new(Arc::clone(&faulty) as _, delays)));
            disks.push((Arc::clone(disk.recording()), Arc::clone(faulty.faults())));
            new.push(new_disk(&index.to_string(), Arc::new(Counted(disk, Arc::clone(&traffic)))));
        }
        let pool = create_as(&handle, new, EXTENT_BYTES, DiskLayout::Striped).await.unwrap();
        let bytes = Bytes::open(&handle, &*pool.create_volume(thin(1, 64 * MIB)).await.unwrap());
        test(&Rig { handle, pool, bytes, traffic, disks }).await;
    });
}

impl Rig {
    /// Returns the serial steps, the writes and the flushes of some work.
    async fn cost<T>(&self, work: impl Future<Output = Result<T, IoError>>) -> [u64; 3] {
        let began = self.handle.now();
        self.traffic.take();
        work.await.unwrap();
        let [writes, _, flushes] = self.traffic.take();
        [(self.handle.now().since(began).as_nanos() / STEP.as_nanos()).try_into().unwrap(), writes, flushes]
    }

    /// Checks the start of the volume in states that a power failure may leave now.
    async fn assert_durable(&self, pages: &[u8]) {
        let crashes = Vec::from_iter(self.disks.iter().map(|(recording, _)| {
            let mut crashes = Crashes::new(recording, used_disk(), BlockSize::B512, true);
            crashes.advance(recording.len());
            crashes
        }));
        let mut random = SeededRandom::new(1);
        for _ in 0..8 {
            let states =
                crashes.iter().map(|crashes| crashes.state(&mut random).device.with_cache_lifetime(2));
            let disks = Vec::from_iter(states.map(|disk| Arc::new(disk) as Arc<dyn BlockDevice>));
            let pool = Pool::import(&self.handle, CLUSTER, named_all(&disks)).await.unwrap();
            let Some(VolumeStatus::Ready(_, device)) = pool.volume(volume_id(1)) else {
                panic!("the volume is lost: {:?}", pool.health())
            };
            let found = Bytes::open(&self.handle, &*device).read(0, pages.len() * 4096).await.unwrap();
            assert_eq!(found.chunks(4096).zip(pages).position(|(page, byte)| page != [*byte; 4096]), None);
        }
    }
}

#[test]
fn only_dirty_disks_are_flushed_and_side_by_side() {
    on_disks(3, async |rig| {
        for extent in 0..3 {
            rig.bytes.write_durably(extent * MIB, &vec![1; 1 << 19]).await.unwrap();
        }
        for dirty in [0, 1, 3, 0] {
            for extent in 0..dirty {
                rig.bytes.write(extent * MIB, &[2; 4096]).await.unwrap();
            }
            assert_eq!(rig.cost(rig.bytes.flush()).await, [dirty.min(1), 0, dirty]);
        }
        for extent in 0..3 {
            rig.bytes.write(extent * MIB + 10 * CHUNK, &[3; 4096]).await.unwrap();
        }
        assert_eq!(rig.cost(rig.bytes.flush()).await, [2, 1, 3], "the flushes, then a group");
    });
}

#[test]
fn a_running_flush_covers_neither_a_second_flush_nor_a_later_write() {
    on_disks(1, async |rig| {
        rig.bytes.write_durably(0, &[1; 4096]).await.unwrap();
        rig.bytes.write(0, &[2; 4096]).await.unwrap();
        let second = async {
            rig.bytes.flush().await.unwrap();
            rig.assert_durable(&[2]).await;
        };
        join(rig.bytes.flush(), second).await.0.unwrap();

        rig.bytes.write(0, &[3; 4096]).await.unwrap();
        let overtaken = async {
            rig.handle.sleep(STEP / 2).await;
            rig.bytes.flush().await
        };
        assert_eq!(join(rig.bytes.write(0, &[4; 4096]), overtaken).await, (Ok(()), Ok(())));
        rig.bytes.flush().await.unwrap();
        rig.assert_durable(&[4]).await;
    });
}

#[test]
fn a_failed_sync_stays_failed() {
    on_disks(1, async |rig| {
        rig.bytes.write_durably(0, &[1; 4096]).await.unwrap();
        rig.disks[0].1.inject(Fault::always(OperationKind::Any, IoError::Medium));
        rig.bytes.write_durably(0, &[2; 4096]).await.unwrap_err();
        for _ in 0..2 {
            assert_eq!(rig.bytes.flush().await, Err(IoError::Medium));
        }
    });
}

#[test]
fn an_unmap_in_place_needs_a_flush() {
    on_disks(1, async |rig| {
        let thick = rig.pool.create_volume(crate::support::volume(2, MIB)).await.unwrap();
        let bytes = Bytes::open(&rig.handle, &*thick);
        bytes.unmap(0, CHUNK).await.unwrap();
        assert_eq!(rig.cost(bytes.flush()).await, [1, 0, 1]);
    });
}

#[test]
fn a_durable_overwrite_waits_only_for_the_changes_of_its_own_extent() {
    on_disks(1, async |rig| {
        rig.bytes.write_durably(MIB, &[1; 4096]).await.unwrap();
        rig.bytes.write(0, &[1; 4096]).await.unwrap();
        assert_eq!(rig.cost(rig.bytes.write_durably(MIB, &[2; 4096])).await, [1, 1, 0]);
        rig.bytes.write_durably(0, &[2; 4096]).await.unwrap();
        rig.assert_durable(&[2]).await;
    });
}

#[test]
fn a_durable_first_write_needs_no_flush_even_of_a_dirty_disk() {
    on_disks(1, async |rig| {
        rig.bytes.write_durably(0, &[1; 4096]).await.unwrap();
        rig.bytes.write(0, &[2; 4096]).await.unwrap();
        assert_eq!(rig.cost(rig.bytes.write_durably(MIB, &[1; 4096])).await, [2, 2, 0]);
        let all = try_join_all((2..34).map(|extent| rig.bytes.write_durably(extent * MIB, &[1; 4096])));
        let [steps, writes, flushes] = rig.cost(all).await;
        assert!(steps <= 3 && writes <= 34 && flushes == 0, "{steps} {writes} {flushes}");

        // A host's flush that shares such a group still covers the cached write.
        let flush = async {
            rig.handle.sleep(STEP * 3 / 2).await;
            rig.bytes.flush().await
        };
        assert_eq!(join(rig.bytes.write_durably(40 * MIB, &[1; 4096]), flush).await, (Ok(()), Ok(())));
        rig.assert_durable(&[2]).await;
    });
}

#[test]
fn a_durable_group_follows_cached_groups_and_the_cached_data_of_others() {
    on_disks(1, async |rig| {
        rig.bytes.write_durably(0, &[1; 4096]).await.unwrap();
        rig.bytes.write_durably(CHUNK, &[1; 4096]).await.unwrap();
        rig.bytes.unmap(CHUNK, CHUNK).await.unwrap();
        rig.bytes.write_durably(0, &[2; 4096]).await.unwrap();
        rig.assert_durable(&[2]).await;

        let both = join(rig.bytes.write_durably(MIB, &[3; 4096]), rig.bytes.write(2 * PAGE, &[3; 4096]));
        assert_eq!(both.await, (Ok(()), Ok(())));
        rig.assert_durable(&[2, 0, 3]).await;
    });
}

#[test]
fn the_parts_of_a_scattered_write_run_side_by_side() {
    on_disks(1, async |rig| {
        for chunk in (0..4).rev() {
            rig.bytes.write_durably(chunk * CHUNK + PAGE, &[1; 4096]).await.unwrap();
        }
        for (first, cost) in [(1, [2, 5, 0]), (101, [1, 4, 0])] {
            let pages = Vec::from_iter(first..first + 64_u8);
            let data = Vec::from_iter(pages.iter().map(|byte| [*byte; 4096])).concat();
            assert_eq!(rig.cost(rig.bytes.write_durably(0, &data)).await, cost);
            rig.assert_durable(&pages).await;
        }
    });
}

#[test]
fn a_log_needs_one_commit_for_each_chunk() {
    on_disks(1, async |rig| {
        let append = async |pages: std::ops::Range<u64>, fua: bool| {
            for offset in pages.map(|page| page * PAGE) {
                match fua {
                    true => rig.bytes.write_durably(offset, &[1; 4096]).await?,
                    false => rig.bytes.write(offset, &[1; 4096]).await?,
                }
            }
            Ok(())
        };
        assert_eq!(rig.cost(append(0..16, true)).await, [18, 18, 0], "the second write shows the log");
        assert_eq!(rig.cost(append(16..336, true)).await, [320 + 20, 320 + 20, 0]);
        assert_eq!(rig.cost(append(336..400, false)).await, [64 + 4, 64 + 4, 0]);
    });
}

#[test]
fn zeroes_ahead_are_durable_with_their_mapping_and_spare_data() {
    on_disks(1, async |rig| {
        let mut pages = [0; 32];
        for page in [5_u8, 0, 1, 15, 16] {
            rig.bytes.write_durably(u64::from(page) * PAGE, &[1; 4096]).await.unwrap();
            pages[usize::from(page)] = 1;
        }
        rig.assert_durable(&pages).await;
    });
}

#[cfg(basalt_planted)]
#[test]
fn every_planted_bug_is_found() {
    crate::support::assert_found(&[
        ("lvol-cached-data-taken-for-durable", zeroes_ahead_are_durable_with_their_mapping_and_spare_data),
        ("lvol-fua-ignores-pending-change", a_durable_overwrite_waits_only_for_the_changes_of_its_own_extent),
        (
            "lvol-group-overtakes-cached-group",
            a_durable_group_follows_cached_groups_and_the_cached_data_of_others,
        ),
        ("lvol-running-flush-counts", a_running_flush_covers_neither_a_second_flush_nor_a_later_write),
        ("lvol-zeroes-over-data", zeroes_ahead_are_durable_with_their_mapping_and_spare_data),
    ]);
}
