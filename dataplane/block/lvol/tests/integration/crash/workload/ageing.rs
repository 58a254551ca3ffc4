//! Part of the workloads in which snapshots come and go, and compaction runs beside all else.

use basalt_clock::Random;

use super::User;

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
