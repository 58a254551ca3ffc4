//! Part of the workloads in which regions close, volumes gain checksums, and replicas gain and lose peers.

use std::time::Duration;

use basalt_clock::Random;
use basalt_lvol::VolumeError;

use super::User;
use crate::checksums::settle;
use crate::members::set_members;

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
            3..=5 if !self.all_verified => self.enable_checksums(at).await,
            choice @ 6..=8 if !self.volumes[at].snapshot => {
                let members = if choice == 8 { &[1][..] } else { &[1, 2] };
                let stored = set_members(&self.pool, self.volumes[at].id, members, &[]).await;
                assert!(matches!(stored, Ok(()) | Err(VolumeError::MetadataFull)), "{stored:?}");
            }
            9 => self.pool.log_checksums().await.unwrap(),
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
