//! A standby's side of forwarded reservation commands (docs/reference/reservations.md, "Commands on a
//! standby").
//!
//! A relay belongs to one epoch. It asks the target for a ticket, sends the command with it, and passes the
//! answer on. It never sends a command again that may have run. A command without an answer ends only once it
//! cannot begin to run any more: its ticket has expired, or the epoch has ended, for which the control plane
//! saves no further change.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use basalt_device_nvmf::{RemoteReplica, TargetLink};
use basalt_ids::Epoch;
use basalt_reactor::{Handle, Task};
use basalt_replica_wire::{CallError, ForwardAnswer, ForwardCall};
use basalt_scsi::{Forwarded, Forwarder, ReserveAnswer};
use futures::StreamExt;
use futures::channel::mpsc;

use crate::exporter::ReplicaPath;

/// Commands that wait; one more ends with BUSY.
const WAITING_MAX: usize = 64;
/// Commands in flight, each with an association. Five standbys stay below the 32 that a subsystem allows, and
/// leave room for a mirror.
const LINKS_MAX: usize = 4;
/// Time in which a command must find a target that serves. It outlasts a takeover that waits for a lease.
const REACH_TIMEOUT: Duration = Duration::from_secs(5);
/// Time for one address to give a ticket.
const DIAL_TIMEOUT: Duration = Duration::from_secs(2);
/// Pause between two attempts: at least this, and less than twice as long.
const RETRY_PAUSE_MS: u64 = 100;
/// Time for the answer. The target waits up to 10 s for the control plane.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(12);
/// Margin for the drift between the clocks of two nodes.
const DRIFT: Duration = Duration::from_millis(200);

/// Relay of one volume. Dropping it ends its commands.
pub(super) struct Relay {
    route: Rc<Route>,
    queue: Arc<Queue>,
    task: Option<Task<()>>,
}

struct Route {
    handle: Handle,
    epoch: Epoch,
    /// `None` while this node takes over, or knows no target. Commands then wait for the next relay.
    target: RefCell<Option<RemoteReplica>>,
}

/// Commands on their way from any reactor to the agent's.
struct Queue(Mutex<mpsc::Sender<Forwarded>>);

impl Forwarder for Queue {
    fn forward(&self, command: Forwarded) {
        let sent = self.0.lock().unwrap_or_else(PoisonError::into_inner).try_send(command);
        // A command that is dropped ends with BUSY.
        drop(sent);
    }
}

impl Relay {
    pub(super) fn start(handle: &Handle, path: &ReplicaPath) -> Self {
        let route =
            Rc::new(Route { handle: handle.clone(), epoch: path.epoch, target: path.target.clone().into() });
        let ((sender, commands), shared) = (mpsc::channel(WAITING_MAX), Rc::clone(&route));
        let task = handle.spawn(async move {
            commands.for_each_concurrent(LINKS_MAX, |command| shared.forward(command)).await;
        });
        Self { route, queue: Arc::new(Queue(Mutex::new(sender))), task: Some(task) }
    }

    pub(super) fn forwarder(&self) -> Arc<dyn Forwarder> {
        Arc::clone(&self.queue) as _
    }

    /// Updates the target's addresses. Returns false if the path needs another relay.
    pub(super) fn update(&self, path: &ReplicaPath) -> bool {
        let mut target = self.route.target.borrow_mut();
        let is_same = self.route.epoch == path.epoch && target.is_some() == path.target.is_some();
        if is_same {
            target.clone_from(&path.target);
        }
        is_same
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        self.task.take().into_iter().for_each(Task::abort);
    }
}

impl Route {
    async fn forward(&self, mut command: Forwarded) {
        let (handle, deadline) = (&self.handle, command.arrived + REACH_TIMEOUT);
        let is_wanted = |command: &Forwarded| !command.is_aborted() && handle.precise_now() < deadline;
        let mut attempt = 0;
        while is_wanted(&command) {
            match handle.timeout(DIAL_TIMEOUT, self.dial(attempt)).await {
                Some(Ok((link, ticket))) if is_wanted(&command) => {
                    let expiry = handle.precise_now() + ForwardCall::TICKET_LIFE + DRIFT;
                    let (initiator, cdb, list) =
                        (command.initiator.clone(), command.cdb, command.list.clone());
                    let call = ForwardCall::Reserve { ticket, initiator, cdb, list };
                    command.is_in_doubt = true;
                    match handle.timeout(ANSWER_TIMEOUT, link.call(&call)).await {
                        Some(Ok(ForwardAnswer::Ended { status, sense, data })) => {
                            return command.finish(ReserveAnswer { status, sense, data });
                        }
                        Some(Ok(ForwardAnswer::NotServing)) => command.is_in_doubt = false,
                        _ => return handle.sleep_until(expiry).await,
                    }
                }
                _ => {}
            }
            attempt += 1;
            handle.sleep(Duration::from_millis(RETRY_PAUSE_MS + handle.random_u64() % RETRY_PAUSE_MS)).await;
        }
        command.refuse();
    }

    /// Gets a ticket. Each attempt takes the next address.
    async fn dial(&self, attempt: usize) -> Result<(TargetLink, u64), CallError> {
        let target = self.target.borrow().clone().ok_or(CallError::NotReady)?;
        let address = *target.addresses.iter().cycle().nth(attempt).ok_or(CallError::NotReady)?;
        let link = TargetLink::connect(&self.handle, &target, address, self.epoch).await?;
        match link.call(&ForwardCall::Begin).await? {
            ForwardAnswer::Ticket(ticket) => Ok((link, ticket)),
            ForwardAnswer::Ended { .. } | ForwardAnswer::NotServing => Err(CallError::NotReady),
        }
    }
}
