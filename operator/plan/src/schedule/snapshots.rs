//! The task `Snapshot`, and its retention.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use basalt_crds::schedule::Run;
use basalt_crds::snapshot::SnapshotPhase;
use basalt_crds::volume::{ReclaimPolicy, VolumePhase};
use basalt_crds::{Condition, Schedule, Snapshot, SnapshotSpec, Status, Volume};
use basalt_model::FeatureLevel;

use super::{Action, Observed, READY, Step, name, origin};

/// Running time after which a run fails, and a snapshot that was not taken is deleted.
pub(super) const TIMEOUT_SECONDS: i64 = 600;
/// Limit on a volume's failing snapshots. With this many untaken ones, it gets no other. Beyond this many
/// faulted ones, each new snapshot replaces its faulted predecessor.
const FAILING_MAX: usize = 3;

/// Returns the number of Snapshots in the cluster at which schedules fail. The rest of the control plane's
/// limit is left to users and clones.
fn total_max(observed: &Observed) -> usize {
    if observed.level >= Some(FeatureLevel::MORE_SNAPSHOTS) { 250_000 } else { 60_000 }
}

/// Snapshots of one schedule.
pub(super) struct Snapshots<'a> {
    schedule: &'a Schedule,
    observed: &'a Observed,
    running_seconds: i64,
    /// By the name of the volume, newest first.
    own: BTreeMap<&'a str, Vec<Own<'a>>>,
    /// Number of snapshots that may still be created.
    room: usize,
}

/// Snapshot under the schedule's retention.
struct Own<'a> {
    object: &'a Arc<Snapshot>,
    run: i64,
    age_seconds: i64,
}

impl<'a> Snapshots<'a> {
    pub(super) fn new(schedule: &'a Schedule, observed: &'a Observed, running_seconds: i64) -> Self {
        let mut own = BTreeMap::<_, Vec<_>>::new();
        for object in observed.snapshots.values() {
            if let Some((run, since)) = origin::of(schedule, &object.metadata)
                && object.spec.reclaim_policy == ReclaimPolicy::Delete
                && object.spec.snapshot_id.is_none()
            {
                let age_seconds = running_seconds.saturating_sub(since);
                own.entry(object.spec.volume.as_str()).or_default().push(Own { object, run, age_seconds });
            }
        }
        own.values_mut().for_each(|list| list.sort_by_key(|one| Reverse(one.run)));
        let room = total_max(observed).saturating_sub(observed.snapshots.len());
        Self { schedule, observed, running_seconds, own, room }
    }

    pub(super) fn count(&self) -> usize {
        self.own.values().map(Vec::len).sum()
    }

    /// Returns the deletions that the retention asks for.
    pub(super) fn expired(&self, age_seconds: Option<i64>) -> Vec<Action> {
        let count = self.schedule.spec.retention.as_ref().and_then(|retention| retention.count);
        let restoring = self.observed.volumes.values().filter(|volume| !is_served(volume));
        let sources = restoring.filter_map(|volume| Some(&volume.spec.source.as_ref()?.snapshot));
        let unfinished =
            self.observed.backups.iter().flatten().filter(|(_, it)| super::backups::is_under_way(it));
        let sources = sources.chain(unfinished.filter_map(|(_, backup)| backup.spec.snapshot.as_ref()));
        let in_use: BTreeSet<&str> = sources.chain(&self.observed.imported).map(String::as_str).collect();
        let mut actions = Vec::new();
        for (volume, list) in &self.own {
            let faulted = list.iter().filter(|one| is_faulted(one.object)).count();
            let is_replaced = faulted > FAILING_MAX
                && self.observed.volumes.get(*volume).is_some_and(|volume| is_served(volume));
            // By id, so that a new volume of the same name pushes no snapshot of the old one out.
            let mut ready = BTreeMap::<_, u32>::new();
            for one in list.iter().filter(|one| one.object.metadata.deletion_timestamp.is_none()) {
                let id = one.object.status.as_ref().and_then(|status| status.volume_id.as_deref());
                // A revert changes the id, but makes no new volume.
                let owner =
                    self.observed.volumes.get(*volume).filter(|it| id.is_some_and(|id| it.is_or_was(id)));
                let id = owner.and_then(|it| it.status.as_ref()?.volume_id.as_deref()).or(id);
                let newer_ready = ready.entry(id).or_default();
                let is_expired = if !is_taken(one.object) {
                    one.age_seconds >= TIMEOUT_SECONDS
                } else if *newer_ready == 0 {
                    is_replaced && is_faulted(one.object) && one.run.abs_diff(list[0].run) == 1
                } else {
                    count.is_some_and(|count| *newer_ready >= count)
                        || age_seconds.is_some_and(|age| one.age_seconds >= age)
                };
                *newer_ready += u32::from(is_ready(one.object));
                if is_expired && !in_use.contains(name(&one.object.metadata)) {
                    actions.push(Action::Delete(Arc::clone(one.object)));
                }
            }
        }
        actions
    }

