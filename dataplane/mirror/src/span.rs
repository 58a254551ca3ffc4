//! Spans: ranges of bytes of the volume.

use std::ops::Range;

/// Unit of locks and repairs in bytes: the largest block of a member.
pub(crate) const PAGE_BYTES: u64 = 4096;
/// Most bytes that a copy between replicas holds in one buffer.
pub(crate) const SEGMENT_BYTES_MAX: u64 = 128 << 10;

/// Range of bytes of the volume.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Span {
    pub(crate) start: u64,
    pub(crate) end: u64,
}

impl Span {
    pub(crate) fn bytes(self) -> u64 {
        self.end - self.start
    }

    /// Length of a span that is held in memory.
    pub(crate) fn len(self) -> usize {
        index(self.bytes())
    }

    /// Position of `part` in the memory that holds this span.
    pub(crate) fn locate(self, part: Self) -> Range<usize> {
        index(part.start - self.start)..index(part.end - self.start)
    }

    /// Cuts the span at the multiples of `unit`.
    pub(crate) fn pieces(self, unit: u64) -> impl Iterator<Item = Self> {
        let mut at = self.start;
        std::iter::from_fn(move || {
            let start = at;
            at = (start - start % unit).saturating_add(unit).min(self.end);
            (start < at).then_some(Self { start, end: at })
        })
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
pub(crate) fn index(number: u64) -> usize {
    usize::try_from(number).unwrap_or(usize::MAX)
}
