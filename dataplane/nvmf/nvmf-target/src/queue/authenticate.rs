//! Authentication of a queue (docs/internals/authentication.md).
//!
//! A Connect that needs authentication leaves a [`Candidate`], which holds nothing of the subsystem. Each
//! Authentication Send is computed off the reactor while the command is pending, so a Receive never waits.
//! Only a host that is limited to the null group is answered at once. The last Send admits the candidate.
//! Later transactions run beside the queue's other commands.

use std::sync::Arc;
use std::task::Waker;
use std::time::Duration;

use basalt_clock::Instant;
use basalt_nvme_wire::{Sgl, Sqe, Status};
use basalt_nvmf_auth::message::is_negotiate;
use basalt_nvmf_auth::{
    AuthCommand, AuthError, AuthProgress, ControllerExchange, Entropy, MESSAGE_BYTES_MAX, Parties, Secret,
};
use basalt_nvmf_transport::{CommandId, Nqn};
use basalt_reactor::{Handle, Lane, Offloaded};

use super::connect::{Candidate, ConnectError, Refusal};
use super::{Activity, QUEUE_OVER, Queue, Role};
use crate::reply::{Reply, Step, give};
use crate::subsystem::Subsystem;

/// Time from a connection's start until it is admitted, at a target that has credentials. Linux opens all I/O
/// queues of a controller first, and then authenticates one after another (`nvme_tcp_configure_io_queues` in
/// drivers/nvme/host/tcp.c), so this covers all their transactions.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(60);
/// Time for a transaction; then the queue ends.
const TRANSACTION_TIMEOUT: Duration = Duration::from_secs(30);
/// Delay of the answer to a message that failed.
const FAILURE_DELAY: Duration = Duration::from_secs(1);

/// Authentication state of a queue whose host has credentials.
#[derive(Debug)]
pub(super) struct Authenticator {
    handle: Handle,
    subsystem: Arc<Subsystem>,
    host: Nqn,
    /// Secret of the last transaction that succeeded.
    proved: Option<Secret>,
    /// Version of the subsystem at which that secret was last found valid.
    version: u64,
    transaction: Option<Transaction>,
}

#[derive(Debug)]
struct Transaction {
    deadline: Instant,
    stage: Stage,
}

#[derive(Debug)]
enum Stage {
    /// The host's next command is awaited.
    Open(ControllerExchange),
    /// The helper thread computes the pending Send.
    Computing(CommandId, Offloaded<(ControllerExchange, AuthProgress)>),
    /// The pending Send has failed, and is answered at this time.
    Delayed(CommandId, ControllerExchange, Instant),
}

impl Authenticator {
    pub(super) fn new(handle: Handle, subsystem: Arc<Subsystem>, host: Nqn) -> Self {
        Self { handle, subsystem, host, proved: None, version: 0, transaction: None }
    }

    /// Begins a transaction with the host's present credentials.
    fn begin(&self) -> Option<(Instant, ControllerExchange)> {
        let (host, subsystem) = (self.host.clone(), self.subsystem.config().nqn.clone());
        let parties = Parties { credentials: self.subsystem.credentials(&host)?, host, subsystem };
        let entropy = Entropy::draw(|bytes| self.handle.fill_secret(bytes));
        Some((self.handle.now() + TRANSACTION_TIMEOUT, ControllerExchange::new(parties, entropy)))
    }

    fn accepts(&self, secret: &Secret) -> bool {
        let credentials = self.subsystem.credentials(&self.host);
        credentials.is_some_and(|credentials| credentials.host_secrets().any(|valid| valid == secret))
    }
}

impl Queue {
    /// True if a queue of this age should have connected by now. `limit` is the transport's time for Connect.
    pub fn is_late(&self, age: Duration, limit: Duration) -> bool {
        self.awaits_connect() && age >= limit && (age >= LOGIN_TIMEOUT || !self.target.has_credentials())
    }

    /// Interprets a command of a queue that has not authenticated, or an Authentication Send or Receive of
    /// one that has.
    #[cold]
    pub(super) fn authenticate(&mut self, sqe: &Sqe, data: Option<&[u8]>) -> Step {
        let Some(mut own) = self.authenticator.take() else { return Step::refuse(Status::INVALID_OPCODE) };
        let step = self.dispatch(&mut own, sqe, data).unwrap_or_else(Step::complete);
        self.authenticator = Some(own);
        step
    }

