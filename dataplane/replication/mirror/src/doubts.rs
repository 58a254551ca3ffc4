//! Doubts: the regions in which a replica may return data that no checksum vouches for.
//!
//! A crash leaves the open regions of a pool's checksums unverified, and the pool serves their data as it
//! is. So a session begins with all regions in doubt, until the replica has listed no suspects in them. A
//! read prefers a replica without doubts, and otherwise compares all of them. A region in which a repair has
//! found a conflict stays in doubt until the session ends, because both sides may be verified.

use crate::region_log::{AtomicRegions, Geometry};
use crate::span::Span;

/// Doubts about the replica of one session.
pub(crate) struct Doubts {
    /// Geometry at the start of the session. Space that is added later is not in doubt.
    geometry: Geometry,
    regions: AtomicRegions,
    conflicts: AtomicRegions,
}

impl Doubts {
    /// Doubts about all regions, or about none.
    pub(crate) fn new(geometry: Geometry, all: bool) -> Self {
        let regions = AtomicRegions::default();
        if all {
            regions.store(&geometry.all());
        }
        Self { geometry, regions, conflicts: AtomicRegions::default() }
    }

    pub(crate) fn touch(&self, span: Span) -> bool {
        self.geometry
            .regions(span)
            .any(|region| self.regions.contains(region) || self.conflicts.contains(region))
    }

    pub(crate) fn note_conflict(&self, page: Span) {
        for region in self.geometry.regions(page) {
            self.conflicts.insert(region);
        }
    }

    /// Runs of the regions that may have suspects.
    pub(crate) fn spans(&self) -> Vec<Span> {
        self.geometry.spans(&self.regions.load())
    }

    /// First offset that may have suspects, at or behind `from`.
    pub(crate) fn first(&self, from: u64) -> Option<u64> {
        let mut rest = self.geometry.regions(Span { start: from, end: u64::MAX });
        let span = self.geometry.span(rest.find(|region| self.regions.contains(*region))?);
        (from < span.end).then_some(span.start.max(from))
    }

    /// Clears the regions that end within a span.
    pub(crate) fn clear(&self, span: Span) {
        let ended = self.geometry.regions(span).filter(|region| self.geometry.span(*region).end <= span.end);
        self.regions.subtract(&ended.collect());
    }

    /// Start of the region behind the one with an offset.
    pub(crate) fn next_region(&self, offset: u64) -> u64 {
        (offset | ((1 << self.geometry.shift) - 1)).saturating_add(1)
    }
}
