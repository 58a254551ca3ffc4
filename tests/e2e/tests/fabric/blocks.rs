//! Tagged blocks of a volume, as a host sees them and as they lie in a pool's file. They are found by their
//! content, so the tests share no code with the pool, and the daemon keeps running.

use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::FileExt as _;

use anyhow::{Context, Result, ensure};
use basalt_e2e::fabric::{Fabric, Node};
use basalt_nvmf_host::HostOptions;
use basalt_nvmf_tcp::host::MultipathOptions;
use basalt_nvmf_tcp::host::blocking::{BlockingError, Session};
use basalt_nvmf_transport::{HostId, Nqn};

pub(crate) const BLOCK_BYTES: usize = 4096;
/// Tagged blocks at the start of a volume: 1 MiB.
pub(crate) const BLOCKS: u64 = 256;

/// Word that tells one writing of a volume from all other data on the disks.
#[derive(Clone, Copy)]
pub(crate) struct Tag(pub(crate) &'static [u8; 8]);

impl Tag {
    /// Returns a block as fio's `--verify_pattern='%o"TAG"'` fills it.
    pub(crate) fn content(self, block: u64) -> Vec<u8> {
        [offset(block).to_le_bytes(), *self.0].concat().repeat(BLOCK_BYTES / 16)
    }
}

pub(crate) fn offset(block: u64) -> u64 {
    block * BLOCK_BYTES as u64
}

/// Wrong data that a disk returns without an error.
#[derive(Clone, Copy)]
pub(crate) enum Damage {
    /// One bit differs.
    Flipped,
    /// The block reads as zeroes.
    Dropped,
    /// The block has the content of an earlier writing.
    Stale(Tag),
    /// The block has the content of the next one.
    Misplaced,
}

/// Tagged blocks in the file of one node.
pub(crate) struct Stored {
    node: Node,
    tag: Tag,
    file: File,
    /// Position in the file, by offset in the volume.
    positions: BTreeMap<u64, u64>,
}

impl Stored {
    /// Finds all blocks. Each must be there exactly once.
    pub(crate) fn find(fabric: &Fabric, node: Node, tag: Tag) -> Result<Self> {
        let file = File::options().read(true).write(true).open(fabric.disk(node))?;
        let (mut positions, mut head) = (BTreeMap::new(), [[0; 8]; 2]);
        for position in (0..file.metadata()?.len()).step_by(BLOCK_BYTES) {
            file.read_exact_at(head.as_flattened_mut(), position)?;
            if head[1] == *tag.0 {
                let offset = u64::from_le_bytes(head[0]);
                ensure!(positions.insert(offset, position).is_none(), "{node} has offset {offset} twice");
            }
        }
        let is_whole = positions.keys().copied().eq((0..BLOCKS).map(offset));
        ensure!(is_whole, "{node} has {} tagged blocks", positions.len());
        Ok(Self { node, tag, file, positions })
    }

    pub(crate) fn damage(&self, block: u64, damage: Damage) -> Result<()> {
        let mut content = self.tag.content(block);
        match damage {
            Damage::Flipped => content[BLOCK_BYTES / 3] ^= 1,
            Damage::Dropped => content.fill(0),
            Damage::Stale(earlier) => content = earlier.content(block),
            Damage::Misplaced => content = self.tag.content(block + 1),
        }
        Ok(self.file.write_all_at(&content, self.positions[&offset(block)])?)
    }

    /// Checks that all blocks are right, at the positions where they were found.
    pub(crate) fn check(&self) -> Result<()> {
        let mut content = vec![0; BLOCK_BYTES];
        for (block, position) in (0..).zip(self.positions.values()) {
            self.file.read_exact_at(&mut content, *position)?;
            ensure!(content == self.tag.content(block), "block {block} is wrong on {}", self.node);
        }
        Ok(())
    }
}

/// Host with a path to each node.
pub(crate) struct Host {
    session: Session,
    /// Logical blocks in 4 KiB.
    sectors: u32,
}

impl Host {
    pub(crate) fn connect(nqn: &str) -> Result<Self> {
        let name = Nqn::new("nqn.2026-01.storage.basalt:tagger")?;
        let host = HostOptions::new(Nqn::new(nqn)?, name, HostId([9; 16]));
        let session =
            Session::connect_paths(&MultipathOptions::new(host, Node::ALL.map(Node::address).into()))?;
        let shift = session.facts().namespaces.first().context("no namespace")?.block_shift;
        Ok(Self { session, sectors: u32::try_from(BLOCK_BYTES >> shift)? })
    }

    /// Writes all tagged blocks durably.
    pub(crate) fn fill(&self, tag: Tag) -> Result<()> {
        (0..BLOCKS).try_for_each(|block| self.write(tag, block))?;
        Ok(self.session.flush(1)?)
    }

    pub(crate) fn write(&self, tag: Tag, block: u64) -> Result<()> {
        Ok(self.session.write(1, block * u64::from(self.sectors), &tag.content(block))?)
    }

    /// Writes the first MiB of the volume, without tags.
    pub(crate) fn cover(&self, mib: u64) -> Result<()> {
        let (data, sectors) = (vec![1; 32 * BLOCK_BYTES], 32 * u64::from(self.sectors));
        (0..mib * 8).try_for_each(|part| Ok(self.session.write(1, part * sectors, &data)?))
    }

    /// Writes one block in every 64 KiB until a write fails. Each takes a whole chunk of its pool.
    pub(crate) fn flood(&self) -> BlockingError {
        let mut lba = 0;
        loop {
            if let Err(error) = self.session.write(1, lba, &[1; BLOCK_BYTES]) {
                return error;
            }
            lba += 16 * u64::from(self.sectors);
        }
    }

    pub(crate) fn read(&self, block: u64, count: u32) -> Result<Vec<u8>, BlockingError> {
        self.session.read(1, block * u64::from(self.sectors), count * self.sectors)
    }

    /// Checks that these blocks read right.
    pub(crate) fn check(&self, tag: Tag, blocks: impl IntoIterator<Item = u64>) -> Result<()> {
        for block in blocks {
            let content = self.read(block, 1).with_context(|| format!("block {block}"))?;
            ensure!(content == tag.content(block), "the host got wrong data for block {block}");
        }
        Ok(())
    }
}
