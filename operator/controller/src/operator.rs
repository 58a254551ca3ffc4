//! Main loop of the operator: the leader runs the controllers, and every process checks their dependencies.

use std::collections::BTreeMap;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use basalt_client::Client as ControlClient;
use basalt_crds::{Snapshot, StorageNode, Volume, pages};
use basalt_model::Revision;
use basalt_plan::Definition;
use basalt_telemetry::{Gate, Outage, Readiness};
use futures::StreamExt as _;
use kube::{Api, Client};
use kube_runtime::controller::{Config as LoopConfig, Controller};
use kube_runtime::reflector::{ObjectRef, Store as Cache};
use kube_runtime::{WatchStreamExt as _, reflector, watcher};
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::{ReceiverStream, WatchStream};

use crate::backoff::{Backoff, WatchPauses, random_fraction};
use crate::backups::Backups;
use crate::control_plane::ControlPlane;
use crate::dead_nodes::DeadNodes;
use crate::election::{Election, ElectionConfig, Lost};
use crate::failed_mounts::FailedMounts;
use crate::groups::Groups;
use crate::grpc::Members;
use crate::keys::{self, KeyStores};
use crate::kubernetes;
use crate::leadership::Leadership;
use crate::managed::Managed;
use crate::meters::{self, LeaderCounts};
use crate::problems::Problems;
use crate::proofs::ProofReader;
use crate::quiesce::Quiescer;
use crate::reconcile::{Context, reconcile_cached, retry_after_error};
use crate::schedules::Schedules;
use crate::store::Store;
use crate::triggers::Triggers;
use crate::unreadable::Unreadable;
use crate::watch_cache::WatchCache;
use crate::watch_errors::WatchErrors;
use crate::waves::Waves;

/// Maximum number of objects of one kind that are reconciled at once, which bounds the size of a wave.
const CONCURRENCY: u16 = 64;
/// Maximum number of names on the way from the watch to a loop; at the limit the watch waits.
const TRIGGERS_MAX: usize = 1024;
/// Interval at which the control plane is probed and objects are counted.
const PROBE_INTERVAL: Duration = Duration::from_secs(3);
/// Pause before the watch is restarted after a permanent error.
const WATCH_PAUSE: Duration = Duration::from_secs(5);
/// Reason in `/readyz` until the loops have seen every object.
const NOT_LISTED: &str = "objects are not listed yet; are the definitions in crds/yaml applied?";
/// Deadline for giving the lease up at the end.
const RELEASE_DEADLINE: Duration = Duration::from_secs(2);

/// Connections and settings of the operator.
pub struct Operator {
    /// The apiserver.
    pub kube: Client,
    /// The control plane.
    pub control: ControlClient,
    /// Settings of the leader election.
    pub election: ElectionConfig,
    /// True if the pods of dead nodes are deleted.
    pub delete_pods_of_dead_nodes: bool,
    /// True if the pods of failed mounts are restarted.
    pub restart_pods_of_failed_mounts: bool,
    /// Stores of the wrapping keys.
    pub key_stores: KeyStores,
    /// Namespace of the Secrets of hosts, and of the sealing key.
    pub key_namespace: String,
    /// Readiness checks of the process.
    pub readiness: Readiness,
}

/// Runs until `shutdown` resolves.
pub async fn run(operator: Operator, shutdown: impl Future<Output = ()>) {
    let gates = ReadinessGates::new(&operator.readiness);
    let leadership = Leadership::new();
    let mut election = Election::new(operator.kube.clone(), operator.election.clone(), leadership.clone());
    let (reachable, reached) = watch::channel(true);
    let work = async {
        loop {
            acquire_lease(&mut election, operator.election.duration, &gates).await;
            tracing::info!(identity = operator.election.identity, "leading");
            meters::leader(true);
            let lost = tokio::select! {
                lost = election.keep(|is_lapsed| note_lapse(&gates, is_lapsed)) => Some(lost),
                () = lead(&operator, &leadership, &gates, &reached) => None,
            };
            meters::leader(false);
            leadership.revoke();
            match lost {
                Some(Lost::Forgotten) => tracing::warn!(
                    "the apiserver was emptied or restored: the lease is missing or has changed; listing all objects again"
                ),
                Some(Lost::Taken) => {
                    tracing::warn!("another process has taken the lease; not leading any more")
                }
                Some(Lost::Expired) | None => tracing::warn!("not leading any more"),
            }
        }
    };
    tokio::select! {
        () = shutdown => tracing::info!("stopping"),
        () = work => (),
        () = kubernetes::watch(operator.kube.clone(), operator.readiness.clone()) => (),
        () = probe(operator.control.clone(), &gates.control_plane, &reachable) => (),
    }
    meters::leader(false);
    match tokio::time::timeout(RELEASE_DEADLINE, election.release()).await {
        Ok(Ok(())) => tracing::info!("released the lease"),
        Ok(Err(error)) => tracing::warn!(%error, "the lease was not released; it expires by itself"),
        Err(_) => tracing::warn!("the lease was not released in time; it expires by itself"),
    }
}

