//! Slow paths that make replicas equal: read repair, resync, rollback of a refused write, and the copy of a
//! rebuild.

use std::sync::atomic::Ordering::{Relaxed, SeqCst};

use basalt_bdev::{IoError, Operation};
use basalt_clock::{mark, planted};
use basalt_dma::{Lent, Payload};
use basalt_replica_wire::PageHash;

use super::pages::Repaired;
use super::vote::outvote_blocks;
use super::{Job, POOL_FULL, bytes};
use crate::shared::{ReplicaMask, indexes};
use crate::span::{PAGE_BYTES, SEGMENT_BYTES_MAX, Span, merged, to_usize};

/// Granularity at which copied zeroes become holes: the copy-on-write unit of a pool with the default extent
/// size.
const HOLE_BYTES: u64 = 64 << 10;
/// Failure reason for a replica that may keep a refused write.
const NOT_ROLLED_BACK: &str =
    "a write that an in-sync replica rejected could not be rolled back on this replica";

/// Roles of the replicas in a repair.
#[derive(Clone, Copy)]
pub(super) struct Repair {
    /// In-sync replicas to use as the source, if they can read the span.
    pub(super) preferred: ReplicaMask,
    /// Replicas that may differ, and are compared.
    pub(super) suspect: ReplicaMask,
    /// In-sync replicas that failed to read the span, and are rewritten.
    pub(super) unreadable: ReplicaMask,
}

impl Job {
    /// Makes a segment equal on all replicas. `hashes` asks all of them, and gives `None` unless all answer.
    /// It is polled under the lock.
    pub(crate) async fn resync(
        &self,
        span: Span,
        hashes: impl Future<Output = Option<Vec<Vec<PageHash>>>>,
    ) -> Result<(), IoError> {
        let _claim = self.lock(span).await?;
        for run in unequal_pages(span, hashes.await.as_deref()) {
            match self.equalize(run, Repair { preferred: 0, suspect: ReplicaMask::MAX, unreadable: 0 }).await
            {
                Err(IoError::Medium) if self.shared().integrity.may_poison() => {
                    Box::pin(self.copy_with_poison(run, ReplicaMask::MAX)).await?;
                }
                result => drop(result?),
            }
        }
        Ok(())
    }

    /// Copies a segment from the in-sync replicas to the replica at `index`, and returns the bytes written.
    /// Pages that match that replica's `hashes` are left out. They are polled under the lock.
    pub(crate) async fn copy(
        &self,
        span: Span,
        index: usize,
        hashes: impl Future<Output = Option<Vec<PageHash>>>,
    ) -> Result<u64, IoError> {
        let claim = self.lock(span).await?;
        let _claim = (!planted!("mirror-rebuild-without-range-lock")).then_some(claim);
        let data = match self.read_sources(span).await {
            Err(IoError::Medium) if self.shared().integrity.may_poison() => {
                return Box::pin(self.copy_with_poison(span, 1 << index)).await.map(|()| span.bytes());
            }
            read => read?,
        };
        let both = hashes.await.map(|found| vec![found, PageHash::of_pages(bytes(&data))]);
        let mut runs = unequal_pages(span, both.as_deref());
        // Holes are punched whole, so that a missed trim gives its space back.
        let is_hole =
            |chunk: &Span| chunk.bytes() == HOLE_BYTES && is_zero(&bytes(&data)[span.locate(*chunk)]);
        runs.extend(span.chunks(HOLE_BYTES).filter(is_hole));
        runs.sort_unstable();
        let runs = merged(runs);
        for run in &runs {
            self.write_to(index, *run, &data.slice(span.locate(*run).start, run.len())).await?;
        }
        Ok(runs.into_iter().map(Span::bytes).sum())
    }

    /// Reads a locked segment for a rebuild. With checksums all sources are compared, because a copy of a
    /// stale page would give it the majority in the next scrub. A conflict is a media error.
    async fn read_sources(&self, span: Span) -> Result<Lent, IoError> {
        let has_peers = self.queue.replica_set().readable().count_ones() > 1;
        if has_peers && self.shared().integrity.is_enabled() && !self.needs_resync(span) {
            let Repaired { data, unreadable, conflicts, .. } = Box::pin(self.repair_pages(span, 0)).await?;
            return if unreadable.is_empty() && conflicts.is_empty() {
                Ok(data)
            } else {
                Err(IoError::Medium)
            };
        }
        let mut payload = Payload::None;
        self.read(span, &mut payload).await?;
        Ok(self.share(&mut payload))
    }

