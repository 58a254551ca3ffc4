//! Owners of connections over loopback. Every user of a machine can reach its loopback addresses and claim
//! any host name, so a listener there asks the kernel who has connected (sock_diag(7)).

use std::io;
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context, ensure};
use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, netlink};

/// `SOCK_DIAG_BY_FAMILY`, the type of the request and of its answer.
const MESSAGE_TYPE: u16 = 20;
/// `NLM_F_REQUEST`. Without `NLM_F_DUMP`, the kernel looks up one socket.
const REQUEST_FLAG: u16 = 1;
/// Size of `nlmsghdr` and `inet_diag_req_v2`.
const REQUEST_BYTES: u32 = 16 + 56;
/// Offsets of `idiag_state`, `idiag_uid` and `idiag_inode` in the answer, an `nlmsghdr` and an
/// `inet_diag_msg`.
const STATE_OFFSET: usize = 16 + 1;
const UID_OFFSET: usize = 16 + 64;
const INODE_OFFSET: usize = 16 + 68;
const TCP_LISTEN: u8 = 10;

/// Users who may connect to the listeners on loopback.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LocalUsers {
    /// Root, who owns the connections of the kernel's hosts, and the daemon's user.
    Own,
    /// Everybody: the flags have asked for that, or hosts must authenticate.
    All,
}

impl LocalUsers {
    /// Returns the check for the connections of a listener at `bind`.
    pub(super) fn check(self, bind: SocketAddr) -> Option<fn(SocketAddr, SocketAddr) -> bool> {
        (self == Self::Own && bind.ip().is_loopback()).then_some(is_own)
    }

    /// Fails if a listener at `bind` would refuse everybody, because the kernel names no owners.
    pub(super) fn probe(self, bind: SocketAddr) -> anyhow::Result<()> {
        if self.check(bind).is_none() {
            return Ok(());
        }
        let listener =
            TcpListener::bind((bind.ip(), 0)).with_context(|| format!("cannot listen on {bind}"))?;
        let stream = TcpStream::connect(listener.local_addr()?)?;
        ensure!(
            matches!(owner(stream.local_addr()?, stream.peer_addr()?), Ok(Some(_))),
            "the kernel does not tell which user connects to {bind}: load its module tcp_diag, or say \
             --allow-other-users"
        );
        Ok(())
    }
}

fn is_own(local: SocketAddr, peer: SocketAddr) -> bool {
    /// Only the first refusal is logged, because any user can cause them at will.
    static IS_LOGGED: AtomicBool = AtomicBool::new(false);
    match owner(peer, local) {
        Ok(Some(uid)) if uid == 0 || uid == rustix::process::geteuid().as_raw() => return true,
        // The peer has closed its socket already.
        Ok(None) => {}
        found if !IS_LOGGED.swap(true, Ordering::Relaxed) => tracing::warn!(
            listener = %local, uid = ?found,
            "refused a connection of another user: give the host a secret, or say --allow-other-users"
        ),
        _ => {}
    }
    false
}

/// Returns the user of the open TCP socket that is bound to `source` and connected to `destination`.
fn owner(source: SocketAddr, destination: SocketAddr) -> io::Result<Option<u32>> {
    let (family, flags) = (AddressFamily::NETLINK, SocketFlags::CLOEXEC | SocketFlags::NONBLOCK);
    let socket = rustix::net::socket_with(family, SocketType::DGRAM, flags, Some(netlink::SOCK_DIAG))?;
    rustix::net::send(&socket, &request(source, destination), SendFlags::empty())?;
    // The kernel has answered within the call above. It cuts off the attributes, which are not needed.
    let mut answer = [0; INODE_OFFSET + 4];
    let (length, _) = rustix::net::recv(&socket, &mut answer, RecvFlags::empty())?;
    let word = |offset: usize| u32::from_ne_bytes(std::array::from_fn(|index| answer[offset + index]));
    let is_found = length == answer.len() && answer[4..6] == MESSAGE_TYPE.to_ne_bytes();
    // A closed socket has no inode, and may be reported as root's. Without a connected socket, the lookup
    // finds a listener on the port (`inet_diag_find_one_icsk` in net/ipv4/inet_diag.c).
    Ok((is_found && word(INODE_OFFSET) != 0 && answer[STATE_OFFSET] != TCP_LISTEN).then(|| word(UID_OFFSET)))
}

fn request(source: SocketAddr, destination: SocketAddr) -> Vec<u8> {
    const IPPROTO_TCP: u8 = 6;
    let family = if source.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    let address = |address: SocketAddr| match address.ip() {
        IpAddr::V4(ip) => [&ip.octets()[..], &[0; 12]].concat(),
        IpAddr::V6(ip) => ip.octets().to_vec(),
    };
    let (sequence_and_port, all_states, any_interface, no_cookie) = ([0; 8], [0xff; 4], [0; 4], [0xff; 8]);
    [
        &REQUEST_BYTES.to_ne_bytes()[..],
        &MESSAGE_TYPE.to_ne_bytes(),
        &REQUEST_FLAG.to_ne_bytes(),
        &sequence_and_port,
        &[family.as_raw().to_le_bytes()[0], IPPROTO_TCP, 0, 0],
        &all_states,
        &source.port().to_be_bytes(),
        &destination.port().to_be_bytes(),
        &address(source),
        &address(destination),
        &any_interface,
        &no_cookie,
    ]
    .concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_open_connection_has_an_owner() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let local = listener.local_addr().unwrap();
        let stream = TcpStream::connect(local).unwrap();
        let (_accepted, peer) = listener.accept().unwrap();
        assert_eq!(owner(peer, local).unwrap(), Some(rustix::process::geteuid().as_raw()));
        drop(stream);
        assert!(!is_own(local, peer), "a closed socket would pass for root's");
        assert_eq!(owner(local, "127.0.0.1:1".parse().unwrap()).unwrap(), None, "a listener is no peer");
    }
}
