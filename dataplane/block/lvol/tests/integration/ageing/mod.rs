//! Ageing: a volume with checksums lives through hundreds of rounds of snapshots, clones, writes and trims.
//! The power fails now and then during a compaction. A model tells the content, and what the pool may use.
#![allow(clippy::cast_possible_truncation, reason = "a test may panic")]

mod model;

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

use basalt_bdev::{BlockDevice, BlockSize};
use basalt_clock::{Random, SeededRandom};
use basalt_device_mem::{ImageDevice, RecordingDevice};
use basalt_lvol::id::{Epoch, Generation, PurgeOrder};
use basalt_lvol::{Change, NewVolume, Pool};
use basalt_reactor::Handle;

use crate::compaction::{delete, device, rest};
use crate::support::{
    Bytes, CLUSTER, MIB, create_of, in_life, named_all, new_disk, run, snapshot, thin, volume_id,
};
use model::{Kind, Model};

const PAGE: usize = 4096;
/// Power failures of a history, and the rounds before each.
const LIVES: u64 = 8;
const ROUNDS: u64 = 26;
/// Size of the disk. It had a tenth of that when the pool was created.
const DISK_BYTES: usize = 80 << 20;

#[derive(Clone, Copy)]
enum Pattern {
    Uniform,
    Zipf,
    Strided,
}

#[derive(Clone, Copy)]
struct History {
    kind: Kind,
    pattern: Pattern,
    extent_bytes: usize,
    /// Extents that are written.
    extents: usize,
    /// Snapshots that are kept.
    retention: usize,
}

impl History {
    fn pages(self) -> usize {
        self.extents * self.extent_bytes / PAGE
    }

    /// Offset of a page. Those of a thin volume lie on both sides of a border between leaves.
    fn offset(self, page: usize) -> u64 {
        let first = if self.kind == Kind::Thin { 256 - self.extents / 2 } else { 0 };
        (first * self.extent_bytes + page * PAGE) as u64
    }
}

/// Memory of the user, which outlives power failures.
struct User {
    history: History,
    model: Model,
    random: SeededRandom,
    /// The oldest first.
    snapshots: VecDeque<u8>,
    writes: usize,
}

/// Time between two power failures.
struct Life {
    handle: Handle,
    pool: Pool,
    user: User,
}

impl User {
    fn below(&mut self, bound: usize) -> usize {
        self.random.below(bound as u64) as usize
    }

    fn next_page(&mut self) -> usize {
        self.writes += 1;
        let pages = self.history.pages();
        match self.history.pattern {
            Pattern::Uniform => self.below(pages),
            // Each doubling of the rank is equally likely. An odd factor scatters the ranks.
            Pattern::Zipf => {
                let rank = 1 << self.below(pages.ilog2() as usize);
                (rank + self.below(rank)) * 167 % pages
            }
            Pattern::Strided => self.writes * (self.history.extent_bytes / PAGE + 3) % pages,
        }
    }
}

impl Life {
    fn bytes(&self, number: u8) -> Bytes {
        Bytes::open(&self.handle, &*device(&self.pool, number))
    }

    async fn change(&mut self, number: u8, pages: Range<usize>, is_trim: bool) {
        let (offset, length) = (self.user.history.offset(pages.start), pages.len() * PAGE);
        match self.user.model.change(number, pages, is_trim) {
            0 => self.bytes(number).unmap(offset, length as u64).await.unwrap(),
            stamp => self.bytes(number).write(offset, &stamp.to_le_bytes().repeat(length / 4)).await.unwrap(),
        }
    }

    async fn fill(&mut self) {
        for first in (0..self.user.history.pages()).step_by(16) {
            self.change(0, first..first + 16, false).await;
        }
    }

