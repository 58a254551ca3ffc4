//! The file operations that the log needs: synchronous, and few enough to simulate with crashes.

mod directory;
mod memory;

pub use directory::{DirectoryDisk, DirectoryFile};
#[cfg(feature = "testing")]
pub use memory::faults::{CrashStyle, DiskFault};
pub use memory::{MemoryDisk, MemoryFile};

use std::io;

/// Failed operation on a file.
#[derive(Debug, thiserror::Error)]
#[error("cannot {operation} {file}: {source}{remedy}", remedy = remedy(source))]
pub struct DiskError {
    /// The operation, as a verb.
    pub operation: &'static str,
    /// The file.
    pub file: String,
    /// The cause.
    #[source]
    pub source: io::Error,
}

fn remedy(source: &io::Error) -> &'static str {
    match source.kind() {
        io::ErrorKind::StorageFull => "; free space on the disk, then start the member again",
        io::ErrorKind::ReadOnlyFilesystem => "; make the file system writable, then start the member again",
        io::ErrorKind::PermissionDenied => "; let the member's user own its directory",
        _ => "",
    }
}

impl DiskError {
    /// An error about this file.
    pub fn new(operation: &'static str, file: &str, source: io::Error) -> Self {
        Self { operation, file: file.to_owned(), source }
    }
}

/// A directory of files.
///
/// Durability is as on POSIX: bytes are safe after [`DiskFile::sync`], names (created, renamed, removed)
/// after [`Disk::sync_directory`].
pub trait Disk {
    /// An open file.
    type File: DiskFile;

    /// The names of all files, sorted.
    fn list(&self) -> Result<Vec<String>, DiskError>;
    /// Creates a file; fails when it exists.
    fn create(&mut self, name: &str) -> Result<Self::File, DiskError>;
    /// Opens a file for reading and writing; fails when it does not exist.
    fn open(&mut self, name: &str) -> Result<Self::File, DiskError>;
    /// Renames a file, replacing any file of the new name.
    fn rename(&mut self, from: &str, to: &str) -> Result<(), DiskError>;
    /// Removes a file.
    fn remove(&mut self, name: &str) -> Result<(), DiskError>;
    /// Makes the directory entries durable.
    fn sync_directory(&mut self) -> Result<(), DiskError>;
}

/// An open file.
pub trait DiskFile {
    /// Length of the file in bytes.
    fn length(&self) -> Result<u64, DiskError>;
    /// Fills `buffer` from `offset` on; fails when the file ends before.
    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> Result<(), DiskError>;
    /// Writes `bytes` at `offset`, which may be at or beyond the end.
    fn write_at(&mut self, offset: u64, bytes: &[u8]) -> Result<(), DiskError>;
    /// Truncates the file.
    fn truncate(&mut self, length: u64) -> Result<(), DiskError>;
    /// Makes bytes and length durable.
    fn sync(&mut self) -> Result<(), DiskError>;
}

/// Reads a whole file.
pub(crate) fn read_all<D: Disk>(disk: &mut D, name: &str) -> Result<Vec<u8>, DiskError> {
    let file = disk.open(name)?;
    let length = usize::try_from(file.length()?)
        .map_err(|_| DiskError::new("read", name, io::Error::from(io::ErrorKind::FileTooLarge)))?;
    let mut bytes = vec![0; length];
    file.read_at(0, &mut bytes)?;
    Ok(bytes)
}

/// Writes a whole file so that after a crash either the old or the new content is there.
pub(crate) fn replace<D: Disk>(disk: &mut D, name: &str, bytes: &[u8]) -> Result<(), DiskError> {
    let mut file = create_temporary(disk, name)?;
    file.write_at(0, bytes)?;
    file.sync()?;
    publish(disk, name)
}

/// Name under which a file is written until it is whole.
pub(crate) fn temporary_name(name: &str) -> String {
    format!("{name}.tmp")
}

/// Creates the empty temporary file of `name`.
pub(crate) fn create_temporary<D: Disk>(disk: &mut D, name: &str) -> Result<D::File, DiskError> {
    let temporary = temporary_name(name);
    if disk.list()?.contains(&temporary) {
        disk.remove(&temporary)?;
    }
    disk.create(&temporary)
}

/// Gives the temporary file of `name`, which must be synced, that name durably.
pub(crate) fn publish<D: Disk>(disk: &mut D, name: &str) -> Result<(), DiskError> {
    disk.rename(&temporary_name(name), name)?;
    disk.sync_directory()
}
