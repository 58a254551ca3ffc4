//! One stack, and a host whose segments each test spells out. It acts as Linux does and smoltcp does not.

use std::sync::Arc;
use std::time::Duration;

use basalt_clock::Instant;
use basalt_reactor::{Received, Sent};
use basalt_stream::Wire;
use basalt_xdp::{LOGIN_BYTES_MAX, Socket, Stack, StackOptions};
use smoltcp::phy::ChecksumCapabilities;
use smoltcp::wire::{IpProtocol, Ipv4Packet, Ipv4Repr, TcpControl, TcpPacket, TcpRepr, TcpSeqNumber};

use crate::network::{CLIENT, MTU, Queue, SERVER, TCP, TO_SERVER};
use crate::receive;

/// Sequence number of the host's first byte.
const FIRST: TcpSeqNumber = TcpSeqNumber(1);
/// Window of a server whose buffer is empty.
const WINDOW: usize = 0xffff << 2;

struct Host {
    stack: Stack,
    now: Instant,
    /// Port of the last connection, and the sequence number of the server's first byte on it.
    port: u16,
    first: TcpSeqNumber,
}

/// Segment of the host. Its numbers count bytes of data from the start of each direction.
#[derive(Clone, Copy)]
struct Segment {
    control: TcpControl,
    offset: usize,
    bytes: usize,
    acknowledged: usize,
    window: u16,
}

const ACK: Segment =
    Segment { control: TcpControl::None, offset: 0, bytes: 0, acknowledged: 0, window: 9000 };

impl Host {
    fn new() -> Self {
        let (listeners, owners) = (vec![SERVER], Arc::default());
        let options = StackOptions { listeners, mtu: MTU, partial_checksums: false, owners, index: 0 };
        Self { stack: Stack::new(options, 0), now: Instant::ORIGIN, port: 0, first: FIRST }
    }

    fn connect(&mut self) -> Socket {
        let socket = self.connect_without_login();
        socket.on_login()();
        socket
    }

    fn connect_without_login(&mut self) -> Socket {
        self.port += 1;
        self.send(Segment { control: TcpControl::Syn, ..ACK });
        self.first = self.output(10)[0].seq_number() + 1;
        self.send(ACK);
        self.output(10);
        self.stack.backlog().accept().unwrap()
    }

    fn send(&mut self, segment: Segment) {
        let is_syn = segment.control == TcpControl::Syn;
        let tcp = TcpRepr {
            src_port: self.port,
            dst_port: SERVER.port(),
            control: segment.control,
            seq_number: FIRST + segment.offset - usize::from(is_syn),
            ack_number: (!is_syn).then_some(self.first + segment.acknowledged),
            window_len: segment.window,
            window_scale: is_syn.then_some(0),
            max_seg_size: None,
            sack_permitted: false,
            sack_ranges: [None; 3],
            timestamp: None,
            payload: &vec![1; segment.bytes],
        };
        let (src_addr, dst_addr, payload_len) = (CLIENT, *SERVER.ip(), tcp.buffer_len());
        let ip = Ipv4Repr { src_addr, dst_addr, next_header: IpProtocol::Tcp, payload_len, hop_limit: 64 };
        let (mut frame, checksums) = (TO_SERVER.to_vec(), ChecksumCapabilities::default());
        frame.resize(TCP + payload_len, 0);
        ip.emit(&mut Ipv4Packet::new_unchecked(&mut frame[TO_SERVER.len()..]), &checksums);
        let mut packet = TcpPacket::new_unchecked(&mut frame[TCP..]);
        tcp.emit(&mut packet, &src_addr.into(), &dst_addr.into(), &checksums);
        assert_eq!(self.stack.input(self.now, &frame, &mut Queue::default()), None);
    }

    /// Lets 10 ms pass, and returns the segments of one output into a queue with `room`.
    fn output(&mut self, room: usize) -> Vec<TcpPacket<Vec<u8>>> {
        let mut queue = Queue::default();
        (queue.room, self.now) = (room, self.now + Duration::from_millis(10));
        self.stack.output(self.now, &mut queue);
        queue.sent.iter().map(|frame| TcpPacket::new_checked(frame[TCP..].to_vec()).unwrap()).collect()
    }

