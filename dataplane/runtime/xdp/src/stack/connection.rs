//! One connection: smoltcp's socket, and the timeouts around it.

use std::net::SocketAddrV4;
use std::time::Duration;

use basalt_clock::Instant;
use basalt_reactor::{ReadyList, SocketError};
use smoltcp::iface::{SocketHandle, SocketSet, SocketStorage};
use smoltcp::socket::tcp::{self, CongestionControl, SocketBuffer, State};
use smoltcp::wire::{TcpControl, TcpSeqNumber};

use super::LOGIN_BYTES_MAX;
use super::ethernet::{Header, Incoming, Kind};
use super::owners::BucketRef;
use super::synthetic::{Bare, without_fin};
use crate::kernel::SocketMemory;

/// Bytes in each direction. It must be the largest window of its scale: smoltcp also scales the window of its
/// SYN, and would accept data beyond a buffer of another size (`remote_last_win` of its TCP socket).
const BUFFER_BYTES: usize = 0xffff << 2;
/// Time for the handshake.
const OPEN_TIMEOUT: Duration = Duration::from_secs(10);
/// Time in which a dropped socket may deliver its data.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(30);
/// Silence until the first probe, between probes, and until the reset. The kernel's sockets have the same.
const PROBE_DELAY: Duration = Duration::from_secs(60);
const PROBE_INTERVAL: Duration = Duration::from_secs(15);
const SILENCE_TIMEOUT: Duration = Duration::from_secs(180);
/// Copies of an acknowledgement that start a fast retransmission: a window update, and three duplicates.
const REPLAYS: usize = 4;

