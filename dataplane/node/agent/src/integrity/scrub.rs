//! Task that settles the suspect blocks of one volume or snapshot, and runs its full scrubs.
//!
//! Both kinds of pass run in time slices, for each of which they take a slot of the node. A requested scrub
//! goes before a scheduled one, and one that has begun before one that has not. The record of a full scrub is
//! stored after each slice, so that it resumes after a restart or on the next target.

use std::future::pending;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use basalt_clock::Instant;
use basalt_desired::VolumePolicy;
use basalt_mirror::{Priority, Scrubber, Slot};
use basalt_replica_wire::{CallError, ScrubRecord, ScrubRun};
use futures::future::{Either, select};

use super::source::{Blocks, Pass, Source, in_time};
use super::{LocalCopy, census};
use crate::backoff::Backoff;
use crate::replication::ReplicaSpec;

/// Delay of the first retry of a failed slice. It doubles up to the interval of polls.
const RETRY_MIN: Duration = Duration::from_millis(500);
/// Consecutive failures at which a warning is logged.
const FAILURES_TO_WARN: u32 = 10;
/// Most polls between two attempts to repair lost or conflicting blocks.
const LOST_POLLS_MAX: u32 = 8;
/// Polls for which a requested scrub waits for newer copies whose scrubs make no progress.
const SUCCESSOR_POLLS: u32 = 4;
/// Instants within one interval to which the polls of all volumes are aligned, so that they share wake-ups.
const BEATS_PER_POLL: u32 = 30;

/// Runs until it is aborted, or until the copy [is idle](is_idle).
pub(super) async fn run(copy: Rc<LocalCopy>, mirror: Option<Scrubber>) {
    let handle = &copy.shared.node.handle;
    let backoff = Backoff { handle: handle.clone(), min: RETRY_MIN, max: copy.shared.settings.poll };
    let record = loop {
        match copy.record() {
            Some(record) => break record,
            None => handle.sleep(RETRY_MIN).await,
        }
    };
    let mut scrubs = Scrubs {
        copy: &copy,
        mirror,
        record,
        stored: record,
        scrubbed_at: handle.now(),
        settling: None,
        settle_at: handle.now(),
        settle_polls: 1,
        failures: 0,
        awaited: (Vec::new(), handle.now()),
    };
    while scrubs.settling.is_some() || scrubs.stored != scrubs.record || !is_idle(&copy) {
        let Err(error) = scrubs.advance().await else {
            continue;
        };
        scrubs.failures = scrubs.failures.saturating_add(1);
        if scrubs.failures == FAILURES_TO_WARN {
            tracing::warn!(volume = %copy.id, %error, "cannot scrub; the daemon keeps retrying");
        }
        handle.sleep_until(backoff.retry_at(scrubs.failures)).await;
    }
}

/// True for a snapshot that has no suspects, and for which no scrub is due. No host writes a snapshot, so
/// only a census finds new suspects.
pub(super) fn is_idle(copy: &LocalCopy) -> bool {
    let is_at_rest = |record: ScrubRecord| {
        record.since != 0 && due(&record, &copy.spec.borrow().policy, copy.shared.wall_clock()).is_none()
    };
    copy.is_snapshot()
        && census::is_clean(&copy.counted.borrow())
        && !copy.settles_now.get()
        && copy.record().is_some_and(is_at_rest)
}

struct Scrubs<'a> {
    copy: &'a LocalCopy,
    mirror: Option<Scrubber>,
    record: ScrubRecord,
    /// Record as it was stored last.
    stored: ScrubRecord,
    /// Start of the last slice of a full scrub, or of the task.
    scrubbed_at: Instant,
    /// Pass over the suspects that has begun.
    settling: Option<Pass>,
    settle_at: Instant,
    /// Polls between two such passes; more than one while blocks stay lost or in conflict.
    settle_polls: u32,
    /// Consecutive failures.
    failures: u32,
    /// Records of the newer copies that a requested scrub waits for, and the time of their last change.
    awaited: (Vec<ScrubRecord>, Instant),
}

