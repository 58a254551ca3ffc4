//! Vote on the pages of a locked segment: the in-sync replicas first, and then the
//! [witnesses](crate::witnesses) of each page that these leave unconfirmed (docs/internals/repair.md).

use std::sync::atomic::Ordering::SeqCst;

use basalt_bdev::IoError;
use basalt_clock::{mark, planted};
use basalt_dma::crc32c;
use basalt_ids::ReplicaId;
use basalt_replica_wire::{Call, CallError, PageCheck, Reply, ScrubCall, VoteResult, judge, winning_copy};
use tracing::warn;

use super::Job;
use super::pages::Content;
use super::scrub::Checks;
use crate::shared::{ReplicaMask, indexes};
use crate::span::{PAGE_BYTES, Span};

/// Result of the vote on one page.
#[derive(Clone, Copy)]
pub(super) enum Vote {
    /// Index of a replica that has the right content.
    Winner(usize),
    /// The same, except for the blocks in which a majority has other content: see [`outvote_blocks`].
    ByBlock(usize),
    /// Tie, with the witnesses that took part.
    Conflict(ReplicaMask),
    /// No in-sync replica can read the page.
    Unreadable,
}

impl Job {
    /// Votes on each page of a span. `contents` begins with the nearest replica, and gains the witnesses
    /// that are asked. In a `resync`, a tie in a dirty region may be a torn write: the nearest replica wins.
    ///
    /// Fails with [`IoError::Fenced`] while a page awaits a witness.
    pub(super) async fn vote(
        &self,
        span: Span,
        contents: &mut Vec<Content>,
        resync: bool,
    ) -> Result<Vec<Vote>, IoError> {
        let sources: Vec<_> = contents.iter().filter(|content| content.is_in_sync).collect();
        let checks = self.verify_if_disputed(span, &sources).await?;
        let (mut votes, mut unconfirmed) = (Vec::new(), Vec::new());
        for (nth, page) in span.chunks(PAGE_BYTES).enumerate() {
            let Some(nearest) = sources.iter().find(|source| source.page(nth).is_some()) else {
                votes.push(Vote::Unreadable);
                continue;
            };
            let is_dirty = resync && self.needs_resync(page);
            let (most, may_be_stale) = (majority(&sources, nth), is_dirty && self.may_have_lost_writes());
            let winner = match &checks {
                Some(checks) => most
                    .filter(|_| may_be_stale)
                    .or_else(|| winner(&Vec::from_iter(checks.of(page)), contents, nth)),
                None => most,
            };
            let winner = winner.or(is_dirty.then_some(nearest.index));
            let vote = if may_be_stale && most.is_none() { Vote::ByBlock } else { Vote::Winner };
            votes.push(winner.map_or(Vote::Conflict(0), vote));
            let is_only_copy = sources.iter().filter(|source| source.page(nth).is_some()).count() == 1;
            if winner.is_some() && is_only_copy && checks.as_ref().is_some_and(|it| it.confirmed(page) == 0) {
                unconfirmed.push((nth, page, nearest.index));
            }
        }
        if let Some(checks) = checks.filter(|_| !unconfirmed.is_empty()) {
            Box::pin(self.ask_witnesses(span, &checks, unconfirmed, contents, &mut votes)).await?;
        }
        Ok(votes)
    }

    /// Witnesses of a page that are not among the replicas which have `checks`.
    pub(super) fn further_witnesses(&self, page: Span, checks: &Checks) -> Vec<ReplicaId> {
        let asked = Vec::from_iter(checks.of(page).filter_map(|(index, _)| self.replica_at(index)));
        let state = self.shared().integrity.state();
        state.witnesses.of(page).filter(|witness| !asked.contains(witness)).collect()
    }

    /// Votes on the pages that a write covers in part. The pool forgets the checksum that they fail.
    pub(super) async fn vote_on_edges(&self, span: Span) -> Result<(), IoError> {
        for edge in [span.start, span.end].into_iter().filter(|edge| !edge.is_multiple_of(PAGE_BYTES)) {
            self.repair_pages(Span::from(Span::from(edge..edge).whole_pages()), 0).await?;
        }
        Ok(())
    }

    /// True if a replica may have lost acknowledged writes without knowing it. Its old data is verified.
    fn may_have_lost_writes(&self) -> bool {
        self.shared().majority_vote.load(SeqCst) && self.shared().may_cache.load(SeqCst)
    }

    fn replica_at(&self, index: usize) -> Option<ReplicaId> {
        self.queue.peer(index).map(|peer| peer.replica)
    }