    async fn round(&mut self) {
        let (history, taken) = (self.user.history, self.user.model.share(0, Kind::Snapshot));
        self.pool.snapshot(volume_id(0), snapshot(taken)).await.unwrap();
        self.user.snapshots.push_back(taken);
        if self.user.random.chance(1, 12) {
            let clone = thin(self.user.model.share(taken, Kind::Thin), history.offset(history.pages()));
            self.pool.clone_snapshot(volume_id(taken), clone).await.unwrap();
        }
        // Compaction runs beside the writes and deletions.
        self.pool.reclaim_idle();
        for number in self.user.model.numbers(&[Kind::Thin, Kind::Thick]) {
            for _ in 0..6 {
                let (first, is_trim) = (self.user.next_page(), self.user.random.chance(1, 16));
                let count = if is_trim { 1 + self.user.below(history.extent_bytes / PAGE) } else { 1 };
                self.change(number, first..history.pages().min(first + count), is_trim).await;
            }
        }
        for number in self.user.model.numbers(&[Kind::Thin, Kind::Trashed]) {
            if number != 0 && self.user.random.chance(1, 4) {
                self.delete(number).await;
            }
        }
        if self.user.snapshots.len() > history.retention {
            let oldest = self.user.snapshots.pop_front().unwrap();
            if self.user.random.chance(3, 4) {
                return self.delete(oldest).await;
            }
            self.pool.trash_volume(volume_id(oldest), Generation(11), PurgeOrder(0)).await.unwrap();
            self.user.model.volumes.get_mut(&oldest).unwrap().kind = Kind::Trashed;
        }
    }

    /// Deletes a volume, after a last check of its content.
    async fn delete(&mut self, number: u8) {
        if self.user.model.volumes[&number].kind == Kind::Trashed {
            self.pool.restore_volume(volume_id(number), Generation(12), Epoch::default()).await.unwrap();
        }
        self.check_content(number).await;
        delete(&self.pool, number).await;
        self.user.model.volumes.remove(&number);
    }

    async fn check_content(&self, number: u8) {
        let bytes = self.bytes(number);
        for (first, stamps) in (0..).step_by(64).zip(self.user.model.volumes[&number].pages.chunks(64)) {
            let found = bytes.read(self.user.history.offset(first), stamps.len() * PAGE).await.unwrap();
            for (nth, (page, stamp)) in found.chunks(PAGE).zip(stamps).enumerate() {
                let is_right = page[..4] == stamp.to_le_bytes() && page[4..] == page[..PAGE - 4];
                assert!(is_right, "page {} of volume {number} is not stamp {stamp}", first + nth);
            }
        }
    }

    /// Returns what a backup of each snapshot, and of the volume, would send after the one before. That must
    /// cover each page that differs.
    fn increments(&self) -> Vec<Vec<Change>> {
        let chain: Vec<u8> = self.user.snapshots.iter().copied().chain([0]).collect();
        let increments = chain.array_windows().map(|&[base, next]| {
            let (mut changes, mut from) = (Vec::new(), Some(0));
            while let Some(at) = from {
                from = self
                    .pool
                    .next_snapshot_changes(volume_id(next), Some(volume_id(base)), at, &mut changes)
                    .unwrap();
            }
            let [before, after] = [base, next].map(|number| &self.user.model.volumes[&number].pages);
            for page in (0..before.len()).filter(|page| before[*page] != after[*page]) {
                assert!(changes.iter().any(|change| change.range.contains(&self.user.history.offset(page))));
            }
            changes
        });
        increments.collect()
    }

    async fn check_at_rest(&self) {
        let increments = self.increments();
        rest(&self.handle, &self.pool).await;
        assert_eq!(self.increments(), increments, "compaction changes no backup");
        let (usage, model) = (self.pool.usage(), &self.user.model);
        let most = model.live_chunks() * usage.extent / 16 + usage.metadata_borrowed;
        assert!(usage.used <= most, "the live chunks explain {most} bytes of {usage:?}");
        assert_eq!(self.pool.scrub(u64::MAX).await.unwrap(), []);
        self.check_content(0).await;
    }

