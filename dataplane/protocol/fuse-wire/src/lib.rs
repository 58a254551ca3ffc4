//! Opcodes and replies of FUSE 7.31 (include/uapi/linux/fuse.h), in the machine's byte order.
//!
//! This crate does no I/O. Each server has its own view of requests, shaped by how it reads them.

use zerocopy::{Immutable, IntoBytes};

/// Major version of the protocol.
pub const MAJOR: u32 = 7;
/// Minor version of the protocol.
pub const MINOR: u32 = 31;

/// Finds a name in a folder.
pub const LOOKUP: u32 = 1;
/// Drops references to a node; has no reply.
pub const FORGET: u32 = 2;
/// Reads attributes.
pub const GETATTR: u32 = 3;
/// Changes attributes.
pub const SETATTR: u32 = 4;
/// Makes a symbolic link.
pub const SYMLINK: u32 = 6;
/// Makes a file or special file.
pub const MKNOD: u32 = 8;
/// Makes a folder.
pub const MKDIR: u32 = 9;
/// Deletes a file.
pub const UNLINK: u32 = 10;
/// Deletes a folder.
pub const RMDIR: u32 = 11;
/// Renames.
pub const RENAME: u32 = 12;
/// Makes a hard link.
pub const LINK: u32 = 13;
/// Opens a file.
pub const OPEN: u32 = 14;
/// Reads from a file.
pub const READ: u32 = 15;
/// Writes to a file.
pub const WRITE: u32 = 16;
/// Reads the use of space.
pub const STATFS: u32 = 17;
/// Ends the handle of a file.
pub const RELEASE: u32 = 18;
/// Syncs a file.
pub const FSYNC: u32 = 20;
/// Reports the closing of a descriptor.
pub const FLUSH: u32 = 25;
/// Negotiates the version and features.
pub const INIT: u32 = 26;
/// Opens a folder.
pub const OPENDIR: u32 = 27;
/// Lists a folder.
pub const READDIR: u32 = 28;
/// Ends the handle of a folder.
pub const RELEASEDIR: u32 = 29;
/// Syncs a folder.
pub const FSYNCDIR: u32 = 30;
/// Makes and opens a file.
pub const CREATE: u32 = 35;
/// Asks to abort a request; needs no reply.
pub const INTERRUPT: u32 = 36;
/// Drops references to several nodes; has no reply.
pub const BATCH_FORGET: u32 = 42;
/// Allocates, zeroes or frees a range.
pub const FALLOCATE: u32 = 43;
/// Renames, with flags.
pub const RENAME2: u32 = 45;
/// Syncs the file system.
pub const SYNCFS: u32 = 50;

/// Feature: direct I/O may be asynchronous.
pub const INIT_ASYNC_DIO: u32 = 1 << 15;
/// Feature: [`InitOut::max_pages`] counts.
pub const INIT_MAX_PAGES: u32 = 1 << 22;

/// `fuse_out_header`.
#[derive(IntoBytes, Immutable)]
#[repr(C)]
pub struct OutHeader {
    /// Bytes of the reply, with this header.
    pub length: u32,
    /// Zero, a negated errno, or the code of a notification.
    pub error: i32,
    /// Id of the request; zero in a notification.
    pub unique: u64,
}

/// `fuse_init_out`.
#[derive(Default, IntoBytes, Immutable)]
#[repr(C)]
pub struct InitOut {
    /// Major version of the server.
    pub major: u32,
    /// Minor version of the server.
    pub minor: u32,
    /// Most bytes that the kernel reads ahead.
    pub max_readahead: u32,
    /// Features that the server takes.
    pub flags: u32,
    /// Most asynchronous requests in flight.
    pub max_background: u16,
    /// Asynchronous requests at which the connection counts as congested.
    pub congestion_threshold: u16,
    /// Most bytes of a write.
    pub max_write: u32,
    /// Resolution of times in nanoseconds.
    pub time_granularity: u32,
    /// Most pages of a request.
    pub max_pages: u16,
    /// Fields that stay zero.
    pub unused: [u16; 17],
}

/// `fuse_attr`.
#[derive(Default, IntoBytes, Immutable)]
#[repr(C)]
pub struct Attributes {
    /// Inode number.
    pub inode: u64,
    /// Size in bytes.
    pub size: u64,
    /// Space in units of 512 bytes.
    pub blocks: u64,
    /// Times of the last access, modification and change.
    pub seconds: [i64; 3],
    /// Fractions of those times.
    pub nanoseconds: [u32; 3],
    /// Type and permissions.
    pub mode: u32,
    /// Number of hard links.
    pub links: u32,
    /// User and group.
    pub owner: [u32; 2],
    /// Fields that stay zero.
    pub unused: [u32; 3],
}

/// `fuse_attr_out`.
#[derive(Default, IntoBytes, Immutable)]
#[repr(C)]
pub struct AttributesOut {
    /// Time for which the kernel may cache the answer.
    pub valid_seconds: u64,
    /// Fields that stay zero.
    pub unused: [u32; 2],
    /// Attributes of the node.
    pub attributes: Attributes,
}

/// `fuse_entry_out`, whose end has the layout of `fuse_attr_out`.
#[derive(IntoBytes, Immutable)]
#[repr(C)]
pub struct EntryOut {
    /// Id of the node in later requests.
    pub node: u64,
    /// Number that tells reuses of that id apart.
    pub generation: u64,
    /// Time for which the kernel may cache the answer.
    pub valid_seconds: u64,
    /// Attributes of the node.
    pub attributes: AttributesOut,
}

/// `fuse_open_out`.
#[derive(Default, IntoBytes, Immutable)]
#[repr(C)]
pub struct OpenOut {
    /// Id of the open file in later requests.
    pub handle: u64,
    /// Caching of the open file.
    pub flags: u32,
    /// Fields that stay zero.
    pub unused: u32,
}

/// `fuse_write_out`.
#[derive(IntoBytes, Immutable)]
#[repr(C)]
pub struct WriteOut {
    /// Bytes that were written.
    pub size: u32,
    /// Fields that stay zero.
    pub unused: u32,
}

/// `fuse_statfs_out`.
#[derive(Default, IntoBytes, Immutable)]
#[repr(C)]
pub struct StatfsOut {
    /// Total space in blocks.
    pub blocks: u64,
    /// Free blocks.
    pub blocks_free: u64,
    /// Free blocks for users other than root.
    pub blocks_available: u64,
    /// Most files.
    pub inodes: u64,
    /// Files that can still be made.
    pub inodes_free: u64,
    /// Size of a block.
    pub block_bytes: u32,
    /// Longest name.
    pub name_bytes_max: u32,
    /// Fields that stay zero.
    pub unused: [u32; 8],
}

const _: () = {
    assert!(size_of::<OutHeader>() == 16 && size_of::<InitOut>() == 64);
    assert!(size_of::<AttributesOut>() == 104 && size_of::<EntryOut>() == 128);
    assert!(size_of::<OpenOut>() == 16 && size_of::<WriteOut>() == 8 && size_of::<StatfsOut>() == 80);
};
