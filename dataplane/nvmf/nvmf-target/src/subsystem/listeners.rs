//! Listeners of a subsystem that is not served at all those of its target.

use std::net::SocketAddr;

use basalt_nvmf_transport::{Endpoint, Nqn};

use super::Subsystem;
use crate::queue::ConnectError;
use crate::target::{Target, TargetError};

/// A listener at which a subsystem is served.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SubsystemListener {
    /// Transport and bound address, which may be a wildcard.
    pub endpoint: Endpoint,
    /// True if every host must use TLS here.
    pub needs_tls: bool,
}

impl SubsystemListener {
    fn accepts(&self, reached: Endpoint) -> bool {
        let ip = |address: SocketAddr| address.ip().to_canonical();
        let (own, other) = (self.endpoint.address, reached.address);
        (self.endpoint.transport, own.port()) == (reached.transport, other.port())
            && (ip(own) == ip(other) || (own.ip().is_unspecified() && (own.is_ipv6() || ip(other).is_ipv4())))
    }
}

impl Target {
    /// Serves a subsystem only at `listeners`, in discovery too. Controllers at others end in their reactors'
    /// next turn. Until the first call, a subsystem is served at every listener.
    ///
    /// # Errors
    /// [`TargetError::NoSubsystem`].
    pub fn set_listeners(&self, nqn: &Nqn, listeners: Vec<SubsystemListener>) -> Result<(), TargetError> {
        let subsystem = self.existing(nqn)?;
        subsystem.state().listeners = Some(listeners);
        subsystem.changed();
        self.changed_discovery();
        Ok(())
    }
}

impl Subsystem {
    /// Checks that the subsystem is served where a connection has arrived. Returns true if that needs TLS.
    pub(crate) fn check_listener(&self, reached: Option<Endpoint>) -> Result<bool, ConnectError> {
        let Some(listeners) = &self.state().listeners else { return Ok(false) };
        let found = reached.and_then(|reached| listeners.iter().find(|listener| listener.accepts(reached)));
        found.map(|listener| listener.needs_tls).ok_or(ConnectError::OtherListener)
    }
}
