//! Costs of scattered writes after a snapshot, counted on a simulated disk with extents of 1 MiB.

use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;

use basalt_clock::{Random, SeededRandom};
use basalt_reactor::Handle;
use futures::future::join_all;

use super::{PAGE, Rig};
use crate::members::set_members;
use crate::support::late::LateDevice;
use crate::support::{MIB, in_life, run, volume_id};
use crate::traffic::{Counted, Traffic};

const SIZE: u64 = 48 * MIB;
const DEPTH: u64 = 32;

/// Returns a pool with volume 1, which is written, on a disk that takes 100 µs for each request.
async fn written(handle: &Handle, is_thin: bool) -> (Rig, Arc<Traffic>) {
    let (traffic, latency) = (Arc::<Traffic>::default(), Duration::from_micros(100));
    let disk = LateDevice::new(in_life(vec![0; 160 << 20], 1), latency, latency);
    let mut rig = Rig::with_extents(handle, Arc::new(Counted(disk, Arc::clone(&traffic))), MIB / PAGE).await;
    rig.create_full(1, SIZE / PAGE, is_thin).await;
    (rig, traffic)
}

/// Writes one page to each of `count` chunks of a volume, at depth 32.
async fn scatter(rig: &Rig, number: u8, count: u64, seed: u64) {
    let (bytes, next) = (rig.bytes(number), Cell::new(0));
    let writer = async |mut random: SeededRandom| {
        while next.get() < count {
            let chunk = (next.replace(next.get() + 1) + seed * 101) * 167 % (SIZE >> 16);
            bytes.write((chunk << 16) + random.below(16) * PAGE, &[1; 4096]).await.unwrap();
        }
    };
    join_all((0..DEPTH).map(|user| writer(SeededRandom::new(seed * DEPTH + user)))).await;
}

#[test]
fn a_scattered_write_takes_a_chunk_and_copies_nothing() {
    const WRITES: u64 = 512;
    run(1, |handle| async move {
        let (mut rig, traffic) = written(&handle, true).await;
        rig.snapshot(1, 2).await;
        rig.create(3, SIZE / PAGE, true).await;
        for number in [1, 3] {
            let before = rig.pool.usage();
            traffic.take();
            scatter(&rig, number, WRITES, 1).await;
            // The checkpoint and the checksums that they leave to be written count too.
            rig.pool.outdate_copies().await.unwrap();
            handle.sleep(Duration::from_secs(30)).await;
            let (after, [_, bytes, _]) = (rig.pool.usage(), traffic.take());
            let taken = |of: &basalt_lvol::PoolUsage| of.used + of.loose + of.metadata_used;
            let space = (taken(&after) - taken(&before)) / WRITES;
            println!("volume {number}: {space} bytes of space and {} of traffic for a write", bytes / WRITES);
            assert!(space <= 68 << 10 && bytes / WRITES <= 16 << 10);
        }
    });
}

/// Writes a page with FUA to a chunk in each of the first extents of volume 1, one every 30 µs. Returns the
/// longest time that one took.
async fn write_staggered(rig: &Rig, extents: u32, chunk: u64) -> Duration {
    let bytes = rig.bytes(1);
    let write = async |extent: u32| {
        rig.handle.sleep(Duration::from_micros(30) * extent).await;
        let began = rig.handle.now();
        bytes.write_durably(u64::from(extent) * MIB + (chunk << 16), &[1; 4096]).await.unwrap();
        rig.handle.now().since(began)
    };
    join_all((0..extents).map(write)).await.into_iter().max().unwrap()
}

#[test]
fn durable_writes_after_a_snapshot_wait_for_one_step_and_a_running_group() {
    run(3, |handle| async move {
        let (mut rig, traffic) = written(&handle, true).await;
        set_members(&rig.pool, volume_id(1), &[1, 2], &[]).await.unwrap();
        rig.snapshot(1, 2).await;
        // The first write loads the map and a page of checksums.
        write_staggered(&rig, 1, 1).await;
        traffic.take();
        let alone = write_staggered(&rig, 1, 2).await;
        let [writes, _, flushes] = traffic.take();
        assert_eq!((writes, flushes), (2, 0), "the data and the group, both with FUA");

        let longest = write_staggered(&rig, 24, 3).await;
        let [.., flushes] = traffic.take();
        println!("{flushes} flushes; {longest:?} at most, {alone:?} alone");
        assert_eq!((flushes, alone), (0, Duration::from_micros(100)), "the data is written beside its group");
        assert!(longest <= alone * 2, "a write waits for the running group and for its own");
    });
}

#[test]
fn an_aged_volume_takes_its_size_and_is_read_like_a_fresh_one() {
    for (is_thin, uses_trash) in [(true, true), (false, false)] {
        run(2, move |handle| async move {
            let (mut rig, traffic) = written(&handle, is_thin).await;
            let requests = async |rig: &Rig| {
                let bytes = rig.bytes(1);
                traffic.take();
                for offset in (0..SIZE).step_by(1 << 20) {
                    bytes.read(offset, 1 << 20).await.unwrap();
                }
                traffic.take()[0]
            };
            let fresh = requests(&rig).await;
            for round in 2..7 {
                rig.snapshot(1, round).await;
                scatter(&rig, 1, 128, round.into()).await;
                if uses_trash { rig.trash(round).await } else { rig.delete(round).await }
            }
            rig.rest().await;
            let (aged, usage) = (requests(&rig).await, rig.pool.usage());
            println!("{aged} reads for {fresh}, after copies of {} bytes", usage.compaction.moved);
            assert!(usage.used == SIZE && aged * 4 <= fresh * 5, "{usage:?}");
            assert!(uses_trash || usage.compaction.moved <= 5 * 128 * PAGE, "only what changed is copied");
        });
    }
}