    /// Reads a locked span, and repairs the replicas that differ from the result or cannot read it.
    pub(super) async fn read_and_repair(
        &self,
        span: Span,
        unreadable: ReplicaMask,
        payload: &mut Payload,
    ) -> Result<(), IoError> {
        let mut whole = self.buffer(span.len());
        for chunk in span.chunks(SEGMENT_BYTES_MAX) {
            let suspect = if self.needs_resync(chunk) { ReplicaMask::MAX } else { 0 };
            let data = self.equalize(chunk, Repair { preferred: 0, suspect, unreadable }).await?;
            data.copy_to(0, &mut whole[span.locate(chunk)]);
        }
        let Payload::Scattered(parts) = payload else {
            *payload = whole.into();
            return Ok(());
        };
        let mut rest = &whole[..];
        for part in parts {
            let (head, tail) = rest.split_at(part.len());
            part.copy_from_slice(head);
            rest = tail;
        }
        Ok(())
    }

    /// Handles a write that the replicas in `refused` rejected. Those that are not in sync lose their
    /// sessions. If one is in sync, its content is copied to the others, and the write fails with `error`.
    pub(super) async fn roll_back(
        &self,
        span: Span,
        refused: ReplicaMask,
        error: IoError,
    ) -> Result<(), IoError> {
        let members = self.queue.replica_set().in_sync;
        if self.fail_replicas(refused & !members, POOL_FULL) && refused & members == 0 {
            return Ok(());
        }
        for chunk in span.chunks(SEGMENT_BYTES_MAX).filter(|_| !planted!("mirror-refused-write-stays")) {
            if self.roll_back_segment(chunk, refused).await.is_err() {
                self.fail_replicas(ReplicaMask::MAX, NOT_ROLLED_BACK);
                break;
            }
        }
        Err(error)
    }

    /// Rolls a segment back. A copy gets a valid checksum, so a replica in doubt is the source only of its
    /// confirmed pages. Its other pages come from a replica with a confirmed one, which may be the new data.
    async fn roll_back_segment(&self, span: Span, refused: ReplicaMask) -> Result<(), IoError> {
        let readable = self.queue.replica_set().readable();
        let trusted = readable & self.queue.trusted(span);
        if refused & readable & !trusted == 0 {
            return self.roll_back_from(span, refused).await;
        }
        let checks = self.verify_available(readable, Span::from(span.whole_pages())).await;
        let mut runs: Vec<(Span, ReplicaMask)> = Vec::new();
        for page in span.chunks(PAGE_BYTES) {
            let confirmed = checks.confirmed(page);
            let choices = [confirmed & refused, confirmed, trusted & refused, trusted];
            let sources = choices.into_iter().find(|mask| *mask != 0).unwrap_or(refused);
            match runs.last_mut() {
                Some((run, mask)) if *mask == sources => run.end = page.end,
                _ => runs.push((page, sources)),
            }
        }
        for (run, sources) in runs {
            self.roll_back_from(run, sources).await?;
        }
        Ok(())
    }

    /// Rolls a run of pages back. With checksums, a block that no in-sync replica can read is equal on them.
    async fn roll_back_from(&self, span: Span, preferred: ReplicaMask) -> Result<(), IoError> {
        let repair = Repair { preferred, suspect: ReplicaMask::MAX, unreadable: 0 };
        let result = self.equalize(span, repair).await.map(drop);
        let has_peers = self.queue.replica_set().readable().count_ones() > 1;
        if result != Err(IoError::Medium) || !self.shared().integrity.is_enabled() || !has_peers {
            return result;
        }
        // Block by block, since single sectors of a lost page may be readable.
        for block in span.chunks(self.shared().block_size.bytes().into()) {
            match self.equalize_from_one(block, repair).await {
                // The others have not refused the write, so they may hold its data.
                Err(IoError::Medium) => {
                    self.fail_replicas(!self.queue.replica_set().in_sync, NOT_ROLLED_BACK);
                }
                result => drop(result?),
            }
        }
        Ok(())
    }

