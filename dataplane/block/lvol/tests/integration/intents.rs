//! First writes of a replica in one step, and the power failures that they must survive at any moment.

use std::cell::RefCell;
use std::sync::Arc;
use std::time::Duration;

use basalt_bdev::{BlockDevice, BlockSize, IoError, Lba};
use basalt_clock::SeededRandom;
use basalt_device_mem::{
    Crashes, DelayDevice, Delays, Fault, Faults, FaultyDevice, OperationKind, Recording, RecordingDevice,
};
use basalt_dma::crc32c;
use basalt_lvol::id::{Epoch, Generation};
use basalt_lvol::layout::{DiskLayout, EXTENT_BYTES};
use basalt_lvol::{LogicalVolume, NewVolume, Pool, PoolHealth, VolumeStatus, repair};
use basalt_reactor::Handle;
use basalt_replica_wire::PageCheck;
use futures::future::{join, join_all};

use crate::members::set_members;
use crate::support::{
    Bytes, CLUSTER, MIB, create_as, in_life, named_all, new_disk, run, snapshot, thin, volume_id,
};
use crate::syncs::used_disk;
use crate::traffic::{Counted, Traffic};

/// Time of any write or flush.
const STEP: Duration = Duration::from_millis(1);
const PAGE: u64 = 4096;
/// Pages of an extent.
const EXTENT: u64 = 256;

/// Write of one page of volume 1, with the crash points at which it began and from which it is durable.
struct Written {
    page: u64,
    value: u8,
    began: usize,
    durable: usize,
}

/// Replica 1, which has peers and checksums, on a disk with a write cache and with old data.
struct Rig {
    handle: Handle,
    pool: Pool,
    bytes: Bytes,
    traffic: Arc<Traffic>,
    recording: Arc<Recording>,
    faults: Arc<Faults>,
    history: RefCell<Vec<Written>>,
    /// First crash point of the test itself.
    start: usize,
}

fn checked(number: u8) -> NewVolume {
    NewVolume { checksums: true, ..thin(number, 64 * MIB) }
}

fn device(pool: &Pool, number: u8) -> Arc<LogicalVolume> {
    match pool.volume(volume_id(number)) {
        Some(VolumeStatus::Ready(_, device)) => device,
        other => panic!("volume {number} is {other:?}"),
    }
}

fn play(test: impl AsyncFnOnce(&Rig) + 'static) {
    run(1, async move |handle| {
        let (traffic, faulty) =
            (Arc::<Traffic>::default(), Arc::new(FaultyDevice::new(in_life(used_disk(), 1))));
        let delays = Delays { read: Duration::ZERO, write: STEP, flush: STEP };
        let disk = RecordingDevice::new(Arc::new(DelayDevice::new(Arc::clone(&faulty) as _, delays)));
        let (recording, faults) = (Arc::clone(disk.recording()), Arc::clone(faulty.faults()));
        let new = vec![new_disk("lead", Arc::new(Counted(disk, Arc::clone(&traffic))))];
        let pool = create_as(&handle, new, EXTENT_BYTES, DiskLayout::Striped).await.unwrap();
        pool.create_volume(checked(1)).await.unwrap();
        set_members(&pool, volume_id(1), &[1, 2], &[]).await.unwrap();
        let bytes = Bytes::open(&handle, &*device(&pool, 1));
        // Opens the region of checksums.
        bytes.write_durably(63 * MIB, &[9; 4096]).await.unwrap();
        let (history, start) = (RefCell::default(), recording.len());
        test(&Rig { handle, pool, bytes, traffic, recording, faults, history, start }).await;
    });
}

impl Rig {
    async fn write(&self, page: u64, value: u8, fua: bool) {
        let (began, data) = (self.recording.len(), [value; 4096]);
        match fua {
            true => self.bytes.write_durably(page * PAGE, &data).await.unwrap(),
            false => self.bytes.write(page * PAGE, &data).await.unwrap(),
        }
        let durable = if fua { self.recording.len() } else { usize::MAX };
        self.history.borrow_mut().push(Written { page, value, began, durable });
    }

    /// Returns the serial steps, the writes and the flushes of some work.
    async fn cost(&self, work: impl Future) -> [u64; 3] {
        let began = self.handle.now();
        self.traffic.take();
        work.await;
        let [writes, _, flushes] = self.traffic.take();
        [(self.handle.now().since(began).as_nanos() / STEP.as_nanos()).try_into().unwrap(), writes, flushes]
    }

