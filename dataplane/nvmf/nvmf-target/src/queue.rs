//! Queue of one connection: interprets the commands that a transport brings.

mod authenticate;
mod connect;
mod secure_channel;

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Waker;

use basalt_bdev::Operation;
use basalt_clock::Instant;
use basalt_ids::Epoch;
use basalt_nvme_wire::fabrics::{self, ConnectData};
use basalt_nvme_wire::opcode::{Admin, Io};
use basalt_nvme_wire::{Sgl, Sqe, Status};
use basalt_nvmf_auth::AuthCommand;
use basalt_nvmf_transport::{CommandId, ControllerId, Endpoint, QueueId, TransportLimits};
use basalt_reactor::Handle;

use self::authenticate::Authenticator;
use self::connect::{Candidate, Joining};
pub use self::connect::{ConnectError, Refusal};
use self::secure_channel::SecureChannel;
use crate::abort::{AbortInbox, AbortRequest, QueuesEnd};
use crate::controller::Controller;
use crate::fused::Pairing;
use crate::io::IoContext;
use crate::link::ControllerLink;
use crate::namespace::Namespace;
use crate::reply::{Reply, Step};
use crate::reservation::{KnownRights, Pending};
use crate::subsystem::Subsystem;
use crate::target::Target;

/// Answer to commands of a queue that has ended, until its connection closes: a path error, for which hosts
/// take another path or wait for this one to come back. Linux fails a command to the application that is
/// answered with any other error six times, which takes no time (drivers/nvme/host/core.c,
/// `nvme_decide_disposition`).
pub(crate) const QUEUE_OVER: Status = Status::INTERNAL_PATH_ERROR;

/// Event of a queue for its transport.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Activity {
    /// No change.
    Unchanged,
    /// The table of namespaces changed: slots mean other namespaces now.
    Namespaces,
    /// A Connect that had to wait, or its authentication, has succeeded.
    Connected,
    /// The queue is over: close the connection.
    Over,
}

/// Parameters that Connect negotiated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Shape {
    entries: u32,
    flow_control: bool,
}

#[derive(Debug)]
enum Role {
    /// Before Connect.
    Fresh,
    /// Connect is answered, and takes effect once the host has authenticated.
    Authenticating(Box<Candidate>),
    /// Connect waits for an earlier queue to end.
    Joining(Box<Joining>),
    Admin(Box<Controller>),
    Io(IoQueue),
    /// Disconnect is pending until nothing of the queue is under way. Until then the queue identifier is
    /// taken.
    Leaving {
        _queue: IoQueue,
        command: CommandId,
        ended: Arc<AtomicBool>,
    },
    /// Disconnected by command, or refused permanently.
    Ended,
}

#[derive(Debug)]
struct IoQueue {
    id: QueueId,
    subsystem: Arc<Subsystem>,
    link: Arc<ControllerLink>,
    /// Count of controller resets that the queue belongs to.
    resets: u32,
    version: u64,
    namespaces: Arc<[Arc<Namespace>]>,
    write_through: bool,
    rights: KnownRights,
    pairing: Pairing,
    reservations: Pending,
}

impl IoQueue {
    fn context(&self, limits: TransportLimits) -> IoContext<'_> {
        let transfer_bytes_max = limits.transfer_bytes_max;
        let has_epoch = self.link.has_epoch();
        IoContext {
            namespaces: &self.namespaces,
            rights: &self.rights,
            transfer_bytes_max,
            has_epoch,
            challenged: self.link.challenge().is_some(),
            rule: &self.link.rule,
            write_through: self.write_through,
        }
    }
}

impl Drop for IoQueue {
    fn drop(&mut self) {
        self.link.leave(self.id, self.resets);
    }
}

/// Queue of a controller, or a connection before its Connect. Lives on one reactor.
#[derive(Debug)]
pub struct Queue {
    target: Arc<Target>,
    limits: TransportLimits,
    /// The address of the host.
    peer: Option<IpAddr>,
    waker: Option<Waker>,
    /// True if the transport has no room for another host.
    is_for_links: bool,
    role: Role,
    shape: Shape,
    /// Of a connected queue, also when it was disconnected: its commands may still be with devices. Dropped
    /// after the role, which ends the controller.
    inbox: Option<Arc<AbortInbox>>,
    /// The answer to a Connect or an Authentication Send that had to wait.
    answered: Option<(CommandId, Reply)>,
    /// The Connect that was refused last.
    refusal: Option<Refusal>,
    /// Reactor that a transaction takes its secrets and its helper thread from.
    handle: Option<Handle>,
    /// Present from a Connect on whose host has credentials.
    authenticator: Option<Box<Authenticator>>,
    channel: SecureChannel,
}

