//! Connect (oF 3.3): admission of hosts, and refusals.

use std::num::NonZeroU64;
use std::sync::Arc;

use basalt_bdev::EpochError;
use basalt_clock::Instant;
use basalt_ids::Epoch;
use basalt_nvme_wire::fabrics::{self, CONTROLLER_ANY, ConnectData, DISCOVERY_NQN};
use basalt_nvme_wire::{ConnectField, Sqe, Status, identify};
use basalt_nvmf_auth::{AUTHENTICATION_REQUESTED, AuthError};
use basalt_nvmf_transport::{
    Association, Authentication, CommandId, ControllerId, HostId, HostIdentity, INSTANCE_FIELD, Nqn, QueueId,
    TAKEOVER_FIELD,
};

use super::authenticate::Authenticator;
use super::{Activity, IoQueue, QUEUE_OVER, Queue, Role, Shape};
use crate::abort::AbortInbox;
use crate::controller::Controller;
use crate::fused::Pairing;
use crate::link::{ControllerLink, Instance, JoinError};
use crate::reply::{Reply, Step};
use crate::reservation::{KnownRights, Pending};
use crate::subsystem::{AdmitError, Subsystem};
use crate::target::Found;

/// Reason why a Connect was refused.
///
/// Do Not Retry is set only where the same Connect can never succeed. From 6.10 on, Linux permanently removes
/// a controller whose reconnect is refused with it, and with the last controller the block device under a
/// mounted file system (drivers/nvme/host/fabrics.c, `nvmf_should_reconnect`).
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ConnectError {
    /// The format of its data is unknown.
    #[error("it uses an unsupported format of Connect")]
    Format,
    /// A field is invalid for any host at any time.
    #[error("its Connect is malformed ({0:?})")]
    Malformed(ConnectField),
    /// The host is not among those that are allowed, which a person may change.
    #[error(
        "its name is not among the allowed hosts: add it to spec.allowedHosts of the Volume (--allow-host of basaltd serve), or \
         correct the host's NQN"
    )]
    NotAllowed,
    /// The host has the name of an attached host, and another identifier.
    #[error(
        "its name is attached with another host identifier: connect with the hostId in spec.attachments of the Volume"
    )]
    OtherIdentifier,
    /// The host has the name of an attached host, and none of its addresses. These may be announced later.
    #[error(
        "its name is attached to a node that has not announced this address: if it is that node, behind a NAT, \
         annotate its Node with basalt.storage/nat-addresses"
    )]
    OtherAddress,
    /// The subsystem has other listeners.
    #[error("the subsystem has no listener at this address: connect to one that discovery lists, or add it")]
    OtherListener,
    /// No subsystem of that name is served here. One may be a moment later, as after a restart, or elsewhere.
    #[error("no subsystem of that name is currently served here: check the name and the address")]
    NotServed,
    /// The volume was deleted, which is committed.
    #[error("the volume was deleted")]
    Deleted,
    /// The limit of controllers is reached.
    #[error("the limit of controllers is reached, for this host or in total")]
    Busy,
    /// The limit of host connections is reached, and the subsystem is not that of a replica.
    #[error(
        "the limit of host connections is reached, for this address or in total: connect with fewer I/O queues, or \
         give the node more cores"
    )]
    NoRoom,
    /// An I/O queue does not fit the controller that it names. The controller may have ended with an earlier
    /// run of this process, and another host may have its number: the host begins anew with an admin queue,
    /// which gets a final answer.
    #[error("its I/O queue belongs to a controller that has ended ({0:?})")]
    Stale(ConnectField),
    /// The association was opened at a lower epoch than the volume has seen, which never gets lower.
    #[error("its epoch is {asked}, but the volume has seen {seen}: another node is the volume's target")]
    Fenced {
        /// Epoch of the association.
        asked: Epoch,
        /// Epoch of the volume.
        seen: Epoch,
    },
    /// The association was opened at an epoch that the volume was not raised to. A mirror may write only once
    /// all others are fenced.
    #[error("its epoch is {0}, but the volume was not raised to it: raise it there before connecting")]
    EpochNotRaised(Epoch),
    /// The controller of an I/O queue is not ready.
    #[error("its controller is not ready")]
    NotReady,
    /// The host has a TLS key, and its connection is clear text.
    #[error("it must use TLS: connect over TCP with --tls and its key")]
    TlsRequired,
    /// The key of the connection belongs to another host or subsystem.
    #[error("its TLS key is that of another host or subsystem: connect with the names of the key")]
    TlsIdentity,
    /// The key of the connection is no longer among those of the host.
    #[error("the TLS key of its connection was withdrawn: give it the current one")]
    TlsKeyWithdrawn,
    /// The host has failed to authenticate, after its Connect or later.
    #[error("{cause}")]
    Unauthenticated {
        /// Cause.
        cause: AuthError,
        /// True for the first failure with this cause since the host's last success.
        is_first: bool,
    },
}

