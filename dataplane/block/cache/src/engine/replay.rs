//! Replay of the log into the index: from `cleaned` on before the cache serves, and all of it afterwards.

use std::sync::atomic::Ordering::SeqCst;

use basalt_clock::planted;

use super::{Engine, Fault, Need};
use crate::format::{Entry, Kind, LINE};
use crate::index::Line;
use crate::{CacheError, to_usize};

/// Lines after which a replay lets the reactor do other work. Tombstones can cover millions in one segment.
const LINES_PER_TURN: u64 = 512;

impl Engine {
    /// Replays the segments that may have dirty lines, and finds the head.
    pub(super) async fn replay(&self) -> Result<(), CacheError> {
        let layout = &self.shared.layout;
        let mut segment = layout.segment_of(self.cleaned.get());
        while let Some(entries) = self.read_summary(segment).await? {
            self.apply_all(&entries, u64::MAX).await;
            segment += layout.segment_slots;
        }
        let (head, entries) = self.scan(segment).await?;
        if !(self.superblock.get().written.get()..self.shared.tail() + layout.slots).contains(&head) {
            return Err(CacheError::Damaged);
        }
        self.apply_all(&entries, u64::MAX).await;
        self.shared.written.store(head, SeqCst);
        let log = &mut *self.log.borrow_mut();
        (log.head, log.summary) = (head, entries);
        Ok(())
    }

    /// Reads the records of the last segment. Returns the head, and their entries.
    async fn scan(&self, segment: u64) -> Result<(u64, Vec<Entry>), CacheError> {
        let (layout, summary) = (&self.shared.layout, self.shared.layout.summary_of(segment));
        let bytes = self.fast.read(segment..summary.start).await?;
        let from = |position: u64| &bytes[to_usize(position - segment) * LINE..];
        let (mut head, mut entries) = (segment, Vec::new());
        while let Some((more, slots)) = layout.decode(head, from(head)) {
            entries.extend(more);
            head += slots;
        }
        let next = self.fast.read(summary.end..summary.end + layout.segment_slots).await?;
        let mut later =
            (head..).zip(from(head).chunks(LINE)).skip(1).chain((summary.end..).zip(next.chunks(LINE)));
        match later.any(|(position, slot)| layout.has_header(position, slot)) {
            true => Err(CacheError::Damaged),
            false => Ok((head, entries)),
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
                self.apply_all(&entries, floor).await;
                continue;
            }
            self.until(|| self.shared.written() >= segment + layout.segment_slots).await?;
            match self.read_summary(segment).await.map_err(|error| self.fail_read(error, Need::Optional))? {
                Some(entries) => self.apply_all(&entries, floor).await,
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

    async fn read_summary(&self, segment: u64) -> Result<Option<Vec<Entry>>, CacheError> {
        let summary = self.shared.layout.summary_of(segment);
        let bytes = self.fast.read(summary.clone()).await?;
        Ok(self.shared.layout.decode(summary.start, &bytes).map(|(entries, _)| entries))
    }

    async fn apply_all(&self, entries: &[Entry], end: u64) {
        let mut lines = 0;
        for entry in entries {
            self.apply(entry, end);
            lines += entry.keys.end - entry.keys.start;
            if lines >= LINES_PER_TURN {
                lines = 0;
                self.handle.yield_now().await;
            }
        }
    }

    /// Applies an entry to the lines that are older than it. Data from `end` on is in the index already.
    fn apply(&self, Entry { keys, position: first, kind }: &Entry, end: u64) {
        let shared = &*self.shared;
        if *kind == Kind::Tombstone {
            let older = keys.clone().filter_map(|key| shared.position(key)).filter(|old| old < first);
            return older.for_each(|old| shared.index.remove(shared.slot(old)));
        }
        for (key, position) in keys.clone().zip(*first..end).filter(|_| *first >= shared.tail()) {
            let is_dirty = *kind == Kind::Dirty && position >= self.cleaned.get();
            if shared.position(key).is_none_or(|other| other < position) {
                shared.index.insert(shared.slot(position), Line::new(key, is_dirty, 0));
            }
            if is_dirty {
                self.dirty_end.set(position + 1);
            }
        }
    }
}
