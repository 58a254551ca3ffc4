//! Arithmetic of ranges.

use std::ops::Range;

/// Splits a range at the multiples of `step`.
pub fn aligned_parts(Range { start, end }: Range<u64>, step: u64) -> impl Iterator<Item = Range<u64>> {
    (start / step..end.div_ceil(step)).map(move |at| start.max(at * step)..end.min((at + 1) * step))
}
