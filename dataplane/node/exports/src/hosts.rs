//! Hosts of an export in the terms of the NVMe target and of the iSCSI target (docs/internals/logins.md).
//!
//! An entry that cannot be used lets nobody in, and does not hold up the detach of another host.

use std::collections::{BTreeMap, BTreeSet};

use basalt_desired::{AllowedHosts, AttachedHosts, IQN_PREFIX, Login, Proof, attached_iqn, is_iscsi_name};
use basalt_host_secret::Host;
use basalt_iscsi::{Access, Chap, Credential, InitiatorRule, Initiators, Iqn, IqnError};
use basalt_nvmf_auth::SharedKey;
use basalt_nvmf_target::{AllowedHosts as TargetHosts, HostRule, Hosts};
use basalt_nvmf_transport::{HostId, Nqn, NqnError};

/// Returns the hosts that may connect by NVMe.
pub(crate) fn nvme(allowed: &AllowedHosts, attached: &AttachedHosts) -> Result<Hosts, NqnError> {
    let (mut hosts, mut rules) = (Hosts::default(), BTreeMap::new());
    for name in by_name(allowed, attached).filter(|name| !is_iscsi_name(name)) {
        rules.insert(Nqn::new(name)?, HostRule::default());
    }
    for host in by_secret(attached) {
        let name = match host {
            Host::Nvme { name, credentials, tls } => {
                hosts.credentials.extend(credentials.map(|credentials| (name.clone(), *credentials)));
                hosts.tls_keys.extend(tls.map(|keys| (name.clone(), keys)));
                name
            }
            Host::Bound { name, addresses } if !is_iscsi_name(&name) => {
                let name = Nqn::new(&name)?;
                hosts.addresses.insert(name.clone(), addresses);
                name
            }
            Host::Bound { .. } | Host::Iscsi { .. } => continue,
        };
        rules.insert(name, HostRule::default());
    }
    for host in &attached.hosts {
        let name = Nqn::new(&host.nqn)?;
        if let Some(login) = attached.logins.get(&host.nqn) {
            require(&mut hosts, &name, login);
        }
        rules.insert(name, HostRule { id: Some(HostId(host.id)), read_only: host.read_only });
    }
    hosts.allowed = if *allowed == AllowedHosts::Any { TargetHosts::Any } else { TargetHosts::Only(rules) };
    Ok(hosts)
}

/// Returns the hosts that may log in by iSCSI.
pub(crate) fn iscsi(allowed: &AllowedHosts, attached: &AttachedHosts) -> Result<Access, IqnError> {
    let names = by_name(allowed, attached).filter(|name| is_iscsi_name(name)).flat_map(|name| Iqn::new(name));
    let foreign = names.filter(|name| !name.as_str().starts_with(IQN_PREFIX));
    let mut rules: BTreeMap<_, _> = foreign.map(|name| (name, InitiatorRule::default())).collect();
    let mut access = Access::default();
    for host in by_secret(attached) {
        let name = match host {
            Host::Iscsi { name, chap } => {
                access.own_chap.insert(name.clone(), chap);
                name
            }
            Host::Bound { name, addresses } if is_iscsi_name(&name) => {
                let name = Iqn::new(&name)?;
                access.addresses.insert(name.clone(), addresses);
                name
            }
            Host::Bound { .. } | Host::Nvme { .. } => continue,
        };
        rules.insert(name, InitiatorRule::default());
    }
    for host in &attached.hosts {
        let name = Iqn::new(&attached_iqn(host.id))?;
        if let Some(login) = attached.logins.get(&host.nqn) {
            require_by_iscsi(&mut access, &name, login);
        }
        let host_id = Some(basalt_scsi::HostId(host.id));
        rules.insert(name, InitiatorRule { host_id, read_only: host.read_only });
    }
    access.initiators = if *allowed == AllowedHosts::Any { Initiators::Any } else { Initiators::Only(rules) };
    Ok(access)
}

/// Returns the listed names that no Secret is for.
fn by_name<'a>(allowed: &'a AllowedHosts, attached: &'a AttachedHosts) -> impl Iterator<Item = &'a String> {
    let listed = match allowed {
        AllowedHosts::Any => None,
        AllowedHosts::Listed(listed) => Some(listed),
    };
    let has_secret = |name: &String| attached.secrets.values().any(|secret| secret.host == *name);
    listed.into_iter().flatten().filter(move |name| !has_secret(name))
}

/// Returns the hosts of the Secrets. An attached node knows nothing of a Secret for its name.
fn by_secret(attached: &AttachedHosts) -> impl Iterator<Item = Host> {
    let hosts = attached.secrets.values().flat_map(|secret| Host::parse(&secret.files));
    hosts.filter(|host| attached.hosts.iter().all(|node| node.nqn != host.name()))
}

