//! Range lock: a hashed table of reader-writer locks on pages, for all reactors.
//!
//! Each word of the table has one lock bit for each of 32 neighbouring pages, and a ticket queue. A *claim*
//! is one request to lock a span. It takes a ticket only if it has to wait. Later claims on the word queue
//! behind it, so none starves. Words are taken in ascending order, so there is no deadlock.
//!
//! Readers hold no lock bit. They count themselves in a second word, and add their pages to its mask, which
//! the last one to leave clears. A reader enters there and then checks the lock bits. A writer sets those and
//! then checks the mask, so at least one sees the other. A writer that finds its pages in the mask closes the
//! word to further readers, and waits for the last one. A reader that finds a writer queues as writers do,
//! and trades its lock bits for an entry when its turn has come.

use std::sync::atomic::Ordering::SeqCst;

use basalt_reactor::Signal;
use basalt_reactor::sync::AtomicU64;

use crate::span::{PAGE_BYTES, Span, to_usize};

/// Words of the table: a prime, so that strided access spreads. Pages that are a multiple of about 128 MiB
/// apart share a lock.
const WORDS: u64 = 1021;
const WORD_PAGES: u64 = 32;
const WORD_BYTES: u64 = WORD_PAGES * PAGE_BYTES;

/// Bits 0 to 31 of a word are held pages, 32 to 47 the ticket that is served, 48 to 63 the next ticket.
const PAGES: u64 = 0xffff_ffff;
const SERVED_SHIFT: u32 = 32;
const NEXT_SHIFT: u32 = 48;
const TICKETS: u64 = 0xffff;

/// Bits 0 to 31 of a word of readers are their pages. Bit 32 closes it, and the bits above count them.
const CLOSED: u64 = 1 << 32;
const READER: u64 = 1 << 33;

/// Kind of a claim.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Access {
    Shared,
    Exclusive,
}

/// Lock table of one mirror.
pub(crate) struct RangeLock {
    words: Box<[Word]>,
}

struct Word {
    held: AtomicU64,
    readers: AtomicU64,
}

/// Lock request for a span, and its guard once granted. Dropping one that still waits blocks its word
/// permanently, so only a mirror that has ended may do so.
pub(crate) struct RangeGuard<'a> {
    lock: &'a RangeLock,
    released: &'a Signal,
    first_page: u64,
    last_page: u64,
    words: u64,
    taken: u64,
    ticket: Option<u64>,
    access: Access,
    /// True while it has the lock bits of its next word, and waits for that word's readers.
    has_bits: bool,
}

impl RangeLock {
    /// Span that covers every lock. A longer claim takes this one.
    pub(crate) const ALL: Span = Span { start: 0, end: WORDS * WORD_BYTES };

    pub(crate) fn new() -> Self {
        let word = |_| Word { held: AtomicU64::new(0), readers: AtomicU64::new(0) };
        Self { words: (0..WORDS).map(word).collect() }
    }

    /// Begins a claim on a span that is not empty. `released` is notified whenever another claim may advance.
    pub(crate) fn claim<'a>(&'a self, span: Span, access: Access, released: &'a Signal) -> RangeGuard<'a> {
        let span = if span.bytes() > Self::ALL.end - WORD_BYTES { Self::ALL } else { span };
        let (first_page, last_page) = (span.start / PAGE_BYTES, (span.end - 1) / PAGE_BYTES);
        let words = last_page / WORD_PAGES - first_page / WORD_PAGES + 1;
        assert!(words <= WORDS, "a claim must not wrap around to its own first word");
        RangeGuard {
            lock: self,
            released,
            first_page,
            last_page,
            words,
            taken: 0,
            ticket: None,
            access,
            has_bits: false,
        }
    }

    /// Returns the spans of the words that have a holder. Each word is read when the iterator reaches it.
    pub(crate) fn busy(&self) -> impl Iterator<Item = Span> {
        let is_busy = |word: &Word| (word.held.load(SeqCst) | word.readers.load(SeqCst)) & PAGES != 0;
        let busy = (0..WORDS).filter(move |word| is_busy(&self.words[to_usize(*word)]));
        busy.map(|word| Span { start: word * WORD_BYTES, end: (word + 1) * WORD_BYTES })
    }
}

impl<'a> RangeGuard<'a> {
    /// Locks as many words as it can without waiting. True once the whole span is locked.
    pub(crate) fn advance(&mut self) -> bool {
        while self.taken < self.words {
            if !self.take_word() {
                return false;
            }
            self.taken += 1;
        }
        true
    }

    fn take_word(&mut self) -> bool {
        let (word, pages) = self.word(self.taken);
        let is_new_reader = self.access == Access::Shared && self.ticket.is_none() && !self.has_bits;
        if is_new_reader && word.is_free(pages) && word.enter(pages) {
            if word.is_free(pages) {
                return true;
            }
            self.notify_if(word.leave());
        }
        self.has_bits = self.has_bits || self.take_bits(&word.held, pages);
        match self.access {
            _ if !self.has_bits => return false,
            Access::Shared if word.enter(pages) => self.notify_if(word.release(pages)),
            Access::Exclusive if !word.close_if_read(pages) => {}
            _ => return false,
        }
        self.has_bits = false;
        true
    }

    fn notify_if(&self, is_awaited: bool) {
        if is_awaited {
            self.released.notify();
        }
    }

