//! Scheduled verification: in each round, a mover reads the histories of a target one after the other.
//!
//! The round is an annotation of the target, because Backups may live for less than its interval.

use std::collections::BTreeSet;
use std::sync::Arc;

use basalt_calls::{Task, Verdict, VerdictForm};
use basalt_crds::backup::BackupPhase;
use basalt_crds::{Backup, BackupStatus, BackupTarget, Condition, Conditions, Status};
use basalt_model::{FeatureLevel, VolumeId};
use k8s_openapi::jiff::Timestamp;
use serde_json::json;

use super::backups::{id_of, was_complete};
use super::restore_state::Fill;
use super::targets::{is_ready, run};
use super::{
    Action, Answer, Attempts, BackupReason, Change, Job, Object, Pass, Problem, State, annotate, annotation,
    is_deleted, name, uid,
};
use crate::draft::READY;
use crate::{events, release_0_3};

/// Condition of a Backup with the result of its last verification.
pub const VERIFIED: &str = "Verified";

/// Annotation of a BackupTarget: the start of its last round and, until that ends, a space and the history
/// that is read. Any other value asks for a round.
const ROUND_ANNOTATION: &str = "basalt.storage/verification";
/// Most histories in `status.damagedHistories`. Further ones cause no extra round of their own. The target
/// holds that list because the damaged Backups may be deleted.
const DAMAGED_MAX: usize = 1000;
/// Days between two rounds, unless the target has its own number or is read-only.
const INTERVAL_DAYS: u32 = 7;
/// Failed attempts in a row after which a round goes on with the next history.
const FAILURES_MAX: u32 = 6;

/// State of a target's round, as [`ROUND_ANNOTATION`] stores it.
enum Round {
    /// No round runs. The interval counts from the start of the last round, or from the target's creation.
    Idle { since: Timestamp },
    /// A user has asked for a round.
    Requested,
    /// One history is being verified.
    Running { began: Timestamp, history: VolumeId },
}

impl Round {
    fn of(target: &BackupTarget) -> Self {
        let Some(text) = annotation(&target.metadata, ROUND_ANNOTATION) else {
            let created = target.metadata.creation_timestamp.as_ref();
            return Self::Idle { since: created.map(|time| time.0).unwrap_or_default() };
        };
        let mut words = text.split(' ');
        match (words.next().map(str::parse::<Timestamp>), words.next().map(str::parse::<VolumeId>)) {
            (Some(Ok(since)), None) => Self::Idle { since },
            (Some(Ok(began)), Some(Ok(history))) => Self::Running { began, history },
            _ => Self::Requested,
        }
    }
}

/// State of the verification of one history.
pub(super) enum Verification {
    /// A node reads the history.
    Reading,
    /// The node has given its verdict, which the Backups have yet to show.
    Read(Verdict),
}

impl Verification {
    pub(super) fn record(&mut self, answer: Answer) {
        if let Answer::Finished(outcome) = answer {
            *self = Verdict::from_outcome(outcome).map_or(Self::Reading, Self::Read);
        }
    }
}

impl<'a> Pass<'a> {
    pub(super) fn verifications(&mut self) {
        for target in self.view.targets {
            let subject = format!("verify-{}", uid(&target.metadata));
            let round = annotation(&target.metadata, ROUND_ANNOTATION);
            let Job { mut attempts, state } = self.recall_version(&subject, round.unwrap_or_default());
            let state = if let State::Verification(state) = state { state } else { Verification::Reading };
            let action = if attempts.is_busy() { None } else { self.round(target, &state, &mut attempts) };
            self.propose(&subject, attempts, State::Verification(state), action);
        }
    }

    fn round(
        &self,
        target: &Arc<BackupTarget>,
        state: &Verification,
        attempts: &mut Attempts,
    ) -> Option<Action> {
        match Round::of(target) {
            Round::Running { began, history } => self.verify(target, began, history, state, attempts),
            Round::Idle { since } if !self.is_due(target, since) => None,
            Round::Idle { .. } | Round::Requested => Some(self.advance(target, self.view.now, None)),
        }
    }

