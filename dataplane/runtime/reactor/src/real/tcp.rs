//! System calls and options of TCP sockets, for both socket engines.

use std::io;
use std::net::{SocketAddr, TcpStream};
use std::os::fd::{AsRawFd, OwnedFd};

use basalt_dma::Segment;

use super::epoll::own;
use crate::driver::{Errno, Sent, SocketError};

/// Size from which a transfer counts as bulk data.
pub(super) const BULK_BYTES: usize = 32 << 10;
/// Congestion control for connections within one machine: the simplest one that every kernel has.
const LOCAL_CONGESTION: &[u8] = b"reno";
/// Idle time after which TCP keepalive starts to probe an accepted connection.
const KEEP_ALIVE_IDLE_SECONDS: u32 = 60;
/// Interval between keepalive probes.
const KEEP_ALIVE_INTERVAL_SECONDS: u32 = 15;
/// Unanswered probes after which the connection is closed.
const KEEP_ALIVE_PROBES: u32 = 8;
/// Timeout for unacknowledged data. It equals the keepalive timeout, because no probes are sent while data is
/// in flight.
const USER_TIMEOUT_MS: u32 =
    (KEEP_ALIVE_IDLE_SECONDS + KEEP_ALIVE_INTERVAL_SECONDS * KEEP_ALIVE_PROBES) * 1000;
/// Parts of one send; more are left for the next.
const PARTS_MAX: usize = 1024;

/// Sends as much as the socket has room for.
pub(super) fn send_now(stream: &TcpStream, sources: &[Segment<'_>]) -> Result<Sent, SocketError> {
    let parts = sources.len().min(PARTS_MAX);
    // SAFETY: all zeroes is a valid message header without name and control data.
    let mut message: libc::msghdr = unsafe { std::mem::zeroed() };
    message.msg_iov = sources.as_ptr().cast_mut().cast();
    message.msg_iovlen = parts;
    let flags = libc::MSG_NOSIGNAL | libc::MSG_DONTWAIT;
    // SAFETY: a segment has the layout of an iovec and its bytes outlive the call, which only reads them.
    let count = unsafe { libc::sendmsg(stream.as_raw_fd(), &raw const message, flags) };
    match usize::try_from(count) {
        Ok(count) => Ok(Sent::Bytes(count)),
        Err(_) => match io::Error::last_os_error() {
            error if error.kind() == io::ErrorKind::WouldBlock => Ok(Sent::Nothing),
            error => Err(error_of(&error)),
        },
    }
}

/// Makes a send fail once the peer has taken nothing for minutes (`TCP_USER_TIMEOUT` in tcp(7)).
pub(super) fn limit_delivery(stream: &TcpStream) {
    set_option(stream, libc::IPPROTO_TCP, libc::TCP_USER_TIMEOUT, &USER_TIMEOUT_MS.to_ne_bytes());
}

/// Switches a connection within one machine to a simple congestion control. Nothing is lost or shared there,
/// but BBR would still pace its sends with timers.
pub(super) fn tune_if_local(stream: &TcpStream) {
    let (Ok(local), Ok(peer)) = (stream.local_addr(), stream.peer_addr()) else { return };
    if local.ip() != peer.ip() {
        return;
    }
    set_option(stream, libc::IPPROTO_TCP, libc::TCP_CONGESTION, LOCAL_CONGESTION);
}

/// Enables keepalive, so that the connection of a peer that vanishes, as by loss of power, ends within
/// minutes.
pub(super) fn enable_keepalive(stream: &TcpStream) {
    let options = [
        (libc::SOL_SOCKET, libc::SO_KEEPALIVE, 1),
        (libc::IPPROTO_TCP, libc::TCP_KEEPIDLE, KEEP_ALIVE_IDLE_SECONDS),
        (libc::IPPROTO_TCP, libc::TCP_KEEPINTVL, KEEP_ALIVE_INTERVAL_SECONDS),
        (libc::IPPROTO_TCP, libc::TCP_KEEPCNT, KEEP_ALIVE_PROBES),
    ];
    limit_delivery(stream);
    for (level, name, value) in options {
        set_option(stream, level, name, &value.to_ne_bytes());
    }
}

/// Sets an option that the socket also works without, so a failure is ignored.
pub(super) fn set_option(stream: &TcpStream, level: libc::c_int, name: libc::c_int, value: &[u8]) {
    let length = libc::socklen_t::try_from(value.len()).unwrap_or(0);
    // SAFETY: the value is readable for its length. A refusal by the system is no reason to refuse the peer.
    unsafe { libc::setsockopt(stream.as_raw_fd(), level, name, value.as_ptr().cast(), length) };
}

/// A non-blocking socket on its way to `address`.
pub(super) fn begin_connect(address: SocketAddr) -> io::Result<TcpStream> {
    let family = if address.is_ipv4() { libc::AF_INET } else { libc::AF_INET6 };
    let kind = libc::SOCK_STREAM | libc::SOCK_NONBLOCK | libc::SOCK_CLOEXEC;
    // SAFETY: takes no pointers.
    let socket: OwnedFd = own(unsafe { libc::socket(family, kind, 0) })?;
    let result = match address {
        SocketAddr::V4(address) => {
            let raw = libc::sockaddr_in {
                sin_family: family_of(family),
                sin_port: address.port().to_be(),
                sin_addr: libc::in_addr { s_addr: u32::from_ne_bytes(address.ip().octets()) },
                sin_zero: [0; 8],
            };
            raw_connect(&socket, &raw)
        }
        SocketAddr::V6(address) => {
            let raw = libc::sockaddr_in6 {
                sin6_family: family_of(family),
                sin6_port: address.port().to_be(),
                sin6_flowinfo: address.flowinfo(),
                sin6_addr: libc::in6_addr { s6_addr: address.ip().octets() },
                sin6_scope_id: address.scope_id(),
            };
            raw_connect(&socket, &raw)
        }
    };
    match result {
        Err(error) if error.raw_os_error() != Some(libc::EINPROGRESS) => Err(error),
        _ => Ok(TcpStream::from(socket)),
    }
}

fn family_of(family: libc::c_int) -> libc::sa_family_t {
    if family == libc::AF_INET { 2 } else { 10 }
}

fn raw_connect<T>(socket: &OwnedFd, address: &T) -> io::Result<()> {
    let Ok(length) = libc::socklen_t::try_from(size_of::<T>()) else {
        return Err(io::Error::from_raw_os_error(libc::EINVAL));
    };
    let address = std::ptr::from_ref(address).cast();
    // SAFETY: the address is a complete `sockaddr_in` or `sockaddr_in6` of the given length.
    let result = unsafe { libc::connect(socket.as_raw_fd(), address, length) };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

pub(super) fn error_of(error: &io::Error) -> SocketError {
    let Some(errno) = error.raw_os_error() else { return SocketError::System(Errno(libc::EIO)) };
    match errno {
        libc::EADDRINUSE => SocketError::AddressInUse,
        libc::EADDRNOTAVAIL => SocketError::AddressUnavailable,
        libc::ECONNREFUSED => SocketError::Refused,
        libc::ECONNRESET | libc::EPIPE | libc::ECONNABORTED => SocketError::Reset,
        libc::ENETUNREACH | libc::EHOSTUNREACH => SocketError::Unreachable,
        libc::ETIMEDOUT => SocketError::TimedOut,
        libc::EMFILE | libc::ENFILE => SocketError::TooManyOpen,
        libc::EACCES | libc::EPERM => SocketError::PermissionDenied,
        errno => SocketError::System(Errno(errno)),
    }
}