    fn take_bits(&mut self, word: &AtomicU64, pages: u64) -> bool {
        loop {
            let old = word.load(SeqCst);
            let (served, next) = (old >> SERVED_SHIFT & TICKETS, old >> NEXT_SHIFT);
            let (new, ticket) = match (self.ticket, old & pages == 0) {
                (None, true) if served == next => (old | pages, None),
                (None, _) if (next + 1) & TICKETS != served => {
                    (old.wrapping_add(1 << NEXT_SHIFT), Some(next))
                }
                (Some(ticket), true) if ticket == served => {
                    let queue = next << NEXT_SHIFT | ((served + 1) & TICKETS) << SERVED_SHIFT;
                    (queue | old & PAGES | pages, None)
                }
                _ => return false,
            };
            if word.compare_exchange(old, new, SeqCst, SeqCst).is_ok() {
                if std::mem::replace(&mut self.ticket, ticket).is_some() {
                    self.released.notify();
                }
                return ticket.is_none();
            }
        }
    }

    /// The `nth` word of the claim in the table's order, and the claim's pages in it.
    fn word(&self, nth: u64) -> (&'a Word, u64) {
        let first = self.first_page / WORD_PAGES;
        let wrapped = (first % WORDS + self.words).saturating_sub(WORDS);
        let chunk = first + if nth < wrapped { self.words - wrapped + nth } else { nth - wrapped };
        let base = chunk * WORD_PAGES;
        let (low, high) = (self.first_page.saturating_sub(base), (self.last_page - base).min(WORD_PAGES - 1));
        (&self.lock.words[to_usize(chunk % WORDS)], (2 << high) - (1 << low))
    }
}

impl Drop for RangeGuard<'_> {
    fn drop(&mut self) {
        let mut awaited = false;
        for nth in 0..self.taken {
            let (word, pages) = self.word(nth);
            awaited |= if self.access == Access::Shared { word.leave() } else { word.release(pages) };
        }
        self.notify_if(awaited);
    }
}

impl Word {
    /// True if no claim holds these lock bits or has a ticket.
    fn is_free(&self, pages: u64) -> bool {
        let held = self.held.load(SeqCst);
        held & pages == 0 && !has_queue(held)
    }

    /// Clears lock bits. True if a claim waits.
    fn release(&self, pages: u64) -> bool {
        has_queue(self.held.fetch_sub(pages, SeqCst))
    }

    /// Counts a reader in, unless the word is closed.
    fn enter(&self, pages: u64) -> bool {
        let enter = |old: u64| (old & CLOSED == 0).then_some((old | pages) + READER);
        self.update_readers(enter).is_some()
    }

    /// Counts a reader out. True if that has opened the word again.
    fn leave(&self) -> bool {
        let leave = |old: u64| Some(if old / READER == 1 { 0 } else { old - READER });
        self.update_readers(leave).is_some_and(|old| old & !PAGES == READER | CLOSED)
    }

    /// Closes the word if one of these pages may have a reader, and returns whether it may.
    fn close_if_read(&self, pages: u64) -> bool {
        self.update_readers(|old| (old & pages != 0).then_some(old | CLOSED)).is_some()
    }

    /// `fetch_update` from the operations whose order the models know. Returns the value that it replaced.
    fn update_readers(&self, change: impl Fn(u64) -> Option<u64>) -> Option<u64> {
        loop {
            let old = self.readers.load(SeqCst);
            if self.readers.compare_exchange(old, change(old)?, SeqCst, SeqCst).is_ok() {
                return Some(old);
            }
        }
    }
}

fn has_queue(held: u64) -> bool {
    held >> SERVED_SHIFT & TICKETS != held >> NEXT_SHIFT
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::Access::{Exclusive, Shared};
    use super::*;

    fn pages(first: u64, end: u64) -> Span {
        Span { start: first * PAGE_BYTES, end: end * PAGE_BYTES }
    }

    #[test]
    fn readers_share_a_page_before_and_after_a_writer_that_they_cannot_starve() {
        let (lock, signal) = (RangeLock::new(), Signal::default());
        let readers = || [(); 3].map(|()| lock.claim(pages(31, 33), Shared, &signal));
        let mut early = readers();
        assert!(early.iter_mut().all(RangeGuard::advance));
        assert_eq!(lock.busy().count(), 2, "a drain waits for readers");
        assert!(lock.claim(pages(30, 31), Exclusive, &signal).advance(), "a neighbour does not wait");
        let (mut writer, mut late) = (lock.claim(pages(32, 33), Exclusive, &signal), readers());
        assert!(!writer.advance() && !late.iter_mut().any(RangeGuard::advance));
        drop(early);
        assert!(!late.iter_mut().any(RangeGuard::advance) && writer.advance());
        drop(writer);
        assert!(late.iter_mut().all(RangeGuard::advance));
        drop(late);
        assert_eq!(lock.busy().count(), 0);
    }

    #[test]
    fn no_reader_of_another_thread_sees_half_a_write() {
        let (lock, signal, halves) = (RangeLock::new(), Signal::default(), AtomicU64::new(0));
        let run = |span, access| {
            for _ in 0..20_000 {
                let mut claim = lock.claim(span, access, &signal);
                futures::executor::block_on(signal.until(|| claim.advance()));
                let step = u64::from(access == Exclusive);
                assert_eq!(halves.fetch_add(step, SeqCst) % 2, 0);
                assert_eq!(halves.fetch_add(step, SeqCst) % 2, step);
            }
        };
        std::thread::scope(|scope| {
            for access in [Shared, Exclusive] {
                for span in [pages(31, 33), pages(32, 40)] {
                    scope.spawn(move || run(span, access));
                }
            }
        });
        assert_eq!(lock.busy().count(), 0);
    }
}
