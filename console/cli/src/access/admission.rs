//! A host as the user names it, and the files of the Secret that admits it.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use anyhow::{Context as _, ensure};
use basalt_host_secret::{ADDRESSES_KEY, HOST_KEY, Host};
use basalt_model::is_iscsi_name;
use basalt_nvmf_auth::SharedKey;
use sha2::{Digest as _, Sha256};

/// Entry of `spec.allowedHosts` that admits every host.
pub(super) const ANY: &str = "*";
/// Word behind the `@` that admits a host by its name alone.
const ANYWHERE: &str = "anywhere";
/// Length of a CHAP secret: the most that Windows takes.
const CHAP_CHARS: usize = 16;

/// Texts of a Secret, by their keys.
pub(super) type Files = BTreeMap<String, String>;

/// Host to allow: `HOST`, `HOST@IP`, `HOST@anywhere` or `*`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Admission {
    pub(super) host: String,
    pub(super) way: Way,
}

/// Evidence by which a target recognises a host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Way {
    Key,
    Address(IpAddr),
    Name,
}

impl Admission {
    /// Returns the entries of `spec.allowedHosts` for the hosts that are admitted by their names.
    pub(crate) fn names(all: &[Self]) -> Vec<String> {
        all.iter().filter(|it| it.way == Way::Name).map(|it| it.host.clone()).collect()
    }
}

impl FromStr for Admission {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> anyhow::Result<Self> {
        let (host, way) = match text.rsplit_once('@') {
            _ if text == ANY => return Ok(Self { host: ANY.to_owned(), way: Way::Name }),
            None => (text, Way::Key),
            Some((host, ANYWHERE)) => (host, Way::Name),
            Some((host, address)) => {
                let address: IpAddr = address
                    .parse()
                    .ok()
                    .with_context(|| format!("write one IP address or `{ANYWHERE}` behind the @"))?;
                (host, Way::Address(address.to_canonical()))
            }
        };
        Ok(Self { host: basalt_host_secret::host_name(host)?, way })
    }
}

impl fmt::Display for Admission {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.way {
            Way::Address(address) => write!(f, "{}@{address}", self.host),
            Way::Name if self.host != ANY => write!(f, "{}@{ANYWHERE}", self.host),
            Way::Name | Way::Key => f.write_str(&self.host),
        }
    }
}

/// Derives the key of a host from a random seed, as its software takes it.
pub(super) fn derive_key(seed: &[u8; 32], host: &str) -> String {
    let digest = Sha256::new().chain_update(seed).chain_update(host).finalize();
    let text = SharedKey(&std::array::from_fn(|index| digest[index])).login_text();
    match is_iscsi_name(host) {
        // The Base64 digits behind `DHHC-1:00:`, each with six random bits.
        true => text.split(':').nth(2).unwrap_or_default().chars().take(CHAP_CHARS).collect(),
        false => text.as_str().to_owned(),
    }
}

/// Returns the files for a host with a key. A random key gains nothing from Diffie-Hellman.
pub(super) fn with_key(host: &str, key: &str) -> anyhow::Result<Files> {
    ensure!(!key.contains(char::is_whitespace), "a key is one word");
    let files = Files::from_iter(match is_iscsi_name(host) {
        true => {
            vec![("initiator".to_owned(), host.to_owned()), ("chap".to_owned(), format!("{host}\n{key}\n"))]
        }
        false => vec![("dhchap".to_owned(), format!("host = {host}\ngroups = null\nsecret = {key}\n"))],
    });
    Host::parse(&files).context("cannot use the key")?;
    Ok(files)
}

/// Returns the key of files that [`with_key`] has made.
pub(super) fn key_of(host: &str, files: &Files) -> Option<String> {
    let key = files.get("dhchap").or(files.get("chap"))?.split_whitespace().last()?;
    (with_key(host, key).ok()? == *files).then(|| key.to_owned())
}

/// Returns the files for a host that is bound to addresses.
pub(super) fn with_addresses(host: &str, addresses: &BTreeSet<IpAddr>) -> anyhow::Result<Files> {
    let addresses = Vec::from_iter(addresses.iter().map(ToString::to_string)).join("\n");
    let files = Files::from([(HOST_KEY.to_owned(), host.to_owned()), (ADDRESSES_KEY.to_owned(), addresses)]);
    Host::parse(&files)?;
    Ok(files)
}

/// Returns a text that differs whenever the parts do, and does not reveal them.
pub(super) fn digest<'a>(parts: impl IntoIterator<Item = &'a String>) -> String {
    let hash = parts.into_iter().fold(Sha256::new(), |hash, part| hash.chain_update(part).chain_update([0]));
    hash.finalize()[..8].iter().map(|byte| format!("{byte:02x}")).collect()
}
