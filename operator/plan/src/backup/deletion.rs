//! Deletion of a `Backup`: the only path on which the operator deletes anything in a store.

use std::collections::BTreeSet;
use std::sync::Arc;

use basalt_calls::{BackupId, Outcome, Task};
use basalt_crds::backup::BackupPhase;
use basalt_crds::volume::ReclaimPolicy;
use basalt_crds::{Backup, BackupStatus};
use serde_json::json;

use super::backups::{id_of, is_own, job_name, other_finalizers, was_complete};
use super::restores::needed_backup;
use super::targets::run;
use super::{Action, Answer, Attempts, BackupReason, Change, Object, Pass, Problem, Reply, is_deleted, name};
use crate::definition::Cause;
use crate::object::Facts;
use crate::{Definition, Event, EventKind};

/// Returns true if a backup is looked up before its deletion, which would also succeed in the wrong store.
/// The status of a complete backup keeps its progress until the store has confirmed it.
#[must_use]
pub fn needs_lookup(status: &BackupStatus) -> bool {
    was_complete(status) && status.progress.is_some()
}

/// State of a Backup's deletion.
pub(super) enum Deletion {
    /// The definition (CRD) has yet to be read. Its removal deletes every Backup, and must keep their data.
    Unchecked,
    /// The definition has been read.
    Checked(Definition),
    /// The lookup has found the backup in the store, intact or damaged.
    Found(Definition),
    /// The store has deleted the backup.
    Deleted,
}

impl Deletion {
    pub(super) fn record(&mut self, answer: Answer) {
        *self = match (answer, self.definition().cloned()) {
            (Answer::Reply(Reply::Definition(definition)), _) => Self::Checked(definition),
            (Answer::Finished(Outcome::Deleted), _) => Self::Deleted,
            (
                Answer::Finished(_) | Answer::Failed(Problem { reason: BackupReason::BackupDamaged, .. }),
                Some(read),
            ) => Self::Found(read),
            _ => return,
        };
    }

    fn definition(&self) -> Option<&Definition> {
        match self {
            Self::Unchecked | Self::Deleted => None,
            Self::Checked(definition) | Self::Found(definition) => Some(definition),
        }
    }
}

impl<'a> Pass<'a> {
    /// Plans for a deleted object. `named` has the backups of the objects that are not deleted.
    pub(super) fn delete(
        &mut self,
        backup: &'a Arc<Backup>,
        named: &BTreeSet<BackupId>,
        deletion: &Deletion,
        attempts: &mut Attempts,
    ) -> Option<Action> {
        let mut status = backup.status.clone().unwrap_or_default();
        // The status names a node before that node is asked to send anything.
        let stored = id_of(backup).filter(|id| !is_own(backup, *id) || status.node.is_some());
        let Some(id) = stored.filter(|_| !matches!(deletion, Deletion::Deleted)) else {
            return Some(release(backup, Vec::new()));
        };
        if let Some(why) = self.why_retained(backup, id, named, deletion) {
            let note = format!("backup {id} is left in the store, because {why}");
            return Some(release(
                backup,
                vec![Event { kind: EventKind::Normal, reason: "BackupRetained".to_owned(), note }],
            ));
        }
        let is_unconfirmed = needs_lookup(&status);
        if is_unconfirmed && attempts.has(BackupReason::BackupNotFound) {
            let note =
                format!("its target does not have backup {id}: if the store has moved, the data stays there");
            let event = Event { kind: EventKind::Warning, reason: "BackupNotDeleted".to_owned(), note };
            return Some(release(backup, vec![event]));
        }
        if matches!(deletion, Deletion::Found(_)) {
            status.progress = None;
        }
        let action = if matches!(deletion, Deletion::Unchecked) {
            Ok(Action::ReadDefinition)
        } else if is_unconfirmed {
            self.remove(backup, id, Task::Describe { id }, attempts)
        } else {
            let is_full = attempts.has(BackupReason::NoSpaceLeft);
            let others =
                if is_full { self.other_deletions(backup, id, named, deletion) } else { BTreeSet::new() };
            let others = others.iter().map(|other| other.backup).collect();
            self.remove(backup, id, Task::Delete { id, others }, attempts)
        };
        let state = match action.as_ref().err().or(attempts.problem.as_ref()) {
            Some(Problem { reason, message }) => Problem::new(
                *reason,
                format!("{message}. To delete only the object, set spec.reclaimPolicy: Retain"),
            ),
            None => Problem::new(BackupReason::Deleting, "its data is being deleted"),
        };
        status.failures = attempts.failures;
        self.report(backup, status, BackupPhase::Deleting, state).or(action.ok())
    }

    /// Returns the other backups of the history that are being deleted. A deletion in a full store names
    /// them, because their manifests may be gone already.
    fn other_deletions(
        &self,
        backup: &Backup,
        id: BackupId,
        named: &BTreeSet<BackupId>,
        deletion: &Deletion,
    ) -> BTreeSet<BackupId> {
        let all = self.view.backups.iter();
        let deleted = all.filter(|it| is_deleted(&it.metadata) && it.spec.target == backup.spec.target);
        let others = deleted.filter_map(|other| {
            let its = id_of(other).filter(|its| its.history == id.history && *its != id)?;
            self.why_retained(other, its, named, deletion).is_none().then_some(its)
        });
        others.collect()
    }

    fn why_retained(
        &self,
        backup: &Backup,
        id: BackupId,
        named: &BTreeSet<BackupId>,
        deletion: &Deletion,
    ) -> Option<&'static str> {
        let facts = Facts::of(&backup.metadata, 0);
        let cause = deletion.definition().map(|definition| facts.map(|facts| definition.cause(&facts)));
        match backup.spec.reclaim_policy {
            Some(ReclaimPolicy::Retain) => Some("spec.reclaimPolicy is Retain"),
            None if !is_own(backup, id) => Some("this object only adopted it"),
            _ if named.contains(&id) => Some("another Backup names it"),
            _ if self.writable(&backup.spec.target).is_err() => Some("its target is gone or read-only"),
            _ if cause.is_some_and(|cause| cause != Some(Cause::Deleted)) => {
                Some("the definition (CRD) is deleted")
            }
            _ => None,
        }
    }

    fn remove(
        &mut self,
        backup: &'a Backup,
        id: BackupId,
        task: Task,
        attempts: &mut Attempts,
    ) -> Result<Action, Problem> {
        if let Some(volume) = self.view.objects.iter().find(|volume| needed_backup(volume) == Some(id)) {
            let message = format!("Volume {} is being restored from it", name(&volume.metadata));
            return Err(Problem::new(BackupReason::BackupInUse, message));
        }
        let node = self.any_node(attempts)?;
        self.take_turn(backup, id.history, &node, attempts)?;
        run(self.writable(&backup.spec.target)?, node, job_name(backup), task)
    }
}

fn release(backup: &Arc<Backup>, events: Vec<Event>) -> Action {
    let patch = json!({"finalizers": other_finalizers(backup)});
    Action::Write(Object::Backup(Arc::clone(backup)), Change::Metadata(patch), events)
}
