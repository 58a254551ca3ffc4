//! The job of one subject, with the state of its kind (docs/internals/backup-jobs.md).
//!
//! Jobs are kept in memory. An operator that has lost them only repeats its questions.

use std::time::Duration;

use super::attempts::Attempts;
use super::audits::Audit;
use super::backups::Upload;
use super::cleanup::Base;
use super::deletion::Deletion;
use super::restore_state::RestoreState;
use super::targets::Probe;
use super::verification::Verification;
use super::{Action, Problem, Reply};

/// Work for one subject.
#[derive(Default)]
pub(super) struct Job {
    pub(super) attempts: Attempts,
    pub(super) state: State,
}

/// State of a job, by its kind.
#[derive(Default)]
pub(super) enum State {
    /// The job has no state yet, or needs none.
    #[default]
    New,
    Probe(Probe),
    Upload(Upload),
    Deletion(Deletion),
    Audit(Audit),
    Verification(Verification),
    Base(Base),
    Restore(RestoreState),
}

impl Job {
    /// Returns the job for a new version of the specs. It has no answers, and stays on its node.
    pub(super) fn restart(self, subject: &str, version: String, now: Duration) -> Self {
        let state = match self.state {
            State::Restore(restore) => State::Restore(restore.restart()),
            _ => State::New,
        };
        Self { attempts: self.attempts.restart(subject, version, now), state }
    }

    pub(super) fn begin(&mut self, action: &Action, now: Duration) {
        self.attempts.begin(action, now);
        if let (State::Restore(restore), Action::Run(work)) = (&mut self.state, action) {
            restore.begin(&work.task);
        }
    }

    pub(super) fn end(&mut self, result: Result<Reply, Problem>, now: Duration) {
        let Some(answer) = self.attempts.end(result, now) else { return };
        match &mut self.state {
            State::New => (),
            State::Probe(probe) => probe.record(answer, now),
            State::Upload(upload) => upload.record(answer),
            State::Deletion(deletion) => deletion.record(answer),
            State::Audit(audit) => audit.record(answer),
            State::Verification(verification) => verification.record(answer),
            State::Base(base) => base.record(&answer),
            State::Restore(restore) => restore.record(answer, &mut self.attempts, now),
        }
    }
}