    /// Makes a locked span equal on all replicas, and returns its content. Fails with [`IoError::Medium`] if
    /// no in-sync replica can read one of its pages, or if their vote is tied.
    async fn equalize(&self, span: Span, repair: Repair) -> Result<Lent, IoError> {
        if repair.preferred == 0 && self.shared().integrity.is_enabled() {
            return Box::pin(self.equalize_by_checksums(span, repair)).await;
        }
        match self.equalize_from_one(span, repair).await {
            // Retry page by page: the replicas may have different bad pages.
            Err(IoError::Medium)
                if span.bytes() > PAGE_BYTES && self.queue.replica_set().readable().count_ones() > 1 =>
            {
                let mut whole = self.buffer(span.len());
                for page in span.chunks(PAGE_BYTES) {
                    let data = self.equalize_from_one(page, Repair { unreadable: 0, ..repair }).await?;
                    data.copy_to(0, &mut whole[span.locate(page)]);
                }
                Ok(whole.into_lent())
            }
            result => result,
        }
    }

    /// Repairs all pages that a locked span touches: a checksum covers a whole page, and so does the lock.
    async fn equalize_by_checksums(&self, span: Span, repair: Repair) -> Result<Lent, IoError> {
        let pages = Span::from(span.whole_pages()).within(self.volume());
        let repaired = self.repair_pages(pages, repair.suspect).await?;
        if repair.unreadable != 0 && repaired.counts.repaired > 0 {
            mark!("rot-read-repaired");
            self.shared().repaired_reads.fetch_add(1, Relaxed);
        }
        if !repaired.conflicts.is_empty() {
            return Err(IoError::Medium);
        }
        let mut whole = self.buffer(span.len());
        whole.copy_from_slice(&bytes(&repaired.data)[pages.locate(span)]);
        // The wanted sectors of a bad page may be readable, or a replica that has it may be about to join.
        for part in repaired.unreadable.into_iter().map(|page| page.within(span)) {
            let data = self.equalize_from_one(part, Repair { unreadable: 0, ..repair }).await?;
            data.copy_to(0, &mut whole[span.locate(part)]);
        }
        Ok(whole.into_lent())
    }

    /// Copies a locked span from one in-sync replica to those that differ or cannot read it, and returns its
    /// content. It serves where checksums give no verdict (docs/internals/repair.md, "The repair loop").
    pub(super) async fn equalize_from_one(&self, span: Span, repair: Repair) -> Result<Lent, IoError> {
        let Repair { preferred, suspect, mut unreadable } = repair;
        let (source, data) = loop {
            // A copy from a replica in doubt would give its unverified data a valid checksum.
            let choices = [preferred & self.queue.trusted(span), preferred, ReplicaMask::MAX];
            let index = choices.into_iter().find_map(|mask| self.queue.reader(mask & !unreadable));
            let index = match index {
                Some(index) => index,
                None if unreadable == 0 => return Err(IoError::Fenced),
                None if self.arrival.is_none() => return Err(IoError::Medium),
                None => {
                    self.await_other_in_sync(unreadable).await?;
                    continue;
                }
            };
            let mut outcome = self.read_from(index, span, Payload::None).await;
            if outcome.done != 0 {
                break (index, self.share(&mut outcome.payload));
            }
            unreadable |= outcome.refused;
        };
        let majority_vote =
            preferred == 0 && self.needs_resync(span) && self.shared().majority_vote.load(SeqCst);
        let majority = if majority_vote { Box::pin(self.majority(source, span, &data)).await } else { None };
        let (equal, data) = majority.map_or((1 << source, data), |data| (0, data));
        let mut has_rewritten = false;
        for index in indexes((suspect | unreadable) & self.queue.replica_set().live & !equal) {
            let runs = if unreadable & 1 << index == 0 {
                self.differences(index, span, &data).await
            } else {
                vec![span]
            };
            has_rewritten |= !runs.is_empty();
            for run in runs {
                self.mark(run).await?;
                self.write_to(index, run, &data.slice(span.locate(run).start, run.len())).await?;
            }
        }
        // Flush, so that a power failure cannot undo the repair after a host has read its result.
        if has_rewritten && self.needs_resync(span) {
            self.flush().await.map_err(|_| IoError::Fenced)?;
        }
        if unreadable != 0 {
            self.shared().repaired_reads.fetch_add(1, Relaxed);
        }
        Ok(data)
    }

