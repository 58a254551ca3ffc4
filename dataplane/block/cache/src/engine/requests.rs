//! Requests that are relayed to the engine: writes, misses, and hits whose lines lie apart.

use std::cell::RefCell;
use std::ops::Range;
use std::rc::Rc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use basalt_bdev::relay::{Job, Receiver};
use basalt_bdev::{Capabilities, IoError, Operation};
use basalt_clock::planted;
use basalt_dma::Payload;

use super::cleaner::Placed;
use super::lines::copy_overlap;
use super::{Engine, Fault, Permission, Slow};
use crate::format::{ENTRY_LINES_MAX, LINE, LINE_BYTES};
use crate::index::{Line, WRITTEN};
use crate::policy::Streams;
use crate::shared::{Access, keys_of, split};
use crate::{Mode, to_usize};

/// Size below which a write is cached in write-back even if it is sequential. Journals write like that.
const SMALL_WRITE_BYTES: u64 = 64 << 10;
/// Longest wait for room in the log while nothing is cleaned. Then a slow disk has failed.
const STUCK_AFTER: Duration = Duration::from_secs(30);

/// Part of a request that runs under one lock.
struct Part<'a> {
    operation: Operation,
    bytes: Range<u64>,
    data: &'a [u8],
    slow: &'a Slow,
    may_fill: bool,
}

impl Engine {
    /// Serves jobs until the cache has ended.
    pub(super) async fn dispatch(self: Rc<Self>, jobs: Receiver<Access>) {
        let (handle, streams) = (self.handle.clone(), Rc::new(RefCell::new(Streams::default())));
        jobs.serve(handle, async move |job| self.serve(job, &streams).await).await;
    }

    async fn serve(&self, mut job: Job<Access>, streams: &RefCell<Streams>) {
        let Access { bytes, is_uncached } = &mut job.message;
        let cutoff = self.settings.get().map_or(0, |settings| settings.sequential_cutoff);
        let is_small_write = job.operation.modifies() && bytes.end - bytes.start < SMALL_WRITE_BYTES;
        if cutoff > 0 && !bytes.is_empty() && !(is_small_write && self.mode() == Mode::WriteBack) {
            *is_uncached |= streams.borrow_mut().note(bytes) >= cutoff;
        }
        self.running.update(|count| count + 1);
        let outcome = self.run_job(&mut job).await;
        self.running.update(|count| count - 1);
        if self.end.get().is_some() {
            self.changed.notify();
        }
        match outcome {
            Ok(()) => job.complete(Ok(())),
            Err(Fault::Io(error)) => job.complete(Err(error)),
            // The job is dropped once its channel would find the new route.
            Err(_) => self.until_ended().await,
        }
    }

    async fn run_job(&self, job: &mut Job<Access>) -> Result<(), Fault> {
        let (operation, access) = (job.operation, job.message.clone());
        self.until(|| self.permission.get() != Permission::Nothing).await?;
        if self.is_view && operation.modifies() {
            return Err(IoError::ReadOnly.into());
        }
        let (slow, offset) = self.slow(access.bytes.start)?;
        self.await_grace_period(&slow).await;
        let whole_lines_end = slow.device.info().bytes() / LINE_BYTES * LINE_BYTES;
        let end = offset + (access.bytes.end - access.bytes.start);
        let may_fill = !access.is_uncached && !self.anchor.is_uncached(offset..end) && end <= whole_lines_end;
        let (data, target): (&[u8], &mut [u8]) =
            if operation == Operation::Read { (&[], job.data_mut()) } else { (job.data(), &mut []) };
        let part = |bytes| Part { operation, bytes, data, slow: &slow, may_fill };
        match operation {
            Operation::Flush => slow.flush().await?,
            Operation::Unmap | Operation::WriteZeroes { .. } => {
                let mut start = access.bytes.start;
                while start < access.bytes.end {
                    let end =
                        (start + 1).next_multiple_of(ENTRY_LINES_MAX * LINE_BYTES).min(access.bytes.end);
                    self.run_part(&part(start..end), target).await?;
                    start = end;
                }
            }
            _ => self.run_part(&part(access.bytes), target).await?,
        }
        Ok(())
    }

    /// Runs a part, and again if the log was in its way. A read fills `target`.
    async fn run_part(&self, part: &Part<'_>, target: &mut [u8]) -> Result<(), Fault> {
        loop {
            match self.attempt(part, target).await {
                Err(Fault::Evicted) => {}
                Err(Fault::Full) => {
                    let cleaned = || self.shared.counters.cleaned_lines.load(Relaxed);
                    let (before, head) = (cleaned(), self.head());
                    self.pause(STUCK_AFTER, || self.has_room()).await?;
                    if !self.has_room() && cleaned() == before && self.shared.written() == head {
                        return Err(IoError::Medium.into());
                    }
                }
                outcome => return outcome,
            }
        }
    }

