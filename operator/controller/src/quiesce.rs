//! Sessions that make nodes sync or freeze volumes around a snapshot, by the rules of
//! [`basalt_plan::quiesce`].
//!
//! A session may outlast a lease, so each request runs within the leadership by itself. A session that is
//! dropped needs no cleanup: its freezes expire, and the next one replaces its annotations.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use basalt_crds::Volume;
use basalt_crds::quiesce::{Mode, OUTCOME_ANNOTATION, REPORT_PREFIX, REQUEST_ANNOTATION, Request, Step};
use basalt_model::{Mutation, SnapshotName};
use basalt_plan::quiesce::{Outcome, Writer, require_server, writing_clients};
use basalt_plan::{Rejection, RejectionKind};
use futures::future::join_all;
use k8s_openapi::api::core::v1::Node;
use kube::api::{ListParams, Patch, PatchParams};
use kube::{Api, Client, Resource, ResourceExt as _};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::sync::{Mutex, OwnedMutexGuard};
use tokio::time::{Instant, sleep, timeout};
use uuid::Uuid;

use crate::control_plane::{ControlPlane, ControlPlaneError};
use crate::leadership::Leadership;
use crate::reconcile::ReconcileError;
use crate::store::StoreError;

/// Shortest pause between two polls. Pods may be frozen meanwhile.
const POLL_PAUSE: Duration = Duration::from_millis(25);
/// Longest wait for the snapshot of a frozen volume. Then the volume is thawed without it.
const TAKE_TIME_MAX: Duration = Duration::from_secs(10);
/// Time for which a refusal is repeated from memory, so that retries do not keep a pod frozen.
const REFUSAL_TIME: Duration = Duration::from_secs(30);

type Answer = Result<(), ControlPlaneError>;

/// Runner of all sessions of one leader.
pub struct Quiescer {
    kube: Client,
    leadership: Leadership,
    /// Lock of each volume that has a session.
    locks: Mutex<BTreeMap<String, Arc<Mutex<()>>>>,
    /// Recent refusals of snapshots of mounted volumes, by the object's UID.
    refusals: Mutex<BTreeMap<Option<String>, (Instant, Rejection)>>,
}

impl Quiescer {
    /// Creates a runner without sessions.
    #[must_use]
    pub fn new(kube: Client, leadership: Leadership) -> Self {
        Self { kube, leadership, locks: Mutex::default(), refusals: Mutex::default() }
    }

    /// Awaits `request`, which sends `mutation` for `object`. If that takes a snapshot, the volume is
    /// quiesced around it, and `object` gets the outcome.
    pub(crate) async fn around<K>(
        &self,
        control: &impl ControlPlane,
        object: &mut K,
        mutation: &Mutation,
        request: impl Future<Output = Answer>,
    ) -> Result<Answer, ReconcileError>
    where
        K: Resource<DynamicType = ()> + Clone + Debug + DeserializeOwned,
    {
        let Mutation::CreateSnapshot { name, volume, adopt: None, .. } = mutation else {
            return Ok(self.leadership.within(request).await?);
        };
        let mode = match self.admit(object).await {
            Ok(mode) => mode,
            Err(rejection) => return Ok(Err(rejection.into())),
        };
        let mut session = self.session(mode, &[volume.to_string()].into()).await?;
        // A copy of another object may bring that one's outcome along.
        if session.volumes.is_empty() && !object.annotations().contains_key(OUTCOME_ANNOTATION) {
            return Ok(self.leadership.within(request).await?);
        }
        session.begin().await;
        let answer = async {
            match self.leadership.within(control.snapshot(name)).await? {
                Ok(None) => self.record(object, session.outcome()).await?,
                // An earlier request has taken it, so this session says nothing about it.
                Ok(Some(_)) => return Ok(self.leadership.within(request).await?),
                Err(error) => return Ok(Err(error)),
            }
            let answer = self.leadership.within(request).await?;
            if answer.is_ok() && session.is_frozen() {
                session.thaw(timeout(TAKE_TIME_MAX, taken(control, name)).await.is_ok()).await;
                self.record(object, session.outcome()).await?;
            }
            Ok::<_, ReconcileError>(answer)
        }
        .await;
        session.end().await;
        if let Ok(Err(ControlPlaneError::Rejected(rejection))) = &answer {
            self.refusals.lock().await.insert(object.uid(), (Instant::now(), rejection.clone()));
        }
        answer
    }

