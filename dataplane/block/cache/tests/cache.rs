//! A cache on disks in memory. The simulator's scenario `cache` covers crashes and races.
#![allow(clippy::unwrap_used, reason = "a test may panic")]

#[path = "../../lvol/tests/integration/support/mod.rs"]
mod support;

use std::cell::Cell;
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use basalt_bdev::{BlockDevice, IoError, Lba, conformance};
use basalt_cache::{
    Anchor, Cache, CacheError, FastDisk, Label, Mode, Settings, Setup, SlowDisk, Stats, Stored,
};
use basalt_device_mem::{DelayDevice, Delays, Fault, FaultyDevice, OperationKind};
use basalt_reactor::Handle;
use support::{Bytes, MIB, ram, run};

const FAST_BYTES: u64 = 16 * MIB;
const SECOND: Duration = Duration::from_secs(1);

#[derive(Default)]
struct Memory(Cell<Option<Label>>);

impl Anchor for Memory {
    fn store(&self, label: Option<Label>) -> Stored<'_> {
        self.0.set(label);
        Box::pin(async { Ok(()) })
    }
}

struct Rig {
    handle: Handle,
    label: Rc<Memory>,
    setup: Setup,
    cache: Option<Cache>,
}

impl Rig {
    fn on(handle: Handle, mode: Mode, slow: Arc<dyn BlockDevice>) -> Self {
        let (label, fast) =
            (Rc::<Memory>::default(), FastDisk { name: "fast".into(), device: ram(FAST_BYTES) });
        let settings = Settings { mode, sequential_cutoff: 128 << 10, dirty_limit_percent: 50 };
        let setup =
            Setup { fast: vec![fast], slow: vec![(0, SlowDisk::new(slow))], anchor: label.clone(), settings };
        Self { handle, label, setup, cache: None }
    }

    async fn new(handle: Handle, mode: Mode) -> Self {
        Self::on(handle, mode, ram(256 * MIB)).attach().await
    }

    /// Makes the cache. In write-back, its label is dirty then.
    async fn attach(mut self) -> Self {
        self.cache = Some(Cache::create(&self.handle, self.setup.clone(), [1; 16]).await.unwrap());
        self.disk().write(0, &[0; 4096]).await.unwrap();
        self.handle.sleep(SECOND / 10).await;
        self
    }

    async fn close(&mut self) {
        self.cache = None;
        self.handle.sleep(SECOND).await;
    }

    async fn reopen(&mut self) -> Result<(), CacheError> {
        self.close().await;
        self.cache = Cache::open(&self.handle, self.setup.clone(), self.label.0.get().unwrap()).await?;
        Ok(())
    }

    fn disk(&self) -> Bytes {
        Bytes::open(&self.handle, &self.setup.slow[0].1)
    }

    fn fast(&self) -> Bytes {
        Bytes::open(&self.handle, &*self.setup.fast[0].device)
    }

    fn stats(&self) -> Stats {
        self.cache.as_ref().unwrap().meter().stats().unwrap()
    }

    /// Reads blocks of 64 KiB backwards, which is not sequential. Returns the number of hits.
    async fn read(&self, blocks: Range<u64>) -> u64 {
        let (before, disk) = (self.stats().read_hits, self.disk());
        for block in blocks.rev() {
            disk.read(block << 16, 1 << 16).await.unwrap();
        }
        self.handle.sleep(2 * SECOND).await;
        self.stats().read_hits - before
    }

    /// Flips a bit in each line of the log that [`marked`] has made. Returns their number.
    async fn rot(&self) -> usize {
        let (fast, mut count) = (self.fast(), 0);
        for offset in (MIB..3 * MIB).step_by(4096) {
            let mut line = fast.read(offset, 4096).await.unwrap();
            if line[0] != 0 && line == marked(line[0]) {
                line[100] ^= 1;
                fast.write(offset, &line).await.unwrap();
                count += 1;
            }
        }
        count
    }

    /// Writes every other line, with its number as the first byte.
    async fn scatter(&self, count: u8) {
        for line in (1..=count).rev() {
            self.disk().write(u64::from(line) * 8192, &marked(line)).await.unwrap();
        }
    }
}

fn marked(byte: u8) -> Vec<u8> {
    [&[byte][..], &[0; 4095]].concat()
}

