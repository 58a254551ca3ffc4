//! Part of the workloads in which snapshots leave dead chunks, and compaction runs beside all else.

use std::time::Duration;

use basalt_clock::Random;
use basalt_lvol::Pool;
use basalt_reactor::{Handle, Task};

use super::User;

/// Switches a pool to allocation by chunk, beside its users.
pub(super) fn switch(handle: &Handle, pool: &Pool, delay: Duration) -> Task<()> {
    let (pool, start) = (pool.clone(), handle.sleep(delay));
    handle.spawn(async move {
        start.await;
        pool.allocate_by_chunk().await.unwrap();
    })
}

impl User {
    /// Runs a round of snapshots with retention now and then.
    pub(super) async fn age(&mut self) {
        if self.random.chance(1, 3) {
            self.snapshot().await;
            self.write().await;
            self.write().await;
            self.delete(true).await;
        }
        self.pool.reclaim_idle();
    }
}