impl Queue {
    /// The queue of a fresh connection.
    pub fn new(target: Arc<Target>, limits: TransportLimits) -> Self {
        // Until Connect there is one command.
        Self {
            target,
            limits,
            peer: None,
            waker: None,
            is_for_links: false,
            role: Role::Fresh,
            shape: Shape { entries: 2, flow_control: true },
            inbox: None,
            answered: None,
            refusal: None,
            handle: None,
            authenticator: None,
            channel: SecureChannel::default(),
        }
    }

    /// Notes that the host has reached this machine at `here`: where discovery sends it for what listens on
    /// all addresses. Without it, a subsystem that has listeners of its own refuses the host.
    #[must_use]
    pub fn reached_at(mut self, here: Option<SocketAddr>) -> Self {
        self.channel.reached = here.map(|address| Endpoint { transport: self.limits.kind, address });
        self
    }

    /// Notes the address of the host. Without one, a host that is bound to addresses is refused.
    #[must_use]
    pub fn coming_from(mut self, peer: Option<IpAddr>) -> Self {
        self.peer = peer;
        self
    }

    /// Sets the waker for answered calls. The transport then calls [`Queue::next_event`]. Calls are too
    /// frequent for [`Target::version`], which makes every queue refresh.
    #[must_use]
    pub fn woken_by(mut self, waker: Waker) -> Self {
        self.waker = Some(waker);
        self
    }

    /// Lets hosts authenticate, with the generator and the helper thread of this reactor. Without it, a host
    /// that has credentials is refused.
    #[must_use]
    pub fn authenticating_on(mut self, handle: &Handle) -> Self {
        self.handle = Some(handle.clone());
        self
    }

    /// With `is_for_links`, a Connect to anything but a replica's subsystem is refused, and ends the queue.
    #[must_use]
    pub fn only_for_links(mut self, is_for_links: bool) -> Self {
        self.is_for_links = is_for_links;
        self
    }

    /// True for a connected queue of a replica's subsystem.
    pub fn serves_member(&self) -> bool {
        match &self.role {
            Role::Admin(controller) => controller.subsystem().handler().is_some(),
            Role::Io(queue) => queue.subsystem.handler().is_some(),
            Role::Fresh | Role::Authenticating(_) | Role::Joining(_) | Role::Leaving { .. } | Role::Ended => {
                false
            }
        }
    }

    /// Entries of the queue as Connect said; commands beyond are a violation by the host.
    pub fn entries(&self) -> u32 {
        self.shape.entries
    }

    /// True if the host follows the submission queue head; if not, completions may be left out where the
    /// transport can say success otherwise (TCP 3.3.2.2).
    pub fn has_flow_control(&self) -> bool {
        self.shape.flow_control
    }

    /// True once Connect has succeeded, with its authentication if it needs one.
    pub fn is_connected(&self) -> bool {
        matches!(self.role, Role::Admin(_) | Role::Io(_))
    }

    /// True until the queue is connected for the first time.
    pub fn awaits_connect(&self) -> bool {
        matches!(self.role, Role::Fresh | Role::Authenticating(_) | Role::Joining(_))
    }

    /// True for the admin queue of a controller.
    pub fn is_admin(&self) -> bool {
        matches!(self.role, Role::Admin(_))
    }

    /// True for a connected I/O queue.
    pub fn is_io(&self) -> bool {
        matches!(self.role, Role::Io(_))
    }

    /// Status of a command whose data does not match its digest.
    ///
    /// A program may change its buffer during each attempt. Linux repeats a command five times, but without
    /// limit after a path error (`nvme_decide_disposition` in drivers/nvme/host/core.c). So attached hosts,
    /// whose rule has an identifier, get a path error instead of the status of the specification.
    pub fn status_of_damage(&self) -> Status {
        match &self.role {
            Role::Io(queue) if queue.link.rule.id.is_some() && !self.serves_member() => {
                Status::INTERNAL_PATH_ERROR
            }
            _ => Status::TRANSIENT_TRANSPORT,
        }
    }

