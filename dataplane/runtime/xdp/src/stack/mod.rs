//! TCP of one reactor and interface: frames and time in, frames and sockets out.

mod connection;
mod ethernet;
mod owners;
mod socket;
mod synthetic;

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddrV4;
use std::rc::Rc;
use std::sync::Arc;

use basalt_clock::Instant;
use basalt_reactor::{Progress, ReadyList};
use smoltcp::iface::{Config, Interface, PollResult, SocketSet};
use smoltcp::wire::HardwareAddress;

use self::connection::{Connection, Ingress, Phase};
pub use self::ethernet::Transmit;
use self::ethernet::{Header, Incoming, Kind, Link};
use self::owners::BucketRef;
pub use self::owners::Owners;
pub use self::socket::{Backlog, Socket};

/// Connections of a stack, in any state. Further ones are refused.
pub const CONNECTIONS_MAX: usize = 1024;
/// Connections in their handshake. A further one replaces the oldest.
pub const HALF_OPEN_MAX: usize = 128;
/// Bytes that a connection carries in each direction before [`Socket::on_login`]. Later segments are dropped,
/// and later sends wait. The longest messages of a login are those of DH-HMAC-CHAP, with at most 4 KiB.
pub const LOGIN_BYTES_MAX: usize = 32 << 10;
/// Length of a microsecond of smoltcp. Its shortest retransmission timeout is fixed at a second
/// (`RTTE_MIN_RTO`), which this fast clock makes 100 ms.
const TICK_NANOS: u64 = 100;

/// Settings of a stack.
#[derive(Debug, Clone)]
pub struct StackOptions {
    /// Addresses that accept connections.
    pub listeners: Vec<SocketAddrV4>,
    /// Bytes of the longest IP packet.
    pub mtu: usize,
    /// Also accept a checksum of the pseudo header alone. Linux leaves the rest to the card, and a veth has
    /// none.
    pub partial_checksums: bool,
    /// Table that all stacks of the interface share.
    pub owners: Arc<Owners>,
    /// Index of this stack among them.
    pub index: u16,
}

/// TCP server. Its work depends on the connections that are active, not on those that are idle.
pub struct Stack {
    options: StackOptions,
    interface: Interface,
    connections: BTreeMap<u64, Rc<RefCell<Connection>>>,
    /// Flows in their handshake, oldest first.
    half_open: VecDeque<u64>,
    backlog: Backlog,
    /// Flows that may have something to send.
    scheduled: ReadyList,
    /// Scheduled flows that wait for room in the queue, in the order of their turns.
    flows: Vec<u64>,
    next_timer: Instant,
}

impl Stack {
    /// Makes a stack whose initial sequence numbers follow from `seed`.
    #[must_use]
    pub fn new(options: StackOptions, seed: u64) -> Self {
        let mut config = Config::new(HardwareAddress::Ip);
        config.random_seed = seed;
        let mut link = Link { mtu: options.mtu, header: Header::default(), packet: None, queue: None };
        let mut interface = Interface::new(config, &mut link, ticks(Instant::ORIGIN));
        // `Incoming::parse` checks the address.
        interface.set_any_ip(true);
        Self {
            options,
            interface,
            connections: BTreeMap::new(),
            half_open: VecDeque::new(),
            backlog: Backlog::default(),
            scheduled: ReadyList::new(),
            flows: Vec::new(),
            next_timer: Instant::FAR_FUTURE,
        }
    }

    /// Source of its new connections.
    #[must_use]
    pub fn backlog(&self) -> Backlog {
        self.backlog.clone()
    }

    /// Number of connections, in any state.
    #[must_use]
    pub fn connections(&self) -> usize {
        self.connections.len()
    }

    /// Time of the next [`Stack::output`], if no frame comes and no socket is used.
    #[must_use]
    pub fn next_timer(&self) -> Instant {
        self.next_timer
    }

    /// Takes a frame, or returns the index of the stack that must get it. Drops an invalid one.
    pub fn input(&mut self, now: Instant, frame: &[u8], queue: &mut dyn Transmit) -> Option<u16> {
        let segment = Incoming::parse(frame, &self.options)?;
        if !self.connections.contains_key(&segment.flow) {
            match self.options.owners.claim(segment.flow, self.options.index) {
                Ok(claim) if segment.kind == Kind::Syn => self.open(now, &segment, claim),
                Ok(_) => {}
                Err(owner) => return Some(owner),
            }
        }
        let mut ingress = ingress(&mut self.interface, now, self.options.mtu, segment.header, queue);
        let Some(shared) = self.connections.get(&segment.flow) else {
            // Without a socket, smoltcp answers with a reset.
            ingress(&mut SocketSet::new(Vec::new()), segment.packet);
            return None;
        };
        let mut connection = shared.borrow_mut();
        connection.input(now, &segment, ingress);
        if matches!(connection.phase, Phase::HalfOpen { .. }) && connection.tcp().may_send() {
            connection.phase = Phase::Open;
            self.half_open.retain(|flow| *flow != segment.flow);
            self.backlog.0.borrow_mut().push_back(Socket(Rc::clone(shared)));
        }
        None
    }

