//! Search for the suspects of a volume: its units that are unverified or bad. It reads no data.
//!
//! The first walk after an import reads the volume's part of the table. Later ones read only pages that have
//! had suspects, and nothing at all while the pool's counter of changes stands still.

use std::collections::BTreeSet;
use std::ops::Range;
use std::rc::Rc;
use std::sync::atomic::Ordering::SeqCst;

use basalt_bdev::IoError;
use basalt_replica_wire::Suspects;

use super::Inner;
use crate::id::VolumeId;
use crate::layout::checksums::PAGE_UNITS;
use crate::layout::{ChunkSet, Chunks, PAGE_BYTES, UNIT_BYTES, ones};
use crate::metadata_client::{GrantedChunk, SuspectRuns};

/// Work of one call: each extent costs 1, and each page of the table [`PAGE_COST`].
const BUDGET: usize = 4096;
const PAGE_COST: usize = 64;

/// Knowledge from earlier walks over a volume.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Walked {
    /// Offset below which the pool knows all pages with suspects.
    seen: u64,
    /// Offset below which there were none when the pool's counter was at `changes`.
    clean: u64,
    changes: u64,
}

impl Inner {
    /// Returns the next suspects from an offset on.
    pub(super) async fn suspects(self: &Rc<Self>, id: VolumeId, from: u64) -> Result<SuspectRuns, IoError> {
        let (checksums, extent_bytes) = (&self.shared.checksums, self.shared.extent_bytes);
        let changes = checksums.changes.load(SeqCst);
        let (walked, size) = self
            .state
            .borrow_mut()
            .ready_mut(id)
            .map(|data| (data.walked, data.record.size))
            .ok_or(IoError::DeviceGone)?;
        let clean = if walked.changes == changes { walked.clean } else { 0 };
        let (mut runs, mut next, mut spent) = (Vec::new(), from.max(clean), 0);
        while next < size && spent < BUDGET && runs.len() < Suspects::RANGES_MAX {
            let leaf = self
                .state
                .borrow_mut()
                .ready_mut(id)
                .and_then(|data| Some(data.map.leaf_from(next / extent_bytes)?.0));
            let start = leaf.map_or(size, |first| next.max(first * extent_bytes));
            next = (start + 1).next_multiple_of(extent_bytes).min(size);
            let mut pages = self.pages_of_extent(&self.chunks_at(id, start).ok_or(IoError::DeviceGone)?);
            pages.retain(|page| next > walked.seen || checksums.suspect_pages().contains(page));
            spent += 1 + pages.len() * PAGE_COST;
            for (offset, is_bad) in self.suspects_in(id, start..next, pages).await? {
                match runs.last_mut() {
                    Some((Range { end, .. }, kind)) if (*end, *kind) == (offset, is_bad) => {
                        *end += UNIT_BYTES
                    }
                    _ => runs.push((offset..offset + UNIT_BYTES, is_bad)),
                }
            }
        }
        let next = runs.get(Suspects::RANGES_MAX).map_or(next.min(size), |(run, _)| run.start);
        runs.truncate(Suspects::RANGES_MAX);
        if let Some(data) = self.state.borrow_mut().ready_mut(id) {
            if from <= data.walked.seen {
                data.walked.seen = data.walked.seen.max(next);
            }
            if from <= clean {
                (data.walked.clean, data.walked.changes) =
                    (runs.first().map_or(next, |(run, _)| run.start), changes);
            }
        }
        Ok(SuspectRuns { runs, next })
    }

    /// Counts a change if chunks that were just mapped hold suspects, which no earlier walk could see.
    pub(super) fn note_moved_suspects(&self, chunks: &[GrantedChunk]) {
        let checksums = &self.shared.checksums;
        let has_suspects = |granted: &GrantedChunk| {
            let first = self.shared.first_unit(granted.destination());
            let mut written = ones(granted.after.own() & self.shared.all_units()).map(|at| at as u64);
            checksums.suspect_pages().contains(&(first / PAGE_UNITS))
                && checksums
                    .cache
                    .find(first / PAGE_UNITS)
                    .is_none_or(|page| written.any(|at| page.entry(first + at).is_suspect()))
        };
        if checksums.changes.load(SeqCst) > 0 && chunks.iter().any(has_suspects) {
            checksums.changes.fetch_add(1, SeqCst);
        }
    }

    fn pages_of_extent(&self, chunks: &Chunks) -> BTreeSet<u64> {
        // No chunk lies in two pages.
        chunks
            .named()
            .flat_map(ChunkSet::addresses)
            .map(|chunk| self.shared.first_unit(chunk) / PAGE_UNITS)
            .collect()
    }

    /// Offsets of the suspects in a part of one extent, and whether each is bad.
    async fn suspects_in(
        self: &Rc<Self>,
        id: VolumeId,
        bytes: Range<u64>,
        pages: BTreeSet<u64>,
    ) -> Result<BTreeSet<(u64, bool)>, IoError> {
        let mut found = BTreeSet::new();
        for number in pages {
            let page = self.pin_page(number, false).await?;
            // Looked up after the wait, in which the space may have gone to another volume.
            let (chunks, before) = (self.chunks_at(id, bytes.start).ok_or(IoError::DeviceGone)?, found.len());
            found.extend(bytes.clone().step_by(PAGE_BYTES).filter_map(|offset| {
                let entry =
                    page.entry(self.unit_at(&chunks, offset).filter(|unit| unit / PAGE_UNITS == number)?);
                entry.is_suspect().then_some((offset, entry.is_bad()))
            }));
            if found.len() > before {
                self.shared.checksums.suspect_pages().insert(number);
            }
        }
        Ok(found)
    }
}
