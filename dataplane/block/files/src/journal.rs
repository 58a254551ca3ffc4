//! The journal on the device: a checkpoint, then one frame for each commit.
//!
//! A frame is durable before the next is written, so only the last can be torn. A checkpoint goes to the
//! other area, and the superblocks name it once it is durable.

use basalt_bdev::IoError;

use crate::BLOCK_BYTES;
use crate::disk::Disk;
use crate::error::{FilesError, Result};
use crate::format::{FIRST_FRAME, INVALID_RECORD, MIB, SEGMENT_BYTES, Superblock, area_bytes, index, unseal};
use crate::tree::Tree;

/// Bytes of uncommitted records at which changes wait for the next commit to begin.
pub(crate) const PENDING_BYTES_MAX: usize = 1 << 20;
/// Distance after an invalid frame that is searched for later ones. It exceeds the longest commit.
const LOOKAHEAD_BYTES: u64 = 4 * MIB;
/// Bytes of frames that may follow even the smallest checkpoint, if the area has room.
const LOG_BYTES_MIN: u64 = 8 * MIB;

pub(crate) struct Journal {
    superblock: Superblock,
    /// Position of the next frame.
    position: u64,
    /// Position at which a checkpoint is due.
    end: u64,
    /// Address of a superblock that was found outdated or damaged.
    stale_copy: Option<u64>,
}

impl Journal {
    pub(crate) async fn format(disk: &Disk) -> Result<()> {
        match Self::find(disk).await {
            Ok(_) => Err(FilesError::AlreadyFormatted),
            Err(FilesError::NotFormatted) => {
                let superblock = Superblock { generation: 0, salt: 0, device_bytes: disk.usable_bytes() };
                Ok(store(disk, superblock, [0, BLOCK_BYTES]).await?)
            }
            Err(error) => Err(error),
        }
    }

    /// Replays the journal. Nothing is written, and the first commit will be a checkpoint.
    pub(crate) async fn open(disk: &Disk) -> Result<(Self, Tree)> {
        let journal = Self::find(disk).await?;
        if journal.superblock.device_bytes > disk.usable_bytes() {
            return Err(FilesError::Damaged("the device has become shorter"));
        }
        // A killed process may have left its last commit in the device's cache. Space that this commit
        // released is about to be reused.
        disk.flush().await?;
        let mut tree = Tree::new();
        if journal.superblock.generation > 0 {
            let superblock = journal.superblock;
            Replay { disk, superblock, start: 0, window: Vec::new() }.run(&mut tree).await?;
        }
        Ok((journal, tree))
    }

    /// True if a frame can be appended. Only a checkpoint records a new size of the device.
    pub(crate) fn can_append(&self, frame_bytes: usize, device_bytes: u64) -> bool {
        self.position + frame_bytes as u64 <= self.end && device_bytes == self.superblock.device_bytes
    }

    /// Appends a frame durably. After an error, only a checkpoint can follow.
    pub(crate) async fn append(&mut self, disk: &Disk, frame: &mut [u8]) -> Result<(), IoError> {
        self.write(disk, frame, true).await.inspect_err(|_| self.end = self.position)
    }

    pub(crate) async fn checkpoint(
        &mut self,
        disk: &Disk,
        frame: &mut [u8],
        device_bytes: u64,
    ) -> Result<(), IoError> {
        // An outdated superblock names the area that is overwritten next.
        store(disk, self.superblock, self.stale_copy.take()).await?;
        let mut salt = [0; 8];
        disk.handle.fill_secret(&mut salt);
        let generation = self.superblock.generation + 1;
        self.superblock = Superblock { generation, salt: u64::from_le_bytes(salt), device_bytes };
        self.position = FIRST_FRAME;
        self.end = area_bytes(device_bytes).min(LOG_BYTES_MIN + 4 * frame.len() as u64);
        self.write(disk, frame, false).await?;
        disk.flush().await?;
        store(disk, self.superblock, [0, BLOCK_BYTES]).await
    }

    async fn write(&mut self, disk: &Disk, frame: &mut [u8], fua: bool) -> Result<(), IoError> {
        assert!(self.position + frame.len() as u64 <= self.end, "a frame fits its area");
        self.superblock.seal(self.position, frame);
        let mut rest = &*frame;
        while !rest.is_empty() {
            let length = rest.len().min(index(SEGMENT_BYTES - self.position % SEGMENT_BYTES));
            disk.write(self.superblock.address(self.position), disk.padded(&rest[..length]), fua).await?;
            self.position += (length as u64).next_multiple_of(BLOCK_BYTES);
            rest = &rest[length..];
        }
        Ok(())
    }

