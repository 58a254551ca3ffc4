//! Exports over Unix sockets, for virtual machines (docs/guide/transports.md).
//!
//! A socket is an attached NVMe host of its volume, and the volume's target may be any node. The socket's
//! access is granted, revoked and drained at the volume's subsystem like that of any host, so this exporter
//! has nothing to do when a volume is exported or withdrawn here. It follows the sockets of the desired
//! state.
//!
//! Each socket is a task with a multipath host, on the reactor that has the fewest sockets. The exporter
//! leaves the desired state in the task's mailbox, and finds the task's report there.

mod local_queue;
mod mailbox;
mod task;
mod tick;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll};

use basalt_clock::Instant;
use basalt_desired::{DesiredNode, DesiredSocket, NodeReport};
use basalt_ids::VolumeId;
use basalt_nvmf_host::{HostTransport, Route};
use basalt_reactor::Handle;
use basalt_replica_wire::LocalFuture;

pub(crate) use self::mailbox::unopened;
use self::mailbox::{Doorbell, Mailbox, SocketSpec};
use self::tick::next_tick;
use crate::exporter::{Export, ExportError, Exporter, Withdrawal};
use crate::limits::{Limiters, Site};
use crate::rdma::RdmaExporter;
use crate::transports::Transports;

/// Exporter that serves volumes on Unix sockets.
pub(crate) struct SocketExporter {
    handle: Handle,
    transports: Transports,
    rdma: Rc<RdmaExporter>,
    limiters: Rc<Limiters>,
    tasks: RefCell<BTreeMap<VolumeId, SocketTask>>,
    doorbell: Arc<Doorbell>,
}

struct SocketTask {
    /// Index of the reactor; the agent's is the last.
    reactor: usize,
    mailbox: Mailbox,
}

impl SocketExporter {
    pub(crate) fn new(
        handle: &Handle,
        transports: &Transports,
        rdma: Rc<RdmaExporter>,
        limiters: Rc<Limiters>,
    ) -> Self {
        let (tasks, doorbell) = Default::default();
        Self { handle: handle.clone(), transports: transports.clone(), rdma, limiters, tasks, doorbell }
    }

    /// Routes from the node `here` to all paths of a socket's volume.
    fn routes(&self, socket: &DesiredSocket, here: &str) -> Vec<Route> {
        let mut routes = Vec::new();
        for target in &socket.targets {
            if target.node == here {
                routes.push(local_queue::route(&self.transports.target));
            } else {
                routes.extend(self.rdma.routes(&target.rdma_addresses));
                routes.extend(HostTransport::Tcp.routes(&target.addresses));
            }
        }
        routes
    }
}

impl Exporter for SocketExporter {
    fn export(&self, _: Export) -> Result<(), ExportError> {
        Ok(())
    }

    fn is_optional(&self) -> bool {
        true
    }

    fn is_draining(&self, _: VolumeId) -> bool {
        false
    }

    fn withdraw(&self, _: VolumeId, _: Withdrawal) -> LocalFuture<Result<(), ExportError>> {
        Box::pin(async { Ok(()) })
    }

    fn reconcile(&self, desired: &DesiredNode) -> Instant {
        let spec = |socket: &DesiredSocket| {
            let routes = self.routes(socket, &desired.node);
            (socket.volume, Arc::new(SocketSpec { socket: socket.clone(), routes }))
        };
        let mut specs: BTreeMap<_, _> = desired.sockets.iter().map(spec).collect();
        let (mut tasks, siblings) = (self.tasks.borrow_mut(), &self.transports.siblings);
        // A task keeps its entry until it has ended, because its successor listens at the same path.
        tasks.retain(|volume, task| {
            let mut mail = task.mailbox.lock();
            if mail.report.is_some() {
                mail.spec = specs.remove(volume).filter(|_| mail.spec.is_some());
            }
            mail.report.is_some()
        });
        for (volume, spec) in specs {
            let load = |reactor: &usize| tasks.values().filter(|task| task.reactor == *reactor).count();
            let reactor = (0..=siblings.len()).min_by_key(load).unwrap_or_default();
            let remote = siblings.get(reactor).cloned().unwrap_or_else(|| self.handle.remote());
            let mailbox = Mailbox::new(spec, Arc::clone(&self.doorbell));
            let (shared, server) = (mailbox.clone(), Arc::clone(&self.transports.sockets));
            let limiter = self.limiters.get(volume, Site::Socket);
            let start =
                |handle: &Handle| drop(handle.spawn(task::run(handle.clone(), server, shared, limiter)));
            if remote.post(start).is_err() {
                return next_tick(self.handle.now());
            }
            tasks.insert(volume, SocketTask { reactor, mailbox });
        }
        Instant::FAR_FUTURE
    }

    fn report(&self, report: &mut NodeReport) {
        let tasks = self.tasks.borrow();
        for socket in &mut report.sockets {
            if let Some(own) = tasks.get(&socket.volume).and_then(|task| task.mailbox.lock().report.clone()) {
                *socket = own;
            }
        }
    }

    fn poll_changed(&self, context: &Context<'_>) -> Poll<()> {
        self.doorbell.poll(context)
    }

    fn socket_transports(&self) -> BTreeMap<VolumeId, &'static str> {
        let tasks = self.tasks.borrow();
        tasks.iter().filter_map(|(volume, task)| Some((*volume, task.mailbox.lock().transport?))).collect()
    }
}
