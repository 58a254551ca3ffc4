//! Hazards of allocation by chunk: each kind of move meets races and power failures, and space that looks
//! dead is not reused early.

use std::sync::Arc;
use std::time::Duration;

use basalt_bdev::{BlockDevice, BlockSize, IoError};
use basalt_clock::SeededRandom;
use basalt_device_mem::{Crashes, RecordingDevice};
use basalt_lvol::VolumeStatus;
use basalt_reactor::Handle;

use super::{CHUNK, EXTENT, PAGE, Rig};
use crate::compaction::{device, finish};
use crate::support::late::LateDevice;
use crate::support::{Bytes, MIB, flip, in_life, page_of_volume, ram, run, snapshot, volume, volume_id};

const MILLISECOND: Duration = Duration::from_millis(1);
const DISK_BYTES: usize = 8 << 20;

#[derive(Clone, Copy, Debug)]
enum Move {
    Fold,
    FoldShared,
    FillBesideTrash,
    FillClones,
    GatherHome,
    GatherAnew,
    Evacuate,
}

const MOVES: [Move; 7] = [
    Move::Fold,
    Move::FoldShared,
    Move::FillBesideTrash,
    Move::FillClones,
    Move::GatherHome,
    Move::GatherAnew,
    Move::Evacuate,
];

/// Returns a disk on which a read overtakes an earlier write.
fn slow(disk: Arc<dyn BlockDevice>) -> Arc<dyn BlockDevice> {
    Arc::new(LateDevice::new(disk, MILLISECOND / 4, MILLISECOND))
}

impl Move {
    /// Returns a pool in which the next pass makes this move for chunk 1 of volume 1.
    async fn prepare(self, handle: &Handle, disk: Arc<dyn BlockDevice>) -> Rig {
        let mut rig = Rig::new(handle, disk).await;
        if let Self::Evacuate = self {
            return sparse(rig).await;
        }
        rig.create_full(1, EXTENT, true).await;
        rig.snapshot(1, 2).await;
        rig.write(1, CHUNK + 1, 11).await;
        match self {
            Self::Fold | Self::Evacuate => {}
            Self::FoldShared => {
                rig.snapshot(1, 3).await;
                rig.write(1, CHUNK + 2, 12).await;
            }
            Self::FillBesideTrash => {
                rig.trash(2).await;
                return rig;
            }
            Self::FillClones => {
                rig.snapshot(1, 3).await;
                rig.clone_snapshot(2, 4).await;
                rig.write(4, CHUNK + 2, 12).await;
            }
            Self::GatherHome => rig.try_write(1, CHUNK..2 * CHUNK, 12).await.unwrap(),
            Self::GatherAnew => {
                rig.try_write(1, CHUNK..2 * CHUNK, 12).await.unwrap();
                rig.trash(2).await;
                return rig;
            }
        }
        rig.delete(2).await;
        rig
    }

    /// Returns whether a pool of [`Self::prepare`] is at the move's goal.
    fn is_done(self, rig: &Rig) -> bool {
        let place = |page: u64| rig.pool.locate_data(volume_id(1), page * PAGE).unwrap().1;
        match self {
            Self::Evacuate => rig.pool.usage().loose < EXTENT * PAGE,
            Self::FoldShared => rig.chunks() == 17,
            Self::FillClones => rig.chunks() == 17 && place(CHUNK + 1) == place(CHUNK) + PAGE,
            _ => rig.chunks() == 16 && (0..EXTENT).all(|page| place(page) == place(0) + page * PAGE),
        }
    }
}

/// Leaves most of the free space loose, in four extents of which each has two chunks of volume 1.
async fn sparse(mut rig: Rig) -> Rig {
    rig.create(1, EXTENT, true).await;
    rig.create(7, 8 * EXTENT, true).await;
    for chunk in 0..8 {
        rig.write(1, chunk * CHUNK + 1, 1).await;
        for other in 0..7 {
            rig.write(7, (chunk * 16 + other) * CHUNK + 1, 7).await;
        }
    }
    rig.pool.create_volume(volume(8, rig.pool.free() - 2 * EXTENT * PAGE)).await.unwrap();
    rig.delete(7).await;
    rig
}

