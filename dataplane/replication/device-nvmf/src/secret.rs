//! Secret of a link, and the hosts that it stands for (docs/internals/links.md).

use std::sync::Arc;

use basalt_nvmf_auth::SharedKey;
use basalt_nvmf_host::{HostOptions, HostTransport};
use basalt_nvmf_transport::{HostId, Nqn};

use crate::names::{host_nqn, keyed_host_nqn};

/// Key of the links to the replicas of a volume, and the way in which a peer shows that it has it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum LinkSecret {
    /// Key that is sent as the host identifier, as below feature level 12.
    ClearText([u8; 16]),
    /// Key that is proved and never sent: by TLS over TCP, and by DH-HMAC-CHAP over other transports.
    Authenticated([u8; 16]),
}

impl LinkSecret {
    /// Names and secrets of all hosts that the replica of `subsystem` admits.
    #[must_use]
    pub fn hosts(&self, subsystem: &Nqn) -> Vec<HostOptions> {
        match self {
            Self::ClearText(key) => vec![clear_text_host(key, subsystem)],
            Self::Authenticated(key) => vec![tls_host(key, subsystem), chap_host(key, subsystem)],
        }
    }

    /// Names and secrets of the host that connects over `transport`.
    pub(crate) fn host(&self, subsystem: &Nqn, transport: &HostTransport) -> HostOptions {
        match (self, transport) {
            (Self::ClearText(key), _) => clear_text_host(key, subsystem),
            (Self::Authenticated(key), HostTransport::Tcp) => tls_host(key, subsystem),
            (Self::Authenticated(key), HostTransport::Other(_)) => chap_host(key, subsystem),
        }
    }
}

fn clear_text_host(key: &[u8; 16], subsystem: &Nqn) -> HostOptions {
    HostOptions::new(subsystem.clone(), host_nqn(), HostId(*key))
}

fn tls_host(key: &[u8; 16], subsystem: &Nqn) -> HostOptions {
    let (id, keys) = SharedKey(key).for_tls();
    HostOptions { tls: Some(Arc::new(keys)), ..HostOptions::new(subsystem.clone(), keyed_host_nqn(id), id) }
}

fn chap_host(key: &[u8; 16], subsystem: &Nqn) -> HostOptions {
    let (id, credentials) = SharedKey(key).for_chap();
    let credentials = Some(Arc::new(credentials));
    HostOptions { credentials, ..HostOptions::new(subsystem.clone(), keyed_host_nqn(id), id) }
}
