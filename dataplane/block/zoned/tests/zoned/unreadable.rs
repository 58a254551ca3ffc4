//! Unreadable blocks of every kind. The disk opens, and a block reads right or not at all.

use std::fmt;
use std::sync::{Arc, Mutex};

use basalt_bdev::{BlockDevice, BlockSize, IoError};
use basalt_clock::{Random, SeededRandom};
use basalt_reactor::Handle;
use basalt_zoned::TranslatedDisk;
use futures::future::try_join_all;
use tracing::field::Field;
use tracing::{Event, Metadata, Subscriber, span};

use crate::contract::{IDLE, golden, sample_data};
use crate::sim::{SimDisk, SimZone};
use crate::support::{Bytes, run};
use crate::{BLOCK, at, below, blocks_of, open};

/// Open disk, and the checker of its content. A block repeats one byte, its stamp; 0 is a discard.
struct Host {
    handle: Handle,
    disk: SimDisk,
    device: Arc<TranslatedDisk>,
    bytes: Bytes,
    /// Stamps that each block may have after a power failure. The last is the current one.
    stamps: Vec<Vec<u8>>,
    /// Blocks that were changed since the opening and the last flush.
    changed: Vec<usize>,
    random: SeededRandom,
}

impl Host {
    async fn new(handle: &Handle, disk: SimDisk) -> Self {
        let device = open(handle, &disk).await.unwrap();
        let (bytes, stamps) = (Bytes::open(handle, &*device), vec![vec![0]; blocks_of(&*device)]);
        let random = SeededRandom::new(handle.random_u64());
        Self { handle: handle.clone(), disk, device, bytes, stamps, changed: Vec::new(), random }
    }

    /// Disk whose blocks are all written.
    async fn full(handle: &Handle, seed: u64, zones: usize, zone_blocks: usize) -> Self {
        let mut host = Self::new(handle, SimDisk::new(seed, zones, zone_blocks, BlockSize::B4096)).await;
        let blocks = host.stamps.len();
        for first in (0..blocks).step_by(200) {
            host.change(first, (blocks - first).min(200), 1).await.unwrap();
        }
        host.flush().await.unwrap();
        host
    }

    /// The same host after a restart, with one bad block if `bad` names its zone and slot.
    async fn restarted(&self, disk: SimDisk, bad: Option<(usize, usize)>) -> Self {
        if let Some((zone, slot)) = bad {
            disk.state().zones[zone].bad_sector = Some(slot);
        }
        Self { stamps: self.stamps.clone(), ..Self::new(&self.handle, disk).await }
    }

    async fn change(&mut self, first: usize, count: usize, stamp: u8) -> Result<(), IoError> {
        self.stamps[first..first + count].iter_mut().for_each(|stamps| stamps.push(stamp));
        self.changed.extend(first..first + count);
        match stamp {
            0 => self.bytes.unmap(at(first), at(count)).await,
            _ => self.bytes.write(at(first), &vec![stamp; count * BLOCK]).await,
        }
    }

    async fn flush(&mut self) -> Result<(), IoError> {
        self.bytes.flush().await?;
        for block in self.changed.drain(..) {
            self.stamps[block] = Vec::from_iter(self.stamps[block].pop());
        }
        Ok(())
    }

    /// Overwrites random blocks, except those that are spared.
    async fn churn(&mut self, spared: &[usize], count: usize) {
        let blocks = Vec::from_iter((0..self.stamps.len()).filter(|block| !spared.contains(block)));
        for _ in 0..count {
            let block = blocks[below(&mut self.random, blocks.len())];
            self.change(block, 1, self.stamps[block].last().unwrap() % 255 + 1).await.unwrap();
        }
        self.flush().await.unwrap();
    }

    /// Checks all blocks, and returns those that read as media errors.
    async fn check(&mut self) -> Vec<usize> {
        let mut lost = Vec::new();
        let blocks = self.stamps.len();
        let mut ranges = Vec::from_iter((0..blocks).step_by(32).rev().map(|at| at..blocks.min(at + 32)));
        while let Some(range) = ranges.pop() {
            match self.bytes.read(at(range.start), range.len() * BLOCK).await {
                Ok(data) => {
                    for (block, bytes) in range.zip(data.chunks(BLOCK)) {
                        let is_right = self.stamps[block].contains(&bytes[0]) && bytes == [bytes[0]; BLOCK];
                        assert!(is_right, "block {block} is stale or wrong");
                        self.stamps[block] = vec![bytes[0]];
                    }
                }
                Err(IoError::Medium) if range.len() == 1 => lost.push(range.start),
                Err(IoError::Medium) => {
                    let middle = range.start.midpoint(range.end);
                    ranges.extend([middle..range.end, range.start..middle]);
                }
                Err(error) => panic!("{error}"),
            }
        }
        lost
    }

