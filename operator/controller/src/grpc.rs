//! The control plane over its gRPC API.

use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use basalt_calls::{Answer, Call};
use basalt_client::{Client, ClientConfig, ClientError, Reason};
use basalt_identity::Security;
use basalt_model::refusal::Field;
use basalt_model::{
    ClusterId, FeatureLevel, Node, NodeName, Snapshot, SnapshotName, SpaceUse, TrashItem, Volume, VolumeId,
    VolumeName,
};
use basalt_plan::{Intent, Rejection, RejectionKind};

use crate::control_plane::{ControlPlane, ControlPlaneError};
use crate::release_0_3;
use crate::watch_cache::WatchCache;

/// Time for which calls fail at once after one went unanswered. Otherwise each of many objects would wait for
/// its own deadline, and statuses would show the outage only after minutes.
const FAIL_FAST: Duration = Duration::from_secs(1);
/// Deadline of one call to the control plane with all its tries: a status must say soon that nobody answers.
const CALL_DEADLINE: Duration = Duration::from_secs(5);
/// Deadline of one try with one member.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);
/// Interval at which a query that waits for the cache checks that the control plane still answers.
const CACHE_PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// Returns a client with the operator's deadlines.
///
/// # Errors
/// When `members` is empty, or holds something that is no address.
pub fn client(members: Vec<String>, security: Security) -> Result<Client, ClientError> {
    Client::new(ClientConfig {
        deadline: CALL_DEADLINE,
        attempt_timeout: ATTEMPT_TIMEOUT,
        ..ClientConfig::new(members, security)
    })
}

/// The control plane as its members serve it.
#[derive(Debug)]
pub struct Members {
    client: Client,
    watch_cache: Arc<WatchCache>,
    /// Time and reason of the last failed call.
    failed: Mutex<Option<(Instant, String)>>,
    level: AtomicU32,
}

impl Members {
    /// Calls `client`, and answers from `watch_cache` the queries that may lag.
    #[must_use]
    pub fn new(client: Client, watch_cache: Arc<WatchCache>) -> Self {
        Self { client, watch_cache, failed: Mutex::new(None), level: AtomicU32::new(0) }
    }

    fn failed(&self) -> MutexGuard<'_, Option<(Instant, String)>> {
        self.failed.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn call<T>(
        &self,
        call: impl Future<Output = Result<T, ClientError>>,
    ) -> Result<T, ControlPlaneError> {
        let failed = self.failed().clone();
        if let Some((_, message)) = failed.filter(|(when, _)| when.elapsed() < FAIL_FAST) {
            return Err(ControlPlaneError::Unavailable { message });
        }
        let answer = call.await.map_err(translate);
        *self.failed() = match &answer {
            Err(ControlPlaneError::Unavailable { message, .. }) => Some((Instant::now(), message.clone())),
            _ => None,
        };
        answer
    }

    /// Waits until the cache is complete, which `read` shows by an answer. A list in its place would be made
    /// once for each node. The wait fails when the control plane stops answering, so that statuses show the
    /// outage.
    async fn cached<T>(&self, read: impl Fn() -> Option<T>) -> Result<T, ControlPlaneError> {
        loop {
            // The future is made first, because the cache may become complete right after the read.
            let synced = self.watch_cache.synced();
            if let Some(found) = read() {
                return Ok(found);
            }
            if tokio::time::timeout(CACHE_PROBE_INTERVAL, synced).await.is_err() {
                self.call(self.client.cluster_status()).await?;
            }
        }
    }
}

impl ControlPlane for Members {
    async fn cluster(&self) -> Result<ClusterId, ControlPlaneError> {
        let status = self.call(self.client.cluster_status()).await?;
        self.level.store(status.level.0, Ordering::Relaxed);
        status.cluster.ok_or_else(|| ControlPlaneError::Unavailable {
            message: "the control plane is not bootstrapped yet".to_owned(),
        })
    }

    fn level(&self) -> FeatureLevel {
        FeatureLevel(self.level.load(Ordering::Relaxed))
    }

    async fn node(&self, name: &NodeName) -> Result<Option<Node>, ControlPlaneError> {
        self.call(self.client.get_node(name)).await
    }

    async fn volumes_on(&self, node: &NodeName) -> Result<Vec<Arc<Volume>>, ControlPlaneError> {
        self.cached(|| self.watch_cache.volumes_on(node)).await
    }

    async fn volume(&self, name: &VolumeName) -> Result<Option<Volume>, ControlPlaneError> {
        self.call(self.client.get_volume(name)).await
    }

    async fn volume_by_id(&self, id: VolumeId) -> Result<Option<Volume>, ControlPlaneError> {
        self.call(self.client.get_volume_by_id(id)).await
    }

    async fn snapshot(&self, name: &SnapshotName) -> Result<Option<Snapshot>, ControlPlaneError> {
        self.call(self.client.get_snapshot(name)).await
    }

    async fn snapshot_by_id(&self, id: VolumeId) -> Result<Option<Snapshot>, ControlPlaneError> {
        self.call(self.client.get_snapshot_by_id(id)).await
    }

    async fn snapshots_on(&self, node: &NodeName) -> Result<Vec<Arc<Snapshot>>, ControlPlaneError> {
        self.cached(|| self.watch_cache.snapshots_on(node)).await
    }

    async fn trashed(&self, id: VolumeId) -> Result<Option<TrashItem>, ControlPlaneError> {
        match self.call(self.client.trashed(id)).await {
            // Members of the version before deny a method that they do not know, and have no trash.
            Err(ControlPlaneError::Rejected(_)) => Ok(None),
            answer => answer,
        }
    }

