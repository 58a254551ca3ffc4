//! A controller that a host is connected to.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::net::SocketAddr;
use std::rc::Rc;
use std::task::{Poll, Waker};
use std::time::Duration;

use basalt_dma::{Buffer, Payload};
use basalt_nvme_wire::fabrics::{Command as Fabrics, DISCOVERY_NQN};
use basalt_nvme_wire::log::AsyncEvent;
use basalt_nvme_wire::opcode::Admin;
use basalt_nvme_wire::pdu::Digests;
use basalt_nvme_wire::register::{Configuration, Property};
use basalt_nvme_wire::{ConnectField, Cqe, Sqe};
use basalt_nvmf_host::{
    Bringup, BringupError, Command, ConnectRefusal, ControllerFacts, Data, Discover, DiscoveredSubsystem,
    HostOptions, HostTransport, Next, QueueError, QueueSetup, Route,
};
use basalt_nvmf_transport::{ControllerId, Nqn, QueueId};
use basalt_reactor::{Handle, Task};
use basalt_stream::{AnySocket, Traffic, connect_shared};

use super::admin::{AsyncQueue, STAGING_BYTES};
use super::any_connection::AnyConnection;
use super::authenticate::{after_connect, authenticate};
use super::connection::{Connection, name_of};
use super::io_queue::IoQueue;
use crate::sharing::GREETING;

/// Settings of a host's connections to one controller.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TcpHostOptions {
    /// Address at which the controller listens.
    pub address: SocketAddr,
    /// Settings of the host.
    pub host: HostOptions,
    /// Digests that are asked for. Only TCP has them.
    pub digests: Digests,
}

impl TcpHostOptions {
    /// Settings for the address and the transport of a route.
    #[must_use]
    pub fn over(route: &Route, host: &HostOptions, digests: Digests) -> Self {
        let host = HostOptions { transport: route.transport.clone(), ..host.clone() };
        Self { address: route.address, host, digests }
    }
}

/// Commands outstanding on an admin queue: one less than its entries.
const ADMIN_DEPTH: u16 = 31;
/// Data that a command capsule of an admin queue carries (TCP 3.3.1).
const ADMIN_IN_CAPSULE_BYTES: u32 = 8192;
/// Bytes that one receive brings on queues of which a node has thousands. Larger data goes straight to its
/// buffer.
const SMALL_STAGING_BYTES: usize = 16 << 10;
/// Interval between polls of a controller that is not ready yet.
const READY_POLL: Duration = Duration::from_millis(10);
/// Polls after which the controller is given up.
const READY_POLLS_MAX: u32 = 1500;

/// Reports of a controller since it was last asked.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ControllerEvents {
    /// Asynchronous events, each kind once.
    pub events: Vec<AsyncEvent>,
}

/// State that the parts of a controller share.
#[derive(Debug, Default)]
pub(crate) struct Shared {
    /// Reason why the controller is over.
    pub(crate) over: Cell<Option<QueueError>>,
    events: RefCell<Vec<AsyncEvent>>,
    /// Task that waits for events.
    listener: RefCell<Option<Waker>>,
}

impl Shared {
    fn end(&self, error: QueueError) {
        self.over.set(self.over.get().or(Some(error)));
        self.wake_listener();
    }

    fn wake_listener(&self) {
        if let Some(listener) = self.listener.take() {
            listener.wake();
        }
    }
}

/// A controller that this host is connected to. Dropping it closes its connections.
pub struct Controller {
    pub(super) admin: AsyncQueue,
    facts: ControllerFacts,
    shared: Rc<Shared>,
    timeout: Duration,
    /// Keep alive and events.
    background: Vec<Task<()>>,
}

/// Connects to a controller and to its I/O queues.
///
/// # Errors
/// The reason why it cannot be used.
pub async fn connect(
    handle: &Handle,
    options: &TcpHostOptions,
) -> Result<(Controller, Vec<IoQueue>), BringupError> {
    let controller = connect_admin(handle, options).await?;
    let staging = Rc::new(RefCell::new(Buffer::zeroed(STAGING_BYTES)));
    let mut queues = Vec::new();
    for number in 1..=controller.facts.io_queues {
        let connection = join(handle, options, &controller.facts, QueueId(number)).await?;
        queues.push(IoQueue::new(connection, Rc::clone(&staging), Rc::clone(&controller.shared)));
    }
    Ok((controller, queues))
}

