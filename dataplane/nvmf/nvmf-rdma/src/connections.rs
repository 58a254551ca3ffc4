//! Reliable connections of one reactor: their set-up, send queues and teardown. Target and host each have a
//! set.

use std::collections::VecDeque;
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;
use std::sync::{Arc, Once};

use basalt_dma::Buffer;
use basalt_nvme_wire::rdma::Rejection;
use basalt_reactor::{Handle, Progress};
use slab::Slab;

use crate::poll_group::{HEADER_BYTES, Peers, PollGroup, Role};
use crate::receive_queue::{Message, ReceiveQueue};
use crate::verbs::{
    CmId, Event, EventChannel, Operation, PostError, Request, Sge, WorkCompletion, WorkRequest,
};
use crate::{Provider, RdmaError};

/// Identifier of a connection's first work request. Those of receives are lower.
const FIRST_SEND: u64 = 1 << 63;
/// Bytes of the receive buffers that queue pairs have for themselves; a further connection is refused.
const OWN_RECEIVE_BYTES_MAX: usize = 1 << 30;

/// Entries of a connection's queues.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Depths {
    pub(crate) sends: u32,
    /// Messages that the peer may have under way.
    pub(crate) receives: u32,
}

/// Event of a connection for its owner.
pub(crate) enum Notice<T> {
    /// The connection is made, with the peer's private data.
    Established(Vec<u8>),
    Received(Message),
    /// The work with this tag has completed.
    Done(T),
    /// The connection has failed. Its memory stays with the device until [`Connections::close`].
    Ended(RdmaError),
}

/// Work for a send queue.
pub(crate) struct Work<T> {
    operation: Operation,
    header: [u8; HEADER_BYTES],
    header_len: usize,
    data: Sge,
    tag: T,
}

impl<T> Work<T> {
    /// Work on a copy of `header`, followed by `data`. Either may be empty.
    pub(crate) fn new(operation: Operation, header: &[u8], data: Sge, tag: T) -> Self {
        let mut work = Self { operation, header: [0; HEADER_BYTES], header_len: header.len(), data, tag };
        work.header[..header.len()].copy_from_slice(header);
        work
    }
}

/// Connections by token, a small number that their owner chooses. `T` is the tag of their work.
pub(crate) struct Connections<T> {
    handle: Handle,
    provider: Arc<dyn Provider>,
    role: Role,
    channel: Option<Box<dyn EventChannel>>,
    table: Vec<Option<Connection<T>>>,
    groups: Slab<PollGroup>,
    /// Connections with a backlog.
    dirty: Vec<usize>,
    /// Connections whose own receive queue lacks buffers.
    short: Vec<usize>,
    own_receive_bytes: usize,
    notices: VecDeque<(usize, Notice<T>)>,
    completions: Vec<WorkCompletion>,
    batch: Vec<WorkRequest>,
}

struct Connection<T> {
    id: Box<dyn CmId>,
    peers: Peers,
    /// Poll group and number of the queue pair.
    queue_pair: Option<(usize, u32)>,
    /// Buffers of its own receive queue, where the group has no shared one. Dropped after the queue pair.
    receives: Option<ReceiveQueue>,
    /// Private data of the request, until the route is resolved.
    request: Vec<u8>,
    failed: bool,
    depths: Depths,
    backlog: VecDeque<Work<T>>,
    /// Credits and tags of posted work, in order.
    posted: VecDeque<(Buffer, T)>,
    /// Identifier of the oldest posted work.
    oldest: u64,
}

impl<T> Connections<T> {
    pub(crate) fn new(handle: &Handle, provider: Arc<dyn Provider>, role: Role) -> Self {
        Self {
            handle: handle.clone(),
            provider,
            role,
            channel: None,
            table: Vec::new(),
            groups: Slab::new(),
            dirty: Vec::new(),
            short: Vec::new(),
            own_receive_bytes: 0,
            notices: VecDeque::new(),
            completions: Vec::new(),
            batch: Vec::new(),
        }
    }