    /// Prepares a session for those volumes that have writers. Locks are taken in the order of the names.
    pub(crate) async fn session(
        &self,
        mode: Mode,
        names: &BTreeSet<String>,
    ) -> Result<Session<'_>, ReconcileError> {
        let mut session = Session { runner: self, id: Uuid::new_v4().to_string(), mode, volumes: Vec::new() };
        if mode == Mode::None {
            return Ok(session);
        }
        for name in names {
            let lock = self.lock(name).await;
            let Some(object) = self.read(name).await? else { continue };
            let writers = self.writers(&object).await?;
            if !writers.is_empty() {
                session.volumes.push(Mounted { object, writers, is_asked: false, _lock: lock });
            }
        }
        Ok(session)
    }

    /// Returns an object's mode, unless that is invalid or its snapshot was just refused.
    async fn admit(&self, object: &impl Resource) -> Result<Mode, Rejection> {
        let mut refusals = self.refusals.lock().await;
        refusals.retain(|_, (since, _)| since.elapsed() < REFUSAL_TIME);
        if let Some((_, rejection)) = refusals.get(&object.uid()) {
            return Err(rejection.clone());
        }
        Mode::of(object.meta())
            .map_err(|error| Rejection { kind: RejectionKind::Invalid, message: error.to_string() })
    }

    async fn lock(&self, volume: &str) -> OwnedMutexGuard<()> {
        let mut locks = self.locks.lock().await;
        locks.retain(|_, lock| Arc::strong_count(lock) > 1);
        let lock = Arc::clone(locks.entry(volume.to_owned()).or_default());
        drop(locks);
        lock.lock_owned().await
    }

    async fn writers(&self, volume: &Volume) -> Result<Vec<Writer>, ReconcileError> {
        let (nodes, name, mut writers) = (Api::<Node>::all(self.kube.clone()), volume.name_any(), Vec::new());
        for attachment in &volume.spec.attachments {
            if attachment.read_only {
                continue;
            }
            let named = ListParams::default().fields(&format!("metadata.name={}", attachment.node));
            writers.extend(match self.leadership.within(nodes.list(&named)).await? {
                Ok(found) => Writer::on(found.items.first(), &name, attachment),
                Err(error) => {
                    tracing::warn!(node = attachment.node, %error, "cannot read the Node; asking it to sync");
                    Some(Writer::presumed(&name, attachment))
                }
            });
        }
        for client in writing_clients(volume) {
            let named = ListParams::default().fields(&format!("metadata.name={client}"));
            writers.extend(match self.leadership.within(nodes.list(&named)).await? {
                Ok(found) => Writer::client_on(found.items.first(), &name, &client),
                Err(error) => {
                    tracing::warn!(node = client, %error, "cannot read the Node; asking it to sync");
                    Some(Writer::presumed_client(&name, &client))
                }
            });
        }
        Ok(writers)
    }

    async fn read(&self, name: &str) -> Result<Option<Volume>, ReconcileError> {
        let volumes = Api::<Volume>::all(self.kube.clone());
        Ok(self.leadership.within(volumes.get_opt(name)).await?.map_err(StoreError::from)?)
    }

    async fn record<K>(&self, object: &mut K, outcome: Option<Outcome>) -> Result<(), ReconcileError>
    where
        K: Resource<DynamicType = ()> + Clone + Debug + DeserializeOwned,
    {
        let value = outcome.as_ref().map(Outcome::annotation);
        *object = self.annotate(object, json!({OUTCOME_ANNOTATION: value})).await?;
        Ok(())
    }

    async fn annotate<K>(&self, object: &K, annotations: Value) -> Result<K, ReconcileError>
    where
        K: Resource<DynamicType = ()> + Clone + Debug + DeserializeOwned,
    {
        let patch = Patch::Merge(json!({"metadata": {"uid": object.uid(), "annotations": annotations}}));
        let (api, name, params) =
            (Api::<K>::all(self.kube.clone()), object.name_any(), PatchParams::default());
        Ok(self.leadership.within(api.patch(&name, &params, &patch)).await?.map_err(StoreError::from)?)
    }
}

/// Session for one snapshot, or for one attempt of a group.
pub(crate) struct Session<'a> {
    runner: &'a Quiescer,
    id: String,
    mode: Mode,
    volumes: Vec<Mounted>,
}

