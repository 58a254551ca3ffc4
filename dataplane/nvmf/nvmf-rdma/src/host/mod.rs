//! The host's end: queues of one reactor. Those to one target share their completion and receive queues.

mod queue;
mod slot;
mod transfers;

use std::cell::RefCell;
use std::net::Ipv4Addr;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::task::Waker;

use basalt_nvme_wire::Cqe;
use basalt_nvme_wire::rdma::RequestData;
use basalt_nvmf_host::{
    Command, Connector, FusedPair, HostQueue, HostTransport, Outcome, QueueError, QueueSetup, Refused,
};
use basalt_reactor::{Handle, PollerId, Progress};
use slab::Slab;
use zerocopy::IntoBytes;

use self::queue::Queue;
pub(crate) use self::transfers::Transfers;
use crate::connections::{Connections, Depths};
use crate::poll_group::Role;
use crate::{Provider, RdmaError, system};

const ROLE: Role = Role { receives: 4096, message_bytes: size_of::<Cqe>() };

/// The transport for hosts on this machine's devices.
///
/// # Errors
/// The thing that is missing for RDMA.
pub fn host_transport() -> Result<HostTransport, RdmaError> {
    let provider = system();
    provider.probe(Ipv4Addr::UNSPECIFIED.into())?;
    Ok(HostTransport::Other(Arc::new(RdmaConnector::new(provider))))
}

/// Host side of the transport. All connectors that one reactor uses must have the same provider.
#[derive(Debug)]
pub struct RdmaConnector(Arc<dyn Provider>);

impl RdmaConnector {
    /// A connector over `provider`.
    #[must_use]
    pub fn new(provider: Arc<dyn Provider>) -> Self {
        Self(provider)
    }
}

impl Connector for RdmaConnector {
    fn name(&self) -> &'static str {
        "rdma"
    }

    fn connect(&self, handle: &Handle, setup: QueueSetup) -> Result<Box<dyn HostQueue>, QueueError> {
        let request = RequestData {
            queue_id: setup.id.0.into(),
            receive_size: setup.depth.saturating_add(1).into(),
            send_size: setup.depth.into(),
            controller_id: setup.controller.map_or(0, |id| id.0).into(),
            ..RequestData::default()
        };
        let shared = handle.singleton(|| Host::start(handle, Arc::clone(&self.0)));
        let mut host = shared.borrow_mut();
        let token = host.queues.vacant_key();
        let depths = Depths { sends: setup.depth.into(), receives: setup.depth.into() };
        host.connections.connect(token, setup.address, depths, request.as_bytes())?;
        host.queues.insert(Queue::new(token, setup.depth));
        Ok(Box::new(QueueHandle { host: Rc::clone(&shared), token }))
    }
}

/// All queues of one reactor.
struct Host {
    /// The tag of a SEND is its command's identifier.
    connections: Connections<u16>,
    queues: Slab<Queue>,
    handle: Handle,
    poller: PollerId,
}

impl Host {
    fn start(handle: &Handle, provider: Arc<dyn Provider>) -> Rc<RefCell<Self>> {
        Rc::new_cyclic(|host: &Weak<RefCell<Self>>| {
            let host = host.clone();
            let poller = handle
                .add_poller(move || host.upgrade().map_or(Progress::Idle, |host| host.borrow_mut().poll()));
            let connections = Connections::new(handle, provider, ROLE);
            RefCell::new(Self { connections, queues: Slab::new(), handle: handle.clone(), poller })
        })
    }

    fn poll(&mut self) -> Progress {
        let progress = self.connections.poll();
        while let Some((token, notice)) = self.connections.next_notice() {
            self.queues[token].notice(notice, &mut self.connections);
        }
        progress.or(self.connections.flush())
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        self.handle.remove_poller(self.poller);
    }
}

/// A queue as its user holds it.
struct QueueHandle {
    host: Rc<RefCell<Host>>,
    token: usize,
}

impl QueueHandle {
    fn with<R>(&self, call: impl FnOnce(&mut Queue, &mut Connections<u16>) -> R) -> R {
        let host = &mut *self.host.borrow_mut();
        call(&mut host.queues[self.token], &mut host.connections)
    }
}

impl HostQueue for QueueHandle {
    fn submit(&mut self, tag: u64, command: Command) -> Result<(), Refused> {
        self.with(|queue, _| queue.reserve(1, command).map(|command| queue.begin(tag, command)))
    }

    fn submit_fused(&mut self, tags: [u64; 2], pair: FusedPair) -> Result<(), Refused<FusedPair>> {
        self.with(|queue, _| {
            let pair = queue.reserve(2, pair)?;
            queue.begin(tags[0], pair.compare);
            queue.begin(tags[1], pair.write);
            Ok(())
        })
    }

    fn poll(&mut self, outcomes: &mut Vec<Outcome>) -> Progress {
        self.with(|queue, connections| queue.poll(outcomes, connections))
    }

    fn has_room(&self) -> bool {
        self.with(|queue, _| queue.reserve(1, ()).is_ok())
    }

    fn outstanding(&self) -> usize {
        self.with(|queue, _| queue.outstanding())
    }

    fn over(&self) -> Option<QueueError> {
        self.with(|queue, _| queue.over())
    }

    fn end(&mut self, error: QueueError) {
        self.with(|queue, connections| queue.end(error, connections));
    }

    fn set_in_capsule_max(&mut self, bytes: u32) {
        self.with(|queue, _| queue.in_capsule_max = bytes);
    }

    fn wake_on_ready(&mut self, waker: Option<Waker>) {
        self.with(|queue, _| queue.waker = waker);
    }
}

impl Drop for QueueHandle {
    fn drop(&mut self) {
        self.end(QueueError::ClosedHere);
        self.host.borrow_mut().queues.remove(self.token);
    }
}

impl From<RdmaError> for QueueError {
    fn from(error: RdmaError) -> Self {
        Self::Socket(match error {
            RdmaError::Closed => return Self::Closed,
            RdmaError::NoLibrary(_) => "libibverbs or librdmacm is missing: install rdma-core",
            RdmaError::NoDevice => "no RDMA device can be opened: check `rdma link` and /dev/infiniband",
            RdmaError::NoGid(_) | RdmaError::AddressInUse(_) => "no RDMA port has a route to the address",
            RdmaError::LockedMemory { .. } => {
                "too little locked memory for RDMA: raise `ulimit -l` or grant CAP_IPC_LOCK"
            }
            RdmaError::Failed { step, .. } | RdmaError::Broken(step) => step,
        })
    }
}
