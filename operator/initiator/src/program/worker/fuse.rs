//! FUSE frontend: a file system whose only file, under any name, is the volume. A loop device is its only
//! user.

use std::io::{self, IoSlice, IoSliceMut};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};

use basalt_dma::Buffer;
use basalt_reactor::Progress;
use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;
use rustix::mount::{
    FsMountFlags, FsOpenFlags, MountAttrFlags, fsconfig_create, fsconfig_set_string, fsmount, fsopen,
};
use zerocopy::IntoBytes;

use super::Frontend;
use super::fuse_wire::{
    self as wire, Attributes, AttributesOut, EntryOut, Head, InitOut, OpenOut, OutHeader, StatfsOut, WriteOut,
};
use super::request::{Operation, Request};
use super::volume::Volume;
use crate::kernel::{DEPTH, DISCARD_GRANULARITY_BYTES, TRANSFER_BYTES_MAX};

const FILE_NODE: u64 = 2;
/// Lifetime of cached attributes: for ever, since the size changes only by the supervisor's truncation.
const VALID_SECONDS: u64 = 1 << 31;
/// Reads and writes in flight. One more buffer serves fsync or fallocate, which the inode's lock serialises.
/// The last one answers `stat` while the target is away.
const BACKGROUND_MAX: u16 = DEPTH - 2;
/// Most pages of a request: enough for a transfer in segments of one sector, so that the kernel never splits
/// a block.
const PAGES_MAX: u16 = 256;

/// Server of one FUSE connection.
pub(super) struct Fuse {
    device: OwnedFd,
    free: Vec<Buffer>,
}

impl Fuse {
    /// Creates the file system, and returns its mount too. The mount is in no folder (fsmount(2)), so a crash
    /// leaves none behind.
    pub(super) fn mount() -> io::Result<(Self, OwnedFd)> {
        let device =
            rustix::fs::open("/dev/fuse", OFlags::RDWR | OFlags::NONBLOCK | OFlags::CLOEXEC, Mode::empty())?;
        let context = fsopen("fuse", FsOpenFlags::FSOPEN_CLOEXEC)?;
        for (key, value) in [
            ("fd", device.as_raw_fd().to_string()),
            ("rootmode", format!("{:o}", libc::S_IFDIR)),
            ("user_id", rustix::process::getuid().as_raw().to_string()),
            ("group_id", rustix::process::getgid().as_raw().to_string()),
            ("max_read", TRANSFER_BYTES_MAX.to_string()),
        ] {
            fsconfig_set_string(&context, key, value)?;
        }
        fsconfig_create(&context)?;
        let mount = fsmount(&context, FsMountFlags::FSMOUNT_CLOEXEC, MountAttrFlags::MOUNT_ATTR_NOATIME)?;
        let free = (0..DEPTH).map(|_| Buffer::zeroed(TRANSFER_BYTES_MAX as usize)).collect();
        Ok((Self { device, free }, mount))
    }

    /// Answers a message that needs no target.
    fn answer(&self, head: &Head, size: u64) -> io::Result<()> {
        let reply = |body: &[u8]| self.reply(head.unique, Ok(body));
        let attributes = |inode| {
            let mode = if inode == wire::ROOT_NODE { libc::S_IFDIR | 0o700 } else { libc::S_IFREG | 0o600 };
            let attributes = Attributes { inode, size, mode, links: 1, ..Attributes::default() };
            AttributesOut { valid_seconds: VALID_SECONDS, attributes, ..AttributesOut::default() }
        };
        match head.opcode {
            wire::INIT => {
                let init = InitOut {
                    major: wire::MAJOR,
                    minor: wire::MINOR,
                    flags: wire::INIT_ASYNC_DIO | wire::INIT_MAX_PAGES,
                    max_background: BACKGROUND_MAX,
                    congestion_threshold: BACKGROUND_MAX,
                    max_write: TRANSFER_BYTES_MAX,
                    max_pages: PAGES_MAX,
                    ..InitOut::default()
                };
                reply(init.as_bytes())
            }
            wire::LOOKUP => {
                let attributes = attributes(FILE_NODE);
                reply(
                    EntryOut { node: FILE_NODE, generation: 0, valid_seconds: VALID_SECONDS, attributes }
                        .as_bytes(),
                )
            }
            wire::GETATTR | wire::SETATTR => reply(attributes(head.node).as_bytes()),
            wire::OPEN => reply(
                OpenOut { flags: wire::OPEN_DIRECT_IO | wire::OPEN_NOFLUSH, ..OpenOut::default() }.as_bytes(),
            ),
            // A loop device takes its discard granularity from here.
            wire::STATFS => {
                reply(StatfsOut { block_bytes: DISCARD_GRANULARITY_BYTES, ..StatfsOut::default() }.as_bytes())
            }
            wire::RELEASE => reply(&[]),
            wire::FORGET | wire::BATCH_FORGET | wire::INTERRUPT => Ok(()),
            _ => self.reply(head.unique, Err(Errno::NOSYS)),
        }
    }