    /// Lets two seconds pass, and returns the bytes of data in each segment of the server.
    fn listen(&mut self) -> Vec<usize> {
        let segments = (0..200).flat_map(|_| self.output(10));
        segments.map(|segment| TcpPacket::new_unchecked(segment.as_ref()).payload().len()).collect()
    }

    /// Sends a whole window. Its first byte is acknowledged alone, which moves the edge back by three bytes.
    fn fill_window(&mut self, last: TcpControl) {
        self.send(Segment { bytes: 1, ..ACK });
        self.output(10);
        for offset in (1..WINDOW).step_by(1000) {
            let bytes = (WINDOW - offset).min(1000);
            let control = if offset + bytes == WINDOW { last } else { TcpControl::None };
            self.send(Segment { control, offset, bytes, ..ACK });
        }
        let answer = &self.output(10)[0];
        assert_eq!(answer.window_len(), 0);
    }
}

fn write(socket: &Socket, bytes: usize) {
    assert_eq!(socket.send(&[vec![2; bytes][..].into()]), Ok(Sent::Bytes(bytes)));
}

#[test]
fn connections_take_turns_at_a_full_queue() {
    let mut host = Host::new();
    let sockets = [(); 3].map(|()| host.connect());
    for socket in &sockets {
        write(socket, 5000);
    }
    let ports = [(); 6].map(|()| host.output(1)[0].dst_port());
    assert_eq!(ports, [1, 2, 3, 1, 2, 3]);
}

#[test]
fn an_acknowledgement_from_beyond_a_closed_window_counts() {
    let mut host = Host::new();
    let socket = host.connect();
    host.fill_window(TcpControl::None);
    write(&socket, 100);
    assert_eq!(host.output(10).len(), 1);
    host.send(Segment { offset: WINDOW, acknowledged: 100, ..ACK });
    assert_eq!(host.listen(), [0; 0]);
}

#[test]
fn a_fin_from_beyond_the_window_loses_no_data() {
    let mut host = Host::new();
    let socket = host.connect();
    host.fill_window(TcpControl::Fin);
    assert_eq!(receive(&socket), Ok(Received::Bytes(WINDOW - 3)));
    assert_eq!(receive(&socket), Ok(Received::Nothing));
    host.output(10);
    host.send(Segment { control: TcpControl::Fin, offset: WINDOW - 3, bytes: 3, ..ACK });
    assert_eq!(receive(&socket), Ok(Received::Bytes(3)));
    assert_eq!(receive(&socket), Ok(Received::End));
}

#[test]
fn a_window_that_closes_on_data_in_flight_is_probed() {
    let mut host = Host::new();
    let socket = host.connect();
    write(&socket, 100);
    host.output(10);
    host.send(Segment { window: 0, ..ACK });
    assert_eq!(host.listen().first(), Some(&1));
}

#[test]
fn data_that_a_closed_window_dropped_is_repeated_when_it_opens() {
    let mut host = Host::new();
    let socket = host.connect();
    write(&socket, 100);
    host.output(10);
    host.send(Segment { acknowledged: 40, window: 0, ..ACK });
    host.send(Segment { acknowledged: 40, ..ACK });
    assert_eq!(host.listen().first(), Some(&60));
}

#[test]
fn a_closed_window_is_not_probed_after_the_fin() {
    let mut host = Host::new();
    let socket = host.connect();
    write(&socket, 100);
    socket.shutdown();
    host.output(10);
    host.send(Segment { acknowledged: 40, window: 0, ..ACK });
    host.send(Segment { acknowledged: 101, window: 0, ..ACK });
    assert_eq!(host.listen().len(), 0);
}

