//! Calls about checksums, and the scrub of a span (docs/internals/repair.md).
//!
//! A scrub first verifies without the range lock, so hosts do not wait where all is well. A write may make
//! the replicas seem to differ then. They are therefore read again under the lock before anything is judged.

use std::ops::Range;
use std::sync::{Arc, OnceLock};

use basalt_bdev::IoError;
use basalt_clock::{mark, planted};
use basalt_replica_wire::{Call, CallError, Digest, PageCheck, Reply, ScrubCall, Scrubbed, Suspects, judge};

use super::Job;
use crate::integrity::RelayedCall;
use crate::shared::{Phase, ReplicaMask, indexes};
use crate::span::{PAGE_BYTES, SEGMENT_BYTES_MAX, Span, merged, to_usize};

/// Values with the indexes of the replicas that they are from.
type ByReplica<T> = Vec<(usize, T)>;

/// States of the pages of a span on some replicas, with their hashes if those were asked for.
pub(super) struct Checks {
    span: Span,
    replicas: ByReplica<Digest>,
}

impl Checks {
    /// States of one page, with the index of each replica.
    pub(super) fn of(&self, page: Span) -> impl Iterator<Item = (usize, PageCheck)> {
        let nth = self.pages(page).start;
        self.replicas.iter().map(move |(index, digest)| (*index, digest.checks[nth]))
    }

    pub(super) fn copies(&self, page: Span) -> Vec<PageCheck> {
        self.of(page).map(|(_, check)| check).collect()
    }

    /// Replicas whose copy of a page is verified, or has the checksum that another one has or should have.
    pub(super) fn confirmed(&self, page: Span) -> ReplicaMask {
        let witnesses = |crc: u32| {
            self.of(page)
                .filter(|(_, check)| [check.content(), check.expected()].contains(&Some(crc)))
                .count()
        };
        self.of(page)
            .filter(|(_, check)| match *check {
                PageCheck::Verified(_) => true,
                PageCheck::Unverified(crc) => witnesses(crc) > 1,
                PageCheck::Bad(_) => false,
            })
            .fold(0, |mask, (index, _)| mask | 1 << index)
    }

    /// True if all replicas can read a part of the span, and have the same content there.
    fn agree(&self, part: Span) -> bool {
        let has_one_checksum = |page| {
            let mut contents = self.of(page).map(|(_, check)| check.content());
            contents.next().is_some_and(|first| first.is_some() && contents.all(|other| other == first))
        };
        let mut hashes = self.replicas.iter().map(|(_, digest)| digest.hashes_of(self.pages(part)));
        let first = hashes.next().flatten();
        part.chunks(PAGE_BYTES).all(has_one_checksum)
            && (hashes.all(|other| other == first) || planted!("mirror-scrub-compares-checksums"))
    }

    /// Numbers of the pages of a part within the span.
    fn pages(&self, part: Span) -> Range<usize> {
        let (start, end) = (part.start - self.span.start, part.end - self.span.start);
        to_usize(start / PAGE_BYTES)..to_usize(end.div_ceil(PAGE_BYTES))
    }
}

impl Job {
    /// Scrubs whole pages on the in-sync replicas.
    pub(crate) async fn scrub(&self, span: Span) -> Result<Scrubbed, CallError> {
        let (span, mut scrubbed) = (span.within(self.volume()), Scrubbed::default());
        if span.bytes() == 0 {
            return Ok(scrubbed);
        }
        let checks = self.digest(self.replicas_to_scrub(span)?, span).await?;
        let segments = || span.chunks(SEGMENT_BYTES_MAX);
        for run in merged(segments().filter(|segment| checks.agree(*segment))) {
            self.adopt(run, &checks).await?;
        }
        for segment in segments().filter(|segment| !checks.agree(*segment)) {
            let claim = self.lock(segment).await.map_err(|_| CallError::NoSession)?;
            let _claim = (!planted!("mirror-scrub-without-range-lock")).then_some(claim);
            self.replicas_to_scrub(segment)?;
            if !planted!("mirror-scrub-skips-rewrite") {
                scrubbed += self.repair_pages(segment, 0).await.map_err(|_| CallError::NotReady)?.counts;
            }
            self.adopt(segment, &self.verify(self.replicas_to_scrub(segment)?, segment).await?).await?;
        }
        if scrubbed.repaired > 0 {
            mark!("rot-scrub-repaired");
        }
        Ok(scrubbed)
    }

    /// Lists the pages of a range that any in-sync replica maps.
    pub(crate) async fn mapped(&self, range: Range<u64>) -> Result<Vec<Range<u64>>, CallError> {
        let (call, mut all) = (Call::Changes { since: None, range: range.clone() }, Vec::new());
        for (_, answer) in self.call(self.queue.replica_set().in_sync, &call).await? {
            let Reply::Changes(ranges) = answer? else { return Err(wrong_reply()) };
            all.extend(ranges);
        }
        Ok(union(all, range.into()))
    }

    /// Lists the next pages that are unverified or bad on any in-sync replica.
    pub(crate) async fn suspects(&self, from: u64) -> Result<Suspects, CallError> {
        let (mut all, mut next) = (Vec::new(), self.volume().whole_pages().end);
        if from >= next {
            return Ok(Suspects { ranges: all, next });
        }
        for (_, answer) in
            self.call(self.queue.replica_set().in_sync, &Call::Scrub(ScrubCall::Suspects(from))).await?
        {
            match answer? {
                Reply::Suspects(suspects) if suspects.next > from => {
                    all.extend(suspects.ranges);
                    next = next.min(suspects.next);
                }
                _ => return Err(wrong_reply()),
            }
        }
        Ok(Suspects { ranges: union(all, (from..next).into()), next })
    }