    fn crashes(&self) -> Crashes {
        Crashes::new(&self.recording, used_disk(), BlockSize::B512, true)
    }

    /// Returns the disk after a power failure now.
    fn crashed(&self) -> Arc<dyn BlockDevice> {
        let mut crashes = self.crashes();
        crashes.advance(self.recording.len());
        Arc::new(crashes.state(&mut SeededRandom::new(1)).device.with_cache_lifetime(2))
    }

    async fn import(&self, disk: Arc<dyn BlockDevice>) -> Pool {
        Pool::import(&self.handle, CLUSTER, named_all(&[disk])).await.unwrap()
    }

    /// Checks that after a power failure at any point so far, each sector has its last durable value or a
    /// later one.
    async fn assert_survives(&self) {
        let (mut crashes, mut random, history) = (self.crashes(), SeededRandom::new(1), self.history.take());
        for point in self.start..=self.recording.len() {
            crashes.advance(point);
            for _ in 0..if crashes.undecided() == 0 { 1 } else { 8 } {
                let pool =
                    self.import(Arc::new(crashes.state(&mut random).device.with_cache_lifetime(2))).await;
                let bytes = Bytes::open(&self.handle, &*device(&pool, 1));
                for page in history.iter().map(|write| write.page) {
                    let mut allowed = vec![0];
                    for write in history.iter().filter(|write| write.page == page && write.began < point) {
                        allowed.retain(|_| write.durable > point);
                        allowed.push(write.value);
                    }
                    let found = bytes.read(page * PAGE, 4096).await.unwrap();
                    let wrong = found.iter().step_by(512).find(|byte| !allowed.contains(byte));
                    assert_eq!(wrong, None, "page {page} at point {point}, which may be {allowed:?}");
                }
            }
        }
    }

    fn offset_of(&self, page: u64) -> u64 {
        self.pool.locate_data(volume_id(1), page * PAGE).unwrap().1
    }
}

#[test]
fn a_first_write_takes_one_step_in_a_hole_and_after_each_snapshot() {
    play(async |rig| {
        for (round, pages) in [(1, [3, 40, 42]), (2, [3, 7, 40]), (3, [5, 6, 300])] {
            for page in pages {
                assert_eq!(rig.cost(rig.write(page, round, true)).await, [1, 2, 0], "{round} {page}");
                assert_eq!(rig.cost(rig.bytes.flush()).await[..2], [0, 0], "the flush needs no group");
            }
            rig.pool.snapshot(volume_id(1), snapshot(10 + round)).await.unwrap();
            rig.handle.sleep(20 * STEP).await;
        }
        rig.assert_survives().await;
    });
}

#[test]
fn writes_that_follow_each_other_need_no_group_for_confirmations() {
    play(async |rig| {
        let all = async {
            for page in (0..60).map(|chunk| 16 * chunk + 5) {
                rig.write(page, 1, true).await;
            }
        };
        let before = rig.pool.usage().journal_groups;
        assert_eq!((rig.cost(all).await[0], rig.pool.usage().journal_groups - before), (60, 60));
    });
}

#[test]
fn first_writes_that_come_together_share_one_group() {
    play(async |rig| {
        let all = join_all((0..8).map(|extent| rig.write(extent * EXTENT + 5, 1, true)));
        assert_eq!(rig.cost(all).await, [1, 9, 0]);
        let large = rig.bytes.write_durably(20 * MIB, &[1; 1 << 19]);
        assert_eq!(rig.cost(large).await, [1, 2, 0]);
        assert_eq!(rig.cost(rig.handle.sleep(50 * STEP)).await[1..], [1, 0], "one group confirms them");
        rig.assert_survives().await;
    });
}

#[test]
fn an_overwrite_waits_for_the_confirmation() {
    play(async |rig| {
        rig.write(3, 1, true).await;
        assert_eq!(rig.cost(rig.write(3, 2, true)).await, [2, 2, 0]);
        // A cached first write needs a group, which then has the confirmation.
        rig.write(40, 1, true).await;
        rig.write(EXTENT, 1, false).await;
        rig.write(40, 2, false).await;
        rig.assert_survives().await;
    });
}

#[test]
fn a_checkpoint_beside_a_first_write_does_not_lose_it() {
    play(async |rig| {
        for (number, delay) in (2..).zip([0, 1, 2, 3]) {
            let checkpoint = async {
                rig.handle.sleep(STEP * delay / 2).await;
                rig.pool.raise(volume_id(1), Generation(10 + number), Epoch::default()).await.unwrap();
            };
            join(rig.write(number * EXTENT + 3, 1, true), checkpoint).await;
            rig.handle.sleep(50 * STEP).await;
        }
        rig.assert_survives().await;
    });
}

