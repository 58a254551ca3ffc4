//! Seam to a verbs provider: the connection manager, queue pairs, and a device's shared queues.

use std::any::Any;
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;

use basalt_reactor::Handle;

use crate::RdmaError;

/// Implementation of verbs, shared by all reactors.
pub trait Provider: fmt::Debug + Send + Sync {
    /// Checks that RDMA can be used at an address of this machine. An unspecified address stands for any
    /// device.
    ///
    /// # Errors
    /// The first thing that is missing: library, device, locked memory, GID.
    fn probe(&self, address: IpAddr) -> Result<(), RdmaError>;

    /// True if the process has a limit of locked memory, against which each registration counts.
    fn limits_memory(&self) -> bool;

    /// Opens an event channel, whose events wake this reactor.
    fn open(&self, handle: &Handle) -> Result<Box<dyn EventChannel>, RdmaError>;
}

/// Event channel of the connection manager. Events name their identifier by the caller's `token`.
pub trait EventChannel {
    /// Listens, and returns the address with the port that was bound.
    fn listen(&mut self, address: SocketAddr, token: usize)
    -> Result<(Box<dyn CmId>, SocketAddr), RdmaError>;

    /// Begins to resolve address and route of a peer.
    fn resolve(&mut self, address: SocketAddr, token: usize) -> Result<Box<dyn CmId>, RdmaError>;

    /// Takes over a request that came to a listener of any reactor.
    fn adopt(&mut self, request: Request, token: usize) -> Result<Box<dyn CmId>, RdmaError>;

    /// Takes the next event. Without `fresh` it makes no system call until the reactor has noticed one.
    fn next_event(&mut self, fresh: bool) -> Option<(usize, Event)>;
}

/// Event of the connection manager.
#[derive(Debug)]
pub enum Event {
    /// A listener got a request.
    Request(Request),
    /// The route is known, and with it the device.
    Resolved,
    /// The connection is made. The active side gets the private data of the acceptance.
    Established(Vec<u8>),
    /// The peer refused, with this private data.
    Rejected(Vec<u8>),
    /// The connection or listener is over.
    Ended(RdmaError),
}

/// Connection request. Dropping it refuses it.
#[derive(Debug)]
pub struct Request {
    /// Address that the peer has reached.
    pub local: Option<SocketAddr>,
    /// Address of the peer.
    pub peer: Option<IpAddr>,
    /// Private data, possibly padded.
    pub private_data: Vec<u8>,
    /// State of the provider.
    pub state: Box<dyn Any + Send>,
}

/// Identifier of a listener, or of a connection with its queue pair. No event comes after it is dropped.
pub trait CmId {
    /// Number of the connection's device, unique while an identifier of that device exists.
    fn device(&self) -> usize;

    /// True if that device speaks iWARP. A SEND that finds no receive then ends the connection, and the sink
    /// of a READ needs [`Access::Sink`].
    fn is_iwarp(&self) -> bool;

    /// Opens a domain on that device, at most as large as `wanted`. It must be dropped before the device's
    /// last identifier.
    fn open_domain(&self, wanted: Sizes) -> Result<(Rc<dyn Domain>, Sizes), RdmaError>;

    /// Creates the queue pair, with a send queue of `depth`, and returns its number. It has a queue of
    /// `receives` if the domain has no shared one.
    fn create_queue_pair(
        &mut self,
        domain: Rc<dyn Domain>,
        depth: u32,
        receives: u32,
    ) -> Result<u32, RdmaError>;

    /// Posts receives to the queue pair's own queue, each with its identifier.
    ///
    /// # Safety
    /// The memory of a receive belongs to the device until its completion, or until the queue pair is
    /// destroyed.
    unsafe fn post_receives(&mut self, receives: &[(u64, Sge)]) -> Result<(), RdmaError>;

    /// Sends the connection request.
    fn connect(&mut self, private_data: &[u8]) -> Result<(), RdmaError>;

    /// Accepts the request.
    fn accept(&mut self, private_data: &[u8]) -> Result<(), RdmaError>;

    /// Rejects the request.
    fn reject(&mut self, private_data: &[u8]);

    /// Posts work requests with one doorbell.
    ///
    /// # Safety
    /// The memory of a request belongs to the device until it or a later one has completed, or the queue pair
    /// is destroyed.
    unsafe fn post(&mut self, requests: &[WorkRequest]) -> Result<(), PostError>;

