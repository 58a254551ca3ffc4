//! Faults of real disks that emulators lack.

use basalt_bdev::{BlockDevice, BlockSize, IoError};
use basalt_clock::SeededRandom;
use basalt_reactor::Handle;
use basalt_zoned::{ZoneState, ZonedError, erase};

use crate::contract::{sample, sample_data};
use crate::sim::SimDisk;
use crate::support::{Bytes, run};
use crate::{BLOCK, at, below, blocks_of, open};

/// Disk whose blocks all hold flushed ones.
async fn full(handle: &Handle) -> SimDisk {
    let disk = SimDisk::new(1, 12, 32, BlockSize::B4096);
    let device = open(handle, &disk).await.unwrap();
    Bytes::open(handle, &*device).write_durably(0, &vec![1; blocks_of(&*device) * BLOCK]).await.unwrap();
    disk.after_kill()
}

/// Writes ones to random blocks.
async fn rewrite(handle: &Handle, device: &dyn BlockDevice, count: usize) -> Result<(), IoError> {
    let (bytes, mut random) = (Bytes::open(handle, device), SeededRandom::new(handle.random_u64()));
    for _ in 0..count {
        bytes.write(at(below(&mut random, blocks_of(device))), &[1; BLOCK]).await?;
    }
    Ok(())
}

#[test]
fn cache_that_is_lost_unannounced_takes_no_older_data_with_it() {
    run(1, async |handle| {
        let original = full(&handle).await;
        for case in 0..40 {
            let disk = original.after_kill();
            disk.state().faults.loses_cache_at_flush = Some(case / 2);
            disk.state().faults.finishes_at_power_failure = case % 2 == 1;
            let outcome = rewrite(&handle, &*open(&handle, &disk).await.unwrap(), 200).await;
            let device = open(&handle, &disk.after_power_failure()).await.unwrap();
            let ones = vec![1; blocks_of(&*device) * BLOCK];
            assert!(Bytes::open(&handle, &*device).read(0, ones.len()).await.unwrap() == ones, "case {case}");
            assert_eq!(outcome, Err(IoError::Medium), "case {case}");
        }
    });
}

#[test]
fn blocks_of_a_lost_cache_do_not_read_as_zeroes() {
    run(1, async |handle| {
        for is_announced in [false, true] {
            let disk = sample(&handle).await;
            let bytes = Bytes::open(&handle, &*open(&handle, &disk).await.unwrap());
            bytes.write(0, &[9; BLOCK]).await.unwrap();
            disk.state().faults.loses_cache_at_flush = Some(0);
            disk.state().faults.fails_flushes = is_announced;
            assert_eq!(bytes.flush().await.is_err(), is_announced);
            bytes.write(at(80), &[9; BLOCK]).await.unwrap_err();
            assert_eq!(bytes.read(0, BLOCK).await.map(|data| data[0]), Err(IoError::Medium));
            assert_eq!(bytes.read(at(1), BLOCK).await.unwrap()[0], 2);
        }
    });
}

#[test]
fn bad_sector_in_the_head_costs_at_most_one_block() {
    run(1, async |handle| {
        let disk = sample(&handle).await;
        for slot in 13..=16 {
            disk.state().zones[2].bad_sector = Some(slot * 8);
            let bytes = Bytes::open(&handle, &*open(&handle, &disk).await.unwrap());
            assert!(bytes.read(0, 70 * BLOCK).await.unwrap() == sample_data(true), "slot {slot}");
        }
        disk.state().zones[2].bad_sector = Some(12 * 8);
        let bytes = Bytes::open(&handle, &*open(&handle, &disk).await.unwrap());
        assert!(bytes.read(0, 69 * BLOCK).await.unwrap() == sample_data(true)[..69 * BLOCK]);
        assert_eq!(bytes.read(at(69), BLOCK).await, Err(IoError::Medium));
    });
}

#[test]
fn writes_go_on_after_reads_have_failed_for_a_while() {
    run(1, async |handle| {
        let disk = full(&handle).await;
        let device = open(&handle, &disk).await.unwrap();
        while device.info().faults().reads.failed == 0 {
            disk.state().zones.iter_mut().for_each(|zone| zone.is_unreadable = zone.is_full);
            rewrite(&handle, &*device, 1).await.unwrap();
        }
        disk.state().zones.iter_mut().for_each(|zone| zone.is_unreadable = false);
        rewrite(&handle, &*device, 300).await.unwrap();
    });
}

#[test]
fn erase_is_refused_if_a_read_only_zone_would_bring_old_data_back() {
    run(1, async |handle| {
        let disk = sample(&handle).await;
        disk.state().zones[0].special = Some(ZoneState::ReadOnly);
        let outcome = erase(&handle, &disk, drop).await;
        let bytes = Bytes::open(&handle, &*open(&handle, &disk).await.unwrap());
        assert!(bytes.read(0, 70 * BLOCK).await.unwrap() == sample_data(true), "an older state is back");
        assert!(matches!(outcome, Err(ZonedError::Unsuitable(_))));
    });
}

/// The map would take 2 TiB. Only a kernel that overcommits without limit grants that.
#[test]
fn map_beyond_the_memory_does_not_abort_the_process() {
    run(1, async |handle| {
        if let Err(error) = open(&handle, &SimDisk::new(1, 512, 1 << 30, BlockSize::B4096)).await {
            assert!(error.to_string().contains("memory"), "{error}");
        }
    });
}
