//! One connection: smoltcp's socket, and the timeouts around it.

use std::net::SocketAddrV4;
use std::time::Duration;

use basalt_clock::Instant;
use basalt_reactor::{ReadyList, SocketError};
use smoltcp::iface::{SocketHandle, SocketSet, SocketStorage};
use smoltcp::socket::tcp::{self, CongestionControl, SocketBuffer, State};
use smoltcp::wire::TcpSeqNumber;

use super::ethernet::{Header, Incoming};
use super::owners::Claim;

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
    heard_at: Instant,
    probe_at: Instant,
    _claim: Claim,
}

impl Connection {
    pub(super) fn new(now: Instant, syn: &Incoming<'_>, claim: Claim, scheduled: &ReadyList) -> Option<Self> {
        let buffer = || SocketBuffer::new(vec![0; BUFFER_BYTES]);
        let mut socket = tcp::Socket::new(buffer(), buffer());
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
            heard_at: now,
            probe_at: now + PROBE_DELAY,
            _claim: claim,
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

    /// Takes a segment of the peer, which `process` gives to smoltcp.
    pub(super) fn input(
        &mut self,
        now: Instant,
        segment: &Incoming<'_>,
        process: impl FnOnce(&mut SocketSet<'_>),
    ) {
        let (state, queued) = (self.tcp().state(), self.tcp().send_queue());
        // Duplicate acknowledgements would make smoltcp stop the timer of a lone FIN, and never repeat it.
        let has_lone_fin = queued == 0 && matches!(state, State::FinWait1 | State::Closing | State::LastAck);
        if has_lone_fin && segment.is_bare && segment.ack == self.acknowledged {
            return;
        }
        process(&mut self.set);
        if state == State::SynReceived || self.tcp().send_queue() < queued {
            self.acknowledged = segment.ack;
        }
        if segment.is_syn {
            // A host that has restarted may use the same port. It answers a probe with a reset.
            self.probe_at = now;
        } else {
            (self.header, self.heard_at, self.probe_at) = (segment.header, now, now + PROBE_DELAY);
        }
        self.schedule();
        self.wake();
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