    pub(super) fn step(&mut self, run: &Run, volume: &Volume) -> Step {
        let volume_name = name(&volume.metadata);
        let name = origin::name_for(self.schedule, run, volume_name);
        if let Some(snapshot) = self.observed.snapshots.get(&name) {
            let why = readiness(snapshot).map_or("it has no status", |ready| ready.message.as_str());
            return match is_ready(snapshot) {
                true => Step::Succeeded,
                false => Step::Pending(format!("Snapshot {name} is not ready: {why}")),
            };
        }
        let untaken = self.own.get(volume_name).into_iter().flatten().filter(|one| !is_taken(one.object));
        if volume
            .status
            .as_ref()
            .is_none_or(|status| status.volume_id.is_none() || status.phase == Some(VolumePhase::Creating))
        {
            Step::Skipped("the volume is not created yet".to_owned())
        } else if !is_served(volume) {
            Step::Pending(format!("the volume is not online: see `kubectl describe bv {volume_name}`"))
        } else if untaken.count() >= FAILING_MAX {
            Step::Pending("earlier snapshots are still not taken: see `kubectl get bsnap -o wide`".to_owned())
        } else if self.room == 0 && self.observed.level.is_none() {
            Step::Pending("the control plane has not answered yet: see `kubectl get bsc`".to_owned())
        } else if self.room == 0 {
            Step::Failed(format!(
                "the cluster has {} snapshots: delete some, or shorten a retention",
                total_max(self.observed)
            ))
        } else {
            self.room -= 1;
            Step::Start(Action::Create(Box::new(self.object(run, volume_name))))
        }
    }

    fn object(&self, run: &Run, volume: &str) -> Snapshot {
        let metadata = origin::metadata(self.schedule, self.observed, run, volume, self.running_seconds);
        let spec = SnapshotSpec {
            volume: volume.to_owned(),
            reclaim_policy: ReclaimPolicy::Delete,
            snapshot_id: None,
        };
        Snapshot { metadata, spec, status: None }
    }
}

pub(super) fn is_served(volume: &Volume) -> bool {
    matches!(
        volume.status.as_ref().and_then(|status| status.phase),
        Some(VolumePhase::Online | VolumePhase::Degraded)
    )
}

fn readiness(snapshot: &Snapshot) -> Option<&Condition> {
    snapshot.status.as_ref()?.conditions.iter().find(|condition| condition.type_ == READY)
}

fn is_ready(snapshot: &Snapshot) -> bool {
    is_taken(snapshot) && readiness(snapshot).is_some_and(|ready| ready.status == Status::True.as_str())
}

fn is_taken(snapshot: &Snapshot) -> bool {
    snapshot.status.as_ref().is_some_and(|status| status.taken_at.is_some())
}

fn is_faulted(snapshot: &Snapshot) -> bool {
    snapshot.status.as_ref().is_some_and(|status| status.phase == Some(SnapshotPhase::Faulted))
}
