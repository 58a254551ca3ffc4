//! Head of the log: appends, and their group commit.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::atomic::Ordering::SeqCst;

use basalt_dma::{Buffer, crc32c};

use super::{Engine, Fault};
use crate::format::{Entry, Kind, LINE, RECORD_SLOTS_MAX, entries_in};
use crate::index::{DIRTY, Line};
use crate::shared::Shared;
use crate::to_usize;

/// Free segments that new data needs. Tombstones and lines that eviction keeps may use these too.
pub(super) const RESERVE_SEGMENTS: u64 = 3;
/// Queued records from which new data waits. It bounds their memory.
const QUEUED_MAX: usize = 32;

#[derive(Default)]
pub(super) struct Log {
    pub(super) head: u64,
    /// Entries of the segment at the head.
    pub(super) summary: Vec<Entry>,
    /// Records and summaries that the writer has not taken. The last one is a record, and still grows.
    queue: VecDeque<Record>,
}

struct Record {
    position: u64,
    entries: Vec<Entry>,
    bytes: Buffer,
    has_dirty_lines: bool,
}

impl Engine {
    pub(super) fn head(&self) -> u64 {
        self.log.borrow().head
    }

    pub(super) fn free_segments(&self) -> u64 {
        (self.shared.tail() + self.shared.layout.slots - self.head()) / self.shared.layout.segment_slots
    }

    /// True if a segment's worth of new lines can be appended now.
    pub(super) fn has_room(&self) -> bool {
        self.free_segments() >= RESERVE_SEGMENTS && self.log.borrow().queue.len() < QUEUED_MAX
    }

    /// Waits until all that was appended so far is durable.
    pub(super) async fn until_written(&self) -> Result<(), Fault> {
        let head = self.head();
        self.changed.until(|| self.shared.written() >= head || self.end.get().is_some()).await;
        if self.shared.written() >= head { Ok(()) } else { Err(Fault::Stopped) }
    }

    pub(super) fn append_line(&self, line: Line, data: &[u8]) -> Result<(), Fault> {
        self.append_summed(line, data, crc32c(data))
    }

    /// Appends the line of an earlier position again. It keeps its checksum, so that rot stays detectable.
    pub(super) fn append_again(&self, line: Line, data: &[u8], from: u64) -> Result<(), Fault> {
        match self.shared.index.sum(self.shared.slot(from)) {
            // A replay of the last segment takes the checksums from the data, unless that is poison.
            Some(sum) if !self.is_sound(from, data) => self.append_summed(line, &self.poison.line(), sum),
            _ => self.append_line(line, data),
        }
    }

    fn append_summed(&self, line: Line, data: &[u8], sum: u32) -> Result<(), Fault> {
        let kind = if line.has(DIRTY) { Kind::Dirty } else { Kind::Clean };
        let position = self.append(line.key()..line.key() + 1, kind, data)?;
        self.shared.index.insert(self.shared.slot(position), line, Some(sum));
        Ok(())
    }

    /// Appends tombstones, and waits until they are durable. It also waits if only some found room.
    pub(super) async fn invalidate(&self, runs: Vec<Range<u64>>) -> Result<(), Fault> {
        if runs.is_empty() {
            return Ok(());
        }
        let index = &self.shared.index;
        let appended = runs.into_iter().try_for_each(|keys| {
            self.append(keys.clone(), Kind::Tombstone, &[])?;
            keys.filter_map(|key| index.find(key)).for_each(|slot| index.remove(slot));
            Ok(())
        });
        self.until_written().await.and(appended)
    }

    /// Appends an empty record, if a torn one could be at the head.
    pub(super) fn overwrite_torn_record(&self) {
        let log = &mut *self.log.borrow_mut();
        if log.head < self.shared.layout.summary_of(log.head).start {
            self.begin_record(log, 1, Vec::new());
        }
    }