#[test]
fn the_chunk_of_a_failed_write_can_go_to_another_volume_with_the_same_data() {
    play(async |rig| {
        let other = Bytes::open(&rig.handle, &*rig.pool.create_volume(checked(2)).await.unwrap());
        let data = Lba(rig.offset_of(63 * EXTENT) / 512);
        let range = data..Lba(data.0 + 2048);
        rig.faults.inject(Fault { range, count: 1, ..Fault::always(OperationKind::Write, IoError::Medium) });
        rig.bytes.write_durably(3 * PAGE, &[1; 4096]).await.unwrap_err();
        other.write_durably(3 * PAGE, &[1; 4096]).await.unwrap();
        let pool = rig.import(rig.crashed()).await;
        for (number, value) in [(1, 0), (2, 1)] {
            let found = Bytes::open(&rig.handle, &*device(&pool, number)).read(3 * PAGE, 4096).await;
            assert_eq!(found.unwrap(), [value; 4096]);
        }
    });
}

#[test]
fn data_that_was_there_before_does_not_meet_the_checksum_of_its_former_owner() {
    play(async |rig| {
        let former = Bytes::open(&rig.handle, &*rig.pool.create_volume(checked(2)).await.unwrap());
        former.write_durably(0, &[7; 1 << 20]).await.unwrap();
        let place = rig.pool.locate_data(volume_id(2), 0).unwrap().1;
        rig.pool.delete_volume(volume_id(2), Generation(10)).await.unwrap();
        // The region closes, and the freed extent reads as zeroes.
        rig.handle.sleep(Duration::from_secs(30)).await;
        let began = rig.recording.len();
        rig.bytes.write_durably(0, &[0; 1 << 19]).await.unwrap();
        assert_eq!(rig.offset_of(0), place);
        rig.history.borrow_mut().push(Written { page: 0, value: 0, began, durable: rig.recording.len() });
        rig.assert_survives().await;
    });
}

#[test]
fn a_page_whose_unconfirmed_data_has_rotted_is_unverified() {
    play(async |rig| {
        rig.write(3, 1, true).await;
        let disk = rig.crashed();
        Bytes::open(&rig.handle, &*disk).write(rig.offset_of(3), &[2; 512]).await.unwrap();
        let pool = rig.import(disk).await;
        let (verifier, zeroes) = (device(&pool, 1).verifier(&rig.handle), crc32c(&[0; 4096]));
        let expected = [PageCheck::Verified(zeroes), PageCheck::Unverified(zeroes)];
        assert_eq!(verifier.verify(2 * PAGE..4 * PAGE).await.unwrap(), expected);
        let doubted = verifier.census().await.unwrap().unverified;
        assert_eq!(verifier.suspects(0).await.unwrap().ranges[0], 3 * PAGE..4 * PAGE);
        verifier.adopt(3 * PAGE, &[Some(zeroes)]).await.unwrap();
        assert_eq!(verifier.census().await.unwrap().unverified, doubted - 1);
        assert_eq!(verifier.verify(3 * PAGE..4 * PAGE).await.unwrap(), [PageCheck::Verified(zeroes)]);
    });
}

#[test]
fn an_import_that_cannot_read_or_write_keeps_an_unconfirmed_write() {
    play(async |rig| {
        rig.write(3, 1, true).await;
        let (disk, data) = (Arc::new(FaultyDevice::new(rig.crashed())), Lba(rig.offset_of(3) / 512));
        let range = data..Lba(data.0 + 1);
        for kind in [OperationKind::Read, OperationKind::Write] {
            disk.faults().inject(Fault { range: range.clone(), ..Fault::always(kind, IoError::Medium) });
        }
        let pool = rig.import(disk.clone()).await;
        assert!(!matches!(pool.volume(volume_id(1)), Some(VolumeStatus::Ready(..))));
        assert!(matches!(pool.health(), PoolHealth::ReadOnly(_)), "{:?}", pool.health());

        disk.faults().clear();
        disk.faults().inject(Fault::always(OperationKind::Write, IoError::Medium));
        let pool = rig.import(disk.clone()).await;
        disk.faults().clear();
        Bytes::open(&rig.handle, &*device(&pool, 1)).write(3 * PAGE, &[2; 4096]).await.unwrap_err();

        let pool = rig.import(disk).await;
        assert_eq!(
            Bytes::open(&rig.handle, &*device(&pool, 1)).read(3 * PAGE, 4096).await.unwrap(),
            [1; 4096]
        );
    });
}