#[test]
fn every_mode_conforms() {
    for mode in [Mode::WriteThrough, Mode::WriteBack, Mode::WriteAround, Mode::PassThrough] {
        run(1, async move |handle| {
            let rig = Rig::new(handle.clone(), mode).await;
            conformance::run(handle, &rig.setup.slow[0].1, 1).await;
        });
    }
}

#[test]
fn modes_decide_what_is_cached() {
    let modes = [
        (Mode::WriteBack, [1, 1]),
        (Mode::WriteThrough, [1, 1]),
        (Mode::WriteAround, [0, 1]),
        (Mode::PassThrough, [0, 0]),
    ];
    for (mode, hits) in modes {
        run(1, async move |handle| {
            let rig = Rig::new(handle, mode).await;
            rig.disk().write(9 << 16, &vec![1; 1 << 16]).await.unwrap();
            assert_eq!(rig.stats().dirty_bytes > 0, mode == Mode::WriteBack);
            assert_eq!([rig.read(9..10).await, rig.read(9..10).await], hits, "{mode:?}");
        });
    }
}

#[test]
fn hot_data_outlasts_scans_a_rebuild_and_a_restart() {
    run(1, async |handle| {
        let mut rig = Rig::new(handle, Mode::WriteBack).await;
        assert_eq!([rig.read(1..65).await, rig.read(1..65).await], [0, 64]);
        rig.read(100..4000).await;
        for block in 100..2000 {
            rig.disk().write(block << 16, &vec![1; 1 << 16]).await.unwrap();
        }
        rig.reopen().await.unwrap();
        rig.handle.sleep(SECOND).await;
        assert!(rig.read(1..65).await >= 60);
    });
}

#[test]
fn cleaning_goes_by_address_and_yields_to_hosts() {
    let cleaned = [false, true].map(|is_busy| {
        run(1, async move |handle| {
            let (slow, delay) = (ram(256 * MIB), Duration::from_millis(5));
            let delayed = DelayDevice::new(
                Arc::clone(&slow),
                Delays { read: delay, write: delay, ..Delays::default() },
            );
            let rig = Rig::on(handle.clone(), Mode::WriteBack, Arc::new(delayed)).attach().await;
            rig.scatter(250).await;
            for step in 0..360 {
                match is_busy {
                    true => drop(rig.disk().read(200 * MIB - step * 8192, 4096).await.unwrap()),
                    false => handle.sleep(delay).await,
                }
            }
            let mut has_line = Vec::new();
            for line in 1..=250 {
                has_line.push(Bytes::open(&handle, &*slow).read(line * 8192, 512).await.unwrap()[0] != 0);
            }
            assert!(has_line.iter().rev().is_sorted(), "lower addresses come first");
            has_line.iter().filter(|has| **has).count()
        })
    });
    assert!(cleaned[1] > 0 && cleaned[0] > 5 * cleaned[1], "{cleaned:?}");
}

#[test]
fn a_line_that_cannot_be_cleaned_is_kept_and_holds_up_no_other() {
    run(1, async |handle| {
        let slow = Arc::new(FaultyDevice::new(ram(256 * MIB)));
        let mut rig = Rig::on(handle, Mode::WriteBack, slow.clone()).attach().await;
        slow.faults().inject(Fault {
            range: Lba(16)..Lba(17),
            ..Fault::always(OperationKind::Write, IoError::Medium)
        });
        rig.scatter(1).await;
        for line in 0..10_000 {
            rig.disk().write(MIB + line % 3000 * 4096, &marked(2)).await.unwrap();
            rig.handle.sleep(SECOND / 1000).await;
        }
        assert!(rig.stats().cleaned_bytes > 2 * FAST_BYTES, "{:?}", rig.stats());
        rig.reopen().await.unwrap();
        assert_eq!(rig.disk().read(8192, 4096).await.unwrap(), marked(1));
    });
}

#[test]
fn lines_behind_a_whole_round_of_failing_ones_are_cleaned() {
    run(1, async |handle| {
        let slow = Arc::new(FaultyDevice::new(ram(256 * MIB)));
        let mut rig = Rig::on(handle, Mode::WriteBack, slow.clone());
        (rig.setup.fast[0].device, rig.setup.settings.sequential_cutoff) = (ram(256 * MIB), 0);
        let (rig, range) = (rig.attach().await, Lba(0)..Lba(64 * MIB / 512));
        slow.faults().inject(Fault { range, ..Fault::always(OperationKind::Write, IoError::Medium) });
        for block in 0..300 {
            rig.disk().write(block << 18, &vec![1; 1 << 18]).await.unwrap();
        }
        rig.handle.sleep(3 * SECOND).await;
        assert_eq!(rig.stats().dirty_bytes, 64 * MIB);
    });
}