/// Connects to a controller, and leaves its I/O queues to [`connect_queue`].
///
/// # Errors
/// The reason why it cannot be used.
pub async fn connect_admin(handle: &Handle, options: &TcpHostOptions) -> Result<Controller, BringupError> {
    let admin = open(handle, options, None, ADMIN_DEPTH).await?;
    let facts = bring_up(handle, &admin, &options.host).await?;
    let timeout = options.host.command_timeout;
    let mut controller = Controller { admin, facts, shared: Rc::default(), timeout, background: Vec::new() };
    controller.run_background(handle, options.host.keep_alive);
    Ok(controller)
}

/// Connects an I/O queue of a controller that may live on another reactor. The caller closes it when the
/// controller is over.
///
/// # Errors
/// The reason why it cannot be used.
pub async fn connect_queue(
    handle: &Handle,
    options: &TcpHostOptions,
    facts: &ControllerFacts,
    id: QueueId,
) -> Result<IoQueue, BringupError> {
    let connection = join(handle, options, facts, id).await?;
    Ok(IoQueue::new(connection, Rc::new(RefCell::new(Buffer::zeroed(SMALL_STAGING_BYTES))), Rc::default()))
}

async fn join(
    handle: &Handle,
    options: &TcpHostOptions,
    facts: &ControllerFacts,
    id: QueueId,
) -> Result<AnyConnection, BringupError> {
    let entries = options.host.io_queue_entries.min(facts.queue_entries_max);
    let queue = open(handle, options, Some((facts.id, id)), entries - 1).await?;
    let command = options.host.connect(id, Some(facts.id), entries);
    let command = command.map_err(|_| BringupError::Nonsense { step: "Connect" })?;
    let (cqe, _) = run(&queue, command, options.host.command_timeout).await?;
    if !cqe.status().is_success() {
        return Err(BringupError::Connect(Box::new(ConnectRefusal::new(&options.host, id, &cqe))));
    }
    after_connect(&queue, &options.host, &cqe).await?;
    let mut connection = queue.into_connection().ok_or(QueueError::ClosedHere)?;
    connection.set_in_capsule_max(facts.in_capsule_bytes);
    Ok(connection)
}

/// Asks whether the target still has this host's controller `id`, which was connected with the same options.
/// Until it is gone, commands that the network has held back may run. The question is a Connect for a queue
/// that was never granted, so it changes nothing.
///
/// # Errors
/// The reason why there is no answer to the question.
pub(super) async fn has_controller(
    handle: &Handle,
    options: &TcpHostOptions,
    id: ControllerId,
) -> Result<bool, BringupError> {
    let queue = QueueId(options.host.io_queues.saturating_add(1));
    let command = options.host.connect(queue, Some(id), 2);
    let command = command.map_err(|_| BringupError::Nonsense { step: "Connect" })?;
    let (cqe, _) =
        run(&open(handle, options, Some((id, queue)), 1).await?, command, options.host.command_timeout)
            .await?;
    let refusal = ConnectRefusal::new(&options.host, queue, &cqe);
    match refusal.field {
        // The identifier is free, or another host's by now.
        Some(ConnectField::ControllerId | ConnectField::HostId) => Ok(false),
        Some(ConnectField::QueueId) => Ok(true),
        _ if cqe.status().is_success() => Ok(true),
        _ => Err(BringupError::Connect(Box::new(refusal))),
    }
}

