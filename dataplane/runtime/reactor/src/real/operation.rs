//! One disk operation as a sequence of transfers: it continues after a short transfer, and falls back to
//! another method where a disk lacks an operation.

use basalt_dma::Payload;

use super::disks::error_of;
use super::engine::Kind;
use crate::driver::{DiskError, DiskKind, DiskOperation, DiskRequest};

/// Zeroes in memory that are written where a disk cannot make them by itself.
const ZERO_CHUNK: usize = 256 << 10;
/// Most zero chunks in one transfer: a large range must not keep a disk from other requests.
const ZERO_CHUNKS: usize = 4;

static ZEROES: Zeroes = Zeroes([0; ZERO_CHUNK]);

/// Chunk of zeroes, aligned to a page so that it can be written directly.
#[repr(align(4096))]
struct Zeroes([u8; ZERO_CHUNK]);

const PUNCH_HOLE: i32 = libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE;
/// Mode of `fallocate` that zeroes a range. On a block device it keeps the storage and is never a discard
/// (`blkdev_fallocate` in block/fops.c).
const ZERO_RANGE: i32 = libc::FALLOC_FL_ZERO_RANGE | libc::FALLOC_FL_KEEP_SIZE;

/// Properties of a disk that decide how an operation is done.
#[derive(Debug, Clone, Copy)]
pub(super) struct DiskProperties {
    pub(super) kind: DiskKind,
    pub(super) block_bytes: u32,
    /// True if zeroes may be made without being sent.
    pub(super) zeroes: bool,
}

/// State of an operation while the kernel has it.
#[derive(Debug, Default)]
pub(super) struct Operation {
    pub(super) request: Option<DiskRequest>,
    /// Kind of the next transfer. `None` for a sync, which goes to the disk's group sync.
    pub(super) kind: Option<Kind>,
    /// True if the completion is polled for.
    pub(super) polled: bool,
    /// A thread does it, as io_uring cannot.
    pub(super) by_thread: bool,
    /// Parts of the payload, or of the zeroes, that are left to move.
    pub(super) parts: Vec<libc::iovec>,
    /// Next write in the list of those that wait for the same sync.
    pub(super) shares_sync_with: Option<usize>,
    /// Batch of a write that will need a sync, while the write is under way.
    pub(super) batch: Option<u64>,
    /// Bytes moved.
    pub(super) done: u64,
}

/// Next step after the end of a transfer.
pub(super) enum Step {
    Again,
    Done,
    Failed(DiskError),
}

impl Operation {
    /// Takes a request. `discards_by_thread`: the kernel's io_uring is known not to discard.
    pub(super) fn begin(
        &mut self,
        mut request: DiskRequest,
        properties: DiskProperties,
        discards_by_thread: bool,
    ) {
        self.done = 0;
        self.by_thread = false;
        self.parts.clear();
        self.kind = match (request.operation, properties.kind) {
            (DiskOperation::Read, _) => {
                fill_parts(&mut self.parts, &mut request.payload);
                Some(Kind::Read)
            }
            (DiskOperation::Write { fua }, _) => {
                fill_parts(&mut self.parts, &mut request.payload);
                Some(Kind::Write { durable: fua })
            }
            (DiskOperation::Sync, _) => None,
            (DiskOperation::Discard, DiskKind::File) => Some(Kind::Allocate { mode: PUNCH_HOLE }),
            (DiskOperation::Discard, DiskKind::BlockDevice) => {
                self.by_thread = discards_by_thread;
                Some(Kind::Discard)
            }
            (DiskOperation::WriteZeroes, _) if properties.zeroes => Some(Kind::Allocate { mode: ZERO_RANGE }),
            (DiskOperation::WriteZeroes, _) => Some(Kind::Write { durable: false }),
        };
        let sends_zeroes = request.operation == DiskOperation::WriteZeroes && !properties.zeroes;
        self.request = Some(request);
        if sends_zeroes {
            self.next_zeroes();
        }
    }

    /// True for a write with FUA that was done as a plain one.
    pub(super) fn lacks_sync(&self) -> bool {
        self.kind == Some(Kind::Write { durable: false })
            && self
                .request
                .as_ref()
                .is_some_and(|request| request.operation == DiskOperation::Write { fua: true })
    }