    /// Appends a line or a tombstone, and returns its position.
    fn append(&self, keys: Range<u64>, kind: Kind, data: &[u8]) -> Result<u64, Fault> {
        let (log, layout) = (&mut *self.log.borrow_mut(), &self.shared.layout);
        let (slots, summary) = ((data.len() / LINE) as u64, layout.summary_of(log.head));
        let mut needs_header = log.queue.back().is_none_or(|last| {
            last.entries.len() == entries_in(1) || log.head + slots - last.position > RECORD_SLOTS_MAX
        });
        if log.head + slots + u64::from(needs_header) > summary.start
            || log.summary.len() >= layout.summary_entries()
        {
            if summary.end >= self.shared.tail() + layout.slots {
                return Err(Fault::Full);
            }
            self.close_segment(log);
            needs_header = true;
        }
        if needs_header {
            self.begin_record(log, 1, Vec::new());
        }
        let (record, position) = (log.queue.back_mut().expect("a record was begun"), log.head);
        let at = record.bytes.len();
        record.bytes.set_len(at + data.len());
        record.bytes[at..].copy_from_slice(data);
        record.has_dirty_lines |= kind == Kind::Dirty;
        for entries in [&mut record.entries, &mut log.summary] {
            push_merged(entries, Entry { keys: keys.clone(), position, kind });
        }
        log.head += slots;
        Ok(position)
    }

    /// Queues the summary of the segment at the head, and moves the head to the next one.
    pub(super) fn close_segment(&self, log: &mut Log) {
        let Shared { layout, index, .. } = &*self.shared;
        let (segment, summary) = (layout.segment_of(log.head), layout.summary_of(log.head));
        // A segment that release 0.2.0 has begun may have more entries.
        let (has_sums, entries) =
            (log.summary.len() <= layout.summary_entries(), std::mem::take(&mut log.summary));
        log.head = summary.start;
        self.begin_record(log, summary.end - summary.start, entries);
        if let Some(record) = log.queue.back_mut().filter(|_| has_sums) {
            let sums = (segment..summary.start).map(|position| index.last_sum(self.shared.slot(position)));
            layout.put_sums(sums, &mut record.bytes);
        }
    }

    fn begin_record(&self, log: &mut Log, slots: u64, entries: Vec<Entry>) {
        let mut bytes = self.handle.buffers().take_or_allocate(to_usize(RECORD_SLOTS_MAX) * LINE);
        bytes.set_len(to_usize(slots) * LINE);
        bytes.fill(0);
        log.queue.push_back(Record { position: log.head, entries, bytes, has_dirty_lines: false });
        log.head += slots;
        self.queued.notify();
    }

    /// Writes the queued records one by one.
    pub(super) async fn write_records(&self) -> Result<(), Fault> {
        loop {
            self.queued.until(|| self.end.get().is_some() || !self.log.borrow().queue.is_empty()).await;
            let record = self.log.borrow_mut().queue.pop_front().filter(|_| self.end.get().is_none());
            let Record { position, entries, mut bytes, has_dirty_lines } = record.ok_or(Fault::Stopped)?;
            self.shared.layout.encode(position, &entries, &mut bytes);
            let end = position + (bytes.len() / LINE) as u64;
            self.fast.write(position, bytes).await.map_err(|error| self.fail(error))?;
            if has_dirty_lines {
                self.dirty_end.set(end);
            }
            self.shared.written.store(end, SeqCst);
            self.changed.notify();
        }
    }
}

/// Adds an entry, or extends the last one if the line follows it on both disks.
fn push_merged(entries: &mut Vec<Entry>, new: Entry) {
    match entries.last_mut() {
        Some(Entry { keys, position, kind })
            if (*kind, keys.end) == (new.kind, new.keys.start)
                && *kind != Kind::Tombstone
                && *position + (keys.end - keys.start) == new.position =>
        {
            keys.end = new.keys.end;
        }
        _ => entries.push(new),
    }
}
