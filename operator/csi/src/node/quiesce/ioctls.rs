//! The ioctls that freeze and thaw a file system (`include/uapi/linux/fs.h` of Linux).
//!
//! Their contract is in `freeze_super` and `thaw_super` of `fs/super.c`: a second freeze fails with EBUSY,
//! and a thaw without a complete freeze with EINVAL. A freeze that fails leaves the file system as it was.
#![allow(unsafe_code, reason = "rustix has no safe wrapper for these ioctls")]

use std::ffi::c_int;
use std::fs::File;

use rustix::io::Result;
use rustix::ioctl::{NoArg, Opcode, ioctl, opcode};

const FIFREEZE: Opcode = opcode::read_write::<c_int>(b'X', 119);
const FITHAW: Opcode = opcode::read_write::<c_int>(b'X', 120);

/// Freezes the file system that holds `file`.
pub(super) fn freeze(file: &File) -> Result<()> {
    // SAFETY: the kernel ignores the argument (`do_vfs_ioctl` in `fs/ioctl.c`).
    unsafe { ioctl(file, NoArg::<FIFREEZE>::new()) }
}

/// Thaws the file system that holds `file`.
pub(super) fn thaw(file: &File) -> Result<()> {
    // SAFETY: the kernel ignores the argument (`do_vfs_ioctl` in `fs/ioctl.c`).
    unsafe { ioctl(file, NoArg::<FITHAW>::new()) }
}
