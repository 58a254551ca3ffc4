//! The loop that runs `Schedule`s, by the plans of [`basalt_plan::schedule`].
//!
//! The loop polls, so it follows a clock that leaps. It has no part in the operator's readiness: a missing
//! definition or permission stops only the schedules.

mod claims;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use basalt_crds::{Backup, FIELD_MANAGER, GROUP, Schedule, Snapshot, Volume, pages};
use basalt_model::FeatureLevel;
use basalt_plan::schedule::{ACTION_SECONDS_MAX, Action, Clocks, Observed, Plan, needs_plan, plan};
use basalt_plan::{Event, EventKind};
use futures::future::join_all;
use k8s_openapi::jiff::Timestamp;
use kube::api::{
    ApiResource, DeleteParams, DynamicObject, GroupVersionKind, ObjectMeta, Patch, PatchParams, PostParams,
    Preconditions,
};
use kube::{Api, Client, Resource, ResourceExt};
use kube_runtime::reflector::Store as Cache;
use serde_json::json;
use tokio::time::{Instant, timeout};

use crate::backups::Listed;
use crate::control_plane::ControlPlane;
use crate::events::Recorder;
use crate::leadership::{Leadership, LeadershipLost};
use crate::meters;
use claims::Claims;

/// Pause between two passes.
const PAUSE: Duration = Duration::from_secs(5);
/// Pause while the definition or the permission is missing.
const ABSENT_PAUSE: Duration = Duration::from_secs(60);
/// Deadline of the reads, and of the writes for one schedule. The next pass takes the actions that are left.
const DEADLINE: Duration = Duration::from_secs(ACTION_SECONDS_MAX as u64 / 2);
/// Number of actions that are taken at once.
const CONCURRENCY: usize = 8;

/// Runner of all schedules.
pub struct Schedules {
    kube: Client,
    recorder: Recorder,
    leadership: Leadership,
    /// Filled by the loop of the backups.
    pub(crate) backups: Listed,
    /// Watched from the first plan on, so a cluster without schedules does not pay for it.
    claims: Option<Claims>,
    /// Feature level of the cluster at the start of the pass, if it is known.
    level: Option<FeatureLevel>,
    /// By the UID of the schedule.
    progress: BTreeMap<Option<String>, Progress>,
}

/// Memory of one schedule. Its loss only delays deletions.
#[derive(Clone, Copy)]
struct Progress {
    /// End of the running time that was handed to a plan.
    counted: Instant,
    /// True if the next pass plans in any case, to see what the last actions did.
    is_busy: bool,
}

