//! Seeded network between one client and two stacks. Each frame arrives at either stack.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::sync::Arc;
use std::time::Duration;

use basalt_clock::{Instant, Random, SeededRandom};
use basalt_xdp::{Owners, Socket, Stack, StackOptions, Transmit};
use smoltcp::iface::{Config, Interface, SocketHandle, SocketSet};
use smoltcp::phy::{Device, DeviceCapabilities, Medium, RxToken, TxToken};
use smoltcp::socket::tcp;
use smoltcp::wire::{HardwareAddress, IpCidr, TcpPacket};

pub(crate) const SERVER: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(192, 0, 2, 1), 4420);
pub(crate) const CLIENT: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 2);
/// Offset of the TCP header in a frame.
pub(crate) const TCP: usize = 34;
pub(crate) const TO_SERVER: [u8; 14] = [2, 0, 0, 0, 0, 1, 2, 0, 0, 0, 0, 2, 8, 0];
const TO_CLIENT: [u8; 14] = [2, 0, 0, 0, 0, 2, 2, 0, 0, 0, 0, 1, 8, 0];
pub(crate) const MTU: usize = 1500;
const STEP: Duration = Duration::from_millis(1);

pub(crate) struct Network {
    pub(crate) random: SeededRandom,
    pub(crate) now: Instant,
    /// Percentage of the frames that get each fault: loss, delay, duplication and a flipped bit.
    pub(crate) fault_percent: u64,
    /// Change to each frame of the client.
    pub(crate) rewrite: fn(&mut Vec<u8>, &mut SeededRandom),
    pub(crate) stacks: [Stack; 2],
    pub(crate) clients: SocketSet<'static>,
    interface: Interface,
    /// Frames by their arrival and number; true if they go to the server.
    flight: BTreeMap<(Instant, u64), (bool, Vec<u8>)>,
    pub(crate) frames: u64,
}

impl Network {
    pub(crate) fn new(seed: u64, partial_checksums: bool) -> Self {
        let owners = Arc::<Owners>::default();
        let options = StackOptions { listeners: vec![SERVER], mtu: MTU, partial_checksums, owners, index: 0 };
        let (config, start) = (Config::new(HardwareAddress::Ip), smoltcp::time::Instant::ZERO);
        let mut interface = Interface::new(config, &mut Queue::default(), start);
        interface.update_ip_addrs(|addresses| addresses.push(IpCidr::new(CLIENT.into(), 24)).unwrap());
        Self {
            random: SeededRandom::new(seed),
            now: Instant::ORIGIN,
            fault_percent: 0,
            rewrite: |_, _| {},
            stacks: [0, 1].map(|index| Stack::new(StackOptions { index, ..options.clone() }, seed)),
            clients: SocketSet::new(Vec::new()),
            interface,
            flight: BTreeMap::new(),
            frames: 0,
        }
    }

    pub(crate) fn dial(&mut self, port: u16) -> SocketHandle {
        let buffer = || tcp::SocketBuffer::new(vec![0; 0xffff]);
        let mut socket = tcp::Socket::new(buffer(), buffer());
        socket.connect(self.interface.context(), SERVER, port).unwrap();
        self.clients.add(socket)
    }

    pub(crate) fn connect(&mut self, port: u16) -> (SocketHandle, Socket) {
        (self.dial(port), self.until(|network| network.accept()).expect("the connection is made"))
    }

    pub(crate) fn accept(&self) -> Option<Socket> {
        self.stacks.iter().find_map(|stack| stack.backlog().accept()).inspect(|socket| socket.on_login()())
    }