/// Makes an attached host keep to its login. The name of a host with a key for iSCSI is admitted from
/// nowhere.
fn require(hosts: &mut Hosts, name: &Nqn, login: &Login) {
    hosts.addresses.extend(login.addresses.clone().map(|addresses| (name.clone(), addresses)));
    let mut keys = login.keys.iter().map(|key| SharedKey(&key.0));
    match (login.proof, keys.next()) {
        (Proof::None, _) => (),
        (Proof::DhChap, Some(key)) => {
            drop(hosts.credentials.insert(name.clone(), key.for_login(keys.next())))
        }
        (Proof::Tls, Some(key)) => drop(hosts.tls_keys.insert(name.clone(), key.for_tls_login(keys.next()))),
        (Proof::Chap, _) | (_, None) => drop(hosts.addresses.insert(name.clone(), BTreeSet::new())),
    }
}

/// The same for iSCSI, where the name of a host with a key for NVMe would be a way around that key.
fn require_by_iscsi(access: &mut Access, name: &Iqn, login: &Login) {
    let chap = login.keys.first().filter(|_| login.proof == Proof::Chap).and_then(|key| {
        let credential = Credential::new(name.as_str(), SharedKey(&key.0).iscsi_secret().as_bytes());
        credential.and_then(|credential| Chap::new(credential, None)).ok()
    });
    let is_admitted = login.proof == Proof::None || chap.is_some();
    let addresses = if is_admitted { login.addresses.clone() } else { Some(BTreeSet::new()) };
    access.addresses.extend(addresses.map(|addresses| (name.clone(), addresses)));
    access.own_chap.extend(chap.map(|chap| (name.clone(), chap)));
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use basalt_desired::{AttachedHost, HostSecret, LoginKey};

    use super::*;

    const HOST: &str = "nqn.2026-01.io.example:a";

    fn with_secret(text: &str) -> AttachedHosts {
        let files = [("dhchap".to_owned(), format!("host = {HOST}\nsecret = {text}"))].into();
        let secret = HostSecret { host: HOST.into(), version: "1".into(), files };
        AttachedHosts { secrets: [("a".to_owned(), secret)].into(), ..AttachedHosts::default() }
    }

    #[test]
    fn a_listed_host_with_a_secret_never_gets_in_by_its_name() {
        let (listed, name) = (AllowedHosts::Listed([HOST.to_owned()].into()), Nqn::new(HOST).unwrap());
        let hosts = nvme(&listed, &with_secret(&SharedKey(&[1; 16]).login_text())).unwrap();
        assert!(hosts.allowed.allows(&name) && hosts.credentials.contains_key(&name));
        assert!(!nvme(&listed, &with_secret("damaged")).unwrap().allowed.allows(&name));
    }

    #[test]
    fn a_secret_binds_a_host_of_either_protocol_to_its_addresses() {
        let secret = |host: &str| {
            let files =
                [("host", host), ("addresses", "10.0.0.1")].map(|(key, text)| (key.into(), text.into()));
            (host.to_owned(), HostSecret { host: host.into(), version: "1".into(), files: files.into() })
        };
        let (initiator, own) = ("iqn.2026-01.io.example:a", BTreeSet::from([IpAddr::from([10, 0, 0, 1])]));
        let attached =
            AttachedHosts { secrets: [HOST, initiator].map(secret).into(), ..AttachedHosts::default() };
        let (nobody, name) = (AllowedHosts::Listed([].into()), Nqn::new(HOST).unwrap());
        let hosts = nvme(&nobody, &attached).unwrap();
        assert!(hosts.allowed.allows(&name));
        assert_eq!(hosts.addresses, [(name, own.clone())].into());
        assert_eq!(
            iscsi(&nobody, &attached).unwrap().addresses,
            [(Iqn::new(initiator).unwrap(), own)].into()
        );
    }

    #[test]
    fn a_node_with_a_key_cannot_be_claimed_by_the_other_protocol() {
        let (nobody, own) = (AllowedHosts::Listed([].into()), BTreeSet::from([IpAddr::from([10, 0, 0, 1])]));
        let (key, nowhere) = (vec![LoginKey([1; 16])], BTreeSet::new());
        for (proof, keys, expected) in [
            (Proof::None, vec![], [&own, &own]),
            (Proof::Chap, key.clone(), [&nowhere, &own]),
            (Proof::DhChap, key, [&own, &nowhere]),
        ] {
            let login = Login { version: 1, proof, keys, addresses: Some(own.clone()) };
            let attached = AttachedHosts {
                hosts: vec![AttachedHost { nqn: HOST.into(), id: [3; 16], read_only: false }],
                logins: [(HOST.to_owned(), login)].into(),
                ..AttachedHosts::default()
            };
            let (hosts, access) = (nvme(&nobody, &attached).unwrap(), iscsi(&nobody, &attached).unwrap());
            assert_eq!(Vec::from_iter(hosts.addresses.values().chain(access.addresses.values())), expected);
            assert_eq!(access.own_chap.len(), usize::from(proof == Proof::Chap));
        }
    }
}
