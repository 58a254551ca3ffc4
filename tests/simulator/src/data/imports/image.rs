//! Oracle of a snapshot: a few segments, each filled with one byte, with zeroes between them.

use std::ops::Range;

use basalt_agent::Change;
use basalt_clock::Random;

/// Size of a segment: several chunks of small extents, or a part of a chunk of large ones.
pub(super) const SEGMENT_BYTES: usize = 16 << 10;
/// Segments that are adjacent.
const GROUP_SEGMENTS: usize = 8;
/// Distance of the groups. It spreads them over the leaves and levels of an extent map.
const GROUP_STRIDE: usize = 300 << 20;

/// Content of a snapshot: the byte of each segment.
#[derive(Clone, Default)]
pub(super) struct Image(pub(super) Vec<u8>);

/// Bytes of a segment in its snapshot.
pub(super) fn range_of(segment: usize) -> Range<u64> {
    let start = segment / GROUP_SEGMENTS * GROUP_STRIDE + segment % GROUP_SEGMENTS * SEGMENT_BYTES;
    start as u64..(start + SEGMENT_BYTES) as u64
}

impl Image {
    pub(super) fn byte(&self, segment: usize) -> u8 {
        self.0.get(segment).copied().unwrap_or(0)
    }

    /// Draws a later version with so many segments.
    pub(super) fn changed(&self, segments: usize, random: &mut impl Random) -> Self {
        let draw = |segment| match random.below(6) {
            0 => 0,
            1 | 2 => random.next_u64().to_le_bytes()[0],
            _ => self.byte(segment),
        };
        Self((0..segments).map(draw).collect())
    }

    pub(super) fn check_read(&self, segment: usize, data: &[u8]) {
        assert!(data == [self.byte(segment); SEGMENT_BYTES], "segment {segment} has wrong data");
    }

    /// Checks that the changes cover each byte that differs from `base`, and call no data discarded.
    pub(super) fn check_changes(&self, base: &Self, changes: &[Change]) {
        assert!(changes.is_sorted_by(|one, next| one.range.end <= next.range.start), "changes overlap");
        for (segment, byte) in self.0.iter().enumerate() {
            let (Range { start, end }, mut covered) = (range_of(segment), 0);
            for Change { range, mapped } in changes {
                let overlap = range.end.min(end).saturating_sub(range.start.max(start));
                assert!(overlap == 0 || *mapped || *byte == 0, "segment {segment} is listed as discarded");
                covered += overlap;
            }
            assert!(*byte == base.byte(segment) || covered == end - start, "segment {segment} is not listed");
        }
    }
}
