//! Reconciliations that changes of the control plane cause.
//!
//! A changed volume or snapshot is reconciled at once. The same change may concern many other objects: each
//! object that waits, and nodes, whose statuses sum up all their volumes. Those are reconciled in paced
//! rounds, so their cost does not grow with the rate of changes.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use basalt_crds::{Snapshot, StorageNode, Volume};
use kube_runtime::reflector::ObjectRef;
use tokio::sync::{Notify, mpsc};

use crate::backoff::Backoff;
use crate::managed::Managed;
use crate::watch_cache::Touched;

/// Pause after a round, for each of its objects.
const PAUSE_PER_OBJECT: Duration = Duration::from_millis(50);
/// Longest pause after a round, and so the longest lag of a node's status.
const PAUSE_MAX: Duration = Duration::from_secs(5);

type Channel<K> = mpsc::Sender<ObjectRef<K>>;

/// Channels that trigger the controllers.
pub(crate) struct Triggers {
    pub(crate) volumes: Channel<Volume>,
    nodes: Channel<StorageNode>,
    snapshots: Channel<Snapshot>,
    backoff: Arc<Backoff>,
    next_round: Mutex<Round>,
    has_round: Notify,
}

/// Objects of one round.
#[derive(Default)]
struct Round {
    nodes: BTreeSet<String>,
    /// True if the round includes all volumes and snapshots that wait.
    has_waiting: bool,
}

impl Triggers {
    pub(crate) fn new(
        volumes: Channel<Volume>,
        nodes: Channel<StorageNode>,
        snapshots: Channel<Snapshot>,
        backoff: Arc<Backoff>,
    ) -> Self {
        Self { volumes, nodes, snapshots, backoff, next_round: Mutex::default(), has_round: Notify::new() }
    }

    /// Triggers the changed volumes and snapshots, and leaves the other objects to the next round.
    pub(crate) async fn trigger(&self, touched: Touched) {
        send(&self.volumes, touched.volumes).await;
        send(&self.snapshots, touched.snapshots).await;
        let mut round = self.next_round();
        round.nodes.extend(touched.nodes);
        round.has_waiting |= touched.room;
        self.has_round.notify_one();
    }

    /// Runs the rounds for as long as the future is polled.
    pub(crate) async fn pace(&self) {
        loop {
            self.has_round.notified().await;
            tokio::time::sleep(self.run_round().await).await;
        }
    }

    /// Triggers the objects of one round, and returns the pause after it.
    async fn run_round(&self) -> Duration {
        let round = std::mem::take(&mut *self.next_round());
        let waiting = if round.has_waiting { self.backoff.waiting() } else { Vec::new() };
        let count = send(&self.nodes, round.nodes).await
            + send(&self.volumes, names::<Volume>(&waiting)).await
            + send(&self.snapshots, names::<Snapshot>(&waiting)).await;
        (PAUSE_PER_OBJECT * count).min(PAUSE_MAX)
    }

    fn next_round(&self) -> MutexGuard<'_, Round> {
        self.next_round.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns the names of the objects of one kind among keys of [`Backoff`].
fn names<K: Managed>(keys: &[String]) -> BTreeSet<String> {
    keys.iter().filter_map(|key| key.strip_prefix(K::WORD)?.strip_prefix('/')).map(str::to_owned).collect()
}

/// Triggers objects, and returns their number. A channel closes only when the operator stops leading.
async fn send<K: Managed>(channel: &Channel<K>, names: BTreeSet<String>) -> u32 {
    let mut count = 0;
    for name in names {
        count += u32::from(channel.send(ObjectRef::new(&name)).await.is_ok());
    }
    count
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn many_changes_trigger_their_node_and_each_waiting_object_once() {
        let (volumes, nodes, snapshots) = (mpsc::channel(1000), mpsc::channel(1000), mpsc::channel(1000));
        let backoff = Arc::new(Backoff::default());
        for key in ["volume/no-room", "snapshot/no-source", "storage_node/refused"] {
            backoff.next_delay(key);
        }
        let triggers = Triggers::new(volumes.0, nodes.0, snapshots.0, backoff);
        let sent = || [volumes.1.len(), nodes.1.len(), snapshots.1.len()];
        for number in 0..100 {
            let (volumes, nodes) = ([format!("v-{number}")].into(), ["n".to_owned()].into());
            triggers.trigger(Touched { volumes, nodes, room: true, ..Touched::default() }).await;
        }
        assert_eq!(sent(), [100, 0, 0]);
        assert_eq!(triggers.run_round().await, PAUSE_PER_OBJECT * 3);
        assert_eq!(triggers.run_round().await, Duration::ZERO);
        assert_eq!(sent(), [101, 1, 1]);
    }
}