    /// Next step after a transfer with this result: a count of bytes or a negative error number.
    pub(super) fn advance(&mut self, result: i32, properties: DiskProperties) -> Step {
        let Ok(count) = u64::try_from(result) else {
            return match -result {
                libc::EAGAIN | libc::EINTR => Step::Again,
                errno => self.fall_back(errno, properties.kind),
            };
        };
        let Some(Kind::Read | Kind::Write { .. }) = self.kind else { return Step::Done };
        let Some(request) = &self.request else { panic!("an idle operation ended") };
        self.done += count;
        if self.done >= request.length {
            return Step::Done;
        }
        // Nothing more, or a part of a block: the file is shorter than it was.
        if count == 0 || !count.is_multiple_of(properties.block_bytes.into()) {
            return Step::Failed(match (self.kind, properties.kind) {
                (Some(Kind::Read), DiskKind::File) => {
                    DiskError::Shortened { end: request.offset.0 + self.done }
                }
                _ => DiskError::Medium,
            });
        }
        match request.operation {
            DiskOperation::Read | DiskOperation::Write { .. } => skip_parts(&mut self.parts, count),
            DiskOperation::Sync | DiskOperation::Discard | DiskOperation::WriteZeroes => self.next_zeroes(),
        }
        Step::Again
    }

    /// Falls back to another method for an operation that the disk or the kernel does not support, if there
    /// is one.
    fn fall_back(&mut self, errno: i32, disk: DiskKind) -> Step {
        if !matches!(errno, libc::EOPNOTSUPP | libc::ENOSYS | libc::ENODEV | libc::EINVAL) {
            return Step::Failed(error_of(errno));
        }
        match self.kind {
            Some(Kind::Discard) if !self.by_thread => self.by_thread = true,
            // A hint that the disk does not take. The kernel's own discards end so, too
            // (`blkdev_issue_discard` in block/blk-lib.c).
            Some(Kind::Discard) if errno == libc::EOPNOTSUPP => return Step::Done,
            Some(Kind::Allocate { mode: ZERO_RANGE }) if disk == DiskKind::File => {
                self.kind = Some(Kind::Allocate { mode: PUNCH_HOLE });
            }
            Some(Kind::Allocate { .. }) => {
                self.kind = Some(Kind::Write { durable: false });
                self.next_zeroes();
            }
            _ => return Step::Failed(error_of(errno)),
        }
        Step::Again
    }

    fn next_zeroes(&mut self) {
        let length = self.request.as_ref().map_or(0, |request| request.length);
        let mut left = usize::try_from(length - self.done).unwrap_or(usize::MAX);
        let base = ZEROES.0.as_ptr().cast_mut().cast();
        self.parts.clear();
        while left > 0 && self.parts.len() < ZERO_CHUNKS {
            let iov_len = left.min(ZERO_CHUNK);
            self.parts.push(libc::iovec { iov_base: base, iov_len });
            left -= iov_len;
        }
    }
}

fn fill_parts(parts: &mut Vec<libc::iovec>, payload: &mut Payload) {
    if let Payload::Lent(view) = payload {
        parts.push(libc::iovec { iov_base: view.as_ptr().cast_mut().cast(), iov_len: view.len() });
        return;
    }
    for buffer in payload.buffers_mut().iter_mut().filter(|buffer| !buffer.is_empty()) {
        parts.push(libc::iovec { iov_base: buffer.as_mut_ptr().cast(), iov_len: buffer.len() });
    }
}

/// Removes the first `count` bytes.
fn skip_parts(parts: &mut Vec<libc::iovec>, count: u64) {
    let mut left = usize::try_from(count).unwrap_or(usize::MAX);
    let whole = parts.iter().take_while(|part| {
        let inside = left >= part.iov_len;
        if inside {
            left -= part.iov_len;
        }
        inside
    });
    let whole = whole.count();
    parts.drain(..whole);
    if let Some(first) = parts.first_mut() {
        first.iov_base = first.iov_base.cast::<u8>().wrapping_add(left).cast();
        first.iov_len -= left;
    }
}