#[test]
fn unreadable_clean_data_does_not_cost_the_dirty_data() {
    run(1, async |handle| {
        let fast = Arc::new(FaultyDevice::new(ram(FAST_BYTES)));
        let mut rig = Rig::on(handle, Mode::WriteBack, ram(256 * MIB));
        rig.setup.fast[0].device = fast.clone();
        let mut rig = rig.attach().await;
        rig.read(1..33).await;
        rig.read(1..33).await;
        // The first four segments, with their summaries.
        fast.faults().inject(Fault {
            range: Lba(2048)..Lba(4096),
            ..Fault::always(OperationKind::Read, IoError::Medium)
        });
        rig.scatter(1).await;
        for _ in 0..2 {
            assert_eq!(rig.disk().read(1 << 16, 4096).await.unwrap(), marked(0));
            assert_eq!(rig.disk().read(8192, 4096).await.unwrap(), marked(1));
            rig.reopen().await.unwrap();
        }
    });
}

#[test]
fn a_wide_request_gets_its_turn_among_narrow_ones() {
    run(1, async |handle| {
        let slow = DelayDevice::new(ram(MIB), Delays { write: SECOND / 100, ..Delays::default() });
        let rig = Rig::on(handle.clone(), Mode::WriteAround, Arc::new(slow)).attach().await;
        for line in 0..4 {
            let disk = rig.disk();
            drop(handle.spawn(async move { while disk.write(line * 4096, &marked(1)).await.is_ok() {} }));
            handle.sleep(SECOND / 300).await;
        }
        handle.timeout(SECOND, rig.disk().read(0, 1 << 16)).await.unwrap().unwrap();
    });
}

#[test]
fn a_gap_in_dirty_data_is_never_taken_for_the_end_of_the_log() {
    // A summary, a header and a line. A damaged superblock has a copy.
    for (offset, opens) in
        [(MIB + 63 * 4096, false), (MIB + 66 * 4096, false), (MIB + 67 * 4096, false), (0, true)]
    {
        run(1, async move |handle| {
            let mut rig = Rig::new(handle, Mode::WriteBack).await;
            rig.scatter(40).await;
            rig.close().await;
            rig.fast().write(offset, &[9; 512]).await.unwrap();
            assert_eq!(rig.reopen().await, if opens { Ok(()) } else { Err(CacheError::Damaged) });
        });
    }
}

#[test]
fn corrupt_clean_lines_are_read_from_the_slow_disk_and_blame_the_fast_one() {
    // After an opening, the checksums come from summaries and from the records of the last segment.
    for (mode, reopens) in [(Mode::WriteThrough, false), (Mode::WriteThrough, true), (Mode::WriteBack, true)]
    {
        run(1, async move |handle| {
            let mut rig = Rig::new(handle, mode).await;
            rig.scatter(100).await;
            rig.handle.sleep(3 * SECOND).await;
            if reopens {
                rig.reopen().await.unwrap();
                rig.handle.sleep(SECOND).await;
            }
            assert_eq!(rig.rot().await, 100);
            for round in 0..2 {
                for line in (1..=100).rev() {
                    let length = if line % 2 == 0 { 512 } else { 4096 };
                    let data = rig.disk().read(u64::from(line) * 8192, length).await.unwrap();
                    assert_eq!(data, marked(line)[..length], "{mode:?}, line {line}");
                }
                assert_eq!((rig.stats().corrupt_lines, rig.stats().read_hits), (100, round * 100));
            }
            assert_eq!(rig.cache.as_ref().unwrap().corrupting_disks(), ["fast"]);
        });
    }
}

#[test]
fn a_corrupt_dirty_line_is_a_media_error_until_it_is_overwritten() {
    run(1, async |handle| {
        let rig = Rig::new(handle, Mode::WriteBack).await;
        rig.scatter(1).await;
        assert_eq!((rig.rot().await, rig.stats().dirty_bytes), (1, 4096));
        assert_eq!(rig.disk().read(8192, 4096).await, Err(IoError::Medium));
        rig.disk().write(8192, &marked(7)).await.unwrap();
        assert_eq!(rig.disk().read(8192, 4096).await.unwrap(), marked(7));
    });
}

