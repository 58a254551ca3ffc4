//! Secret of a link, and the hosts that it stands for (docs/internals/links.md).

use std::sync::Arc;

use basalt_nvmf_auth::SharedKey;
use basalt_nvmf_host::{HostOptions, HostTransport};
use basalt_nvmf_transport::Nqn;

use crate::names::host_nqn;

/// Key of the links to the replicas of a volume. It is proved and never sent: by TLS over TCP, and by
/// DH-HMAC-CHAP over other transports.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct LinkSecret(pub [u8; 16]);

impl LinkSecret {
    /// Names and secrets of all hosts that the replica of `subsystem` admits.
    #[must_use]
    pub fn hosts(&self, subsystem: &Nqn) -> [HostOptions; 2] {
        [tls_host(&self.0, subsystem), chap_host(&self.0, subsystem)]
    }

    /// Names and secrets of the host that connects over `transport`.
    pub(crate) fn host(&self, subsystem: &Nqn, transport: &HostTransport) -> HostOptions {
        match transport {
            HostTransport::Tcp => tls_host(&self.0, subsystem),
            HostTransport::Other(_) => chap_host(&self.0, subsystem),
        }
    }
}

fn tls_host(key: &[u8; 16], subsystem: &Nqn) -> HostOptions {
    let (id, keys) = SharedKey(key).for_tls();
    HostOptions { tls: Some(Arc::new(keys)), ..HostOptions::new(subsystem.clone(), host_nqn(id), id) }
}

fn chap_host(key: &[u8; 16], subsystem: &Nqn) -> HostOptions {
    let (id, credentials) = SharedKey(key).for_chap();
    let credentials = Some(Arc::new(credentials));
    HostOptions { credentials, ..HostOptions::new(subsystem.clone(), host_nqn(id), id) }
}