    /// Runs the timers, and sends what is due. If it fills the queue, call it again once there is room.
    pub fn output(&mut self, now: Instant, queue: &mut dyn Transmit) -> Progress {
        if now >= self.next_timer {
            self.next_timer = Instant::FAR_FUTURE;
            for mut connection in self.connections.values().map(|shared| shared.borrow_mut()) {
                match connection.due {
                    due if due <= now => connection.schedule(),
                    due => self.next_timer = self.next_timer.min(due),
                }
            }
        }
        let mut flows = std::mem::take(&mut self.flows);
        self.scheduled.take(&mut flows);
        let sends = !flows.is_empty() && queue.has_room();
        flows.retain(|flow| !self.visit(now, *flow, queue));
        if sends && !flows.is_empty() {
            // Round robin: the first flow that is left has filled the queue, so it goes last.
            flows.rotate_left(1);
        }
        self.flows = flows;
        Progress::busy_if(sends)
    }

    /// Ends all connections. The next output tells their peers.
    pub fn reset_all(&mut self) {
        for mut connection in self.connections.values().map(|shared| shared.borrow_mut()) {
            connection.tcp().abort();
            connection.schedule();
        }
    }

    fn open(&mut self, now: Instant, syn: &Incoming<'_>, claim: BucketRef) {
        if self.half_open.len() == HALF_OPEN_MAX
            && let Some(oldest) = self.half_open.pop_front()
        {
            self.connections.remove(&oldest);
        }
        if self.connections.len().max(self.backlog.0.borrow().len()) < CONNECTIONS_MAX
            && let Some(connection) = Connection::new(now, syn, claim, &self.scheduled)
        {
            self.connections.insert(syn.flow, Rc::new(RefCell::new(connection)));
            self.half_open.push_back(syn.flow);
        }
    }

    /// Sends the segments of one connection, and forgets it if it has ended. False if the queue is full.
    fn visit(&mut self, now: Instant, flow: u64, queue: &mut dyn Transmit) -> bool {
        let Some(shared) = self.connections.get(&flow) else { return true };
        let mut connection = shared.borrow_mut();
        let timeout = connection.check_timeouts(now);
        loop {
            // smoltcp must not find the queue full: it would forget a fast retransmission and its timer.
            if !queue.has_room() {
                return false;
            }
            let (mtu, header) = (self.options.mtu, connection.header);
            let mut link = Link { mtu, header, packet: None, queue: Some(queue) };
            if self.interface.poll_egress(ticks(now), &mut link, &mut connection.set) == PollResult::None {
                break;
            }
        }
        connection.is_scheduled = false;
        if connection.has_ended() {
            drop(connection);
            self.connections.remove(&flow);
            self.half_open.retain(|other| *other != flow);
            return true;
        }
        let mut timer = self.interface.poll_at(ticks(now), &connection.set);
        if timer.is_none() && connection.tcp().send_queue() > 0 {
            let header = connection.header;
            connection.restart_sender(ingress(&mut self.interface, now, self.options.mtu, header, queue));
            timer = self.interface.poll_at(ticks(now), &connection.set);
        }
        let timer = timer.map(|at| Instant::from_nanos(at.total_micros().cast_unsigned() * TICK_NANOS));
        connection.due = timer.map_or(timeout, |timer| timer.min(timeout));
        self.next_timer = self.next_timer.min(connection.due);
        true
    }
}

impl std::fmt::Debug for Stack {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Stack").field("connections", &self.connections()).finish_non_exhaustive()
    }
}

/// Entry to smoltcp for the packets of one peer. Immediate answers go to `queue`.
fn ingress(
    interface: &mut Interface,
    now: Instant,
    mtu: usize,
    header: Header,
    queue: &mut dyn Transmit,
) -> impl Ingress {
    move |set: &mut SocketSet<'_>, packet: &[u8]| {
        let mut link = Link { mtu, header, packet: Some(packet), queue: Some(&mut *queue) };
        interface.poll_ingress_single(ticks(now), &mut link, set);
    }
}

fn ticks(now: Instant) -> smoltcp::time::Instant {
    smoltcp::time::Instant::from_micros((now.as_nanos() / TICK_NANOS).cast_signed())
}
