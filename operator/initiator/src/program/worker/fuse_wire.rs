//! Messages of FUSE: those of `basalt-fuse-wire`, and those that only the server of a single file needs.

pub(super) use basalt_fuse_wire::*;
use zerocopy::{FromBytes, IntoBytes};

pub(super) const ROOT_NODE: u64 = 1;
pub(super) const OPEN_DIRECT_IO: u32 = 1 << 0;
pub(super) const OPEN_NOFLUSH: u32 = 1 << 5;

/// `fuse_in_header` and the 40 bytes after it, so that the data of a write follows at once. `fuse_read_in`,
/// `fuse_write_in` and `fuse_fallocate_in` begin alike.
#[derive(Default, FromBytes, IntoBytes)]
#[repr(C)]
pub(super) struct Head {
    _length: u32,
    pub(super) opcode: u32,
    pub(super) unique: u64,
    pub(super) node: u64,
    _caller: [u32; 4],
    _handle: u64,
    pub(super) offset: u64,
    /// Size of a read or write in the first word; length of a fallocate in both.
    pub(super) size: [u32; 2],
    pub(super) fallocate_mode: i32,
    _rest: [u32; 3],
}

const _: () = assert!(size_of::<Head>() == 80);
