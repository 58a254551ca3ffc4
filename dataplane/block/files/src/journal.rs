//! The journal on the device: a checkpoint, then one frame for each commit.
//!
//! A frame is durable before the next is written, so only the last can be torn. A checkpoint goes to the
//! other area, and the superblocks name it once it is durable.
//!
//! A full thin pool refuses writes that need new space. So the start of both areas is written in advance, as
//! far as a checkpoint needs it. With this reserve, checkpoints can take turns without any new space.
//! Writes fail with [`FilesError::NoSpace`] if they can be tried again, and else with [`FilesError::Failed`].

use std::ops::Range;
use std::time::Duration;

use basalt_bdev::IoError;
use basalt_clock::Instant;

use crate::BLOCK_BYTES;
use crate::disk::Disk;
use crate::error::{FilesError, Result};
use crate::format::{
    FIRST_FRAME, HEADER_BYTES, INVALID_RECORD, MIB, SEGMENT_BYTES, Superblock, area_bytes, index, unseal,
};
use crate::tree::Tree;

/// Bytes of uncommitted records at which changes wait for the next commit to begin.
pub(crate) const PENDING_BYTES_MAX: usize = 1 << 20;
/// Distance after an invalid frame that is searched for later ones. It exceeds the longest commit.
const LOOKAHEAD_BYTES: u64 = 4 * MIB;
/// Bytes of frames that may follow even the smallest checkpoint, if the area has room.
const LOG_BYTES_MIN: u64 = 8 * MIB;
/// Step by which the reserve grows.
const RESERVE_STEP_BYTES: u64 = 64 << 10;
/// Bytes of an area that a checkpoint cannot fill with records: those of the superblocks, and its header.
const RESERVE_OVERHEAD_BYTES: u64 = FIRST_FRAME + BLOCK_BYTES;
/// Least time between two checks that no other mount has written a superblock.
const OWNER_CHECK_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Clone, Copy)]
pub(crate) struct Journal {
    superblock: Superblock,
    /// Position of the next frame.
    position: u64,
    /// Position at which a checkpoint is due.
    end: u64,
    /// Address of a superblock that was found outdated or damaged, or whose write was refused.
    stale_copy: Option<u64>,
    /// Position up to which both areas are written.
    reserved: u64,
    /// The opening found no empty frame at the end, which a clean close leaves.
    has_crashed: bool,
    owner_check_due: Instant,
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
        let mut journal = Self::find(disk).await?;
        if journal.superblock.device_bytes > disk.usable_bytes() {
            return Err(FilesError::Damaged("the device has become shorter"));
        }
        // A killed process may have left its last commit in the device's cache. Space that this commit
        // released is about to be reused.
        disk.flush().await?;
        let mut tree = Tree::new();
        if journal.superblock.generation > 0 {
            let superblock = journal.superblock;
            (journal.position, journal.has_crashed) =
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
        self.write(disk, frame, true).await.inspect_err(|_| self.require_checkpoint())
    }

    /// Appends an empty frame, once the discards are durable. Without it, the next user repeats them.
    pub(crate) async fn mark_closed(&mut self, disk: &Disk, device_bytes: u64) {
        if self.can_append(HEADER_BYTES, device_bytes)
            && let Err(error) = async {
                disk.flush().await?;
                self.append(disk, &mut [0; HEADER_BYTES]).await
            }
            .await
        {
            tracing::debug!(device = disk.info().name(), %error, "cannot mark the files as closed");
        }
    }

    /// True once, if the last user did not close the files.
    pub(crate) fn take_crash(&mut self) -> bool {
        std::mem::take(&mut self.has_crashed)
    }

    /// Fails if another mount has written a checkpoint, as its first commit does.
    pub(crate) async fn check_owner(&mut self, disk: &Disk) -> Result<()> {
        if disk.handle.now() < self.owner_check_due || self.stale_copy.is_some() {
            return Ok(());
        }
        self.owner_check_due = disk.handle.now() + OWNER_CHECK_INTERVAL;
        if load(disk, 0).await.is_ok_and(|found| found != self.superblock) {
            tracing::error!(
                device = disk.info().name(),
                "another mount has changed the files, and both may have damaged them; mount them only once"
            );
            return Err(FilesError::Failed(IoError::Fenced));
        }
        Ok(())
    }

    pub(crate) fn require_checkpoint(&mut self) {
        self.end = FIRST_FRAME;
    }

