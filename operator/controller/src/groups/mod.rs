//! The loop that takes and deletes `GroupSnapshot`s, by the plans of [`basalt_plan::group`].
//!
//! Groups take turns, so two of them never compete for a volume. The loop has no part in the operator's
//! readiness: a missing definition or permission stops only the groups.

mod ports;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use basalt_client::{Client as ControlClient, ClientError};
use basalt_crds::quiesce::{InvalidMode, Mode};
use basalt_crds::{FINALIZER, GroupSnapshot, Snapshot, Volume, pages};
use basalt_model::InvalidName;
use basalt_plan::Definition;
use basalt_plan::group::attempt::{self, AttemptError, Ports as _};
use basalt_plan::group::{Step, plan, selected};
use basalt_plan::schedule::{Observed, claims};
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::jiff::Timestamp;
use kube::api::{DeleteParams, Patch, PatchParams, PostParams, Preconditions};
use kube::{Api, Client, ResourceExt as _};
use kube_runtime::reflector::{ObjectRef, Store as Cache};
use serde_json::json;
use tokio::time::Instant;

use crate::leadership::{Leadership, LeadershipLost};
use crate::quiesce::Quiescer;
use crate::reconcile::ReconcileError;
use crate::store::Store;

/// Pause between two passes.
const PAUSE: Duration = Duration::from_secs(2);
/// Pause after a list has failed.
const ERROR_PAUSE: Duration = Duration::from_secs(10);
/// Pause between two attempts of a group. Hosts get as much time as a hold may have taken from them.
const ATTEMPT_PAUSE: Duration = Duration::from_secs(10);
/// Steps of one group in a pass; the next pass takes the rest.
const STEPS_MAX: usize = 4;

/// Runner of all groups.
pub(crate) struct Groups<'a> {
    pub(crate) kube: &'a Client,
    pub(crate) control: &'a ControlClient,
    pub(crate) quiescer: &'a Quiescer,
    pub(crate) store: &'a Store,
    pub(crate) leadership: &'a Leadership,
    pub(crate) snapshots: &'a Cache<Snapshot>,
}

/// Reason why a step has failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum GroupError {
    #[error("the apiserver: {0}")]
    Apiserver(#[from] kube::Error),
    #[error(transparent)]
    Control(#[from] ClientError),
    #[error(transparent)]
    Leadership(#[from] LeadershipLost),
    #[error(transparent)]
    Name(#[from] InvalidName),
    #[error(transparent)]
    Mode(#[from] InvalidMode),
    #[error(transparent)]
    Quiesce(#[from] ReconcileError),
    #[error(transparent)]
    Attempt(#[from] AttemptError),
    #[error("the snapshot of {volume} is faulted: {message}")]
    Faulted { volume: String, message: String },
}

impl Groups<'_> {
    /// Runs until the future is dropped.
    pub(crate) async fn run(self) {
        // An incomplete cache would show members as deleted.
        if self.snapshots.wait_until_ready().await.is_err() {
            return;
        }
        let (mut paused, mut has_failed) = (BTreeMap::new(), false);
        loop {
            let outcome = self.pass(&mut paused).await;
            if let (Err(error), false) = (&outcome, has_failed) {
                tracing::warn!(%error, "cannot list GroupSnapshots; will try again");
            }
            has_failed = outcome.is_err();
            tokio::time::sleep(if has_failed { ERROR_PAUSE } else { PAUSE }).await;
        }
    }

    /// Serves each group. `paused` has the times of recent attempts, by the group's UID.
    async fn pass(&self, paused: &mut BTreeMap<Option<String>, Instant>) -> Result<(), GroupError> {
        paused.retain(|_, since| since.elapsed() < ATTEMPT_PAUSE);
        for mut group in self.leadership.within(pages::all(self.api())).await?? {
            let definition = match group.metadata.deletion_timestamp {
                Some(_) => self.leadership.within(self.store.definition::<GroupSnapshot>()).await?,
                None => Definition::default(),
            };
            for _ in 0..STEPS_MAX {
                let step = plan(
                    &group,
                    &definition,
                    &|name| self.snapshots.get(&ObjectRef::new(name)),
                    Timestamp::now(),
                );
                let (is_attempt, version) = (step == Step::Take, group.resource_version());
                if is_attempt && paused.contains_key(&group.uid()) {
                    break;
                }
                if let Err(error) = Box::pin(self.carry_out(&mut group, step)).await {
                    tracing::warn!(group = group.name_any(), %error, "will try again");
                }
                if is_attempt {
                    paused.insert(group.uid(), Instant::now());
                }
                if group.resource_version() == version {
                    break;
                }
            }
        }
        Ok(())
    }

    async fn carry_out(&self, group: &mut GroupSnapshot, step: Step) -> Result<(), GroupError> {
        let snapshots = Api::<Snapshot>::all(self.kube.clone());
        match step {
            Step::Idle => (),
            Step::AddFinalizer => *group = self.set_finalizer(group, true).await?,
            Step::Take => match self.leadership.within(self.volumes(group)).await? {
                Ok(volumes) => attempt::take(self, group, &volumes).await?,
                Err(error) => attempt::wait(self, group, &error).await?,
            },
            Step::Report(status) => self.save(group, status).await?,
            Step::Create(members) => {
                for member in members {
                    self.leadership.within(snapshots.create(&PostParams::default(), &member)).await??;
                }
            }
            Step::Delete(members) => {
                for member in members {
                    let same = Preconditions { uid: member.uid(), resource_version: None };
                    let params = DeleteParams::default().preconditions(same);
                    self.leadership.within(snapshots.delete(&member.name_any(), &params)).await??;
                }
            }
            Step::Finish(last) => {
                self.discard(group, last).await?;
                self.set_finalizer(group, false).await?;
            }
        }
        Ok(())
    }

    /// Returns the names of a group's volumes. Reads no cache, which might lack a label that was just set.
    async fn volumes(&self, group: &GroupSnapshot) -> Result<BTreeSet<String>, GroupError> {
        Mode::of(&group.metadata)?;
        let Some(selector) = &group.spec.selector else {
            return Ok(group.spec.volumes.iter().cloned().collect());
        };
        let persistent = pages::all(Api::<PersistentVolume>::all(self.kube.clone())).await?;
        let bound = pages::all(Api::<PersistentVolumeClaim>::all(self.kube.clone())).await?;
        let volumes = pages::all(Api::<Volume>::all(self.kube.clone())).await?;
        let volumes = volumes.into_iter().map(|volume| (volume.name_any(), volume.into())).collect();
        Ok(selected(
            selector,
            &Observed { volumes, claims: claims(&persistent, &bound), ..Observed::default() },
        ))
    }

    async fn set_finalizer(
        &self,
        group: &GroupSnapshot,
        is_wanted: bool,
    ) -> Result<GroupSnapshot, GroupError> {
        let mut finalizers = group.finalizers().to_vec();
        finalizers.retain(|finalizer| finalizer != FINALIZER);
        finalizers.extend(is_wanted.then(|| FINALIZER.to_owned()));
        let metadata = json!({"resourceVersion": group.resource_version(), "finalizers": finalizers});
        let (patch, params) = (Patch::Merge(json!({"metadata": metadata})), PatchParams::default());
        Ok(self.leadership.within(self.api().patch(&group.name_any(), &params, &patch)).await??)
    }

    fn api(&self) -> Api<GroupSnapshot> {
        Api::all(self.kube.clone())
    }
}
