//! TCP connections on an io_uring (decision 0040).
//!
//! Short messages arrive by multishot receives in provided buffers, and leave as copies that the next turn
//! submits together. Bulk data would lose more by those copies than it saves, so the ring only reports its
//! readiness. Listeners and all other descriptors stay with epoll, which the ring watches.

mod buffers;
mod connection;

use std::collections::VecDeque;
use std::io::{self, IoSliceMut};
use std::mem::ManuallyDrop;
use std::net::TcpStream;
use std::os::fd::AsRawFd;
use std::rc::Rc;
use std::time::Duration;

use basalt_dma::Segment;
use io_uring::types::{Fd, Napi, SubmitArgs, Timespec};
use io_uring::{IoUring, opcode, squeue};
use slab::Slab;

use self::buffers::ProvidedBuffers;
use self::connection::Connection;
use super::epoll::{Epoll, Wait};
use super::{SocketEngine, clock};
use crate::driver::{Received, Sent, SocketError, SocketId};

/// Requests that one system call submits. Further ones wait for the next turn.
const SUBMISSION_ENTRIES: u32 = 1024;
/// Completions that the ring holds. The kernel keeps further ones (`IORING_FEAT_NODROP`, io_uring_setup(2)).
const COMPLETION_ENTRIES: u32 = 4096;
/// Idle times after which the kernel stops polling for submissions, and for packets.
const SQPOLL_IDLE_MS: u32 = 1;
const NAPI_POLL_US: u32 = 50;
/// Longest wait for cancelled requests when the ring is dropped.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
/// Tags of the requests that belong to no connection.
const EPOLL_TAG: u64 = u64::MAX;
const CANCEL_TAG: u64 = u64::MAX - 1;

pub(super) struct SocketRing {
    ring: IoUring,
    connections: Slab<Connection>,
    shared: ManuallyDrop<Resources>,
    watches_epoll: bool,
}

/// Parts of the ring that all connections use.
struct Resources {
    /// Requests that are not in the ring yet: a few for each connection at most.
    requests: VecDeque<squeue::Entry>,
    buffers: ProvidedBuffers,
    /// Free list of send buffers.
    spare: Vec<Vec<u8>>,
}

#[derive(Clone, Copy)]
enum Direction {
    Input,
    Output,
}

impl Resources {
    fn submit(&mut self, request: squeue::Entry, key: usize, direction: Direction) {
        self.requests.push_back(request.user_data(tag(key, direction)));
    }

    /// Requests are submitted in order, so this cannot hit a later connection with the same key.
    fn cancel(&mut self, key: usize, direction: Direction) {
        self.requests.push_back(opcode::AsyncCancel::new(tag(key, direction)).build().user_data(CANCEL_TAG));
    }
}

fn tag(key: usize, direction: Direction) -> u64 {
    (key as u64) << 1 | direction as u64
}

impl SocketRing {
    /// Makes the ring of an engine that has one. `IORING_SETUP_SINGLE_ISSUER` came with multishot receives,
    /// in Linux 6.0, so an older kernel refuses it.
    pub(super) fn new(engine: SocketEngine) -> io::Result<Option<Self>> {
        let mut builder = IoUring::builder();
        builder.setup_cqsize(COMPLETION_ENTRIES).setup_single_issuer().setup_submit_all().dontfork();
        match engine {
            SocketEngine::Epoll => return Ok(None),
            SocketEngine::IoUringSqpoll => builder.setup_sqpoll(SQPOLL_IDLE_MS),
            SocketEngine::IoUring | SocketEngine::IoUringNapi => {
                builder.setup_defer_taskrun().setup_taskrun_flag()
            }
        };
        let ring = builder.build(SUBMISSION_ENTRIES)?;
        if engine == SocketEngine::IoUringNapi {
            ring.submitter().register_napi(&mut Napi::new().set_busy_poll_timeout(NAPI_POLL_US))?;
        }
        // SAFETY: `drop` frees the buffers only after the last request.
        let buffers = unsafe { ProvidedBuffers::register(&ring.submitter()) }?;
        let shared = ManuallyDrop::new(Resources { requests: VecDeque::new(), buffers, spare: Vec::new() });
        Ok(Some(Self { ring, connections: Slab::new(), shared, watches_epoll: false }))
    }

    /// Takes over an established connection, and returns its key. It is watched once a receive has emptied
    /// it.
    pub(super) fn add(&mut self, id: SocketId, stream: Rc<TcpStream>) -> usize {
        self.connections.insert(Connection::new(id, self.connections.vacant_key(), stream))
    }