#[test]
fn a_corrupt_dirty_line_stays_a_media_error_after_it_is_cleaned() {
    run(1, async |handle| {
        let mut rig = Rig::new(handle, Mode::WriteBack).await;
        rig.scatter(1).await;
        rig.rot().await;
        rig.handle.sleep(3 * SECOND).await;
        assert_eq!(rig.stats().dirty_bytes, 0);
        assert_eq!(rig.disk().read(8192, 4096).await, Err(IoError::Medium));
        assert!(rig.cache.as_ref().unwrap().has_lost_lines());
        rig.reopen().await.unwrap();
        for offset in (8192..12288).step_by(512) {
            assert_eq!(rig.disk().read(offset, 512).await, Err(IoError::Medium));
            rig.disk().write(offset, &[7; 512]).await.unwrap();
            assert_eq!(rig.disk().read(offset, 512).await.unwrap(), [7; 512]);
        }
        assert_eq!(rig.disk().read(8192, 4096).await.unwrap(), [7; 4096]);
    });
}

#[test]
fn a_detached_cache_leaves_no_data_on_its_disk() {
    run(1, async |handle| {
        let rig = Rig::on(handle, Mode::WriteBack, ram(256 * MIB)).attach().await;
        rig.scatter(8).await;
        let cache = rig.cache.as_ref().unwrap();
        cache.configure(None);
        assert_eq!(cache.ended().await, basalt_cache::State::Detached);
        let (fast, zeroes) = (Bytes::open(&rig.handle, &*rig.setup.fast[0].device), vec![0; 1 << 20]);
        for mib in 0..FAST_BYTES / MIB {
            assert!(fast.read(mib * MIB, 1 << 20).await.unwrap() == zeroes, "MiB {mib}");
        }
    });
}

#[test]
fn a_lost_line_of_a_plain_disk_stays_a_media_error_without_its_cache() {
    run(1, async |handle| {
        let slow = ram(256 * MIB);
        let rig = Rig::on(handle, Mode::WriteBack, Arc::clone(&slow)).attach().await;
        rig.scatter(1).await;
        rig.rot().await;
        let cache = rig.cache.as_ref().unwrap();
        cache.configure(None);
        assert_eq!(cache.ended().await, basalt_cache::State::Detached);
        let disk = Bytes::open(&rig.handle, &SlowDisk::owned_by(slow, [1; 16]));
        assert_eq!(disk.read(4096, 8192).await, Err(IoError::Medium));
        disk.write(8192, &[7; 512]).await.unwrap();
        assert_eq!(disk.read(8192, 512).await.unwrap(), [7; 512]);
        assert_eq!(disk.read(8704, 512).await, Err(IoError::Medium));
    });
}

#[test]
fn a_corrupt_line_that_was_appended_again_is_not_trusted_by_a_replay() {
    run(1, async |handle| {
        let slow = Arc::new(FaultyDevice::new(ram(256 * MIB)));
        let mut rig = Rig::on(handle, Mode::WriteBack, slow.clone()).attach().await;
        slow.faults().inject(Fault::always(OperationKind::Write, IoError::Medium));
        rig.scatter(1).await;
        rig.rot().await;
        // The cleaner wakes as the line begins to hold back the log. One more write makes it move the line.
        while rig.stats().corrupt_lines == 0 {
            rig.disk().write(MIB, &[2; 4096]).await.unwrap();
        }
        rig.disk().write(MIB, &[3; 4096]).await.unwrap();
        rig.handle.sleep(3 * SECOND).await;
        rig.reopen().await.unwrap();
        assert_eq!(rig.disk().read(8192, 4096).await, Err(IoError::Medium));
    });
}

#[test]
fn rot_in_cleaned_records_of_the_last_segment_costs_no_dirty_data() {
    run(1, async |handle| {
        let mut rig = Rig::new(handle, Mode::WriteBack).await;
        rig.scatter(40).await;
        // A tombstone that the rot hides must not bring line 40 of the first segment back.
        rig.disk().write(40 * 8192, &vec![0; 128 << 10]).await.unwrap();
        rig.disk().write(8192, &marked(1)).await.unwrap();
        rig.handle.sleep(3 * SECOND).await;
        rig.rot().await;
        rig.disk().write(2 * 8192, &marked(99)).await.unwrap();
        for _ in 0..2 {
            rig.reopen().await.unwrap();
            rig.handle.sleep(SECOND / 10).await;
            for (line, first) in [(1, 1), (2, 99), (3, 3), (39, 39), (40, 0)] {
                assert_eq!(rig.disk().read(line * 8192, 4096).await.unwrap(), marked(first), "line {line}");
            }
        }
    });
}

