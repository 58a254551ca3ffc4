//! The driver for a machine: io_uring for disks, and epoll or io_uring for sockets and sleeping.

mod clock;
mod disks;
mod engine;
mod epoll;
mod group_sync;
mod job_thread;
mod loops;
mod open;
mod operation;
mod socket_engine;
mod socket_ring;
mod sockets;
mod sync_batch;
mod tcp;
mod threads;
mod uring;

use std::io::{self, IoSliceMut};
use std::marker::PhantomData;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use basalt_clock::{Instant, Random, SeededRandom};
use basalt_dma::{RegionChange, Segment};

use crate::driver::{
    DiskCompletion, DiskError, DiskId, DiskInfo, DiskLock, DiskOptions, DiskRequest, Driver, ListenerId,
    Progress, Received, Sent, SharedListener, SocketError, SocketId, Wake,
};
use crate::{Lane, Polling, ReactorOptions};
use disks::Disks;
use engine::Engine;
use epoll::{Epoll, EventFd, Readiness};
pub(crate) use group_sync::GroupSync;
use job_thread::Helper;
pub(crate) use open::allocate;
pub use socket_engine::{SocketEngine, UnknownEngine};
use socket_ring::SocketRing;
use sockets::Sockets;

/// Longest sleep while disks work. Linux has no barrier between flagging a completion and checking whether
/// the eventfd is enabled (`io_req_local_work_add`), so a weakly ordered processor could lose the signal.
const DISK_SLEEP_MAX: Duration = Duration::from_millis(20);

/// The machine as one reactor sees it.
#[derive(Debug)]
pub struct RealDriver {
    sockets: Sockets,
    epoll: Epoll,
    wake: Arc<EventFd>,
    disks: Disks,
    random: SeededRandom,
    /// One for each [`Lane`].
    helpers: [Helper; 2],
    /// The ring is used by the thread that made it.
    here: PhantomData<*const ()>,
}

impl RealDriver {
    /// A driver for the current thread.
    ///
    /// # Errors
    /// If the system gives no epoll or event descriptor.
    pub fn new() -> io::Result<Self> {
        Self::for_options(&ReactorOptions::default())
    }

    /// A driver for a reactor with these options.
    ///
    /// # Errors
    /// If the system gives no epoll or event descriptor, or lacks the socket engine.
    pub fn for_options(options: &ReactorOptions) -> io::Result<Self> {
        Self::build(options.socket_engine, |epoll, wake| {
            Engine::new(epoll, wake, options.polling == Polling::Busy)
        })
    }

    /// A driver that polls disks for completions instead of using interrupts, where kernel and disk support
    /// it. For reactors that do not sleep.
    ///
    /// # Errors
    /// If the system gives no epoll or event descriptor.
    pub fn polling_disks() -> io::Result<Self> {
        Self::for_options(&ReactorOptions { polling: Polling::Busy, ..ReactorOptions::default() })
    }

    /// A driver that does not try io_uring: for tests and comparisons.
    ///
    /// # Errors
    /// If the system gives no epoll or event descriptor.
    pub fn with_threads() -> io::Result<Self> {
        Self::build(SocketEngine::Epoll, |_, wake| Engine::threads(wake))
    }

    fn build(
        sockets: SocketEngine,
        engine: impl FnOnce(&Epoll, &Arc<EventFd>) -> Engine,
    ) -> io::Result<Self> {
        let epoll = Epoll::new()?;
        let wake = Arc::new(EventFd::new()?);
        epoll.add_reader(&*wake, epoll::WAKE)?;
        let disks = Disks::new(engine(&epoll, &wake), &wake);
        let random = SeededRandom::new(entropy()?);
        let helpers = [Lane::Known, Lane::Strangers].map(Helper::new);
        Ok(Self {
            epoll,
            wake,
            sockets: Sockets::new(SocketRing::new(sockets)?),
            disks,
            random,
            helpers,
            here: PhantomData,
        })
    }

    /// Engine of the disk operations: `io_uring`, or `threads` where the kernel or the container refuses it.
    #[must_use]
    pub fn disk_engine(&self) -> &'static str {
        self.disks.engine_name()
    }

    /// Takes readiness events, waiting for the first one until `deadline` if there is one to wait for.
    fn take_events(&mut self, wait: epoll::Wait) -> Progress {
        let Some(wait) = self.sockets.poll_ring(&self.epoll, wait) else { return Progress::Idle };
        let mut progress = Progress::Idle;
        let sockets = &mut self.sockets;
        self.epoll.wait(wait, |token, readiness: Readiness| {
            progress = Progress::Busy;
            match token {
                // The next poll collects what is there.
                epoll::WAKE | epoll::URING => {}
                _ => sockets.ready(token, readiness),
            }
        });
        progress
    }
}

fn entropy() -> io::Result<u64> {
    let mut bytes = [0_u8; 8];
    fill_from_system(&mut bytes)?;
    Ok(u64::from_ne_bytes(bytes))
}

/// Reads the system's generator. Once it has answered, reads of up to 256 bytes are whole, and neither block
/// nor are interrupted (getrandom(2)).
fn fill_from_system(bytes: &mut [u8]) -> io::Result<()> {
    for chunk in bytes.chunks_mut(256) {
        // SAFETY: the buffer is valid for its length.
        let count = unsafe { libc::getrandom(chunk.as_mut_ptr().cast(), chunk.len(), 0) };
        if usize::try_from(count) != Ok(chunk.len()) {
            return Err(io::Error::last_os_error());
        }
    }
    Ok(())
}