    /// Moves the queue pair to the error state, and tells the peer.
    fn disconnect(&mut self);

    /// Destroys the queue pair. Neither device nor peer reaches memory through it afterwards. Its completions
    /// may vanish.
    fn destroy_queue_pair(&mut self);
}

/// Failure of [`CmId::post`].
#[derive(Debug, Clone, Copy)]
pub struct PostError {
    /// Index of the request that was refused; only those before it are posted (ibv_post_send(3)). Without
    /// one, any of them may run.
    pub refused: Option<usize>,
    /// Cause.
    pub error: RdmaError,
}

/// Entries of a domain's queues.
#[derive(Debug, Clone, Copy)]
pub struct Sizes {
    /// Of the completion queue. A domain without a shared receive queue takes [`Sizes::UNSHARED_FACTOR`]
    /// times as many.
    pub completions: u32,
    /// Of the shared receive queue; zero for none.
    pub receives: u32,
    /// Of a send queue, at most.
    pub sends: u32,
}

impl Sizes {
    /// Growth of a completion queue that needs an entry for each receive of each queue pair.
    pub const UNSHARED_FACTOR: u32 = 8;
}

/// Rights of a domain's peers in a memory region.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Access {
    /// None.
    Local,
    /// Writing.
    Sink,
    /// Reading. This side's device cannot write either.
    Source,
}

/// Protection domain with one completion queue, and at most one shared receive queue. Dropping it ends all
/// registrations.
pub trait Domain: Any {
    /// Registers memory.
    ///
    /// # Safety
    /// The memory stays mapped while it is registered, and writable unless it is an [`Access::Source`].
    unsafe fn register(&self, start: *mut u8, len: usize, access: Access) -> Result<Keys, RdmaError>;

    /// Ends a registration. No peer reaches the memory by its key afterwards.
    fn deregister(&self, keys: Keys);

    /// Posts receives to the shared queue, each with its identifier.
    ///
    /// # Safety
    /// The memory of a receive belongs to the device until its completion, or the end of the domain.
    unsafe fn post_receives(&self, receives: &[(u64, Sge)]) -> Result<(), RdmaError>;

    /// Appends all completions. With `arm`, the next one wakes the reactor.
    fn poll(&self, completions: &mut Vec<WorkCompletion>, arm: bool) -> Result<(), RdmaError>;
}

/// Keys of a memory region.
#[derive(Debug, Clone, Copy)]
pub struct Keys {
    /// For work requests of this side.
    pub local: u32,
    /// For the peer.
    pub remote: u32,
}

/// Scatter-gather element: a range of registered memory, laid out as `ibv_sge`.
#[derive(Debug, Clone, Copy, Default)]
#[repr(C)]
pub struct Sge {
    /// Address.
    pub addr: u64,
    /// Bytes.
    pub length: u32,
    /// Local key.
    pub lkey: u32,
}

impl Sge {
    pub(crate) fn new(start: *const u8, len: usize, keys: Keys) -> Self {
        let Ok(length) = u32::try_from(len) else { unreachable!("a buffer has at most 4 GiB") };
        Self { addr: start.expose_provenance() as u64, length, lkey: keys.local }
    }
}

/// Location in the peer's memory.
#[derive(Debug, Clone, Copy)]
pub struct RemoteMemory {
    /// Address.
    pub address: u64,
    /// Remote key.
    pub key: u32,
}

/// Operation of a send queue.
#[derive(Debug, Clone, Copy)]
pub enum Operation {
    /// SEND, with the peer's key to invalidate.
    Send(Option<u32>),
    /// RDMA READ.
    Read(RemoteMemory),
    /// RDMA WRITE.
    Write(RemoteMemory),
}

/// Work request of a send queue.
#[derive(Debug, Clone, Copy)]
pub struct WorkRequest {
    /// Identifier in its completion.
    pub id: u64,
    /// Operation.
    pub operation: Operation,
    /// Local memory. Elements without bytes come last.
    pub memory: [Sge; 2],
    /// True if success has a completion too.
    pub signaled: bool,
}

/// Entry of a completion queue.
#[derive(Debug, Clone, Copy)]
pub struct WorkCompletion {
    /// Identifier of the work request or receive.
    pub id: u64,
    /// Number of the queue pair.
    pub queue_pair: u32,
    /// Bytes that a receive got.
    pub result: Result<u32, RdmaError>,
}