impl Scrubs<'_> {
    /// Runs one slice of each pass that is due, or waits for the next poll or ring.
    async fn advance(&mut self) -> Result<(), CallError> {
        let copy = self.copy;
        let (shared, handle) = (&copy.shared, &copy.shared.node.handle);
        if self.record.since == 0 {
            self.record.since = self.copy.shared.wall_clock();
        }
        if self.settling.is_none() && (copy.settles_now.take() || self.settle_at <= handle.now()) {
            self.settling = Some(Pass::default());
        }
        if let Some(pass) = self.settling {
            self.settle(pass).await?;
        }
        self.store().await?;
        let priority = due(&self.record, &copy.spec.borrow().policy, self.copy.shared.wall_clock());
        let priority = priority.filter(|priority| *priority != Priority::High || !self.awaits_successors());
        let rank = priority.map(|priority| (priority, self.scrubbed_at, copy.id));
        let slot = pin!(async move {
            match rank {
                Some(rank) => shared.scrubbing.acquire(rank).await,
                None => pending().await,
            }
        });
        let wake_at = if self.settling.is_some() {
            handle.now()
        } else {
            self.settle_at.min(handle.now() + shared.settings.poll)
        };
        let (rung, timer) = (pin!(copy.scrub_doorbell.wait()), pin!(handle.sleep_until(wake_at)));
        match select(slot, select(rung, timer)).await {
            Either::Left((slot, _)) => self.scrub(&slot).await?,
            // A scrub that waits for its slot keeps its failures, or it would never give up on a holder.
            Either::Right(_) if rank.is_some() => return Ok(()),
            Either::Right(_) => {}
        }
        self.failures = 0;
        Ok(())
    }

    /// True while newer copies work on the same request. This one then has to read less.
    fn awaits_successors(&mut self) -> bool {
        let (records, now) = (self.copy.awaited_successors(), self.copy.shared.node.handle.now());
        if records != self.awaited.0 {
            self.awaited = (records, now);
        }
        !self.awaited.0.is_empty() && now < self.awaited.1 + self.copy.shared.settings.poll * SUCCESSOR_POLLS
    }

    async fn settle(&mut self, mut pass: Pass) -> Result<(), CallError> {
        let copy = self.copy;
        let handle = &copy.shared.node.handle;
        // The slots of settling are few, and would let only a few records share a checkpoint.
        self.store().await?;
        // Most passes find nothing, and should not queue behind the long ones.
        let priority = if pass.position == 0 { Priority::Normal } else { Priority::Low };
        let slot = copy.shared.settling.acquire((priority, handle.now(), copy.id)).await;
        // The suspects of a released volume wait for a mirror, which can compare them.
        let has_peers = ReplicaSpec::of(&copy.spec.borrow())
            .is_some_and(|spec| spec.source().is_none() && !spec.is_last_in_sync());
        if self.mirror.is_some() || !has_peers {
            let walked = self.source()?.walk(Blocks::Suspect, &mut pass, &slot).await;
            self.settling = Some(pass);
            self.record.last.conflicts = self.record.last.conflicts.max(pass.total.conflicts);
            if !walked? {
                return Ok(());
            }
        }
        let is_settled = pass.total.lost + pass.total.conflicts == 0;
        if is_settled {
            self.settle_polls = 1;
        }
        let (now, poll) = (handle.now(), copy.shared.settings.poll);
        let phase = u128::from(now.as_nanos()) % (poll / BEATS_PER_POLL).as_nanos().max(1);
        self.settling = None;
        self.settle_at = now + poll * self.settle_polls - Duration::from_nanos_u128(phase);
        if !is_settled {
            self.settle_polls = (self.settle_polls * 2).min(LOST_POLLS_MAX);
        }
        Ok(())
    }

    async fn scrub(&mut self, slot: &Slot<'_>) -> Result<(), CallError> {
        self.scrubbed_at = self.copy.shared.node.handle.now();
        if self.record.running.time == 0 {
            let request = self.copy.spec.borrow().policy.scrub_request.unwrap_or(self.record.last.request);
            self.record.running =
                ScrubRun { time: self.copy.shared.wall_clock(), request, ..ScrubRun::default() };
            self.store().await?;
        }
        let mut pass = Pass { position: self.record.position, ..Pass::default() };
        let blocks = Blocks::Mapped(self.copy.scrubbed_successor(&self.record));
        let walked = self.source()?.walk(blocks, &mut pass, slot).await;
        self.record.position = pass.position;
        self.record.running.repaired += pass.total.repaired;
        self.record.running.conflicts += pass.total.conflicts;
        if walked? {
            let last = ScrubRun { time: self.copy.shared.wall_clock(), ..self.record.running };
            tracing::info!(volume = %self.copy.id, last.repaired, last.conflicts, "a scrub has ended");
            self.record = ScrubRecord { since: self.record.since, last, ..ScrubRecord::default() };
        }
        self.store().await
    }

    /// Stores the record, unless all replicas have it.
    async fn store(&mut self) -> Result<(), CallError> {
        let (copy, record) = (self.copy, self.record);
        if copy.has_new_replica.take() {
            self.stored = ScrubRecord::default();
        }
        if self.stored == record {
            return Ok(());
        }
        let rank = (Priority::Normal, copy.shared.node.handle.now(), copy.id);
        let _slot = copy.shared.storing.acquire(rank).await;
        if let Some(mirror) = &self.mirror {
            in_time(copy, mirror.store_scrub(record)).await?;
        } else {
            let (pool, id) = (copy.pool.clone(), copy.id);
            // A change of the pool must run to its end even if this task is aborted.
            let task = copy.shared.node.handle.spawn(async move {
                pool.store_scrub(id, record).await.map_err(|error| CallError::Failed(error.to_string()))
            });
            in_time(copy, task).await?;
        }
        if std::mem::replace(&mut self.stored, record).last != record.last {
            copy.wake_older();
        }
        Ok(())
    }

    fn source(&self) -> Result<Source<'_>, CallError> {
        Source::new(self.copy, self.mirror.as_ref(), self.failures)
    }
}

