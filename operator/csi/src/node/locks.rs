//! One lock for each volume.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Mutex, OwnedMutexGuard};
use tonic::Status;

use super::Result;

/// Longest wait for a lock. Then the call fails with `ABORTED`, so that calls do not pile up behind one that
/// hangs.
const WAIT_MAX: Duration = Duration::from_secs(20);

/// Table of fair locks by volume name.
#[derive(Default)]
pub(super) struct Locks(Mutex<BTreeMap<String, Arc<Mutex<()>>>>);

impl Locks {
    pub(super) async fn lock(&self, volume: &str) -> Result<OwnedMutexGuard<()>> {
        let lock = {
            let mut table = self.0.lock().await;
            table.retain(|_, lock| Arc::strong_count(lock) > 1);
            table.entry(volume.to_owned()).or_default().clone()
        };
        tokio::time::timeout(WAIT_MAX, lock.lock_owned()).await.map_err(|_| {
            Status::aborted(format!(
                "an earlier operation on Volume {volume} is still under way: if that lasts, check `kubectl get bv {volume}`"
            ))
        })
    }
}

/// Returns true if a call waits for this lock. The table, the holder and each waiter have one reference.
pub(super) fn is_contended(lock: &OwnedMutexGuard<()>) -> bool {
    Arc::strong_count(OwnedMutexGuard::mutex(lock)) > 2
}