    /// Same as [`Self::relay`], for a step of a scrub.
    pub(crate) async fn call(
        &self,
        mask: ReplicaMask,
        call: &Call,
    ) -> Result<ByReplica<Result<Reply, CallError>>, CallError> {
        self.relay(mask, call).await.map_err(|_| CallError::NoSession)
    }

    /// Makes a call to the replicas in `mask` that have a session. The volume must have checksums. The outer
    /// error means that the mirror no longer serves.
    pub(super) async fn relay(
        &self,
        mask: ReplicaMask,
        call: &Call,
    ) -> Result<ByReplica<Result<Reply, CallError>>, IoError> {
        let relay = |index| {
            let peer = self.queue.peer(index)?;
            Some((index, Arc::new(RelayedCall { peer, call: call.clone(), answer: OnceLock::new() })))
        };
        let calls: Vec<_> = indexes(mask).filter_map(relay).collect();
        self.shared().integrity.state().calls.extend(calls.iter().map(|(_, call)| Arc::clone(call)));
        self.shared().wake_tasks.notify();
        let is_answered = |_| calls.iter().all(|(_, call)| call.answer.get().is_some());
        match call {
            // Not even an overdue request may give up, and release its lock.
            Call::Scrub(call) if call.needs_lock() => {
                self.wait_for(|set| is_answered(set).then_some(Ok(()))).await?
            }
            _ => self.wait(is_answered).await?,
        }
        Ok(calls.iter().filter_map(|(index, call)| Some((*index, call.answer.get()?.clone()))).collect())
    }

    /// Has the replicas in `mask` check a span that begins at a page.
    pub(super) async fn verify(&self, mask: ReplicaMask, span: Span) -> Result<Checks, CallError> {
        self.examine(mask, span, ScrubCall::Verify).await
    }

    /// Same as [`Self::verify`], but leaves out each replica that gives no answer. The relay logs why.
    pub(super) async fn verify_available(&self, mask: ReplicaMask, span: Span) -> Checks {
        let answers = self.call(mask, &Call::Scrub(ScrubCall::Verify(span.whole_pages()))).await;
        Checks { span, replicas: digests(span, answers.unwrap_or_default()).flatten().collect() }
    }

    /// Same as [`Self::verify`], with hashes if there are replicas to compare.
    async fn digest(&self, mask: ReplicaMask, span: Span) -> Result<Checks, CallError> {
        match mask.count_ones() {
            0 | 1 => self.verify(mask, span).await,
            _ => self.examine(mask, span, ScrubCall::Digest).await,
        }
    }

    async fn examine(
        &self,
        mask: ReplicaMask,
        span: Span,
        call: fn(Range<u64>) -> ScrubCall,
    ) -> Result<Checks, CallError> {
        let answers = self.call(mask, &Call::Scrub(call(span.whole_pages()))).await?;
        Ok(Checks { span, replicas: digests(span, answers).collect::<Result<_, _>>()? })
    }

    pub(super) fn volume(&self) -> Span {
        Span { start: 0, end: self.shared().geometry().size }
    }

    /// Returns the in-sync replicas, if they ought to be equal in a span and the mirror may change them.
    fn replicas_to_scrub(&self, span: Span) -> Result<ReplicaMask, CallError> {
        let set = self.queue.replica_set();
        let serves =
            set.phase == Phase::Serving && self.queue.shared.has_authority(set, self.queue.handle.now());
        if serves && set.read_only == 0 && !self.needs_resync(span) {
            Ok(set.in_sync)
        } else {
            Err(CallError::NotReady)
        }
    }

    /// Has each replica trust its unverified pages in a part of the checked span, if they have won. A page
    /// that no other copy confirms waits for its witnesses.
    async fn adopt(&self, part: Span, checks: &Checks) -> Result<(), CallError> {
        for (nth, (index, own)) in checks.replicas.iter().enumerate() {
            if !own.checks.iter().any(|check| matches!(check, PageCheck::Unverified(_))) {
                continue;
            }
            let adoption = |page| {
                let copies = checks.copies(page);
                let is_final = checks.confirmed(page) & 1 << index != 0
                    || self.further_witnesses(page, checks).is_empty();
                judge(&copies).adoption(copies[nth]).filter(|_| is_final)
            };
            let checksums = part.chunks(PAGE_BYTES).map(adoption).collect();
            let call = Call::Scrub(ScrubCall::Adopt { offset: part.start, checksums });
            self.call(1 << index, &call).await?.into_iter().try_for_each(|(_, answer)| answer.map(drop))?;
        }
        Ok(())
    }
}

/// Joins ranges in any order to ascending runs of whole pages.
fn union(mut ranges: Vec<Range<u64>>, within: Span) -> Vec<Range<u64>> {
    ranges.sort_unstable_by_key(|range| range.start);
    let pages = ranges.into_iter().map(|range| Span::from(range).within(within).whole_pages().into());
    merged(pages).into_iter().map(Span::whole_pages).collect()
}

/// Reads the states of the pages of a span from each replica's answer.
fn digests(
    span: Span,
    answers: ByReplica<Result<Reply, CallError>>,
) -> impl Iterator<Item = Result<(usize, Digest), CallError>> {
    let pages = to_usize(span.bytes().div_ceil(PAGE_BYTES));
    answers.into_iter().map(move |(index, answer)| match answer? {
        Reply::Checks(checks) if checks.len() == pages => Ok((index, checks.into())),
        Reply::Digest(digest) if digest.checks.len() == pages => Ok((index, digest)),
        _ => Err(wrong_reply()),
    })
}

fn wrong_reply() -> CallError {
    CallError::Failed("its reply does not match the call".into())
}