    /// Begins to connect.
    pub(crate) fn connect(
        &mut self,
        token: usize,
        address: SocketAddr,
        depths: Depths,
        private_data: &[u8],
    ) -> Result<(), RdmaError> {
        let id = self.channel()?.resolve(address, token)?;
        self.insert(token, id, Peers::Target(address), depths).request = private_data.to_vec();
        Ok(())
    }

    /// Accepts a request. After an error it is rejected.
    pub(crate) fn accept(
        &mut self,
        token: usize,
        request: Request,
        depths: Depths,
        private_data: &[u8],
    ) -> Result<(), RdmaError> {
        let host = request.peer;
        let id = self.channel()?.adopt(request, token)?;
        let peers = host.filter(|_| id.is_iwarp()).map_or(Peers::AnyHost, |host| self.peers_on_iwarp(host));
        self.insert(token, id, peers, depths);
        let accepted =
            self.join_group(token).and_then(|()| open(&mut self.table, token).id.accept(private_data));
        if accepted.is_err() {
            open(&mut self.table, token).id.reject(&Rejection::NO_RESOURCES.emit());
            self.close(token);
        }
        accepted
    }

    pub(crate) fn reject(&mut self, request: Request, reason: Rejection) -> Result<(), RdmaError> {
        let unused = self.table.len();
        self.channel()?.adopt(request, unused)?.reject(&reason.emit());
        Ok(())
    }

    /// Poll group of a connection that was accepted or established.
    pub(crate) fn group(&mut self, token: usize) -> &mut PollGroup {
        let Some((group, _)) = open(&mut self.table, token).queue_pair else {
            unreachable!("it is connected")
        };
        &mut self.groups[group]
    }

    /// Queues work for the next flush.
    ///
    /// # Safety
    /// The work's data belongs to the device until its tag comes back, or the connection is closed.
    pub(crate) unsafe fn push(&mut self, token: usize, work: Work<T>) {
        let backlog = &mut open(&mut self.table, token).backlog;
        if backlog.is_empty() {
            self.dirty.push(token);
        }
        backlog.push_back(work);
    }

    /// Work that has not completed.
    pub(crate) fn pending(&self, token: usize) -> usize {
        self.table[token].as_ref().map_or(0, |connection| connection.backlog.len() + connection.posted.len())
    }

    /// Posts free receives, and as much work as the queues take.
    pub(crate) fn flush(&mut self) -> Progress {
        for (_, group) in &mut self.groups {
            if let Err(error) = group.replenish() {
                fail_members(group, &mut self.table, &mut self.notices, error);
            }
        }
        // Before any message, which may let the peer send its next one.
        self.short.retain(|&token| {
            let connection = open(&mut self.table, token);
            if let Err(error) = connection.replenish() {
                self.notices.extend(connection.fail(token, error));
            }
            !connection.failed && connection.receives.as_ref().is_some_and(|own| !own.is_full())
        });
        let mut posted = false;
        self.dirty.retain(|&token| {
            let connection = open(&mut self.table, token);
            let Some((group, _)) = connection.queue_pair.filter(|_| !connection.failed) else { return false };
            if let Err(error) = connection.post(&mut self.groups[group], &mut self.batch) {
                self.notices.extend(connection.fail(token, error));
            }
            posted |= !self.batch.is_empty();
            !connection.backlog.is_empty()
        });
        Progress::busy_if(posted || !self.notices.is_empty())
    }

    /// Gathers notices.
    pub(crate) fn poll(&mut self) -> Progress {
        self.gather(false)
    }

    /// True if a connection is over, as far as this machine knows. Asks the system.
    pub(crate) fn has_ended(&mut self, token: usize) -> bool {
        self.gather(true);
        open(&mut self.table, token).failed
    }

