//! Part of the workloads in which a full pool deletes and restores volumes.

use basalt_clock::Random;
use basalt_lvol::id::{Epoch, Generation, PurgeOrder, VolumeId};
use basalt_lvol::{Pool, VolumeError, VolumeStatus};

use super::{Open, User, World};
use crate::crash::oracle::Trashing;
use crate::support::{Bytes, volume, volume_id};

/// Extents that are left for users, besides the reserve for thick volumes.
const ROOM_EXTENTS: u64 = 9;

/// Fills most of a new pool with a volume that nobody uses.
pub(super) async fn leave_little_room(pool: &Pool, world: &World) {
    let total = pool.free() / pool.extent_bytes();
    let taken = (total * 95 / 100).saturating_sub(ROOM_EXTENTS);
    let (Some(number), 1..) = (world.number(), taken) else { return };
    let size = taken * pool.extent_bytes();
    world.begin(volume_id(number), size, Vec::new());
    pool.create_volume(volume(number, size)).await.unwrap();
    world.change(volume_id(number), |history| history.creation.1 = Some(world.now()));
}

impl User {
    /// Runs one operation that frees or needs space.
    pub(super) async fn work_in_little_room(&mut self) {
        match self.random.below(32) {
            0..=12 => self.write().await,
            13 => self.discard().await,
            14..=15 => self.flush().await,
            16..=18 => self.create().await,
            19..=20 => self.snapshot().await,
            21 => self.clone().await,
            22 => self.grow().await,
            23..=27 => self.trash().await,
            28..=30 => self.restore_volume().await,
            _ => self.delete(false).await,
        }
    }

    /// Moves a volume or snapshot to the trash.
    pub(super) async fn trash(&mut self) {
        let Some(at) = self.chosen(|_| true) else { return };
        let Open { id, .. } = self.volumes.swap_remove(at);
        let Some(VolumeStatus::Ready(record, _)) = self.pool.volume(id) else { panic!("it is in use") };
        let writes = self.world.change(id, |history| history.writes.len());
        let began = self.world.now();
        self.world.change(id, |history| {
            history.trashings.push(Trashing { began, ended: None, back: None, inherited: None })
        });
        // A number that grows over all users, and past those of an earlier workload.
        let least = self.pool.trash().last().map_or(0, |newest| newest.order.0 + 1);
        let order = PurgeOrder(least.max(self.world.now().iter().sum::<usize>() as u64));
        self.pool.trash_volume(id, Generation(record.generation.0 + 1), order).await.unwrap();
        // The deletion makes all data of the volume durable.
        self.world.flushed(id, writes);
        let now = self.world.now();
        self.world.change(id, |history| history.trashings.last_mut().unwrap().ended = Some(now));
        self.trash.push(id);
    }

    /// Restores a volume from the trash, if it is still there.
    pub(super) async fn restore_volume(&mut self) {
        if self.trash.is_empty() {
            return;
        }
        let at = usize::try_from(self.random.below(self.trash.len() as u64)).unwrap();
        let id = self.trash.swap_remove(at);
        if !self.take_out(id).await {
            return;
        }
        let Some(VolumeStatus::Ready(record, device)) = self.pool.volume(id) else { panic!("it is back") };
        let bytes = Bytes::open(&self.handle, &*device);
        self.volumes.push(Open { id, device, bytes, snapshot: record.flags.snapshot });
    }

    /// Takes a volume out of the trash. False: it was purged, or stays there.
    pub(super) async fn take_out(&mut self, id: VolumeId) -> bool {
        loop {
            let asked = self.world.now();
            let generation = match self.pool.volume(id) {
                Some(VolumeStatus::Trash(Generation(deleted))) => Generation(deleted + 1),
                _ => Generation(u64::MAX),
            };
            match self.pool.restore_volume(id, generation, Epoch::default()).await {
                Ok(_) => {
                    let ended = self.world.now();
                    self.world.change(id, |history| {
                        if let Some(stay) = history.trashings.last_mut() {
                            stay.back = Some((asked, Some(ended)));
                        }
                    });
                    return true;
                }
                Err(VolumeError::NotFound(_)) => {
                    // The purge is durable.
                    self.world.change(id, |history| history.deletion = Some((asked.clone(), Some(asked))));
                    return false;
                }
                // Thick volumes need its space.
                Err(VolumeError::Full { needed, free }) if needed > free => return false,
                // A purge is running.
                Err(VolumeError::Busy(_)) => self.handle.sleep(std::time::Duration::from_micros(50)).await,
                Err(error) => panic!("{id} does not come back: {error}"),
            }
        }
    }
}
