//! The task `Snapshot`, and its retention.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use basalt_crds::schedule::{Run, SCHEDULE_LABEL};
use basalt_crds::snapshot::SnapshotPhase;
use basalt_crds::volume::{ReclaimPolicy, VolumePhase};
use basalt_crds::{Condition, Schedule, Snapshot, SnapshotSpec, Status, Volume};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use sha2::{Digest, Sha256};

use super::{ACTION_SECONDS_MAX, Action, Observed, READY, Step, annotation, name};

/// Running time after which a run fails, and a snapshot that was not taken is deleted.
pub(super) const TIMEOUT_SECONDS: i64 = 600;
/// Annotation `UID/RUN/SECONDS`: the schedule, the run's number, and the running time from which the snapshot
/// ages. An owner reference would delete the snapshot with its schedule.
const RUN_ANNOTATION: &str = "basalt.storage/schedule-run";
/// Annotation with the namespace and name of the claim, for people.
const CLAIM_ANNOTATION: &str = "basalt.storage/claim";
/// Label that keeps Velero from restoring the object, which would take a new snapshot under an old name.
const NO_BACKUP_LABEL: &str = "velero.io/exclude-from-backup";
/// Limit on a volume's failing snapshots. With this many untaken ones, it gets no other. Beyond this many
/// faulted ones, each new snapshot replaces its faulted predecessor.
const FAILING_MAX: usize = 3;
/// Number of Snapshots in the cluster at which schedules fail. The rest is left to users and clones.
const TOTAL_MAX: usize = 60_000;
/// Part of a snapshot's 63 characters that its schedule's name may take.
const PREFIX_CHARS_MAX: usize = 32;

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
            if let Some((run, since)) = origin(schedule, object) {
                let age_seconds = running_seconds.saturating_sub(since);
                own.entry(object.spec.volume.as_str()).or_default().push(Own { object, run, age_seconds });
            }
        }
        own.values_mut().for_each(|list| list.sort_by_key(|one| Reverse(one.run)));
        let room = TOTAL_MAX.saturating_sub(observed.snapshots.len());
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
        let name = self.name_for(run, volume_name);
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
        } else if self.room == 0 {
            Step::Failed(format!(
                "the cluster has {TOTAL_MAX} snapshots: delete some, or shorten a retention"
            ))
        } else {
            self.room -= 1;
            Step::Start(Action::Create(Box::new(self.object(&name, run, volume_name))))
        }
    }

    /// Returns the same name for each attempt, so that the apiserver refuses a second snapshot.
    fn name_for(&self, run: &Run, volume: &str) -> String {
        let prefix: String = name(&self.schedule.metadata).chars().take(PREFIX_CHARS_MAX).collect();
        let hash = Sha256::digest(format!("{}/{volume}", uid(self.schedule)));
        let time = run.scheduled_time.0.strftime("%Y%m%d-%H%M");
        format!("{}-{time}-{}", prefix.trim_end_matches(['.', '-']), hex::encode(&hash[..8]))
    }

    fn object(&self, snapshot: &str, run: &Run, volume: &str) -> Snapshot {
        let since = self.running_seconds + i64::from(ACTION_SECONDS_MAX);
        let origin = format!("{}/{}/{since}", uid(self.schedule), run.number);
        let mut annotations = BTreeMap::from([(RUN_ANNOTATION.to_owned(), origin)]);
        if let Some(claim) = self.observed.claims.get(volume) {
            annotations.insert(CLAIM_ANNOTATION.to_owned(), format!("{}/{}", claim.namespace, claim.name));
        }
        let labels = [(SCHEDULE_LABEL, name(&self.schedule.metadata)), (NO_BACKUP_LABEL, "true")];
        let metadata = ObjectMeta {
            name: Some(snapshot.to_owned()),
            labels: Some(labels.map(|(key, value)| (key.to_owned(), value.to_owned())).into()),
            annotations: Some(annotations),
            ..ObjectMeta::default()
        };
        let spec = SnapshotSpec {
            volume: volume.to_owned(),
            reclaim_policy: ReclaimPolicy::Delete,
            snapshot_id: None,
        };
        Snapshot { metadata, spec, status: None }
    }
}

/// Returns the numbers in [`RUN_ANNOTATION`] if the schedule took the snapshot, and no user has claimed it.
fn origin(schedule: &Schedule, snapshot: &Snapshot) -> Option<(i64, i64)> {
    let (owner, numbers) = annotation(&snapshot.metadata, RUN_ANNOTATION)?.split_once('/')?;
    let (run, since) = numbers.split_once('/')?;
    let is_own = owner == uid(schedule)
        && snapshot.metadata.labels.as_ref()?.get(SCHEDULE_LABEL)? == name(&schedule.metadata)
        && snapshot.spec.reclaim_policy == ReclaimPolicy::Delete
        && snapshot.spec.snapshot_id.is_none();
    is_own.then_some((run.parse().ok()?, since.parse().ok()?))
}

fn uid(schedule: &Schedule) -> &str {
    schedule.metadata.uid.as_deref().unwrap_or_default()
}

fn is_served(volume: &Volume) -> bool {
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