impl From<AdmitError> for ConnectError {
    fn from(error: AdmitError) -> Self {
        match error {
            AdmitError::Host => Self::NotAllowed,
            AdmitError::HostId => Self::OtherIdentifier,
            AdmitError::Busy => Self::Busy,
            AdmitError::Ended => Self::NotServed,
        }
    }
}

impl From<JoinError> for ConnectError {
    fn from(error: JoinError) -> Self {
        match error {
            JoinError::NotReady => Self::NotReady,
            JoinError::QueueId | JoinError::Connected => Self::Stale(ConnectField::QueueId),
        }
    }
}

impl ConnectError {
    fn reply(self) -> Reply {
        let names = |status, field: ConnectField| Reply { status, dw0: field.code(), dw1: 0 };
        let invalid = Status::CONNECT_INVALID_PARAMETERS;
        match self {
            Self::Format => Reply::status(Status::CONNECT_INCOMPATIBLE_FORMAT.dnr()),
            Self::Malformed(field) => names(invalid.dnr(), field),
            Self::Deleted => names(invalid.dnr(), ConnectField::SubsystemNqn),
            Self::NotServed => names(invalid, ConnectField::SubsystemNqn),
            Self::Stale(field) => names(invalid, field),
            Self::Fenced { .. } => names(invalid.dnr(), ConnectField::Epoch),
            Self::EpochNotRaised(_) => names(invalid, ConnectField::Epoch),
            Self::NotReady => Reply::status(invalid),
            Self::NotAllowed | Self::OtherIdentifier | Self::OtherListener => {
                Reply::status(Status::CONNECT_INVALID_HOST)
            }
            Self::Busy | Self::NoRoom => Reply::status(Status::CONNECT_CONTROLLER_BUSY),
            Self::Unauthenticated { .. }
            | Self::OtherAddress
            | Self::TlsRequired
            | Self::TlsIdentity
            | Self::TlsKeyWithdrawn => Reply::status(Status::AUTHENTICATION_REQUIRED),
        }
    }
}

/// A Connect that was refused, for the log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Refusal {
    /// The host, if it gave a valid name.
    pub host: Option<Nqn>,
    /// Subsystem that it asked for, if that was a valid name.
    pub subsystem: Option<Nqn>,
    /// Reason of the refusal.
    pub error: ConnectError,
}

/// I/O queue that waits for its identifier, which an earlier queue of its controller still has. Hosts close a
/// queue and open it again under its number, and requests of the old one may still be with devices. SPDK's
/// target waits too (lib/nvmf/ctrlr.c, `_retry_qid_check`); the transport ends what waits too long.
#[derive(Debug)]
pub(super) struct Joining {
    command: CommandId,
    id: QueueId,
    subsystem: Arc<Subsystem>,
    link: Arc<ControllerLink>,
}

/// Connect that is checked, and has not taken effect.
#[derive(Debug)]
pub(super) enum Candidate {
    Admin {
        association: Association,
        keep_alive_ms: u32,
        instance: Option<Instance>,
        /// Identifier that the host was told before it authenticated.
        promised: Option<ControllerId>,
    },
    Io {
        id: QueueId,
        link: Arc<ControllerLink>,
    },
}