/// Lets something happen at each moment of each move, and shortly before it.
fn race(event: impl AsyncFn(&mut Rig) + Copy + 'static) {
    for (kind, moment) in MOVES.into_iter().flat_map(|kind| (0..12).map(move |moment| (kind, moment))) {
        run(1, move |handle| async move {
            let disk = slow(ram(8 * MIB));
            let mut rig = kind.prepare(&handle, Arc::clone(&disk)).await;
            let (pool, start) = (rig.pool.clone(), handle.sleep(2 * MILLISECOND));
            drop(handle.spawn(async move {
                start.await;
                pool.reclaim_idle();
            }));
            handle.sleep(MILLISECOND * 3 / 4 * moment).await;
            event(&mut rig).await;
            finish(&handle, &rig.pool).await;
            rig.check().await;
            assert_eq!(rig.pool.scrub(u64::MAX).await.unwrap(), [], "{kind:?}");
            let used = rig.chunks();
            rig.pool.export().await.unwrap();
            let rig = rig.import(disk).await;
            rig.check().await;
            assert_eq!(rig.chunks(), used, "{kind:?} leaks no chunk");
        });
    }
}

#[test]
fn writes_and_trims_race_with_each_move() {
    race(async |rig| rig.try_write(1, CHUNK + 1..CHUNK + 4, 30).await.unwrap());
    race(async |rig| rig.try_write(1, CHUNK..2 * CHUNK, 0).await.unwrap());
}

#[test]
fn snapshots_and_deletions_race_with_each_move() {
    race(async |rig| {
        rig.snapshot(1, 5).await;
        rig.write(1, CHUNK, 30).await;
    });
    race(async |rig| {
        rig.delete(1).await;
        rig.create_full(1, EXTENT, true).await;
    });
}

/// Checks each state that a power failure can leave from a point of a recording on. `adjust` notes what was
/// not flushed.
async fn fail_power(rig: &Rig, disk: &RecordingDevice, first: usize, adjust: impl AsyncFn(&mut Rig)) {
    let mut crashes = Crashes::new(disk.recording(), vec![0; DISK_BYTES], BlockSize::B512, true);
    let mut random = SeededRandom::new(1);
    for point in (first..=disk.recording().len()).flat_map(|point| [point; 2]) {
        crashes.advance(point);
        let mut found = rig.import(Arc::new(crashes.state(&mut random).device.with_cache_lifetime(2))).await;
        adjust(&mut found).await;
        found.check().await;
    }
}

#[test]
fn each_move_reaches_its_goal_and_the_power_fails_at_each_step() {
    for kind in MOVES {
        run(2, move |handle| async move {
            let disk = Arc::new(RecordingDevice::new(slow(in_life(vec![0; DISK_BYTES], 1))));
            let rig = kind.prepare(&handle, disk.clone()).await;
            // That closes the regions of the checksums, so a wrong one shows.
            rig.pool.prepare_for_shutdown().await.unwrap();
            let first = disk.recording().len();
            assert!(!kind.is_done(&rig), "{kind:?}");
            finish(&handle, &rig.pool).await;
            assert!(kind.is_done(&rig), "{kind:?}: {:?}", rig.pool.usage());
            let moved = rig.pool.usage().compaction.moved;
            assert_eq!(device(&rig.pool, 1).verifier(&handle).census().await.unwrap(), Default::default());
            fail_power(&rig, &disk, first, async |_| {}).await;
            rig.rest().await;
            assert_eq!(rig.pool.usage().compaction.moved, moved, "{kind:?} ends");
        });
    }
}

#[test]
fn a_hole_stays_one_and_inherited_data_stays_data() {
    run(3, |handle| async move {
        let disk = in_life(vec![0; DISK_BYTES], 1);
        let mut rig = Rig::new(&handle, disk.clone()).await;
        // All space has held data.
        rig.create_full(9, 10 * EXTENT, true).await;
        rig.delete(9).await;
        rig.create(1, EXTENT, true).await;
        for (number, page) in (2..).zip([1, 2, 1]) {
            rig.write(1, page, number).await;
            rig.snapshot(1, number).await;
        }
        rig.bytes(1).write(2 * PAGE + 512, &[3; 512]).await.unwrap();
        rig.bytes(1).write(3 * PAGE + 512, &[0; 512]).await.unwrap();
        for number in 2..5 {
            rig.check().await;
            rig.delete(number).await;
            rig.rest().await;
        }
        rig.import(in_life(disk.to_vec(), 1)).await.check().await;
        assert_eq!(rig.chunks(), 1);
    });
}

#[test]
fn rot_in_an_inherited_unit_is_not_blessed_by_a_write_or_a_merge() {
    run(4, |handle| async move {
        let disk = ram(8 * MIB);
        let rig = Move::FillBesideTrash.prepare(&handle, Arc::clone(&disk)).await;
        flip(&handle, &*disk, rig.pool.locate_data(volume_id(1), CHUNK * PAGE).unwrap().1).await;
        for _ in 0..2 {
            rig.rest().await;
            assert_eq!(rig.bytes(1).read(CHUNK * PAGE, 512).await.err(), Some(IoError::Medium));
            rig.bytes(1).write(CHUNK * PAGE + 1024, &[5; 512]).await.unwrap();
        }
    });
}

