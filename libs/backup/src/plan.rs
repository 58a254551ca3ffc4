//! Choice of the chunks that a backup reads.

use std::collections::VecDeque;
use std::ops::Range;

use basalt_calls::{Failure, FailureKind};
use basalt_clock::{mark, planted};
use basalt_ids::VolumeId;

use crate::page::{CHUNK, PAGES_PER_READ};
use crate::{Result, Source};

/// Cursor over the changes since a base, or over all allocated chunks once the base is lost.
pub(crate) struct Plan<'a> {
    source: &'a dyn Source,
    base: Option<VolumeId>,
    size: u64,
    /// First chunk that has not been handed out.
    position: u64,
    ranges: VecDeque<Range<u64>>,
    next_page: Option<u64>,
    /// Holes of the tree. They are read again, although they have not changed: they may have been repaired.
    holes: &'a [Range<u64>],
}

impl<'a> Plan<'a> {
    pub(crate) fn new(source: &'a dyn Source, base: Option<VolumeId>, size: u64, position: u64) -> Self {
        let (ranges, next_page) = (VecDeque::new(), Some(position * CHUNK));
        Self { source, base, size, position, ranges, next_page, holes: &[] }
    }

    /// Lists the changes since a snapshot that the tree holds except for its `holes`.
    pub(crate) fn since(self, base: VolumeId, holes: &'a [Range<u64>]) -> Self {
        Self {
            base: Some(base),
            holes: if planted!("backup-parent-hole-forgotten") { &[] } else { holes },
            ..self
        }
    }

    /// Returns true if the chunks that the last window skips are zero. Otherwise they are unchanged.
    pub(crate) fn skips_zeroes(&self) -> bool {
        self.base.is_none() && !planted!("backup-holes-keep-old-data")
    }

    /// Gives the next chunks in ascending order, and none at the end.
    pub(crate) async fn window(&mut self) -> Result<Vec<u64>> {
        let mut chunks = Vec::new();
        while chunks.len() < PAGES_PER_READ {
            if let Some(range) = self.ranges.front() {
                let chunk = self.position.max(range.start / CHUNK);
                if chunk * CHUNK < range.end.min(self.size) {
                    chunks.push(chunk);
                    self.position = chunk + 1;
                } else {
                    self.ranges.pop_front();
                }
            } else if let Some(from) = self.next_page.filter(|from| chunks.is_empty() && *from < self.size) {
                self.fetch(from).await?;
            } else {
                break;
            }
        }
        Ok(chunks)
    }

    async fn fetch(&mut self, from: u64) -> Result<()> {
        match self.source.changes(self.base, from).await? {
            Some(mut page) if page.size == self.size && page.next.is_none_or(|next| next > from) => {
                let end = page.next.unwrap_or(self.size);
                let holes = self.holes.iter().map(|hole| hole.start.max(from)..hole.end.min(end));
                page.ranges.extend(holes.filter(|hole| !hole.is_empty()));
                page.ranges.sort_by_key(|range| range.start);
                (self.ranges, self.next_page) = (page.ranges.into(), page.next);
            }
            None if self.base.is_some() => {
                mark!("backup-base-snapshot-lost");
                (self.base, self.next_page) = (None, Some(self.position * CHUNK));
            }
            _ => {
                let message =
                    format!("the snapshot does not list its data as a volume of {} bytes", self.size);
                return Err(Failure::new(FailureKind::Invalid, message));
            }
        }
        Ok(())
    }
}
