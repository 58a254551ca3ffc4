//! Scrub: checks the metadata of a pool in service, periodically and at a limited rate, so that corruption is
//! found while it can be repaired.
//!
//! All metadata is in memory, so a damaged page loses nothing: the next checkpoint writes its content to
//! another page. A scrub holds each page while it checks it, so no checkpoint can reuse it. A page that fails
//! its check is therefore corrupt.

mod pages;
mod references;
mod superblocks;

use std::fmt;
use std::rc::{Rc, Weak};
use std::time::Duration;

use basalt_clock::Instant;
use basalt_reactor::Handle;
use thiserror::Error;

use super::inspect::{Finding, Remedy};
use super::{Inner, Pool};
use crate::error::{DiskFault, ReadOnlyReason};
use crate::layout::PAGE_BYTES;

/// Most findings that are stored with their text. Further ones are only counted, because a badly damaged disk
/// produces many alike.
const FINDINGS_MAX: usize = 64;
/// Shortest pause. The scrub reads on until its rate limit requires at least this much.
const PAUSE: Duration = Duration::from_millis(20);

/// Schedule and rate of the scrubs of a pool.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ScrubSettings {
    /// Time from the start of one scrub to that of the next. Zero: never.
    pub interval: Duration,
    /// Rate limit in bytes of metadata per second, at least a page.
    pub bytes_per_second: u64,
}

impl Default for ScrubSettings {
    fn default() -> Self {
        Self { interval: Duration::from_secs(24 * 3600), bytes_per_second: 4 << 20 }
    }
}

/// Scrubs of a pool since its import.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ScrubStatus {
    /// Scrubs that were completed.
    pub runs: u64,
    /// Bytes that were read.
    pub bytes: u64,
    /// Findings so far.
    pub findings: u64,
    /// Findings that were repaired.
    pub repaired: u64,
    /// Running scrub: bytes that it has read, and an estimate of all.
    pub progress: Option<(u64, u64)>,
    /// End of the last completed scrub.
    pub ended: Option<Instant>,
    /// Reason why the last scrub was interrupted.
    pub cut_off: Option<String>,
    /// Findings of the last scrub that could not be repaired, [`FINDINGS_MAX`] at most.
    pub open: Vec<Finding>,
}

