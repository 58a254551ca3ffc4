//! Hosts of a subsystem, and their keys.

use basalt_nvmf_auth::psk::{ConfiguredPsk, Derivation, IdentityVersion, TlsKeys};
use basalt_nvmf_auth::{Credentials, FileError, Secret};
use basalt_nvmf_target::{AllowedHosts, Hosts};
use basalt_nvmf_transport::Nqn;
use basalt_spdk_rpc::{Errno, Error, Params};
use serde_json::{Value, json};

use super::listeners::SOCKET_HOSTS;
use super::subsystems::Subsystem;
use super::{Nvmf, changing};
use crate::serve::registry::{Method, Registry, failure};
use crate::serve::targets::keyring::{Key, Keyring};
use crate::serve::targets::{DONE, Result, drain, invalid, without_nulls};

pub(super) const METHODS: &[Method] = &[
    ("nvmf_subsystem_add_host", add),
    ("nvmf_subsystem_remove_host", remove),
    ("nvmf_subsystem_set_keys", set_keys),
    ("nvmf_subsystem_allow_any_host", allow_any),
];

/// Keys of a host.
#[derive(Default)]
pub(super) struct Host {
    psk: Option<Key<ConfiguredPsk>>,
    secret: Option<Key<Secret>>,
    controller_secret: Option<Key<Secret>>,
}

impl Host {
    pub(super) fn key_names(&self) -> [Option<&str>; 3] {
        fn name<T>(key: Option<&Key<T>>) -> Option<&str> {
            key.map(|key| key.name.as_str())
        }
        [name(self.psk.as_ref()), name(self.secret.as_ref()), name(self.controller_secret.as_ref())]
    }

    /// Names of its keys, with its NQN under `field`.
    pub(super) fn describe(&self, field: &str, nqn: &Nqn) -> Value {
        let [psk, own, controller] = self.key_names();
        without_nulls(json!({
            field: nqn.as_str(), "psk": psk, "dhchap_key": own, "dhchap_ctrlr_key": controller,
        }))
    }

    /// Reads the keys of DH-HMAC-CHAP.
    fn read(keyring: &Keyring, params: &mut Params) -> Result<Self> {
        match (
            keyring.read::<Secret>(params, "dhchap_key")?,
            keyring.read::<Secret>(params, "dhchap_ctrlr_key")?,
        ) {
            (None, Some(_)) => Err(invalid("dhchap_ctrlr_key needs dhchap_key")),
            (Some(own), Some(other)) if own.value == other.value => Err(invalid(FileError::SameSecret)),
            (secret, controller_secret) => Ok(Self { psk: None, secret, controller_secret }),
        }
    }
}

impl Subsystem {
    pub(super) fn apply_hosts(&self, nvmf: &Nvmf) -> Result<()> {
        let Nvmf { target, hashes, groups, .. } = nvmf;
        let allowed =
            if self.allow_any_host { AllowedHosts::Any } else { self.hosts.keys().cloned().collect() };
        let mut hosts = Hosts { write_through: nvmf.write_through, ..allowed.into() };
        for (nqn, host) in &self.hosts {
            if let Some(secret) = &host.secret {
                let credentials = Credentials {
                    controller_secret: host.controller_secret.as_ref().map(|key| key.value.clone()),
                    hashes: hashes.clone(),
                    groups: groups.clone(),
                    ..Credentials::new(secret.value.clone())
                };
                hosts.credentials.insert(nqn.clone(), credentials);
            }
            if let Some(Key { value: key, .. }) = host.psk.clone() {
                // A target accepts every version and derivation.
                let (version, derivation) = (IdentityVersion::V0, Derivation::Standard);
                hosts.tls_keys.insert(nqn.clone(), TlsKeys { key, previous_key: None, version, derivation });
            }
        }
        target.set_hosts(&self.nqn, hosts).map_err(failure)
    }
}

fn add(registry: &mut Registry, mut params: Params) -> Result {
    let (keyring, nqn) = (&registry.targets.keyring, host_name(&mut params)?);
    let host = Host { psk: keyring.read(&mut params, "psk")?, ..Host::read(keyring, &mut params)? };
    change(registry, params, |subsystem| {
        if subsystem.hosts.contains_key(&nqn) {
            return Err(Error::internal(format!("the subsystem already has the host {nqn}")));
        }
        subsystem.hosts.insert(nqn, host);
        Ok(())
    })
}

fn remove(registry: &mut Registry, mut params: Params) -> Result {
    let nqn = host_name(&mut params)?;
    params.tuning(&["timeout_ms"]);
    change(registry, params, |subsystem| subsystem.hosts.remove(&nqn).map(drop).ok_or_else(|| no_host(&nqn)))
}

fn set_keys(registry: &mut Registry, mut params: Params) -> Result {
    let (nqn, keys) = (host_name(&mut params)?, Host::read(&registry.targets.keyring, &mut params)?);
    change(registry, params, |subsystem| {
        let host =
            subsystem.hosts.get_mut(&nqn).ok_or_else(|| Error::errno(Errno::Invalid, no_host(&nqn)))?;
        *host = Host { psk: host.psk.take(), ..keys };
        Ok(())
    })
}

fn allow_any(registry: &mut Registry, mut params: Params) -> Result {
    let is_allowed: bool = params.required("allow_any_host")?;
    change(registry, params, |subsystem| {
        if !is_allowed && subsystem.has_sockets() {
            return Err(Error::lacks(SOCKET_HOSTS));
        }
        subsystem.allow_any_host = is_allowed;
        Ok(())
    })
}

/// Edits the hosts of a subsystem, and waits for the I/O of those that have lost their access.
fn change(
    registry: &mut Registry,
    params: Params,
    edit: impl FnOnce(&mut Subsystem) -> Result<()>,
) -> Result {
    let nvmf = &mut registry.targets.nvmf;
    let subsystem = changing(&mut nvmf.subsystems, params)?;
    edit(subsystem)?;
    let nqn = subsystem.nqn.clone();
    nvmf.subsystems[nqn.as_str()].apply_hosts(nvmf)?;
    drain(|| nvmf.target.subsystem(nqn.as_str()).is_some_and(|served| served.is_draining()))?;
    DONE
}

fn host_name(params: &mut Params) -> Result<Nqn> {
    Nqn::new(&params.required::<String>("host")?).map_err(|error| invalid(format!("host: {error}")))
}

fn no_host(nqn: &Nqn) -> Error {
    Error::internal(format!("the subsystem has no host {nqn}"))
}