/// Readiness checks in `/readyz`.
struct ReadinessGates {
    apiserver: Gate,
    control_plane: Gate,
    resources: Gate,
}

impl ReadinessGates {
    fn new(readiness: &Readiness) -> Self {
        Self {
            apiserver: readiness.gate("apiserver", "not asked yet"),
            control_plane: readiness.gate("control-plane", "not asked yet"),
            resources: readiness.gate("custom-resources", NOT_LISTED),
        }
    }
}

/// Waits for the lease. A standby counts as ready.
async fn acquire_lease(election: &mut Election, duration: Duration, gates: &ReadinessGates) {
    let pause = duration / 4;
    loop {
        match tokio::time::timeout(duration, election.try_acquire()).await {
            Ok(Ok(acquired)) => {
                meters::apiserver_connected(true);
                gates.apiserver.open();
                if acquired {
                    return;
                }
                gates.resources.open();
            }
            Ok(Err(error)) => apiserver_unreachable(gates, &error.to_string()),
            Err(_) => apiserver_unreachable(gates, "it does not answer"),
        }
        tokio::time::sleep(pause.mul_f64(0.75 + random_fraction() / 4.0)).await;
    }
}

fn note_lapse(gates: &ReadinessGates, is_lapsed: bool) {
    meters::leader(!is_lapsed);
    if is_lapsed {
        apiserver_unreachable(gates, "it has not renewed the lease in time");
    } else {
        tracing::info!("the lease is renewed; leading again");
        meters::apiserver_connected(true);
        gates.apiserver.open();
    }
}

fn apiserver_unreachable(gates: &ReadinessGates, why: &str) {
    tracing::warn!(why, "the apiserver cannot be asked for the lease; will try again");
    meters::apiserver_connected(false);
    gates.apiserver.close(why);
}