    pub(super) fn receive(
        &mut self,
        key: usize,
        targets: &mut [IoSliceMut<'_>],
    ) -> Result<Received, SocketError> {
        self.connections[key].receive(targets, &mut self.shared)
    }

    pub(super) fn send(&mut self, key: usize, sources: &[Segment<'_>]) -> Result<Sent, SocketError> {
        self.connections[key].send(sources, &mut self.shared)
    }

    pub(super) fn shutdown(&mut self, key: usize) {
        self.connections[key].shutdown();
    }

    /// Closes a connection without waiting for the next turn, which a stopped reactor does not have.
    pub(super) fn close(&mut self, key: usize, ready: &mut Vec<SocketId>) {
        self.connections[key].close(&mut self.shared);
        if self.connections[key].is_done() {
            self.connections.remove(key);
        }
        // A cancelled request completes as task work, which only a later call runs (io_uring_setup(2),
        // `IORING_SETUP_DEFER_TASKRUN`).
        self.enter(Wait::No);
        self.enter(Wait::No);
        self.reap(ready);
    }

    /// Submits, waits, and appends the sockets that have news. True if `epoll` has events.
    pub(super) fn poll(&mut self, epoll: &Epoll, wait: Wait, ready: &mut Vec<SocketId>) -> bool {
        if !std::mem::replace(&mut self.watches_epoll, true) {
            let request = opcode::PollAdd::new(Fd(epoll.as_raw_fd()), libc::EPOLLIN.cast_unsigned());
            self.shared.requests.push_back(request.build().user_data(EPOLL_TAG));
        }
        self.enter(if ready.is_empty() { wait } else { Wait::No });
        self.reap(ready);
        !self.watches_epoll
    }

    fn enter(&mut self, wait: Wait) {
        let (mut queue, requests) = (self.ring.submission(), &mut self.shared.requests);
        // SAFETY: a connection keeps the descriptor and the bytes of a request until its completion.
        while requests.pop_front_if(|request| unsafe { queue.push(request) }.is_ok()).is_some() {}
        let has_work = !queue.is_empty() || queue.taskrun() || queue.cq_overflow();
        drop(queue);
        let submitter = self.ring.submitter();
        // A timeout, a signal or a lack of memory leaves the requests queued for the next turn.
        drop(match if requests.is_empty() { wait } else { Wait::No } {
            Wait::No if !has_work => return,
            Wait::No => submitter.submit(),
            Wait::Forever => submitter.submit_and_wait(1),
            Wait::Until(deadline) => {
                let timeout = Timespec::from(deadline.since(clock::now()));
                submitter.submit_with_args(1, &SubmitArgs::new().timespec(&timeout))
            }
        });
    }

    fn reap(&mut self, ready: &mut Vec<SocketId>) {
        for completion in self.ring.completion() {
            self.watches_epoll &= completion.user_data() != EPOLL_TAG;
            if matches!(completion.user_data(), EPOLL_TAG | CANCEL_TAG) {
                continue;
            }
            let key = usize::try_from(completion.user_data() >> 1).expect("a tag is made of a key");
            let connection = &mut self.connections[key];
            if completion.user_data() == tag(key, Direction::Input) {
                connection.received(&completion, &mut self.shared);
                ready.push(connection.id);
            } else if connection.sent(completion.result(), &mut self.shared) {
                ready.push(connection.id);
            }
            if connection.is_done() {
                self.connections.remove(key);
            }
        }
    }
}

impl Drop for SocketRing {
    /// Submits the last sends, and cancels whatever cannot end at once.
    fn drop(&mut self) {
        let deadline = clock::now() + DRAIN_TIMEOUT;
        while clock::now() < deadline {
            self.connections.retain(|key, connection| {
                connection.close(&mut self.shared);
                self.shared.cancel(key, Direction::Output);
                !connection.is_done()
            });
            if self.connections.is_empty() {
                // SAFETY: the field is not used again.
                return unsafe { ManuallyDrop::drop(&mut self.shared) };
            }
            self.enter(Wait::Until(deadline));
            self.reap(&mut Vec::new());
        }
        // The kernel may still use the buffers, so they are leaked.
        std::mem::forget(std::mem::take(&mut self.connections));
    }
}

impl std::fmt::Debug for SocketRing {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SocketRing").field("connections", &self.connections.len()).finish_non_exhaustive()
    }
}
