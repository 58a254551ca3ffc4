//! Checksums of data: rot is found, and nothing else is taken for it.

mod concurrent;
mod deferred;
mod hot;
mod lone;
mod rot;
mod table;

use std::sync::Arc;
use std::time::Duration;

use basalt_bdev::{BlockDevice, BlockSize, IoError};
use basalt_device_mem::ImageDevice;
use basalt_dma::crc32c;
use basalt_lvol::{LogicalVolume, NewVolume, Pool, Verifier, VolumeStatus};
use basalt_reactor::Handle;
use basalt_replica_wire::PageCheck;

use crate::members::set_members;
use crate::support::{Bytes, CLUSTER, MIB, create, create_without_log, named_all, thin, volume_id};

const PAGE: u64 = 4096;
/// Time of a request on disks whose serial steps are counted.
const STEP: Duration = Duration::from_millis(10);

/// Adopts all unverified pages of a volume that has no bad ones, and returns their number.
pub(crate) async fn settle(handle: &Handle, device: &LogicalVolume) -> u64 {
    let verifier = device.verifier(handle);
    let (mut from, mut adopted) = (0, 0);
    while from < device.info().bytes() {
        let suspects = verifier.suspects(from).await.unwrap();
        for range in suspects.ranges {
            for start in range.clone().step_by(1 << 20) {
                let checks = verifier.verify(start..range.end.min(start + MIB)).await.unwrap();
                let sums: Vec<_> = checks
                    .into_iter()
                    .map(|check| match check {
                        PageCheck::Verified(_) => None,
                        PageCheck::Unverified(sum) => Some(sum),
                        PageCheck::Bad(_) => panic!("a false alarm in {range:?}"),
                    })
                    .collect();
                adopted += verifier.adopt(start, &sums).await.unwrap();
            }
        }
        from = suspects.next;
    }
    adopted
}

fn checked(new: NewVolume) -> NewVolume {
    NewVolume { checksums: true, ..new }
}

fn page(value: u8) -> Vec<u8> {
    vec![value; 4096]
}

fn sum(value: u8) -> u32 {
    crc32c(&page(value))
}

fn disk_with(content: Vec<u8>, block: BlockSize) -> Arc<dyn BlockDevice> {
    Arc::new(ImageDevice::new(Arc::new(content), block, true))
}

fn blank(block: BlockSize) -> Arc<dyn BlockDevice> {
    disk_with(vec![0; 24 << 20], block)
}

/// Pool with its disks. Volumes are addressed by number, and pages by index.
struct Rig {
    handle: Handle,
    disks: Vec<Arc<dyn BlockDevice>>,
    pool: Pool,
}

impl Rig {
    /// Makes a pool with volume 1, whose first four pages hold the values 1 to 4.
    async fn on(handle: &Handle, disks: Vec<Arc<dyn BlockDevice>>, new: NewVolume) -> Self {
        let pool = create(handle, &disks).await.unwrap();
        Self::filled(handle, disks, pool, new).await
    }

    /// The same as at feature level 20.
    async fn without_log(handle: &Handle, disks: Vec<Arc<dyn BlockDevice>>, new: NewVolume) -> Self {
        let pool = create_without_log(handle, &disks, MIB).await;
        Self::filled(handle, disks, pool, new).await
    }

    async fn filled(handle: &Handle, disks: Vec<Arc<dyn BlockDevice>>, pool: Pool, new: NewVolume) -> Self {
        pool.create_volume(new).await.unwrap();
        let rig = Self { handle: handle.clone(), disks, pool };
        rig.bytes(1).write(0, &[1, 2, 3, 4].map(page).concat()).await.unwrap();
        rig
    }

    async fn new(handle: &Handle) -> Self {
        Self::on(handle, vec![blank(BlockSize::B512)], checked(thin(1, 4 * MIB))).await
    }

    async fn import(handle: &Handle, disks: Vec<Arc<dyn BlockDevice>>) -> Self {
        let pool = Pool::import(handle, CLUSTER, named_all(&disks)).await.unwrap();
        Self { handle: handle.clone(), disks, pool }
    }

    async fn restarted(self) -> Self {
        self.pool.export().await.unwrap();
        Self::import(&self.handle, self.disks).await
    }

    /// Imports a copy of the disks as they are now.
    async fn crashed(&self) -> Self {
        let mut copies = Vec::new();
        for disk in &self.disks {
            let (bytes, mut content) = (Bytes::open(&self.handle, &**disk), Vec::new());
            for offset in (0..disk.info().bytes()).step_by(1 << 20) {
                content.extend(bytes.read(offset, 1 << 20).await.unwrap());
            }
            copies.push(disk_with(content, disk.info().block_size()));
        }
        Self::import(&self.handle, copies).await
    }

    /// Stores the in-sync set of volume 1, which is replica 1.
    async fn set_members(&self, members: &[u32]) {
        set_members(&self.pool, volume_id(1), members, &[]).await.unwrap();
    }

    fn device(&self, number: u8) -> Arc<LogicalVolume> {
        match self.pool.volume(volume_id(number)) {
            Some(VolumeStatus::Ready(_, device)) => device,
            other => panic!("volume {number} is {other:?}"),
        }
    }

    fn bytes(&self, number: u8) -> Bytes {
        Bytes::open(&self.handle, &*self.device(number))
    }

    fn verifier(&self, number: u8) -> Verifier {
        self.device(number).verifier(&self.handle)
    }

    async fn read(&self, number: u8, index: u64) -> Result<Vec<u8>, IoError> {
        self.bytes(number).read(index * PAGE, 4096).await
    }

    async fn write(&self, number: u8, index: u64, value: u8) {
        self.bytes(number).write(index * PAGE, &page(value)).await.unwrap();
    }

    async fn check(&self, number: u8, index: u64) -> PageCheck {
        self.verifier(number).verify(index * PAGE..(index + 1) * PAGE).await.unwrap()[0]
    }

    /// Counts the serial disk steps of some work.
    async fn steps(&self, work: impl Future) -> u64 {
        let began = self.handle.now();
        work.await;
        u64::try_from((self.handle.now() - began + STEP / 2).as_nanos() / STEP.as_nanos()).unwrap()
    }

    /// Counts the unverified and the bad pages.
    async fn census(&self, number: u8) -> (u64, u64) {
        let census = self.verifier(number).census().await.unwrap();
        (census.unverified, census.bad)
    }

    /// Changes a page on its disk, without the pool's knowledge.
    async fn tamper(&self, number: u8, index: u64, content: &[u8]) {
        let (disk, offset) = self.pool.locate_data(volume_id(number), index * PAGE).unwrap();
        Bytes::open(&self.handle, &*self.disks[disk]).write(offset, content).await.unwrap();
    }

    async fn assert_rot_is_found(&self, number: u8, index: u64) {
        self.tamper(number, index, &page(0xee)).await;
        assert_eq!(self.read(number, index).await.err(), Some(IoError::Medium), "page {index} of {number}");
    }
}
