//! Part of the workloads in which regions close, and volumes gain checksums.

use std::time::Duration;

use basalt_clock::Random;
use basalt_lvol::VolumeError;

use super::User;
use crate::checksums::settle;

impl User {
    /// Runs at most one operation that changes the table of checksums.
    pub(super) async fn work_on_checksums(&mut self) {
        let Some(at) = self.chosen(|_| true) else { return };
        match self.random.below(12) {
            0..=1 => {
                // The region closes with this write still in the disk's cache.
                self.write().await;
                self.handle.sleep(Duration::from_secs(30)).await;
            }
            // Regions close while the other user writes.
            2 => self.pool.prepare_for_shutdown().await.unwrap(),
            3..=5 if self.volumes[at].device.has_checksums() => {
                settle(&self.handle, &self.volumes[at].device).await;
            }
            3..=5 => self.enable_checksums(at).await,
            _ => {}
        }
    }

    async fn enable_checksums(&self, at: usize) {
        let id = self.volumes[at].id;
        match self.pool.enable_checksums(id).await {
            Ok(()) => self.world.change(id, |history| history.checksummed = Some(self.world.now())),
            Err(error) => assert!(matches!(error, VolumeError::Full { .. }), "{error}"),
        }
    }
}