impl Queue {
    pub(super) fn connect(&mut self, now: Instant, sqe: &Sqe, data: &[u8]) -> Step {
        let fabrics::Command::Connect(connect) = fabrics::Command::parse(sqe) else {
            return Step::complete(Status::COMMAND_SEQUENCE_ERROR);
        };
        let Ok(data) = identify::parse::<ConnectData>(data) else {
            return Step::refuse(Status::SGL_LENGTH_INVALID);
        };
        match self.try_connect(now, CommandId(sqe.command_id.get()), &connect, data) {
            Ok(controller) => {
                let flow_control = connect.attributes & fabrics::ATTRIBUTE_NO_SQ_FLOW == 0;
                self.shape = Shape { entries: connect.queue_size, flow_control };
                let asks = if self.authenticator.is_some() { AUTHENTICATION_REQUESTED } else { 0 };
                controller.map_or(Step::Pending, |id| Step::Complete(Reply::result(u32::from(id.0) | asks)))
            }
            Err(error) => {
                let subsystem = fabrics::parse_nqn(&data.subsystem_nqn).and_then(|nqn| Nqn::new(nqn).ok());
                self.refusal = Some(Refusal { host: host_nqn(data), subsystem, error });
                if self.is_for_links {
                    self.role = Role::Ended;
                }
                Step::Complete(error.reply())
            }
        }
    }

    /// The Connect that was refused last, once: for the log.
    pub fn take_refusal(&mut self) -> Option<Refusal> {
        self.refusal.take()
    }

    /// Connects the queue. Returns its controller, or `None` while it waits.
    fn try_connect(
        &mut self,
        now: Instant,
        command: CommandId,
        connect: &fabrics::Connect,
        data: &ConnectData,
    ) -> Result<Option<ControllerId>, ConnectError> {
        if connect.format != 0 {
            return Err(ConnectError::Format);
        }
        // A queue has at least two entries: one is always free (Base 3.3.1.1).
        if connect.queue_size < 2 || connect.queue_size > u32::from(self.limits.queue_entries_max) {
            return Err(ConnectError::Malformed(ConnectField::QueueSize));
        }
        let mut association = association(data)?;
        let subsystem = self.subsystem(data)?;
        if !subsystem.allows_address(&association.host.nqn, self.peer) {
            return Err(ConnectError::OtherAddress);
        }
        self.channel.check(&subsystem, &association.host.nqn)?;
        if self.is_for_links && subsystem.handler().is_none() {
            return Err(ConnectError::NoRoom);
        }
        if let Some(epoch) = association.epoch
            && subsystem.allows(&association.host.nqn)
        {
            check_epoch(epoch, &subsystem)?;
        }
        let host = association.host.nqn.clone();
        let needs_proof = subsystem.credentials(&host).is_some();
        if needs_proof {
            association.host.authentication = Authentication::DhHmacChap;
        }
        let connected = self.candidate(connect, data, association, &subsystem).and_then(|candidate| {
            if needs_proof {
                self.await_proof(&subsystem, &host, candidate).map(Some)
            } else {
                self.admit(now, command, &subsystem, candidate)
            }
        });
        if connected == Err(ConnectError::NotAllowed) {
            subsystem.note_refused(host);
        }
        connected
    }

    fn subsystem(&self, data: &ConnectData) -> Result<Arc<Subsystem>, ConnectError> {
        let nqn = fabrics::parse_nqn(&data.subsystem_nqn);
        let nqn = nqn.ok_or(ConnectError::Malformed(ConnectField::SubsystemNqn))?;
        if nqn == DISCOVERY_NQN {
            return Ok(Arc::clone(self.target.discovery()));
        }
        match self.target.find(nqn) {
            Found::Served(subsystem) => Ok(subsystem),
            Found::Deleted => Err(ConnectError::Deleted),
            Found::Nothing => Err(ConnectError::NotServed),
        }
    }