    /// A start in the far future is from a wrong clock, and must not put the next round off.
    fn is_due(&self, target: &BackupTarget, began: Timestamp) -> bool {
        let default = if target.spec.read_only { 0 } else { INTERVAL_DAYS };
        let interval = u64::from(target.spec.verify_every_days.unwrap_or(default));
        let days = self.view.now.as_second().abs_diff(began.as_second()) / (24 * 3600);
        interval > 0 && (days >= interval || (days > 0 && self.has_unproven_repair(target)))
    }

    /// Returns true if a backup without a result follows a damaged backup. The later backup shares the
    /// damaged data if the store could not record the damage.
    fn has_unproven_repair(&self, target: &BackupTarget) -> bool {
        let damaged = damaged_histories(target);
        let is_unproven = |it: &BackupStatus| it.phase == Some(BackupPhase::Ready) && result(it).is_none();
        !damaged.is_empty()
            && self.complete_backups(name(&target.metadata)).any(|backup| {
                backup.status.as_ref().is_some_and(is_unproven)
                    && id_of(backup).is_some_and(|id| damaged.contains(&id.history))
            })
    }

    /// Returns the write that notes whether a history's newest verified backup is damaged, unless the target
    /// says so. Histories without Backups are forgotten.
    fn note_damage(&self, target: &Arc<BackupTarget>, history: VolumeId) -> Option<Action> {
        let all = || {
            self.complete_backups(name(&target.metadata))
                .filter_map(|it| Some((id_of(it)?.history, it.status.as_ref()?)))
        };
        let judged = all().filter(|(its, status)| *its == history && is_intact(status).is_some());
        let (_, newest) = judged.max_by_key(|(_, status)| status.taken_at.as_ref().map(|time| time.0))?;
        let old = damaged_histories(target);
        let is_damaged = |it: &VolumeId| if *it == history { has_damage(newest) } else { old.contains(it) };
        let new = BTreeSet::from_iter(all().map(|(its, _)| its).filter(is_damaged));
        let noted = new.iter().take(DAMAGED_MAX);
        if noted.clone().eq(&old) {
            return None;
        }
        let ids = Vec::from_iter(noted.map(ToString::to_string));
        let change = if release_0_3::may_roll_back(self.view.level) {
            release_0_3::write_damaged_histories(&target.metadata, &ids)
        } else {
            let mut status = target.status.clone().unwrap_or_default();
            status.damaged_histories = Some(ids);
            Change::Status(json!(status))
        };
        Some(Action::Write(Object::Target(Arc::clone(target)), change, Vec::new()))
    }

    /// Runs the job of a history, then writes its result to each Backup, and then moves the round on.
    fn verify(
        &self,
        target: &Arc<BackupTarget>,
        began: Timestamp,
        history: VolumeId,
        state: &Verification,
        attempts: &mut Attempts,
    ) -> Option<Action> {
        if attempts.has(BackupReason::MoverUnreachable) || !is_ready(target) {
            // An outage of the store or the node is no reason to give a history up.
            attempts.failures = attempts.failures.min(FAILURES_MAX - 1);
        }
        let read = match (state, attempts.problem.clone()) {
            (Verification::Read(verdict), _) => Ok(verdict),
            (Verification::Reading, Some(problem)) if attempts.failures >= FAILURES_MAX => Err(problem),
            (Verification::Reading, _) => {
                let job = format!("verify-{}-{}", uid(&target.metadata), began.as_second());
                let is_upgraded = self.view.level >= FeatureLevel::RELEASE_0_4;
                let form = if is_upgraded { VerdictForm::Typed } else { VerdictForm::PageToken };
                // The target's condition `Ready` reports a missing node and a folder without its probe.
                return run(target, self.any_node(attempts).ok()?, job, Task::Verify { history, form }).ok();
            }
        };
        let intact = format!("all of its data was read in the verification of {began}");
        let write = self.complete_backups(name(&target.metadata)).find_map(|backup| {
            let id = id_of(backup).filter(|id| id.history == history)?;
            match &read {
                Ok(verdict) if verdict.is_locked(id.backup) => {
                    let message =
                        "it was not read: add the backup key of that time to the Secret of spec.keySecret";
                    let is_unknown = !backup.status.as_ref().is_some_and(has_damage);
                    is_unknown.then(|| self.judge(backup, Status::Unknown, "VerificationFailed", message))?
                }
                Ok(verdict) => match verdict.of(id.backup)? {
                    Ok(()) => self.judge(backup, Status::True, "Intact", &intact),
                    Err(damage) => {
                        self.judge(backup, Status::False, BackupReason::BackupDamaged.as_str(), damage)
                    }
                },
                Err(_) if backup.status.as_ref().is_some_and(has_damage) => None,
                Err(problem) => self.judge(backup, Status::Unknown, "VerificationFailed", &problem.message),
            }
        });
        write
            .or_else(|| self.note_damage(target, history))
            .or_else(|| Some(self.advance(target, began, Some(history))))
    }

