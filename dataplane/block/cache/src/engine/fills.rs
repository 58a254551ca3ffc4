//! Clean lines: their admission, their way into the log, and their eviction.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::atomic::Ordering::SeqCst;

use basalt_clock::planted;

use super::log::RESERVE_SEGMENTS;
use super::{Engine, Fault, Need, TICK};
use crate::format::{LINE, LINE_BYTES};
use crate::index::Line;
use crate::policy::Ghosts;
use crate::to_usize;

/// Waiting lines that are appended without a further delay.
const BATCH_LINES: usize = 512;
/// Most waiting lines. Further ones are not cached.
const WAITING_MAX: usize = 4096;

pub(super) struct Fills {
    /// Lines that wait for the log, each with the batch in which it came.
    waiting: BTreeMap<u64, (u64, Vec<u8>)>,
    batch: u64,
    ghosts: Ghosts,
}

impl Fills {
    pub(super) fn new(slots: u64) -> Self {
        Self { waiting: BTreeMap::new(), batch: 0, ghosts: Ghosts::new(slots) }
    }

    pub(super) fn get(&self, key: u64) -> Option<&[u8]> {
        self.waiting.get(&key).map(|(_, data)| &data[..])
    }

    /// Forgets the lines that a write replaces. Returns true if there was one.
    pub(super) fn cancel(&mut self, keys: Range<u64>) -> bool {
        !planted!("cache-fill-survives-write") && self.waiting.extract_if(keys, |_, _| true).count() > 0
    }
}

impl Engine {
    /// True if lines that were missed are worth caching: the log was never full, or they were missed before.
    pub(super) fn admits(&self, keys: Range<u64>) -> bool {
        let (fills, layout) = (&mut *self.fills.borrow_mut(), &self.shared.layout);
        let taken = self.head() + fills.waiting.len() as u64 + (RESERVE_SEGMENTS + 1) * layout.segment_slots;
        fills.ghosts.note(keys) || taken < layout.slots
    }

    /// Queues the whole lines of `data` that are not cached. The caller has their lock, and the slow disk has
    /// the same data at `address`.
    pub(super) fn offer(&self, address: u64, data: &[u8]) {
        let (fills, first) = (&mut *self.fills.borrow_mut(), address.div_ceil(LINE_BYTES));
        let whole = data.get(to_usize(first * LINE_BYTES - address)..).unwrap_or_default();
        for (key, line) in (first..).zip(whole.chunks_exact(LINE)) {
            if fills.waiting.len() < WAITING_MAX && self.shared.lookup(key).is_none() {
                fills.waiting.entry(key).or_insert_with(|| (fills.batch, line.to_vec()));
            }
        }
        if fills.waiting.len() >= BATCH_LINES {
            self.changed.notify();
        }
    }

    /// Appends the waiting lines in batches, each after a flush of its slow disks.
    pub(super) async fn fill(&self) -> Result<(), Fault> {
        loop {
            self.pause(TICK, || self.fills.borrow().waiting.len() >= BATCH_LINES).await?;
            let keys: Vec<u64> = self.fills.borrow().waiting.keys().copied().collect();
            self.fills.borrow_mut().batch += 1;
            for keys in keys.chunk_by(|one, next| super::cleaner::is_same_disk(*one, *next)) {
                let is_durable = match self.slow(keys[0] * LINE_BYTES) {
                    Ok((slow, _)) => planted!("cache-fill-before-flush") || slow.flush().await.is_ok(),
                    Err(_) => false,
                };
                for key in keys {
                    self.append_waiting(*key, is_durable).await?;
                }
            }
        }
    }

    async fn append_waiting(&self, key: u64, is_durable: bool) -> Result<(), Fault> {
        let is_allowed = || is_durable && self.uncleaned_slots() < self.window();
        // The segment above the reserve is left to writes, which hosts wait for.
        self.until(|| (self.has_room() && self.free_segments() > RESERVE_SEGMENTS) || !is_allowed()).await?;
        let Fills { waiting, batch, .. } = &mut *self.fills.borrow_mut();
        // A line that was written again since the flush belongs to the next batch.
        match waiting.extract_if(key..=key, |_, (own, _)| own < batch).next() {
            Some((_, (_, data))) if is_allowed() => self.append_line(Line::new(key, false, 0), &data),
            _ => Ok(()),
        }
    }

    /// Frees segments at the tail while room is short. On average at most seven eighths of a segment stay,
    /// which bounds the wear. While writes wait, that holds for each segment.
    pub(super) async fn evict(&self) -> Result<(), Fault> {
        let (share, credit_max) = (self.shared.layout.segment_slots / 8 * 7, self.shared.layout.slots / 8);
        let mut credit = credit_max;
        loop {
            let segment = self.shared.tail()..self.shared.tail() + self.shared.layout.segment_slots;
            self.until(|| self.free_segments() <= RESERVE_SEGMENTS && self.cleaned.get() >= segment.end)
                .await?;
            let limit = if self.has_room() { share + credit } else { share };
            credit = credit_max.min(credit + share - self.keep_hot_lines(&segment, limit).await?);
            self.persist(|superblock| superblock.tail = segment.end.into()).await?;
            segment.clone().for_each(|position| self.shared.index.remove(self.shared.slot(position)));
            self.shared.tail.store(segment.end, SeqCst);
            self.changed.notify();
            // Reads can be faster than writes, and must not pile up records in memory.
            self.until_written().await?;
        }
    }

    /// Appends up to `limit` of the lines that were hit again. Returns their number.
    async fn keep_hot_lines(&self, segment: &Range<u64>, limit: u64) -> Result<u64, Fault> {
        let hits = |position| Some((Reverse(self.line_at(position)?.hits().checked_sub(1)?), position));
        let mut hot: Vec<_> = segment.clone().filter_map(hits).collect();
        hot.sort_unstable();
        hot.truncate(to_usize(limit));
        hot.sort_unstable_by_key(|(_, position)| *position);
        let (Some(&(_, first)), Some(&(_, last))) = (hot.first(), hot.last()) else { return Ok(0) };
        let data = match self.read_log(first..last + 1, Need::Optional).await {
            Err(Fault::Unreadable) => return Ok(0),
            data => data?,
        };
        for &(Reverse(hits), position) in &hot {
            let Some(line) = self.line_at(position) else { continue };
            let bytes = &data[to_usize(position - first) * LINE..][..LINE];
            if self.is_sound(position, bytes)
                && self.append_line(Line::new(line.key(), false, hits), bytes).is_err()
            {
                break;
            }
        }
        Ok(hot.len() as u64)
    }
}
