//! Repair of a volume with checksums, page by page (docs/internals/repair.md). Reads, resyncs, rebuilds and
//! scrubs share it.
//!
//! All in-sync replicas are read under the range lock, a [vote](super::vote) chooses the content of each
//! page, and the replicas that lack it are rewritten.

use basalt_bdev::{IoError, Operation};
use basalt_dma::{Lent, Payload};
use basalt_replica_wire::{Call, PageOutcome, PageSources, ScrubCall, Scrubbed, repair_pages};
use tracing::debug;

use super::vote::{Vote, outvote_blocks};
use super::{Job, POOL_FULL, bytes};
use crate::shared::{ReplicaMask, indexes};
use crate::span::{PAGE_BYTES, Span, merged, to_usize};

/// Result of a repair.
pub(super) struct Repaired {
    /// Content of the span, with zeroes for the unreadable pages and the conflicts.
    pub(super) data: Lent,
    /// Pages that no in-sync replica can read.
    pub(super) unreadable: Vec<Span>,
    /// Pages whose vote is tied, each with the witnesses that took part.
    pub(super) conflicts: Vec<(Span, ReplicaMask)>,
    pub(super) counts: Scrubbed,
}

/// Content of a span on one replica.
pub(super) struct Content {
    pub(super) index: usize,
    pub(super) is_in_sync: bool,
    /// Data of each page; `None` for a bad one.
    pages: Vec<Option<Lent>>,
}

impl Content {
    pub(super) fn page(&self, nth: usize) -> Option<&[u8]> {
        self.pages[nth].as_ref().map(bytes)
    }

    /// Page of the replica with an index.
    pub(super) fn of(all: &[Self], index: usize, nth: usize) -> Option<&[u8]> {
        all.iter().find(|content| content.index == index)?.page(nth)
    }
}

/// Repair of a segment that was read and voted on. The winning pages are gathered in memory, so that each
/// replica is then rewritten in runs.
struct Segment<'a> {
    job: &'a Job,
    span: Span,
    votes: Vec<Vote>,
    /// Contents of the destinations, and of the witnesses that have voted.
    contents: &'a [Content],
    destinations: &'a [Content],
    /// Content that the span is to have.
    data: &'a mut [u8],
    found: Findings,
}

#[derive(Default)]
struct Findings {
    /// Numbered pages whose winning content a destination lacks.
    decided: Vec<(usize, Span)>,
    conflicts: Vec<(Span, ReplicaMask)>,
    unreadable: Vec<Span>,
    /// True if a readable page of an in-sync replica has lost.
    has_outvoted: bool,
}

fn in_sync(contents: &[Content]) -> impl Iterator<Item = &Content> {
    contents.iter().filter(|content| content.is_in_sync)
}

impl<'a> PageSources for Segment<'a> {
    /// Number within the segment, and bytes.
    type Page = (usize, Span);
    /// Index of a replica.
    type Source = usize;
    type Data = &'a [u8];
    type Error = IoError;

    fn sources(&self, (nth, _): Self::Page) -> Vec<usize> {
        match self.votes[nth] {
            Vote::Winner(index) | Vote::ByBlock(index) => vec![index],
            Vote::Conflict(_) | Vote::Unreadable => Vec::new(),
        }
    }

    async fn fetch(&self, index: usize, (nth, _): Self::Page) -> Result<Option<&'a [u8]>, IoError> {
        Ok(Some(Content::of(self.contents, index, nth).expect("a winner was read")))
    }

    async fn replace(&mut self, (nth, page): Self::Page, data: &'a [u8]) -> Result<PageOutcome, IoError> {
        let (winner, destinations) = (&mut self.data[self.span.locate(page)], self.destinations);
        winner.copy_from_slice(data);
        let copies = Vec::from_iter(in_sync(destinations).filter_map(|source| source.page(nth)));
        if matches!(self.votes[nth], Vote::ByBlock(_)) {
            outvote_blocks(winner, &copies, to_usize(self.job.shared().block_size.bytes().into()));
        }
        let winner = &*winner;
        self.found.has_outvoted |= copies.iter().any(|own| *own != winner);
        if destinations.iter().all(|content| content.page(nth) == Some(winner)) {
            return Ok(PageOutcome::Intact);
        }
        self.found.decided.push((nth, page));
        Ok(PageOutcome::Repaired)
    }

    async fn settle(&mut self, (nth, page): Self::Page) -> Result<PageOutcome, IoError> {
        let Vote::Conflict(witnesses) = self.votes[nth] else {
            self.found.unreadable.push(page);
            return Ok(PageOutcome::Lost);
        };
        let peers = in_sync(self.destinations).filter_map(|source| self.job.queue.peer(source.index));
        peers.for_each(|peer| peer.doubts.note_conflict(page));
        self.found.conflicts.push((page, witnesses));
        let has_bad_copy = in_sync(self.destinations).any(|source| source.page(nth).is_none());
        Ok(PageOutcome::Conflict { has_bad_copy })
    }
}

