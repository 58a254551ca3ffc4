//! Pool with the expected content of its volumes, for the tests of compaction and of allocation by chunk.

use std::collections::BTreeMap;
use std::sync::Arc;

use basalt_bdev::BlockDevice;
use basalt_lvol::Pool;
use basalt_lvol::id::{Epoch, Generation, PurgeOrder};
use basalt_reactor::Handle;

use crate::compaction::{delete, device, rest};
use crate::support::{Bytes, CLUSTER, named_all, snapshot, volume_id};

/// Pool, and a model of each volume's content by its number.
pub(crate) struct TrackedPool<Content> {
    pub(crate) handle: Handle,
    pub(crate) pool: Pool,
    pub(crate) contents: BTreeMap<u8, Content>,
}

impl<Content: Clone> TrackedPool<Content> {
    /// Imports a disk that should have the same content.
    pub(crate) async fn import(&self, disk: Arc<dyn BlockDevice>) -> Self {
        let pool = Pool::import(&self.handle, CLUSTER, named_all(&[disk])).await.unwrap();
        Self { handle: self.handle.clone(), pool, contents: self.contents.clone() }
    }

    pub(crate) fn bytes(&self, number: u8) -> Bytes {
        Bytes::open(&self.handle, &*device(&self.pool, number))
    }

    pub(crate) async fn snapshot(&mut self, origin: u8, number: u8) {
        self.pool.snapshot(volume_id(origin), snapshot(number)).await.unwrap();
        self.contents.insert(number, self.contents[&origin].clone());
    }

    pub(crate) async fn delete(&mut self, number: u8) {
        delete(&self.pool, number).await;
        self.contents.remove(&number);
    }

    pub(crate) async fn trash(&self, number: u8) {
        self.pool.trash_volume(volume_id(number), Generation(11), PurgeOrder(number.into())).await.unwrap();
    }

    /// Brings all volumes back from the trash.
    pub(crate) async fn restore_all(&self) {
        for trashed in self.pool.trash() {
            self.pool.restore_volume(trashed.id, Generation(12), Epoch::default()).await.unwrap();
        }
    }

    pub(crate) async fn rest(&self) {
        rest(&self.handle, &self.pool).await;
    }
}
