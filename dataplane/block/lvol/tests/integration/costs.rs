//! Counts that bound the cost of requests after a snapshot: allocations of memory, and serial reads.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use basalt_bdev::{AsyncChannel, BlockDevice, Lba};
use basalt_device_mem::{DelayDevice, Delays};
use basalt_lvol::layout::{DiskLayout, EXTENT_BYTES};
use basalt_lvol::{LogicalVolume, NewVolume, Pool};
use basalt_reactor::Handle;

use crate::members::set_members;
use crate::support::{Bytes, MIB, create_as, new_disk, ram, run, snapshot, thin, volume_id};

const STEP: Duration = Duration::from_millis(1);

/// Returns a replica with peers and checksums, whose first MiBs a snapshot shares.
async fn shared(handle: &Handle, disk: Arc<dyn BlockDevice>, mib: u64) -> (Pool, Arc<LogicalVolume>) {
    let pool =
        create_as(handle, vec![new_disk("lead", disk)], EXTENT_BYTES, DiskLayout::Striped).await.unwrap();
    let volume = pool.create_volume(NewVolume { checksums: true, ..thin(1, 64 * MIB) }).await.unwrap();
    set_members(&pool, volume_id(1), &[1, 2], &[]).await.unwrap();
    for offset in (0..mib).map(|nth| nth * MIB) {
        Bytes::open(handle, &*volume).write_durably(offset, &vec![7; 1 << 20]).await.unwrap();
    }
    pool.snapshot(volume_id(1), snapshot(2)).await.unwrap();
    (pool, volume)
}

#[test]
fn the_scattered_parts_of_a_read_take_one_step() {
    run(1, async |handle| {
        let delays = Delays { read: STEP, write: Duration::ZERO, flush: Duration::ZERO };
        let (_pool, volume) = shared(&handle, Arc::new(DelayDevice::new(ram(256 * MIB), delays)), 1).await;
        let (bytes, mut expected) =
            (Bytes::open(&handle, &*volume), [vec![7; 1 << 19], vec![0; 1 << 19]].concat());
        for (value, at) in (10..).zip((4096..1 << 20).step_by(28 << 12)) {
            bytes.write_durably(MIB / 2 + at as u64, &[value; 4096]).await.unwrap();
            expected[at..at + 4096].fill(value);
        }
        let began = handle.now();
        assert!(bytes.read(MIB / 2, 1 << 20).await.unwrap() == expected);
        assert_eq!(handle.now().since(began).as_millis(), STEP.as_millis());
    });
}

/// Counts the allocations of a run with so many durable first writes, which go round so many chunks.
fn allocations(chunks: u64, writes: u64) -> u64 {
    let groups = Rc::new(Cell::new(0));
    let written = Rc::clone(&groups);
    let counted = allocation_counter::measure(|| {
        run(1, async move |handle| {
            // The journal of so large a disk needs no checkpoint meanwhile.
            let (pool, volume) = shared(&handle, ram(8192 * MIB), 8).await;
            let (channel, block) =
                (AsyncChannel::new(&handle, volume.open(&handle).unwrap()), volume.info().block_size());
            for nth in 0..writes {
                let offset = (nth % chunks * 16 + 15 - nth / chunks) * 4096;
                let data = handle.buffers().take_zeroed(4096).unwrap();
                channel
                    .write(Lba(block.blocks_in(offset).0), block.blocks_in(4096), data, true)
                    .await
                    .unwrap();
            }
            written.set(pool.usage().journal_groups);
        });
    });
    assert!(groups.get() >= writes, "each write has changed the map");
    counted.count_total
}

#[test]
fn a_first_write_allocates_only_where_the_map_grows() {
    assert_eq!(allocations(64, 128 + 256), allocations(64, 128), "writes to chunks that the volume has");
    // The list of an extent grows with each new chunk, and so do the counters of its space.
    let for_new_chunks = allocations(128, 128) - allocations(128, 64);
    assert!(for_new_chunks <= 2 * 64, "{for_new_chunks} allocations for 64 new chunks");
}