    /// Zone and slot of the block that is this far before the write pointer of the head.
    fn before_pointer(&self, slots: usize) -> Option<(usize, usize)> {
        let state = self.disk.state();
        let zone = state.zones.iter().position(|zone| zone.is_active())?;
        Some((zone, state.zones[zone].sectors.len().checked_sub(slots)?))
    }

    /// Checks that exactly these blocks are lost, through restarts and garbage collection, until they are
    /// overwritten or discarded.
    async fn check_lasting(mut self, lost: &[usize]) {
        assert_eq!(self.check().await, lost);
        assert_eq!(self.device.stats().lost_blocks, lost.len() as u64);
        assert!(self.device.info().faults().reads.failed > 0);
        for writes in [1, 300] {
            self.churn(lost, writes).await;
            let disk = self.disk.after_power_failure();
            disk.state().zones.iter_mut().for_each(|zone| zone.bad_sector = None);
            self = self.restarted(disk, None).await;
            assert_eq!(self.check().await, lost);
        }
        for (&block, stamp) in lost.iter().zip([0, 9].into_iter().cycle()) {
            self.change(block, 1, stamp).await.unwrap();
        }
        assert_eq!(self.device.stats().lost_blocks, 0);
        self.flush().await.unwrap();
        assert_eq!(self.restarted(self.disk.after_power_failure(), None).await.check().await, []);
    }
}

#[test]
fn any_block_of_a_closed_disk_costs_at_most_itself() {
    run(1, async |handle| {
        let mut young = Host::new(&handle, SimDisk::new(1, 7, 32, BlockSize::B4096)).await;
        young.change(3, 2, 1).await.unwrap();
        young.change(4, 2, 2).await.unwrap();
        let mut aged = Host::full(&handle, 1, 7, 32).await;
        aged.churn(&[], 70).await;
        aged.change(10, 5, 0).await.unwrap();
        aged.change(20, 3, 7).await.unwrap();
        for mut host in [young, aged] {
            host.flush().await.unwrap();
            handle.sleep(IDLE).await;
            let written = Vec::from_iter(host.disk.state().zones.iter().map(|zone| zone.sectors.len()));
            for (zone, slots) in written.into_iter().enumerate() {
                for slot in 0..slots {
                    let mut host = host.restarted(host.disk.after_kill(), Some((zone, slot))).await;
                    let lost = host.check().await;
                    assert!(lost.len() <= 1, "zone {zone}, slot {slot}: {lost:?}");
                }
            }
        }
    });
}

#[test]
fn commit_blocks_of_the_longest_records_have_copies() {
    run(1, async |handle| {
        let mut host = Host::new(&handle, SimDisk::new(1, 6, 2048, BlockSize::B4096)).await;
        let data = vec![1; 110 * BLOCK];
        try_join_all((0..10).map(|part| host.bytes.write(at(110 * part), &data))).await.unwrap();
        host.stamps[..1100].fill(vec![1]);
        host.flush().await.unwrap();
        handle.sleep(IDLE).await;
        let is_commit = |slot: &usize| host.disk.state().zones[0].sectors[*slot].as_ref().unwrap()[4080] != 1;
        let commit = (1..).find(is_commit).unwrap();
        assert!(commit > 300);
        assert_eq!(host.restarted(host.disk.after_kill(), Some((0, commit))).await.check().await, []);
    });
}

#[test]
fn unreadable_data_of_the_last_record_costs_that_record() {
    run(1, async |handle| {
        let mut host = Host::full(&handle, 1, 12, 32).await;
        host.change(4, 3, 2).await.unwrap();
        host.flush().await.unwrap();
        let host = host.restarted(host.disk.after_kill(), host.before_pointer(2)).await;
        host.check_lasting(&[4, 5, 6]).await;
    });
}

#[test]
fn last_commit_block_of_a_crashed_disk_may_hide_a_write_to_any_block() {
    run(1, async |handle| {
        let mut host = Host::full(&handle, 1, 12, 32).await;
        host.change(4, 3, 2).await.unwrap();
        host.flush().await.unwrap();
        let mut host = host.restarted(host.disk.after_kill(), host.before_pointer(1)).await;
        assert_eq!(host.check().await.len(), host.stamps.len());
        host.change(10, host.stamps.len() - 10, 3).await.unwrap();
        host.check_lasting(&Vec::from_iter(0..10)).await;
    });
}