    /// Majority vote: replaces each block of `data` on which two other in-sync replicas agree against the
    /// source. `None` if no block changes, or if there are no two such replicas to read.
    async fn majority(&self, source: usize, span: Span, data: &Lent) -> Option<Lent> {
        let mut mask = indexes(self.queue.replica_set().readable() & !(1 << source));
        let mut others = Vec::new();
        for index in [mask.next()?, mask.next()?] {
            let mut outcome = self.read_from(index, span, Payload::None).await;
            others.push((outcome.done != 0).then(|| self.share(&mut outcome.payload))?);
        }
        let mut voted = self.buffer(span.len());
        voted.copy_from_slice(bytes(data));
        let copies = [data, &others[0], &others[1]].map(bytes);
        outvote_blocks(&mut voted, &copies, to_usize(self.shared().block_size.bytes().into()));
        (voted[..] != *bytes(data)).then(|| voted.into_lent())
    }

    /// Finds the pages in which a replica differs from `data`. Writing the others would unshare them from
    /// snapshots.
    async fn differences(&self, index: usize, span: Span, data: &Lent) -> Vec<Span> {
        let mut outcome = self.read_from(index, span, Payload::None).await;
        if outcome.done == 0 {
            return vec![span];
        }
        let found = self.share(&mut outcome.payload);
        let differs = |page: &Span| bytes(&found)[span.locate(*page)] != bytes(data)[span.locate(*page)];
        merged(span.chunks(PAGE_BYTES).filter(differs))
    }

    /// Writes to one replica, and unmaps where the data is zero. A replica that rejects it loses its session.
    pub(super) async fn write_to(&self, index: usize, span: Span, data: &Lent) -> Result<(), IoError> {
        let (holes, filled): (Vec<_>, Vec<_>) =
            span.chunks(HOLE_BYTES).partition(|chunk| is_zero(&bytes(data)[span.locate(*chunk)]));
        let mut full = 0;
        for run in merged(holes) {
            full |= self.send(1 << index, Operation::Unmap, run, None).await.refused;
        }
        for run in merged(filled) {
            let part = data.slice(span.locate(run).start, run.len());
            full |= self.send(1 << index, Operation::Write { fua: false }, run, Some(&part)).await.refused;
        }
        // If this is the last in-sync replica, the source has failed meanwhile, and its data must not reach a
        // host.
        if self.fail_replicas(full, POOL_FULL) { Ok(()) } else { Err(IoError::Fenced) }
    }
}

/// Runs of the pages of a segment on which the replicas' hashes do not agree; all of it without hashes.
fn unequal_pages(span: Span, hashes: Option<&[Vec<PageHash>]>) -> Vec<Span> {
    const _: () = assert!(PageHash::PAGE_BYTES as u64 == PAGE_BYTES);
    assert!(span.start.is_multiple_of(PAGE_BYTES), "a segment begins at a page");
    let Some([first, others @ ..]) = hashes else { return vec![span] };
    let is_equal = |page: usize| {
        let page = if planted!("mirror-compares-first-page-only") { 0 } else { page };
        first.get(page).is_some_and(|hash| others.iter().all(|other| other.get(page) == Some(hash)))
    };
    merged(span.chunks(PAGE_BYTES).enumerate().filter(|(nth, _)| !is_equal(*nth)).map(|(_, page)| page))
}

fn is_zero(data: &[u8]) -> bool {
    static ZEROES: [u8; 4096] = [0; 4096];
    data.chunks(ZEROES.len()).all(|chunk| *chunk == ZEROES[..chunk.len()])
}
