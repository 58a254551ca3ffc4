//! File descriptors that wake the reactor.

use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use basalt_reactor::{Descriptor, Handle, ReadyList, SocketError};

/// A descriptor that knows without a system call whether a read is worth trying.
pub enum Watched {
    /// The reactor notes each edge in the list.
    ByReactor(Descriptor, ReadyList),
    /// A simulated reactor watches nothing, so every read is tried.
    Never(OwnedFd),
}

impl Watched {
    /// Watches `fd`.
    ///
    /// # Errors
    /// The reactor's reason to watch no more.
    pub fn new(handle: &Handle, fd: OwnedFd) -> Result<Self, SocketError> {
        match handle.watch_descriptor(fd.try_clone().map_err(|_| SocketError::TooManyOpen)?) {
            Ok(descriptor) => {
                let edges = ReadyList::new();
                descriptor.watch(&edges, 0);
                Ok(Self::ByReactor(descriptor, edges))
            }
            Err(SocketError::Unsupported) => Ok(Self::Never(fd)),
            Err(error) => Err(error),
        }
    }

    /// False if a read would block.
    #[inline]
    pub fn may_read(&self) -> bool {
        !matches!(self, Self::ByReactor(_, edges) if edges.is_empty())
    }

    /// Notes that a read would block.
    pub fn exhausted(&self) {
        if let Self::ByReactor(_, edges) = self {
            edges.take(&mut Vec::new());
        }
    }
}

impl AsFd for Watched {
    fn as_fd(&self) -> BorrowedFd<'_> {
        match self {
            Self::ByReactor(descriptor, _) => descriptor.as_fd(),
            Self::Never(fd) => fd.as_fd(),
        }
    }
}
