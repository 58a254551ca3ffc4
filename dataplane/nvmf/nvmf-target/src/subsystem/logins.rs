//! Hosts of a subsystem that must authenticate.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use basalt_nvmf_auth::psk::TlsKeys;
use basalt_nvmf_auth::{AuthError, Credentials};
use basalt_nvmf_transport::{Authentication, Nqn};

use super::{State, Subsystem};
use crate::access::Hosts;

/// Credentials of one host, and the failures that the log has.
pub(super) struct Login {
    credentials: Arc<Credentials>,
    /// Causes since the host's last success, each once.
    told: Vec<AuthError>,
}

/// TLS keys of one host, and the failures that the log has.
pub(super) struct TlsLogin {
    keys: Arc<TlsKeys>,
    /// Causes since the host's last success.
    told: BTreeSet<&'static str>,
}

impl State {
    /// Sets a host's TLS keys; true if they differ.
    fn set_tls_keys(&mut self, host: &Nqn, keys: TlsKeys) -> bool {
        let differ = self.tls_keys.get(host).is_none_or(|login| *login.keys != keys);
        if differ {
            self.tls_keys.insert(host.clone(), TlsLogin { keys: Arc::new(keys), told: BTreeSet::new() });
        }
        differ
    }

    /// Sets a host's credentials, and ends its controllers that have not authenticated; true if they differ.
    fn set_credentials(&mut self, host: &Nqn, credentials: Credentials) -> bool {
        if self.logins.get(host).is_some_and(|login| *login.credentials == credentials) {
            return false;
        }
        self.logins.insert(host.clone(), Login { credentials: Arc::new(credentials), told: Vec::new() });
        for link in self.controllers.values() {
            let identity = &link.association.host;
            if identity.nqn == *host && identity.authentication == Authentication::Claimed {
                link.end();
            }
        }
        true
    }
}

impl Subsystem {
    /// Replaces all hosts under one lock, so that no Connect finds a name without its secret.
    pub(crate) fn set_hosts(&self, hosts: Hosts) {
        let Hosts { allowed, credentials, tls_keys, addresses, write_through } = hosts;
        let mut state = self.state();
        state.set_allowed(allowed);
        state.logins.retain(|host, _| credentials.contains_key(host));
        for (host, credentials) in credentials {
            state.set_credentials(&host, credentials);
        }
        state.tls_keys.retain(|host, _| tls_keys.contains_key(host));
        for (host, keys) in tls_keys {
            state.set_tls_keys(&host, keys);
        }
        state.addresses = addresses;
        state.write_through = write_through;
        drop(state);
        self.changed();
    }

    /// Sets a host's credentials, and ends its controllers that have not authenticated.
    pub(crate) fn set_credentials(&self, host: &Nqn, credentials: Credentials) {
        if self.state().set_credentials(host, credentials) {
            self.changed();
        }
    }

    /// True if a host may connect from `peer`.
    pub(crate) fn allows_address(&self, host: &Nqn, peer: Option<IpAddr>) -> bool {
        let is_among = |own: &BTreeSet<_>| peer.is_some_and(|peer| own.contains(&peer.to_canonical()));
        self.state().addresses.get(host).is_none_or(is_among)
    }

    /// Credentials of a host, if it must authenticate.
    pub(crate) fn credentials(&self, host: &Nqn) -> Option<Arc<Credentials>> {
        self.state().logins.get(host).map(|login| Arc::clone(&login.credentials))
    }

    /// Sets a host's TLS keys; true if they differ.
    pub(crate) fn set_tls_keys(&self, host: &Nqn, keys: TlsKeys) -> bool {
        let differ = self.state().set_tls_keys(host, keys);
        if differ {
            self.changed();
        }
        differ
    }

    /// Keys of a host, if it must use TLS.
    pub(crate) fn tls_keys(&self, host: &Nqn) -> Option<Arc<TlsKeys>> {
        self.state().tls_keys.get(host).map(|login| Arc::clone(&login.keys))
    }

    /// Notes a failed handshake; true if its cause is new, and `None` for a host without keys.
    pub(crate) fn note_failed_handshake(&self, host: &Nqn, cause: &'static str) -> Option<bool> {
        self.state().tls_keys.get_mut(host).map(|login| login.told.insert(cause))
    }

    pub(crate) fn note_handshake(&self, host: &Nqn) {
        if let Some(login) = self.state().tls_keys.get_mut(host) {
            login.told.clear();
        }
    }

    /// Notes a failure; true if it is the first with this cause since the host's last success.
    pub(crate) fn note_failed_login(&self, host: &Nqn, cause: AuthError) -> bool {
        let mut state = self.state();
        let login = state.logins.get_mut(host).filter(|login| !login.told.contains(&cause));
        login.map(|login| login.told.push(cause)).is_some()
    }

    pub(crate) fn note_login(&self, host: &Nqn) {
        if let Some(login) = self.state().logins.get_mut(host) {
            login.told.clear();
        }
    }
}
