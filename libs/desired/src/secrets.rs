//! Secrets and addresses by which hosts are recognised (docs/internals/logins.md).

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

/// Content of a Secret that admits one host. `Debug` shows no file.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostSecret {
    /// NQN or iSCSI name of the host.
    pub host: String,
    /// Text that differs whenever the files do.
    pub version: String,
    /// Texts by their keys in the Secret. The API never returns them.
    pub files: BTreeMap<String, String>,
}

/// Conditions on the connections of an attached host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Login {
    /// Number that rises with each change of another field.
    pub version: u64,
    /// Way in which the host proves its key.
    pub proof: Proof,
    /// Key that the host uses, and then its next or its former one. The target accepts both. The API never
    /// returns them.
    pub keys: Vec<LoginKey>,
    /// Addresses from which the host may connect; `None` for all.
    pub addresses: Option<BTreeSet<IpAddr>>,
}

/// Way in which an attached host proves its key, the weakest first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Proof {
    /// The host has no key.
    None,
    /// CHAP of iSCSI, from feature level 21 on.
    Chap,
    /// DH-HMAC-CHAP.
    DhChap,
    /// TLS with a pre-shared key.
    Tls,
}

/// Random key of one attachment. `Debug` does not show it.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LoginKey(#[serde(with = "hex")] pub [u8; 16]);

impl HostSecret {
    /// Most Secrets of a volume.
    pub const PER_VOLUME_MAX: usize = 128;
    /// Most bytes of the name of a Secret.
    pub const NAME_BYTES_MAX: usize = 253;
    /// Most bytes of all texts of a Secret.
    pub const BYTES_MAX: usize = 4096;

    /// Returns true if the Secret can be stored.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        let files: usize = self.files.iter().map(|(key, text)| key.len() + text.len()).sum();
        files > 0 && files + self.host.len() + self.version.len() <= Self::BYTES_MAX
    }
}

impl Login {
    /// Most addresses of a host.
    pub const ADDRESSES_MAX: usize = 96;

    /// Returns the login of a host that has announced none yet. It admits no connection.
    #[must_use]
    pub fn closed() -> Self {
        Self { version: 0, proof: Proof::None, keys: Vec::new(), addresses: Some(BTreeSet::new()) }
    }

    /// Returns true if the login can be stored.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        let keys = if self.proof == Proof::None { 0..=0 } else { 1..=2 };
        keys.contains(&self.keys.len())
            && self.addresses.as_ref().is_none_or(|addresses| addresses.len() <= Self::ADDRESSES_MAX)
    }
}

impl fmt::Debug for HostSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { host, version, .. } = self;
        f.debug_struct("HostSecret").field("host", host).field("version", version).finish_non_exhaustive()
    }
}

impl fmt::Debug for LoginKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("LoginKey")
    }
}
