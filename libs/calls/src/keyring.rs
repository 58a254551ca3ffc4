//! Store keys, which encrypt the objects of backups (docs/internals/backup-format.md).
//!
//! A store key is derived from the user's backup key. Nodes get only the store key, so they cannot unwrap the
//! data key of an encrypted volume.

use std::fmt;

use ring::hmac;
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use crate::BackupKey;

/// Store keys of a target.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Keyring {
    /// Key of new backups. Without one, they are stored in clear.
    current: Option<StoreKey>,
    /// Keys that only open backups.
    others: Vec<StoreKey>,
}

/// Secret from which the keys of single objects are derived. `Debug` shows only its id.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "Secret", from = "Secret")]
pub struct StoreKey {
    id: StoreKeyId,
    secret: Zeroizing<[u8; 32]>,
}

/// Public name of a store key, written as 16 hexadecimal digits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct StoreKeyId(#[serde(with = "hex")] [u8; 8]);

/// Form of a store key in a node call.
#[derive(Serialize, Deserialize)]
struct Secret(#[serde(with = "hex")] [u8; 32]);

impl Keyring {
    /// Makes a keyring that opens the backups of `keys`, and encrypts no new ones.
    pub fn opening(keys: impl IntoIterator<Item = BackupKey>) -> Self {
        Self { current: None, others: keys.into_iter().map(|key| key.store_key()).collect() }
    }

    /// Sets the key of new backups.
    #[must_use]
    pub fn encrypting(self, key: &BackupKey) -> Self {
        Self { current: Some(key.store_key()), ..self }
    }

    /// Returns the key of new backups.
    #[must_use]
    pub fn current(&self) -> Option<&StoreKey> {
        self.current.as_ref()
    }

    /// Returns the key with this id.
    #[must_use]
    pub fn find(&self, id: StoreKeyId) -> Option<&StoreKey> {
        self.current.iter().chain(&self.others).find(|key| key.id == id)
    }
}

impl StoreKey {
    pub(crate) fn of(backup_key: &[u8; 32]) -> Self {
        Secret(*derive(backup_key, &[b"basalt store key"])).into()
    }

    /// Returns the key's public name.
    #[must_use]
    pub fn id(&self) -> StoreKeyId {
        self.id
    }

    /// Returns the HMAC-SHA256 of the concatenated parts.
    #[must_use]
    pub fn derive(&self, parts: &[&[u8]]) -> Zeroizing<[u8; 32]> {
        derive(&self.secret, parts)
    }
}

impl From<Secret> for StoreKey {
    fn from(Secret(secret): Secret) -> Self {
        let id = StoreKeyId(*derive(&secret, &[b"id"]).first_chunk().expect("32 bytes have 8"));
        Self { id, secret: Zeroizing::new(secret) }
    }
}

impl From<StoreKey> for Secret {
    fn from(key: StoreKey) -> Self {
        Self(*key.secret)
    }
}

impl fmt::Debug for StoreKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "StoreKey({})", self.id)
    }
}

impl fmt::Display for StoreKeyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(self.0))
    }
}

fn derive(secret: &[u8; 32], parts: &[&[u8]]) -> Zeroizing<[u8; 32]> {
    let mut context = hmac::Context::with_key(&hmac::Key::new(hmac::HMAC_SHA256, secret));
    parts.iter().for_each(|part| context.update(part));
    Zeroizing::new(context.sign().as_ref().try_into().expect("SHA-256 has 32 bytes"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_call_has_the_store_key_but_not_the_backup_key_and_a_log_has_neither() {
        let key = BackupKey::parse(&[0xab; 32]).unwrap();
        let keys = Keyring::default().encrypting(&key);
        let sent = serde_json::to_string(&keys).unwrap();
        assert_eq!(serde_json::from_str::<Keyring>(&sent).unwrap(), keys);
        assert!(!sent.contains("abababab"));
        let shown = format!("Keyring {{ current: Some(StoreKey({})), others: [] }}", key.store_key().id());
        assert_eq!(format!("{keys:?}"), shown);
    }
}