    /// Asks for the states of the pages if their copies differ, or if a replica in doubt has the only one.
    /// `None` also if a replica cannot tell them.
    async fn verify_if_disputed(&self, span: Span, sources: &[&Content]) -> Result<Option<Checks>, IoError> {
        let is_in_doubt = |index| self.queue.peer(index).is_some_and(|peer| peer.doubts.touch(span));
        let (mut differ, mut lacks_peer) = (false, false);
        for nth in 0..span.chunks(PAGE_BYTES).count() {
            let readable = Vec::from_iter(sources.iter().filter(|source| source.page(nth).is_some()));
            differ |= readable.iter().any(|source| source.page(nth) != readable[0].page(nth));
            lacks_peer |= matches!(readable[..], [only] if is_in_doubt(only.index));
        }
        if !(differ || lacks_peer) {
            return Ok(None);
        }
        let mask = sources.iter().fold(0, |mask, source| mask | 1 << source.index);
        match self.verify(mask, span).await {
            Ok(checks) if checks.of(span).count() == sources.len() => Ok(Some(checks)),
            Err(CallError::Failed(_)) if self.queue.needs_witness(span) => Err(IoError::Fenced),
            Err(CallError::NotReady | CallError::Failed(_)) => Ok(None),
            // A session has ended since its read.
            _ => Err(IoError::Fenced),
        }
    }

    /// Votes again on the `unconfirmed` pages that fail their checksums. Each comes with its number, and with
    /// the index of the in-sync replica that can read it.
    async fn ask_witnesses(
        &self,
        span: Span,
        checks: &Checks,
        mut unconfirmed: Vec<(usize, Span, usize)>,
        contents: &mut Vec<Content>,
        votes: &mut [Vote],
    ) -> Result<(), IoError> {
        unconfirmed.retain(|(_, page, _)| !self.further_witnesses(*page, checks).is_empty());
        let holders = unconfirmed.iter().fold(0, |mask, (_, _, index)| mask | 1 << index);
        let mismatches = self.mismatches(holders, span).await?;
        unconfirmed.retain(|(_, page, index)| mismatches.contains(&(*index, *page)));
        if unconfirmed.is_empty() {
            return Ok(());
        }
        let live = self.queue.replica_set().live;
        let others = checks.of(span).fold(live, |mask, (index, _)| mask & !(1 << index));
        for index in indexes(others) {
            if contents.iter().all(|content| content.index != index) {
                contents.extend(self.read_pages(index, span).await);
            }
        }
        let read = contents.iter().fold(0, |mask, content| mask | 1 << content.index);
        let answers = self.verify_available(others & read, span).await;
        // A session that has ended since may have given its index to another replica.
        if self.queue.replica_set().live != live {
            return Err(IoError::Fenced);
        }
        for (nth, page, holder) in unconfirmed {
            let Some(vote) = self.count(page, nth, (checks, &answers), contents) else {
                self.await_witness(page, live);
                return Err(IoError::Fenced);
            };
            let is_torn = self.shared().integrity.state().witnesses.may_be_torn(page);
            votes[nth] = match vote {
                Vote::Conflict(_) if is_torn => Vote::Winner(holder),
                vote => vote,
            };
            let of = |index| Content::of(contents, index, nth);
            if matches!(votes[nth], Vote::Winner(winner) if of(winner) == of(holder)) {
                if is_torn && self.queue.replica_set().read_only == 0 {
                    // A crash may undo the adoption, and a further witness may have the other side.
                    self.mark(page).await?;
                }
                self.adopt_page(holder, page, checks).await?;
            }
        }
        Ok(())
    }

    /// Counts the votes of the in-sync replicas and of the `others`. `None` if these tell nothing about the
    /// page, and a further witness may.
    fn count(
        &self,
        page: Span,
        nth: usize,
        (in_sync, others): (&Checks, &Checks),
        contents: &[Content],
    ) -> Option<Vote> {
        let (mut copies, mut awaited) =
            (Vec::from_iter(in_sync.of(page)), self.further_witnesses(page, in_sync));
        let (mut voters, mut has_evidence) = (0, false);
        for (index, check) in others.of(page) {
            let replica = self.replica_at(index);
            let is_witness = awaited.extract_if(.., |witness| Some(*witness) == replica).count() > 0;
            // Any replica that the crash has left with the same content shows that it was written.
            let confirms = matches!(check, PageCheck::Unverified(_)) && in_sync.copies(page).contains(&check);
            if is_witness || confirms {
                copies.push((index, check));
                voters |= 1 << index;
                has_evidence |= check != PageCheck::Bad(None);
            }
        }
        if has_evidence {
            mark!("rot-witness-votes");
        }
        (has_evidence || awaited.is_empty())
            .then(|| winner(&copies, contents, nth).map_or(Vote::Conflict(voters), Vote::Winner))
    }