    /// The controller's identifier once connected.
    pub fn controller_id(&self) -> Option<ControllerId> {
        match &self.role {
            Role::Admin(controller) => Some(controller.link().id),
            Role::Io(queue) => Some(queue.link.id),
            Role::Fresh | Role::Authenticating(_) | Role::Joining(_) | Role::Leaving { .. } | Role::Ended => {
                None
            }
        }
    }

    /// Key of an I/O queue's controller. Unlike its ID, no other controller has it while the queue exists.
    #[must_use]
    pub fn controller_key(&self) -> Option<usize> {
        let Role::Io(queue) = &self.role else { return None };
        Some(Arc::as_ptr(&queue.link).addr())
    }

    /// Epoch at which an I/O queue opens devices: that of its association. A replica's device is bound to one
    /// association, and needs none.
    pub fn epoch(&self) -> Option<Epoch> {
        match &self.role {
            Role::Io(queue) => queue.link.association.epoch.filter(|_| !self.serves_member()),
            Role::Fresh
            | Role::Authenticating(_)
            | Role::Joining(_)
            | Role::Admin(_)
            | Role::Leaving { .. }
            | Role::Ended => None,
        }
    }

    /// The namespaces that [`NamespaceSlot`](crate::NamespaceSlot)s mean; empty for queues that run no I/O.
    pub fn namespaces(&self) -> &[Arc<Namespace>] {
        match &self.role {
            Role::Io(queue) => &queue.namespaces,
            Role::Fresh
            | Role::Authenticating(_)
            | Role::Joining(_)
            | Role::Admin(_)
            | Role::Leaving { .. }
            | Role::Ended => &[],
        }
    }

    /// Interprets a command whose data has not been taken from the host.
    pub fn command(&mut self, now: Instant, sqe: &Sqe) -> Step {
        match &mut self.role {
            Role::Io(queue) if !queue.link.holds(queue.resets) => Step::complete(QUEUE_OVER),
            Role::Io(queue) if sqe.opcode != Admin::Fabrics.code() => {
                queue.link.note_traffic();
                let context = IoContext {
                    namespaces: &queue.namespaces,
                    rights: &queue.rights,
                    transfer_bytes_max: self.limits.transfer_bytes_max,
                    has_epoch: queue.link.has_epoch(),
                    challenged: queue.link.challenge().is_some(),
                    rule: &queue.link.rule,
                    write_through: queue.write_through,
                };
                if sqe.is_plain() && queue.pairing.is_idle() {
                    context.command(sqe)
                } else {
                    queue.pairing.command(&context, sqe)
                }
            }
            Role::Io(_) => self.fabrics_on_io(sqe),
            Role::Admin(_) if AuthCommand::matches(sqe) => self.authenticate(sqe, None),
            Role::Admin(controller) => controller.command(now, sqe, None),
            Role::Authenticating(_) => self.authenticate(sqe, None),
            Role::Fresh => self.first(sqe),
            Role::Joining(_) => Step::complete(Status::COMMAND_SEQUENCE_ERROR),
            Role::Leaving { .. } | Role::Ended => Step::complete(QUEUE_OVER),
        }
    }

    /// Interprets a command whose data was taken as [`Step::ReceiveData`] said.
    pub fn command_with_data(&mut self, now: Instant, sqe: &Sqe, data: &[u8]) -> Step {
        match &mut self.role {
            Role::Io(queue) if !queue.link.holds(queue.resets) => Step::complete(QUEUE_OVER),
            Role::Io(queue) if sqe.opcode == Io::DatasetManagement.code() => {
                queue.context(self.limits).with_ranges(sqe, data)
            }
            Role::Io(_) | Role::Admin(_) if AuthCommand::matches(sqe) => self.authenticate(sqe, Some(data)),
            Role::Authenticating(_) => self.authenticate(sqe, Some(data)),
            Role::Io(queue) => {
                let context = IoContext {
                    namespaces: &queue.namespaces,
                    rights: &queue.rights,
                    transfer_bytes_max: self.limits.transfer_bytes_max,
                    has_epoch: queue.link.has_epoch(),
                    challenged: queue.link.challenge().is_some(),
                    rule: &queue.link.rule,
                    write_through: queue.write_through,
                };
                context.reserve(queue.link.association.host.id, &mut queue.reservations, sqe, data)
            }
            Role::Admin(controller) => controller.command(now, sqe, Some(data)),
            Role::Fresh => self.connect(now, sqe, data),
            Role::Joining(_) => Step::complete(Status::COMMAND_SEQUENCE_ERROR),
            Role::Leaving { .. } | Role::Ended => Step::complete(QUEUE_OVER),
        }
    }

