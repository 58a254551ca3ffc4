//! Faults of a front end, and of its guest.

use std::io;

use basalt_reactor::SocketError;
use basalt_vmm::MapError;
use vhost::vhost_user::message::FrontendReq;

/// Reason why a connection ends.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SessionError {
    #[error("the front end has disconnected")]
    Disconnected,
    #[error("the socket failed, or the front end reads no replies: {0}")]
    Socket(io::Error),
    #[error("the peer does not speak vhost-user version 1: a header has flags {flags:#x} and size {size}")]
    Header { flags: u32, size: usize },
    #[error("request {0} of the front end is not supported")]
    Unsupported(u32),
    #[error("{0:?} has a malformed payload, or lacks a file descriptor")]
    Malformed(FrontendReq),
    #[error("a message has too many file descriptors, or basaltd is at its limit of open files")]
    Descriptors,
    #[error("features {0:#x} were not offered: use neither packed rings nor an IOMMU")]
    Features(u64),
    #[error("queue {0} is beyond the limit of {max} queues: lower num-queues", max = super::QUEUES_MAX)]
    QueueIndex(u32),
    #[error("the queue size {0} is not a power of two up to 32768: change queue-size")]
    QueueSize(u32),
    #[error("a file descriptor of the front end cannot be watched: {0}")]
    Watch(#[from] SocketError),
    #[error("a memory region is empty, overlaps another one, or is beyond the end of its file")]
    Region,
    #[error("the guest has too many memory regions, or too much memory")]
    MemoryLimit,
    #[error("shared memory cannot be mapped: {0}")]
    Map(io::Error),
    #[error("shared memory is gone: its file was shortened, or has run out of space or huge pages")]
    MemoryLost,
    #[error("the dirty log of the migration does not cover all guest memory")]
    DirtyLog,
}

impl From<MapError> for SessionError {
    fn from(error: MapError) -> Self {
        match error {
            MapError::Region => Self::Region,
            MapError::MemoryLimit => Self::MemoryLimit,
            MapError::Map(error) => Self::Map(error),
        }
    }
}

/// Reason why a device takes no requests until it is reset.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum RingError {
    #[error("the ring has no size, is misaligned, or is outside of shared memory (share=on is needed)")]
    Placement,
    #[error("the available index is {0} ahead, more than the ring holds")]
    Overrun(u16),
    #[error("descriptor {0} is beyond the end of its table")]
    Index(u16),
    #[error("descriptor {0} is offered again while it is in flight")]
    InFlight(u16),
    #[error("a descriptor chain loops, or is too long")]
    TooLong,
    #[error("an indirect descriptor is nested, has a successor, or has no valid length")]
    Indirect,
    #[error("a descriptor chain does not end with its writable part")]
    Direction,
    #[error("address {0:#x} is outside of shared memory (all guest memory needs share=on)")]
    Outside(u64),
    #[error("the in-flight log does not fit the ring")]
    Log,
    #[error("requests in flight were left behind, as by a migration while the source's daemon was down")]
    Undrained,
}