    fn reply(&self, unique: u64, result: Result<&[u8], Errno>) -> io::Result<()> {
        let body = result.unwrap_or_default();
        let length = u32::try_from(size_of::<OutHeader>() + body.len()).map_err(io::Error::other)?;
        let header =
            OutHeader { length, error: result.err().map_or(0, |errno| -errno.raw_os_error()), unique };
        rustix::io::writev(&self.device, &[IoSlice::new(header.as_bytes()), IoSlice::new(body)])?;
        Ok(())
    }
}

impl Frontend for Fuse {
    fn poll(&mut self, volume: &mut Volume) -> io::Result<Progress> {
        let mut progress = Progress::Idle;
        while let Some((request, result)) = volume.next_finished() {
            let written =
                WriteOut { size: u32::try_from(request.buffer.len()).map_err(io::Error::other)?, unused: 0 };
            let body = match request.operation {
                Operation::Read => &request.buffer[..],
                Operation::Write { .. } => written.as_bytes(),
                _ => &[],
            };
            self.reply(request.tag, result.map(|()| body))?;
            self.free.push(request.buffer);
            progress = Progress::Busy;
        }
        while let Some(mut buffer) = self.free.pop() {
            let mut head = Head::default();
            buffer.set_len(buffer.capacity());
            let read = rustix::io::readv(
                &self.device,
                &mut [IoSliceMut::new(head.as_mut_bytes()), IoSliceMut::new(&mut buffer)],
            );
            if read == Err(Errno::AGAIN) {
                self.free.push(buffer);
                break;
            }
            read?;
            progress = Progress::Busy;
            if let Some((operation, offset, bytes)) = block_request(&head, volume.writes_through()) {
                volume.submit(Request { tag: head.unique, operation, offset, bytes, buffer });
            } else {
                self.free.push(buffer);
                self.answer(&head, volume.bytes())?;
            }
        }
        Ok(progress)
    }
}

impl AsFd for Fuse {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.device.as_fd()
    }
}

/// Returns operation, offset and length of a message that needs the target (drivers/block/loop.c,
/// `do_req_filebacked`).
///
/// A loop device has no FUA: the block layer sends a flush after such a write. With `fua` all changes are
/// durable at once, and the first fsync gets ENOSYS, after which the kernel sends none (`fuse_fsync` in
/// fs/fuse/file.c).
pub(super) fn block_request(head: &Head, fua: bool) -> Option<(Operation, u64, u64)> {
    match head.opcode {
        wire::READ => Some((Operation::Read, head.offset, head.size[0].into())),
        wire::WRITE => Some((Operation::Write { fua }, head.offset, head.size[0].into())),
        wire::FSYNC if !fua => Some((Operation::Flush, 0, 0)),
        // A loop device punches holes for discards and for zeroes alike, so a hole must read as zeroes.
        wire::FALLOCATE
            if head.fallocate_mode & (libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_ZERO_RANGE) != 0 =>
        {
            let deallocate = head.fallocate_mode & libc::FALLOC_FL_PUNCH_HOLE != 0;
            Some((Operation::WriteZeroes { deallocate, fua }, head.offset, zerocopy::transmute!(head.size)))
        }
        _ => None,
    }
}