    async fn trash(&self) -> Result<Vec<TrashItem>, ControlPlaneError> {
        Ok(self.call(self.client.trash().all()).await?.items)
    }

    async fn nodes(&self) -> Result<Vec<Node>, ControlPlaneError> {
        Ok(self.call(self.client.nodes().all()).await?.items)
    }

    async fn trashed_volume(&self, id: VolumeId) -> Result<Option<Volume>, ControlPlaneError> {
        self.call(self.client.trashed_volume(id)).await
    }

    async fn space(&self, id: VolumeId) -> Result<Option<SpaceUse>, ControlPlaneError> {
        Ok(self.call(self.client.space_of(id)).await?.into_iter().next())
    }

    fn released_volumes(&self, name: &VolumeName) -> Option<Vec<Volume>> {
        self.watch_cache.released_volumes(name)
    }

    fn released_snapshots(&self, name: &SnapshotName) -> Option<Vec<Snapshot>> {
        self.watch_cache.released_snapshots(name)
    }

    async fn call_node(&self, node: &NodeName, call: &Call) -> Result<Answer, ControlPlaneError> {
        self.call(self.client.relay(node, call)).await
    }

    async fn carry_out(&self, intent: &Intent) -> Result<(), ControlPlaneError> {
        self.call(self.client.change(&intent.request, &intent.mutation)).await.map(drop)
    }
}

pub(crate) fn translate(error: ClientError) -> ControlPlaneError {
    let kind = match error.reason() {
        Some(Reason::NotFound) => RejectionKind::NotFound,
        Some(Reason::Conflict) => RejectionKind::Conflict,
        Some(Reason::Invalid | Reason::RequestIdReused) => RejectionKind::Invalid,
        Some(Reason::Precondition) => RejectionKind::Precondition,
        Some(Reason::Exhausted) => lack(&error),
        Some(Reason::NoPool) => RejectionKind::NoPool,
        Some(Reason::Unsupported) => RejectionKind::Unsupported,
        Some(Reason::Forbidden) => RejectionKind::Forbidden,
        Some(
            Reason::Unspecified
            | Reason::NoLeader
            | Reason::Overloaded
            | Reason::Storage
            | Reason::OtherCluster,
        )
        | None => {
            return ControlPlaneError::Unavailable { message: error.to_string() };
        }
    };
    ControlPlaneError::Rejected(Rejection { kind, message: error.to_string() })
}

/// Tells a lack of room from the other causes that have its reason.
fn lack(error: &ClientError) -> RejectionKind {
    let ClientError::Refused { field, message, .. } = error else { return RejectionKind::Exhausted };
    if *field == Field::Topology.to_string() || release_0_3::blames_topology(message) {
        RejectionKind::NoMatch
    } else if *field == Field::Unschedulable.to_string() {
        RejectionKind::Closed
    } else if field == basalt_model::QuotaRefusal::FIELD {
        RejectionKind::Quota
    } else {
        RejectionKind::Exhausted
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use basalt_client::Event;
    use basalt_identity::{Identity, Role};
    use basalt_model::Revision;
    use futures::FutureExt as _;

    use super::*;

    /// Returns a control plane with an empty cache, and the socket of its only member, which never answers.
    fn silent() -> (Members, TcpListener) {
        let member = TcpListener::bind("127.0.0.1:0").unwrap();
        let security = Security::Plaintext(Identity::new("cluster", Role::Cli, "cli").unwrap());
        let timeout = Duration::from_millis(20);
        let config = ClientConfig {
            deadline: timeout,
            attempt_timeout: timeout,
            ..ClientConfig::new(vec![member.local_addr().unwrap().to_string()], security)
        };
        (Members::new(Client::new(config).unwrap(), Arc::default()), member)
    }

    #[tokio::test]
    async fn a_node_waits_for_the_cache_and_needs_no_list() {
        let (members, _member) = silent();
        let node = NodeName::new("n").unwrap();
        let (mut volumes, mut snapshots) =
            (Box::pin(members.volumes_on(&node)), Box::pin(members.snapshots_on(&node)));
        assert!(volumes.as_mut().now_or_never().is_none());
        assert!(snapshots.as_mut().now_or_never().is_none());

        members.watch_cache.take(&Event::Synced(Revision(1)));
        assert!(matches!(volumes.now_or_never(), Some(Ok(found)) if found.is_empty()));
        assert!(matches!(snapshots.now_or_never(), Some(Ok(found)) if found.is_empty()));
    }

    #[tokio::test]
    async fn an_outage_ends_the_wait_for_the_cache() {
        let (members, _member) = silent();
        let node = NodeName::new("n").unwrap();
        let answer = tokio::time::timeout(Duration::from_secs(60), members.volumes_on(&node)).await;
        assert!(matches!(answer, Ok(Err(ControlPlaneError::Unavailable { .. }))), "{answer:?}");
    }

    #[test]
    fn a_topology_that_selects_no_pool_is_told_from_a_lack_of_room() {
        let of_0_3 = "no pool matches spec.topology (there are 2): check the names and labels in it";
        for (field, message, expected) in [
            ("spec.topology", "other words", RejectionKind::NoMatch),
            ("spec.unschedulable", "other words", RejectionKind::Closed),
            ("", of_0_3, RejectionKind::NoMatch),
            ("quota", "other words", RejectionKind::Quota),
            ("", "other words", RejectionKind::Exhausted),
        ] {
            let error = ClientError::Refused {
                reason: Reason::Exhausted,
                field: field.into(),
                message: message.into(),
            };
            assert!(
                matches!(translate(error), ControlPlaneError::Rejected(it) if it.kind == expected),
                "{message}"
            );
        }
    }
}
