//! Repair of a volume with checksums, page by page (docs/internals/repair.md). Reads, resyncs, rebuilds and
//! scrubs share it.
//!
//! All in-sync replicas are read under the range lock. A content that most of the readable ones have wins.
//! Without one, the replicas are asked for the states of their pages, and the verdict decides. Only in-sync
//! replicas vote, and the takeover has already dropped those that may lack a write which another has.

use basalt_bdev::{IoError, Operation};
use basalt_clock::{mark, planted};
use basalt_dma::{Lent, Payload};
use basalt_replica_wire::{Call, CallError, PageCheck, ScrubCall, Scrubbed, winning_copy};
use tracing::debug;

use super::scrub::Checks;
use super::{Job, POOL_FULL, bytes};
use crate::shared::{ReplicaMask, indexes};
use crate::span::{PAGE_BYTES, Span, merged};

/// Result of a repair.
pub(super) struct Repaired {
    /// Content of the span, with zeroes for the unreadable pages.
    pub(super) data: Lent,
    /// Pages that no in-sync replica can read.
    pub(super) unreadable: Vec<Span>,
    /// Runs of pages on which the in-sync replicas are tied.
    pub(super) conflicts: Vec<Span>,
    pub(super) counts: Scrubbed,
}

/// Content of a span on one replica.
struct Content {
    index: usize,
    is_in_sync: bool,
    /// Data of each page; `None` for a bad one.
    pages: Vec<Option<Lent>>,
}

impl Content {
    fn page(&self, nth: usize) -> Option<&[u8]> {
        self.pages[nth].as_ref().map(bytes)
    }
}

impl Job {
    /// Repairs the locked pages of a segment on the in-sync replicas. Those in `suspect` get the same
    /// content too. If that is all of them, as in a resync, a conflict may be a torn write: either side wins.
    pub(super) async fn repair_pages(&self, span: Span, suspect: ReplicaMask) -> Result<Repaired, IoError> {
        let first = self.queue.reader(ReplicaMask::MAX).ok_or(IoError::Fenced)?;
        let mut contents = Vec::new();
        for index in indexes(1 << first).chain(indexes(!(1 << first))) {
            let set = self.queue.replica_set();
            if (set.in_sync | suspect) & set.live & 1 << index != 0 {
                contents.extend(self.read_pages(index, span).await);
            }
        }
        let sources: Vec<_> = contents.iter().filter(|content| content.is_in_sync).collect();
        let checks = self.verify_if_disputed(span, &sources).await?;
        let (mut data, mut counts) = (self.buffer(span.len()), Scrubbed::default());
        let (mut decided, mut disputed, mut unreadable) = (Vec::new(), Vec::new(), Vec::new());
        for (nth, page) in span.chunks(PAGE_BYTES).enumerate() {
            let Some(nearest) = sources.iter().find_map(|source| source.page(nth)) else {
                data[span.locate(page)].fill(0);
                unreadable.push(page);
                counts.lost += 1;
                continue;
            };
            let of = |index| sources.iter().find(|source| source.index == index)?.page(nth);
            let winner = majority(&sources, nth).or_else(|| winning_content(checks.as_ref()?, page, of));
            data[span.locate(page)].copy_from_slice(winner.unwrap_or(nearest));
            if winner.is_none() && suspect != ReplicaMask::MAX {
                disputed.push(page);
                counts.conflicts += 1;
                counts.lost += u64::from(sources.iter().any(|source| source.page(nth).is_none()));
            } else if contents.iter().any(|content| content.page(nth) != winner.or(Some(nearest))) {
                decided.push((nth, page));
                counts.repaired += 1;
            }
        }
        let data = data.into_lent();
        for content in &contents {
            self.rewrite(content, &decided, span, &data).await?;
        }
        // Flush, so that a power failure cannot undo the repair after a host has read its result.
        if !decided.is_empty() && (self.needs_resync(span) || checks.is_some()) {
            // The caller would take a media error for an unreadable page.
            self.flush().await.map_err(|error| {
                debug!(offset = span.start, %error, "cannot flush a repair");
                IoError::Fenced
            })?;
        }
        Ok(Repaired { data, unreadable, conflicts: merged(disputed), counts })
    }

    /// Reads a span from one replica, page by page if one is bad. `None` if its session ends.
    async fn read_pages(&self, index: usize, span: Span) -> Option<Content> {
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

    /// Asks for the states of the pages if one has no majority. `None` also if a replica cannot tell them.
    async fn verify_if_disputed(&self, span: Span, sources: &[&Content]) -> Result<Option<Checks>, IoError> {
        let is_disputed =
            |nth| majority(sources, nth).is_none() && sources.iter().any(|source| source.page(nth).is_some());
        if !(0..span.chunks(PAGE_BYTES).count()).any(is_disputed) {
            return Ok(None);
        }
        match self.verify(sources.iter().fold(0, |mask, source| mask | 1 << source.index), span).await {
            Ok(checks) => Ok(Some(checks)),
            Err(CallError::NotReady | CallError::Failed(_)) => Ok(None),
            Err(_) => Err(IoError::Fenced),
        }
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

/// Content that more than half of the readable copies of a page have.
fn majority<'a>(sources: &[&'a Content], nth: usize) -> Option<&'a [u8]> {
    let readable = || sources.iter().copied().filter_map(|source| source.page(nth));
    readable().find(|page| readable().filter(|other| other == page).count() * 2 > readable().count())
}

/// Content that wins the verdict. `of` gives that of the replica with an index.
fn winning_content<'a>(
    checks: &Checks,
    page: Span,
    of: impl Fn(usize) -> Option<&'a [u8]>,
) -> Option<&'a [u8]> {
    let (replicas, copies): (Vec<_>, Vec<_>) = checks.of(page).unzip();
    let mut winner = winning_copy(&copies, |nth| of(replicas[nth]))?;
    mark!("rot-verified-copy-wins");
    if planted!("mirror-resync-prefers-unverified") {
        winner = copies.iter().position(|check| matches!(check, PageCheck::Unverified(_)))?;
    }
    of(replicas[winner])
}
