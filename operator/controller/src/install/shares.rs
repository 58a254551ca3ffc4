//! The loop that runs the servers of shares, by the plans of [`basalt_install::shares`].
//!
//! Leases are listed in each pass, because a watch that has stalled would look like silent servers. All other
//! objects come from watches. Without a share, a pass makes no request.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::future::ready;
use std::sync::Arc;
use std::time::{Duration, Instant};

use basalt_crds::share::{COMPONENT, Phase, State, VOLUME_LABEL, is_companion};
use basalt_crds::storage_cluster::{COMPONENT_LABEL, NAME};
use basalt_crds::{FIELD_MANAGER, StorageCluster, Volume};
use basalt_install::SELECTOR;
use basalt_install::shares::{self, Action, Observed, Plan, Timers};
use basalt_plan::{Event, EventKind};
use basalt_telemetry::sentence;
use futures::StreamExt as _;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{Node, Pod, Service};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use k8s_openapi::jiff::Timestamp;
use kube::api::{DeleteParams, ListParams, Patch, PatchParams};
use kube::{Api, Resource, ResourceExt as _};
use kube_runtime::reflector::{ObjectRef, Store};
use kube_runtime::{WatchStreamExt as _, reflector};
use serde::de::DeserializeOwned;
use tokio::time::{sleep, timeout};

use super::objects::unless_gone;
use super::{InstallError, Objects, follow_labelled};
use crate::events::Recorder;
use crate::leadership::Leadership;

/// Pause between passes while a server is being replaced.
const BUSY_PAUSE: Duration = Duration::from_millis(200);
/// Pause between other passes.
const IDLE_PAUSE: Duration = Duration::from_secs(1);
/// Time after which a share that does not serve no longer counts as being replaced.
const BUSY_SECONDS_MAX: i64 = 60;
/// Deadline of a pass. The next one goes on where it was cut off.
const DEADLINE: Duration = Duration::from_secs(15);
/// Most plans that are carried out at once; the others wait.
const CONCURRENCY: usize = 16;

struct Shares<'a> {
    objects: &'a Objects,
    events: &'a Recorder,
    nodes: &'a Store<Node>,
    clusters: Store<StorageCluster>,
    volumes: Store<Volume>,
    pods: Store<Pod>,
    services: Store<Service>,
    /// Timers, and the failure of the last plan, by volume.
    memory: BTreeMap<String, (Timers, Option<String>)>,
    listed_at: Instant,
}

/// Makes pass after pass. Never returns.
pub(super) async fn run(objects: &Objects, leadership: &Leadership, events: &Recorder, nodes: &Store<Node>) {
    let (clusters, of_clusters) = cache(objects.global(), String::new(), |_| ());
    let (volumes, of_volumes) = cache(objects.global(), String::new(), |volume: &mut Volume| {
        if !volume.is_shared() && !is_companion(&volume.name_any()) {
            volume.status = None;
        }
    });
    let labels = format!("{SELECTOR},{COMPONENT_LABEL} in ({COMPONENT},csi-node)");
    let (pods, of_pods) = cache(objects.local(), labels.clone(), |_| ());
    let (services, of_services) = cache(objects.local(), labels, |_| ());
    let (memory, listed_at) = (BTreeMap::new(), Instant::now());
    let mut shares = Shares { objects, events, nodes, clusters, volumes, pods, services, memory, listed_at };
    let passes = leadership.during(async || {
        // The servers may have lacked the apiserver during a lapse too, so no timer counts that time.
        shares.memory.clear();
        while shares.is_loaded().await {
            let outcome = timeout(DEADLINE, shares.pass()).await;
            match &outcome {
                Ok(Ok(_)) => (),
                Ok(Err(error)) => tracing::warn!(why = sentence(error), "the shares are not up to date"),
                Err(_) => tracing::warn!("a pass over the shares did not end in time"),
            }
            sleep(if matches!(outcome, Ok(Ok(true))) { BUSY_PAUSE } else { IDLE_PAUSE }).await;
        }
    });
    tokio::join!(of_clusters, of_volumes, of_pods, of_services, Box::pin(passes));
}

/// Returns a cache, and the future that fills it.
fn cache<K>(api: Api<K>, labels: String, slim: fn(&mut K)) -> (Store<K>, impl Future<Output = ()>)
where
    K: Resource<DynamicType = ()> + Clone + Debug + DeserializeOwned + Send + Sync + 'static,
{
    let (store, writer) = reflector::store();
    let filling = async move {
        let events = follow_labelled(api, &labels).modify(|object| {
            object.meta_mut().managed_fields = None;
            slim(object);
        });
        events.reflect(writer).for_each(|_| ready(())).await;
    };
    (store, Box::pin(filling))
}