    pub(crate) fn client(&mut self, handle: SocketHandle) -> &mut tcp::Socket<'static> {
        self.clients.get_mut(handle)
    }

    pub(crate) fn connections(&self) -> usize {
        self.stacks.iter().map(Stack::connections).sum()
    }

    /// Runs until `goal` has a result, for ten minutes at most.
    pub(crate) fn until<T>(&mut self, mut goal: impl FnMut(&mut Self) -> Option<T>) -> Option<T> {
        let end = self.now + Duration::from_secs(600);
        while self.now < end {
            if let Some(result) = goal(self) {
                return Some(result);
            }
            self.step(end);
        }
        None
    }

    /// Delivers and sends. If nothing happens, it skips to the next timer that an end has asked for.
    fn step(&mut self, end: Instant) {
        let room = usize::try_from(self.random.within(1..40)).unwrap();
        let (mut server, mut client) = (Queue { room, ..Queue::default() }, Queue::default());
        let was_idle = self.flight.is_empty();
        while let Some(entry) = self.flight.first_entry().filter(|entry| entry.key().0 <= self.now) {
            let ((to_server, frame), first) = (entry.remove(), usize::from(self.random.chance(1, 2)));
            if !to_server {
                client.incoming.insert(0, frame);
            } else if let Some(owner) = self.stacks[first].input(self.now, &frame, &mut server) {
                assert_eq!(self.stacks[usize::from(owner)].input(self.now, &frame, &mut server), None);
            }
        }
        for stack in &mut self.stacks {
            stack.output(self.now, &mut server);
        }
        // The client's clock is five times as fast, which gives it the timeouts of Linux.
        let ticks = smoltcp::time::Instant::from_micros((self.now.as_nanos() / 200).cast_signed());
        self.interface.poll(ticks, &mut client, &mut self.clients);
        let is_idle = was_idle && server.sent.is_empty() && client.sent.is_empty();
        for frame in server.sent {
            assert!(frame.starts_with(&TO_CLIENT) && frame.len() <= TO_CLIENT.len() + MTU);
            self.carry(false, frame);
        }
        for mut frame in client.sent {
            (self.rewrite)(&mut frame, &mut self.random);
            self.carry(true, frame);
        }
        let client_timer = self.interface.poll_delay(ticks, &self.clients);
        let client_timer = client_timer.map(|delay| self.now + Duration::from(delay) / 5);
        let timer = self.stacks.iter().map(Stack::next_timer).chain(client_timer).fold(end - STEP, Ord::min);
        self.now = if is_idle { timer.max(self.now + STEP) } else { self.now + STEP };
    }

    fn carry(&mut self, to_server: bool, mut frame: Vec<u8>) {
        let [lost, delayed, doubled, damaged] = [(); 4].map(|()| self.random.chance(self.fault_percent, 100));
        if damaged {
            flip_bit(&mut frame[TO_SERVER.len()..], &mut self.random);
        }
        for _ in 0..if lost { 0 } else { 1 + u8::from(doubled) } {
            let delay = Duration::from_millis(if delayed { self.random.within(2..20) } else { 1 });
            self.frames += 1;
            self.flight.insert((self.now + delay, self.frames), (to_server, frame.clone()));
        }
    }
}

pub(crate) fn flip_bit(bytes: &mut [u8], random: &mut SeededRandom) {
    bytes[usize::try_from(random.below(bytes.len() as u64)).unwrap()] ^= 1 << random.below(8);
}

pub(crate) fn repair_checksum(frame: &mut [u8]) {
    TcpPacket::new_unchecked(&mut frame[TCP..]).fill_checksum(&CLIENT.into(), &(*SERVER.ip()).into());
}

/// Frames of one end in one step.
#[derive(Default)]
pub(crate) struct Queue {
    pub(crate) room: usize,
    pub(crate) sent: Vec<Vec<u8>>,
    /// Newest first.
    incoming: Vec<Vec<u8>>,
}

pub(crate) struct Frame(Vec<u8>);

impl Transmit for Queue {
    fn has_room(&self) -> bool {
        self.sent.len() < self.room
    }

    fn frame(&mut self, bytes: usize) -> &mut [u8] {
        assert!(self.has_room());
        self.sent.push(vec![0xa5; bytes]);
        self.sent.last_mut().unwrap()
    }
}

impl Device for Queue {
    type RxToken<'a> = Frame;
    type TxToken<'a> = &'a mut Self;

    fn receive(&mut self, _: smoltcp::time::Instant) -> Option<(Frame, &mut Self)> {
        Some((Frame(self.incoming.pop()?), self))
    }

    fn transmit(&mut self, _: smoltcp::time::Instant) -> Option<&mut Self> {
        Some(self)
    }

    fn capabilities(&self) -> DeviceCapabilities {
        let mut capabilities = DeviceCapabilities::default();
        (capabilities.medium, capabilities.max_transmission_unit) = (Medium::Ip, 9000);
        capabilities
    }
}

impl RxToken for Frame {
    fn consume<R, F: FnOnce(&[u8]) -> R>(self, read: F) -> R {
        read(&self.0[TO_CLIENT.len()..])
    }
}

impl TxToken for &mut Queue {
    fn consume<R, F: FnOnce(&mut [u8]) -> R>(self, bytes: usize, fill: F) -> R {
        self.sent.push([&TO_SERVER[..], &vec![0; bytes]].concat());
        fill(&mut self.sent.last_mut().unwrap()[TO_SERVER.len()..])
    }
}
