//! Channel of a volume to one disk, which records and checks checksums if the volume has them.
//!
//! The fast path takes whole units whose page of the table is in memory. A write locks its units and sets
//! their entries. A read takes no lock, so a concurrent write can cause a mismatch: the [`Checker`] then
//! reads again under the lock. It also runs all other requests, as tasks, and so all logged writes.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::mem;
use std::ops::Range;
use std::ptr::NonNull;
use std::rc::Rc;

use basalt_bdev::provider::{Channel, OpenError};
use basalt_bdev::{Completion, IoError, Operation, Rejected, Request};
use basalt_dma::{Payload, prefetch};
use slab::Slab;

use super::cache::{Pinned, UnitLock};
use super::checker::{Checker, Logging};
use super::{ChecksumResult, length, private_copy};
use crate::layout::checksums::{Entry, PAGE_UNITS};
use crate::layout::{PAGE_BYTES, UNIT_BYTES};

/// Bit in the tags of checked requests. Callers use indexes of slabs as tags.
const CHECKED: u64 = 1 << 62;

/// Channel that never rejects a checked request: the volume's channel bounds their number.
pub(crate) struct CheckedChannel {
    checker: Rc<Checker>,
    disk: usize,
    below: Box<dyn Channel>,
    pending: Slab<Pending>,
    /// Requests that the disk had no room for.
    backlog: VecDeque<Request>,
    /// Completions of tasks.
    done: Rc<RefCell<Vec<Completion>>>,
}

struct Pending {
    /// Request of the caller. It has its payload only while the disk has a private copy.
    request: Request,
    step: Step,
}

enum Step {
    Read(Pinned, Range<u64>),
    Write(UnitLock),
    Task,
}

impl CheckedChannel {
    pub(crate) fn open(checker: &Rc<Checker>, disk: usize) -> Result<Self, OpenError> {
        let (below, checker) = (checker.open_disk(disk)?, Rc::clone(checker));
        Ok(Self { checker, disk, below, pending: Slab::new(), backlog: VecDeque::new(), done: Rc::default() })
    }

    fn submit_checked(&mut self, mut request: Request) {
        let bytes = self.checker.bytes_of(self.disk, &request);
        let buffers = self.checker.handle.buffers();
        let payload = match &request.payload {
            // A view that the disk lends could change after the check.
            Payload::None if request.operation == Operation::Read => {
                buffers.take(length(bytes.end - bytes.start)).map(Payload::Buffer)
            }
            payload => {
                private_copy(payload, &self.checker.handle).or_else(|| Some(mem::take(&mut request.payload)))
            }
        };
        let tag = CHECKED | self.pending.vacant_key() as u64;
        let Some(payload) = payload else {
            self.pending.insert(Pending { request, step: Step::Task });
            return self.done.borrow_mut().push(Completion {
                tag,
                result: Err(IoError::NoMemory),
                payload: Payload::None,
            });
        };
        let below = Request { tag, payload, ..request };
        let step = self.begin_fast(&below, bytes);
        match step {
            None => self.spawn(below),
            Some(_) if !self.backlog.is_empty() => self.backlog.push_back(below),
            Some(_) => self.backlog.extend(self.below.submit(below).err().map(|Rejected(below)| below)),
        }
        self.pending.insert(Pending { request, step: step.unwrap_or(Step::Task) });
    }

    fn begin_fast(&self, request: &Request, bytes: Range<u64>) -> Option<Step> {
        let (checksums, units) = (self.checker.checksums(), bytes.start / UNIT_BYTES..bytes.end / UNIT_BYTES);
        let page = units.start / PAGE_UNITS;
        if !(bytes.start | bytes.end).is_multiple_of(UNIT_BYTES) || units.end > (page + 1) * PAGE_UNITS {
            return None;
        }
        let pin = |write| checksums.cache.pin(page, write).inspect(|page| page.prefetch(units.start));
        match request.operation {
            Operation::Read => Some(Step::Read(pin(false)?, units)),
            Operation::Write { .. } if !self.checker.volume.logs_writes() => {
                let mut lock = UnitLock::new(pin(true)?, units.start);
                // The entry arrives from memory meanwhile.
                let first = request.payload.page_checksum(0);
                if checksums.has_poison(&request.payload)
                    || !lock.extend(units.end, false)
                    || units.clone().any(|unit| lock.page.entry(unit).is_bad())
                {
                    return None;
                }
                lock.is_writing = true;
                for (nth, unit) in units.enumerate() {
                    lock.set(
                        unit,
                        Entry::trusted(if nth == 0 { first } else { request.payload.page_checksum(nth) }),
                    );
                }
                Some(Step::Write(lock))
            }
            _ => None,
        }
    }

