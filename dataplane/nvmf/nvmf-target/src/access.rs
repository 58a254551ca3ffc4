//! Hosts that may connect.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use basalt_nvmf_auth::Credentials;
use basalt_nvmf_auth::psk::TlsKeys;
use basalt_nvmf_transport::{HostId, HostIdentity, Nqn};

use crate::link::ControllerLink;

/// Hosts of a subsystem, with all that they must prove. The default is nobody.
#[derive(Debug, Default)]
pub struct Hosts {
    /// Hosts that may connect.
    pub allowed: AllowedHosts,
    /// Hosts that must authenticate.
    pub credentials: BTreeMap<Nqn, Credentials>,
    /// Hosts that must use TLS.
    pub tls_keys: BTreeMap<Nqn, TlsKeys>,
    /// Hosts that may connect only from these addresses. A change ends no connection.
    pub addresses: BTreeMap<Nqn, BTreeSet<IpAddr>>,
    /// Force Unit Access for every write, because a host that reconnects after a power failure cannot tell
    /// that cached writes are gone. Only mirrors and guests go without it unasked. A change ends no
    /// connection.
    pub write_through: bool,
}

impl From<AllowedHosts> for Hosts {
    fn from(allowed: AllowedHosts) -> Self {
        Self { allowed, ..Self::default() }
    }
}

/// The hosts that may connect to a subsystem. The default is nobody.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AllowedHosts {
    /// Listed hosts and no others; an empty list is nobody.
    Only(BTreeMap<Nqn, HostRule>),
    /// Any host: the `"*"` of a configuration.
    Any,
}

/// Terms on which a listed host may connect. The default is any identifier, and writing.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct HostRule {
    /// Host identifier that it must have; `None` for any.
    pub id: Option<HostId>,
    /// Write protection for this host alone.
    pub read_only: bool,
}

impl Default for AllowedHosts {
    fn default() -> Self {
        Self::Only(BTreeMap::new())
    }
}

impl AllowedHosts {
    /// True if a host of this name may connect.
    pub fn allows(&self, host: &Nqn) -> bool {
        match self {
            AllowedHosts::Only(hosts) => hosts.contains_key(host),
            AllowedHosts::Any => true,
        }
    }

    /// Terms on which `host` may connect; `None` if it may not.
    pub(crate) fn rule(&self, host: &HostIdentity) -> Option<HostRule> {
        match self {
            AllowedHosts::Only(hosts) => {
                hosts.get(&host.nqn).copied().filter(|rule| rule.id.is_none_or(|id| id == host.id))
            }
            AllowedHosts::Any => Some(HostRule::default()),
        }
    }

    /// True if a controller has the access that its host would get now.
    pub(crate) fn keeps(&self, link: &ControllerLink) -> bool {
        self.rule(&link.association.host)
            .is_some_and(|rule| HostRule { id: link.rule.id, ..rule } == link.rule)
    }
}

impl FromIterator<Nqn> for AllowedHosts {
    fn from_iter<I: IntoIterator<Item = Nqn>>(hosts: I) -> Self {
        Self::Only(hosts.into_iter().map(|host| (host, HostRule::default())).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nobody_is_the_default() {
        let host = Nqn::new("nqn.2026-01.io.basalt:host").unwrap();
        assert!(!AllowedHosts::default().allows(&host));
        assert!(AllowedHosts::Any.allows(&host));
        let only: AllowedHosts = [host.clone()].into_iter().collect();
        assert!(only.allows(&host));
        assert!(!only.allows(&Nqn::new("nqn.2026-01.io.basalt:other").unwrap()));
    }
}