/// Priority of the full scrub that is due at `now`, if one is.
fn due(record: &ScrubRecord, policy: &VolumePolicy, now: u64) -> Option<Priority> {
    if policy.scrub_request.is_some_and(|request| request != record.last.request) {
        return Some(Priority::High);
    }
    if record.running.time != 0 {
        return Some(Priority::Normal);
    }
    let interval = policy.scrub_seconds();
    let from = if record.last.time == 0 { record.since } else { record.last.time };
    // A time far in the future comes from a wrong clock, and must not put scrubs off until then.
    (interval != 0 && now.abs_diff(from) >= interval).then_some(Priority::Low)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_scrub_is_due_by_request_or_an_interval_after_the_last() {
        let last = ScrubRun { time: 1000, request: 7, ..ScrubRun::default() };
        let record = ScrubRecord { since: 1, last, ..ScrubRecord::default() };
        for (interval, scrub_request, now, expected) in [
            (100, Some(7), 1099, None),
            (100, None, 999, None),
            (100, None, 1100, Some(Priority::Low)),
            (100, None, 900, Some(Priority::Low)),
            (0, None, u64::MAX, None),
            (0, Some(6), 1000, Some(Priority::High)),
        ] {
            let policy =
                VolumePolicy { scrub_interval: Some(interval), scrub_request, ..VolumePolicy::default() };
            assert_eq!(due(&record, &policy, now), expected, "{policy:?} at {now}");
        }
    }
}