    async fn attempt(&self, part: &Part<'_>, target: &mut [u8]) -> Result<(), Fault> {
        let _lock = self.locks.lock(keys_of(&part.bytes)).await;
        self.until(|| true).await?;
        let mut data = part.data;
        match part.operation {
            Operation::Read => return self.read(part, target).await,
            Operation::Compare | Operation::CompareAndWrite { .. } => {
                let mut found = vec![0; to_usize(part.bytes.end - part.bytes.start)];
                self.load(part.slow, part.bytes.start, &mut found).await?;
                data = data.strip_prefix(&found[..]).ok_or(IoError::Miscompare)?;
            }
            _ => {}
        }
        if part.operation.modifies() && !self.write_to_log(part, data).await? {
            self.write_to_slow(part, data).await?;
        }
        Ok(())
    }

    async fn read(&self, part: &Part<'_>, target: &mut [u8]) -> Result<(), Fault> {
        let (keys, may_fill) = (keys_of(&part.bytes), part.may_fill && self.mode() != Mode::PassThrough);
        let bytes =
            if may_fill { keys.start * LINE_BYTES..keys.end * LINE_BYTES } else { part.bytes.clone() };
        let mut widened = (bytes != part.bytes).then(|| vec![0; to_usize(bytes.end - bytes.start)]);
        let data = widened.as_deref_mut().unwrap_or(&mut *target);
        let is_hit = match self.load(part.slow, bytes.start, data).await {
            // A host may have written single sectors of a lost line.
            Err(Fault::Io(IoError::Medium)) if bytes != part.bytes => {
                return self.load(part.slow, part.bytes.start, target).await.map(drop);
            }
            loaded => loaded?,
        };
        let counters = &self.shared.counters;
        if is_hit { &counters.hits } else { &counters.misses }.fetch_add(1, Relaxed);
        // A hit counts even in a sequential run, as it does at a hit reader.
        if may_fill || is_hit {
            let cached = keys.clone().filter_map(|key| self.shared.lookup(key));
            let count =
                cached.inspect(|position| self.shared.index.note_hit(self.shared.slot(*position))).count();
            if !is_hit && (count > 0 || self.admits(keys)) {
                self.offer(bytes.start, data);
            }
        }
        if let Some(lines) = widened {
            copy_overlap(bytes.start, &lines, part.bytes.start, target);
        }
        Ok(())
    }

    /// Fills `data` with the current data of locked lines. Returns true if the slow disk was not needed.
    async fn load(&self, slow: &Slow, address: u64, data: &mut [u8]) -> Result<bool, Fault> {
        let (bytes, mut lines) = (address..address + data.len() as u64, Vec::new());
        let is_cached = self.shared.serves_hits.load(Relaxed)
            && keys_of(&bytes).all(|key| {
                let logged = self.shared.lookup(key).map(|position| lines.push((key, position)));
                let copy = |line| copy_overlap(key * LINE_BYTES, line, bytes.start, data);
                let fills = self.fills.borrow();
                logged.is_some() || fills.get(key).map(copy).is_some()
            });
        let is_hit = is_cached
            && match self.read_cached(&lines, bytes.start, data).await {
                Err(Fault::Unreadable) => false,
                outcome => outcome?,
            };
        if !is_hit {
            slow.used_at.set(self.handle.now());
            slow.device.read(split(bytes.start).1, data).await?;
            // A line that has become clean meanwhile was on the slow disk before this request got its lock.
            self.read_dirty(&self.dirty_among(keys_of(&bytes)), bytes.start, data).await?;
            if self.poison.is_in(data) {
                return Err(IoError::Medium.into());
            }
        }
        if bytes.start < self.anchor.reserved_bytes() {
            self.anchor.patch(bytes.start, data, None);
        }
        Ok(is_hit)
    }

    /// Appends a write as dirty lines. Returns false if it must go to the slow disk instead.
    async fn write_to_log(&self, part: &Part<'_>, data: &[u8]) -> Result<bool, Fault> {
        let keys = keys_of(&part.bytes);
        if data.is_empty() || !part.may_fill || !self.takes_dirty(&keys) {
            return Ok(false);
        }
        let mut edges = Vec::new();
        for key in keys.clone().filter(|key| is_partial(*key, &part.bytes)) {
            let mut line = vec![0; LINE];
            match self.load(part.slow, key * LINE_BYTES, &mut line).await {
                Err(Fault::Io(IoError::Medium)) => return Ok(false),
                loaded => loaded?,
            };
            copy_overlap(part.bytes.start, data, key * LINE_BYTES, &mut line);
            edges.push((key, line));
        }
        if !edges.is_empty() && !self.takes_dirty(&keys) {
            return Ok(false);
        }
        if !self.has_room() {
            return Err(Fault::Full);
        }
        self.fills.borrow_mut().cancel(keys.clone());
        for key in keys {
            let line = match edges.iter().find(|(edge, _)| *edge == key) {
                Some((_, line)) => line,
                None => &data[to_usize(key * LINE_BYTES - part.bytes.start)..][..LINE],
            };
            let hits = self.shared.lookup(key).and_then(|old| self.line_at(old)).map_or(0, Line::hits);
            self.append_line(Line::new(key, true, hits), line)?;
        }
        self.until_written().await.map(|()| true)
    }

