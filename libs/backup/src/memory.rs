//! A store and an image in memory, for tests.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::rc::Rc;

use basalt_calls::{BackupId, BackupInfo, Changes, Description, Keyring};
use basalt_ids::VolumeId;

use crate::page::{CHUNK, CHUNK_BYTES, ZEROES};
use crate::{BLOCK_BYTES, Data, Reply, Sink, Source, Store};

/// Ranges in a page of changes. They are few, so that tests meet the ends of pages.
const RANGES_PER_PAGE: usize = 5;

/// Store whose requests take effect when they are called.
#[derive(Debug, Default)]
pub struct MemoryStore {
    /// The objects by key.
    pub objects: RefCell<BTreeMap<String, Vec<u8>>>,
    /// The keys of its backups.
    pub keyring: RefCell<Keyring>,
}

/// Sparse image. A clone shares its chunks, like a snapshot.
#[derive(Clone, Default)]
pub struct MemoryImage {
    /// Size in bytes.
    pub size: u64,
    /// Snapshots that it can be compared with.
    pub bases: BTreeMap<VolumeId, MemoryImage>,
    /// Offsets of the blocks that read as media errors.
    pub lost: RefCell<BTreeSet<u64>>,
    /// True if it stands for an import that has data of another backup.
    pub is_mixed: bool,
    chunks: RefCell<BTreeMap<u64, Rc<Vec<u8>>>>,
}

impl Store for MemoryStore {
    fn keyring(&self) -> Keyring {
        self.keyring.borrow().clone()
    }

    fn get<'a>(&'a self, key: &'a str, range: Option<Range<u64>>) -> Reply<'a, Option<Vec<u8>>> {
        let Range { start, end } = range.unwrap_or(0..u64::MAX);
        let objects = self.objects.borrow();
        ready(objects.get(key).map(|it| it[index(start).min(it.len())..index(end).min(it.len())].to_vec()))
    }

    fn put<'a>(&'a self, key: &'a str, bytes: Vec<u8>) -> Reply<'a, ()> {
        self.objects.borrow_mut().insert(key.to_owned(), bytes);
        ready(())
    }

    fn create<'a>(&'a self, key: &'a str, bytes: Vec<u8>) -> Reply<'a, bool> {
        let is_absent = !self.objects.borrow().contains_key(key);
        self.objects.borrow_mut().entry(key.to_owned()).or_insert(bytes);
        ready(is_absent)
    }

    fn delete<'a>(&'a self, key: &'a str) -> Reply<'a, ()> {
        self.objects.borrow_mut().remove(key);
        ready(())
    }

    fn list<'a>(&'a self, folder: &'a str) -> Reply<'a, Vec<String>> {
        let (objects, prefix) = (self.objects.borrow(), format!("{folder}/"));
        let below = objects.range(prefix.clone()..).map_while(|(key, _)| key.strip_prefix(&prefix));
        let names: BTreeSet<_> = below.filter_map(|rest| rest.split('/').next()).collect();
        ready(names.into_iter().rev().map(str::to_owned).collect())
    }
}

impl MemoryImage {
    /// Makes an image of zeroes.
    #[must_use]
    pub fn new(size: u64) -> Self {
        Self { size, ..Self::default() }
    }

    /// Describes a backup of the image.
    pub fn info(&self, id: BackupId, snapshot: VolumeId, taken_at_ms: u64) -> BackupInfo {
        let (size, description) = (self.size, Description::default());
        BackupInfo {
            id,
            taken_at_ms,
            size,
            block_size: 4096,
            snapshot,
            stored_bytes: 0,
            sent_bytes: 0,
            description,
            key: None,
            key_id: None,
        }
    }

    /// Replaces the chunks from the byte `offset` on, and pads the last one with zeroes.
    ///
    /// # Panics
    /// If `offset` is not the start of a chunk, or the bytes pass the end.
    pub fn fill(&self, offset: u64, bytes: &[u8]) {
        assert!(offset.is_multiple_of(CHUNK) && offset + bytes.len() as u64 <= self.size);
        self.discard(offset..(offset + bytes.len() as u64).next_multiple_of(CHUNK));
        for (chunk, bytes) in (offset / CHUNK..).zip(bytes.chunks(CHUNK_BYTES)) {
            self.chunks.borrow_mut().insert(chunk, Rc::new([bytes, &ZEROES[bytes.len()..]].concat()));
        }
    }

