//! Files and folders on a block device, without a kernel file system.
//!
//! Owns a copy-on-write file system whose metadata lives in memory and in a journal. A crash leaves the state
//! after some change, no older than the last sync. Never blocks its reactor on I/O, caches no reads and
//! checks no permissions. Begin reading at [`Files`]. `examples/notes.rs` is a whole program, and
//! `docs/internals/files.md` has the guarantees, limits and format.

mod content;
mod disk;
mod error;
mod file;
mod files;
mod format;
mod free_list;
pub mod fuse;
mod journal;
mod lock;
mod mount_lock;
mod store;
mod tree;

use std::time::SystemTime;

pub use error::FilesError;
pub use file::File;
pub use files::Files;
pub use mount_lock::{Holder, LockError, MountLock, Takeover};

/// Unit of allocation.
pub const BLOCK_BYTES: u64 = 4096;
/// Longest write that takes effect whole or not at all. A longer one is a series of writes.
pub const ATOMIC_WRITE_BYTES: usize = 512 << 10;
/// Longest name.
pub const NAME_BYTES_MAX: usize = 255;
/// Largest file, holes included.
pub const FILE_BYTES_MAX: u64 = 1 << 60;

/// Identifier of a file or folder. A rename keeps it, and it is not reused while the file system is open.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct FileId(pub u64);

impl FileId {
    /// The top folder.
    pub const ROOT: Self = Self(1);
}

/// Kind of an entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// A sequence of bytes.
    File,
    /// A set of named entries.
    Folder,
}

/// Properties of a file or folder.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Metadata {
    /// Identifier.
    pub id: FileId,
    /// File or folder.
    pub kind: Kind,
    /// Size in bytes; zero for a folder.
    pub size: u64,
    /// Space that the data takes.
    pub allocated_bytes: u64,
    /// Permission bits. They are stored, not checked.
    pub mode: u16,
    /// Time of the last change of the data or the entries.
    pub modified: SystemTime,
    /// True if the file is open but has no name any more.
    pub is_deleted: bool,
}

/// Capacity and use of a file system.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Space {
    /// Space for data.
    pub total_bytes: u64,
    /// Space that writes can use. A thin pool below may have less.
    pub free_bytes: u64,
    /// Number of files and folders, with the root.
    pub files: u64,
    /// Number of further empty files that fit, even with the longest names.
    pub files_free: u64,
}
