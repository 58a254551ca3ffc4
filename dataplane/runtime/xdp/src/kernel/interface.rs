//! Properties of a network interface, by netdevice(7). Sysfs may show another network namespace.

use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::AsRawFd;

use rustix::net::{AddressFamily, SocketFlags, SocketType, netdevice, socket_with};

use super::checked;
use crate::XdpError;

/// Commands of linux/ethtool.h.
const ETHTOOL_GDRVINFO: u32 = 0x03;
const ETHTOOL_GCHANNELS: u32 = 0x3c;
/// Words of the longer of their answers, `struct ethtool_drvinfo`.
const ETHTOOL_WORDS: usize = 49;

pub(crate) struct Interface {
    pub(crate) index: u32,
    pub(crate) mtu: usize,
    pub(crate) addresses: Vec<Ipv4Addr>,
    pub(crate) receive_queues: u32,
    pub(crate) send_queues: u32,
    pub(crate) is_veth: bool,
}

impl Interface {
    pub(crate) fn find(name: &str) -> Result<Self, XdpError> {
        let failed = XdpError::of("inspect the interface");
        let socket = socket_with(AddressFamily::INET, SocketType::DGRAM, SocketFlags::CLOEXEC, None)
            .map_err(|errno| failed(errno.into()))?;
        let index = netdevice::name_to_index(&socket, name).map_err(|_| XdpError::NoInterface)?;
        let ask = |command, words: &mut [u32; ETHTOOL_WORDS]| {
            // SAFETY: all zeroes is a valid request.
            let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
            for (target, byte) in request.ifr_name.iter_mut().zip(name.bytes()) {
                *target = libc::c_char::from_ne_bytes([byte]);
            }
            request.ifr_ifru.ifru_data = words.as_mut_ptr().cast();
            // SAFETY: each command below writes only to the request, or within `words`.
            checked(unsafe { libc::ioctl(socket.as_raw_fd(), command, &raw mut request) })
                .map(|_| request.ifr_ifru)
        };
        // A driver that lacks a command counts as answering zeroes.
        let ethtool = |command| {
            let mut words = [0; ETHTOOL_WORDS];
            words[0] = command;
            ask(libc::SIOCETHTOOL, &mut words).map_or([0; ETHTOOL_WORDS], |_| words)
        };
        let hardware = ask(libc::SIOCGIFHWADDR, &mut [0; ETHTOOL_WORDS]).map_err(&failed)?;
        let mtu = ask(libc::SIOCGIFMTU, &mut [0; ETHTOOL_WORDS]).map_err(&failed)?;
        // SAFETY: the two commands have filled these fields.
        let (kind, mtu) = unsafe { (hardware.ifru_hwaddr.sa_family, mtu.ifru_mtu) };
        if kind != libc::ARPHRD_ETHER {
            return Err(XdpError::NotEthernet);
        }
        let [_, _, _, _, _, receive, send, _, combined, ..] = ethtool(ETHTOOL_GCHANNELS);
        Ok(Self {
            index,
            mtu: mtu.unsigned_abs() as usize,
            addresses: addresses(name).map_err(failed)?,
            receive_queues: (receive + combined).max(1),
            send_queues: (send + combined).max(1),
            is_veth: ethtool(ETHTOOL_GDRVINFO)[1..3] == [u32::from_ne_bytes(*b"veth"), 0],
        })
    }
}

/// IPv4 addresses of an interface, also those with a label such as `eth0:1`.
fn addresses(name: &str) -> io::Result<Vec<Ipv4Addr>> {
    let own = |entry: &if_addrs::Interface| match entry.ip() {
        IpAddr::V4(address) if entry.name.split(':').next() == Some(name) => Some(address),
        _ => None,
    };
    Ok(if_addrs::get_if_addrs()?.iter().filter_map(own).collect())
}
