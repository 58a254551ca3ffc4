//! Model of a family of volumes: the content of each page, and the live versions of each chunk.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Thin,
    Thick,
    Snapshot,
    Trashed,
}

#[derive(Clone)]
pub(super) struct Volume {
    pub(super) kind: Kind,
    /// Stamp of each page. 0: zeroes.
    pub(super) pages: Vec<u32>,
    /// Version of each chunk. Volumes share a chunk while its version is the same. 0: unmapped.
    chunks: Vec<u32>,
}

pub(super) struct Model {
    pub(super) volumes: BTreeMap<u8, Volume>,
    chunk_pages: usize,
    changes: u32,
}

impl Model {
    /// Returns a family of the blank volume 0.
    pub(super) fn new(kind: Kind, pages: usize, chunk_pages: usize) -> Self {
        let chunks = vec![u32::from(kind == Kind::Thick); pages / chunk_pages];
        Self {
            volumes: [(0, Volume { kind, pages: vec![0; pages], chunks })].into(),
            chunk_pages,
            changes: 1,
        }
    }

    pub(super) fn numbers(&self, kinds: &[Kind]) -> Vec<u8> {
        self.volumes.iter().filter(|(_, one)| kinds.contains(&one.kind)).map(|(number, _)| *number).collect()
    }

    /// Adds a snapshot or clone, and returns its number.
    pub(super) fn share(&mut self, origin: u8, kind: Kind) -> u8 {
        let number = (1..=u8::MAX).find(|number| !self.volumes.contains_key(number)).unwrap();
        self.volumes.insert(number, Volume { kind, ..self.volumes[&origin].clone() });
        number
    }

    /// Writes or trims pages, and returns their new stamp.
    pub(super) fn change(&mut self, number: u8, pages: Range<usize>, is_trim: bool) -> u32 {
        self.changes += 1;
        let (volume, length) = (self.volumes.get_mut(&number).unwrap(), self.chunk_pages);
        for chunk in pages.start / length..pages.end.div_ceil(length) {
            let is_whole = pages.start <= chunk * length && (chunk + 1) * length <= pages.end;
            let is_unmapped = is_trim && volume.kind == Kind::Thin && (is_whole || volume.chunks[chunk] == 0);
            volume.chunks[chunk] = if is_unmapped { 0 } else { self.changes };
        }
        let stamp = if is_trim { 0 } else { self.changes };
        volume.pages[pages].fill(stamp);
        stamp
    }

    /// Chunks that the pool uses at rest: one for each version outside the trash.
    pub(super) fn live_chunks(&self) -> u64 {
        let active = self.volumes.values().filter(|volume| volume.kind != Kind::Trashed);
        let versions =
            active.flat_map(|volume| volume.chunks.iter().enumerate().filter(|(_, version)| **version != 0));
        versions.collect::<BTreeSet<_>>().len() as u64
    }
}