#[test]
fn unread_data_outlasts_the_close_of_both_sides() {
    let mut host = Host::new();
    let socket = host.connect();
    socket.shutdown();
    host.output(10);
    host.send(Segment { control: TcpControl::Fin, bytes: 100, acknowledged: 1, ..ACK });
    assert_eq!(host.listen(), [0]);
    assert_eq!(receive(&socket), Ok(Received::Bytes(100)));
    assert_eq!(receive(&socket), Ok(Received::End));
}

#[test]
fn a_connection_carries_little_until_its_login() {
    let mut host = Host::new();
    let socket = host.connect_without_login();
    let late = Segment { offset: LOGIN_BYTES_MAX, bytes: 1024, ..ACK };
    // Neither data out of order nor reading moves the limit.
    host.send(late);
    (0..LOGIN_BYTES_MAX).step_by(1024).for_each(|offset| host.send(Segment { offset, ..late }));
    assert_eq!(receive(&socket), Ok(Received::Bytes(LOGIN_BYTES_MAX)));
    host.send(late);
    assert_eq!(receive(&socket), Ok(Received::Nothing));
    let answer = vec![2; 2 * LOGIN_BYTES_MAX];
    assert_eq!(socket.send(&[answer[..].into()]), Ok(Sent::Bytes(LOGIN_BYTES_MAX)));
    assert_eq!(socket.send(&[answer[..].into()]), Ok(Sent::Nothing));
    socket.on_login()();
    host.send(late);
    assert_eq!(receive(&socket), Ok(Received::Bytes(1024)));
    write(&socket, answer.len());
}

/// Bytes of this process that are in memory.
fn resident_bytes() -> usize {
    let pages = std::fs::read_to_string("/proc/self/statm").unwrap();
    pages.split(' ').nth(1).unwrap().parse::<usize>().unwrap() * basalt_dma::page_bytes()
}

/// Bytes of this process's mappings that refuse huge pages: `nh` in proc_pid_smaps(5).
fn bytes_without_huge_pages() -> usize {
    let smaps = std::fs::read_to_string("/proc/self/smaps").unwrap();
    let field = |name: &'static str| smaps.lines().filter_map(move |line| line.strip_prefix(name));
    let refusing = field("Size:").zip(field("VmFlags:")).filter(|(_, flags)| flags.contains(" nh"));
    refusing.map(|(size, _)| size.trim_end_matches("kB").trim().parse::<usize>().unwrap() << 10).sum()
}

#[test]
fn buffers_of_connections_refuse_huge_pages() {
    const CONNECTIONS: usize = 100;
    let (mut host, before) = (Host::new(), bytes_without_huge_pages());
    let _sockets = [(); CONNECTIONS].map(|()| host.connect());
    let refusing = bytes_without_huge_pages().saturating_sub(before);
    let has_huge_pages = std::fs::exists("/sys/kernel/mm/transparent_hugepage").unwrap();
    assert_eq!(refusing >= CONNECTIONS * 2 * WINDOW, has_huge_pages, "{refusing} bytes refuse huge pages");
}

#[test]
fn closed_connections_give_their_memory_back() {
    const BURST: u16 = 400;
    // Otherwise khugepaged may fill up a part of the heap to a huge page, of 32 MiB where pages have 16 KiB.
    rustix::thread::disable_transparent_huge_pages(true).unwrap();
    let (mut host, mut lasting, before) = (Host::new(), Vec::new(), resident_bytes());
    for _ in 0..3 {
        let burst: Vec<_> = (0..BURST).map(|_| host.connect()).collect();
        let grown = resident_bytes().saturating_sub(before);
        assert!(grown < 4 << 20, "silent connections take {grown} bytes");
        // An allocator cannot shrink its heap below a later connection.
        lasting.push(host.connect());
        burst.iter().for_each(|socket| write(socket, 30_000));
        let last = host.port;
        for port in last - BURST..last {
            host.port = port;
            host.send(Segment { control: TcpControl::Rst, ..ACK });
        }
        host.port = last;
        drop(burst);
        host.output(10);
        assert_eq!(host.stack.connections(), lasting.len());
        let grown = resident_bytes().saturating_sub(before);
        assert!(grown < 4 << 20, "closed connections keep {grown} bytes");
    }
}