    fn gather(&mut self, fresh: bool) -> Progress {
        let mut progress = self.reap();
        while let Some((token, event)) = self.channel.as_mut().and_then(|channel| channel.next_event(fresh)) {
            progress = Progress::Busy;
            if let Err(error) = self.follow(token, event) {
                // The peer's last messages come before its disconnect.
                self.reap();
                self.fail(token, error);
            }
        }
        progress.or(Progress::busy_if(!self.notices.is_empty()))
    }

    pub(crate) fn next_notice(&mut self) -> Option<(usize, Notice<T>)> {
        self.notices.pop_front()
    }

    /// Stops posting for a connection, and tells its owner.
    pub(crate) fn fail(&mut self, token: usize, error: RdmaError) {
        self.notices.extend(open(&mut self.table, token).fail(token, error));
    }

    /// Closes a connection. Its queue pair has quiesced when this returns, and before any tag is dropped.
    pub(crate) fn close(&mut self, token: usize) {
        let Some(mut connection) = self.table[token].take() else { return };
        if let Some((group, number)) = connection.queue_pair {
            self.groups[group].members.remove(&number);
            connection.id.disconnect();
            // A provider may delete completions with their queue pair, which would lose shared receives.
            self.reap();
            connection.id.destroy_queue_pair();
            // Another provider keeps them, and the next queue pair may get the same number.
            self.reap();
            self.groups[group].credits.extend(connection.posted.drain(..).map(|(credit, _)| credit));
            if let Some(own) = connection.receives.take() {
                self.groups[group].room += own.entries();
                self.own_receive_bytes -= own.bytes();
            }
        }
        self.groups.retain(|_, group| !group.members.is_empty());
        self.dirty.retain(|dirty| *dirty != token);
        self.short.retain(|short| *short != token);
        self.notices.retain(|(of, _)| *of != token);
        // Notices and credits of other connections are waiting.
        self.handle.wake_at(self.handle.now());
    }

    fn channel(&mut self) -> Result<&mut Box<dyn EventChannel>, RdmaError> {
        let channel = self.channel.take().map_or_else(|| self.provider.open(&self.handle), Ok)?;
        Ok(self.channel.insert(channel))
    }

    /// Returns the peers that share a protection domain with `host`: all, if locked memory is limited.
    /// Each domain registers the buffers again. Under a limit, that would cost later hosts their connections.
    fn peers_on_iwarp(&self, host: IpAddr) -> Peers {
        static WARNING: Once = Once::new();
        if !self.provider.limits_memory() {
            return Peers::Host(host);
        }
        WARNING.call_once(|| {
            tracing::warn!(
                "locked memory is limited, so all iWARP hosts share a protection domain, and one that \
                 guesses a key can change another's write; lift the limit or grant CAP_IPC_LOCK"
            );
        });
        Peers::AnyHost
    }

    fn insert(
        &mut self,
        token: usize,
        id: Box<dyn CmId>,
        peers: Peers,
        depths: Depths,
    ) -> &mut Connection<T> {
        self.table.resize_with(self.table.len().max(token + 1), || None);
        assert!(self.table[token].is_none(), "a token names one connection");
        self.table[token].insert(Connection {
            id,
            peers,
            queue_pair: None,
            receives: None,
            request: Vec::new(),
            failed: false,
            depths,
            backlog: VecDeque::new(),
            posted: VecDeque::new(),
            oldest: FIRST_SEND,
        })
    }