    /// Frees the chunks that start in a range of bytes.
    pub fn discard(&self, range: Range<u64>) {
        self.chunks.borrow_mut().retain(|chunk, _| !range.contains(&(chunk * CHUNK)));
        self.lost.borrow_mut().retain(|offset| !range.contains(&(offset - offset % CHUNK)));
    }

    /// Loses the block at an offset. Its data becomes zeroes.
    pub fn lose(&self, offset: u64) {
        if let Some(chunk) = self.chunks.borrow_mut().get_mut(&(offset / CHUNK)) {
            Rc::make_mut(chunk)[index(offset % CHUNK)..][..index(BLOCK_BYTES)].fill(0);
        }
        self.lost.borrow_mut().insert(offset);
    }

    /// Lists the offsets of the chunks that read differently in `other`, up to this image's end.
    pub fn differences(&self, other: &Self) -> Vec<u64> {
        let (ours, theirs) = (self.chunks.borrow(), other.chunks.borrow());
        let mut chunks: BTreeSet<u64> = ours.keys().chain(theirs.keys()).copied().collect();
        chunks
            .retain(|chunk| chunk * CHUNK < self.size && content(&ours, *chunk) != content(&theirs, *chunk));
        chunks.into_iter().map(|chunk| chunk * CHUNK).collect()
    }
}

impl Source for MemoryImage {
    fn changes(&self, base: Option<VolumeId>, from: u64) -> Reply<'_, Option<Changes>> {
        let mut offsets = match base.map(|base| self.bases.get(&base)) {
            None => self.chunks.borrow().keys().map(|chunk| chunk * CHUNK).collect(),
            Some(Some(base)) => self.differences(base),
            Some(None) => return ready(None),
        };
        offsets.retain(|offset| offset + CHUNK > from);
        let extents = offsets.chunk_by(|left, right| left + CHUNK == *right);
        let mut rest = extents.map(|it| it[0]..self.size.min(it[it.len() - 1] + CHUNK));
        let ranges = rest.by_ref().take(RANGES_PER_PAGE).collect();
        ready(Some(Changes { size: self.size, ranges, next: rest.next().map(|range| range.start) }))
    }

    fn read(&self, range: Range<u64>) -> Reply<'_, Data> {
        assert!(range.start.is_multiple_of(CHUNK) && range.end <= self.size);
        let mut bytes = Vec::new();
        for chunk in range.start / CHUNK..range.end.div_ceil(CHUNK) {
            bytes.extend_from_slice(content(&self.chunks.borrow(), chunk));
        }
        bytes.truncate(index(range.end - range.start));
        ready(Data { bytes, lost: self.lost.borrow().range(range).copied().collect() })
    }
}

impl Sink for MemoryImage {
    fn damage(&self) -> Reply<'_, Vec<Range<u64>>> {
        ready(self.lost.borrow().iter().map(|offset| *offset..offset + BLOCK_BYTES).collect())
    }

    fn read_back(&self, range: Range<u64>) -> Reply<'_, Option<Data>> {
        Box::pin(async { self.read(range).await.map(Some) })
    }

    fn is_mixed(&self) -> bool {
        self.is_mixed
    }

    fn poison(&self, hole: Range<u64>) -> Reply<'_, ()> {
        hole.step_by(index(BLOCK_BYTES)).for_each(|offset| self.lose(offset));
        ready(())
    }

    fn write(&self, offset: u64, bytes: Vec<u8>) -> Reply<'_, ()> {
        self.fill(offset, &bytes);
        ready(())
    }

    fn zero(&self, range: Range<u64>) -> Reply<'_, ()> {
        assert!(range.start.is_multiple_of(CHUNK) && range.end <= self.size);
        self.discard(range);
        ready(())
    }
}

fn content(chunks: &BTreeMap<u64, Rc<Vec<u8>>>, chunk: u64) -> &[u8] {
    chunks.get(&chunk).map_or(ZEROES.as_slice(), |bytes| bytes.as_slice())
}

fn index(offset: u64) -> usize {
    usize::try_from(offset).unwrap_or(usize::MAX)
}

fn ready<'a, T: 'a>(value: T) -> Reply<'a, T> {
    Box::pin(std::future::ready(Ok(value)))
}