    /// Checks again a block command that waited for its data: a reservation, an access state, a reset or the
    /// queue's end may keep it out since.
    ///
    /// # Errors
    /// The status that it ends with.
    pub fn may_run(&self, namespace: &Namespace, operation: Operation) -> Result<(), Status> {
        match &self.role {
            Role::Io(queue) if queue.link.holds(queue.resets) => {
                queue.context(self.limits).may_run(namespace, operation)
            }
            Role::Io(_) | Role::Leaving { .. } | Role::Ended => Err(QUEUE_OVER),
            Role::Fresh | Role::Authenticating(_) | Role::Joining(_) | Role::Admin(_) => Ok(()),
        }
    }

    /// Takes the abort requests that arrived since the last call. Call it when [`Target::version`] has grown.
    /// Drop a request once none of its commands can reach the namespace.
    pub fn take_abort_requests(&mut self) -> Vec<AbortRequest> {
        self.inbox.as_ref().map_or_else(Vec::new, |inbox| inbox.take())
    }

    /// Ends the controller because a liveness check found that its host has disconnected. The transport then
    /// closes the connection.
    pub fn host_has_left(&mut self, order: &AbortRequest) {
        if let Role::Admin(controller) = &self.role {
            controller.host_has_left(order);
        }
    }

    /// Notes that data of a command comes from the host: a sign of life as commands are.
    pub fn note_data(&self) {
        match &self.role {
            Role::Io(queue) => queue.link.note_traffic(),
            Role::Admin(controller) => controller.link().note_traffic(),
            Role::Fresh | Role::Authenticating(_) | Role::Joining(_) | Role::Leaving { .. } | Role::Ended => {
            }
        }
    }

    /// Notes a command that the transport answers with `status` by itself: call instead of
    /// [`Queue::command`].
    pub fn skip(&mut self, sqe: &Sqe, status: Status) {
        if let Role::Io(queue) = &mut self.role {
            queue.pairing.skip(sqe, status);
        }
    }

    /// Notes that the first half of a fused pair ended with `status` before its second half came, for want of
    /// its data.
    pub fn fail_first(&mut self, status: Status) {
        if let Role::Io(queue) = &mut self.role {
            queue.pairing.fail_first(status);
        }
    }

    /// Status of the first half of a fused pair that waited, if the last command ended it: call after
    /// [`Queue::command`] and [`Queue::skip`] while one waits.
    pub fn broken_first(&mut self) -> Option<Reply> {
        match &mut self.role {
            Role::Io(queue) => queue.pairing.take_broken().map(Reply::status),
            // Disconnected.
            Role::Fresh
            | Role::Authenticating(_)
            | Role::Joining(_)
            | Role::Admin(_)
            | Role::Leaving { .. }
            | Role::Ended => Some(Reply::status(Status::ABORTED_MISSING_FUSED.dnr())),
        }
    }

    /// Completes the next pending command that has come to its end, by an event or by a store: call after
    /// commands and after [`Queue::refresh`].
    pub fn next_event(&mut self) -> Option<(CommandId, Reply)> {
        if let Some(answered) = self.answered.take() {
            return Some(answered);
        }
        match &mut self.role {
            Role::Admin(controller) => controller.next_event(),
            Role::Io(queue) => queue.reservations.next(),
            Role::Leaving { command, ended, .. } if ended.load(Ordering::Acquire) => {
                let command = *command;
                self.role = Role::Ended;
                Some((command, Reply::SUCCESS))
            }
            Role::Fresh | Role::Authenticating(_) | Role::Joining(_) | Role::Leaving { .. } | Role::Ended => {
                None
            }
        }
    }

    /// Takes an Asynchronous Event Request back without an answer; true if it was outstanding.
    pub fn cancel_event_request(&mut self, command: CommandId) -> bool {
        match &mut self.role {
            Role::Admin(controller) => controller.cancel_event_request(command),
            _ => false,
        }
    }