    /// Creates a connection's queue pair in the poll group of its device and peers.
    fn join_group(&mut self, token: usize) -> Result<(), RdmaError> {
        let connection = open(&mut self.table, token);
        let (device, entries) = (connection.id.device(), connection.depths.receives as usize);
        let peers = connection.peers;
        let fits = |group: &PollGroup| (group.device, group.peers) == (device, peers) && group.takes(entries);
        let key = match self.groups.iter().find(|(_, group)| fits(group)) {
            Some((key, _)) => key,
            None => {
                self.groups.insert(PollGroup::open(&*connection.id, self.role, peers, self.handle.buffers())?)
            }
        };
        let group = &mut self.groups[key];
        connection.depths.sends = connection.depths.sends.min(group.sizes.sends);
        let Depths { sends, receives } = connection.depths;
        let number = connection.id.create_queue_pair(Rc::clone(&group.domain), sends, receives)?;
        group.members.insert(number, token);
        connection.queue_pair = Some((key, number));
        if group.receives.is_some() {
            return Ok(());
        }
        if entries > group.room || self.own_receive_bytes >= OWN_RECEIVE_BYTES_MAX {
            return Err(RdmaError::Broken("the reactor has no room for the receives of another RDMA queue"));
        }
        let own =
            connection.receives.insert(ReceiveQueue::new(&group.domain, entries, self.role.message_bytes)?);
        group.room -= entries;
        self.own_receive_bytes += own.bytes();
        connection.replenish()
    }

    fn follow(&mut self, token: usize, event: Event) -> Result<(), RdmaError> {
        match event {
            Event::Resolved => {
                self.join_group(token)?;
                let connection = open(&mut self.table, token);
                connection.id.connect(&std::mem::take(&mut connection.request))
            }
            Event::Established(data) => {
                self.notices.push_back((token, Notice::Established(data)));
                Ok(())
            }
            Event::Rejected(data) => Err(RdmaError::Broken(
                Rejection::parse(&data).map_or("connection refused", Rejection::describe),
            )),
            Event::Ended(error) => Err(error),
            Event::Request(_) => unreachable!("listeners have a channel of their own"),
        }
    }

    /// Empties the completion queues.
    fn reap(&mut self) -> Progress {
        let mut progress = Progress::Idle;
        for (_, group) in &mut self.groups {
            if let Err(error) = group.domain.poll(&mut self.completions, self.handle.about_to_sleep()) {
                fail_members(group, &mut self.table, &mut self.notices, error);
            }
            for WorkCompletion { id, queue_pair, result } in self.completions.drain(..) {
                progress = Progress::Busy;
                let mut message =
                    group.receives.as_mut().and_then(|shared| shared.received(id, result.unwrap_or(0)));
                let Some(&token) = group.members.get(&queue_pair) else { continue };
                let connection = open(&mut self.table, token);
                if let Some(own) = connection.receives.as_mut().filter(|_| id < FIRST_SEND) {
                    // A flushed receive names no cause. That comes with a failed send, or with an event such
                    // as a rejection.
                    if result == Err(RdmaError::Closed) {
                        continue;
                    }
                    self.short.extend(own.is_full().then_some(token));
                    message = own.received(id, result.unwrap_or(0));
                }
                match (result, message) {
                    _ if connection.failed => {}
                    (Err(error), _) => self.notices.extend(connection.fail(token, error)),
                    (Ok(_), Some(message)) => self.notices.push_back((token, Notice::Received(message))),
                    // A send queue completes in order, so this stands for earlier, unsignaled work too.
                    (Ok(_), None) => {
                        while connection.oldest <= id
                            && let Some((credit, tag)) = connection.posted.pop_front()
                        {
                            connection.oldest += 1;
                            group.credits.push(credit);
                            self.notices.push_back((token, Notice::Done(tag)));
                        }
                    }
                }
            }
        }
        progress
    }
}

impl<T> Drop for Connections<T> {
    fn drop(&mut self) {
        (0..self.table.len()).for_each(|token| self.close(token));
    }
}

impl<T> Connection<T> {
    /// Posts the free buffers of its own receive queue.
    fn replenish(&mut self) -> Result<(), RdmaError> {
        let Some(own) = self.receives.as_mut().filter(|_| !self.failed) else { return Ok(()) };
        // SAFETY: a buffer lies untouched until its completion, and is dropped after the queue pair is
        // destroyed.
        own.replenish(|batch| unsafe { self.id.post_receives(batch) })
    }