    /// Begins the next generation. If there is no space for it, the present one stays in force.
    pub(crate) async fn checkpoint(
        &mut self,
        disk: &Disk,
        frame: &mut [u8],
        device_bytes: u64,
    ) -> Result<()> {
        self.repair_superblock(disk).await?;
        let mut salt = [0; 8];
        disk.handle.fill_secret(&mut salt);
        let generation = self.superblock.generation + 1;
        let superblock = Superblock { generation, salt: u64::from_le_bytes(salt), device_bytes };
        let end = area_bytes(device_bytes).min(LOG_BYTES_MIN + 4 * frame.len() as u64);
        let mut next = Self { superblock, position: FIRST_FRAME, end, ..*self };
        next.write(disk, frame, false).await.map_err(write_error)?;
        // A failed flush may have dropped data, and a second one would not say so. There is no retry.
        disk.flush().await.map_err(FilesError::Failed)?;
        if let Err(error) = store(disk, superblock, [0]).await {
            // A refused write may have reached a replica, so a crash may show either generation.
            self.stale_copy = Some(0);
            self.require_checkpoint();
            return Err(write_error(error));
        }
        *self = Self { stale_copy: Some(BLOCK_BYTES), ..next };
        self.repair_superblock(disk).await.or_else(ignore_no_space)
    }

    /// Bytes of records for which a checkpoint needs no new space.
    pub(crate) fn reserved_bytes(&self) -> u64 {
        self.reserved.saturating_sub(RESERVE_OVERHEAD_BYTES)
    }

    /// Makes the next [`Self::reserve`] begin anew. A snapshot may share the space that was reserved.
    pub(crate) fn forget_reserve(&mut self) {
        self.reserved = 0;
    }

    /// Extends the reserve to this many bytes of records and half as many again, as far as there is space.
    pub(crate) async fn reserve(&mut self, disk: &Disk, bytes: u64, device_bytes: u64) -> Result<()> {
        let wanted = (bytes + bytes / 2 + RESERVE_STEP_BYTES).min(area_bytes(device_bytes) / 2);
        let end = (wanted + RESERVE_OVERHEAD_BYTES).next_multiple_of(RESERVE_STEP_BYTES);
        let outcome = async {
            self.repair_superblock(disk).await?;
            while self.reserved < end {
                let (start, end) = (self.reserved, self.reserved + RESERVE_STEP_BYTES);
                let other = Superblock { generation: self.superblock.generation ^ 1, ..self.superblock };
                zero(disk, other, start.max(FIRST_FRAME)..end).await?;
                zero(disk, self.superblock, start.max(self.position)..end).await?;
                self.reserved = end;
            }
            Ok(())
        };
        outcome.await.or_else(ignore_no_space)
    }

    /// Must precede any write to the other area, which an outdated superblock names.
    async fn repair_superblock(&mut self, disk: &Disk) -> Result<()> {
        store(disk, self.superblock, self.stale_copy).await.map_err(write_error)?;
        self.stale_copy = None;
        Ok(())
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

    pub(crate) async fn find(disk: &Disk) -> Result<Self> {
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
        Ok(Self {
            superblock,
            position: FIRST_FRAME,
            end: FIRST_FRAME,
            stale_copy,
            reserved: 0,
            has_crashed: false,
            owner_check_due: disk.handle.now(),
        })
    }
}

fn write_error(error: IoError) -> FilesError {
    if error == IoError::CapacityExceeded { FilesError::NoSpace } else { FilesError::Failed(error) }
}

fn ignore_no_space(error: FilesError) -> Result<()> {
    if error == FilesError::NoSpace { Ok(()) } else { Err(error) }
}

/// Writes zeroes to unused positions of one segment.
async fn zero(disk: &Disk, area: Superblock, positions: Range<u64>) -> Result<()> {
    if positions.is_empty() {
        return Ok(());
    }
    let mut zeroes = disk.buffer(index(positions.end - positions.start));
    zeroes.fill(0);
    match disk.write(area.address(positions.start), zeroes, false).await {
        // A bad block does no harm until a frame needs it.
        Err(IoError::Medium) => Ok(()),
        result => result.map_err(write_error),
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
    /// Applies all frames, and returns the position after them and whether the last one has records.
    async fn run(mut self, tree: &mut Tree) -> Result<(u64, bool)> {
        let mut has_records = false;
        let (mut position, end) = (FIRST_FRAME, area_bytes(self.superblock.device_bytes));
        while position < end {
            let Some(length) = self.frame_bytes(position).await? else { break };
            let Some(mut records) = unseal(self.read(position, length).await?) else { break };
            while let Some((id, record)) = records.record()? {
                tree.apply(id, record).map_err(|_| INVALID_RECORD)?;
            }
            tree.released.clear();
            has_records = length > HEADER_BYTES as u64;
            position += length.next_multiple_of(BLOCK_BYTES);
        }
        if position == FIRST_FRAME {
            return Err(FilesError::Damaged("the checkpoint is invalid"));
        }
        let (superblock, limit) = (self.superblock, end.min(position + LOOKAHEAD_BYTES));
        let is_torn =
            position < limit && superblock.has_sealed(position, self.read(position, limit - position).await?);
        for later in (position + BLOCK_BYTES..limit).step_by(index(BLOCK_BYTES)) {
            if self.frame_bytes(later).await?.is_some() {
                return Err(FilesError::Damaged("a commit in the middle of the journal is invalid"));
            }
        }
        if is_torn {
            tracing::warn!(
                device = self.disk.info().name(),
                "the last commit of the files is incomplete, and is dropped; \
                 unless a crash has interrupted it, the device has damaged it"
            );
        }
        Ok((position, has_records))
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
