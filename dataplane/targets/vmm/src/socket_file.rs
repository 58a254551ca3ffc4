//! The listening socket and its file.

use std::os::fd::OwnedFd;
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::{fs, io};

use basalt_bdev::OpenError;
use basalt_reactor::Handle;
use rustix::io::Errno;
use rustix::net::{self, AddressFamily, SocketAddrUnix, SocketFlags, SocketType};

use crate::watched::Watched;

/// Longest path of a socket: `sun_path` without its final zero (unix(7)).
pub const SOCKET_PATH_BYTES_MAX: usize = 107;
/// Connections that may wait to be accepted.
const BACKLOG: i32 = 8;
/// Mode of the file, whatever the umask. The file is new after each restart, so a QEMU that is not root gets
/// in by the group of the folder.
const MODE: u32 = 0o660;
const FLAGS: SocketFlags = SocketFlags::NONBLOCK.union(SocketFlags::CLOEXEC);

/// Reason why a socket is not served.
#[derive(Debug, thiserror::Error)]
pub enum ListenError {
    /// The path does not fit a socket address.
    #[error("the path of a socket has 1 to {SOCKET_PATH_BYTES_MAX} bytes: specify a shorter one than {0:?}")]
    Length(PathBuf),
    /// Another back end listens there.
    #[error("the socket {0} is in use: stop the process that listens there, or specify another path")]
    InUse(PathBuf),
    /// Something else has the name.
    #[error("{0} exists and is not a socket: specify another path")]
    NotASocket(PathBuf),
    /// The system refused.
    #[error("cannot listen on {0}: {1}; check that its folder exists and is writable")]
    System(PathBuf, io::Error),
    /// The device gave no channel.
    #[error("cannot open the device: {0}")]
    Device(#[from] OpenError),
}

/// A listening socket. Dropping it removes its file.
pub struct SocketFile {
    pub(crate) path: PathBuf,
    inode: u64,
    socket: Watched,
}

impl SocketFile {
    /// Listens at `path`. A socket that a dead process has left there is replaced.
    ///
    /// # Errors
    /// [`ListenError`].
    pub fn bind(handle: &Handle, path: &Path) -> Result<Self, ListenError> {
        if !(1..=SOCKET_PATH_BYTES_MAX).contains(&path.as_os_str().len()) {
            return Err(ListenError::Length(path.to_owned()));
        }
        if fs::symlink_metadata(path).is_ok_and(|found| !found.file_type().is_socket()) {
            return Err(ListenError::NotASocket(path.to_owned()));
        }
        Self::replace(handle, path).map_err(|error| match error.kind() {
            io::ErrorKind::AddrInUse => ListenError::InUse(path.to_owned()),
            _ => ListenError::System(path.to_owned(), error),
        })
    }

    fn replace(handle: &Handle, path: &Path) -> io::Result<Self> {
        let address = SocketAddrUnix::new(path)?;
        let open = || net::socket_with(AddressFamily::UNIX, SocketType::STREAM, FLAGS, None);
        if net::connect(open()?, &address) == Err(Errno::CONNREFUSED) {
            fs::remove_file(path)?;
        }
        let socket = open()?;
        net::bind(&socket, &address)?;
        fs::set_permissions(path, fs::Permissions::from_mode(MODE))?;
        net::listen(&socket, BACKLOG)?;
        let socket = Watched::new(handle, socket).map_err(io::Error::other)?;
        Ok(Self { path: path.to_owned(), inode: fs::symlink_metadata(path)?.ino(), socket })
    }

    /// Takes a connection, if one waits.
    #[inline]
    pub(crate) fn accept(&self) -> Result<Option<OwnedFd>, Errno> {
        if !self.socket.may_read() {
            return Ok(None);
        }
        match net::accept_with(&self.socket, FLAGS) {
            Err(Errno::AGAIN) => {
                self.socket.exhausted();
                Ok(None)
            }
            accepted => accepted.map(Some),
        }
    }
}

impl Drop for SocketFile {
    fn drop(&mut self) {
        // The name may be a successor's by now.
        if fs::symlink_metadata(&self.path).is_ok_and(|found| found.ino() == self.inode)
            && let Err(error) = fs::remove_file(&self.path)
        {
            tracing::warn!(socket = %self.path.display(), %error, "a socket cannot be removed");
        }
    }
}