    /// Posts from the backlog as one batch. Only READs and the last request are signaled.
    fn post(&mut self, group: &mut PollGroup, batch: &mut Vec<WorkRequest>) -> Result<(), RdmaError> {
        batch.clear();
        let count = self
            .backlog
            .len()
            .min(self.depths.sends as usize - self.posted.len())
            .min(group.credits_for(self.posted.len()));
        let credits = group.credits.drain(group.credits.len() - count..);
        for (work, mut credit) in self.backlog.drain(..count).zip(credits) {
            let memory = if work.header_len == 0 {
                [work.data, Sge::default()]
            } else {
                credit.copy_from_slice(&work.header);
                [Sge::new(credit.as_ptr(), work.header_len, group.keys), work.data]
            };
            let signaled = batch.len() + 1 == count || matches!(work.operation, Operation::Read(_));
            let id = self.oldest + self.posted.len() as u64;
            batch.push(WorkRequest { id, operation: work.operation, memory, signaled });
            self.posted.push_back((credit, work.tag));
        }
        if batch.is_empty() {
            return Ok(());
        }
        if !group.invalidates {
            send_plainly(batch);
        }
        // SAFETY: credits and tags stay in `posted` until the work has completed or the queue pair is
        // destroyed.
        unsafe { self.id.post(batch) }.or_else(|failure| self.post_again(failure, group, batch))
    }

    /// Posts the rest of a batch with plain SENDs, if a SEND with Invalidate was refused.
    ///
    /// Broadcom's provider of rdma-core 44 lacks that operation, although its device announces it
    /// (`bnxt_re_post_send` in providers/bnxt_re/verbs.c).
    #[cold]
    fn post_again(
        &mut self,
        PostError { refused, error }: PostError,
        group: &mut PollGroup,
        batch: &mut [WorkRequest],
    ) -> Result<(), RdmaError> {
        let rest = refused.and_then(|index| batch.get_mut(index..));
        let Some(rest @ [WorkRequest { operation: Operation::Send(Some(_)), .. }, ..]) = rest else {
            return Err(error);
        };
        send_plainly(rest);
        // SAFETY: as in `post`.
        unsafe { self.id.post(rest) }.map_err(|failure| failure.error)?;
        group.invalidates = false;
        tracing::info!(%error, "the RDMA provider refuses SEND with Invalidate, so hosts invalidate their keys themselves");
        Ok(())
    }

    /// Marks the connection as failed; the notice comes only the first time.
    fn fail(&mut self, token: usize, error: RdmaError) -> Option<(usize, Notice<T>)> {
        (!std::mem::replace(&mut self.failed, true)).then_some((token, Notice::Ended(error)))
    }
}

/// Takes the invalidations out of a batch. Linux then invalidates its key itself
/// (`nvme_rdma_process_nvme_rsp` in drivers/nvme/host/rdma.c).
fn send_plainly(batch: &mut [WorkRequest]) {
    for request in batch {
        if let Operation::Send(key) = &mut request.operation {
            *key = None;
        }
    }
}

fn open<T>(table: &mut [Option<Connection<T>>], token: usize) -> &mut Connection<T> {
    let Some(connection) = &mut table[token] else { unreachable!("nothing names a closed connection") };
    connection
}

/// Fails all connections of a group whose shared queues are broken.
#[cold]
fn fail_members<T>(
    group: &PollGroup,
    table: &mut [Option<Connection<T>>],
    notices: &mut VecDeque<(usize, Notice<T>)>,
    error: RdmaError,
) {
    let mut tokens: Vec<usize> = group.members.values().copied().collect();
    tokens.sort_unstable();
    notices.extend(tokens.into_iter().filter_map(|token| open(table, token).fail(token, error)));
}
