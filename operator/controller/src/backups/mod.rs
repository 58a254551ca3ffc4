//! The loop that runs backup targets, backups and restores, by the plans of [`basalt_plan::backup`].
//!
//! The loop has no part in the operator's readiness: a missing definition or permission stops only itself.

mod actions;
pub(crate) mod gauges;
mod tokens;

use std::fmt::Debug;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use basalt_client::Client as ControlClient;
use basalt_crds::{Backup, BackupTarget, Volume};
use basalt_plan::backup::{Planner, View};
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::jiff::Timestamp;
use kube::{Api, Client, Resource};
use kube_runtime::reflector::{self, Store as Cache};
use kube_runtime::{WatchStreamExt as _, watcher};
use serde::de::DeserializeOwned;
use tokio::time::{Instant, sleep_until};

use crate::backoff::WatchPauses;
use crate::control_plane::ControlPlane as _;
use crate::events::Recorder;
use crate::grpc::Members;
use crate::keys::KeyStores;
use crate::meters;
use crate::operator::Operator;
use crate::reconcile::Context;
use crate::watch_cache::WatchCache;
use crate::watch_errors::WatchErrors;

/// Pause between two plans while no action ends.
const IDLE_PAUSE: Duration = Duration::from_millis(500);
/// Pause after an action, in which the caches learn of its effect.
const SETTLE_PAUSE: Duration = Duration::from_millis(50);
/// Least ratio of a pause to the time of the plan before it, which bounds the CPU for many backups.
const PAUSE_PER_PLAN: u32 = 10;

/// Cache of all Backups, once they are listed.
pub(crate) type Listed = Arc<OnceLock<Cache<Backup>>>;

/// Connections of the loop.
pub(crate) struct Backups<'a> {
    kube: &'a Client,
    client: &'a ControlClient,
    key_stores: &'a KeyStores,
    context: &'a Context<Members>,
    secrets: Api<Secret>,
    tokens: tokens::Tokens,
    namespace: &'a str,
    recorder: Recorder,
}

impl<'a> Backups<'a> {
    pub(crate) fn new(operator: &'a Operator, context: &'a Context<Members>) -> Self {
        let Operator { kube, control: client, key_stores, key_namespace: namespace, election, .. } = operator;
        let (secrets, recorder) = (
            Api::namespaced(kube.clone(), namespace),
            Recorder::new(kube.clone(), election.identity.clone()),
        );
        let tokens = tokens::Tokens::new(kube.clone(), namespace);
        Self { kube, client, key_stores, context, secrets, tokens, namespace, recorder }
    }

    /// Runs until the future is dropped.
    pub(crate) async fn run(self, volumes: &Cache<Volume>, records: &WatchCache, listed: &Listed) {
        let (targets, target_watch) = cache::<BackupTarget>(self.kube.clone());
        let (backups, backup_watch) = cache::<Backup>(self.kube.clone());
        let work = async {
            // A plan from an incomplete cache would take needed snapshots for garbage.
            if backups.wait_until_ready().await.is_ok() {
                let backups = listed.get_or_init(|| backups);
                if targets.wait_until_ready().await.is_ok() && volumes.wait_until_ready().await.is_ok() {
                    self.context.leadership.during(|| self.drive(&targets, backups, volumes, records)).await;
                }
            }
        };
        tokio::join!(target_watch, backup_watch, work);
    }

    async fn drive(
        &self,
        targets: &Cache<BackupTarget>,
        backups: &Cache<Backup>,
        volumes: &Cache<Volume>,
        records: &WatchCache,
    ) {
        let (mut planner, mut running, start) = (Planner::default(), FuturesUnordered::new(), Instant::now());
        loop {
            let began = Instant::now();
            let all = gauges::Objects {
                targets: targets.state(),
                backups: backups.state(),
                volumes: volumes.state(),
            };
            let actions = records.read(|records| {
                planner.plan(View {
                    targets: &all.targets,
                    backups: &all.backups,
                    objects: &all.volumes,
                    records,
                    level: self.context.control.level(),
                    now: Timestamp::now(),
                    uptime: start.elapsed(),
                })
            });
            meters::backups(all);
            for (subject, action) in actions.unwrap_or_default() {
                running.push(async move {
                    let result = self.take(&subject, action, backups).await;
                    (subject, result)
                });
            }
            let earliest = Instant::now() + began.elapsed() * PAUSE_PER_PLAN;
            let mut next = Instant::now() + IDLE_PAUSE;
            loop {
                tokio::select! {
                    () = sleep_until(next.max(earliest)) => break,
                    Some((subject, result)) = running.next() => {
                        planner.record(&subject, result, start.elapsed());
                        next = next.min(Instant::now() + SETTLE_PAUSE);
                    }
                }
            }
        }
    }
}

/// Returns a cache of all objects of a kind, and the future that fills it.
fn cache<K>(kube: Client) -> (Cache<K>, impl Future<Output = ()>)
where
    K: Resource<DynamicType = ()> + Clone + Debug + DeserializeOwned + Send + Sync + 'static,
{
    let (cache, writer) = reflector::store();
    let events = watcher(Api::<K>::all(kube), watcher::Config::default()).backoff(WatchPauses::new());
    let mut errors = WatchErrors::default();
    let watch = events.modify(|object| object.meta_mut().managed_fields = None).reflect(writer).for_each(
        move |event| {
            if let Err(error) = event {
                errors.log(&K::kind(&()), &error);
            }
            std::future::ready(())
        },
    );
    (cache, watch)
}