/// Runs the loops. Returns only when they end, which they do not by themselves. The caches outlast a lapse
/// of the lease, and the loops that act rest during it.
async fn lead(
    operator: &Operator,
    leadership: &Leadership,
    gates: &ReadinessGates,
    reached: &watch::Receiver<bool>,
) {
    gates.resources.close(NOT_LISTED);
    let watch_cache = Arc::new(WatchCache::default());
    let backoff = Arc::new(Backoff::default());
    let context = Arc::new(Context {
        control: Arc::new(Members::new(operator.control.clone(), Arc::clone(&watch_cache))),
        store: Store::new(operator.kube.clone(), operator.election.identity.clone()),
        proofs: ProofReader::load(&operator.kube, &operator.key_namespace).await,
        quiescer: Quiescer::new(operator.kube.clone(), leadership.clone()),
        leadership: leadership.clone(),
        backoff: Arc::clone(&backoff),
        unreadable: Unreadable::default(),
        waves: Waves::default(),
        removals: tokio::sync::Mutex::new(()),
    });
    let store = context.store.clone();
    let (volume_triggers, volumes_touched) = mpsc::channel(TRIGGERS_MAX);
    let (node_triggers, nodes_touched) = mpsc::channel(TRIGGERS_MAX);
    let (snapshot_triggers, snapshots_touched) = mpsc::channel(TRIGGERS_MAX);
    let (volumes, volume_loop) =
        control_loop::<Volume, _>(operator, Arc::clone(&context), volumes_touched, reached.clone());
    let (nodes, node_loop) =
        control_loop::<StorageNode, _>(operator, Arc::clone(&context), nodes_touched, reached.clone());
    let (snapshots, snapshot_loop) =
        control_loop::<Snapshot, _>(operator, Arc::clone(&context), snapshots_touched, reached.clone());
    let triggers = Triggers::new(volume_triggers, node_triggers, snapshot_triggers, Arc::clone(&backoff));
    let schedules =
        Schedules::new(operator.kube.clone(), operator.election.identity.clone(), leadership.clone());
    let backups = Arc::clone(&schedules.backups);
    let Operator { kube, control, key_stores: stores, .. } = operator;
    let quiescer = &context.quiescer;
    tokio::join!(
        volume_loop,
        node_loop,
        snapshot_loop,
        leadership.during(|| release_dead_nodes(operator, leadership, reached)),
        leadership.during(|| Box::pin(restart_pods(operator, leadership, &volumes, reached))),
        leadership.during(|| keys::run(control, stores, leadership)),
        stores.keep_token(),
        leadership.during(|| {
            keys::Check { control, stores, leadership, apiserver: &store, volumes: &volumes }.run()
        }),
        follow(operator.control.clone(), &watch_cache, &triggers),
        triggers.pace(),
        context.proofs.watch(&volumes, &triggers.volumes),
        count(&volumes, &nodes, &snapshots, &backoff),
        async {
            listed(&volumes, &nodes, &snapshots, &gates.resources).await;
            let problems = Problems {
                operator,
                records: &watch_cache,
                caches: (&nodes, &volumes, &snapshots, &backups),
            };
            tokio::join!(schedules.run(&volumes, &snapshots, &*context.control), Box::pin(problems.run()));
        },
        leadership.during(|| {
            Groups { kube, control, quiescer, store: &store, leadership, snapshots: &snapshots }.run()
        }),
        Box::pin(Backups::new(operator, &context).run(&volumes, &watch_cache, &backups)),
        check_definitions(&store),
    );
}

async fn release_dead_nodes(operator: &Operator, leadership: &Leadership, reached: &watch::Receiver<bool>) {
    if operator.delete_pods_of_dead_nodes {
        DeadNodes::new(operator.kube.clone(), operator.election.identity.clone(), leadership.clone())
            .run(reached)
            .await;
    }
}

async fn restart_pods(
    operator: &Operator,
    leadership: &Leadership,
    volumes: &Cache<Volume>,
    reached: &watch::Receiver<bool>,
) {
    if operator.restart_pods_of_failed_mounts {
        FailedMounts::new(operator.kube.clone(), operator.election.identity.clone(), leadership.clone())
            .run(volumes, reached)
            .await;
    }
}

/// Logs a missing permission to read the CRDs at start, before any deletion needs it.
async fn check_definitions(store: &Store) {
    for definition in [
        store.definition::<Volume>().await,
        store.definition::<StorageNode>().await,
        store.definition::<Snapshot>().await,
    ] {
        if let Definition::Unknown { message } = definition {
            tracing::warn!(why = message, "no deletion is carried out until the definition can be read");
        }
    }
}

fn control_loop<K, C>(
    operator: &Operator,
    context: Arc<Context<C>>,
    touched: mpsc::Receiver<ObjectRef<K>>,
    reached: watch::Receiver<bool>,
) -> (Cache<K>, impl Future<Output = ()>)
where
    K: Managed,
    C: ControlPlane,
{
    let (cache, writer) = reflector::store();
    let events = watcher(Api::<K>::all(operator.kube.clone()), watcher::Config::default());
    let controller =
        Controller::for_stream(events.modify(pages::slim).reflect(writer).applied_objects(), cache.clone())
            .with_config(LoopConfig::default().concurrency(CONCURRENCY))
            .trigger_backoff(WatchPauses::new())
            .reconcile_on(ReceiverStream::new(touched))
            // Some objects show an outage of the control plane, and all catch up after it.
            .reconcile_all_on(WatchStream::from_changes(reached).map(|_| ()));
    let policy =
        |object: Arc<K>, error: &_, context: Arc<Context<C>>| retry_after_error(&*object, error, &context);
    let (shared, mut errors) = (Arc::clone(&context), WatchErrors::default());
    let run = controller.run(reconcile_cached::<K, C>, policy, context).for_each(move |result| {
        match result {
            // The error policy has logged it.
            Ok(_) | Err(kube_runtime::controller::Error::ReconcilerFailed(..)) => (),
            // The control plane triggered a name that has no object.
            Err(kube_runtime::controller::Error::ObjectNotFound(object)) => {
                shared.forget(&format!("{}/{}", K::WORD, object.name));
            }
            Err(error) => errors.log(K::WORD, &error),
        }
        std::future::ready(())
    });
    (cache, run)
}