    /// Returns the write that fails a Backup whose data a restore has just found damaged. Each failure counts
    /// once, so that it cannot undo a later verification. Only a verification makes the Backup ready again.
    pub(super) fn pass_on_damage(&self, target: &str, fill: &mut Fill) -> Option<Action> {
        let (id, damage) = fill.take_damage()?;
        let backup = self
            .complete_backups(target)
            .find(|it| id_of(it) == Some(id) && !it.status.as_ref().is_some_and(has_damage))?;
        self.judge(
            backup,
            Status::False,
            BackupReason::BackupDamaged.as_str(),
            &format!("a restore has failed: {damage}"),
        )
    }

    /// Returns the write of a result, unless the Backup has it. The audit makes a repaired backup ready
    /// again, because only its manifest tells of holes.
    fn judge(&self, backup: &Arc<Backup>, state: Status, reason: &str, message: &str) -> Option<Action> {
        let old = backup.status.as_ref()?;
        let (mut status, generation) = (old.clone(), backup.metadata.generation.unwrap_or_default());
        let mut conditions = Conditions::new(&old.conditions, generation, self.view.now);
        old.conditions.iter().for_each(|it| conditions.keep(&it.type_));
        conditions.set(VERIFIED, state, reason, message);
        if state == Status::False {
            conditions.set(READY, state, reason, message);
            status.phase = Some(BackupPhase::Failed);
        }
        status.conditions = conditions.finish();
        if result(&status) == result(old) {
            return None;
        }
        let events = events::of_transition(&old.conditions, &status.conditions);
        Some(Action::Write(Object::Backup(Arc::clone(backup)), Change::Status(json!(status)), events))
    }

    /// Returns the write that turns a round to the history after `done`, or ends it.
    fn advance(&self, target: &Arc<BackupTarget>, began: Timestamp, done: Option<VolumeId>) -> Action {
        let histories =
            self.complete_backups(name(&target.metadata)).filter_map(|backup| Some(id_of(backup)?.history));
        let next = histories.filter(|history| Some(*history) > done).min();
        let round = format!("{began:.0}{}", next.map(|next| format!(" {next}")).unwrap_or_default());
        let change = annotate(&target.metadata, ROUND_ANNOTATION, round);
        Action::Write(Object::Target(Arc::clone(target)), change, Vec::new())
    }

    pub(super) fn complete_backups(&self, target: &str) -> impl Iterator<Item = &'a Arc<Backup>> {
        self.view.backups.iter().filter(move |it| {
            it.spec.target == target
                && !is_deleted(&it.metadata)
                && it.status.as_ref().is_some_and(was_complete)
        })
    }
}

/// Returns true if the last verification has found the backup damaged.
pub(super) fn has_damage(status: &BackupStatus) -> bool {
    result(status).is_some_and(|it| it.status == Status::False.as_str())
}

/// Returns the verdict of the last verification, if that has reached one.
pub(crate) fn is_intact(status: &BackupStatus) -> Option<bool> {
    result(status).filter(|it| it.status != Status::Unknown.as_str()).map(|_| !has_damage(status))
}

/// Adds to a target's problem that its round waits, if one is under way.
pub(super) fn mention_round(target: &BackupTarget, mut problem: Problem) -> Problem {
    if let Round::Running { began, .. } = Round::of(target) {
        problem.message = format!("{}, so the verification of {began} waits", problem.message);
    }
    problem
}

fn damaged_histories(target: &BackupTarget) -> BTreeSet<VolumeId> {
    match target.status.as_ref().and_then(|status| status.damaged_histories.as_ref()) {
        Some(ids) => ids.iter().filter_map(|id| id.parse().ok()).collect(),
        None => release_0_3::damaged_histories(&target.metadata),
    }
}

fn result(status: &BackupStatus) -> Option<&Condition> {
    status.conditions.iter().find(|it| it.type_ == VERIFIED)
}
