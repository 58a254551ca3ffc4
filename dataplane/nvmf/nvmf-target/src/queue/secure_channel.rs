//! Rules for a connection: its listener, and TLS (docs/internals/tls.md).

use basalt_nvmf_auth::psk::{TlsPsk, identity_names};
use basalt_nvmf_transport::{Endpoint, Nqn};

use super::connect::{ConnectError, Refusal};
use super::{Queue, Role};
use crate::subsystem::Subsystem;

/// Listener and TLS state of a queue's connection.
#[derive(Debug, Default)]
pub(super) struct SecureChannel {
    /// Address of this machine that the host has reached.
    pub(super) reached: Option<Endpoint>,
    /// Key that the handshake has proved; `None` for clear text.
    proved: Option<Box<TlsPsk>>,
    /// Version of the subsystem at which the connection was last found good enough.
    version: u64,
}

impl SecureChannel {
    /// Checks that the connection is good enough for a host at a subsystem now.
    pub(super) fn check(&self, subsystem: &Subsystem, host: &Nqn) -> Result<(), ConnectError> {
        let (needs_tls, keys) = (subsystem.check_listener(self.reached)?, subsystem.tls_keys(host));
        let Some(proved) = &self.proved else {
            return if needs_tls || keys.is_some() { Err(ConnectError::TlsRequired) } else { Ok(()) };
        };
        let identity = proved.identity.as_bytes();
        if identity_names(identity)
            .is_none_or(|names| (&names.0, &names.1) != (host, &subsystem.config().nqn))
        {
            return Err(ConnectError::TlsIdentity);
        }
        let is_valid = keys.is_some_and(|keys| keys.accepted(identity).contains(proved));
        if is_valid { Ok(()) } else { Err(ConnectError::TlsKeyWithdrawn) }
    }
}

impl Queue {
    /// Notes the key that the connection's handshake has proved. Call it before the first command.
    pub fn secure_by(&mut self, proved: TlsPsk) {
        if let Some((host, nqn)) = identity_names(proved.identity.as_bytes())
            && let Some(subsystem) = self.target.subsystem(nqn.as_str())
        {
            subsystem.note_handshake(&host);
        }
        self.channel.proved = Some(Box::new(proved));
    }

    /// Ends the controller of a queue whose connection is no longer good enough.
    pub(super) fn refresh_secure_channel(&mut self) {
        let (subsystem, link): (&Subsystem, _) = match &self.role {
            Role::Admin(controller) => (controller.subsystem(), controller.link()),
            Role::Io(queue) => (&queue.subsystem, &queue.link),
            _ => return,
        };
        let (version, host) = (subsystem.version(), &link.association.host.nqn);
        if std::mem::replace(&mut self.channel.version, version) != version
            && !link.is_gone()
            && let Err(error) = self.channel.check(subsystem, host)
        {
            let subsystem = Some(subsystem.config().nqn.clone());
            self.refusal = Some(Refusal { host: Some(host.clone()), subsystem, error });
            link.end();
            self.target.changes().note();
        }
    }
}
