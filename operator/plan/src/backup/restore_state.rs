//! States of a restore: the search for the backup to fetch, and the fill of its import.

use std::collections::BTreeMap;
use std::time::Duration;

use basalt_calls::{BackupId, BackupInfo, Outcome, Task};
use basalt_crds::restore::RestorePhase;
use basalt_model::{KeyId, VolumeId};

use super::{Answer, Attempts, BackupReason, Problem, Reply};

/// State of a restore, beyond its status.
#[derive(Default)]
pub(super) struct RestoreState {
    pub(super) search: Search,
    pub(super) fill: Fill,
    pub(super) filled: Filled,
    /// Key that this attempt has given to the import's family.
    pub(super) supplied: Option<KeyId>,
    /// Start of each import's absence.
    pub(super) absent_since: BTreeMap<VolumeId, Duration>,
    /// End of the last repair of the complete import, and the phase at that time.
    pub(super) repaired: Option<(Duration, RestorePhase)>,
}

/// State of the search for the backup to fetch.
#[derive(Default)]
pub(super) enum Search {
    /// The store is asked, first for the backup that is being fetched.
    #[default]
    Open,
    /// The last backup could not be used, so a newer one may replace it.
    Doubted,
    /// The store has described the backup that it was asked for.
    Described(Box<BackupInfo>),
    /// The store has listed this backup as the newest of its history.
    Listed(Box<BackupInfo>),
}

/// State of the job that fills an import.
#[derive(Default)]
pub(super) enum Fill {
    #[default]
    Idle,
    /// The last job was to fill this import from this backup.
    Running { import: VolumeId, backup: BackupId },
    /// The job has found its backup damaged, and the Backup object has yet to show that.
    Damaged { backup: BackupId, message: String },
    /// The job has ended because its backup was deleted. A new job may fill this import from another backup.
    Orphaned(VolumeId),
}

/// Imports that jobs have filled under the present import name. A restored control plane may forget an
/// import, and create a second one with the same name.
#[derive(Default, Clone, Copy, PartialEq, Eq)]
pub(super) enum Filled {
    /// Several imports may have the name: a second was seen, or the name predates this operator's start.
    #[default]
    Unknown,
    Nothing,
    Only(VolumeId),
}

impl RestoreState {
    /// Returns the state after a change of the spec, which does not change the import's name.
    pub(super) fn restart(self) -> Self {
        Self { filled: self.filled, ..Self::default() }
    }

    pub(super) fn begin(&mut self, task: &Task) {
        if let Task::Restore { id, snapshot, .. } = task {
            self.fill = Fill::Running { import: *snapshot, backup: *id };
            let only = Filled::Only(*snapshot);
            self.filled = if [Filled::Nothing, only].contains(&self.filled) { only } else { Filled::Unknown };
        } else if matches!(self.fill, Fill::Running { .. }) {
            self.fill = Fill::Idle;
        }
    }

    pub(super) fn record(&mut self, answer: Answer, attempts: &mut Attempts, now: Duration) {
        match answer {
            Answer::Finished(Outcome::Backup(info)) => self.search = Search::Described(info),
            Answer::Finished(Outcome::Page(page)) => {
                if let Some(newest) = page.backups.into_iter().next() {
                    self.search = Search::Listed(Box::new(newest));
                } else {
                    let problem =
                        Problem::new(BackupReason::BackupNotFound, "the store has no backup of that volume");
                    self.refuse(problem, attempts, now);
                }
            }
            Answer::Finished(_) => attempts.succeed(now),
            Answer::Failed(problem) => self.fail(problem),
            Answer::Reply(Reply::Supplied(key)) => self.supplied = Some(key),
            Answer::Reply(_) | Answer::Silent(_) => (),
        }
    }

    /// Drops the backup that was found. The search goes on after a back-off.
    pub(super) fn refuse(&mut self, problem: Problem, attempts: &mut Attempts, now: Duration) {
        (self.search, self.supplied) = (Search::Doubted, None);
        attempts.fail(problem, now);
    }

    fn fail(&mut self, Problem { reason, message }: Problem) {
        self.supplied = None;
        if [BackupReason::BackupNotFound, BackupReason::BackupDamaged].contains(&reason) {
            self.search = Search::Doubted;
        }
        if let Fill::Running { import, backup } = self.fill {
            match reason {
                BackupReason::BackupNotFound => self.fill = Fill::Orphaned(import),
                BackupReason::BackupDamaged => self.fill = Fill::Damaged { backup, message },
                _ => (),
            }
        }
    }
}

impl Search {
    pub(super) fn found(&self) -> Option<&BackupInfo> {
        match self {
            Self::Open | Self::Doubted => None,
            Self::Described(info) | Self::Listed(info) => Some(info.as_ref()),
        }
    }
}

impl Fill {
    /// Returns the backup that the job has found damaged, with the message, once for each failure.
    pub(super) fn take_damage(&mut self) -> Option<(BackupId, String)> {
        let Self::Damaged { backup, message } = self else { return None };
        let damage = (*backup, std::mem::take(message));
        *self = Self::Idle;
        Some(damage)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fill(import: VolumeId) -> Task {
        Task::Restore { id: format!("{import}.{import}").parse().unwrap(), snapshot: import, base: None }
    }

    #[test]
    fn only_the_failure_of_a_fill_orphans_its_import_or_reports_damage() {
        let (mut state, import) = (RestoreState::default(), VolumeId::from_random(1));
        let lookup = Task::List { history: None, page: None };
        state.begin(&fill(import));
        state.begin(&lookup);
        state.fail(Problem::new(BackupReason::BackupNotFound, "gone"));
        assert!(matches!((&state.search, &state.fill), (Search::Doubted, Fill::Idle)));

        state.begin(&fill(import));
        state.fail(Problem::new(BackupReason::BackupNotFound, "gone"));
        state.begin(&lookup);
        state.fail(Problem::new(BackupReason::BackupDamaged, "bad index"));
        assert!(matches!(state.fill, Fill::Orphaned(orphan) if orphan == import));

        state.begin(&fill(import));
        state.fail(Problem::new(BackupReason::BackupDamaged, "bad pack"));
        assert_eq!(state.fill.take_damage().unwrap().1, "bad pack");
        assert!(state.fill.take_damage().is_none());
    }

    #[test]
    fn a_second_import_with_the_same_name_is_never_forgotten() {
        let [first, second] = [1, 2].map(VolumeId::from_random);
        let mut state = RestoreState { filled: Filled::Nothing, ..RestoreState::default() };
        for (import, expected) in [
            (first, Filled::Only(first)),
            (first, Filled::Only(first)),
            (second, Filled::Unknown),
            (second, Filled::Unknown),
        ] {
            state.begin(&fill(import));
            state = state.restart();
            assert!(state.filled == expected);
        }
    }
}
