//! Allocation by chunk: what writes cost, the hazards of its compaction, and the space that thick volumes
//! and the metadata are sure of.

mod costs;
mod hazards;
mod room;

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use basalt_bdev::{BlockDevice, IoError};
use basalt_lvol::{NewVolume, VolumeSpace};
use basalt_reactor::Handle;

use crate::support::{create_of, new_disk, thin, volume_id};
use crate::tracked_pool::TrackedPool;

const PAGE: u64 = 4096;
/// Pages of a chunk and of an extent in most of these tests.
const CHUNK: u64 = 4;
const EXTENT: u64 = 16 * CHUNK;

/// Pool with volumes that have checksums, and the byte that fills each of their pages.
type Rig = TrackedPool<Vec<u8>>;

impl Rig {
    /// Makes an empty pool.
    async fn new(handle: &Handle, disk: Arc<dyn BlockDevice>) -> Self {
        Self::with_extents(handle, disk, EXTENT).await
    }

    async fn with_extents(handle: &Handle, disk: Arc<dyn BlockDevice>, extent_pages: u64) -> Self {
        let pool = create_of(handle, vec![new_disk("disk", disk)], extent_pages * PAGE).await.unwrap();
        Self { handle: handle.clone(), pool, contents: BTreeMap::new() }
    }

    async fn create(&mut self, number: u8, pages: u64, is_thin: bool) {
        let new = NewVolume { thin: is_thin, checksums: true, ..thin(number, pages * PAGE) };
        self.pool.create_volume(new).await.unwrap();
        self.contents.insert(number, vec![0; usize::try_from(pages).unwrap()]);
    }

    /// Creates a volume that is full of ones.
    async fn create_full(&mut self, number: u8, pages: u64, is_thin: bool) {
        self.create(number, pages, is_thin).await;
        self.overwrite(number, 1).await.unwrap();
    }

    /// Writes pages, or trims them for the value 0.
    async fn try_write(&mut self, number: u8, pages: Range<u64>, value: u8) -> Result<(), IoError> {
        let [start, end] = [pages.start, pages.end].map(|page| usize::try_from(page).unwrap());
        match value {
            0 => {
                self.bytes(number).write_zeroes(pages.start * PAGE, (pages.end - pages.start) * PAGE).await?
            }
            _ => self.bytes(number).write(pages.start * PAGE, &vec![value; (end - start) * 4096]).await?,
        }
        self.contents.get_mut(&number).unwrap()[start..end].fill(value);
        Ok(())
    }

    async fn write(&mut self, number: u8, page: u64, value: u8) {
        self.try_write(number, page..page + 1, value).await.unwrap();
    }

    /// Writes all of a volume, an extent at a time.
    async fn overwrite(&mut self, number: u8, value: u8) -> Result<(), IoError> {
        let pages = self.pool.extent_bytes() / PAGE;
        for extent in 0..self.contents[&number].len() as u64 / pages {
            self.try_write(number, extent * pages..(extent + 1) * pages, value).await?;
        }
        Ok(())
    }

    /// Writes a page to each chunk of a new thin volume until the pool refuses one, and returns their number.
    async fn fill(&mut self, number: u8) -> u64 {
        let chunk = self.pool.extent_bytes() / PAGE / 16;
        self.create(number, self.pool.capacity() / PAGE, true).await;
        // Backwards, so that no write looks sequential.
        let pages = (0..self.pool.capacity() / PAGE / chunk).rev().map(|at| at * chunk + chunk - 1);
        for (written, page) in (0..).zip(pages) {
            if let Err(error) = self.try_write(number, page..page + 1, number).await {
                assert_eq!(error, IoError::CapacityExceeded);
                return written;
            }
        }
        panic!("the pool never became full")
    }

    async fn clone_snapshot(&mut self, origin: u8, number: u8) {
        let new = thin(number, self.contents[&origin].len() as u64 * PAGE);
        self.pool.clone_snapshot(volume_id(origin), new).await.unwrap();
        self.contents.insert(number, self.contents[&origin].clone());
    }

    /// Number of chunks in use.
    fn chunks(&self) -> u64 {
        self.pool.usage().used * 16 / self.pool.extent_bytes()
    }

    /// Space of a volume in chunks: charged, exclusive and reserved.
    fn space(&self, number: u8) -> [u64; 3] {
        let found = self.pool.volume_space().into_iter().find(|(id, _)| *id == volume_id(number));
        let VolumeSpace { charged, exclusive, reserved } = found.unwrap().1;
        [charged, exclusive, reserved].map(|bytes| bytes * 16 / self.pool.extent_bytes())
    }

    /// Brings all volumes back from the trash, and checks their content and their checksums.
    async fn check(&self) {
        self.restore_all().await;
        for (number, values) in &self.contents {
            let bytes = self.bytes(*number);
            for (first, values) in (0..).step_by(64).zip(values.chunks(64)) {
                let found = bytes.read(first * PAGE, values.len() * 4096).await.unwrap();
                let wrong = found.chunks(4096).zip(values).position(|(page, value)| page != [*value; 4096]);
                assert_eq!(wrong, None, "volume {number} from page {first} on should have {values:?}");
            }
        }
        assert!(self.pool.checksum_stats().mismatches.iter().all(|count| *count == 0));
    }
}