    async fn find(disk: &Disk) -> Result<Self> {
        let (superblock, stale_copy) = match (load(disk, 0).await, load(disk, BLOCK_BYTES).await) {
            (Err(error @ FilesError::Version(_)), _) | (_, Err(error @ FilesError::Version(_))) => {
                return Err(error);
            }
            (Ok(first), Ok(second)) if first == second => (first, None),
            (Ok(first), Ok(second)) if first.generation < second.generation => (second, Some(0)),
            (Ok(first), _) => (first, Some(BLOCK_BYTES)),
            // The first copy may be newer and readable next time, so it must not be passed over.
            (Err(error @ FilesError::Io(_)), _) => return Err(error),
            (_, Ok(second)) => (second, Some(0)),
            (Err(FilesError::Foreign), Err(FilesError::Foreign)) if is_blank(disk).await? => {
                return Err(FilesError::NotFormatted);
            }
            (Err(FilesError::Foreign), Err(error)) | (Err(error), _) => return Err(error),
        };
        Ok(Self { superblock, position: FIRST_FRAME, end: FIRST_FRAME, stale_copy })
    }
}

async fn load(disk: &Disk, address: u64) -> Result<Superblock> {
    let mut sector = [0; 512];
    disk.read(address, &mut sector).await?;
    Superblock::decode(&sector)
}

async fn store(
    disk: &Disk,
    superblock: Superblock,
    addresses: impl IntoIterator<Item = u64>,
) -> Result<(), IoError> {
    for address in addresses {
        disk.write(address, disk.padded(&superblock.encode()), true).await?;
    }
    Ok(())
}

/// True if the first and last MiB, where other formats have their labels, are zero.
async fn is_blank(disk: &Disk) -> Result<bool> {
    let mut bytes = vec![0; index(MIB)];
    for address in [0, disk.info().bytes() / BLOCK_BYTES * BLOCK_BYTES - MIB] {
        disk.read(address, &mut bytes).await?;
        if bytes.iter().any(|byte| *byte != 0) {
            return Ok(false);
        }
    }
    Ok(disk.read_tail().await?.iter().all(|byte| *byte == 0))
}

/// Sequential reader of an area.
struct Replay<'a> {
    disk: &'a Disk,
    superblock: Superblock,
    /// Position of `window`, which holds whole segments.
    start: u64,
    window: Vec<u8>,
}

impl Replay<'_> {
    async fn run(mut self, tree: &mut Tree) -> Result<()> {
        let (mut position, end) = (FIRST_FRAME, area_bytes(self.superblock.device_bytes));
        while position < end {
            let Some(length) = self.frame_bytes(position).await? else { break };
            let Some(mut records) = unseal(self.read(position, length).await?) else { break };
            while let Some((id, record)) = records.record()? {
                tree.apply(id, record).map_err(|_| INVALID_RECORD)?;
            }
            tree.released.clear();
            position += length.next_multiple_of(BLOCK_BYTES);
        }
        if position == FIRST_FRAME {
            return Err(FilesError::Damaged("the checkpoint is invalid"));
        }
        for later in (position + BLOCK_BYTES..end.min(position + LOOKAHEAD_BYTES)).step_by(index(BLOCK_BYTES))
        {
            if self.frame_bytes(later).await?.is_some() {
                return Err(FilesError::Damaged("a commit in the middle of the journal is invalid"));
            }
        }
        Ok(())
    }

    async fn frame_bytes(&mut self, position: u64) -> Result<Option<u64>> {
        let superblock = self.superblock;
        Ok(superblock.frame_bytes(position, self.read(position, BLOCK_BYTES).await?))
    }

    async fn read(&mut self, position: u64, length: u64) -> Result<&[u8]> {
        let start = position / SEGMENT_BYTES * SEGMENT_BYTES;
        self.window.drain(..index(start - self.start).min(self.window.len()));
        self.start = start;
        for loaded in (self.window.len()..index(position + length - start)).step_by(index(SEGMENT_BYTES)) {
            self.window.append(&mut vec![0; index(SEGMENT_BYTES)]);
            self.disk
                .read(self.superblock.address(start + loaded as u64), &mut self.window[loaded..])
                .await?;
        }
        Ok(&self.window[index(position - start)..][..index(length)])
    }
}
