//! The loop that counts the problems of `kubectl basalt status`, for the alert.

use std::sync::Arc;
use std::time::Duration;

use basalt_client::ClientError;
use basalt_crds::{GROUP, Snapshot, StorageNode, VERSION, Volume, pages};
use basalt_problems::{Counts, KINDS, Object, Observed, Records, read_members, read_operations};
use kube::Api;
use kube::api::{ApiResource, DynamicObject, GroupVersionKind};
use kube_runtime::reflector::Store as Cache;
use serde_json::json;
use tokio::time::{Instant, sleep, timeout};

use crate::backups::Listed;
use crate::meters;
use crate::operator::Operator;
use crate::schedules::RequestError;
use crate::watch_cache::WatchCache;

/// Shortest and longest pause between two counts.
const PAUSE_MIN: Duration = Duration::from_secs(15);
const PAUSE_MAX: Duration = Duration::from_secs(60);
/// Ratio of the pause to the time that a count took, so that a large cluster is counted less often.
const PAUSE_FACTOR: u32 = 10;
/// Deadline of a list. After it the last count stays.
const DEADLINE: Duration = Duration::from_secs(30);

/// Sources of the count. Kinds without a cache are listed each time.
pub(crate) struct Problems<'a> {
    pub(crate) operator: &'a Operator,
    pub(crate) records: &'a WatchCache,
    pub(crate) caches: (&'a Cache<StorageNode>, &'a Cache<Volume>, &'a Cache<Snapshot>, &'a Listed),
}

impl Problems<'_> {
    /// Runs until the future is dropped.
    pub(crate) async fn run(self) {
        loop {
            let began = Instant::now();
            match self.count().await {
                Ok(counts) => meters::problems(counts),
                Err(error) => tracing::warn!(%error, "cannot count the problems; will try again"),
            }
            sleep((began.elapsed() * PAUSE_FACTOR).clamp(PAUSE_MIN, PAUSE_MAX)).await;
        }
    }

    async fn count(&self) -> Result<Counts, RequestError> {
        let (mut objects, mut has_targets) = (Vec::new(), false);
        let (nodes, volumes, snapshots, backups) = self.caches;
        for (kind, plural) in KINDS {
            objects.extend(match kind {
                "StorageNode" => extract(kind, &nodes.state()).await,
                "Volume" => {
                    extract(kind, &Vec::from_iter(volumes.state().into_iter().filter(|it| !is_at_rest(it))))
                        .await
                }
                "Snapshot" => extract(kind, &snapshots.state()).await,
                "Backup" => extract(kind, &backups.get().map(Cache::state).unwrap_or_default()).await,
                _ => {
                    let listed = self.list(kind, plural).await?;
                    has_targets |= kind == "BackupTarget" && listed.is_some();
                    listed.unwrap_or_default()
                }
            });
        }
        meters::shares(objects.iter().filter_map(|object| object.share.as_deref().cloned()).collect());
        let client = &self.operator.control;
        let asked = async {
            let status = client.cluster_status().await?;
            let operations = read_operations(client, |_| String::new()).await?;
            Ok::<_, ClientError>((status.cluster, read_members(client).await?, operations))
        };
        let asked = asked.await.map_err(|error| error.to_string());
        let shared = self.records.read(|all| {
            let (nodes, volumes) = (all.nodes.values().cloned(), all.volumes.values().cloned());
            (Vec::from_iter(nodes), Vec::from_iter(volumes), Vec::from_iter(all.snapshots.values().cloned()))
        });
        let mut copied = None;
        if let Some((nodes, volumes, snapshots)) = shared {
            copied =
                Some((nodes, convert(&volumes, Clone::clone).await, convert(&snapshots, Clone::clone).await));
        }
        let records =
            asked.as_ref().ok().zip(copied.as_ref()).map(|((cluster, members, operations), copied)| {
                let (nodes, volumes, snapshots) = copied;
                Records { cluster: *cluster, members, nodes, volumes, snapshots, operations }
            });
        let (outage, objects) = (asked.as_ref().err().map(String::as_str), objects.iter().collect());
        Ok(Counts::of(&Observed { records, outage, objects, has_targets, ..Observed::now() }.findings()))
    }

    /// Returns `None` for a kind whose definition or permission this installation lacks.
    async fn list(&self, kind: &str, plural: &str) -> Result<Option<Vec<Object>>, RequestError> {
        let resource =
            ApiResource::from_gvk_with_plural(&GroupVersionKind::gvk(GROUP, VERSION, kind), plural);
        let api = Api::<DynamicObject>::all_with(self.operator.kube.clone(), &resource);
        match timeout(DEADLINE, pages::all(api)).await? {
            Err(kube::Error::Api(status)) if matches!(status.code, 403 | 404) => Ok(None),
            listed => Ok(Some(listed?.iter().map(|object| Object::of(kind, &json!(object))).collect())),
        }
    }
}

/// Returns true for a Volume that can give no finding: its status is settled, and answers its last change.
fn is_at_rest(volume: &Volume) -> bool {
    volume.status.as_ref().is_some_and(|status| status.settled) && volume.is_observed()
}

async fn extract<K: serde::Serialize>(kind: &str, all: &[Arc<K>]) -> Vec<Object> {
    convert(all, |object| Object::of(kind, &json!(object))).await
}

/// Yields now and then, because the operator's other loops share this task.
async fn convert<K, T>(all: &[Arc<K>], each: impl Fn(&K) -> T) -> Vec<T> {
    let mut converted = Vec::with_capacity(all.len());
    for chunk in all.chunks(64) {
        converted.extend(chunk.iter().map(|one| each(one)));
        tokio::task::yield_now().await;
    }
    converted
}