impl Job {
    /// Repairs the locked pages of a segment on the in-sync replicas. Those in `suspect` get the same
    /// content too. That is all of them in a resync.
    pub(super) async fn repair_pages(&self, span: Span, suspect: ReplicaMask) -> Result<Repaired, IoError> {
        let first = self.queue.reader(ReplicaMask::MAX).ok_or(IoError::Fenced)?;
        let mut contents = Vec::new();
        for index in indexes(1 << first).chain(indexes(!(1 << first))) {
            let set = self.queue.replica_set();
            if (set.in_sync | suspect) & set.live & 1 << index != 0 {
                contents.extend(self.read_pages(index, span).await);
            }
        }
        let destinations = contents.len();
        let votes = self.vote(span, &mut contents, suspect == ReplicaMask::MAX).await?;
        let (mut data, destinations) = (self.buffer(span.len()), &contents[..destinations]);
        data.fill(0);
        let mut repair = Segment {
            job: self,
            span,
            votes,
            contents: &contents,
            destinations,
            data: &mut data[..],
            found: Findings::default(),
        };
        let counts = repair_pages(&mut repair, span.chunks(PAGE_BYTES).enumerate()).await?;
        let Findings { decided, conflicts, unreadable, has_outvoted } = repair.found;
        let (data, read_only) = (data.into_lent(), self.queue.replica_set().read_only);
        for content in destinations.iter().filter(|content| read_only & 1 << content.index == 0) {
            self.rewrite(content, &decided, span, &data).await?;
        }
        // Flush, so that a power failure cannot undo the repair after a host has read its result.
        if has_outvoted || (!decided.is_empty() && self.needs_resync(span)) {
            // The caller would take a media error for an unreadable page.
            self.flush().await.map_err(|error| {
                debug!(offset = span.start, %error, "cannot flush a repair");
                IoError::Fenced
            })?;
        }
        Ok(Repaired { data, unreadable, conflicts, counts })
    }

    /// Reads a span from one replica, page by page if one is bad. `None` if its session ends.
    pub(super) async fn read_pages(&self, index: usize, span: Span) -> Option<Content> {
        let is_in_sync = || self.queue.replica_set().readable() & 1 << index != 0;
        let read = async |part| {
            let mut outcome = self.read_from(index, part, Payload::None).await;
            let data = (outcome.done != 0).then(|| self.share(&mut outcome.payload));
            (outcome.done | outcome.refused != 0).then_some(data)
        };
        let (was_in_sync, whole) = (is_in_sync(), read(span).await?);
        let mut pages = Vec::new();
        for page in span.chunks(PAGE_BYTES) {
            pages.push(match &whole {
                Some(whole) => Some(whole.slice(span.locate(page).start, page.len())),
                None if page == span => None,
                None => read(page).await?,
            });
        }
        Some(Content { index, is_in_sync: was_in_sync && is_in_sync(), pages })
    }

    /// Writes those of the numbered `pages` in which a replica lacks the `data` of the span.
    async fn rewrite(
        &self,
        content: &Content,
        pages: &[(usize, Span)],
        span: Span,
        data: &Lent,
    ) -> Result<(), IoError> {
        let part = |run: Span| data.slice(span.locate(run).start, run.len());
        let (mut bad, mut different) = (Vec::new(), Vec::new());
        for (nth, page) in pages.iter().copied() {
            match content.page(nth) {
                None => bad.push(page),
                Some(found) if *found != bytes(data)[span.locate(page)] => different.push(page),
                Some(_) => {}
            }
        }
        // An announced write repairs bad pages in place, for snapshots too. An unmap would not.
        for run in merged(bad) {
            self.mark(run).await?;
            // A replica that may have missed a write may share an older version with its snapshots.
            if content.is_in_sync && !self.needs_resync(run) {
                // The write follows whatever the answer is, so that no page stays armed.
                let call = Call::Scrub(ScrubCall::Repair(run.whole_pages()));
                self.relay(1 << content.index, &call).await?;
            }
            let outcome =
                self.send(1 << content.index, Operation::Write { fua: true }, run, Some(&part(run))).await;
            if !self.fail_replicas(outcome.refused, POOL_FULL) {
                return Err(IoError::Fenced);
            }
        }
        for run in merged(different) {
            self.mark(run).await?;
            self.write_to(content.index, run, &part(run)).await?;
        }
        Ok(())
    }
}
