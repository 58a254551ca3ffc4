//! Choice of the kernel interface that drives TCP connections.

use std::str::FromStr;
use std::{fmt, io};

use super::socket_ring::SocketRing;

/// Kernel interface that drives a reactor's TCP connections (decision 0040).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum SocketEngine {
    /// Non-blocking system calls, and epoll for readiness.
    #[default]
    Epoll,
    /// io_uring, with one system call for all connections.
    IoUring,
    /// io_uring whose submissions a kernel thread polls.
    IoUringSqpoll,
    /// io_uring that polls the network card before it sleeps. Needs Linux 6.9.
    IoUringNapi,
}

/// Error of a name that is no [`SocketEngine`].
#[derive(Debug, thiserror::Error)]
#[error("{0:?} is no socket engine; use epoll, io-uring, io-uring-sqpoll or io-uring-napi")]
pub struct UnknownEngine(String);

impl SocketEngine {
    /// All engines.
    pub const ALL: [Self; 4] = [Self::Epoll, Self::IoUring, Self::IoUringSqpoll, Self::IoUringNapi];
    /// Environment variable that names the engine.
    pub const VARIABLE: &str = "BASALT_SOCKET_ENGINE";

    /// Engine that [`SocketEngine::VARIABLE`] names, or else the default.
    #[must_use]
    pub fn of_environment() -> Self {
        std::env::var(Self::VARIABLE).ok().and_then(|name| name.parse().ok()).unwrap_or_default()
    }

    /// Checks that this process can use the engine.
    ///
    /// # Errors
    /// The kernel lacks it, or a seccomp profile forbids it.
    pub fn probe(self) -> io::Result<()> {
        SocketRing::new(self).map(drop)
    }
}

impl fmt::Display for SocketEngine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Epoll => "epoll",
            Self::IoUring => "io-uring",
            Self::IoUringSqpoll => "io-uring-sqpoll",
            Self::IoUringNapi => "io-uring-napi",
        })
    }
}

impl FromStr for SocketEngine {
    type Err = UnknownEngine;

    fn from_str(text: &str) -> Result<Self, UnknownEngine> {
        let name = text.trim().to_lowercase().replace('_', "-");
        let found = Self::ALL.into_iter().find(|engine| engine.to_string() == name);
        found.ok_or_else(|| UnknownEngine(text.to_owned()))
    }
}
