//! Difference between the hosts that a volume has and those that it is to have.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, ensure};
use basalt_model::is_iscsi_name;

use super::Change;
use super::admission::{ANY, Files, Way, derive_key, digest, with_addresses, with_key};

/// Hosts of a volume.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Listed {
    /// Entries of `spec.allowedHosts`.
    pub(super) names: Vec<String>,
    /// Secrets, by their hosts.
    pub(super) secrets: BTreeMap<String, Stored>,
}

/// Secret of one host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Stored {
    pub(super) name: String,
    /// [`digest`] of its texts.
    pub(super) digest: String,
    /// The key, if it is known. Only Kubernetes returns a stored one.
    pub(super) key: Option<String>,
}

/// Hosts after a change, and the Secrets that it writes.
#[derive(Debug, Default)]
pub(super) struct Plan {
    pub(super) before: Listed,
    pub(super) after: Listed,
    /// Files by their hosts.
    pub(super) written: BTreeMap<String, Files>,
}

impl Listed {
    pub(super) fn hosts(&self) -> BTreeSet<&String> {
        self.names.iter().chain(self.secrets.keys()).collect()
    }

    /// Removes a host, and returns false if there is none.
    fn remove(&mut self, host: &str) -> bool {
        let count = self.names.len() + self.secrets.len();
        self.names.retain(|name| !is_same(name, host));
        self.secrets.retain(|name, _| !is_same(name, host));
        count != self.names.len() + self.secrets.len()
    }
}

impl Plan {
    /// Plans a change. `secret_name` names the Secret of a host.
    pub(super) fn new(
        before: Listed,
        change: &Change,
        secret_name: impl Fn(&String) -> String,
    ) -> anyhow::Result<Self> {
        let mut plan = Self { after: before.clone(), before, written: BTreeMap::new() };
        for host in BTreeSet::from_iter(&change.deny) {
            // A mistyped name must not look like a host that was cut off.
            ensure!(plan.after.remove(host), "{host} is not among its hosts, {:?}", plan.before.hosts());
        }
        let mut asked = BTreeMap::<_, Vec<_>>::new();
        for admission in &change.allow {
            asked.entry(&admission.host).or_default().push(admission.way);
        }
        for (host, mut ways) in asked {
            ways.dedup();
            plan.allow(host, &ways, change, secret_name(host)).with_context(|| format!("host {host}"))?;
        }
        let is_open = plan.after.names.iter().any(|name| name == ANY);
        ensure!(
            !is_open || change.allow.is_empty() || plan.after.hosts().len() == 1,
            "\"*\" lets any host in without a key: deny either \"*\" or all other hosts"
        );
        Ok(plan)
    }

    /// Returns the names of the Secrets that the volume loses.
    pub(super) fn removed(&self) -> BTreeSet<String> {
        let names = |listed: &Listed| BTreeSet::from_iter(listed.secrets.values().map(|it| it.name.clone()));
        &names(&self.before) - &names(&self.after)
    }

    pub(super) fn is_change(&self) -> bool {
        self.before.names != self.after.names || !self.written.is_empty() || !self.removed().is_empty()
    }

    fn allow(&mut self, host: &String, ways: &[Way], change: &Change, name: String) -> anyhow::Result<()> {
        let is_named = self.after.names.iter().any(|name| is_same(name, host));
        let (files, key) = match ways {
            [Way::Name] => {
                self.after.secrets.remove(host);
                self.after.names.extend((!is_named).then(|| host.clone()));
                return Ok(());
            }
            [Way::Key] => {
                let key = change.key.clone().unwrap_or_else(|| derive_key(&change.seed, host));
                (with_key(host, &key)?, Some(key))
            }
            _ => {
                let address = |way: &Way| if let Way::Address(it) = way { Some(*it) } else { None };
                let addresses: Option<_> = ways.iter().map(address).collect();
                (with_addresses(host, &addresses.context("it is allowed in two ways: choose one")?)?, None)
            }
        };
        let (digest, is_made_up) = (digest(files.values()), key.is_some() && change.key.is_none());
        match self.after.secrets.get_mut(host) {
            Some(stored) if stored.digest == digest => stored.key = key,
            // A repeated command must not lock a connected host out with a key that it does not have.
            Some(_) if is_made_up => {}
            None if is_made_up && is_named => {}
            _ => {
                self.after.remove(host);
                self.after.secrets.insert(host.clone(), Stored { name, digest, key });
                self.written.insert(host.clone(), files);
            }
        }
        Ok(())
    }
}

/// Compares two names. Case does not count in iSCSI (RFC 3722).
fn is_same(one: &str, other: &str) -> bool {
    one == other || (is_iscsi_name(one) && one.eq_ignore_ascii_case(other))
}