/// Reads the discovery log page of the discovery controller at `options.address`.
///
/// # Errors
/// The reason why it cannot be read.
pub async fn discover(
    handle: &Handle,
    options: &TcpHostOptions,
) -> Result<Vec<DiscoveredSubsystem>, BringupError> {
    let mut options = options.clone();
    options.host.subsystem =
        Nqn::new(DISCOVERY_NQN).map_err(|_| BringupError::Nonsense { step: "Connect" })?;
    options.host.keep_alive = Duration::ZERO;
    // Credentials belong to a subsystem with namespaces.
    (options.host.credentials, options.host.tls) = (None, None);
    let admin = open(handle, &options, None, ADMIN_DEPTH).await?;
    bring_up(handle, &admin, &options.host).await?;
    let mut discover = Discover::new();
    while let Next::Send(command) = discover.ask() {
        let (cqe, data) = run(&admin, command, options.host.command_timeout).await?;
        discover.answer(&cqe, &data)?;
    }
    Ok(discover.found().to_vec())
}

/// Begins to connect an I/O queue of a controller, or without one an admin queue.
async fn open(
    handle: &Handle,
    options: &TcpHostOptions,
    io: Option<(ControllerId, QueueId)>,
    depth: u16,
) -> Result<AsyncQueue, BringupError> {
    let (address, (controller, id)) = (options.address, io.unzip());
    let connection = match &options.host.transport {
        HostTransport::Tcp => {
            let traffic = if io.is_some() { Traffic::Data } else { Traffic::Control };
            let socket = open_socket(handle, options, traffic).await?;
            let wire = crate::tls::connect(socket, handle, &options.host)?;
            AnyConnection::Tcp(Connection::new(wire, options.digests, depth, ADMIN_IN_CAPSULE_BYTES))
        }
        HostTransport::Other(_) if options.host.tls.is_some() => {
            return Err(QueueError::Socket("only TCP has TLS: use a TCP address").into());
        }
        HostTransport::Other(connector) => {
            let setup = QueueSetup { address, id: id.unwrap_or(QueueId::ADMIN), controller, depth };
            AnyConnection::Other(connector.connect(handle, setup)?)
        }
    };
    Ok(AsyncQueue::new(handle, connection, SMALL_STAGING_BYTES))
}

async fn open_socket(
    handle: &Handle,
    options: &TcpHostOptions,
    traffic: Traffic,
) -> Result<AnySocket, QueueError> {
    let opened = if options.host.shares_connections {
        let connecting = connect_shared(handle, options.address, traffic, &GREETING);
        handle.timeout(options.host.command_timeout, connecting).await.ok_or(QueueError::TimedOut)?
    } else {
        handle.connect(options.address).map(AnySocket::Dedicated)
    };
    opened.map_err(|error| QueueError::Socket(name_of(error)))
}

async fn bring_up(
    handle: &Handle,
    admin: &AsyncQueue,
    options: &HostOptions,
) -> Result<ControllerFacts, BringupError> {
    let mut bringup = Bringup::new(options.clone());
    let mut waits = 0;
    loop {
        match bringup.ask()? {
            Next::Send(command) => {
                let (cqe, data) = run(admin, command, options.command_timeout).await?;
                let is_connect = bringup.is_connecting();
                bringup.answer(&cqe, &data)?;
                if is_connect {
                    after_connect(admin, options, &cqe).await?;
                }
            }
            Next::Wait if waits >= READY_POLLS_MAX => return Err(BringupError::NotReady),
            Next::Wait => {
                waits += 1;
                handle.sleep(READY_POLL).await;
            }
            Next::Done => return Ok(bringup.facts().clone()),
        }
    }
}

pub(super) async fn run(
    admin: &AsyncQueue,
    command: Command,
    timeout: Duration,
) -> Result<(Cqe, Vec<u8>), BringupError> {
    let gives = matches!(command.data, Data::ToHost(_));
    let outcome = admin.run(command, Some(timeout)).await?;
    let data = if gives { outcome.payload.to_vec() } else { Vec::new() };
    Ok((outcome.result?, data))
}

impl Controller {
    /// Facts that were learnt when it was connected.
    #[must_use]
    pub fn facts(&self) -> &ControllerFacts {
        &self.facts
    }

    /// Reason why it is over, if it is: its queues are too.
    #[must_use]
    pub fn over(&self) -> Option<QueueError> {
        self.shared.over.get().or_else(|| self.admin.over())
    }

