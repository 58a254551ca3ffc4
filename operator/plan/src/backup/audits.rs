//! Audit: the complete Backups of a target are looked up in its store in turn, so that a Backup does not
//! stay `Ready` after the store has lost it. The rate of lookups does not depend on the number of Backups.

use std::sync::Arc;
use std::time::Duration;

use basalt_calls::{BackupInfo, Outcome, Task};
use basalt_crds::backup::BackupPhase;
use basalt_crds::{Backup, BackupTarget};

use super::backups::{id_of, needs_plan, readiness, was_complete};
use super::targets::{is_ready, run};
use super::verification::has_damage;
use super::{Action, Answer, Attempts, BackupReason, Job, Pass, Problem, State, is_deleted, name, uid};

/// Pause after a Backup whose status was right. After a wrong status, the next lookup follows at once.
const AUDIT_INTERVAL: Duration = Duration::from_secs(20);

/// Result of a lookup in the store.
type Found = Result<Box<BackupInfo>, Problem>;

/// State of a target's audit.
pub(super) enum Audit {
    /// The target has no Backup to audit.
    Idle,
    /// The Backup with the UID `current` is looked up.
    LookingUp { current: String },
    /// The lookup has ended, and the Backup's status is corrected if it is wrong.
    Answered { current: String, found: Found, was_wrong: bool },
}

impl Audit {
    pub(super) fn record(&mut self, answer: Answer) {
        let Self::LookingUp { current } = self else { return };
        let found = match answer {
            Answer::Finished(Outcome::Backup(info)) => Ok(info),
            Answer::Failed(problem) | Answer::Silent(problem) => Err(problem),
            _ => return,
        };
        *self = Self::Answered { current: std::mem::take(current), found, was_wrong: false };
    }

    fn current(&self) -> Option<&str> {
        match self {
            Self::Idle => None,
            Self::LookingUp { current } | Self::Answered { current, .. } => Some(current.as_str()),
        }
    }
}

impl Pass<'_> {
    pub(super) fn audits(&mut self) {
        for target in self.view.targets {
            let subject = format!("audit-{}", uid(&target.metadata));
            let Job { mut attempts, state } = self.earlier.remove(&subject).unwrap_or_default();
            let mut audit = if let State::Audit(audit) = state { audit } else { Audit::Idle };
            let action = if attempts.is_busy() {
                None
            } else {
                self.audit(target, &subject, &mut audit, &mut attempts)
            };
            self.propose(&subject, attempts, State::Audit(audit), action);
        }
    }

    fn audit(
        &self,
        target: &Arc<BackupTarget>,
        job: &str,
        audit: &mut Audit,
        attempts: &mut Attempts,
    ) -> Option<Action> {
        let all =
            self.view.backups.iter().filter(|it| it.spec.target == name(&target.metadata) && is_audited(it));
        if let Some(backup) = all.clone().find(|it| Some(uid(&it.metadata)) == audit.current()) {
            let Audit::Answered { found, was_wrong, .. } = audit else {
                let task = Task::Describe { id: id_of(backup)? };
                return run(target, self.any_node(attempts).ok()?, job.to_owned(), task).ok();
            };
            if let Some(write) = self.correction(target, backup, found) {
                *was_wrong = true;
                return Some(write);
            }
        }
        let uids = all.map(|it| uid(&it.metadata));
        let next = uids.min_by_key(|uid| (Some(*uid) <= audit.current(), *uid));
        let was_wrong = matches!(audit, Audit::Answered { was_wrong: true, .. });
        attempts.succeed(self.view.uptime);
        attempts.due = self.view.uptime + if was_wrong { Duration::ZERO } else { AUDIT_INTERVAL };
        *audit = next.map_or(Audit::Idle, |next| Audit::LookingUp { current: next.to_owned() });
        None
    }

    /// Returns the write that corrects a Backup's status. Only "not found" and "damaged" fail the Backup,
    /// because other failures say nothing about the store's content.
    fn correction(&self, target: &BackupTarget, backup: &Arc<Backup>, found: &Found) -> Option<Action> {
        let status = backup.status.clone()?;
        let is_plain = status.conditions.iter().any(|it| it.reason == "Ready");
        let (phase, state) = match found {
            Ok(info) => (BackupPhase::Ready, readiness(&status, Some(info.as_ref()))),
            Err(problem) if problem.reason == BackupReason::BackupNotFound => {
                let message = "its target no longer has it: check the target's URL and endpoint, put the store's \
                    objects back, or delete this Backup";
                (BackupPhase::Failed, Problem::new(BackupReason::BackupNotFound, message))
            }
            Err(problem) if problem.reason == BackupReason::BackupDamaged => {
                (BackupPhase::Failed, problem.clone())
            }
            Err(problem) if problem.reason == BackupReason::BackupKeyNeeded && is_plain => {
                let message = "it is complete, but cannot be restored until the Secret of its target's \
                    spec.keySecret has the backup key of that time";
                (BackupPhase::Ready, Problem::new(BackupReason::Ready, message))
            }
            Err(_) if !is_ready(target) && is_plain => {
                let message = "it was complete, but may be gone: its BackupTarget cannot be read";
                (BackupPhase::Ready, Problem::new(BackupReason::Ready, message))
            }
            Err(_) => return None,
        };
        self.report(backup, status, phase, state)
    }
}

/// Returns true for a Backup that was complete, and whose status no other plan writes. A lookup cannot
/// refute the damage that a verification has found.
fn is_audited(backup: &Backup) -> bool {
    !is_deleted(&backup.metadata)
        && !needs_plan(backup)
        && backup.status.as_ref().is_some_and(|it| was_complete(it) && !has_damage(it))
}
