//! Pacing of a job, which is the same for all kinds: the action in flight, the node and the back-off.

use std::time::Duration;

use basalt_calls::{JobState, Outcome, Progress};
use basalt_model::NodeName;

use super::{Action, BackupReason, Problem, Reply};
use crate::Definition;

/// Pause between two polls of a job, and before a mutation that the view does not show is repeated.
const POLL_PAUSE: Duration = Duration::from_millis(500);
/// Pause after a failed write.
const WRITE_PAUSE: Duration = Duration::from_secs(3);
/// Longest back-off.
const RETRY_SECONDS_MAX: u64 = 20;
/// Longest back-off after damage, where an attempt may read much and seldom helps.
const DAMAGED_SECONDS_MAX: u64 = 300;
/// Number of unanswered calls after which another node is asked. Until then the job may still run.
const SILENCES_MAX: u32 = 4;
/// Number of answers `Queued` in a row from which a job is parked, and the pause between its polls.
const PARKED_AFTER: u32 = 3;
const PARKED_PAUSE: Duration = Duration::from_secs(5);

/// Timers, failures and node of one job.
#[derive(Default)]
pub(super) struct Attempts {
    /// Versions of the specs that the answers are about.
    version: String,
    /// Hash of the subject, which spreads jobs over nodes and retries over time.
    pub(super) spread: u8,
    in_flight: Option<InFlight>,
    /// Start of the last action.
    pub(super) served: Duration,
    /// Earliest time of the next action other than a write.
    pub(super) due: Duration,
    write_due: Duration,
    /// Last request for a retry that was followed.
    retry: Option<String>,
    /// Last problem. It stays until an attempt makes progress.
    pub(super) problem: Option<Problem>,
    pub(super) failures: u32,
    /// Node of the present job.
    pub(super) node: Option<NodeName>,
    /// Number of times that another node was asked for.
    pub(super) moves: usize,
    turn: Turn,
    /// Furthest progress of the present step.
    progress: Option<Progress>,
    /// Time of the last progress, from which a promotion counts its timeout.
    pub(super) stalled_since: Duration,
}

/// Result of an action that may change the state of its job.
pub(super) enum Answer {
    /// The node has finished the task.
    Finished(Outcome),
    /// The attempt has failed, and the next one runs on another node.
    Failed(Problem),
    /// The call was not answered. The task may still run, so the attempt goes on.
    Silent(Problem),
    /// An action that needs no node has succeeded.
    Reply(Reply),
}

/// Right to change a history in the store, which one job has at a time.
#[derive(Default, Clone, Copy)]
enum Turn {
    #[default]
    Waiting,
    /// The node has answered `Queued` this many times in a row.
    Held { queued: u32 },
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum InFlight {
    Write,
    Other,
}

impl Attempts {
    /// Ends all waits and forgets the failures. The node and the turn stay, because a task may still run.
    pub(super) fn restart(self, subject: &str, version: String, now: Duration) -> Self {
        let spread = subject.bytes().fold(0, u8::wrapping_add);
        let turn = if self.has_turn() { Turn::Held { queued: 0 } } else { Turn::Waiting };
        Self { version, spread, node: self.node, turn, served: now, stalled_since: now, ..Self::default() }
    }

    pub(super) fn is_busy(&self) -> bool {
        self.in_flight.is_some()
    }

    /// Returns true if the job has to restart for this version. An action in flight ends first.
    pub(super) fn is_outdated(&self, version: &str) -> bool {
        !self.is_busy() && self.version != version
    }

    pub(super) fn has_turn(&self) -> bool {
        matches!(self.turn, Turn::Held { .. })
    }

    pub(super) fn set_turn(&mut self, is_held: bool) {
        if is_held != self.has_turn() {
            self.turn = if is_held { Turn::Held { queued: 0 } } else { Turn::Waiting };
        }
    }

    /// Returns true if the job has its turn, and waits behind long jobs on its node.
    pub(super) fn is_parked(&self) -> bool {
        matches!(self.turn, Turn::Held { queued } if queued >= PARKED_AFTER)
    }

    /// Returns the progress for a status, in which 100 means complete.
    pub(super) fn percent(&self) -> Option<i32> {
        self.progress.map(|progress| progress.percent().min(99).into())
    }

