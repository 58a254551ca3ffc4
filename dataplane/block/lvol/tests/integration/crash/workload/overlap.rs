//! Writes to one volume that overlap in time. A FUA write then meets the pending map changes of others.

use std::time::Duration;

use basalt_bdev::BlockDevice;
use basalt_clock::Random;
use futures::future::join_all;

use super::{SECTOR, User};

const WRITES: u64 = 4;

impl User {
    /// Writes single sectors, some with FUA: of one unit, of neighbouring chunks, or of several extents.
    pub(super) async fn write_side_by_side(&mut self) {
        let has_room =
            self.pool.free() > self.pool.capacity() / 4 + self.pool.reserved() + 2 * WRITES * self.extent;
        let Some(at) = self.chosen(|open| !open.snapshot && has_room) else { return };
        let (id, sectors) = (self.volumes[at].id, self.volumes[at].device.info().bytes() / SECTOR as u64);
        let stride = [1, self.extent / 16, self.extent][usize::try_from(self.random.below(3)).unwrap()]
            .div_ceil(SECTOR as u64);
        let (first, mut writes) = (self.random.below(sectors), Vec::new());
        for sector in (0..WRITES).map(|nth| first + nth * stride).filter(|sector| *sector < sectors) {
            self.stamps += 1;
            self.begin_write(at, sector, 1, self.stamps);
            writes.push((
                sector * SECTOR as u64,
                self.stamps,
                self.random.chance(1, 2),
                self.random.below(120),
            ));
        }
        let open = &self.volumes[at];
        let write = async |(offset, stamp, fua, delay_us): (u64, u64, bool, u64)| {
            self.handle.sleep(Duration::from_micros(delay_us)).await;
            let content = stamp.to_le_bytes().repeat(SECTOR / 8);
            match fua {
                true => open.bytes.write_durably(offset, &content).await.unwrap(),
                false => open.bytes.write(offset, &content).await.unwrap(),
            }
            let now = self.world.now();
            self.world.change(id, |history| {
                let write = history.writes.iter_mut().rfind(|write| write.stamp == stamp).unwrap();
                write.acknowledged = Some(now.clone());
                write.durable = (fua || !open.device.info().volatile_write_cache()).then_some(now);
            });
        };
        join_all(writes.into_iter().map(write)).await;
    }
}
