//! One connection of a target: capsules in, and a queue pair of the engine behind them.

use std::sync::Arc;
use std::time::Duration;

use basalt_bdev::Completion;
use basalt_clock::Instant;
use basalt_nvme_wire::Sqe;
use basalt_nvmf_engine::{Context, Ended, HostEvent, HostLog, NamespaceChannels, QueuePair};
use basalt_reactor::{Handle, Progress};
use basalt_stream::Permit;
use zerocopy::FromBytes;

use super::LIMITS;
use super::sender::{Outbox, Sender, Sent};
use crate::RdmaError;
use crate::connections::{Connections, Notice};

/// Time that a connection has until its Connect succeeded; then it is closed.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Time that the last responses have to reach the host.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
/// Work of a host that keeps to its queue: two requests per command, posted and again in the backlog. More
/// ends the connection.
const PENDING_MAX: usize = 4 * LIMITS.queue_entries_max as usize;
/// The same limit for log pages, which no quota bounds: twice an admin queue of 32 entries.
const PAGE_BYTES_MAX: usize = 64 * LIMITS.transfer_bytes_max as usize;
const OVERRUN: &str = "more commands than the queue has entries";

/// Parts of a reactor that its sessions share.
pub(super) struct Shared {
    pub(super) connections: Connections<Sent>,
    pub(super) handle: Handle,
    pub(super) channels: NamespaceChannels,
    pub(super) log: HostLog,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    Running,
    /// The queue has ended, and its last responses are on their way.
    Draining {
        deadline: Instant,
    },
    /// The connection is closed; only requests with devices keep the session.
    Closed,
}

pub(super) struct Session {
    token: usize,
    phase: Phase,
    pair: QueuePair,
    outbox: Outbox,
    opened: Instant,
    permit: Permit,
    /// Share of the reactor's load.
    _load: Arc<()>,
    /// True while it is in the worker's list of active sessions.
    pub(super) listed: bool,
}

impl Session {
    pub(super) fn new(token: usize, pair: QueuePair, permit: Permit, load: Arc<()>, opened: Instant) -> Self {
        Self {
            token,
            phase: Phase::Running,
            pair,
            outbox: Outbox::default(),
            opened,
            permit,
            _load: load,
            listed: false,
        }
    }

    /// True while work is in progress that produces no event, so the session must be polled.
    pub(super) fn has_work(&self) -> bool {
        self.phase != Phase::Running || self.pair.has_work()
    }

    /// True once the session can be forgotten.
    pub(super) fn is_done(&self) -> bool {
        self.phase == Phase::Closed && self.pair.submitted() == 0
    }

    pub(super) fn notice(&mut self, notice: Notice<Sent>, shared: &mut Shared) {
        match notice {
            Notice::Received(capsule) if self.phase == Phase::Running => {
                if let Err(violation) = self.command(&capsule, shared) {
                    self.end(&HostEvent::Violation(&violation), shared);
                }
            }
            Notice::Done(Sent::Read { transfer, mapping }) => {
                let bytes = mapping.sge.length;
                drop(mapping);
                self.pair.queue().note_data();
                self.engine(shared, |pair, context| pair.data_received(transfer, bytes, true, context));
            }
            Notice::Done(Sent::Write { pool_bytes, page_bytes, .. }) => {
                self.outbox.pool_bytes -= pool_bytes;
                self.outbox.page_bytes -= page_bytes;
                self.pair.data_sent(pool_bytes);
            }
            Notice::Ended(RdmaError::Closed) => self.close(shared),
            Notice::Ended(error) => self.end(&HostEvent::Broken(&error), shared),
            Notice::Received(_) | Notice::Done(Sent::Response) | Notice::Established(_) => {}
        }
    }

    /// Takes a request back that a device has finished.
    pub(super) fn completed(&mut self, completion: Completion, shared: &mut Shared) {
        match self.phase {
            Phase::Closed => self.pair.discard(completion),
            _ => self.engine(shared, |pair, context| pair.completed(completion, context)),
        }
    }

