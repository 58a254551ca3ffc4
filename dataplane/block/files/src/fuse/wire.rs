//! Messages of FUSE: those of `basalt-fuse-wire`, and those that only this server needs.

use std::ffi::CStr;

pub(super) use basalt_fuse_wire::*;
use rustix::io::Errno;
use zerocopy::{FromBytes, Immutable, IntoBytes};

pub(super) const NOTIFY_INVAL_INODE: i32 = 2;

pub(super) const INIT_ASYNC_READ: u32 = 1 << 0;
pub(super) const INIT_BIG_WRITES: u32 = 1 << 5;
pub(super) const INIT_WRITEBACK_CACHE: u32 = 1 << 16;
pub(super) const OPEN_KEEP_CACHE: u32 = 1 << 1;
pub(super) const SET_MODE: u32 = 1 << 0;
pub(super) const SET_SIZE: u32 = 1 << 3;
pub(super) const SET_MODIFIED: u32 = 1 << 5;
pub(super) const WRITE_CACHE: u32 = 1 << 0;

/// Unread part of a request.
pub(super) struct Arguments<'a>(pub(super) &'a [u8]);

impl<'a> Arguments<'a> {
    pub(super) fn take<T: FromBytes>(&mut self) -> Result<T, Errno> {
        let (value, rest) = T::read_from_prefix(self.0).map_err(|_| Errno::INVAL)?;
        self.0 = rest;
        Ok(value)
    }

    /// Takes a name and the zero that ends it.
    pub(super) fn name(&mut self) -> Result<&'a [u8], Errno> {
        let name = CStr::from_bytes_until_nul(self.0).map_err(|_| Errno::INVAL)?.to_bytes();
        self.0 = &self.0[name.len() + 1..];
        Ok(name)
    }
}

/// `fuse_in_header`.
#[derive(FromBytes)]
#[repr(C)]
pub(super) struct InHeader {
    _length: u32,
    pub(super) opcode: u32,
    pub(super) unique: u64,
    pub(super) node: u64,
    _caller: [u32; 4],
}

/// `fuse_read_in` and `fuse_write_in`.
#[derive(FromBytes)]
#[repr(C)]
pub(super) struct TransferIn {
    pub(super) handle: u64,
    pub(super) offset: u64,
    pub(super) size: u32,
    pub(super) flags: u32,
    _lock_owner: u64,
    pub(super) open_flags: u32,
    _padding: u32,
}

/// `fuse_setattr_in`.
#[derive(FromBytes)]
#[repr(C)]
pub(super) struct AttributesIn {
    pub(super) valid: u32,
    _handle: [u32; 3],
    pub(super) size: u64,
    _lock_owner: u64,
    /// Times of the last access, modification and change.
    pub(super) seconds: [i64; 3],
    pub(super) nanoseconds: [u32; 3],
    pub(super) mode: u32,
    _owner: [u32; 4],
}

/// `fuse_dirent`. The name follows, padded to eight bytes.
#[derive(IntoBytes, Immutable)]
#[repr(C)]
pub(super) struct DirectoryEntry {
    pub(super) inode: u64,
    /// Offset at which a listing continues after this entry.
    pub(super) next: u64,
    pub(super) name_bytes: u32,
    /// Bits 12 to 15 of the mode.
    pub(super) kind: u32,
}

const _: () = {
    assert!(size_of::<InHeader>() == 40 && size_of::<TransferIn>() == 40 && size_of::<AttributesIn>() == 88);
    assert!(size_of::<DirectoryEntry>() == 24);
};
