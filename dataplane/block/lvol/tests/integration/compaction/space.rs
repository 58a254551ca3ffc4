//! Space that compaction gives back, and what that costs.

use basalt_bdev::IoError;
use basalt_clock::{Random, SeededRandom};
use basalt_lvol::NewVolume;
use basalt_reactor::Handle;

use super::{EXTENT, Rig, delete, finish};
use crate::support::{Bytes, MIB, create_of, new_disk, ram, run, snapshot, thin, volume_id};

#[test]
fn a_volume_of_several_batches_is_gathered_and_only_what_changed_is_copied() {
    const SIZE: u64 = 300 * EXTENT;
    for is_thin in [true, false] {
        run(1, move |handle| async move {
            let pool = create_of(&handle, vec![new_disk("disk", ram(128 * MIB))], EXTENT).await.unwrap();
            let new = NewVolume { thin: is_thin, checksums: true, ..thin(1, SIZE) };
            let bytes = Bytes::open(&handle, &*pool.create_volume(new).await.unwrap());
            for offset in (0..SIZE).step_by(1 << 18) {
                bytes.write(offset, &vec![1; 1 << 18]).await.unwrap();
            }
            let mut random = SeededRandom::new(1);
            for _ in 0..5 {
                pool.snapshot(volume_id(1), snapshot(2)).await.unwrap();
                for _ in 0..300 {
                    // Odd chunks only: a write to the first chunk of an extent counts as sequential.
                    bytes.write((random.below(SIZE / 4096) | 1) * 4096, &[2; 4096]).await.unwrap();
                }
                delete(&pool, 2).await;
            }
            assert!(pool.usage().used == SIZE && pool.usage().loose > SIZE / 8);
            finish(&handle, &pool).await;
            let usage = pool.usage();
            assert_eq!((usage.used, usage.loose), (SIZE, 0));
            assert!(usage.compaction.moved <= 5 * 300 * 4096);
        });
    }
}

/// Writes extents of a new volume until the pool refuses one.
async fn fill(rig: &Rig) -> u64 {
    let bytes = Bytes::open(&rig.handle, &*rig.pool.create_volume(thin(9, 16 * MIB)).await.unwrap());
    let mut written = 0;
    loop {
        let began = rig.handle.now();
        if let Err(error) = bytes.write(written * EXTENT, &vec![9; 16 * 4096]).await {
            assert_eq!((error, rig.handle.now().since(began).as_secs()), (IoError::CapacityExceeded, 0));
            return written;
        }
        written += 1;
    }
}

/// Returns a volume of which four snapshots in the trash have earlier chunks.
async fn with_trashed_snapshots(handle: &Handle) -> Rig {
    let mut rig = Rig::new(handle, ram(8 * MIB)).await;
    for number in 2..6 {
        rig.snapshot(1, number).await;
        rig.write(1, number, number).await;
        rig.trash(number).await;
        rig.contents.remove(&number);
    }
    rig.rest().await;
    assert_eq!(rig.pool.trash().len(), 4, "nothing is purged while there is room");
    assert_eq!(rig.pool.usage().used, EXTENT, "the trash brings no pool near full");
    rig
}

#[test]
fn no_write_is_refused_while_loose_chunks_or_the_trash_hold_space() {
    run(2, |handle| async move {
        let fresh = fill(&Rig::new(&handle, ram(8 * MIB)).await).await;
        for is_shared in [false, true] {
            let rig = Rig::bloated(&handle, ram(8 * MIB), is_shared).await;
            assert_eq!(fill(&rig).await, fresh);
            rig.check().await;
        }
        let rig = with_trashed_snapshots(&handle).await;
        assert_eq!(fill(&rig).await, fresh);
        rig.rest().await;
        delete(&rig.pool, 9).await;
        rig.check().await;
    });
}

#[test]
fn a_pool_without_a_free_extent_is_compacted() {
    run(3, |handle| async move {
        let rig = Rig::bloated(&handle, ram(8 * MIB), true).await;
        let whole = rig.pool.free() - rig.pool.usage().loose;
        rig.pool.create_volume(NewVolume { thin: false, ..thin(9, whole) }).await.unwrap();
        rig.rest().await;
        assert_eq!((rig.pool.free(), rig.pool.usage().loose), (EXTENT, 0));
        rig.check().await;
    });
}

#[test]
fn snapshots_go_on_sharing_their_maps_and_overwrites_cause_no_further_moves() {
    run(4, |handle| async move {
        let mut rig = Rig::bloated(&handle, ram(8 * MIB), true).await;
        rig.snapshot(1, 3).await;
        let before = rig.pool.usage().metadata_used;
        rig.rest().await;
        let compacted = rig.pool.usage();
        assert_eq!((rig.extents(), compacted.metadata_used), (1, before));
        for value in 20..23 {
            rig.write(1, 1, value).await;
            rig.rest().await;
        }
        assert_eq!((rig.extents(), rig.pool.usage().compaction), (2, compacted.compaction));
        rig.check().await;
    });
}