    /// Goes on with everything that had to wait.
    pub(super) fn advance(&mut self, shared: &mut Shared) -> Progress {
        let now = shared.handle.now();
        shared.log.note_failures(now, &mut self.pair);
        self.pair.classify(&mut self.permit);
        match self.phase {
            Phase::Running => self
                .engine(shared, |pair, context| pair.retry_devices(context).or(pair.retry_memory(context))),
            Phase::Draining { deadline }
                if now >= deadline || shared.connections.pending(self.token) == 0 =>
            {
                self.close(shared);
                Progress::Busy
            }
            Phase::Draining { .. } | Phase::Closed => Progress::Idle,
        }
    }

    /// Applies changes of the configuration. With `tick` it also checks the timeouts.
    pub(super) fn refresh(&mut self, tick: bool, shared: &mut Shared) {
        if !self.engine(shared, |pair, context| pair.handle_abort_requests(context)) {
            self.close(shared);
        }
        if self.phase != Phase::Running {
            return;
        }
        let now = shared.handle.now();
        if self.pair.queue().is_late(now.since(self.opened), CONNECT_TIMEOUT) {
            return self.end(&HostEvent::Late, shared);
        }
        match self
            .engine(shared, |pair, context| if tick { pair.tick(context) } else { pair.refresh(context) })
        {
            Ok(()) => {}
            Err(Ended::Over) => {
                self.engine(shared, |pair, context| pair.complete_events(context.transport));
                self.phase = Phase::Draining { deadline: now + DRAIN_TIMEOUT };
            }
            Err(Ended::DataOwed) => {
                self.end(&HostEvent::Violation(&"the data of aborted commands did not arrive"), shared)
            }
        }
    }

    pub(super) fn close(&mut self, shared: &mut Shared) {
        if std::mem::replace(&mut self.phase, Phase::Closed) != Phase::Closed {
            // First the queue pair: RDMA READs write into the engine's buffers until it has quiesced.
            shared.connections.close(self.token);
            self.pair.data_sent(std::mem::take(&mut self.outbox).pool_bytes);
            self.pair.close(&mut shared.channels);
        }
    }

    fn end(&mut self, event: &HostEvent<'_>, shared: &mut Shared) {
        shared.log.note(shared.handle.now(), event);
        self.close(shared);
    }

    /// Hands a capsule to the engine; an error is the host's violation.
    fn command(&mut self, capsule: &[u8], shared: &mut Shared) -> Result<(), &'static str> {
        let (mut sqe, data) =
            Sqe::read_from_prefix(capsule).map_err(|_| "a capsule is shorter than a command")?;
        if shared.connections.pending(self.token) > PENDING_MAX || self.outbox.page_bytes > PAGE_BYTES_MAX {
            return Err(OVERRUN);
        }
        // A response would make the host release the memory of the other command, whose transfer may be under
        // way.
        if !self.outbox.take_pointer(&mut sqe) {
            return Err("two outstanding commands have the same identifier");
        }
        self.engine(shared, |pair, context| {
            if let Some(write) = pair.command(&sqe, data, context).map_err(|_| OVERRUN)? {
                pair.submit_copied(write, &data[write.at..][..write.len], context);
            }
            Ok(())
        })
    }

    #[inline]
    fn engine<R>(
        &mut self,
        shared: &mut Shared,
        call: impl FnOnce(&mut QueuePair, &mut Context<'_, Sender<'_>>) -> R,
    ) -> R {
        let Shared { connections, handle, channels, .. } = shared;
        let connections = (self.phase != Phase::Closed).then_some(connections);
        let transport = &mut Sender { connections, token: self.token, outbox: &mut self.outbox };
        call(&mut self.pair, &mut Context { now: handle.now(), pool: handle.buffers(), channels, transport })
    }
}