    /// Checks the fields that differ between the kinds of queues.
    fn candidate(
        &self,
        connect: &fabrics::Connect,
        data: &ConnectData,
        association: Association,
        subsystem: &Arc<Subsystem>,
    ) -> Result<Candidate, ConnectError> {
        let (id, controller) = (QueueId(connect.queue_id), ControllerId(data.controller_id.get()));
        if id.is_admin() {
            // Controllers are dynamic: a host takes what it gets (oF 4.3).
            if controller.0 != CONTROLLER_ANY {
                return Err(ConnectError::Malformed(ConnectField::ControllerId));
            }
            let instance = data.reserved_768[INSTANCE_FIELD].try_into().map_or(0, u64::from_le_bytes);
            let (keep_alive_ms, takes_over) = (connect.keep_alive_ms, data.reserved_768[TAKEOVER_FIELD] == 1);
            let instance = NonZeroU64::new(instance).map(|number| Instance { number, takes_over });
            return Ok(Candidate::Admin { association, keep_alive_ms, instance, promised: None });
        }
        if !subsystem.allows(&association.host.nqn) {
            return Err(ConnectError::NotAllowed);
        }
        let is_discovery = Arc::ptr_eq(subsystem, self.target.discovery());
        let link = subsystem.controller(controller).filter(|_| !is_discovery);
        let link = link.ok_or(ConnectError::Stale(ConnectField::ControllerId))?;
        if link.association != association {
            return Err(ConnectError::Stale(ConnectField::HostId));
        }
        Ok(Candidate::Io { id, link })
    }

    /// Keeps a Connect that would succeed now until its host has authenticated. Returns the controller that
    /// the host is told.
    fn await_proof(
        &mut self,
        subsystem: &Arc<Subsystem>,
        host: &Nqn,
        mut candidate: Candidate,
    ) -> Result<ControllerId, ConnectError> {
        let handle = self.handle.clone().ok_or(ConnectError::NotAllowed)?;
        let controller = match &mut candidate {
            Candidate::Admin { association, promised, .. } => {
                *promised.insert(subsystem.promise(association)?)
            }
            Candidate::Io { id, link } => link.may_join(*id).map(|()| link.id)?,
        };
        self.authenticator = Some(Box::new(Authenticator::new(handle, Arc::clone(subsystem), host.clone())));
        self.role = Role::Authenticating(Box::new(candidate));
        Ok(controller)
    }

    /// Lets a Connect take effect. Returns its controller, or `None` while `command` waits.
    pub(super) fn admit(
        &mut self,
        now: Instant,
        command: CommandId,
        subsystem: &Arc<Subsystem>,
        candidate: Candidate,
    ) -> Result<Option<ControllerId>, ConnectError> {
        let association = match &candidate {
            Candidate::Admin { association, .. } => association,
            Candidate::Io { link, .. } => &link.association,
        };
        // The keys may have changed while the host authenticated.
        self.channel.check(subsystem, &association.host.nqn)?;
        // The epoch may have been raised while the host authenticated.
        if let (Some(epoch), Authentication::DhHmacChap) =
            (association.epoch, association.host.authentication)
        {
            check_epoch(epoch, subsystem)?;
        }
        let (link, keep_alive_ms) = match candidate {
            Candidate::Io { id, link } => {
                return self.join(Joining { command, id, subsystem: Arc::clone(subsystem), link });
            }
            Candidate::Admin { association, keep_alive_ms, instance, promised } => {
                let link = subsystem.admit(association, self.target.options().io_queues_max, promised)?;
                if let Some(instance) = instance {
                    link.instance.get_or_init(|| instance);
                }
                (link, keep_alive_ms)
            }
        };
        let id = link.id;
        self.inbox = Some(subsystem.add_inbox(AbortInbox::new(&link, QueueId::ADMIN)));
        let (target, subsystem) = (Arc::clone(&self.target), Arc::clone(subsystem));
        let here = self.channel.reached.map(|reached| reached.address.ip());
        let mut controller = Controller::new(target, subsystem, link, self.limits, here, keep_alive_ms, now);
        controller.peer = self.peer;
        controller.wake_for_answers(self.waker.clone());
        self.role = Role::Admin(Box::new(controller));
        Ok(Some(id))
    }

