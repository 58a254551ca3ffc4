//! Spans: ranges of bytes of the volume.

use std::ops::Range;

/// Unit of locks and repairs in bytes: the largest block size of a replica.
pub(crate) const PAGE_BYTES: u64 = 4096;
/// Most bytes that a copy between replicas holds in one buffer.
pub(crate) const SEGMENT_BYTES_MAX: u64 = 128 << 10;
/// Most bytes in the first and last chunk of an unaligned unmap. Only these two can fail on a full pool, and
/// must then be rolled back under their lock.
pub(crate) const CLEAR_EDGE_BYTES: u64 = 32 << 20;

/// Range of bytes of the volume.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Span {
    pub(crate) start: u64,
    pub(crate) end: u64,
}

impl From<Range<u64>> for Span {
    fn from(Range { start, end }: Range<u64>) -> Self {
        Self { start, end }
    }
}

impl Span {
    pub(crate) fn bytes(self) -> u64 {
        self.end - self.start
    }

    /// Length of a span that is held in memory.
    pub(crate) fn len(self) -> usize {
        to_usize(self.bytes())
    }

    /// Position of `part` in the memory that holds this span.
    pub(crate) fn locate(self, part: Self) -> Range<usize> {
        to_usize(part.start - self.start)..to_usize(part.end - self.start)
    }

    /// Bytes of the pages that the span touches.
    pub(crate) fn whole_pages(self) -> Range<u64> {
        self.start - self.start % PAGE_BYTES..self.end.next_multiple_of(PAGE_BYTES)
    }

    /// Part of the span that lies within `other`; it may be empty.
    pub(crate) fn within(self, other: Self) -> Self {
        Self { start: self.start.clamp(other.start, other.end), end: self.end.clamp(other.start, other.end) }
    }

    /// Cuts the span at the multiples of `unit`.
    pub(crate) fn chunks(self, unit: u64) -> impl Iterator<Item = Self> {
        let mut at = self.start;
        std::iter::from_fn(move || {
            let start = at;
            at = (start - start % unit).saturating_add(unit).min(self.end);
            (start < at).then_some(Self { start, end: at })
        })
    }

    /// Splits the span of an unmap into its unaligned edges and, between them, chunks that end at multiples
    /// of `unit`.
    pub(crate) fn clear_chunks(self, unit: u64) -> impl Iterator<Item = Self> {
        let head = self.start.next_multiple_of(CLEAR_EDGE_BYTES).min(self.end);
        let tail = (self.end - self.end % CLEAR_EDGE_BYTES).max(head);
        let parts =
            [Self { end: head, ..self }, Self { start: head, end: tail }, Self { start: tail, ..self }];
        parts.into_iter().flat_map(move |part| part.chunks(unit))
    }
}

/// Joins ascending spans that touch or overlap, and leaves out empty ones.
pub(crate) fn merged(spans: impl IntoIterator<Item = Span>) -> Vec<Span> {
    let mut runs: Vec<Span> = Vec::new();
    for span in spans.into_iter().filter(|span| span.start < span.end) {
        match runs.last_mut() {
            Some(last) if span.start <= last.end => last.end = last.end.max(span.end),
            _ => runs.push(span),
        }
    }
    runs
}

/// Converts a number that is bounded by a table or buffer.
pub(crate) fn to_usize(number: u64) -> usize {
    usize::try_from(number).unwrap_or(usize::MAX)
}