    /// True if these lines may become dirty now. Asks for the label that this needs.
    fn takes_dirty(&self, keys: &Range<u64>) -> bool {
        if self.mode() != Mode::WriteBack || keys.end - keys.start > self.shared.layout.segment_slots {
            return false;
        }
        if self.permission.get() == Permission::CleanLines {
            self.permission.set(Permission::AwaitsDirtyLabel);
            self.changed.notify();
        }
        let added = keys.clone().filter(|key| self.dirty_position(*key).is_none()).count() as u64;
        self.permission.get() == Permission::DirtyLines
            && self.uncleaned_slots() < self.window()
            && self.dirty_lines() + added <= self.dirty_lines_max()
    }

    /// Passes a write or discard to the slow disk. At any moment, a replay gives the old or the new data, and
    /// no clean line that differs from the slow disk.
    async fn write_to_slow(&self, part: &Part<'_>, data: &[u8]) -> Result<(), Fault> {
        let keys = keys_of(&part.bytes);
        // A comparison cannot be repeated, so nothing may be left to do after its write.
        let is_swap = matches!(part.operation, Operation::CompareAndWrite { .. });
        // A disk may ignore a discard, and would then show data from before the dirty lines.
        let is_hint = part.operation == Operation::Unmap
            && !part.slow.device.info().capabilities().contains(Capabilities::UNMAP_ZEROES);
        let mut kept = self.dirty_among(keys.clone());
        kept.retain(|(key, _)| {
            is_swap || is_hint || (is_partial(*key, &part.bytes) && !planted!("cache-dirty-edge-dropped"))
        });
        self.write_back(&kept, true).await?;
        self.mark_clean(&kept);

        let was_cached =
            self.fills.borrow_mut().cancel(keys.clone()) || self.shared.lookup(keys.start).is_some();
        let [mut clean, mut dirty] = self.runs_to_invalidate(keys.clone());
        if planted!("cache-dirty-tombstone-first") {
            clean.append(&mut dirty);
        }
        if planted!("cache-clean-tombstone-last") {
            dirty.append(&mut clean);
        }
        self.invalidate(clean).await?;
        self.pass_on(part, data, !dirty.is_empty() && !planted!("cache-tombstone-before-flush")).await?;
        self.invalidate(dirty).await?;

        let fills = part.may_fill && !data.is_empty() && self.mode() == Mode::WriteThrough;
        if fills && (was_cached || self.admits(keys)) {
            self.offer(part.bytes.start, data);
        }
        Ok(())
    }

    /// Runs of lines that may be clean in the log, and of dirty ones. These stay dirty while they are locked.
    fn runs_to_invalidate(&self, keys: Range<u64>) -> [Vec<Range<u64>>; 2] {
        let is_unknown = self.is_warming() && !planted!("cache-no-tombstone-while-warming");
        let (mut runs, mut last): ([Vec<Range<u64>>; 2], _) = (Default::default(), None);
        for key in keys.filter(|key| is_unknown || self.shared.index.find(*key).is_some()) {
            let dirty = self.dirty_position(key);
            dirty.inspect(|position| self.shared.index.clear(self.shared.slot(*position), WRITTEN));
            let (runs, is_same) = (&mut runs[usize::from(dirty.is_some())], last == Some(dirty.is_some()));
            match runs.last_mut().filter(|run| is_same && key - run.start < ENTRY_LINES_MAX) {
                Some(run) => run.end = key + 1,
                None => runs.push(key..key + 1),
            }
            last = Some(dirty.is_some());
        }
        runs
    }

    async fn pass_on(&self, part: &Part<'_>, data: &[u8], is_durable: bool) -> Result<(), IoError> {
        let (Part { operation, bytes, slow, .. }, offset) = (part, split(part.bytes.start).1);
        let fua = operation.forces() || (is_durable && !data.is_empty());
        slow.used_at.set(self.handle.now());
        let result = if data.is_empty() {
            slow.device
                .run(*operation, offset..offset + (bytes.end - bytes.start), Payload::None)
                .await
                .map(drop)
        } else if bytes.start < self.anchor.reserved_bytes() {
            let mut data = data.to_vec();
            self.anchor.patch(offset, &mut data, self.label.get());
            slow.device.write(offset, &data, fua).await
        } else {
            slow.device.write(offset, data, fua).await
        };
        slow.written.update(|count| count + u64::from(!fua || result.is_err()));
        result?;
        if is_durable && !fua { slow.flush().await } else { Ok(()) }
    }

    fn dirty_among(&self, keys: Range<u64>) -> Vec<Placed> {
        let keys = keys.take_while(|_| self.dirty_lines() > 0);
        keys.filter_map(|key| Some((key, self.dirty_position(key)?))).collect()
    }
}

/// True if `bytes` do not cover the whole line.
fn is_partial(key: u64, bytes: &Range<u64>) -> bool {
    key * LINE_BYTES < bytes.start || (key + 1) * LINE_BYTES > bytes.end
}
