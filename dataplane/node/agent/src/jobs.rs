//! Jobs of the reconciler: which are running, and which have failed and wait for a retry.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use basalt_clock::Instant;
use basalt_desired::Problem;
use basalt_ids::VolumeId;

use crate::backoff::Backoff;

/// Reconciliation of one object. At most one job runs for an object at a time.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Job {
    /// Opens, changes or closes the TCP listener at an address.
    Listener(SocketAddr),
    /// Opens, grows, reopens or closes the pool of a name.
    Pool(String),
    /// Deletes a volume.
    Deletion(VolumeId),
    /// Moves a volume to the trash.
    Trash(VolumeId),
    /// Creates, changes or exports a volume.
    Volume(VolumeId),
}

impl Job {
    /// Volume or snapshot that the job is for.
    pub(crate) fn volume(&self) -> Option<VolumeId> {
        match self {
            Self::Deletion(id) | Self::Trash(id) | Self::Volume(id) => Some(*id),
            Self::Listener(_) | Self::Pool(_) => None,
        }
    }
}

/// Reason why a job failed.
#[derive(Clone, Debug)]
pub(crate) struct ReconcileError {
    pub(crate) problem: Problem,
    /// True if data is lost. The job is retried anyway, because the data may be on a disk that comes back.
    pub(crate) lost: bool,
}

impl From<Problem> for ReconcileError {
    fn from(problem: Problem) -> Self {
        Self { problem, lost: false }
    }
}

/// Jobs that start now, and the time of the earliest retry that is not due yet.
#[derive(Debug, Default)]
pub(crate) struct Due {
    pub(crate) jobs: Vec<Job>,
    pub(crate) retry_at: Option<Instant>,
}

struct Failure {
    /// Consecutive failures.
    count: u32,
    retry_at: Instant,
    error: ReconcileError,
}

/// Running and failed jobs.
pub(crate) struct Jobs {
    backoff: Backoff,
    running: RefCell<BTreeSet<Job>>,
    failures: RefCell<BTreeMap<Job, Failure>>,
}

impl Jobs {
    pub(crate) fn new(backoff: Backoff) -> Self {
        Self { backoff, running: RefCell::default(), failures: RefCell::default() }
    }

    /// Marks up to `room` of the pending jobs as running, and returns them.
    pub(crate) fn start_due(&self, pending: Vec<Job>, now: Instant, room: usize) -> Due {
        let mut due = Due::default();
        for job in pending.into_iter().filter(|job| !self.is_blocked(job)) {
            match self.failures.borrow().get(&job) {
                Some(&Failure { retry_at, .. }) if retry_at > now => {
                    due.retry_at = Some(due.retry_at.map_or(retry_at, |at| at.min(retry_at)));
                }
                _ if due.jobs.len() < room => {
                    self.running.borrow_mut().insert(job.clone());
                    due.jobs.push(job);
                }
                // The end of any running job starts another pass.
                _ => {}
            }
        }
        due
    }

    /// Marks a job as not running any more.
    pub(crate) fn finish(&self, job: &Job) {
        assert!(self.running.borrow_mut().remove(job), "only a running job finishes");
    }

    /// True while any job runs for a volume.
    pub(crate) fn is_busy(&self, id: VolumeId) -> bool {
        let running = self.running.borrow();
        [Job::Deletion(id), Job::Trash(id), Job::Volume(id)].iter().any(|job| running.contains(job))
    }

    /// True while a job runs for any of the volumes that `among` selects.
    pub(crate) fn is_any_busy(&self, among: impl Fn(VolumeId) -> bool) -> bool {
        self.running.borrow().iter().filter_map(Job::volume).any(among)
    }

    /// True while a job runs for a pool or a listener.
    pub(crate) fn is_node_busy(&self) -> bool {
        self.running.borrow().iter().any(|job| job.volume().is_none())
    }

    /// True if no job runs, and all pending ones have failed at least once.
    pub(crate) fn is_settled(&self, pending: &[Job]) -> bool {
        self.running.borrow().is_empty() && pending.iter().all(|job| self.failures.borrow().contains_key(job))
    }

    /// Records a success.
    pub(crate) fn succeeded(&self, job: &Job) {
        self.failures.borrow_mut().remove(job);
    }

    /// Records a failure and schedules the retry.
    pub(crate) fn failed(&self, job: &Job, error: impl Into<ReconcileError>) {
        let mut failures = self.failures.borrow_mut();
        let count = failures.get(job).map_or(0, |failure| failure.count).saturating_add(1);
        let retry_at = self.backoff.retry_at(count);
        failures.insert(job.clone(), Failure { count, retry_at, error: error.into() });
    }

    /// Records a success or a failure.
    pub(crate) fn record(&self, job: &Job, result: Result<(), Problem>) {
        match result {
            Ok(()) => self.succeeded(job),
            Err(problem) => self.failed(job, problem),
        }
    }

    /// Last error of a job that has not succeeded since.
    pub(crate) fn error(&self, job: &Job) -> Option<ReconcileError> {
        self.failures.borrow().get(job).map(|failure| failure.error.clone())
    }

    /// Makes a failed job due at once.
    pub(crate) fn retry_now(&self, job: &Job) {
        if let Some(failure) = self.failures.borrow_mut().get_mut(job) {
            failure.retry_at = Instant::ORIGIN;
        }
    }

    /// Makes the failed jobs that `among` selects due at once, and resets their back-off.
    pub(crate) fn reset(&self, among: impl Fn(&Job) -> bool) {
        for (_, failure) in self.failures.borrow_mut().iter_mut().filter(|(job, _)| among(job)) {
            (failure.retry_at, failure.count) = (Instant::ORIGIN, 0);
        }
    }

    /// Forgets the failures of jobs that are not pending any more.
    pub(crate) fn retain(&self, pending: &[Job]) {
        let pending: BTreeSet<_> = pending.iter().collect();
        self.failures.borrow_mut().retain(|job, _| pending.contains(job));
    }

    fn is_blocked(&self, job: &Job) -> bool {
        job.volume().map_or_else(|| self.running.borrow().contains(job), |id| self.is_busy(id))
    }
}