    /// Checks that the volume alone takes its size, and that each extent of it is one read of the disk.
    async fn check_alone(&mut self) {
        self.user.snapshots.clear();
        for number in self.user.model.volumes.keys().copied().skip(1).collect::<Vec<_>>() {
            self.delete(number).await;
        }
        self.check_at_rest().await;
        self.fill().await;
        rest(&self.handle, &self.pool).await;
        let history = self.user.history;
        assert_eq!(self.pool.usage().used, (history.pages() * PAGE) as u64);
        let place = |page| self.pool.locate_data(volume_id(0), history.offset(page)).unwrap().1;
        let mut within =
            (0..history.pages()).filter(|page| !(page * PAGE).is_multiple_of(history.extent_bytes));
        assert!(within.all(|page| place(page) == place(page - 1) + PAGE as u64));
    }
}

/// Runs the rounds of one life, and returns the disk as its power failure leaves it.
async fn live(handle: Handle, number: u64, user: User, image: Vec<u8>) -> (User, Vec<u8>) {
    let (history, image) = (user.history, Arc::new(image));
    let disk = ImageDevice::new(Arc::clone(&image), BlockSize::B512, true).with_cache_lifetime(number);
    let disk = Arc::new(RecordingDevice::new(Arc::new(disk)));
    let pool =
        Pool::import(&handle, CLUSTER, named_all(&[disk.clone() as Arc<dyn BlockDevice>])).await.unwrap();
    let mut life = Life { handle, pool, user };
    if number == 1 {
        life.pool.grow_disk(0).await.unwrap();
        let new = thin(0, history.offset(history.pages()));
        life.pool
            .create_volume(NewVolume { thin: history.kind == Kind::Thin, checksums: true, ..new })
            .await
            .unwrap();
        life.fill().await;
    }
    life.check_at_rest().await;
    for _ in 0..ROUNDS {
        life.round().await;
    }
    for number in life.user.model.numbers(&[Kind::Thin, Kind::Thick]) {
        life.bytes(number).flush().await.unwrap();
    }
    let flushed = disk.recording().len();
    life.check_at_rest().await;
    if number == LIVES {
        life.check_alone().await;
    }
    let (point, mut image) =
        (flushed + life.user.below(disk.recording().len() - flushed + 1), image.to_vec());
    disk.recording().crash(&mut image, BlockSize::B512, point, &mut life.user.random);
    (life.user, image)
}

fn age(seed: u64, history: History) {
    let mut image = run(seed, move |handle| async move {
        let disk = in_life(vec![0; DISK_BYTES / 10], 1);
        create_of(&handle, vec![new_disk("disk", disk.clone())], history.extent_bytes as u64).await.unwrap();
        disk.to_vec()
    });
    image.resize(DISK_BYTES, 0);
    let model = Model::new(history.kind, history.pages(), history.extent_bytes / 16 / PAGE);
    let mut user =
        User { history, model, random: SeededRandom::new(seed), snapshots: VecDeque::new(), writes: 0 };
    for number in 1..=LIVES {
        (user, image) = run(seed + number, move |handle| live(handle, number, user, image));
    }
}

const USUAL: History = History {
    kind: Kind::Thin,
    pattern: Pattern::Uniform,
    extent_bytes: MIB as usize,
    extents: 2,
    retention: 3,
};

#[test]
fn a_thin_volume_ages_under_uniform_writes() {
    age(1, USUAL);
}

#[test]
fn a_thick_volume_ages_under_skewed_writes_with_the_one_snapshot_of_backups() {
    age(2, History { kind: Kind::Thick, pattern: Pattern::Zipf, retention: 1, ..USUAL });
}

#[test]
fn a_volume_ages_under_strided_writes_and_short_snapshots() {
    age(3, History { pattern: Pattern::Strided, retention: 0, ..USUAL });
}

#[test]
fn a_volume_in_small_units_ages_with_a_hundred_snapshots() {
    age(4, History { pattern: Pattern::Zipf, extent_bytes: 64 << 10, extents: 16, retention: 100, ..USUAL });
}