impl Shares<'_> {
    async fn is_loaded(&self) -> bool {
        self.nodes.wait_until_ready().await.is_ok()
            && self.volumes.wait_until_ready().await.is_ok()
            && self.pods.wait_until_ready().await.is_ok()
            && self.services.wait_until_ready().await.is_ok()
    }

    /// Takes one step for each share. Returns true if a server is being replaced.
    async fn pass(&mut self) -> Result<bool, InstallError> {
        let mut shared = self.volumes.state();
        shared.retain(|volume| volume.is_shared());
        // A failed list drops the timers: the servers may have lacked the apiserver too.
        let mut memory = std::mem::take(&mut self.memory);
        let Some(cluster) = self.clusters.get(&ObjectRef::new(NAME)).filter(|_| !shared.is_empty()) else {
            return self.sweep().await.map(|()| false);
        };
        let leases = self.objects.local::<Lease>().list(&ListParams::default().labels(VOLUME_LABEL)).await?;
        self.memory = shared.iter().filter_map(|volume| memory.remove_entry(&volume.name_any())).collect();
        let plans = self.plan(&cluster, &shared, &leases.items);
        let is_busy = plans.iter().any(is_moving);
        let steps = shared.iter().zip(plans).map(|(volume, plan)| self.step(volume, plan));
        let failures: Vec<_> = futures::stream::iter(steps).buffered(CONCURRENCY).collect().await;
        for (volume, failure) in shared.iter().zip(failures) {
            let last = &mut self.memory.entry(volume.name_any()).or_default().1;
            if let Some(why) = failure.as_ref().filter(|_| failure != *last) {
                tracing::warn!(
                    volume = volume.name_any(),
                    why,
                    "a step of a share has failed; will try again"
                );
            }
            *last = failure;
        }
        self.sweep().await.map(|()| is_busy)
    }

    fn plan(&mut self, cluster: &StorageCluster, shared: &[Arc<Volume>], leases: &[Lease]) -> Vec<Plan> {
        let elapsed = std::mem::replace(&mut self.listed_at, Instant::now()).elapsed();
        let (nodes, pods) = (self.nodes.state(), self.pods.state());
        let hosts = shares::hosts(nodes.iter().map(Arc::as_ref), pods.iter().map(Arc::as_ref));
        let (pods, leases) = (by_volume(pods.iter().map(Arc::as_ref)), by_volume(leases.iter()));
        let mut may_upgrade = cluster.status.as_ref().is_some_and(|status| status.upgrade.is_none())
            && !shared.iter().map(Arc::as_ref).any(shares::holds_upgrades);
        let mut plans = Vec::new();
        for volume in shared {
            let (name, own) = (volume.name_any(), shares::name(&volume.name_any()));
            let companion = self.volumes.get(&ObjectRef::new(&own));
            let service = self.services.get(&ObjectRef::new(&own).within(&self.objects.namespace));
            let (companion, service) = (companion.as_deref(), service.as_deref());
            let leases = leases.get(&name).map_or(&[][..], Vec::as_slice);
            let pods = pods.get(&name).map_or(&[][..], Vec::as_slice);
            let (timers, failure) = self.memory.entry(name).or_default();
            timers.advance(volume, companion, leases, elapsed);
            let plan = shares::plan(&Observed {
                cluster,
                hosts: &hosts,
                volume,
                companion,
                service,
                pods,
                leases,
                timers,
                failure: failure.as_deref(),
                may_upgrade,
                now: Timestamp::now(),
            });
            may_upgrade &= plan.state.iter().all(|state| state.phase != Phase::Stopping);
            plans.push(plan);
        }
        plans
    }

    /// Carries out a plan, and returns its failure. A conflict only says that a cache was out of date.
    async fn step(&self, volume: &Volume, plan: Plan) -> Option<String> {
        match self.carry_out(volume, plan).await {
            Ok(()) | Err(InstallError::Refused { code: 409, .. }) => None,
            Err(error) => Some(sentence(&error)),
        }
    }

    async fn carry_out(&self, volume: &Volume, plan: Plan) -> Result<(), InstallError> {
        let Some(patch) = plan.patch else { return Ok(()) };
        let (name, before) = (volume.name_any(), State::of(volume).unwrap_or_default());
        let state = plan.state.unwrap_or_default();
        if state.term > before.term && self.is_connected(&state.node, volume).await? {
            return Ok(());
        }
        self.objects.global::<Volume>().patch(&name, &PatchParams::default(), &Patch::Merge(patch)).await?;
        if state.phase != before.phase {
            let (phase, cause) = (state.phase, &state.cause);
            tracing::info!(volume = name, ?phase, node = state.node, %cause, "share");
        }
        for action in plan.actions {
            self.act(&shares::name(&name), action).await?;
        }
        if state.term > before.term.max(1) {
            let note = format!(
                "the NFS server starts on node {}; the last one ended because {}",
                state.node, state.cause
            );
            let event = Event { kind: EventKind::Normal, reason: "ShareMoved".to_owned(), note };
            if let Err(error) = self.events.publish(volume, &event).await {
                tracing::warn!(%error, "an event was not written");
            }
        }
        Ok(())
    }

    /// Repeats the plan's check for an old connection without the cache, because the data depends on it.
    async fn is_connected(&self, node: &str, volume: &Volume) -> Result<bool, InstallError> {
        let params = ListParams::default().fields(&format!("metadata.name={node}"));
        let nodes = self.objects.global::<Node>().list(&params).await?;
        Ok(shares::hosts(nodes.iter(), [].into_iter()).values().any(|host| host.is_connected(volume)))
    }

    async fn act(&self, companion: &str, action: Action) -> Result<(), InstallError> {
        let (objects, volumes) = (self.objects, self.objects.global::<Volume>());
        match action {
            Action::CreateCompanion(manifest) => {
                // The operator's usual field manager applies the finalizer alone, which would drop the spec.
                let params = PatchParams::apply(&format!("{FIELD_MANAGER}-shares"));
                volumes.patch(companion, &params, &Patch::Apply(manifest)).await?;
            }
            Action::PatchCompanion(patch) => {
                volumes.patch(companion, &PatchParams::default(), &Patch::Merge(patch)).await?;
            }
            Action::DeleteCompanion => {
                unless_gone(volumes.delete(companion, &DeleteParams::default()).await)?
            }
            Action::Apply(manifest) => match manifest["kind"].as_str() {
                Some("Service") => drop(objects.apply::<Service>(manifest).await?),
                Some("Lease") => drop(objects.apply::<Lease>(manifest).await?),
                Some("Pod") => objects.apply_evictable(manifest).await?,
                _ => drop(objects.apply::<PodDisruptionBudget>(manifest).await?),
            },
            Action::Stop(name) => objects.delete::<Pod>(&name).await?,
            Action::Remove(name) => {
                let at_once = DeleteParams::background().grace_period(0);
                unless_gone(objects.local::<Pod>().delete(&name, &at_once).await)?;
                objects.delete::<PodDisruptionBudget>(&name).await?;
                objects.delete::<Lease>(&name).await?;
            }
        }
        Ok(())
    }

    /// Deletes the objects of volumes that are gone. An owner reference would not do: a foreground deletion
    /// would take the server from a volume that is still mounted.
    async fn sweep(&self) -> Result<(), InstallError> {
        for pod in self.orphans(&self.pods) {
            self.act("", Action::Remove(pod.name_any())).await?;
        }
        for service in self.orphans(&self.services) {
            self.objects.delete::<Service>(&service.name_any()).await?;
        }
        for companion in self.orphans(&self.volumes).iter().filter(|it| is_companion(&it.name_any())) {
            if let Some(action) = shares::discard(companion) {
                self.act(&companion.name_any(), action).await?;
            }
        }
        Ok(())
    }

    fn orphans<K: Resource<DynamicType = ()> + Clone>(&self, all: &Store<K>) -> Vec<Arc<K>> {
        let is_gone = |volume: &String| self.volumes.get(&ObjectRef::new(volume)).is_none();
        all.state().into_iter().filter(|it| it.labels().get(VOLUME_LABEL).is_some_and(is_gone)).collect()
    }
}

fn is_moving(plan: &Plan) -> bool {
    let now = Timestamp::now().as_second();
    plan.state.iter().any(|it| it.phase != Phase::Serving && now.saturating_sub(it.since) < BUSY_SECONDS_MAX)
}

fn by_volume<'a, K: Resource>(all: impl Iterator<Item = &'a K>) -> BTreeMap<&'a String, Vec<&'a K>> {
    let mut groups = BTreeMap::<_, Vec<_>>::new();
    for (volume, object) in all.filter_map(|object| Some((object.labels().get(VOLUME_LABEL)?, object))) {
        groups.entry(volume).or_default().push(object);
    }
    groups
}