#[test]
fn the_power_fails_during_a_fold_into_a_chunk_that_was_trimmed_without_a_flush() {
    run(3, |handle| async move {
        let disk = Arc::new(RecordingDevice::new(slow(in_life(vec![0; DISK_BYTES], 1))));
        let mut rig = Rig::new(&handle, disk.clone()).await;
        rig.create_full(1, EXTENT, true).await;
        // The neighbour has no checksums, so its writes are quick. After a snapshot, the next needs a grant.
        let neighbour =
            Bytes::open(&handle, &*rig.pool.create_volume(volume(9, EXTENT * PAGE)).await.unwrap());
        neighbour.write(0, &[9; 4096]).await.unwrap();
        rig.pool.snapshot(volume_id(9), snapshot(8)).await.unwrap();
        rig.delete(8).await;
        rig.snapshot(1, 2).await;
        rig.clone_snapshot(2, 3).await;
        rig.write(3, CHUNK + 1, 30).await;
        rig.snapshot(3, 4).await;
        rig.delete(2).await;
        let first = disk.recording().len();
        rig.try_write(1, CHUNK..2 * CHUNK, 0).await.unwrap();
        let place = |rig: &Rig| rig.pool.locate_data(volume_id(3), (CHUNK + 1) * PAGE);
        let source = place(&rig);
        rig.pool.reclaim_idle();
        while place(&rig) == source {
            handle.sleep(MILLISECOND / 20).await;
        }
        // The end of a grant and a reclaim overtake the checkpoint of the switch.
        neighbour.write(0, &[9; 4096]).await.unwrap();
        finish(&handle, &rig.pool).await;
        assert_eq!((rig.chunks(), rig.pool.usage().loose), (32, 0));
        fail_power(&rig, &disk, first, async |found| {
            let trimmed = found.bytes(1).read(CHUNK * PAGE, 512).await.unwrap()[0];
            found.contents.get_mut(&1).unwrap()[4..8].fill(u8::from(trimmed != 0));
            assert_eq!(found.pool.difference(volume_id(3), volume_id(4)).unwrap().ranges, [], "still shared");
        })
        .await;
    });
}

#[test]
fn a_damaged_volume_keeps_its_chunks_among_those_of_others() {
    run(6, |handle| async move {
        let disk = ram(8 * MIB);
        let mut rig = Rig::new(&handle, Arc::clone(&disk)).await;
        for number in [1, 2] {
            rig.create(number, EXTENT, true).await;
            rig.write(number, 5, number).await;
        }
        rig.pool.export().await.unwrap();
        let damaged = page_of_volume(&handle, &*disk, volume_id(2)).await + 700;
        flip(&handle, &*disk, damaged).await;
        let mut rig = rig.import(Arc::clone(&disk)).await;
        assert!(matches!(rig.pool.volume(volume_id(2)), Some(VolumeStatus::Isolated(..))));
        let hidden = rig.contents.remove(&2).unwrap();
        rig.delete(1).await;
        rig.fill(9).await;
        let data = rig.pool.disks()[0].record.data_offset;
        let found = Bytes::open(&handle, &*disk).read(data + (CHUNK + 1) * PAGE, 4096).await;
        assert!(found.unwrap() == [hidden[5]; 4096], "its chunk was reused");
        rig.delete(2).await;
        assert_eq!(rig.pool.usage().withheld, 0);
        rig.check().await;
    });
}

#[cfg(basalt_planted)]
#[test]
fn every_planted_bug_is_found() {
    crate::support::assert_found(&[
        ("lvol-chunks-reused-beside-damage", a_damaged_volume_keeps_its_chunks_among_those_of_others),
        (
            "lvol-compaction-before-commit",
            the_power_fails_during_a_fold_into_a_chunk_that_was_trimmed_without_a_flush,
        ),
        (
            "lvol-compaction-frees-early",
            the_power_fails_during_a_fold_into_a_chunk_that_was_trimmed_without_a_flush,
        ),
        (
            "lvol-endless-frees-awaited",
            super::room::the_trash_gives_way_to_a_thick_volume_beside_a_busy_neighbour,
        ),
        ("lvol-fold-over-inherited", each_move_reaches_its_goal_and_the_power_fails_at_each_step),
        ("lvol-fold-over-trash", each_move_reaches_its_goal_and_the_power_fails_at_each_step),
        ("lvol-inherited-taken-for-zero", a_hole_stays_one_and_inherited_data_stays_data),
        (
            "lvol-replay-lacks-pages",
            super::room::scattered_maps_of_many_snapshots_borrow_space_and_give_it_back,
        ),
        (
            "lvol-reservation-ignored",
            super::room::a_thick_volume_is_overwritten_in_a_pool_that_a_neighbour_has_filled,
        ),
    ]);
}
