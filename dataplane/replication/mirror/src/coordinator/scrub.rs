//! Steps of a scrub. The node decides when they run, and how fast.

use std::fmt;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use basalt_replica_wire::{
    Call, CallError, SCRUB_BYTES_MAX, ScrubCall, ScrubRecord, Scrubbed, Suspects, next_mapped,
};

use super::Coordinator;
use crate::job::Job;
use crate::shared::{Phase, ReplicaMask};
use crate::span::{PAGE_BYTES, Span};

/// Longest pause after a step. Hosts do not slow a scrub below about 4 MiB/s.
const PAUSE_MAX: Duration = Duration::from_millis(250);

/// Handle by which the in-sync replicas of a mirror are scrubbed. Its futures may be dropped at any time.
///
/// A step that fails can be repeated later. [`CallError::NotReady`] says that the mirror does not serve yet,
/// a resync is pending, or a replica has no checksums yet. Once the mirror has ended, every step fails with
/// [`CallError::NoSession`].
#[derive(Clone)]
pub struct Scrubber(pub(crate) Rc<Coordinator>);

impl Scrubber {
    /// Lists the next ranges that any in-sync replica maps.
    ///
    /// # Errors
    /// See [`Scrubber`].
    pub async fn mapped(&self, from: u64) -> Result<Suspects, CallError> {
        let size = self.0.shared.geometry().size.next_multiple_of(PAGE_BYTES);
        self.step(|job| async move { next_mapped(from, size, async |range| job.mapped(range).await).await })
            .await
    }

    /// Lists the next ranges that are unverified or bad on any in-sync replica.
    ///
    /// # Errors
    /// See [`Scrubber`].
    pub async fn suspects(&self, from: u64) -> Result<Suspects, CallError> {
        self.step(|job| async move { job.suspects(from).await }).await
    }

    /// Verifies, compares and repairs whole pages, and then pauses if that has slowed hosts.
    ///
    /// # Errors
    /// See [`Scrubber`]. The range is empty, unaligned or longer than [`SCRUB_BYTES_MAX`].
    pub async fn scrub(&self, range: Range<u64>) -> Result<Scrubbed, CallError> {
        let span = Span::from(range);
        let is_aligned = (span.start | span.end).is_multiple_of(PAGE_BYTES);
        if !is_aligned || span.end <= span.start || span.bytes() > SCRUB_BYTES_MAX {
            return Err(CallError::Failed(
                "the range to scrub must be whole pages, and at most 1 MiB".into(),
            ));
        }
        let Coordinator { handle, shared, setup, .. } = &*self.0;
        let (_pass, copy, began) = (shared.guard.begin_pass(), shared.guard.begin_copy(), handle.now());
        let scrubbed = self.step(|job| async move { job.scrub(span).await }).await?;
        drop(copy);
        let factor = setup.limiter.pause_factor(handle.now());
        if factor > 0 {
            handle.sleep(((handle.now() - began) * factor).min(PAUSE_MAX)).await;
        }
        Ok(scrubbed)
    }

    /// Stores the record on all replicas that have a session.
    ///
    /// # Errors
    /// See [`Scrubber`]. Only the in-sync replicas must succeed.
    pub async fn store_scrub(&self, record: ScrubRecord) -> Result<(), CallError> {
        let in_sync = self.0.shared.replica_set().in_sync;
        self.step(|job| async move {
            let answers = job.call(ReplicaMask::MAX, &Call::Scrub(ScrubCall::Store(record))).await?;
            answers
                .into_iter()
                .filter(|(index, _)| in_sync & 1 << index != 0)
                .try_for_each(|(_, answer)| answer.map(drop))
        })
        .await
    }

    /// Runs a step as a task, because a job must not be dropped while it waits.
    async fn step<T: 'static, F>(&self, step: impl FnOnce(Job) -> F) -> Result<T, CallError>
    where
        F: Future<Output = Result<T, CallError>> + 'static,
    {
        match self.0.shared.replica_set().phase {
            Phase::Serving if self.0.shared.integrity.is_enabled() => {
                self.0.handle.spawn(step(self.0.job())).await
            }
            Phase::Fencing | Phase::Serving => Err(CallError::NotReady),
            Phase::Draining | Phase::Ended => Err(CallError::NoSession),
        }
    }
}

impl fmt::Debug for Scrubber {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Scrubber").field("volume", &self.0.name()).finish_non_exhaustive()
    }
}