    /// Lists the pages that fail their stored checksums, each with its replica. Release 0.3.0 lists none.
    async fn mismatches(&self, mask: ReplicaMask, span: Span) -> Result<Vec<(usize, Span)>, IoError> {
        let mut pages = Vec::new();
        if mask == 0 {
            return Ok(pages);
        }
        let call = Call::Scrub(ScrubCall::Mismatches(span.whole_pages()));
        let answers = self.relay(mask, &call).await?;
        for index in indexes(mask) {
            let is_remote = self.queue.peer(index).is_some_and(|peer| !peer.is_local);
            match answers.iter().find(|(other, _)| *other == index).map(|(_, answer)| answer) {
                Some(Ok(Reply::Changes(ranges))) => {
                    let runs = ranges.iter().map(|range| Span::from(range.clone()).within(span));
                    pages.extend(runs.flat_map(|run| run.chunks(PAGE_BYTES)).map(|page| (index, page)));
                }
                Some(Err(CallError::Failed(_))) if is_remote => {}
                _ => return Err(IoError::Fenced),
            }
        }
        Ok(pages)
    }

    /// Makes a vote final, so that no later witness can change what a host has read.
    async fn adopt_page(&self, index: usize, page: Span, checks: &Checks) -> Result<(), IoError> {
        let checksums = checks.of(page).filter(|(other, _)| *other == index).map(|(_, it)| it.content());
        let call = Call::Scrub(ScrubCall::Adopt { offset: page.start, checksums: checksums.collect() });
        match self.relay(1 << index, &call).await?[..] {
            // A read-only replica adopts nothing.
            [(_, Ok(_) | Err(CallError::NotReady))] => Ok(()),
            _ => Err(IoError::Fenced),
        }
    }

    /// Has a host's request repeated once other replicas than the `live` ones have a session.
    fn await_witness(&self, page: Span, live: ReplicaMask) {
        mark!("rot-witness-awaited");
        self.retry_unless_live.set(Some(live));
        if !self.shared().integrity.has_warned.swap(true, SeqCst) {
            let local = self.queue.reader(live).and_then(|index| self.queue.peer(index));
            warn!(
                replica = local.as_ref().map(|peer| peer.device.info().name()),
                offset = page.start,
                "a block that a crash has left unverified waits for a replica that is away; bring its node \
                 back, or declare it lost (docs/operate/replicas.md)"
            );
        }
    }
}

/// Index of a replica whose content more than half of the readable copies of a page have.
fn majority(sources: &[&Content], nth: usize) -> Option<usize> {
    let readable = || sources.iter().filter(|source| source.page(nth).is_some());
    let votes = |source: &Content| readable().filter(|other| other.page(nth) == source.page(nth)).count();
    readable().find(|source| votes(source) * 2 > readable().count()).map(|source| source.index)
}

/// Gives each block of `data` the content that more than half of the copies have there. One replica may have
/// lost a write, while a torn write to other blocks of its page keeps the others from being equal.
pub(super) fn outvote_blocks(data: &mut [u8], copies: &[&[u8]], block_bytes: usize) {
    for (nth, block) in data.chunks_mut(block_bytes).enumerate() {
        let versions = || copies.iter().filter_map(|copy| copy.chunks(block_bytes).nth(nth));
        let has_majority = |one: &&[u8]| versions().filter(|other| other == one).count() * 2 > copies.len();
        if let Some(winner) = versions().find(has_majority) {
            block.copy_from_slice(winner);
        }
    }
}

/// Index of a replica whose content wins the verdict.
fn winner(copies: &[(usize, PageCheck)], contents: &[Content], nth: usize) -> Option<usize> {
    // A disk may fail one read and not the next. Only a copy that was read can be the source of a repair.
    let (replicas, checks): (Vec<_>, Vec<_>) = copies
        .iter()
        .map(|(index, check)| match (Content::of(contents, *index, nth), *check) {
            (None, PageCheck::Verified(crc)) => (*index, PageCheck::Bad(Some(crc))),
            (None, PageCheck::Unverified(_)) => (*index, PageCheck::Bad(None)),
            (Some(data), PageCheck::Bad(_)) => (*index, PageCheck::Unverified(crc32c(data))),
            (_, check) => (*index, check),
        })
        .unzip();
    let mut winner = winning_copy(&checks, |copy| Content::of(contents, replicas[copy], nth))?;
    let loser = checks.iter().position(
        |check| matches!(check, PageCheck::Unverified(crc) if judge(&checks) != VoteResult::Winner(*crc)),
    );
    if let Some(loser) = loser {
        mark!("rot-verified-copy-wins");
        if planted!("mirror-resync-prefers-unverified") {
            winner = loser;
        }
    }
    Some(replicas[winner])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_torn_write_does_not_hide_the_majority_for_its_neighbours() {
        // The first copy has lost the write of twos. Later writes of threes and fours are torn.
        let copies: [&[u8]; 3] = [&[1, 1, 3, 3, 1, 1], &[2, 2, 3, 3, 4, 1], &[2, 2, 1, 1, 4, 4]];
        let mut page = copies[0].to_vec();
        outvote_blocks(&mut page, &copies, 2);
        assert_eq!(page, [2, 2, 3, 3, 1, 1], "a block without a majority stays whole");
    }
}