impl Session<'_> {
    /// Syncs all volumes, and then freezes them if the mode asks for that.
    pub(crate) async fn begin(&mut self) {
        join_all(self.volumes.iter_mut().map(|volume| volume.sync(self.runner, &self.id))).await;
        if self.mode == Mode::Freeze {
            self.step(Step::Freeze).await;
        }
    }

    /// Lets the nodes confirm their freezes if the snapshots are taken. Otherwise [`Self::end`] thaws.
    pub(crate) async fn thaw(&mut self, is_taken: bool) {
        if !is_taken {
            let writers = self.volumes.iter_mut().flat_map(|volume| &mut volume.writers);
            writers.for_each(|writer| writer.fail("the snapshot was not taken in time"));
        } else if self.is_frozen() {
            self.step(Step::Thaw).await;
        }
    }

    pub(crate) fn outcome(&self) -> Option<Outcome> {
        Outcome::of(self.mode, self.writers())
    }

    /// Withdraws the requests, which ends any freeze.
    pub(crate) async fn end(self) {
        if let Some(outcome) = self.outcome() {
            tracing::info!(?outcome, "a quiesce session has ended");
        }
        join_all(self.volumes.iter().map(|volume| volume.withdraw(self.runner))).await;
    }

    fn is_frozen(&self) -> bool {
        self.mode == Mode::Freeze && self.writers().any(|writer| writer.owes(Step::Thaw))
    }

    fn writers(&self) -> impl Iterator<Item = &Writer> {
        self.volumes.iter().flat_map(|volume| &volume.writers)
    }

    async fn step(&mut self, step: Step) {
        let request = Request::new(&self.id, step);
        join_all(self.volumes.iter_mut().map(|volume| volume.ask(self.runner, &request))).await;
    }
}

/// Volume of a session.
struct Mounted {
    /// The object as it was last read.
    object: Volume,
    writers: Vec<Writer>,
    is_asked: bool,
    _lock: OwnedMutexGuard<()>,
}

impl Mounted {
    /// Syncs the volume's NFS clients, if it has any, and then its attached nodes.
    async fn sync(&mut self, runner: &Quiescer, id: &str) {
        let began = Instant::now();
        self.ask(runner, &Request::new(id, Step::SyncClients)).await;
        self.writers.iter_mut().for_each(|writer| writer.deduct(began.elapsed()));
        self.ask(runner, &Request::new(id, Step::Sync)).await;
        require_server(&mut self.writers);
    }

    /// Writes a request, and polls until each writer has answered or timed out.
    async fn ask(&mut self, runner: &Quiescer, request: &Request) {
        let (began, name) = (Instant::now(), self.object.name_any());
        let is_written = |volume: &Volume| Request::of(volume).as_ref() == Some(request);
        while self.writers.iter().any(|writer| writer.owes(request.step)) {
            self.is_asked = true;
            let read = if is_written(&self.object) {
                runner.read(&name).await
            } else {
                let annotations = json!({REQUEST_ANNOTATION: json!(request).to_string()});
                runner.annotate(&self.object, annotations).await.map(Some)
            };
            match read {
                Ok(Some(object)) => self.object = object,
                Ok(None) => self.writers.iter_mut().for_each(|writer| writer.fail("the Volume is gone")),
                Err(error) => tracing::warn!(volume = name, %error, "cannot ask its node; will try again"),
            }
            let seen = is_written(&self.object).then_some(&self.object);
            self.writers.iter_mut().for_each(|writer| writer.observe(request, seen, began.elapsed()));
            if self.writers.iter().any(|writer| writer.owes(request.step)) {
                sleep(POLL_PAUSE + began.elapsed() / 16).await;
            }
        }
    }

    async fn withdraw(&self, runner: &Quiescer) {
        if !self.is_asked {
            return;
        }
        let mut annotations = json!({REQUEST_ANNOTATION: null});
        for key in self.object.annotations().keys().filter(|key| key.starts_with(REPORT_PREFIX)) {
            annotations[key] = Value::Null;
        }
        if let Err(error) = runner.annotate(&self.object, annotations).await {
            tracing::warn!(volume = self.object.name_any(), %error, "a quiesce request stays, and expires");
        }
    }
}

/// Waits until a snapshot is taken. The caller sets the deadline.
async fn taken(control: &impl ControlPlane, name: &SnapshotName) {
    while !matches!(control.snapshot(name).await, Ok(Some(snapshot)) if snapshot.is_usable()) {
        sleep(POLL_PAUSE).await;
    }
}