impl Driver for RealDriver {
    fn now(&self) -> Instant {
        clock::now()
    }

    fn random_u64(&mut self) -> u64 {
        self.random.next_u64()
    }

    fn fill_secret(&mut self, bytes: &mut [u8]) {
        fill_from_system(bytes).expect("the system's generator answered when the driver was made");
    }

    fn offload(&mut self, lane: Lane, job: Box<dyn FnOnce() + Send>) -> bool {
        self.helpers[lane as usize].give(job)
    }

    fn waker(&self) -> Arc<dyn Wake> {
        Arc::clone(&self.wake) as Arc<dyn Wake>
    }

    fn wait(&mut self, deadline: Option<Instant>) {
        let limit = self.disks.has_operations().then(|| clock::now() + DISK_SLEEP_MAX);
        let wait = match self.disks.begin_wait() {
            true => deadline.into_iter().chain(limit).min().map_or(epoll::Wait::Forever, epoll::Wait::Until),
            false => epoll::Wait::No,
        };
        self.take_events(wait);
        self.sockets.note_wakeup();
        self.disks.end_wait();
    }

    fn poll(&mut self, completions: &mut Vec<DiskCompletion>) -> Progress {
        let events =
            if self.sockets.begin_turn() { self.take_events(epoll::Wait::No) } else { Progress::Idle };
        events.or(self.disks.poll(completions))
    }

    fn skip_socket_poll(&mut self) {
        self.sockets.skip_poll();
    }

    fn has_disk_operations(&self) -> bool {
        self.disks.has_operations()
    }

    fn memory_changed(&mut self, changes: &[RegionChange]) {
        self.disks.memory_changed(changes);
    }

    fn take_ready(&mut self, ready: &mut Vec<SocketId>) {
        self.sockets.take_ready(ready);
    }

    fn watch_descriptor(&mut self, fd: Rc<OwnedFd>) -> Result<SocketId, SocketError> {
        self.sockets.watch_descriptor(fd, &self.epoll)
    }

    fn lock_disk(&mut self, path: &Path, options: &DiskOptions) -> Result<DiskLock, DiskError> {
        Disks::lock(path, options)
    }

    fn open_locked(&mut self, lock: &DiskLock) -> Result<DiskInfo, DiskError> {
        self.disks.open_locked(lock)
    }

    fn open_disk(&mut self, path: &Path, options: &DiskOptions) -> Result<DiskInfo, DiskError> {
        self.disks.open(path, options)
    }

    fn close_disk(&mut self, disk: DiskId) {
        self.disks.close(disk);
    }

    fn submit(&mut self, request: DiskRequest) -> Result<(), DiskRequest> {
        self.disks.submit(request)
    }

    fn listen(&mut self, address: SocketAddr) -> Result<ListenerId, SocketError> {
        self.sockets.listen(address, &self.epoll)
    }

    fn listener_address(&self, listener: ListenerId) -> Result<SocketAddr, SocketError> {
        self.sockets.listener_address(listener)
    }

    fn may_accept(&self, listener: ListenerId) -> bool {
        self.sockets.may_accept(listener)
    }

    fn accept(&mut self, listener: ListenerId) -> Result<Option<SocketId>, SocketError> {
        self.sockets.accept(listener, &self.epoll)
    }

    fn share_listener(&self, listener: ListenerId) -> Result<SharedListener, SocketError> {
        self.sockets.share_listener(listener)
    }

    fn adopt_listener(&mut self, shared: SharedListener) -> Result<ListenerId, SocketError> {
        self.sockets.adopt_listener(shared, &self.epoll)
    }

    fn close_listener(&mut self, listener: ListenerId) {
        self.sockets.close_listener(listener);
    }

    fn connect(&mut self, address: SocketAddr) -> Result<SocketId, SocketError> {
        self.sockets.connect(address, &self.epoll)
    }

    fn receive(&mut self, socket: SocketId, targets: &mut [IoSliceMut<'_>]) -> Result<Received, SocketError> {
        match self.sockets.on_ring(socket, &self.epoll)? {
            Some((ring, key)) => ring.receive(key, targets),
            None => self.sockets.receive(socket, targets),
        }
    }

    fn send(&mut self, socket: SocketId, sources: &[Segment<'_>]) -> Result<Sent, SocketError> {
        match self.sockets.on_ring(socket, &self.epoll)? {
            Some((ring, key)) => ring.send(key, sources),
            None => self.sockets.send(socket, sources),
        }
    }

    fn acknowledge(&self, socket: SocketId) {
        self.sockets.acknowledge(socket);
    }

    fn shutdown(&mut self, socket: SocketId) {
        self.sockets.shutdown(socket);
    }

    fn close(&mut self, socket: SocketId) {
        self.sockets.close(socket, &self.epoll);
    }

    fn local_address(&self, socket: SocketId) -> Result<SocketAddr, SocketError> {
        self.sockets.local_address(socket)
    }

    fn peer_address(&self, socket: SocketId) -> Result<SocketAddr, SocketError> {
        self.sockets.peer_address(socket)
    }

    fn has_peer_ended(&self, socket: SocketId) -> bool {
        self.sockets.has_peer_ended(socket)
    }
}
