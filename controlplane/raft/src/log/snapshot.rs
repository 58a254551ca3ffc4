//! Snapshots on the disk: the newest two are kept. Only their headers stay in memory.

use super::identity::bad_document;
use super::record::{DOCUMENT_HEADER, Reader, RunningCrc, crc, seal_head, unseal};
use crate::disk::{Disk, DiskError, DiskFile, create_temporary, publish, read_all, temporary_name};
use crate::error::LogError;
use crate::message::Membership;
use std::io::{self, BufWriter, Read, Write};
use std::sync::Arc;

const MAGIC: [u8; 8] = *b"BSLTSNAP";
const PREFIX: &str = "snapshot-";
/// Name of the snapshot that is being received, without the ending of a temporary file.
const RECEIVED: &str = "snapshot-received";
/// Number of snapshots that are kept.
const KEPT: usize = 2;
/// Bytes of the encoded state that are gathered for one write.
const BUFFER_BYTES: usize = 1 << 20;
/// Bytes of a snapshot after which its file is synced. A sync of the log may have to wait for the unsynced
/// data of other files.
const UNSYNCED_BYTES: usize = 8 << 20;

/// The state at an index of the log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Snapshot {
    /// The last log index that it covers.
    pub index: u64,
    /// The term of that entry.
    pub term: u64,
    /// Members of the group at that index.
    pub membership: Membership,
    /// The state, as its owner encoded it.
    pub data: Arc<Vec<u8>>,
}

/// Description of a snapshot whose state is in a file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SnapshotHeader {
    /// The last log index that it covers.
    pub index: u64,
    /// The term of that entry.
    pub term: u64,
    /// Members of the group at that index.
    pub membership: Membership,
    /// Offset of the state in the file.
    offset: u64,
    /// Length of the state in bytes.
    pub(crate) length: u64,
    /// CRC-32C of the state.
    pub(crate) crc: u32,
}

impl SnapshotHeader {
    /// Returns the header of a snapshot that has no state yet.
    fn blank(index: u64, term: u64, membership: Membership) -> Self {
        Self { index, term, membership, offset: 0, length: 0, crc: 0 }
    }

    fn file(&self) -> String {
        format!("{PREFIX}{:016x}-{:016x}", self.index, self.term)
    }

    /// Bytes of the payload before the state.
    fn head(&self) -> Result<Vec<u8>, LogError> {
        let membership = serde_json::to_vec(&self.membership)
            .map_err(|source| LogError::Document { file: self.file(), source })?;
        let mut payload = Vec::with_capacity(20 + membership.len());
        payload.extend_from_slice(&self.index.to_le_bytes());
        payload.extend_from_slice(&self.term.to_le_bytes());
        payload.extend_from_slice(&u32::try_from(membership.len()).unwrap_or(u32::MAX).to_le_bytes());
        payload.extend_from_slice(&membership);
        Ok(payload)
    }

    /// Unwraps the error of a stream of the state.
    fn disk_error(&self, error: io::Error) -> DiskError {
        error.downcast::<DiskError>().unwrap_or_else(|source| DiskError::new("encode", &self.file(), source))
    }

    /// Checks the CRC of the whole state as it was read.
    pub(crate) fn verify(&self, found: u32) -> Result<(), LogError> {
        if found == self.crc {
            return Ok(());
        }
        Err(LogError::Damaged { file: self.file(), offset: self.offset, problem: "the checksum is wrong" })
    }

    fn parse(file: &str, sealed: &[u8]) -> Result<Self, LogError> {
        let damaged =
            || LogError::Damaged { file: file.to_owned(), offset: 24, problem: "the snapshot is cut short" };
        let payload = unseal(MAGIC, sealed).map_err(|header| bad_document(file, header))?;
        let mut reader = Reader(payload);
        let index = reader.u64().ok_or_else(damaged)?;
        let term = reader.u64().ok_or_else(damaged)?;
        let length = reader.u32().and_then(|length| usize::try_from(length).ok()).ok_or_else(damaged)?;
        let membership = serde_json::from_slice(reader.take(length).ok_or_else(damaged)?)
            .map_err(|source| LogError::Document { file: file.to_owned(), source })?;
        let state = reader.0;
        let offset = (sealed.len() - state.len()) as u64;
        Ok(Self { index, term, membership, offset, length: state.len() as u64, crc: crc(state) })
    }
}

/// Snapshot whose index, term and membership are fixed, and whose state has yet to be written.
#[derive(Debug)]
pub struct PendingSnapshot<F> {
    /// The header, without the offset, length and CRC of the state.
    header: SnapshotHeader,
    file: F,
}