/// Reason why a request to the apiserver failed.
#[derive(Debug, thiserror::Error)]
pub enum RequestError {
    /// The apiserver refused, or cannot be reached.
    #[error(transparent)]
    Apiserver(#[from] kube::Error),
    /// The deadline has passed.
    #[error("the apiserver did not answer in time")]
    Timeout(#[from] tokio::time::error::Elapsed),
    /// Another process may lead.
    #[error(transparent)]
    Leadership(#[from] LeadershipLost),
}

impl Schedules {
    /// Returns a runner whose events name `instance`.
    #[must_use]
    pub fn new(kube: Client, instance: String, leadership: Leadership) -> Self {
        Self {
            recorder: Recorder::new(kube.clone(), instance),
            kube,
            leadership,
            backups: Listed::default(),
            claims: None,
            level: None,
            progress: BTreeMap::new(),
        }
    }

    /// Runs until the future is dropped. The caches must be complete.
    pub(crate) async fn run(
        mut self,
        volumes: &Cache<Volume>,
        snapshots: &Cache<Snapshot>,
        control: &impl ControlPlane,
    ) {
        let mut was_absent = false;
        loop {
            self.leadership.begun().await;
            // The level is 0 until the control plane has answered.
            self.level = Some(control.level()).filter(|level| level.0 > 0);
            let outcome = self.pass(&|| (volumes.state(), snapshots.state()), Timestamp::now()).await;
            let is_absent = matches!(&outcome, Err(RequestError::Apiserver(kube::Error::Api(status))) if matches!(status.code, 403 | 404));
            match outcome {
                Err(error) if !is_absent => tracing::warn!(%error, "cannot list Schedules; will try again"),
                Err(error) if !was_absent => {
                    tracing::warn!(%error, "no Schedule runs until the definitions and permissions of this release are applied")
                }
                _ => (),
            }
            was_absent = is_absent;
            tokio::time::sleep(if is_absent { ABSENT_PAUSE } else { PAUSE }).await;
        }
    }

    /// Plans and acts for each schedule that needs it.
    ///
    /// # Errors
    /// A failed list of the schedules. Any other failure is reported, and holds no other schedule back.
    pub async fn pass(&mut self, cached: &Cached<'_>, now: Timestamp) -> Result<(), RequestError> {
        let api = Api::<Schedule>::all(self.kube.clone());
        let listed = timeout(DEADLINE, pages::all(api)).await?;
        if matches!(&listed, Err(kube::Error::Api(status)) if status.code == 404) {
            meters::schedules(Vec::new());
        }
        let mut schedules = listed?;
        schedules.retain(|schedule| schedule.metadata.deletion_timestamp.is_none());
        let (earlier, mut shared, mut has_contents) = (std::mem::take(&mut self.progress), None, false);
        for schedule in &schedules {
            let first = Progress { counted: Instant::now(), is_busy: true };
            let mut progress = earlier.get(&schedule.uid()).copied().unwrap_or(first);
            let counted = progress.counted;
            let clocks = || Clocks { now, elapsed_seconds: counted.elapsed().as_secs().cast_signed() };
            if progress.is_busy || needs_plan(schedule, clocks()) {
                let mut observed = match shared.take() {
                    Some(observed) => observed,
                    None => self.observe(cached).await.map_err(unlisted),
                };
                let clocks = clocks();
                // Also if the write fails: it may have been stored, and no second may count twice.
                progress.counted += Duration::from_secs(clocks.elapsed_seconds.cast_unsigned());
                let make = |observed: &Result<Observed, String>| {
                    plan(schedule, observed.as_ref().map_err(String::as_str), clocks)
                };
                let mut plan = make(&observed);
                // VolumeSnapshotContents only prevent deletions, and a deletion must not rely on a cache.
                if plan.actions.iter().any(Action::is_deletion) && !std::mem::replace(&mut has_contents, true)
                {
                    let imported = self.imported().await.map_err(unlisted);
                    observed = observed.and_then(|known| Ok(Observed { imported: imported?, ..known }));
                    plan = make(&observed);
                }
                shared = Some(observed);
                let outcome = timeout(DEADLINE, self.carry_out(schedule, &plan)).await.unwrap_or(Ok(()));
                progress.is_busy = outcome.is_ok() && !plan.actions.is_empty();
                if let Err(error) = outcome {
                    tracing::warn!(schedule = schedule.name_any(), %error, "a write failed; will try again");
                }
            }
            self.progress.insert(schedule.uid(), progress);
        }
        meters::schedules(schedules);
        Ok(())
    }

    /// Returns the objects that all schedules of one pass share, without the VolumeSnapshotContents.
    async fn observe(&mut self, cached: &Cached<'_>) -> Result<Observed, String> {
        let claims = self.claims.get_or_insert_with(|| Claims::watch(&self.kube));
        let claims =
            timeout(DEADLINE, claims.bound()).await.map_err(|it| RequestError::from(it).to_string())??;
        let (volumes, snapshots) = cached();
        Ok(Observed {
            volumes: by_name(volumes),
            snapshots: by_name(snapshots),
            backups: self.backups.get().map(|cache| by_name(cache.state())),
            claims,
            imported: BTreeSet::new(),
            level: self.level,
        })
    }

    /// Returns the names of the Snapshots that users have made VolumeSnapshotContents for.
    async fn imported(&self) -> Result<BTreeSet<String>, RequestError> {
        let kind = GroupVersionKind::gvk("snapshot.storage.k8s.io", "v1", "VolumeSnapshotContent");
        let api = Api::<DynamicObject>::all_with(self.kube.clone(), &ApiResource::from_gvk(&kind));
        let contents = match timeout(DEADLINE, pages::all(api)).await? {
            // The cluster has no external-snapshotter.
            Err(kube::Error::Api(status)) if status.code == 404 => Vec::new(),
            listed => listed?,
        };
        let ours =
            contents.iter().map(|content| &content.data["spec"]).filter(|spec| spec["driver"] == GROUP);
        Ok(ours.filter_map(|spec| spec["source"]["snapshotHandle"].as_str().map(str::to_owned)).collect())
    }

    async fn carry_out(&self, schedule: &Schedule, plan: &Plan) -> Result<(), RequestError> {
        let (api, name) = (Api::<Schedule>::all(self.kube.clone()), schedule.name_any());
        let patch = json!({
            "apiVersion": Schedule::api_version(&()),
            "kind": Schedule::kind(&()),
            "metadata": {"name": name, "uid": schedule.uid(), "resourceVersion": schedule.resource_version()},
            "status": plan.status,
        });
        let params = PatchParams::apply(FIELD_MANAGER).force();
        self.leadership.within(api.patch_status(&name, &params, &Patch::Apply(&patch))).await??;
        for event in &plan.events {
            self.publish(schedule, event).await;
        }
        let mut outcome = Ok(());
        for batch in plan.actions.chunks(CONCURRENCY) {
            let answers =
                self.leadership.within(join_all(batch.iter().map(|action| self.take(action)))).await?;
            outcome = answers.into_iter().fold(outcome, Result::and);
        }
        if let Err(error) = &outcome {
            let (reason, note) = ("ScheduleActionFailed".to_owned(), error.to_string());
            self.publish(schedule, &Event { kind: EventKind::Warning, reason, note }).await;
        }
        Ok(outcome?)
    }

    async fn take(&self, action: &Action) -> kube::Result<()> {
        let snapshots = Api::<Snapshot>::all(self.kube.clone());
        let backups = Api::<Backup>::all(self.kube.clone());
        let answer = match action {
            Action::CreateBackup(backup) => backups.create(&PostParams::default(), backup).await.map(drop),
            Action::DeleteBackup(backup) => {
                backups.delete(&backup.name_any(), &if_unchanged(&backup.metadata)).await.map(drop)
            }
            Action::Create(snapshot) => snapshots.create(&PostParams::default(), snapshot).await.map(drop),
            Action::Delete(snapshot) => {
                snapshots.delete(&snapshot.name_any(), &if_unchanged(&snapshot.metadata)).await.map(drop)
            }
            Action::Annotate(volume, annotations) => {
                let metadata =
                    json!({"resourceVersion": volume.resource_version(), "annotations": annotations});
                let (volumes, patch) = (Api::<Volume>::all(self.kube.clone()), json!({"metadata": metadata}));
                volumes
                    .patch(&volume.name_any(), &PatchParams::default(), &Patch::Merge(&patch))
                    .await
                    .map(drop)
            }
        };
        match answer {
            // The cache was behind.
            Err(kube::Error::Api(status)) if matches!(status.code, 404 | 409) => Ok(()),
            answer => answer,
        }
    }

    async fn publish(&self, schedule: &Schedule, event: &Event) {
        tracing::info!(schedule = schedule.name_any(), reason = event.reason, "{}", event.note);
        if !matches!(self.leadership.within(self.recorder.publish(schedule, event)).await, Ok(Ok(()))) {
            meters::event_lost();
        }
    }
}

/// Source of all Volumes and Snapshots.
pub type Cached<'a> = dyn Fn() -> (Vec<Arc<Volume>>, Vec<Arc<Snapshot>>) + Sync + 'a;

fn unlisted(error: impl std::fmt::Display) -> String {
    format!("the operator cannot list claims, PersistentVolumes or VolumeSnapshotContents: {error}")
}

fn by_name<K: Resource>(all: Vec<Arc<K>>) -> BTreeMap<String, Arc<K>> {
    all.into_iter().map(|one| (one.name_any(), one)).collect()
}

fn if_unchanged(metadata: &ObjectMeta) -> DeleteParams {
    let (uid, resource_version) = (metadata.uid.clone(), metadata.resource_version.clone());
    DeleteParams::default().preconditions(Preconditions { uid, resource_version })
}