#[test]
fn unreadable_bitmap_costs_the_blocks_that_it_may_discard() {
    run(1, async |handle| {
        let mut host = Host::full(&handle, 1, 12, 32).await;
        host.change(2, 1, 0).await.unwrap();
        host.change(6, 1, 0).await.unwrap();
        let bitmap = host.before_pointer(2);
        host.change(8, host.stamps.len() - 8, 2).await.unwrap();
        host.flush().await.unwrap();
        handle.sleep(IDLE).await;
        let host = host.restarted(host.disk.after_kill(), bitmap).await;
        host.check_lasting(&Vec::from_iter(0..8)).await;
    });
}

/// Subscriber that keeps the fields of all events.
#[derive(Clone, Default)]
struct Logged(Arc<Mutex<Vec<String>>>);

impl Subscriber for Logged {
    fn enabled(&self, _: &Metadata<'_>) -> bool {
        true
    }

    fn event(&self, event: &Event<'_>) {
        let mut fields = self.0.lock().unwrap();
        event.record(&mut |_: &Field, value: &dyn fmt::Debug| fields.push(format!("{value:?}")));
    }

    fn new_span(&self, _: &span::Attributes<'_>) -> span::Id {
        span::Id::from_u64(1)
    }

    fn record(&self, _: &span::Id, _: &span::Record<'_>) {}

    fn record_follows_from(&self, _: &span::Id, _: &span::Id) {}

    fn enter(&self, _: &span::Id) {}

    fn exit(&self, _: &span::Id) {}
}

#[test]
fn a_zone_that_is_missing_behind_an_unreadable_bitmap_is_warned_of() {
    run(1, async |handle| {
        let mut host = Host::new(&handle, SimDisk::new(1, 12, 32, BlockSize::B4096)).await;
        host.change(0, 8, 1).await.unwrap();
        host.change(2, 1, 0).await.unwrap();
        host.change(6, 1, 0).await.unwrap();
        let bitmap = host.before_pointer(2);
        host.change(8, 70, 2).await.unwrap();
        host.flush().await.unwrap();
        handle.sleep(IDLE).await;
        for is_reset in [false, true] {
            let (disk, logged) = (host.disk.after_power_failure(), Logged::default());
            if is_reset {
                disk.state().zones[1] = SimZone::default();
            }
            let _guard = tracing::subscriber::set_default(logged.clone());
            assert!(host.restarted(disk, bitmap).await.device.stats().lost_blocks > 0);
            let warns = logged.0.lock().unwrap().iter().any(|field| field.contains("has all its zones"));
            assert_eq!(warns, is_reset);
        }
    });
}

#[test]
fn unreadable_labels_and_summaries_of_all_zones_cost_nothing() {
    run(1, async |handle| {
        let host = Host::full(&handle, 1, 24, 32).await;
        handle.sleep(IDLE).await;
        let disk = host.disk.after_power_failure();
        for zone in disk.state().zones.iter_mut().filter(|zone| zone.sectors.len() == 32) {
            zone.scratch = vec![0, 31];
        }
        let mut host = host.restarted(disk, None).await;
        assert_eq!(host.check().await, []);
        host.churn(&[], 200).await;
        assert_eq!(host.restarted(host.disk.after_power_failure(), None).await.check().await, []);
    });
}

#[test]
fn a_scratch_in_the_head_costs_its_blocks_and_an_outage_none() {
    run(1, async |handle| {
        let mut host = Host::new(&handle, SimDisk::new(1, 7, 256, BlockSize::B4096)).await;
        host.change(0, 100, 1).await.unwrap();
        host.flush().await.unwrap();
        handle.sleep(IDLE).await;
        let disk = host.disk.after_power_failure();
        disk.state().zones[0].is_unreadable = true;
        assert!(open(&handle, &disk).await.is_err());
        disk.state().zones[0].is_unreadable = false;
        disk.state().zones[0].scratch = (11..51).collect();
        assert_eq!(host.restarted(disk, None).await.check().await, Vec::from_iter(10..50));
    });
}

#[test]
fn many_unreadable_bitmaps_are_written_anew() {
    const REGION_BLOCKS: usize = 32_768;
    run(1, async |handle| {
        let mut host = Host::new(&handle, SimDisk::new(1, 400, 2048, BlockSize::B4096)).await;
        let (firsts, mut bitmaps) = ((0..18).map(|region| region * REGION_BLOCKS), Vec::new());
        for first in firsts.clone() {
            host.change(first, 2, 1).await.unwrap();
            host.change(first, 1, 0).await.unwrap();
            bitmaps.push(host.before_pointer(2).unwrap().1);
            host.change(first + 2, 1, 2).await.unwrap();
        }
        host.flush().await.unwrap();
        handle.sleep(IDLE).await;
        for scratch in [bitmaps, Vec::new()] {
            let disk = host.disk.after_power_failure();
            disk.state().zones[0].scratch = scratch;
            host = host.restarted(disk, None).await;
            for first in firsts.clone() {
                assert_eq!(host.bytes.read(at(first), BLOCK).await, Err(IoError::Medium));
                assert_eq!(host.bytes.read(at(first + 2), BLOCK).await.unwrap(), [2; BLOCK]);
            }
            host.change(9, 1, 3).await.unwrap();
            host.flush().await.unwrap();
        }
    });
}

#[test]
fn commit_block_without_a_copy_costs_the_blocks_before_it() {
    run(1, async |handle| {
        let disk = golden("zoned-1");
        disk.state().zones[2].bad_sector = Some(13 * 8);
        let bytes = Bytes::open(&handle, &*open(&handle, &disk).await.unwrap());
        for block in [0, 9, 20, 69] {
            assert_eq!(bytes.read(at(block), BLOCK).await, Err(IoError::Medium));
        }
        assert!(bytes.read(at(10), 10 * BLOCK).await.unwrap() == sample_data(true)[10 * BLOCK..20 * BLOCK]);
    });
}

#[test]
fn collector_gives_up_bad_blocks_before_writes_stop() {
    for zone_blocks in [32, 48] {
        run(1, async move |handle| {
            let mut host = Host::full(&handle, 1, 12, zone_blocks).await;
            host.disk.state().zones[..6].iter_mut().for_each(|zone| zone.bad_sector = Some(zone_blocks - 4));
            let lost = host.check().await;
            assert_eq!(lost.len(), 6);
            host.churn(&lost, 400).await;
            let mut host = host.restarted(host.disk.after_power_failure(), None).await;
            assert_eq!(host.check().await, lost);
            // Blocks in zones that were kept return with their sectors.
            host.disk.state().zones.iter_mut().for_each(|zone| zone.bad_sector = None);
            let given_up = host.check().await;
            assert!(!given_up.is_empty());
            host.check_lasting(&given_up).await;
        });
    }
}

#[test]
fn unreadable_commit_block_does_not_stop_the_collector() {
    run(1, async |handle| {
        let mut host = Host::full(&handle, 1, 8, 32).await;
        for round in 0..100 {
            host.disk.state().faults.spoiled_commits = 1;
            host.change(round % 5, 1 + round % 3, 2).await.unwrap();
        }
        assert!(host.device.stats().zone_resets > 3);
        assert_eq!(host.check().await, []);
    });
}

/// Crashes again and again. Whenever no bad block is left, one appears, often near the end of the log.
fn scenario(seed: u64) {
    eprintln!("seed {seed}");
    run(seed, async move |handle| {
        let mut host = Host::full(&handle, seed, 10, 32).await;
        let mut random = SeededRandom::new(seed);
        host.disk.state().faults.finishes_at_power_failure = seed & 2 != 0;
        for round in 0..40 {
            host.disk.state().commands_left = below(&mut random, if round % 4 == 0 { 200 } else { 20 });
            let mut outcome = Ok(());
            while outcome.is_ok() {
                let first = below(&mut random, host.stamps.len() - 6);
                outcome = match u8::try_from(random.below(250)).unwrap() {
                    0..20 => host.flush().await,
                    20..40 => host.change(first, 3, 0).await,
                    stamp => host.change(first, 1 + below(&mut random, 6), stamp).await,
                };
            }
            assert_eq!(host.disk.state().commands_left, 0, "writes stopped early");
            let near_end = host.before_pointer(1 + below(&mut random, 8)).filter(|_| random.chance(1, 2));
            let disk = if seed & 1 == 0 { host.disk.after_kill() } else { host.disk.after_power_failure() };
            if seed & 1 == 0 && random.chance(1, 2) {
                disk.state().zones.iter_mut().for_each(|zone| zone.bad_sector = None);
            }
            let (zone, slot) = near_end.unwrap_or((below(&mut random, 10), below(&mut random, 32)));
            let is_due = disk.state().zones.iter().all(|zone| zone.bad_sector.is_none());
            let is_written = slot < disk.state().zones[zone].sectors.len();
            host = host.restarted(disk, (is_due && is_written).then_some((zone, slot))).await;
            host.check().await;
        }
    });
}

#[test]
fn crashes_with_bad_blocks_show_no_stale_data() {
    (0..4).for_each(scenario);
}

#[test]
#[ignore = "takes a minute"]
fn nightly_crashes_with_bad_blocks_show_no_stale_data() {
    (4..100).for_each(scenario);
}