/// Reason why a scrub was interrupted.
#[derive(Clone, Debug, Error)]
pub enum ScrubError {
    /// Another scrub is running.
    #[error("a scrub of the pool is already running")]
    Busy,
    /// The pool is read-only, so the disks may differ from its memory.
    #[error(transparent)]
    ReadOnly(#[from] ReadOnlyReason),
    /// A disk failed.
    #[error(transparent)]
    Disk(#[from] DiskFault),
    /// The pool was dropped.
    #[error("the pool is not in service any more")]
    Gone,
}

impl Pool {
    /// Scrubs the pool regularly while it is in service. `report` gets each finding after the scrub. Those
    /// with [`Remedy::Rewrite`] are repaired.
    pub fn scrub_every(&self, settings: ScrubSettings, report: impl Fn(&Finding) + 'static) {
        if settings.interval.is_zero() {
            return;
        }
        let (handle, inner) = (self.inner.handle.clone(), Rc::downgrade(&self.inner));
        // Spreads the scrubs of different pools over the interval, in the same way after each restart.
        let share = u32::from(self.inner.id.to_bytes()[15]);
        let first = settings.interval / 2 + settings.interval / 512 * share;
        drop(self.inner.handle.spawn(async move {
            let mut next = handle.now() + first;
            loop {
                handle.sleep_until(next).await;
                next = handle.now() + settings.interval;
                match ScrubRun::begin(&inner, settings.bytes_per_second) {
                    Ok(run) => run.complete().await.0.iter().for_each(&report),
                    Err(ScrubError::Gone) => return,
                    Err(ScrubError::Busy | ScrubError::ReadOnly(_) | ScrubError::Disk(_)) => {}
                }
            }
        }));
    }

    /// Scrubs the pool once: superblocks, all pages of the state on disk, the journal, and the references in
    /// memory. Returns the findings. Those with [`Remedy::Rewrite`] are repaired.
    ///
    /// # Errors
    /// The reason why it was interrupted. The status has the findings so far.
    pub async fn scrub(&self, bytes_per_second: u64) -> Result<Vec<Finding>, ScrubError> {
        let run = ScrubRun::begin(&Rc::downgrade(&self.inner), bytes_per_second)?;
        let (findings, outcome) = run.complete().await;
        outcome.map(|()| findings)
    }

    /// Status of the scrubs.
    #[must_use]
    pub fn scrub_status(&self) -> ScrubStatus {
        self.inner.scrub.borrow().clone()
    }
}

/// Running scrub. Between two steps it does not keep the pool alive.
struct ScrubRun {
    inner: Weak<Inner>,
    pace: Pace,
    findings: Vec<Finding>,
    /// True if some finding needs a checkpoint to repair it.
    rewrites: bool,
}

impl ScrubRun {
    fn begin(inner: &Weak<Inner>, bytes_per_second: u64) -> Result<Self, ScrubError> {
        let pool = inner.upgrade().ok_or(ScrubError::Gone)?;
        pool.may_be_scrubbed()?;
        let mut status = pool.scrub.borrow_mut();
        if status.progress.is_some() {
            return Err(ScrubError::Busy);
        }
        let pages = (pool.pages.total() - pool.pages.free().1 + 2 * pool.present_disks().len()) as u64;
        status.progress = Some((0, pages * PAGE_BYTES as u64));
        let bytes_per_second = bytes_per_second.max(PAGE_BYTES as u64);
        let pace = Pace { handle: pool.handle.clone(), bytes_per_second, owed: Duration::ZERO };
        Ok(Self { inner: Weak::clone(inner), pace, findings: Vec::new(), rewrites: false })
    }

    /// Checks everything, repairs what it can, and returns the findings and whether the check was complete.
    async fn complete(mut self) -> (Vec<Finding>, Result<(), ScrubError>) {
        let outcome = self.check_all().await;
        let is_repaired = match (self.rewrites, self.inner.upgrade()) {
            // If a disk has failed, the repair is left to the next regular checkpoint.
            (true, Some(pool)) => outcome.is_ok() && pool.checkpoint().await.is_ok(),
            (rewrites, _) => !rewrites,
        };
        if !is_repaired {
            // Nothing was repaired yet.
            self.findings.iter_mut().for_each(|finding| finding.remedy = Remedy::ByHand);
        }
        let findings = std::mem::take(&mut self.findings);
        let Some(pool) = self.inner.upgrade() else { return (findings, Err(ScrubError::Gone)) };
        let mut status = pool.scrub.borrow_mut();
        let (repaired, open): (Vec<_>, Vec<_>) =
            findings.iter().cloned().partition(|finding| finding.remedy == Remedy::Rewrite);
        status.repaired += repaired.len() as u64;
        status.open = open;
        status.cut_off = outcome.as_ref().err().map(ToString::to_string);
        if outcome.is_ok() {
            status.runs += 1;
            status.ended = Some(pool.handle.now());
        }
        drop(status);
        (findings, outcome)
    }

    async fn check_all(&mut self) -> Result<(), ScrubError> {
        self.check_lead().await?;
        self.check_members().await?;
        self.check_top().await?;
        self.check_volumes().await?;
        self.check_journal().await?;
        self.check_references().await
    }

    /// Returns the pool for one step.
    fn pool(&self) -> Result<Rc<Inner>, ScrubError> {
        let pool = self.inner.upgrade().ok_or(ScrubError::Gone)?;
        pool.may_be_scrubbed()?;
        Ok(pool)
    }

    fn found(&mut self, subject: impl fmt::Display, explanation: impl fmt::Display, remedy: Remedy) {
        if let Some(pool) = self.inner.upgrade() {
            pool.scrub.borrow_mut().findings += 1;
        }
        if self.findings.len() < FINDINGS_MAX {
            let (subject, explanation) = (subject.to_string(), explanation.to_string());
            self.findings.push(Finding { subject, explanation, remedy });
        }
    }

    /// Counts bytes that were read, and pauses for the rate limit.
    async fn spent(&mut self, bytes: u64) {
        if let Some(pool) = self.inner.upgrade() {
            let mut status = pool.scrub.borrow_mut();
            status.bytes += bytes;
            if let Some((done, total)) = &mut status.progress {
                *done += bytes;
                *total = (*total).max(*done);
            }
        }
        self.pace.spent(bytes).await;
    }
}

impl Drop for ScrubRun {
    fn drop(&mut self) {
        if let Some(pool) = self.inner.upgrade() {
            pool.scrub.borrow_mut().progress = None;
            pool.state.borrow_mut().space.watch_owners(false);
        }
    }
}

impl Inner {
    fn may_be_scrubbed(&self) -> Result<(), ScrubError> {
        self.state.borrow().read_only.clone().map_or(Ok(()), |reason| Err(reason.into()))
    }
}

/// Rate limiter, in bytes per second.
struct Pace {
    handle: Handle,
    bytes_per_second: u64,
    owed: Duration,
}

impl Pace {
    async fn spent(&mut self, bytes: u64) {
        let nanos = u128::from(bytes) * 1_000_000_000 / u128::from(self.bytes_per_second);
        self.owed += Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX));
        if self.owed >= PAUSE {
            self.handle.sleep(std::mem::take(&mut self.owed)).await;
        }
    }
}