/// Function that gives an IP packet to smoltcp.
pub(super) trait Ingress: FnMut(&mut SocketSet<'_>, &[u8]) {}

impl<F: FnMut(&mut SocketSet<'_>, &[u8])> Ingress for F {}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Phase {
    HalfOpen {
        until: Instant,
    },
    /// A [`super::Socket`] exists.
    Open,
    /// The socket was dropped since the last output.
    Dropped,
    Closing {
        until: Instant,
    },
}

/// Part of both byte streams that a connection may use before its login. Only these bytes reach its buffers,
/// so the other pages take no memory.
pub(super) struct Allowance {
    /// Sequence number of the peer's first byte that is dropped.
    receive_end: TcpSeqNumber,
    pub(super) send_bytes: usize,
}

impl Allowance {
    fn after(syn: &Incoming<'_>) -> Self {
        Self { receive_end: syn.seq + 1 + LOGIN_BYTES_MAX, send_bytes: LOGIN_BYTES_MAX }
    }

    fn covers(&self, segment: &Incoming<'_>) -> bool {
        segment.data_bytes == 0 || segment.seq + segment.data_bytes <= self.receive_end
    }
}

pub(super) struct Connection {
    /// Set of one socket, because smoltcp searches a set for every packet.
    pub(super) set: SocketSet<'static>,
    socket: SocketHandle,
    pub(super) local: SocketAddrV4,
    pub(super) peer: SocketAddrV4,
    pub(super) header: Header,
    pub(super) phase: Phase,
    /// Error of calls after the end.
    pub(super) error: SocketError,
    pub(super) watch: Option<(ReadyList, u64)>,
    /// Time of its next timer.
    pub(super) due: Instant,
    /// True while `flow` waits for a visit.
    pub(super) is_scheduled: bool,
    scheduled: ReadyList,
    flow: u64,
    /// Highest acknowledgement that smoltcp has accepted, but for that of the FIN.
    acknowledged: TcpSeqNumber,
    /// Last window that came with that acknowledgement.
    window: u16,
    /// Sequence number of the first byte that the socket's owner has not read.
    pub(super) unread: TcpSeqNumber,
    heard_at: Instant,
    probe_at: Instant,
    /// Limit until the login.
    pub(super) allowance: Option<Allowance>,
    _claim: BucketRef,
    /// Buffers of the socket in `set`, which is dropped first.
    _memory: SocketMemory,
}

impl Connection {
    /// A connection that awaits `syn`; `None` if its buffers cannot be mapped.
    pub(super) fn new(
        now: Instant,
        syn: &Incoming<'_>,
        claim: BucketRef,
        scheduled: &ReadyList,
    ) -> Option<Self> {
        let memory = SocketMemory::map(BUFFER_BYTES).ok()?;
        #[allow(unsafe_code, reason = "smoltcp borrows buffers that lie beside it")]
        // SAFETY: only the socket gets the buffers. It stays in `set`, which is dropped before the memory.
        let [received, sent] = unsafe { memory.buffers() }.map(SocketBuffer::new);
        let mut socket = tcp::Socket::new(received, sent);
        socket.set_nagle_enabled(false);
        socket.set_ack_delay(None);
        socket.set_congestion_control(CongestionControl::Reno);
        socket.listen(syn.local).ok()?;
        let mut set = SocketSet::new(vec![SocketStorage::EMPTY]);
        Some(Self {
            socket: set.add(socket),
            set,
            local: syn.local,
            peer: syn.peer,
            header: syn.header,
            phase: Phase::HalfOpen { until: now + OPEN_TIMEOUT },
            error: SocketError::Reset,
            watch: None,
            due: now,
            is_scheduled: false,
            scheduled: scheduled.clone(),
            flow: syn.flow,
            acknowledged: syn.ack,
            window: syn.window,
            unread: syn.seq + 1,
            heard_at: now,
            probe_at: now + PROBE_DELAY,
            allowance: Some(Allowance::after(syn)),
            _claim: claim,
            _memory: memory,
        })
    }

    pub(super) fn tcp(&mut self) -> &mut tcp::Socket<'static> {
        self.set.get_mut(self.socket)
    }

    /// Asks for a visit by the next output.
    pub(super) fn schedule(&mut self) {
        if !std::mem::replace(&mut self.is_scheduled, true) {
            self.scheduled.push(self.flow);
        }
    }

    pub(super) fn wake(&self) {
        if let Some((list, token)) = &self.watch {
            list.push(*token);
        }
    }

    /// Takes a segment of the peer, which `ingress` gives to smoltcp.
    pub(super) fn input(&mut self, now: Instant, segment: &Incoming<'_>, mut ingress: impl Ingress) {
        let (state, queued) = (self.tcp().state(), self.tcp().send_queue());
        // Duplicate acknowledgements would make smoltcp stop the timer of a lone FIN, and never repeat it.
        let has_lone_fin = queued == 0 && matches!(state, State::FinWait1 | State::Closing | State::LastAck);
        if has_lone_fin && segment.kind == Kind::Bare && segment.ack == self.acknowledged {
            return;
        }
        if state == State::Listen {
            (self.unread, self.allowance) = (segment.seq + 1, Some(Allowance::after(segment)));
        }
        if self.allowance.as_ref().is_some_and(|allowance| !allowance.covers(segment)) {
            return;
        }
        self.deliver(segment, &mut ingress);
        if state == State::SynReceived || self.tcp().send_queue() < queued {
            self.acknowledged = segment.ack;
        }
        if segment.ack == self.acknowledged {
            self.window = segment.window;
        }
        if state == State::FinWait1 && self.tcp().state() == State::FinWait2 && segment.window == 0 {
            // smoltcp would probe the closed window without a pause. Nothing is left to send, so open it.
            self.inject(TcpControl::None, segment.ack, 1, &mut ingress);
        }
        if segment.kind == Kind::Syn {
            // A host that has restarted may use the same port. It answers a probe with a reset.
            self.probe_at = now;
        } else {
            (self.header, self.heard_at, self.probe_at) = (segment.header, now, now + PROBE_DELAY);
        }
        self.schedule();
        self.wake();
    }

    /// Restarts a sender that has data and no timer. smoltcp ends up so if the peer closes its window on
    /// data in flight, as Linux does when it is out of memory. Duplicate acknowledgements start a window
    /// probe if the window is still closed, and a fast retransmission otherwise.
    pub(super) fn restart_sender(&mut self, mut ingress: impl Ingress) {
        for _ in 0..REPLAYS {
            self.inject(TcpControl::None, self.acknowledged, self.window, &mut ingress);
        }
    }

    /// True if the stack is done with it. Its socket can still read what has come.
    pub(super) fn has_ended(&mut self) -> bool {
        match self.tcp().state() {
            State::Closed | State::Listen => true,
            // At the end of this state, smoltcp would discard the unread data and forget the FIN.
            State::TimeWait => self.phase == Phase::Open,
            _ => false,
        }
    }

    /// Applies the timeouts, and returns the time of the next one.
    pub(super) fn check_timeouts(&mut self, now: Instant) -> Instant {
        let deadline = match self.phase {
            Phase::HalfOpen { until } | Phase::Closing { until } => until,
            Phase::Open => self.heard_at + SILENCE_TIMEOUT,
            Phase::Dropped => {
                self.phase = Phase::Closing { until: now + CLOSE_TIMEOUT };
                now + CLOSE_TIMEOUT
            }
        };
        if now >= deadline {
            self.error = SocketError::TimedOut;
            self.tcp().abort();
            self.wake();
        } else if now >= self.probe_at {
            self.probe_at = now + PROBE_INTERVAL;
            self.probe();
        }
        deadline.min(self.probe_at)
    }

    /// Gives a segment to smoltcp. Scaling rounds our window down, so its edge can move back by three bytes,
    /// and a correct peer can be beyond it (RFC 7323, section 2.4).
    fn deliver(&mut self, segment: &Incoming<'_>, ingress: &mut impl Ingress) {
        let (is_open, next) =
            (!matches!(self.tcp().state(), State::Listen | State::SynReceived), self.next());
        match segment.kind {
            // smoltcp would drop it. An owner that reads only once its output has left would wait forever.
            Kind::Bare if is_open && next < segment.seq && segment.seq <= next + BUFFER_BYTES => {
                self.inject(TcpControl::None, segment.ack, segment.window, ingress);
            }
            // smoltcp would cut the data at the edge, and still take the FIN.
            Kind::LastData => {
                ingress(&mut self.set, &without_fin(segment.packet));
                if self.next() == segment.seq + segment.data_bytes {
                    self.inject(TcpControl::Fin, segment.ack, segment.window, ingress);
                }
            }
            _ => ingress(&mut self.set, segment.packet),
        }
    }

    /// Gives smoltcp a segment without data, at the sequence number that it expects.
    fn inject(&mut self, control: TcpControl, ack: TcpSeqNumber, window: u16, ingress: &mut impl Ingress) {
        let packet = Bare { control, seq: self.next(), ack, window }.emit(self.peer, self.local);
        ingress(&mut self.set, &packet);
    }

    /// Next sequence number of the peer: RCV.NXT of RFC 9293, which smoltcp keeps private.
    fn next(&mut self) -> TcpSeqNumber {
        let has_fin = matches!(
            self.tcp().state(),
            State::CloseWait | State::Closing | State::LastAck | State::TimeWait
        );
        self.unread + self.tcp().recv_queue() + usize::from(has_fin)
    }

    /// Requests one keep-alive probe. smoltcp's probe has a zero in place of the last byte that was sent, so
    /// it is safe only once that byte is acknowledged.
    fn probe(&mut self) {
        let tcp = self.tcp();
        if tcp.send_queue() == 0 && tcp.state() != State::SynReceived {
            tcp.set_keep_alive(Some(PROBE_INTERVAL.into()));
            tcp.set_keep_alive(None);
        }
    }
}
