//! Range lock: a hashed table of exclusive locks on pages, shared by all reactors.
//!
//! Each word of the table has one lock bit for each of 32 neighbouring pages, and a ticket queue. A *claim*
//! is one request to lock a span. It takes a ticket only if it has to wait. Later claims on the word queue
//! behind it, so none starves. Words are taken in ascending order, so there is no deadlock.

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

/// Lock table of one mirror.
pub(crate) struct RangeLock {
    words: Box<[AtomicU64]>,
}

/// Lock request for a span, and its guard once granted. Dropping one that still waits blocks its word
/// permanently, so only a mirror that has ended may do so.
pub(crate) struct Claim<'a> {
    lock: &'a RangeLock,
    released: &'a Signal,
    first_page: u64,
    last_page: u64,
    words: u64,
    taken: u64,
    ticket: Option<u64>,
}

impl RangeLock {
    /// Span that covers every lock. A longer claim takes this one.
    pub(crate) const ALL: Span = Span { start: 0, end: WORDS * WORD_BYTES };

    pub(crate) fn new() -> Self {
        Self { words: (0..WORDS).map(|_| AtomicU64::new(0)).collect() }
    }

    /// Begins a claim on a span that is not empty. `released` is notified whenever another claim may advance.
    pub(crate) fn claim<'a>(&'a self, span: Span, released: &'a Signal) -> Claim<'a> {
        let span = if span.bytes() > Self::ALL.end - WORD_BYTES { Self::ALL } else { span };
        let (first_page, last_page) = (span.start / PAGE_BYTES, (span.end - 1) / PAGE_BYTES);
        let words = last_page / WORD_PAGES - first_page / WORD_PAGES + 1;
        assert!(words <= WORDS, "a claim must not wrap around to its own first word");
        Claim { lock: self, released, first_page, last_page, words, taken: 0, ticket: None }
    }

    /// Returns the spans of the words that have a holder. Each word is read when the iterator reaches it.
    pub(crate) fn busy(&self) -> impl Iterator<Item = Span> {
        let busy = (0..WORDS).filter(|word| self.words[to_usize(*word)].load(SeqCst) & PAGES != 0);
        busy.map(|word| Span { start: word * WORD_BYTES, end: (word + 1) * WORD_BYTES })
    }
}

impl<'a> Claim<'a> {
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
    fn word(&self, nth: u64) -> (&'a AtomicU64, u64) {
        let first = self.first_page / WORD_PAGES;
        let wrapped = (first % WORDS + self.words).saturating_sub(WORDS);
        let chunk = first + if nth < wrapped { self.words - wrapped + nth } else { nth - wrapped };
        let base = chunk * WORD_PAGES;
        let (low, high) = (self.first_page.saturating_sub(base), (self.last_page - base).min(WORD_PAGES - 1));
        (&self.lock.words[to_usize(chunk % WORDS)], (2 << high) - (1 << low))
    }
}

impl Drop for Claim<'_> {
    fn drop(&mut self) {
        let mut awaited = false;
        for nth in 0..self.taken {
            let (word, pages) = self.word(nth);
            let old = word.fetch_sub(pages, SeqCst);
            awaited |= old >> SERVED_SHIFT & TICKETS != old >> NEXT_SHIFT;
        }
        if awaited {
            self.released.notify();
        }
    }
}