    /// Applies changes of the configuration. Call it when [`Target::version`] has grown, and periodically,
    /// since devices may be resized.
    pub fn refresh(&mut self) -> Activity {
        self.refresh_secure_channel();
        if self.refresh_authentication() == Activity::Connected {
            return Activity::Connected;
        }
        match &mut self.role {
            Role::Fresh | Role::Authenticating(_) | Role::Leaving { .. } => Activity::Unchanged,
            Role::Joining(_) => self.join_again(),
            // The last answer goes out first.
            Role::Ended if self.answered.is_some() => Activity::Unchanged,
            Role::Ended => Activity::Over,
            Role::Admin(controller) if controller.link().is_gone() => Activity::Over,
            Role::Admin(controller) => {
                controller.refresh();
                Activity::Unchanged
            }
            Role::Io(queue) if !queue.link.holds(queue.resets) => Activity::Over,
            Role::Io(queue) => {
                let version = queue.subsystem.version();
                if version == queue.version {
                    return Activity::Unchanged;
                }
                queue.version = version;
                queue.write_through = queue.subsystem.writes_through();
                let namespaces = queue.subsystem.namespaces_of(&queue.link);
                if Arc::ptr_eq(&namespaces, &queue.namespaces) {
                    return Activity::Unchanged;
                }
                queue.namespaces = namespaces;
                queue.rights = KnownRights::new(queue.link.association.host.id, queue.namespaces.len());
                Activity::Namespaces
            }
        }
    }

    /// Checks the keep alive timeout, and applies changes of the configuration.
    pub fn tick(&mut self, now: Instant) -> Activity {
        if let Role::Admin(controller) = &mut self.role {
            controller.subsystem().end_outages(now);
            if controller.is_expired(now) || controller.may_disconnect(now) {
                return Activity::Over;
            }
            controller.probe(now);
        }
        self.refresh()
    }

    fn fabrics_on_io(&mut self, sqe: &Sqe) -> Step {
        if let Role::Io(queue) = &mut self.role {
            queue.pairing.interrupt();
        }
        if !sqe.is_plain() {
            return Step::refuse(Status::INVALID_FIELD);
        }
        match fabrics::Command::parse(sqe) {
            fabrics::Command::Disconnect { format: 0 } => {
                self.leave(CommandId(sqe.command_id.get()));
                Step::Pending
            }
            fabrics::Command::Disconnect { .. } => Step::refuse(Status::CONNECT_INCOMPATIBLE_FORMAT),
            fabrics::Command::Connect(_) => Step::complete(Status::COMMAND_SEQUENCE_ERROR),
            // Properties are reached through the admin queue (oF 3.4).
            fabrics::Command::PropertyGet { .. } | fabrics::Command::PropertySet { .. } => {
                Step::refuse(Status::INVALID_FIELD)
            }
            fabrics::Command::Other(_) if AuthCommand::matches(sqe) => self.authenticate(sqe, None),
            fabrics::Command::Other(_) => Step::refuse(Status::INVALID_OPCODE),
        }
    }

    /// Ends the I/O queue as its host asked: the command is pending until nothing of the queue is under way.
    fn leave(&mut self, command: CommandId) {
        if let Role::Io(queue) = std::mem::replace(&mut self.role, Role::Ended) {
            let inboxes: Vec<_> = self.inbox.iter().cloned().collect();
            let ended = QueuesEnd::order(&inboxes, self.target.changes());
            self.role = Role::Leaving { _queue: queue, command, ended };
        }
    }

    /// Interprets the first command, which must be Connect (oF 3.3).
    fn first(&self, sqe: &Sqe) -> Step {
        let is_connect = sqe.opcode == Admin::Fabrics.code()
            && matches!(fabrics::Command::parse(sqe), fabrics::Command::Connect(_));
        if !is_connect {
            return Step::complete(Status::COMMAND_SEQUENCE_ERROR);
        }
        if !sqe.is_plain() {
            return Step::refuse(Status::INVALID_FIELD);
        }
        let length = size_of::<ConnectData>();
        match Sgl::parse(&sqe.sgl) {
            Ok(sgl) if sgl.length() as usize == length => Step::ReceiveData { length: sgl.length() },
            Ok(_) => Step::refuse(Status::SGL_LENGTH_INVALID),
            Err(_) => Step::refuse(Status::SGL_TYPE_INVALID),
        }
    }
}
