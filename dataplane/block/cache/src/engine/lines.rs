//! Reads of lines from the log. Each line is checked against its checksum, so that rot on a fast disk never
//! stands in for intact data on a slow one.

use std::sync::atomic::Ordering::Relaxed;

use basalt_bdev::IoError;
use basalt_dma::crc32c;
use futures::future::join_all;

use super::cleaner::Placed;
use super::{Engine, Fault, Need};
use crate::format::{LINE, LINE_BYTES};
use crate::to_usize;

impl Engine {
    /// Reads locked lines into their places in `target`, which begins at `address`. Returns false if one
    /// cannot be trusted. Such a line is dropped if it is clean.
    pub(super) async fn read_cached(
        &self,
        lines: &[Placed],
        address: u64,
        target: &mut [u8],
    ) -> Result<bool, Fault> {
        let doubtful = self.read_lines(lines, address, target, Need::Optional).await?;
        let clean = doubtful.iter().filter(|(_, position)| !self.is_dirty_at(*position));
        self.invalidate(clean.map(|(key, _)| *key..key + 1).collect()).await?;
        Ok(doubtful.is_empty())
    }

    /// Reads locked dirty lines likewise. Returns false if one is corrupt, and its slow disk lacks it too.
    /// Poison takes its place then.
    pub(super) async fn read_dirty(
        &self,
        lines: &[Placed],
        address: u64,
        target: &mut [u8],
    ) -> Result<bool, Fault> {
        let mut is_whole = true;
        for (key, position) in self.read_lines(lines, address, target, Need::Vital).await? {
            let Some(sum) = self.shared.index.sum(self.shared.slot(position)) else { continue };
            // A crash makes lines dirty again that were cleaned just before it.
            let ((slow, offset), mut line) = (self.slow(key * LINE_BYTES)?, vec![0; LINE]);
            match slow.device.read(offset, &mut line).await {
                Ok(()) if crc32c(&line) == sum => {}
                Ok(()) | Err(IoError::Medium) => (line, is_whole) = (self.poison.line(), false),
                Err(error) => return Err(error.into()),
            }
            copy_overlap(key * LINE_BYTES, &line, address, target);
        }
        Ok(is_whole)
    }

    /// Returns true if `data` has the checksum of the line at a position. Counts it if it has another.
    pub(super) fn is_sound(&self, position: u64, data: &[u8]) -> bool {
        let Some(sum) = self.shared.index.sum(self.shared.slot(position)) else { return false };
        let is_sound = sum == crc32c(data);
        if !is_sound {
            let (disk, _) = self.shared.map.locate(self.shared.slot(position));
            let name = &self.fast.members[disk].name;
            if self.corrupting.borrow_mut().insert(name.clone()) {
                tracing::warn!(disk = name, "a disk of the cache returns corrupt data");
            }
            self.shared.counters.corrupt_lines.fetch_add(1, Relaxed);
        }
        is_sound
    }

    /// Copies lines into `target`, and returns those that fail their checksum or have none.
    async fn read_lines(
        &self,
        lines: &[Placed],
        address: u64,
        target: &mut [u8],
        need: Need,
    ) -> Result<Vec<Placed>, Fault> {
        let runs = || lines.chunk_by(|one, next| (one.0 + 1, one.1 + 1) == *next);
        let read =
            join_all(runs().map(|run| self.read_log(run[0].1..run[0].1 + run.len() as u64, need))).await;
        let mut doubtful = Vec::new();
        for (run, data) in runs().zip(read) {
            let data = data?;
            // A line that has left the index meanwhile has no checksum any more.
            let is_indexed =
                |(_, position): &Placed| self.shared.index.line(self.shared.slot(*position)).is_some();
            if !self.shared.is_intact(run[0].1) || !run.iter().all(is_indexed) {
                return Err(Fault::Evicted);
            }
            copy_overlap(run[0].0 * LINE_BYTES, &data, address, target);
            let is_doubtful = |((_, position), line): &(&Placed, &[u8])| !self.is_sound(*position, line);
            doubtful.extend(run.iter().zip(data.chunks(LINE)).filter(is_doubtful).map(|(placed, _)| *placed));
        }
        Ok(doubtful)
    }
}

/// Copies the bytes that two overlapping slices have in common, given the addresses at which they begin.
pub(super) fn copy_overlap(source_at: u64, source: &[u8], target_at: u64, target: &mut [u8]) {
    let source = &source[to_usize(target_at.saturating_sub(source_at))..];
    let target = &mut target[to_usize(source_at.saturating_sub(target_at))..];
    let count = source.len().min(target.len());
    target[..count].copy_from_slice(&source[..count]);
}
