//! Packets that smoltcp gets in the peer's name, where it would mishandle the real ones. Their checksums
//! are not filled, because [`super::ethernet::Link`] verifies none.

use std::net::SocketAddrV4;

use smoltcp::phy::ChecksumCapabilities;
use smoltcp::wire::{
    IPV4_HEADER_LEN, IpProtocol, Ipv4Packet, Ipv4Repr, TCP_HEADER_LEN, TcpControl, TcpPacket, TcpRepr,
    TcpSeqNumber,
};

/// Segment without data or options.
pub(super) struct Bare {
    pub(super) control: TcpControl,
    pub(super) seq: TcpSeqNumber,
    pub(super) ack: TcpSeqNumber,
    /// Window as on the wire, before scaling.
    pub(super) window: u16,
}

impl Bare {
    pub(super) fn emit(
        &self,
        from: SocketAddrV4,
        to: SocketAddrV4,
    ) -> [u8; IPV4_HEADER_LEN + TCP_HEADER_LEN] {
        let (src_addr, dst_addr, payload_len) = (*from.ip(), *to.ip(), TCP_HEADER_LEN);
        let ip = Ipv4Repr { src_addr, dst_addr, next_header: IpProtocol::Tcp, payload_len, hop_limit: 1 };
        let tcp = TcpRepr {
            src_port: from.port(),
            dst_port: to.port(),
            control: self.control,
            seq_number: self.seq,
            ack_number: Some(self.ack),
            window_len: self.window,
            window_scale: None,
            max_seg_size: None,
            sack_permitted: false,
            sack_ranges: [None; 3],
            timestamp: None,
            payload: &[],
        };
        let (mut bytes, checksums) = ([0; IPV4_HEADER_LEN + TCP_HEADER_LEN], ChecksumCapabilities::ignored());
        ip.emit(&mut Ipv4Packet::new_unchecked(&mut bytes[..]), &checksums);
        let mut segment = TcpPacket::new_unchecked(&mut bytes[IPV4_HEADER_LEN..]);
        tcp.emit(&mut segment, &src_addr.into(), &dst_addr.into(), &checksums);
        bytes
    }
}

/// Copy of a checked packet with its FIN cleared.
pub(super) fn without_fin(packet: &[u8]) -> Vec<u8> {
    let mut copy = packet.to_vec();
    TcpPacket::new_unchecked(Ipv4Packet::new_unchecked(&mut copy[..]).payload_mut()).set_fin(false);
    copy
}