    /// Takes an I/O queue into its controller, or lets it wait for its identifier.
    fn join(&mut self, joining: Joining) -> Result<Option<ControllerId>, ConnectError> {
        let resets = match joining.link.join(joining.id) {
            Ok(resets) => resets,
            Err(JoinError::Connected) => {
                self.role = Role::Joining(Box::new(joining));
                return Ok(None);
            }
            Err(error) => return Err(error.into()),
        };
        let Joining { id, subsystem, link, .. } = joining;
        let version = subsystem.version();
        let namespaces = subsystem.namespaces_of(&link);
        self.inbox = Some(subsystem.add_inbox(AbortInbox::new(&link, id)));
        let rights = KnownRights::new(link.association.host.id, namespaces.len());
        let controller = link.id;
        self.role = Role::Io(IoQueue {
            id,
            write_through: subsystem.writes_through(),
            subsystem,
            link,
            resets,
            version,
            namespaces,
            rights,
            pairing: Pairing::default(),
            reservations: Pending::default(),
        });
        Ok(Some(controller))
    }

    /// Checks whether the identifier that the queue waits for is free.
    pub(super) fn join_again(&mut self) -> Activity {
        let Role::Joining(joining) = std::mem::replace(&mut self.role, Role::Fresh) else {
            return Activity::Unchanged;
        };
        let (command, subsystem, link) =
            (joining.command, Arc::clone(&joining.subsystem), Arc::clone(&joining.link));
        // After an authentication the command that waits is its last Send, not Connect.
        let is_connect = self.authenticator.is_none();
        match self.join(*joining) {
            Ok(None) => Activity::Unchanged,
            Ok(Some(controller)) => {
                self.answered =
                    Some((command, Reply::result(if is_connect { u32::from(controller.0) } else { 0 })));
                Activity::Connected
            }
            Err(error) => {
                let (host, subsystem) = (link.association.host.nqn.clone(), subsystem.config().nqn.clone());
                self.refusal = Some(Refusal { host: Some(host), subsystem: Some(subsystem), error });
                if is_connect {
                    self.answered = Some((command, error.reply()));
                } else {
                    (self.role, self.answered) = (Role::Ended, Some((command, Reply::status(QUEUE_OVER))));
                }
                Activity::Unchanged
            }
        }
    }
}

/// Lets an association in if the devices of all namespaces are at its epoch.
fn check_epoch(asked: Epoch, subsystem: &Subsystem) -> Result<(), ConnectError> {
    let namespaces = subsystem.namespaces();
    let checked = namespaces.iter().try_for_each(|namespace| namespace.device().check_epoch(asked));
    checked.map_err(|error| match error {
        EpochError::Superseded(seen) => ConnectError::Fenced { asked, seen },
        EpochError::NotRaised => ConnectError::EpochNotRaised(asked),
    })
}

fn association(data: &ConnectData) -> Result<Association, ConnectError> {
    let nqn = host_nqn(data).ok_or(ConnectError::Malformed(ConnectField::HostNqn))?;
    let epoch = data.reserved_768.first_chunk().and_then(|bytes| Epoch::parse(*bytes));
    let host = HostIdentity { nqn, id: HostId(data.host_id), authentication: Authentication::Claimed };
    Ok(Association { host, epoch })
}

/// Name of a host. SPDK's load generator gives none by default: a host without a name goes by the one that
/// its identifier makes (Base 4.5.1), which a list of allowed hosts may hold like any other.
fn host_nqn(data: &ConnectData) -> Option<Nqn> {
    if data.host_nqn[0] != 0 {
        return fabrics::parse_nqn(&data.host_nqn).and_then(|nqn| Nqn::new(nqn).ok());
    }
    let id = uuid::Uuid::from_bytes(data.host_id);
    if id.is_nil() { None } else { Nqn::new(&format!("nqn.2014-08.org.nvmexpress:uuid:{id}")).ok() }
}
