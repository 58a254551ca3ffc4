//! Pages at which an episode aims, and their damage on the disks.

use super::checks::WAIT_MAX;
use crate::control::invariants::broken;
use crate::data::volume::Ask;
use crate::event;
use crate::replication::hosts::{REACH_BYTES, REGION_BYTES};
use crate::replication::world::{World, pick};
use crate::run::Violation;
use basalt_bdev::{AsyncChannel, Lba};
use basalt_clock::Random;
use basalt_model::VolumeId;

/// Bytes that one checksum covers.
pub(super) const PAGE_BYTES: u64 = 4096;

/// Pages of an episode.
const PAGES: u64 = 4;

/// Page outside the hot spots. The next page is outside too, and in the same extent.
#[derive(Clone)]
pub(super) struct Page {
    pub(super) offset: u64,
    /// Node whose copy stays good, unless all copies rot.
    pub(super) spared: usize,
    /// Content that every disk should have.
    pub(super) good: Vec<u8>,
    /// Content before the last write.
    stale: Vec<u8>,
}

/// Kind of damage.
#[derive(Debug, Clone, Copy)]
pub(super) enum Harm {
    /// One wrong bit.
    Flipped,
    /// Zeroes.
    Dropped,
    /// Content before the last write.
    Stale,
    /// Content of another page.
    Misplaced,
    /// Other content with the same checksum, as an older version of ext4's metadata has. Only a scrub finds
    /// it.
    Colliding,
}

/// Polynomial of CRC32C in the order of its bits on a disk. Adding it to data changes no checksum.
const POLYNOMIAL: [u8; 5] = [0xf1, 0x76, 0xec, 0x05, 0x01];

impl Harm {
    pub(super) const ALL: &[Self] = &[Self::Flipped, Self::Dropped, Self::Stale, Self::Misplaced];
}

/// Damage to one copy of a page.
pub(in crate::replication) struct Rotten {
    pub(in crate::replication) node: usize,
    pub(super) offset: u64,
    pub(super) harm: Harm,
}

impl World {
    /// Chooses pages all over the volume, and writes each twice.
    pub(super) fn write_pages(&mut self) -> Result<Vec<Page>, Violation> {
        let share = self.subject().hosts.volume.bytes.get() / PAGES;
        let mut pages = Vec::new();
        for number in 0..PAGES {
            let within = REACH_BYTES / PAGE_BYTES..REGION_BYTES / 2 / PAGE_BYTES - 1;
            let offset = number * share + self.random.within(within) * PAGE_BYTES;
            let mut page = Page { offset, spared: self.any_member(), good: Vec::new(), stale: Vec::new() };
            self.rewrite(&mut page, PAGE_BYTES)?;
            self.rewrite(&mut page, PAGE_BYTES)?;
            pages.push(page);
        }
        Ok(pages)
    }

    /// Has a host write the first bytes of a page, durably.
    pub(super) fn rewrite(&mut self, page: &mut Page, bytes: u64) -> Result<(), Violation> {
        self.expect_done(Ask::Write { fua: false }, page.offset, bytes)?;
        self.expect_done(Ask::Flush, page.offset, bytes)?;
        self.await_cleaning()?;
        let stored = self.stored(page.spared, self.subject().id, page.offset);
        page.stale = std::mem::replace(&mut page.good, stored.expect("a written page is mapped"));
        Ok(())
    }

    /// Has a host write the page after each one. That copies a shared extent, and makes its region dirty.
    pub(super) fn write_neighbours(&mut self, pages: &[Page]) -> Result<(), Violation> {
        let write = Ask::Write { fua: false };
        pages.iter().try_for_each(|page| self.expect_done(write, page.offset + PAGE_BYTES, PAGE_BYTES))
    }

    pub(in crate::replication) fn any_member(&mut self) -> usize {
        let members = Vec::from_iter(self.subject().roles.members());
        pick(&mut self.random, &members)
    }

    /// Reads a page of a volume or snapshot from a node's disk. Its pool does not notice.
    pub(super) fn stored(&self, node: usize, id: VolumeId, offset: u64) -> Option<Vec<u8>> {
        let (disk, at) = self.locate(node, id, offset)?;
        let length = usize::try_from(PAGE_BYTES).ok()?;
        Some(self.fleet.world.read_disk(self.machine(node), disk.as_ref(), at, length))
    }

    /// Returns the path of the disk that has a page, and the page's offset there.
    pub(super) fn locate(&self, node: usize, id: VolumeId, offset: u64) -> Option<(String, u64)> {
        let pool = self.pool(node)?;
        let (disk, at) = pool.locate_data(id, offset)?;
        Some((pool.disks().swap_remove(disk).name?, at))
    }

    /// Damages all copies of each page but the spared one.
    pub(super) fn spoil_all_but_one(&mut self, id: VolumeId, pages: &[Page]) -> Result<(), Violation> {
        self.spoil(id, pages, Harm::ALL, |node, page| node != page.spared)
    }

    /// Damages the chosen copies of each page of a volume or snapshot.
    pub(super) fn spoil(
        &mut self,
        id: VolumeId,
        pages: &[Page],
        harms: &[Harm],
        is_chosen: impl Fn(usize, &Page) -> bool,
    ) -> Result<(), Violation> {
        for (page, other) in pages.iter().zip(pages.iter().cycle().skip(1)) {
            for node in self.subject().roles.members().into_iter().filter(|node| is_chosen(*node, page)) {
                let (harm, offset, mut bytes) =
                    (pick(&mut self.random, harms), page.offset, page.good.clone());
                match harm {
                    Harm::Flipped => {
                        let byte = usize::try_from(self.random.below(PAGE_BYTES)).unwrap_or(0);
                        bytes[byte] ^= 1 << self.random.below(8);
                    }
                    Harm::Colliding => {
                        bytes.iter_mut().zip(POLYNOMIAL).for_each(|(byte, bits)| *byte ^= bits)
                    }
                    Harm::Dropped => bytes.fill(0),
                    Harm::Stale => bytes.clone_from(&page.stale),
                    Harm::Misplaced => bytes.clone_from(&other.good),
                }
                let (disk, at) = self.locate(node, id, offset).expect("a written page is mapped");
                event!("fault: offset {offset} of {id} is {harm:?} on node {node}, at byte {at} of {disk}");
                self.control.tally.fault("rot of data", 1);
                self.rotten.get_or_insert_default().push(Rotten { node, offset, harm });
                self.write_below_pool(node, &disk, at, &bytes)?;
            }
        }
        Ok(())
    }

    pub(super) fn write_below_pool(
        &mut self,
        node: usize,
        disk: &str,
        at: u64,
        bytes: &[u8],
    ) -> Result<(), Violation> {
        let disk = self.nodes[node].disk(disk).expect("the pool is open");
        let handle = self.nodes[node].handle().expect("the node runs").clone();
        let mut buffer = handle.buffers().take(bytes.len()).expect("an idle node has buffers");
        buffer.copy_from_slice(bytes);
        let mut write = handle.clone().spawn(async move {
            let channel = AsyncChannel::new(&handle, disk.open(&handle).expect("the disk works"));
            let size = disk.info().block_size();
            channel.write(Lba(at >> size.shift()), size.blocks_in(PAGE_BYTES), buffer, true).await.map(drop)
        });
        self.fleet.poke(self.nodes[node].machine);
        self.wait(WAIT_MAX, |_| write.is_done())?;
        match write.take_output() {
            Some(Ok(())) => Ok(()),
            other => Err(broken("the simulator can damage a disk", format!("{other:?} on node {node}"))),
        }
    }
}
