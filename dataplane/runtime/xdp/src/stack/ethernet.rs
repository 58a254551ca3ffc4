//! Ethernet framing. smoltcp sees only IP packets, and answers go to the station that a segment came from.

use std::net::SocketAddrV4;

use smoltcp::phy::{Checksum, Device, DeviceCapabilities, Medium, RxToken, TxToken};
use smoltcp::time::Instant;
use smoltcp::wire::{
    ETHERNET_HEADER_LEN, EthernetFrame, EthernetProtocol, IpProtocol, Ipv4Packet, TcpPacket, TcpSeqNumber,
    checksum,
};

use super::StackOptions;

/// Longest packet without data: the headers of IPv4 and of TCP with options.
const REPLY_BYTES_MAX: usize = 20 + 60;

pub(super) type Header = [u8; ETHERNET_HEADER_LEN];

/// Queue of outgoing frames.
pub trait Transmit {
    /// True if one more frame fits.
    fn has_room(&self) -> bool;

    /// Queues a frame, which the caller then fills. There must be room.
    fn frame(&mut self, bytes: usize) -> &mut [u8];
}

/// Class of a segment, by its flags and data.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// Request for a connection.
    Syn,
    /// Acknowledgement without data, SYN, FIN or RST.
    Bare,
    /// Data and a FIN.
    LastData,
    Other,
}

impl Kind {
    fn of(tcp: &TcpPacket<&[u8]>) -> Self {
        match (tcp.syn(), tcp.ack(), tcp.fin(), tcp.payload().is_empty()) {
            _ if tcp.rst() => Self::Other,
            (true, false, _, _) => Self::Syn,
            (false, true, false, true) => Self::Bare,
            (false, true, true, false) => Self::LastData,
            _ => Self::Other,
        }
    }
}

/// Intact segment for a listener.
pub(super) struct Incoming<'a> {
    pub(super) packet: &'a [u8],
    /// Peer's address and port, and the listener's index.
    pub(super) flow: u64,
    pub(super) local: SocketAddrV4,
    pub(super) peer: SocketAddrV4,
    pub(super) kind: Kind,
    pub(super) seq: TcpSeqNumber,
    pub(super) data_bytes: usize,
    pub(super) ack: TcpSeqNumber,
    /// Window as on the wire, before scaling.
    pub(super) window: u16,
    /// Header for answers.
    pub(super) header: Header,
}

impl<'a> Incoming<'a> {
    pub(super) fn parse(frame: &'a [u8], options: &StackOptions) -> Option<Self> {
        let frame = EthernetFrame::new_checked(frame).ok()?;
        let ip = Ipv4Packet::new_checked(frame.payload()).ok()?;
        let tcp = TcpPacket::new_checked(ip.payload()).ok()?;
        let (source, target, bytes) = (ip.src_addr(), ip.dst_addr(), ip.payload().len().try_into().ok()?);
        let (peer, local) =
            (SocketAddrV4::new(source, tcp.src_port()), SocketAddrV4::new(target, tcp.dst_port()));
        let listener = options.listeners.iter().position(|listener| *listener == local)?;
        let is_partial = options.partial_checksums
            && tcp.checksum() == checksum::pseudo_header_v4(&source, &target, IpProtocol::Tcp, bytes);
        let is_valid = frame.ethertype() == EthernetProtocol::Ipv4
            && frame.src_addr().is_unicast()
            && frame.dst_addr().is_unicast()
            && ip.next_header() == IpProtocol::Tcp
            && !source.is_loopback()
            && ip.verify_checksum()
            && (is_partial || tcp.verify_checksum(&source.into(), &target.into()));
        let mut header = EthernetFrame::new_unchecked(Header::default());
        header.set_dst_addr(frame.src_addr());
        header.set_src_addr(frame.dst_addr());
        header.set_ethertype(EthernetProtocol::Ipv4);
        is_valid.then_some(Self {
            packet: frame.payload(),
            flow: (listener as u64) << 48 | u64::from(source.to_bits()) << 16 | u64::from(peer.port()),
            local,
            peer,
            kind: Kind::of(&tcp),
            seq: tcp.seq_number(),
            data_bytes: tcp.payload().len(),
            ack: tcp.ack_number(),
            window: tcp.window_len(),
            header: header.into_inner(),
        })
    }
}

/// smoltcp's device for one call, with one peer and at most one incoming packet.
pub(super) struct Link<'a> {
    pub(super) mtu: usize,
    pub(super) header: Header,
    pub(super) packet: Option<&'a [u8]>,
    pub(super) queue: Option<&'a mut dyn Transmit>,
}

pub(super) struct Packet<'a>(&'a [u8]);

impl Device for Link<'_> {
    type RxToken<'a>
        = Packet<'a>
    where
        Self: 'a;
    type TxToken<'a>
        = &'a mut Self
    where
        Self: 'a;

    fn receive(&mut self, _: Instant) -> Option<(Packet<'_>, &mut Self)> {
        Some((Packet(self.packet.take()?), self))
    }

    fn transmit(&mut self, _: Instant) -> Option<&mut Self> {
        self.queue.as_ref()?.has_room().then_some(self)
    }

    fn capabilities(&self) -> DeviceCapabilities {
        let mut capabilities = DeviceCapabilities::default();
        capabilities.medium = Medium::Ip;
        capabilities.max_transmission_unit = self.mtu;
        // `Incoming::parse` verifies both.
        capabilities.checksum.ipv4 = Checksum::Tx;
        capabilities.checksum.tcp = Checksum::Tx;
        capabilities
    }
}

impl RxToken for Packet<'_> {
    fn consume<R, F: FnOnce(&[u8]) -> R>(self, read: F) -> R {
        read(self.0)
    }
}

impl TxToken for &mut Link<'_> {
    fn consume<R, F: FnOnce(&mut [u8]) -> R>(self, bytes: usize, fill: F) -> R {
        let Some(queue) = self.queue.as_mut().filter(|queue| queue.has_room()) else {
            // An immediate acknowledgement or reset is lost, as it may be on the wire.
            return fill(&mut [0; REPLY_BYTES_MAX][..bytes]);
        };
        let (header, packet) = queue.frame(ETHERNET_HEADER_LEN + bytes).split_at_mut(ETHERNET_HEADER_LEN);
        header.copy_from_slice(&self.header);
        fill(packet)
    }
}