#[test]
fn a_sector_that_was_torn_under_an_intent_costs_only_its_page() {
    play(async |rig| {
        rig.write(3, 1, true).await;
        let (disk, data) = (Arc::new(FaultyDevice::new(rig.crashed())), Lba(rig.offset_of(3) / 512));
        let range = data..Lba(data.0 + 1);
        disk.faults().inject(Fault {
            range,
            count: 1,
            ..Fault::always(OperationKind::Read, IoError::Medium)
        });
        // Neither a failed checkpoint nor a restart before the repair brings the older data back.
        let metadata = Lba(0)..Lba(rig.offset_of(63 * EXTENT).min(rig.offset_of(3)) / 512);
        disk.faults()
            .inject(Fault { range: metadata, ..Fault::always(OperationKind::Write, IoError::Medium) });
        assert!(matches!(rig.import(disk.clone()).await.health(), PoolHealth::ReadOnly(_)));
        disk.faults().clear();
        drop(rig.import(disk.clone()).await);
        let pool = rig.import(disk).await;
        assert!(matches!(pool.health(), PoolHealth::Online), "{:?}", pool.health());
        let bytes = Bytes::open(&rig.handle, &*device(&pool, 1));
        assert_eq!(bytes.read(3 * PAGE, 4096).await.err(), Some(IoError::Medium));
        assert_eq!(bytes.read(63 * MIB, 4096).await.unwrap(), [9; 4096]);
        bytes.write_durably(3 * PAGE, &[2; 4096]).await.unwrap();
        assert_eq!(bytes.read(3 * PAGE, 4096).await.unwrap(), [2; 4096]);
    });
}

#[test]
fn a_repair_leaves_poison_under_an_intent_that_cannot_be_read() {
    play(async |rig| {
        rig.write(3, 1, true).await;
        let (disk, data) = (Arc::new(FaultyDevice::new(rig.crashed())), Lba(rig.offset_of(3) / 512));
        let fault = Fault::always(OperationKind::Read, IoError::Medium);
        disk.faults().inject(Fault { range: data..Lba(data.0 + 1), ..fault });
        let disks: [Arc<dyn BlockDevice>; 1] = [disk.clone()];
        repair(&rig.handle, named_all(&disks)).await.unwrap();
        drop(rig.import(disk.clone()).await);
        // The sector reads again, as a disk's does after a write, but nothing has vouched for its data.
        disk.faults().clear();
        let pool = rig.import(disk).await;
        assert!(matches!(pool.health(), PoolHealth::Online), "{:?}", pool.health());
        let bytes = Bytes::open(&rig.handle, &*device(&pool, 1));
        assert_eq!(bytes.read(3 * PAGE, 4096).await.err(), Some(IoError::Medium));
        assert_eq!(bytes.read(63 * MIB, 4096).await.unwrap(), [9; 4096]);
    });
}

#[test]
fn a_replica_becomes_lone_only_when_its_intents_are_confirmed() {
    play(async |rig| {
        rig.write(3, 1, true).await;
        set_members(&rig.pool, volume_id(1), &[1], &[]).await.unwrap();
        let disk = rig.crashed();
        Bytes::open(&rig.handle, &*disk).write(rig.offset_of(3), &[2; 512]).await.unwrap();
        let pool = rig.import(disk).await;
        let found = Bytes::open(&rig.handle, &*device(&pool, 1)).read(3 * PAGE, 4096).await;
        assert_eq!(found.err(), Some(IoError::Medium), "rot is an error, and brings no older data back");
    });
}

#[cfg(basalt_planted)]
#[test]
fn every_planted_bug_is_found() {
    crate::support::assert_found(&[
        ("lvol-confirmation-cached", an_overwrite_waits_for_the_confirmation),
        ("lvol-dropped-intent-trusted", a_page_whose_unconfirmed_data_has_rotted_is_unverified),
        ("lvol-intent-believed", first_writes_that_come_together_share_one_group),
        (
            "lvol-intent-in-closed-region",
            data_that_was_there_before_does_not_meet_the_checksum_of_its_former_owner,
        ),
        (
            "lvol-intent-not-cancelled",
            the_chunk_of_a_failed_write_can_go_to_another_volume_with_the_same_data,
        ),
        ("lvol-intent-outlives-journal", a_checkpoint_beside_a_first_write_does_not_lose_it),
        ("lvol-intent-overwritten", an_overwrite_waits_for_the_confirmation),
    ]);
}