/// Snapshot whose temporary file is whole and synced.
#[derive(Debug)]
pub struct WrittenSnapshot(pub(crate) SnapshotHeader);

impl<F: DiskFile> PendingSnapshot<F> {
    /// Streams the state that `encode` writes into the file, and syncs it. It touches only its own file, so
    /// any thread may call it.
    pub fn write(
        self,
        encode: impl FnOnce(&mut dyn Write) -> io::Result<()>,
    ) -> Result<WrittenSnapshot, LogError> {
        let Self { header, file } = self;
        let mut buffered = BufWriter::with_capacity(BUFFER_BYTES, StateWriter::new(&header, file)?);
        let encoded = encode(&mut buffered).and_then(|()| buffered.flush());
        let (mut writer, _) = buffered.into_parts();
        encoded.map_err(|error| header.disk_error(error))?;
        writer.seal(header)
    }
}

/// Snapshot of another member, whose state goes into a temporary file as it arrives.
#[derive(Debug)]
pub struct ReceivedSnapshot<F> {
    /// The header, without the offset, length and CRC of the state.
    header: SnapshotHeader,
    writer: StateWriter<F>,
}

impl<F: DiskFile> ReceivedSnapshot<F> {
    /// The last log index that it covers.
    pub fn index(&self) -> u64 {
        self.header.index
    }

    /// Length and CRC of the state so far.
    pub(crate) fn state(&self) -> &RunningCrc {
        &self.writer.state
    }

    pub(crate) fn append(&mut self, bytes: &[u8]) -> Result<(), LogError> {
        Ok(self.writer.write_all(bytes).map_err(|error| self.header.disk_error(error))?)
    }

    /// Makes the file durable, and streams its state through `decode`. It touches only its own file, so any
    /// thread may call it. An error of the disk takes precedence over the result of `decode`.
    pub fn load<T>(self, decode: impl FnOnce(&mut dyn Read) -> T) -> Result<(WrittenSnapshot, T), LogError> {
        let Self { header, mut writer } = self;
        let written = writer.seal(header)?;
        let mut reader = StateReader { file: &writer.file, header: &written.0, state: RunningCrc::new() };
        let decoded = decode(&mut reader);
        io::copy(&mut reader, &mut io::sink()).map_err(|error| written.0.disk_error(error))?;
        written.0.verify(reader.state.crc())?;
        Ok((written, decoded))
    }
}

/// Reader of the state in a snapshot's file. Each of its errors wraps a [`DiskError`].
struct StateReader<'a, F> {
    file: &'a F,
    header: &'a SnapshotHeader,
    state: RunningCrc,
}

impl<F: DiskFile> Read for StateReader<'_, F> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let left = usize::try_from(self.header.length - self.state.length()).unwrap_or(usize::MAX);
        let length = buffer.len().min(left);
        let offset = self.header.offset + self.state.length();
        self.file.read_at(offset, &mut buffer[..length]).map_err(io::Error::other)?;
        self.state.update(&buffer[..length]);
        Ok(length)
    }
}

/// Writer of the state into a snapshot's file. Each of its errors wraps a [`DiskError`].
#[derive(Debug)]
struct StateWriter<F> {
    file: F,
    /// Offset of the state in the file.
    offset: u64,
    state: RunningCrc,
    /// Bytes since the last sync.
    unsynced: usize,
}

impl<F: DiskFile> StateWriter<F> {
    fn new(header: &SnapshotHeader, file: F) -> Result<Self, LogError> {
        let offset = (DOCUMENT_HEADER + header.head()?.len()) as u64;
        Ok(Self { file, offset, state: RunningCrc::new(), unsynced: 0 })
    }

    /// Completes the file, and syncs it. Its beginning holds length and checksum, and so is written last.
    fn seal(&mut self, header: SnapshotHeader) -> Result<WrittenSnapshot, LogError> {
        let Self { file, offset, state, .. } = self;
        file.write_at(0, &seal_head(MAGIC, &header.head()?, state))?;
        file.sync()?;
        Ok(WrittenSnapshot(SnapshotHeader {
            offset: *offset,
            length: state.length(),
            crc: state.crc(),
            ..header
        }))
    }
}