    /// Reports since the last call.
    #[must_use]
    pub fn take_events(&self) -> ControllerEvents {
        ControllerEvents { events: std::mem::take(&mut *self.shared.events.borrow_mut()) }
    }

    /// Runs an admin command; answers its completion and the data that it gave.
    ///
    /// # Errors
    /// The reason why there is no completion.
    pub async fn admin(&self, command: Command) -> Result<(Cqe, Payload), QueueError> {
        let outcome = self.admin.run(command, Some(self.timeout)).await?;
        outcome.result.map(|cqe| (cqe, outcome.payload))
    }

    /// Authenticates the admin queue again, with the credentials of `options`.
    ///
    /// # Errors
    /// The cause. The target then ends the controller.
    pub async fn reauthenticate(&self, options: &HostOptions) -> Result<(), BringupError> {
        authenticate(&self.admin, options).await
    }

    /// Waits for events, and takes them. One task may wait at a time.
    ///
    /// # Errors
    /// The reason why the controller is over.
    pub async fn next_events(&self) -> Result<ControllerEvents, QueueError> {
        poll_fn(|context| match (self.over(), self.take_events()) {
            (Some(error), _) => Poll::Ready(Err(error)),
            (None, taken) if taken.events.is_empty() => {
                self.shared.listener.replace(Some(context.waker().clone()));
                Poll::Pending
            }
            (None, taken) => Poll::Ready(Ok(taken)),
        })
        .await
    }

    /// Closes the connections without a shutdown notification. Outstanding commands fail.
    pub fn close(&self) {
        self.shared.end(QueueError::ClosedHere);
        self.admin.end(QueueError::ClosedHere);
    }

    /// Tells the controller that the host goes (CC.SHN, Base 3.6.1), so that nobody waits for its keep alive.
    ///
    /// # Errors
    /// The reason why the controller was not told.
    pub async fn shut_down(&self) -> Result<(), QueueError> {
        let value = u64::from(Configuration::ENABLE.0 | Configuration::SHUTDOWN_NORMAL);
        let offset = Property::Configuration as u32;
        let sqe = Fabrics::PropertySet { wide: false, offset, value }.emit(0);
        self.admin(Command { sqe, data: Data::None }).await?;
        self.close();
        Ok(())
    }

    fn run_background(&mut self, handle: &Handle, keep_alive: Duration) {
        if keep_alive > Duration::ZERO {
            let (admin, shared, clock) = (self.admin.clone(), Rc::clone(&self.shared), handle.clone());
            self.background.push(handle.spawn(async move {
                // Half of the timeout leaves room for a lost one. Controllers share a beat, and so a wake-up.
                let period = u64::try_from(keep_alive.as_nanos() / 2).unwrap_or(u64::MAX).max(1);
                while shared.over.get().is_none() {
                    clock.sleep(Duration::from_nanos(period - clock.now().as_nanos() % period)).await;
                    let command = Command { sqe: Sqe::new(Admin::KeepAlive.code(), 0), data: Data::None };
                    if let Err(error) = admin.run(command, Some(keep_alive)).await.and_then(|o| o.result) {
                        admin.end(error);
                        shared.end(error);
                    }
                }
            }));
        }
        let (admin, shared) = (self.admin.clone(), Rc::clone(&self.shared));
        self.background.push(handle.spawn(async move {
            loop {
                let sqe = Sqe::new(Admin::AsyncEventRequest.code(), 0);
                match admin.run(Command { sqe, data: Data::None }, None).await.and_then(|o| o.result) {
                    Ok(cqe) if cqe.status().is_success() => {
                        let mut events = shared.events.borrow_mut();
                        if let Some(event) = AsyncEvent::parse(cqe.dw0.get())
                            && !events.contains(&event)
                        {
                            events.push(event);
                            shared.wake_listener();
                        }
                    }
                    Ok(_) => return,
                    Err(error) => return shared.end(error),
                }
            }
        }));
    }
}

impl Drop for Controller {
    fn drop(&mut self) {
        self.close();
        for task in self.background.drain(..) {
            task.abort();
        }
    }
}

impl std::fmt::Debug for Controller {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Controller").field("facts", &self.facts).finish_non_exhaustive()
    }
}
