//! Linux's interfaces for block devices that a process serves. All unsafe code of the program is here.
#![allow(unsafe_code, reason = "ioctls and ring commands of the loop and ublk drivers")]

mod loop_device;
pub(crate) mod memory;
pub(crate) mod ublk;
pub(crate) mod ublk_queue;
pub(crate) mod ublk_wire;

use std::fs::File;
use std::os::fd::{AsRawFd, RawFd};
use std::path::{Path, PathBuf};
use std::{fmt, fs, io};

use basalt_initiator::Method;
use serde::{Deserialize, Serialize};

/// Requests of a device in flight, each with a buffer; further ones wait in the kernel. A loop device has
/// as many (`LOOP_DEFAULT_HW_Q_DEPTH` in drivers/block/loop.c).
pub(crate) const DEPTH: u16 = 128;
/// Size of a buffer: the largest transfer of Basalt's target.
pub(crate) const TRANSFER_BYTES_MAX: u32 = 128 << 10;
/// Smallest discard: the largest block size of a volume.
pub(crate) const DISCARD_GRANULARITY_BYTES: u32 = 4096;

/// Random label that the kernel keeps with a device. Numbers are reused, so only the mark proves that a
/// device is ours.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Mark(u64);

impl Mark {
    pub(crate) fn random() -> Self {
        Self(uuid::Uuid::new_v4().as_u64_pair().1)
    }
}

impl fmt::Display for Mark {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// Size and block size of a volume.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Geometry {
    pub(crate) bytes: u64,
    pub(crate) block_shift: u8,
}

/// Process that serves a device.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub(crate) struct Server {
    pub(crate) pid: u32,
    /// Descriptor of its FUSE mount.
    pub(crate) mount: Option<RawFd>,
}

/// Life cycle of a device, for the supervisor. Calls may wait for the device's worker, but never beyond its
/// end.
pub(crate) trait Interface {
    /// Checks that this kernel has the interface. The error names the remedy.
    fn probe(&self) -> anyhow::Result<()>;
    /// Makes the block device appear, and returns its path.
    fn start(
        &self,
        mark: Mark,
        server: Server,
        geometry: Geometry,
        read_only: bool,
    ) -> anyhow::Result<PathBuf>;
    fn grow(&self, mark: Mark, server: Server, geometry: Geometry) -> anyhow::Result<()>;
    /// Returns the path of a device of which the kernel still has anything.
    fn find(&self, mark: Mark) -> anyhow::Result<Option<PathBuf>>;
    /// Removes a device whose worker is gone, if it exists. Its number stays taken while it is open.
    fn remove(&self, mark: Mark) -> anyhow::Result<()>;
}

pub(crate) fn interface(method: Method) -> anyhow::Result<&'static dyn Interface> {
    match method {
        Method::Fuse => Ok(&loop_device::Loop),
        Method::Ublk => Ok(&ublk::Ublk),
        Method::Unknown => anyhow::bail!("the method is unknown: use ublk or fuse"),
    }
}

/// Opens a file for reading and writing. The error names it.
fn open(path: impl AsRef<Path>) -> io::Result<File> {
    let path = path.as_ref();
    let opened = File::options().read(true).write(true).open(path);
    opened.map_err(|error| io::Error::new(error.kind(), format!("cannot open {}: {error}", path.display())))
}

/// Lists the numbers of the entries `<prefix>N` of a folder in sysfs. A driver that is not loaded has none.
fn numbers(folder: &str, prefix: &str) -> io::Result<Vec<u32>> {
    match fs::read_dir(folder) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        entries => Ok(entries?
            .filter_map(|entry| entry.ok()?.file_name().to_str()?.strip_prefix(prefix)?.parse().ok())
            .collect()),
    }
}

/// Makes an ioctl whose argument the kernel only reads.
///
/// # Safety
/// `argument` has the type that `request` takes, and its pointers are valid.
unsafe fn ioctl<T>(file: &File, request: libc::Ioctl, argument: &T) -> io::Result<u32> {
    // SAFETY: the descriptor is open, and the caller vouches for the argument.
    let result = unsafe { libc::ioctl(file.as_raw_fd(), request, std::ptr::from_ref(argument)) };
    u32::try_from(result).map_err(|_| io::Error::last_os_error())
}
