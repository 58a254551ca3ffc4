//! Hosts of a subsystem that must authenticate.

use std::sync::Arc;

use basalt_nvmf_auth::psk::TlsKeys;
use basalt_nvmf_auth::{AuthError, Credentials};
use basalt_nvmf_transport::{Authentication, Nqn};

use super::Subsystem;

/// Credentials of one host, and the failures that the log has.
pub(super) struct Login {
    credentials: Arc<Credentials>,
    /// Causes since the host's last success, each once.
    told: Vec<AuthError>,
}

impl Subsystem {
    /// Sets a host's credentials, and ends its controllers that have not authenticated.
    pub(crate) fn set_credentials(&self, host: &Nqn, credentials: Credentials) {
        let mut state = self.state();
        if state.logins.get(host).is_some_and(|login| *login.credentials == credentials) {
            return;
        }
        state.logins.insert(host.clone(), Login { credentials: Arc::new(credentials), told: Vec::new() });
        for link in state.controllers.values() {
            let identity = &link.association.host;
            if identity.nqn == *host && identity.authentication == Authentication::Claimed {
                link.end();
            }
        }
        drop(state);
        self.changed();
    }

    /// Credentials of a host, if it must authenticate.
    pub(crate) fn credentials(&self, host: &Nqn) -> Option<Arc<Credentials>> {
        self.state().logins.get(host).map(|login| Arc::clone(&login.credentials))
    }

    /// Sets a host's TLS keys; true if they differ.
    pub(crate) fn set_tls_keys(&self, host: &Nqn, keys: TlsKeys) -> bool {
        let keys = Arc::new(keys);
        let differ = self.state().tls_keys.insert(host.clone(), Arc::clone(&keys)) != Some(keys);
        if differ {
            self.changed();
        }
        differ
    }

    /// Keys of a host, if it must use TLS.
    pub(crate) fn tls_keys(&self, host: &Nqn) -> Option<Arc<TlsKeys>> {
        self.state().tls_keys.get(host).cloned()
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