/// Follows the control plane's watch for as long as this process leads.
async fn follow(client: ControlClient, watch_cache: &WatchCache, triggers: &Triggers) {
    loop {
        let mut watch = client.watch(Revision(0));
        let error = loop {
            match watch.next().await {
                Ok(event) => triggers.trigger(watch_cache.take(&event)).await,
                Err(error) => break error,
            }
        };
        tracing::error!(%error, "the control plane's watch ended; restarting it");
        tokio::time::sleep(WATCH_PAUSE).await;
    }
}

/// Probes the control plane periodically.
async fn probe(client: ControlClient, gate: &Gate, reachable: &watch::Sender<bool>) {
    let mut ticks = tokio::time::interval(PROBE_INTERVAL);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let (mut outage, mut level) = (Outage::default(), None);
    loop {
        ticks.tick().await;
        let answer = client.cluster_status().await;
        meters::control_plane_connected(answer.is_ok());
        let changed =
            reachable.send_if_modified(|last| std::mem::replace(last, answer.is_ok()) != answer.is_ok());
        match &answer {
            Err(error) if outage.needs_warning(tokio::time::Instant::now()) => {
                tracing::warn!(%error, "the control plane cannot be reached; will try again");
            }
            Err(error) if changed => tracing::info!(%error, "the control plane does not answer"),
            Ok(_) if changed => {
                outage = Outage::default();
                tracing::info!("the control plane answers");
            }
            Ok(_) | Err(_) => {}
        }
        // A higher level changes the logins and secrets that volumes may take.
        if let Ok(status) = &answer
            && level.replace(status.level).is_some_and(|before| before != status.level)
        {
            reachable.send_replace(true);
        }
        match answer {
            Ok(status) if status.cluster.is_some() => gate.open(),
            Ok(_) => gate.close("it is not bootstrapped yet"),
            Err(error) => gate.close(error.to_string()),
        }
    }
}

/// Counts objects by phase, for as long as this process leads.
async fn count(
    volumes: &Cache<Volume>,
    nodes: &Cache<StorageNode>,
    snapshots: &Cache<Snapshot>,
    backoff: &Backoff,
) {
    let counts = LeaderCounts::new();
    let mut ticks = tokio::time::interval(PROBE_INTERVAL);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        count_kind(
            &counts,
            volumes,
            &["Pending", "Creating", "Online", "Degraded", "Unavailable", "Faulted", "Deleting"],
        );
        count_kind(&counts, nodes, &["Pending", "Online", "Degraded", "Offline", "Deleting"]);
        count_kind(
            &counts,
            snapshots,
            &["Pending", "Creating", "Ready", "Unavailable", "Faulted", "Deleting"],
        );
        counts.waiting(u32::try_from(backoff.waiting().len()).unwrap_or(u32::MAX));
    }
}

fn count_kind<K: Managed>(shown: &LeaderCounts, cache: &Cache<K>, phases: &[&'static str]) {
    let mut counts: BTreeMap<&'static str, u32> = phases.iter().map(|phase| (*phase, 0)).collect();
    for object in cache.state() {
        *counts.entry(object.phase()).or_default() += 1;
    }
    for (phase, count) in counts {
        shown.objects(K::WORD, phase, count);
    }
}

/// Waits until all kinds were listed, and opens the gate.
async fn listed(
    volumes: &Cache<Volume>,
    nodes: &Cache<StorageNode>,
    snapshots: &Cache<Snapshot>,
    gate: &Gate,
) {
    // An error says that the loop has ended; then nobody waits for this either.
    if volumes.wait_until_ready().await.is_ok()
        && nodes.wait_until_ready().await.is_ok()
        && snapshots.wait_until_ready().await.is_ok()
    {
        gate.open();
    } else {
        std::future::pending::<()>().await;
    }
}