    fn spawn(&self, mut request: Request) {
        let (checker, disk, done) = (Rc::clone(&self.checker), self.disk, Rc::clone(&self.done));
        self.checker.handle.spawn_recycled(async move {
            let result =
                checker.run(disk, &mut request, Logging::in_place(checker.volume.logs_writes())).await;
            done.borrow_mut().push(request.complete(result));
        });
    }

    /// Turns the completion of a checked request into the caller's. False if a task repeats the request.
    fn finish(&mut self, completion: &mut Completion) -> bool {
        let Pending { request, step } = self.pending.remove(length(completion.tag ^ CHECKED));
        let checksums = self.checker.checksums();
        match step {
            Step::Read(page, units) if completion.result.is_ok() => {
                let data = &mut completion.payload;
                data.forget_checksums();
                // The CRC reads a page in several streams, which the processor does not foresee.
                if let Payload::Buffer(buffer) = data {
                    prefetch(NonNull::from(&buffer[0]), PAGE_BYTES);
                }
                let mut verdicts = units
                    .enumerate()
                    .map(|(nth, unit)| ChecksumResult::of(page.entry(unit), data.page_checksum(nth)));
                if verdicts.any(|verdict| verdict == ChecksumResult::Corrupt) || checksums.has_poison(data) {
                    let tag = CHECKED | self.pending.vacant_key() as u64;
                    self.spawn(Request { tag, payload: mem::take(data), ..request });
                    self.pending.insert(Pending { request, step: Step::Task });
                    return false;
                }
            }
            Step::Write(mut lock) => {
                let page = lock.units.start / PAGE_UNITS;
                lock.is_writing = completion.result.is_err();
                drop(lock);
                if completion.result.is_err() {
                    checksums.note_suspects(page);
                }
            }
            Step::Read(..) | Step::Task => {}
        }
        completion.tag = request.tag;
        if !request.payload.is_empty() {
            completion.payload = request.payload;
        }
        true
    }

    fn poll_checked(&mut self, completions: &mut Vec<Completion>) -> usize {
        let before = completions.len();
        self.below.poll(completions);
        completions.append(&mut self.done.borrow_mut());
        completions
            .extract_if(before.., |completion| completion.tag & CHECKED != 0 && !self.finish(completion))
            .for_each(drop);
        while let Some(request) = self.backlog.pop_front() {
            if let Err(Rejected(request)) = self.below.submit(request) {
                self.backlog.push_front(request);
                break;
            }
        }
        completions.len() - before
    }
}

impl Channel for CheckedChannel {
    #[inline]
    fn submit(&mut self, request: Request) -> Result<(), Rejected> {
        let switch = &self.checker.volume.checksums;
        if !switch.records()
            || request.operation == Operation::Flush
            || (request.operation == Operation::Read && !switch.checks())
        {
            return self.below.submit(request);
        }
        self.submit_checked(request);
        Ok(())
    }

    #[inline]
    fn poll(&mut self, completions: &mut Vec<Completion>) -> usize {
        if self.pending.is_empty() { self.below.poll(completions) } else { self.poll_checked(completions) }
    }

    fn abort(&mut self, tag: u64) {
        let checked = self.pending.iter().find(|(_, pending)| pending.request.tag == tag);
        self.below.abort(checked.map_or(tag, |(slot, _)| CHECKED | slot as u64));
    }
}
