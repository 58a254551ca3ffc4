//! Probes of backup targets, and jobs for them.

use std::sync::Arc;
use std::time::Duration;

use basalt_calls::{Outcome, Task};
use basalt_crds::{BackupTarget, BackupTargetStatus, Conditions, Status};
use basalt_model::{FeatureLevel, NodeName};
use serde_json::json;

use super::verification::mention_round;
use super::{
    Action, Answer, Attempts, BackupReason, Change, Job, Object, Pass, Problem, State, Work, name, uid,
};
use crate::draft::READY;
use crate::events;

/// Pause after a probe that succeeded.
const PROBE_INTERVAL: Duration = Duration::from_secs(60);
/// Pause between two probes that write to a bucket. Each leaves a delete marker if the bucket has versions.
const WRITE_INTERVAL: Duration = Duration::from_secs(24 * 3600);

/// State of a target's probe.
#[derive(Default)]
pub(super) enum Probe {
    /// The probe writes to the store, unless the target is read-only.
    #[default]
    Writing,
    /// The probe only reads, because the bucket has taken a write within [`WRITE_INTERVAL`].
    Reading { write_due: Duration },
    /// The probe has passed, and the status has yet to show that.
    Passed { folder_id: Option<String>, write_due: Duration },
}

impl Probe {
    pub(super) fn record(&mut self, answer: Answer, now: Duration) {
        match answer {
            Answer::Finished(Outcome::Probed { folder_id }) => {
                let write_due = match *self {
                    Self::Reading { write_due } => write_due,
                    _ => now + WRITE_INTERVAL,
                };
                *self = Self::Passed { folder_id, write_due };
            }
            // After a failure, the same URL may lead to another store.
            Answer::Failed(problem) if problem.reason != BackupReason::MoverUnreachable => {
                *self = Self::Writing;
            }
            _ => (),
        }
    }
}

/// Returns true if the last probe of a target has succeeded.
pub(super) fn is_ready(target: &BackupTarget) -> bool {
    let mut conditions = target.status.iter().flat_map(|status| &status.conditions);
    conditions.any(|it| it.type_ == READY && it.status == Status::True.as_str())
}

impl<'a> Pass<'a> {
    pub(super) fn targets(&mut self) {
        for target in self.view.targets {
            let Job { mut attempts, state } = self.recall(&target.metadata, "");
            let mut probe = if let State::Probe(probe) = state { probe } else { Probe::default() };
            let action = self.probe(target, &mut probe, &mut attempts);
            self.propose(uid(&target.metadata), attempts, State::Probe(probe), action);
        }
    }

    fn probe(
        &self,
        target: &Arc<BackupTarget>,
        probe: &mut Probe,
        attempts: &mut Attempts,
    ) -> Option<Action> {
        let (old, generation) = (target.status.clone().unwrap_or_default(), target.metadata.generation);
        let mut status = BackupTargetStatus { observed_generation: generation, ..old.clone() };
        let mut conditions = Conditions::new(&old.conditions, generation.unwrap_or_default(), self.view.now);
        let node = self.any_node(attempts).map_err(|problem| mention_round(target, problem));
        if let Probe::Passed { folder_id, .. } = &*probe {
            status.folder_id = status.folder_id.or_else(|| folder_id.clone());
            let is_upgrading = self.view.level < FeatureLevel::ENCRYPTED_BACKUPS;
            let message = if is_upgrading && target.spec.key_secret.is_some() {
                "the store has passed its probe; its key encrypts whole backups only from feature level 21 on"
            } else {
                "the store has passed its probe"
            };
            conditions.set(READY, Status::True, "Reachable", message);
        } else if let Some(problem) = node.as_ref().err().or(attempts.problem.as_ref()) {
            conditions.set(READY, Status::False, problem.reason.as_str(), problem.message.clone());
        } else if old.observed_generation == generation {
            conditions.keep(READY);
        } else {
            conditions.set(READY, Status::Unknown, "Pending", "the store is being probed");
        }
        status.conditions = conditions.finish();
        if status != old {
            let events = events::of_transition(&old.conditions, &status.conditions);
            return Some(Action::Write(
                Object::Target(Arc::clone(target)),
                Change::Status(json!(status)),
                events,
            ));
        }
        if let Probe::Passed { write_due, .. } = *probe {
            attempts.succeed(self.view.uptime);
            // The nodes take turns, which finds a node that cannot use the store.
            attempts.move_on();
            attempts.due = self.view.uptime + PROBE_INTERVAL;
            let only_reads = attempts.due < write_due && !target.spec.url.starts_with("file:");
            *probe = if only_reads { Probe::Reading { write_due } } else { Probe::Writing };
        }
        let mut target = Arc::clone(target);
        if matches!(probe, Probe::Reading { .. }) {
            Arc::make_mut(&mut target).spec.read_only = true;
        }
        let name = format!("probe-{}-{}", uid(&target.metadata), generation.unwrap_or_default());
        Some(Action::Run(Box::new(Work { node: node.ok()?, name, target, task: Task::Probe })))
    }

    pub(super) fn target(&self, wanted: &str) -> Result<&'a Arc<BackupTarget>, Problem> {
        let found = self.view.targets.iter().find(|target| name(&target.metadata) == wanted);
        found.ok_or_else(|| {
            Problem::new(
                BackupReason::TargetNotFound,
                format!("there is no BackupTarget {wanted}: create it"),
            )
        })
    }

    pub(super) fn writable(&self, wanted: &str) -> Result<&'a Arc<BackupTarget>, Problem> {
        Some(self.target(wanted)?).filter(|target| !target.spec.read_only).ok_or_else(|| {
            Problem::new(
                BackupReason::TargetReadOnly,
                format!("BackupTarget {wanted} has spec.readOnly: choose another one"),
            )
        })
    }
}

/// Returns the action for a job. A folder is used only after its first probe, which gives it its identity.
pub(super) fn run(
    target: &Arc<BackupTarget>,
    node: NodeName,
    job: String,
    task: Task,
) -> Result<Action, Problem> {
    let status = target.status.as_ref();
    if target.spec.url.starts_with("file:") && status.is_none_or(|status| status.folder_id.is_none()) {
        match status.and_then(|status| status.conditions.first()) {
            Some(ready) if ready.status == Status::True.as_str() => (),
            Some(ready) if ready.status == Status::False.as_str() => {
                return Err(Problem::invalid_target(&ready.message));
            }
            _ => return Err(Problem::new(BackupReason::Pending, "the target is being probed")),
        }
    }
    Ok(Action::Run(Box::new(Work { node, name: job, target: Arc::clone(target), task })))
}

/// Checks that the target has a backup key if the data is encrypted.
pub(super) fn check_key(target: &BackupTarget, is_encrypted: bool) -> Result<(), Problem> {
    if is_encrypted && target.spec.key_secret.is_none() {
        let name = name(&target.metadata);
        return Err(Problem::no_key(format!(
            "the volume is encrypted: set spec.keySecret of BackupTarget {name}"
        )));
    }
    Ok(())
}
