//! Consequences of a deletion: whether the data can be brought back, and which group snapshots break.

use std::collections::BTreeMap;

use basalt_crds::group_snapshot::TOKEN_PREFIX;
use basalt_model::{Placement, ReclaimPolicy, ReplicaSet, RunningTime, Snapshot, Volume};
use basalt_plan::claim_record::ClaimRecord;
use basalt_problems::Owners;
use maud::{Markup, html};

use crate::activity::Topic;
use crate::monitor::State;
use crate::web::actions::{Removable, Subject};

/// Outcome for deleted data, the worst first. docs/guide/deletion.md has the rules.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Outcome {
    /// Final, because the retention is 0.
    Erased,
    /// Final, because the trash takes no data whose replicas are all lost.
    Lost,
    /// Final, because the trash takes no backups, and no data that a restore has fetched.
    Bypassed,
    /// The cluster's retention, or the members of a group, have not been read.
    Unknown,
    /// In the trash for this many milliseconds.
    Trashed(u64),
    Retained,
}

/// Returns the notes for the form of an action; none for an action that deletes no data.
pub(super) fn of(state: &State, action: &str, subjects: &[Subject<'_>]) -> Markup {
    let owners = Owners::new(&state.records.volumes.items);
    let (mut outcomes, mut groups) = (BTreeMap::<Outcome, Vec<&str>>::new(), Vec::new());
    for subject in subjects {
        let outcome = match (action, subject) {
            ("delete", Subject::Volume(volume)) => of_volume(state, volume),
            ("discard", Subject::Volume(volume)) => by_retention(state, Some(*volume)),
            ("delete-snapshot", Subject::Snapshot(snapshot)) => {
                groups.extend(broken_group(state, snapshot));
                of_snapshot(state, &owners, snapshot)
            }
            (_, Subject::Removable(Removable::Group, name)) => match members(state, name) {
                None => Outcome::Unknown,
                Some(members) => {
                    for member in members {
                        let names = outcomes.entry(of_snapshot(state, &owners, member)).or_default();
                        names.push(member.name.as_str());
                    }
                    continue;
                }
            },
            (_, Subject::Removable(Removable::Backup, _)) => Outcome::Bypassed,
            (_, Subject::Removable(Removable::Volume, name)) if is_restore(state, name) => Outcome::Bypassed,
            _ => continue,
        };
        outcomes.entry(outcome).or_default().push(subject.name(state));
    }
    html! {
        @for (outcome, names) in &outcomes { (note(*outcome, &names.join(", "))) }
        @for words in &groups { p.banner.warn { (words) } }
    }
}

/// Returns true if the Volume of this name is a standby or restore.
pub(super) fn is_restore(state: &State, name: &str) -> bool {
    state.objects.activities_of(Topic::Restore).get(Topic::Restore.noun()).any(|it| it.name == name)
}

/// Returns the snapshots of a group, if the group is known.
fn members<'a>(state: &'a State, name: &str) -> Option<Vec<&'a Snapshot>> {
    let group =
        state.objects.activities_of(Topic::Group).get(Topic::Group.noun()).find(|it| it.name == name)?;
    Some(group.members.iter().filter_map(|id| state.records.snapshots.get(*id)).collect())
}

fn of_snapshot(state: &State, owners: &Owners<'_>, snapshot: &Snapshot) -> Outcome {
    match is_lost(state, snapshot.replicas(), &snapshot.placement) {
        true => Outcome::Lost,
        false => by_retention(state, owners.of(snapshot).volume()),
    }
}

fn of_volume(state: &State, volume: &Volume) -> Outcome {
    if volume.spec.reclaim == ReclaimPolicy::Retain || state.claims(volume).any(|it| it.is_retained) {
        Outcome::Retained
    } else if is_lost(state, volume.replicas(), &volume.placement) {
        Outcome::Lost
    } else {
        by_retention(state, Some(volume))
    }
}

/// A volume's own retention also holds for its snapshots and its kept content.
fn by_retention(state: &State, volume: Option<&Volume>) -> Outcome {
    match volume.and_then(|it| ClaimRecord::of(it).retention()).or(state.retention) {
        None => Outcome::Unknown,
        Some(RunningTime(0)) => Outcome::Erased,
        Some(RunningTime(time_ms)) => Outcome::Trashed(time_ms),
    }
}

fn is_lost(state: &State, replicas: ReplicaSet<'_>, main: &Placement) -> bool {
    replicas.is_lost(state.records.node(main.node.as_str()))
}

fn note(outcome: Outcome, names: &str) -> Markup {
    html! {
        @match outcome {
            Outcome::Erased => p.banner.bad {
                "This is final for " (names) ": the retention is 0, so the trash keeps nothing."
            },
            Outcome::Lost => p.banner.bad {
                "This is final for " (names) ": the trash keeps no data that is lost."
            },
            Outcome::Bypassed => p.banner.bad {
                "This is final for " (names) ": the trash keeps no backup, standby or restore."
            },
            Outcome::Unknown => p.banner.warn {
                "This may be final for " (names) ": the retention of the trash is not known."
            },
            Outcome::Trashed(time_ms) => p.note {
                "The trash keeps the data of " (names) " for " (RunningTime(time_ms).in_words())
                ". A pool that needs the space purges it earlier."
            },
            Outcome::Retained => p.note { "The data of " (names) " is retained, and keeps its space." },
        }
    }
}

/// Returns the warning for a snapshot that is a member of a group.
fn broken_group(state: &State, snapshot: &Snapshot) -> Option<String> {
    const LOSS: &str = "its volumes can then no longer be restored to one moment";
    let (index, name) = (state.objects.activities_of(Topic::Group), &snapshot.name);
    if let Some(group) = index.get(Topic::Group.noun()).find(|it| it.members.contains(&snapshot.id)) {
        return Some(format!("Deleting {name} breaks the group snapshot {}: {LOSS}.", group.name));
    }
    // A user who may not list the groups still gets a warning.
    let is_for_group = snapshot.uid.as_ref().is_some_and(|uid| uid.as_str().starts_with(TOKEN_PREFIX));
    (is_for_group && !index.is_loaded).then(|| format!("Deleting {name} may break a group snapshot: {LOSS}."))
}