#[test]
fn a_view_reads_dirty_data_and_writes_nothing() {
    run(1, async |handle| {
        let mut rig = Rig::new(handle.clone(), Mode::WriteBack).await;
        rig.scatter(40).await;
        rig.close().await;
        let image = async |rig: &Rig| {
            let mut pieces = Vec::new();
            for piece in 0..16 {
                pieces.push(rig.fast().read(piece << 17, 1 << 17).await.unwrap());
            }
            pieces
        };
        let (label, before) = (rig.label.0.get().unwrap(), image(&rig).await);
        let view = Cache::view(&handle, rig.setup.clone(), label).await.unwrap();
        handle.sleep(3 * SECOND).await;
        assert_eq!(rig.disk().read(8192, 4096).await.unwrap(), marked(1));
        assert_eq!(rig.disk().write(8192, &marked(2)).await, Err(IoError::ReadOnly));
        view.close().await;
        let slow = Bytes::open(&handle, &**rig.setup.slow[0].1.inner());
        assert_eq!(slow.read(8192, 4096).await.unwrap(), marked(0));
        assert!(rig.label.0.get() == Some(label) && image(&rig).await == before);
    });
}

#[test]
fn an_old_copy_of_a_dirty_cache_is_refused() {
    run(1, async |handle| {
        let mut rig = Rig::new(handle, Mode::WriteBack).await;
        let old = rig.fast().read(0, 1 << 20).await.unwrap();
        rig.reopen().await.unwrap();
        rig.close().await;
        rig.fast().write(0, &old).await.unwrap();
        assert_eq!(rig.reopen().await, Err(CacheError::Outdated));
    });
}

#[test]
fn disks_with_data_of_others_are_refused() {
    run(1, async |handle| {
        let mut rig = Rig::new(handle.clone(), Mode::WriteBack).await;
        rig.close().await;
        let refusal = async |rig: &Rig| Cache::create(&handle, rig.setup.clone(), [2; 16]).await.unwrap_err();
        assert_eq!(refusal(&rig).await, CacheError::InUse("fast".into()));
        rig.setup.fast[0].device = ram(FAST_BYTES);
        rig.fast().write(FAST_BYTES - 512, &[1; 512]).await.unwrap();
        assert_eq!(refusal(&rig).await, CacheError::NotBlank("fast".into()));
        rig.setup.fast[0].device = ram(MIB);
        assert_eq!(refusal(&rig).await, CacheError::Unsuitable("fast".into()));
    });
}

/// The file has the cache's id, and then each sector that is not zero after its offset.
/// `BASALT_WRITE_GOLDEN=1` writes it if it is missing.
#[test]
fn golden_cache_of_format_1_opens_with_its_dirty_data() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/golden/cache-1");
    run(1, async move |handle| {
        if !std::fs::exists(path).unwrap() && std::env::var_os("BASALT_WRITE_GOLDEN").is_some() {
            let rig = Rig::new(handle.clone(), Mode::WriteBack).await;
            rig.scatter(40).await;
            rig.disk().write(0, &vec![0; 128 << 10]).await.unwrap();
            let mut image = rig.label.0.get().unwrap().id.to_vec();
            for offset in (0..2 * MIB).step_by(512) {
                let sector = rig.fast().read(offset, 512).await.unwrap();
                image.extend(
                    (sector != [0; 512])
                        .then(|| [&offset.to_le_bytes()[..], &sector].concat())
                        .iter()
                        .flatten(),
                );
            }
            std::fs::write(path, image).unwrap();
        }
        let (image, mut rig) = (std::fs::read(path).unwrap(), Rig::on(handle, Mode::WriteBack, ram(MIB)));
        rig.label.0.set(Some(Label { id: *image.first_chunk().unwrap(), generation: 1, dirty: true }));
        for record in image[16..].chunks(8 + 512) {
            rig.fast().write(u64::from_le_bytes(*record.first_chunk().unwrap()), &record[8..]).await.unwrap();
        }
        rig.reopen().await.unwrap();
        for line in 1..=40 {
            let expected = marked(if line < 16 { 0 } else { line });
            assert_eq!(rig.disk().read(u64::from(line) * 8192, 4096).await.unwrap(), expected);
        }
    });
}
