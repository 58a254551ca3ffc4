//! Replay of the log into the index: from `cleaned` on before the cache serves, and all of it afterwards.

use std::sync::atomic::Ordering::SeqCst;

use basalt_clock::planted;
use basalt_dma::crc32c;

use super::{Engine, Fault, Need};
use crate::format::{Entry, Kind, LINE, Superblock};
use crate::index::Line;
use crate::{CacheError, to_usize};

/// Lines after which a replay lets the reactor do other work. Tombstones can cover millions in one segment.
const LINES_PER_TURN: u64 = 512;

/// Entries of one segment, and the checksums of its slots as far as they are known.
struct Segment {
    entries: Vec<Entry>,
    sums: Vec<u32>,
}

/// Result of reading the records of the last segment.
struct Scan {
    head: u64,
    segment: Segment,
    /// True if the entries begin after a damaged record.
    has_gap: bool,
}

impl Engine {
    /// Replays the segments that may have dirty lines, and finds the head.
    pub(super) async fn replay(&self) -> Result<(), CacheError> {
        let layout = &self.shared.layout;
        let mut segment = layout.segment_of(self.cleaned.get());
        while let Some(summary) = self.read_summary(segment).await? {
            self.apply_all(&summary, u64::MAX).await;
            segment += layout.segment_slots;
        }
        let Scan { head, segment: last, has_gap } = self.scan(segment).await?;
        if !(self.superblock.get().written.get()..self.shared.tail() + layout.slots).contains(&head) {
            return Err(CacheError::Damaged);
        }
        self.apply_all(&last, u64::MAX).await;
        self.shared.written.store(head, SeqCst);
        let log = &mut *self.log.borrow_mut();
        (log.head, log.summary) = (head, last.entries);
        if has_gap {
            // The gap may hide tombstones, so all older lines go. The summary keeps them out for good.
            tracing::warn!("a record in the cache is damaged, so its older clean data is not used");
            self.shared.tail.store(segment, SeqCst);
            self.superblock.update(|superblock| Superblock { tail: segment.into(), ..superblock });
            self.close_segment(log);
        }
        Ok(())
    }

    /// Reads the records of the last segment. Damaged ones that were cleaned are passed over.
    async fn scan(&self, segment: u64) -> Result<Scan, CacheError> {
        let (layout, summary) = (&self.shared.layout, self.shared.layout.summary_of(segment));
        let bytes = self.fast.read(segment..summary.start).await?;
        let from = |position: u64| &bytes[to_usize(position - segment) * LINE..];
        let (mut head, mut entries, mut has_gap) = (segment, Vec::new(), false);
        let (cleaned, written) = (self.cleaned.get().min(summary.start), self.superblock.get().written.get());
        loop {
            let begins_record =
                |position: &u64| *position == written || layout.has_header(*position, from(*position));
            if let Some((more, slots)) = layout.decode(head, from(head)) {
                entries.extend(more);
                head += slots;
            } else if let Some(next) = (head + 1..=cleaned).find(begins_record) {
                (head, entries, has_gap) = (next, Vec::new(), true);
            } else {
                break;
            }
        }
        let next = self.fast.read(summary.end..summary.end + layout.segment_slots).await?;
        let mut later =
            (head..).zip(from(head).chunks(LINE)).skip(1).chain((summary.end..).zip(next.chunks(LINE)));
        match later.any(|(position, slot)| layout.has_header(position, slot)) {
            true => Err(CacheError::Damaged),
            false => {
                // Poison must fail its checksum, or it would be served.
                let sum = |line| crc32c(line) ^ u32::from(self.poison.is_in(line));
                let sums = bytes.chunks(LINE).take(to_usize(head - segment)).map(sum).collect();
                Ok(Scan { head, segment: Segment { entries, sums }, has_gap })
            }
        }
    }

    /// Adds the lines below the floor to the index, applies all later tombstones to them, and lowers the
    /// floor.
    pub(super) async fn warm(&self) -> Result<(), Fault> {
        let (layout, floor) = (&self.shared.layout, self.shared.floor.load(SeqCst));
        // `applied` counts entries of the segment at the head.
        let (mut segment, mut applied) = (self.shared.tail(), 0);
        while self.is_warming() {
            if segment == layout.segment_of(self.head()) {
                let entries = self.log.borrow().summary[applied..].to_vec();
                if entries.is_empty() || planted!("cache-last-tombstones-not-replayed") {
                    break;
                }
                applied += entries.len();
                // These lines are above the floor, so only the tombstones apply.
                self.apply_all(&Segment { entries, sums: Vec::new() }, floor).await;
                continue;
            }
            self.until(|| self.shared.written() >= segment + layout.segment_slots).await?;
            match self.read_summary(segment).await.map_err(|error| self.fail_read(error, Need::Optional))? {
                Some(summary) => self.apply_all(&summary, floor).await,
                None if segment < self.shared.tail() => {}
                None => {
                    tracing::warn!("a summary in the cache is damaged, so its older clean data is not used");
                    return Ok(());
                }
            }
            (segment, applied) = (self.shared.tail().max(segment + layout.segment_slots), 0);
        }
        self.shared.floor.store(0, SeqCst);
        Ok(())
    }

    /// True while the log may have lines that the index lacks.
    pub(super) fn is_warming(&self) -> bool {
        self.shared.floor.load(SeqCst) > self.shared.tail()
    }

    async fn read_summary(&self, segment: u64) -> Result<Option<Segment>, CacheError> {
        let summary = self.shared.layout.summary_of(segment);
        let bytes = self.fast.read(summary.clone()).await?;
        let layout = &self.shared.layout;
        Ok(layout
            .decode(summary.start, &bytes)
            .map(|(entries, _)| Segment { entries, sums: layout.sums(&bytes) }))
    }

    async fn apply_all(&self, Segment { entries, sums }: &Segment, end: u64) {
        let mut lines = 0;
        for entry in entries {
            self.apply(entry, sums, end);
            lines += entry.keys.end - entry.keys.start;
            if lines >= LINES_PER_TURN {
                lines = 0;
                self.handle.yield_now().await;
            }
        }
    }

    /// Applies an entry to the lines that are older than it. Data from `end` on is in the index already.
    fn apply(&self, Entry { keys, position: first, kind }: &Entry, sums: &[u32], end: u64) {
        let shared = &*self.shared;
        if *kind == Kind::Tombstone {
            let older = keys.clone().filter_map(|key| shared.position(key)).filter(|old| old < first);
            return older.for_each(|old| shared.index.remove(shared.slot(old)));
        }
        for (key, position) in keys.clone().zip(*first..end).filter(|_| *first >= shared.tail()) {
            let is_dirty = *kind == Kind::Dirty && position >= self.cleaned.get();
            if shared.position(key).is_none_or(|other| other < position) {
                let sum = sums.get(to_usize(position % shared.layout.segment_slots)).copied();
                shared.index.insert(shared.slot(position), Line::new(key, is_dirty, 0), sum);
            }
            if is_dirty {
                self.dirty_end.set(position + 1);
            }
        }
    }
}