    /// Ends the back-off once for each request. An action in flight may have begun before the repair, so the
    /// request waits for its end.
    pub(super) fn retry_on_request(&mut self, request: Option<&str>, now: Duration) {
        if !self.is_busy() && self.retry.as_deref() != request {
            (self.retry, self.due) = (request.map(str::to_owned), now);
        }
    }

    pub(super) fn has(&self, reason: BackupReason) -> bool {
        self.problem.as_ref().is_some_and(|problem| problem.reason == reason)
    }

    pub(super) fn allows(&self, action: &Action, now: Duration) -> bool {
        !self.is_busy() && now >= if matches!(action, Action::Write(..)) { self.write_due } else { self.due }
    }

    pub(super) fn begin(&mut self, action: &Action, now: Duration) {
        self.in_flight =
            Some(if matches!(action, Action::Write(..)) { InFlight::Write } else { InFlight::Other });
        self.served = now;
    }

    /// Sets the timers after an action, and returns the part of its result that concerns the job's state.
    pub(super) fn end(&mut self, result: Result<Reply, Problem>, now: Duration) -> Option<Answer> {
        if self.in_flight.take() == Some(InFlight::Write) {
            self.write_due = if result.is_ok() { now } else { now + WRITE_PAUSE };
            return None;
        }
        match result {
            Ok(Reply::Job(state)) => self.follow(*state, now),
            Ok(Reply::Definition(Definition::Unknown { message })) => {
                Some(self.fail(Problem::new(BackupReason::DefinitionUnknown, message), now))
            }
            Ok(reply) => {
                if matches!(reply, Reply::Done) {
                    self.succeed(now);
                }
                if matches!(reply, Reply::Done | Reply::Supplied(_)) {
                    self.due = now + POLL_PAUSE;
                }
                Some(Answer::Reply(reply))
            }
            Err(problem) => Some(self.fail(problem, now)),
        }
    }

    fn follow(&mut self, state: JobState, now: Duration) -> Option<Answer> {
        self.problem.take_if(|problem| problem.reason == BackupReason::MoverUnreachable);
        if let Turn::Held { queued } = &mut self.turn {
            *queued = if state == JobState::Queued { queued.saturating_add(1) } else { 0 };
        }
        match state {
            JobState::Queued if self.is_parked() => self.due = now + PARKED_PAUSE,
            JobState::Queued => (self.due, self.stalled_since) = (now + POLL_PAUSE, now),
            JobState::Running { progress } => {
                if progress.done > self.progress.unwrap_or_default().done {
                    self.succeed(now);
                    self.progress = Some(progress);
                }
                self.due = now + POLL_PAUSE;
            }
            JobState::Done(outcome) => return Some(Answer::Finished(outcome)),
            JobState::Failed(failure) => return Some(self.fail(failure.into(), now)),
        }
        None
    }

    /// Forgets the failures and the progress of a step that is over.
    pub(super) fn succeed(&mut self, now: Duration) {
        (self.problem, self.failures, self.progress) = (None, 0, None);
        self.stalled_since = now;
    }

    /// Backs off. Unless the task may still run, the next attempt is on another node.
    pub(super) fn fail(&mut self, problem: Problem, now: Duration) -> Answer {
        let most = if problem.reason == BackupReason::BackupDamaged {
            DAMAGED_SECONDS_MAX
        } else {
            RETRY_SECONDS_MAX
        };
        let delay = Duration::from_secs(2_u64.saturating_pow(self.failures).min(most));
        self.due = now + delay + delay * u32::from(self.spread) / 1024;
        self.failures = self.failures.saturating_add(1);
        self.problem = Some(problem.clone());
        if problem.reason == BackupReason::MoverUnreachable {
            self.stalled_since = self.due;
            if !self.failures.is_multiple_of(SILENCES_MAX) {
                return Answer::Silent(problem);
            }
        }
        self.move_on();
        self.turn = Turn::Waiting;
        Answer::Failed(problem)
    }

    pub(super) fn move_on(&mut self) {
        self.moves += usize::from(self.node.take().is_some());
    }

    /// Stays with the job's node while that is a candidate.
    pub(super) fn choose(&mut self, candidates: &[&NodeName]) -> Option<NodeName> {
        if !self.node.as_ref().is_some_and(|node| candidates.contains(&node)) {
            self.node = Some(candidates[self.moves.checked_rem(candidates.len())?].clone());
        }
        self.node.clone()
    }
}