    /// Goes on with a pending Send, and checks the deadline and the secret that was proved.
    pub(super) fn refresh_authentication(&mut self) -> Activity {
        let Some(mut own) = self.authenticator.take() else { return Activity::Unchanged };
        let was_connected = self.is_connected();
        if let Some(answer) = self.advance(&mut own) {
            self.answered = Some(answer);
        }
        let version = own.subsystem.version();
        if std::mem::replace(&mut own.version, version) != version
            && own.proved.as_ref().is_some_and(|secret| !own.accepts(secret))
        {
            self.fail(&mut own, AuthError::Withdrawn);
        }
        self.authenticator = Some(own);
        if self.is_connected() && !was_connected { Activity::Connected } else { Activity::Unchanged }
    }

    fn dispatch(&mut self, own: &mut Authenticator, sqe: &Sqe, data: Option<&[u8]>) -> Result<Step, Status> {
        if !AuthCommand::matches(sqe) {
            self.fail(own, AuthError::Required);
            return Err(Status::AUTHENTICATION_REQUIRED);
        }
        let command = AuthCommand::parse(sqe).filter(|_| sqe.is_plain());
        match (command.ok_or(Status::INVALID_FIELD.dnr())?, data) {
            (AuthCommand::Receive { length }, _) => self.receive(own, sqe, length),
            (AuthCommand::Send { .. }, Some(data)) => self.send(own, CommandId(sqe.command_id.get()), data),
            (AuthCommand::Send { length: 0 }, None) => Err(Status::INVALID_FIELD.dnr()),
            (AuthCommand::Send { length }, None) if length > MESSAGE_BYTES_MAX => {
                Err(Status::INVALID_FIELD.dnr())
            }
            (AuthCommand::Send { length }, None) => {
                let fits = Sgl::parse(&sqe.sgl)?.length() == length;
                fits.then_some(Step::ReceiveData { length }).ok_or(Status::SGL_LENGTH_INVALID.dnr())
            }
        }
    }

    fn send(&mut self, own: &mut Authenticator, command: CommandId, message: &[u8]) -> Result<Step, Status> {
        let open = match own.transaction.take() {
            None => own.begin(),
            Some(Transaction { deadline, stage: Stage::Open(exchange) }) => match exchange.has_failed() {
                true => None,
                // A host may begin again, but gets no more time for it. A stranger may not: each beginning
                // costs an exponentiation.
                false if is_negotiate(message) && self.is_connected() => {
                    own.begin().map(|(_, fresh)| (deadline, fresh))
                }
                false => Some((deadline, exchange)),
            },
            busy => {
                own.transaction = busy;
                return Err(Status::COMMAND_SEQUENCE_ERROR);
            }
        };
        let Some((deadline, mut exchange)) = open else {
            self.end(own);
            return Err(QUEUE_OVER);
        };
        let message = message.to_vec();
        let lane = if self.is_connected() { Lane::Known } else { Lane::Strangers };
        let is_slow = exchange.may_exponentiate();
        let step = move || {
            let verdict = exchange.take(&message);
            (exchange, verdict)
        };
        let work = if is_slow { own.handle.offload(lane, step) } else { Some(Offloaded::ready(step())) };
        let Some(work) = work else {
            self.fail(own, AuthError::Overloaded);
            return Err(QUEUE_OVER);
        };
        own.transaction = Some(Transaction { deadline, stage: Stage::Computing(command, work) });
        Ok(self.advance(own).map_or(Step::Pending, |(_, reply)| Step::Complete(reply)))
    }

    fn receive(&mut self, own: &mut Authenticator, sqe: &Sqe, length: u32) -> Result<Step, Status> {
        let Some(Transaction { stage: Stage::Open(exchange), .. }) = &mut own.transaction else {
            return Err(Status::COMMAND_SEQUENCE_ERROR);
        };
        let waiting = exchange.waiting_bytes().ok_or(Status::COMMAND_SEQUENCE_ERROR)?;
        if waiting > length as usize || length > self.limits.transfer_bytes_max {
            return Err(Status::INVALID_FIELD.dnr());
        }
        if Sgl::parse_room(&sqe.sgl)? < length {
            return Err(Status::SGL_LENGTH_INVALID.dnr());
        }
        let mut data = exchange.give().unwrap_or_default();
        data.resize(length as usize, 0);
        self.close_if_over(own);
        give(sqe, data, Reply::SUCCESS)
    }

