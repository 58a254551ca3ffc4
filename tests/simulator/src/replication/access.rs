//! Reservation and attachments of the volume at which episodes aim. Their acknowledged changes outlast
//! failovers and recoveries.

use super::hosts::connector;
use super::world::World;
use crate::control::invariants::broken;
use crate::control::node_name;
use crate::event;
use crate::run::Violation;
use basalt_model::{Attachment, AttachmentChange, HostId, HostNqn, Login, LoginKey, Mutation, Proof};
use basalt_nvme_wire::reservation::{
    ParsedReport, PersistenceChange, Register, RegisterAction, ReservationKey,
};
use basalt_nvmf_auth::SharedKey;
use basalt_nvmf_host::{Command, Data, IoCommand};
use basalt_nvmf_tcp::host::connect;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// Number of the host that registers. Hosts with higher numbers need an attachment.
pub(super) const REGISTRANT: u8 = 2;

/// Longer than a target lets a change of the reservation wait.
const COMMAND_MAX: Duration = Duration::from_secs(15);

/// Knowledge of the hosts, within one episode.
#[derive(Debug, Default)]
pub(super) struct Access {
    /// Keys that the registrant may have: the last acknowledged one, and all that it has tried since. Empty
    /// before the first acknowledgement.
    keys: BTreeSet<u64>,
    /// Number of the hosts that were attached, one after the other.
    guests: u8,
    /// Last of them whose attachment was confirmed. All earlier ones are detached.
    confirmed: Option<u8>,
    /// True if the last of them has a login.
    has_login: bool,
}

pub(super) fn host_nqn(host: u8) -> HostNqn {
    HostNqn::new(format!("nqn.2026-01.sim:host:{host}")).expect("a valid name")
}

fn key_of(host: u8) -> LoginKey {
    LoginKey([host; 16])
}

impl World {
    /// Replaces the registrant's key. A preemption is kept the same way.
    pub(super) fn register(&mut self) -> Result<(), Violation> {
        let key = self.now().as_nanos();
        let (action, persistence) = (RegisterAction::Replace, PersistenceChange::On);
        let register = Register {
            action,
            ignore_key: true,
            persistence,
            current: ReservationKey(0),
            new: ReservationKey(key),
        };
        let is_done = self.run_command(REGISTRANT, Command::register(1, &register))?.is_some();
        event!("a host registers with key {key}: {is_done}");
        if is_done || !self.access.keys.is_empty() {
            self.access.keys.retain(|_| !is_done);
            self.access.keys.insert(key);
        }
        Ok(())
    }

    /// Attaches the next host in place of the last one.
    pub(super) fn reattach(&mut self) -> Result<(), Violation> {
        self.access.guests += 1;
        let guest = REGISTRANT + self.access.guests;
        if self.attach(Some(guest))? {
            self.access.confirmed = Some(guest);
        }
        Ok(())
    }

    /// Checks key and attachments at the target of a whole cluster, and detaches.
    pub(super) fn check_access(&mut self) -> Result<(), Violation> {
        let Access { keys, guests, confirmed, has_login } = std::mem::take(&mut self.access);
        if !keys.is_empty() {
            let report = self.run_command(REGISTRANT, Command::report(1, 128))?;
            let key =
                report.and_then(|data| Some(ParsedReport::parse(&data).ok()?.registrants.first()?.key.get()));
            if key.is_none_or(|key| !keys.contains(&key)) {
                return Err(broken(
                    "an acknowledged reservation is in force",
                    format!("the key is {key:?}, not one of {keys:?}"),
                ));
            }
        }
        for guest in confirmed.into_iter().flat_map(|confirmed| REGISTRANT + 1..=confirmed) {
            let is_let_in = self.run_command(guest, IoCommand::Flush.with(1, Data::None))?.is_some();
            let is_last = guest == REGISTRANT + guests;
            if (is_let_in && Some(guest) < confirmed) || (!is_let_in && is_last) {
                return Err(broken(
                    "only the attached host is let in",
                    format!("host {guest} of {confirmed:?}: {is_let_in}"),
                ));
            }
        }
        let flush = IoCommand::Flush.with(1, Data::None);
        if has_login && self.run_command_with(REGISTRANT + guests, None, flush)?.is_some() {
            return Err(broken("a name without its key is refused", format!("host {}", REGISTRANT + guests)));
        }
        match guests == 0 || self.attach(None)? {
            true => Ok(()),
            false => Err(broken("only the attached host is let in", "a detach is not confirmed".to_owned())),
        }
    }

    /// Makes one host the only attached one, or none. Returns true once the target has confirmed that.
    fn attach(&mut self, guest: Option<u8>) -> Result<bool, Violation> {
        let (id, name) = (self.subject().id, self.subject().name.clone());
        let attachment = |host: u8| Attachment {
            node: node_name(host.into()),
            host_nqn: host_nqn(host),
            host_id: HostId::from_bytes([host + 1; 16]),
            read_only: false,
            vhost: false,
        };
        let (replaces, version) = (self.state.volumes()[&id].attachments.version, self.now().as_nanos());
        let login = |host: u8| {
            let login = Login { version: 1, proof: Proof::DhChap, keys: vec![key_of(host)], addresses: None };
            (host_nqn(host).to_string(), login)
        };
        let login = guest.map(login);
        self.access.has_login = login.is_some();
        let change = AttachmentChange {
            replaces,
            version,
            attachments: guest.map(attachment).into_iter().collect(),
            logins: login.into_iter().collect(),
            ..AttachmentChange::default()
        };
        self.order(Mutation::SetAttachments { name, uid: None, change });
        self.wait(COMMAND_MAX, |world| {
            let all = &world.state.volumes()[&id].attachments;
            all.version == version && all.attaching.is_empty() && all.detaching.is_empty()
        })
    }

    /// Connects a host to the target and runs one command. Returns its data if it succeeds.
    fn run_command(&mut self, host: u8, command: Command) -> Result<Option<Vec<u8>>, Violation> {
        self.run_command_with(host, Some(key_of(host)), command)
    }

    /// Does the same with this key.
    fn run_command_with(
        &mut self,
        host: u8,
        key: Option<LoginKey>,
        command: Command,
    ) -> Result<Option<Vec<u8>>, Violation> {
        let (subject, handle) = (self.subject(), self.host_handles[1].clone());
        let mut options = connector(host, self.address(subject.roles.target)).options(&subject.hosts.volume);
        if let Some(options) = &mut options {
            options.host.credentials = key.map(|key| Arc::new(SharedKey(&key.0).for_login(None)));
        }
        let mut task = handle.clone().spawn(async move {
            let (_controller, queues) = connect(&handle, &options?).await.ok()?;
            let outcome =
                queues.into_iter().next()?.into_async(&handle).run(command, Some(COMMAND_MAX)).await.ok()?;
            outcome.result.ok()?.status().is_success().then(|| outcome.payload.to_vec())
        });
        self.wake_hosts();
        self.wait(COMMAND_MAX * 2, |_| task.is_done())?;
        Ok(task.take_output().flatten())
    }
}