impl<F: DiskFile> Write for StateWriter<F> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.unsynced >= UNSYNCED_BYTES {
            self.file.sync().map_err(io::Error::other)?;
            self.unsynced = 0;
        }
        let bytes = &bytes[..bytes.len().min(UNSYNCED_BYTES)];
        self.file.write_at(self.offset + self.state.length(), bytes).map_err(io::Error::other)?;
        self.state.update(bytes);
        self.unsynced += bytes.len();
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The names of all snapshots, oldest first.
fn names<D: Disk>(disk: &D) -> Result<Vec<String>, LogError> {
    let is_snapshot = |name: &String| name.starts_with(PREFIX) && !name.ends_with(".tmp");
    Ok(disk.list()?.into_iter().filter(is_snapshot).collect())
}

/// The snapshots that verify, newest first; damaged ones are skipped and reported by `damaged`.
pub(crate) fn load<D: Disk>(
    disk: &mut D,
    mut damaged: impl FnMut(LogError),
) -> Result<Vec<SnapshotHeader>, LogError> {
    let mut snapshots = Vec::new();
    for name in names(disk)?.into_iter().rev() {
        let sealed = read_all(disk, &name)?;
        match SnapshotHeader::parse(&name, &sealed) {
            Ok(snapshot) => snapshots.push(snapshot),
            Err(error @ LogError::Version { .. }) => return Err(error),
            Err(error) => damaged(error),
        }
    }
    Ok(snapshots)
}

/// Reads `length` bytes of a snapshot's state from `start` on, unverified.
pub(super) fn read<D: Disk>(
    disk: &mut D,
    header: &SnapshotHeader,
    start: u64,
    length: u64,
) -> Result<Vec<u8>, LogError> {
    let name = header.file();
    let length = usize::try_from(length)
        .map_err(|_| DiskError::new("read", &name, io::Error::from(io::ErrorKind::FileTooLarge)))?;
    let mut bytes = vec![0; length];
    disk.open(&name)?.read_at(header.offset + start, &mut bytes)?;
    Ok(bytes)
}

/// Writes a snapshot durably, then removes those that are not kept.
pub(super) fn store<D: Disk>(disk: &mut D, snapshot: &Snapshot) -> Result<SnapshotHeader, LogError> {
    let pending = begin(disk, snapshot.index, snapshot.term, snapshot.membership.clone())?;
    let written = pending.write(|file| file.write_all(&snapshot.data))?;
    adopt(disk, &written)?;
    Ok(written.0)
}

/// Creates the temporary file of a snapshot that has no state yet.
pub(super) fn begin<D: Disk>(
    disk: &mut D,
    index: u64,
    term: u64,
    membership: Membership,
) -> Result<PendingSnapshot<D::File>, LogError> {
    let header = SnapshotHeader::blank(index, term, membership);
    let file = create_temporary(disk, &header.file())?;
    Ok(PendingSnapshot { header, file })
}

/// Creates the temporary file of a snapshot that another member sends.
pub(super) fn begin_receiving<D: Disk>(
    disk: &mut D,
    index: u64,
    term: u64,
    membership: Membership,
) -> Result<ReceivedSnapshot<D::File>, LogError> {
    let header = SnapshotHeader::blank(index, term, membership);
    let writer = StateWriter::new(&header, create_temporary(disk, RECEIVED)?)?;
    Ok(ReceivedSnapshot { header, writer })
}

/// Same as [`adopt`], for the snapshot that was received.
pub(super) fn adopt_received<D: Disk>(disk: &mut D, written: &WrittenSnapshot) -> Result<(), LogError> {
    disk.rename(&temporary_name(RECEIVED), &written.0.file())?;
    disk.sync_directory()?;
    remove_old(disk)
}

pub(super) fn discard_received<D: Disk>(disk: &mut D) -> Result<(), LogError> {
    Ok(disk.remove(&temporary_name(RECEIVED))?)
}

/// Makes a written snapshot the newest, durably, then removes those that are not kept.
pub(super) fn adopt<D: Disk>(disk: &mut D, written: &WrittenSnapshot) -> Result<(), LogError> {
    publish(disk, &written.0.file())?;
    remove_old(disk)
}

/// Removes the temporary file of a snapshot that is not needed any more.
pub(super) fn discard<D: Disk>(disk: &mut D, written: &WrittenSnapshot) -> Result<(), LogError> {
    Ok(disk.remove(&temporary_name(&written.0.file()))?)
}

fn remove_old<D: Disk>(disk: &mut D) -> Result<(), LogError> {
    let names = names(disk)?;
    for name in names.iter().rev().skip(KEPT) {
        disk.remove(name)?;
    }
    Ok(())
}