    /// Moves the transaction on. Returns the answer to the pending Send once it is due.
    fn advance(&mut self, own: &mut Authenticator) -> Option<(CommandId, Reply)> {
        let Transaction { deadline, stage } = own.transaction.take()?;
        let now = own.handle.now();
        if now >= deadline {
            self.fail(own, AuthError::TimedOut);
            return None;
        }
        let (stage, answer) = match stage {
            Stage::Computing(command, mut work) => {
                match work.take(self.waker.as_ref().unwrap_or(Waker::noop())) {
                    None => (Stage::Computing(command, work), None),
                    Some((exchange, AuthProgress::Continue)) => {
                        (Stage::Open(exchange), Some((command, Reply::SUCCESS)))
                    }
                    Some((exchange, AuthProgress::Authenticated(secret))) => {
                        let reply = self.accept(own, command, secret);
                        (Stage::Open(exchange), reply.map(|reply| (command, reply)))
                    }
                    Some((exchange, AuthProgress::Failed(cause))) => {
                        self.note_failure(own, cause);
                        (Stage::Delayed(command, exchange, now + FAILURE_DELAY), None)
                    }
                }
            }
            // The command succeeds, and the next Receive brings Failure1.
            Stage::Delayed(command, exchange, until) if now >= until => {
                (Stage::Open(exchange), Some((command, Reply::SUCCESS)))
            }
            waiting => (waiting, None),
        };
        own.transaction = Some(Transaction { deadline, stage });
        self.close_if_over(own);
        answer
    }

    /// Takes the proof of a secret, and admits a candidate. `None` while that waits for its queue identifier.
    fn accept(&mut self, own: &mut Authenticator, command: CommandId, secret: Secret) -> Option<Reply> {
        if !own.accepts(&secret) {
            self.fail(own, AuthError::Withdrawn);
            return Some(Reply::status(QUEUE_OVER));
        }
        own.proved = Some(secret);
        own.subsystem.note_login(&own.host);
        let candidate: Candidate = match std::mem::replace(&mut self.role, Role::Ended) {
            Role::Authenticating(candidate) => *candidate,
            role => {
                self.role = role;
                return Some(Reply::SUCCESS);
            }
        };
        match self.admit(own.handle.now(), command, &own.subsystem, candidate) {
            Ok(controller) => controller.map(|_| Reply::SUCCESS),
            Err(error) => {
                self.refuse(own, error);
                Some(Reply::status(QUEUE_OVER))
            }
        }
    }

    /// Forgets a transaction whose last message is out. One that has failed ends the queue.
    fn close_if_over(&mut self, own: &mut Authenticator) {
        let Some(Transaction { stage: Stage::Open(exchange), .. }) = &own.transaction else { return };
        match (exchange.is_over(), exchange.has_failed()) {
            (true, true) => self.end(own),
            (true, false) => own.transaction = None,
            (false, _) => {}
        }
    }

    fn fail(&mut self, own: &mut Authenticator, cause: AuthError) {
        self.note_failure(own, cause);
        self.end(own);
    }

    fn note_failure(&mut self, own: &Authenticator, cause: AuthError) {
        self.target.count_failed_authentication();
        let is_first = own.subsystem.note_failed_login(&own.host, cause);
        self.refuse(own, ConnectError::Unauthenticated { cause, is_first });
    }

    fn refuse(&mut self, own: &Authenticator, error: ConnectError) {
        let (host, subsystem) = (own.host.clone(), own.subsystem.config().nqn.clone());
        self.refusal = Some(Refusal { host: Some(host), subsystem: Some(subsystem), error });
    }

    /// Ends the queue. A connected one ends with its whole controller, which drains it as usual.
    fn end(&mut self, own: &mut Authenticator) {
        (own.transaction, own.proved) = (None, None);
        match &self.role {
            Role::Admin(controller) => controller.link().end(),
            Role::Io(queue) => queue.link.end(),
            Role::Leaving { .. } => return,
            Role::Fresh | Role::Authenticating(_) | Role::Joining(_) | Role::Ended => {
                self.role = Role::Ended;
                return;
            }
        }
        self.target.changes().note();
    }
}
