//! Changes of a volume since a snapshot, at chunk granularity and one leaf at a time. A rebuild copies only
//! these, and so does a backup.

use std::ops::Range;

use basalt_clock::planted;

use super::{Pool, Volume};
use crate::error::VolumeError;
use crate::extent_map::ExtentMap;
use crate::id::VolumeId;
use crate::layout::{CHUNKS, Chunks, LEAF_EXTENTS, Leaf};
use crate::ranges::aligned_parts;

/// Run of chunks in which a snapshot may differ from its base.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    /// Bytes of the snapshot.
    pub range: Range<u64>,
    /// False if the chunks were discarded, and read as zeroes.
    pub mapped: bool,
}

impl Pool {
    /// Appends the bytes of `range` in which a volume may differ from the snapshot `since`, or from zeroes.
    /// It looks at one leaf, and returns the offset at which to go on. The snapshot may be of another family:
    /// then all that either has mapped differs.
    ///
    /// # Errors
    /// [`VolumeError::NotFound`] unless both are in service.
    pub fn next_changes(
        &self,
        id: VolumeId,
        since: Option<VolumeId>,
        range: Range<u64>,
        changes: &mut Vec<Range<u64>>,
    ) -> Result<u64, VolumeError> {
        let (state, extent_bytes) = (self.inner.state.borrow(), self.extent_bytes());
        let from = range.start / extent_bytes;
        let next_leaf = |id| match state.volumes.get(&id) {
            Some(Volume::Ready(data)) => Ok(data.map.leaf_from(from)),
            _ => Err(VolumeError::NotFound(id)),
        };
        let leaves = [next_leaf(id)?, since.map(next_leaf).transpose()?.flatten()];
        let Some(first) = leaves.iter().flatten().map(|(first, _)| *first).min() else {
            return Ok(range.end);
        };
        let leaves = leaves.map(|leaf| leaf.filter(|(at, _)| *at == first).map(|(_, leaf)| leaf));
        let next = range.end.min((first + LEAF_EXTENTS as u64) * extent_bytes);
        if matches!(leaves, [Some(now), Some(then)] if std::ptr::eq(now, then)) {
            return Ok(next);
        }
        let (extents, chunk_bytes) = (from..range.end.div_ceil(extent_bytes), extent_bytes / CHUNKS as u64);
        for (extent, index) in (first..).zip(0..LEAF_EXTENTS).filter(|(extent, _)| extents.contains(extent)) {
            let [now, then] = leaves.map(|leaf| leaf.map_or(Chunks::UNMAPPED, |leaf: &Leaf| leaf.get(index)));
            let differs = |at: &usize| now.0[*at] != then.0[*at];
            for chunk in (0..CHUNKS).filter(differs) {
                let start = extent * extent_bytes + chunk as u64 * chunk_bytes;
                let part = start.max(range.start)..(start + chunk_bytes).min(range.end);
                match changes.last_mut() {
                    _ if part.is_empty() => {}
                    Some(last) if last.end == part.start => last.end = part.end,
                    _ => changes.push(part),
                }
            }
        }
        Ok(next)
    }

    /// Like [`Pool::next_changes`], but tells discards from data, and skips whole subtrees that both share. A
    /// smaller base counts as padded with zeroes. Returns `None` at the end of the snapshot.
    ///
    /// # Errors
    /// [`VolumeError::NotFound`] unless both are in service.
    pub fn next_snapshot_changes(
        &self,
        id: VolumeId,
        base: Option<VolumeId>,
        from: u64,
        changes: &mut Vec<Change>,
    ) -> Result<Option<u64>, VolumeError> {
        let (state, extent_bytes) = (self.inner.state.borrow(), self.extent_bytes());
        let ready = |id| match state.volumes.get(&id) {
            Some(Volume::Ready(data)) => Ok(data),
            _ => Err(VolumeError::NotFound(id)),
        };
        let (data, zeroes) = (ready(id)?, ExtentMap::new(&self.inner.pages));
        let base = base.map(ready).transpose()?.map_or(&zeroes, |base| &base.map);
        let Some(first) = data.map.next_unshared_leaf(base, from / extent_bytes) else { return Ok(None) };
        let (size, chunk_bytes) = (data.record.size, extent_bytes / CHUNKS as u64);
        let leaf = from.max(first * extent_bytes)..size.min((first + LEAF_EXTENTS as u64) * extent_bytes);
        for part in aligned_parts(leaf.clone(), extent_bytes) {
            let extent = part.start / extent_bytes;
            let (now, then) = (data.map.get(extent).0, base.get(extent).0);
            let differs = |at: &usize| now.0[*at] != then.0[*at];
            for chunk in (0..CHUNKS).filter(differs) {
                let start = extent * extent_bytes + chunk as u64 * chunk_bytes;
                let range = start.max(part.start)..(start + chunk_bytes).min(part.end);
                let mapped = now.0[chunk].source().is_some();
                match changes.last_mut() {
                    _ if range.is_empty() || (!mapped && planted!("import-discards-not-listed")) => {}
                    Some(last) if (last.range.end, last.mapped) == (range.start, mapped) => {
                        last.range.end = range.end;
                    }
                    _ => changes.push(Change { range, mapped }),
                }
            }
        }
        Ok((leaf.end < size).then_some(leaf.end))
    }
}
