//! Garbage collection of the snapshots that backups and restores have made.
//!
//! An object names each such snapshot before it is created, so one that no object names is garbage.
//! The snapshot of a complete backup stays as the base of the next one, and is marked as expendable. A backup
//! never reads the data of its base, and goes on without one that is lost, so the mark stays to the end.

use std::collections::{BTreeMap, BTreeSet};

use basalt_crds::backup::BackupPhase;
use basalt_model::{Mutation, Snapshot, VolumeId};

use super::backups::{id_of, is_own, snapshot_name};
use super::restores::import_name;
use super::verification::has_damage;
use super::{Action, Answer, Job, Pass, Reply, State, internal_owner, is_deleted, is_lost};
use crate::RejectionKind;

/// State of the mark that makes a base expendable.
pub(super) enum Base {
    Unmarked,
    Marked,
}

impl Base {
    pub(super) fn record(&mut self, answer: &Answer) {
        if matches!(answer, Answer::Reply(Reply::Marked)) {
            *self = Self::Marked;
        }
    }
}

impl<'a> Pass<'a> {
    pub(super) fn clean_up(&mut self) {
        if self.internal.is_empty() {
            return;
        }
        let (mut needed, bases) = self.needed_by_backups();
        for base in bases {
            needed.insert(base.id);
            self.mark_expendable(base);
        }
        needed.extend(self.needed_by_restores());
        let garbage: Vec<_> =
            self.internal.values().copied().filter(|it| !it.is_going() && !needed.contains(&it.id)).collect();
        for snapshot in garbage {
            let subject = snapshot.id.to_string();
            let Job { attempts, state } = self.earlier.remove(&subject).unwrap_or_default();
            let delete = Mutation::DeleteSnapshot { name: snapshot.name.clone(), uid: internal_owner() };
            self.propose(&subject, attempts, state, Some(Action::Mutate(Box::new(delete))));
        }
    }

    /// Asks for the mark once in each epoch of the base, because a recovered control plane may have lost it.
    fn mark_expendable(&mut self, base: &Snapshot) {
        let subject = base.id.to_string();
        let Job { attempts, state } = self.recall_version(&subject, &base.epoch.to_string());
        let mark = if let State::Base(mark) = state { mark } else { Base::Unmarked };
        let action = matches!(mark, Base::Unmarked).then_some(Action::MarkExpendable(base.id));
        self.propose(&subject, attempts, State::Base(mark), action);
    }

    /// Returns the snapshots of unfinished backups, and one base for each volume and target.
    fn needed_by_backups(&self) -> (BTreeSet<VolumeId>, Vec<&'a Snapshot>) {
        let (mut needed, mut short_of_room) = (BTreeSet::new(), BTreeSet::new());
        let mut bases = BTreeMap::<_, &Snapshot>::new();
        for backup in self.view.backups.iter().filter(|backup| !is_deleted(&backup.metadata)) {
            let (Some(id), Some(status)) = (id_of(backup), &backup.status) else { continue };
            if status.conditions.iter().any(|ready| ready.reason == RejectionKind::Exhausted.reason()) {
                short_of_room.insert(id.history);
            }
            let Some(&snapshot) = self.internal.get(snapshot_name(id).as_str()) else { continue };
            match status.phase {
                Some(BackupPhase::Failed) if !has_damage(status) => (),
                Some(BackupPhase::Ready | BackupPhase::Failed) => {
                    let base = bases.entry((&backup.spec.target, id.history)).or_insert(snapshot);
                    *base = std::cmp::max_by_key(*base, snapshot, |it| it.created);
                }
                _ => needed.extend(is_own(backup, id).then_some(snapshot.id)),
            }
        }
        // The control plane deletes a base if that gives room. It does not know what several bases share.
        short_of_room.retain(|history| bases.keys().filter(|(_, of)| of == history).count() > 1);
        bases.retain(|(target, history), base| {
            self.writable(target).is_ok() && !short_of_room.contains(history) && self.is_useful(base)
        });
        (needed, bases.into_values().collect())
    }

    /// Returns true if a base can shorten the next backup, and is in no drain's way.
    fn is_useful(&self, base: &Snapshot) -> bool {
        let is_beside_volume = self
            .volume_of(base.source)
            .is_some_and(|volume| volume.placements().any(|at| base.placements().any(|own| own == at)));
        is_beside_volume && !is_lost(base) && !self.is_drained(base)
    }

    /// Returns the imports of the Volumes whose own data does not exist yet.
    fn needed_by_restores(&self) -> Vec<VolumeId> {
        let mut names = Vec::new();
        for object in self.view.objects {
            let Some(status) = &object.status else { continue };
            let Some(restore) = &status.restore else { continue };
            let id = status.volume_id.as_ref().and_then(|id| id.parse::<VolumeId>().ok());
            if !id.and_then(|id| self.view.records.volumes.get(&id)).is_some_and(|volume| volume.provisioned)
            {
                // An import on a dead disk is deleted once the next fetch has begun, because that fetch may
                // need the replacement disk.
                let is_replaced = |name: &str| {
                    restore.fetching.is_some()
                        && self.internal.get(name).is_some_and(|it| self.blocks_replacement(it))
                };
                let held = restore.snapshot.clone().filter(|name| !is_replaced(name));
                names.extend(held.into_iter().chain(import_name(object, restore)));
            }
        }
        names.iter().filter_map(|name| Some(self.internal.get(name.as_str())?.id)).collect()
    }
}
