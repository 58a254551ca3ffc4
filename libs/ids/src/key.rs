//! Keys of encrypted volumes (docs/internals/encryption.md).

use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use zeroize::Zeroizing;

use crate::KeyId;

/// Key that encrypts the data of a family: the two keys of AES-256-XTS. It cannot be serialised, `Debug`
/// shows nothing of it, and its memory is zeroed with its last clone.
#[derive(Clone)]
pub struct DataKey {
    bytes: Arc<Zeroizing<[u8; Self::BYTES]>>,
    check: KeyCheck,
}

/// Key check value: a hash that identifies a data key and does not reveal it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct KeyCheck(#[serde(with = "hex")] pub [u8; 16]);

/// Data key, encrypted by its family's wrapping key. This is the only form in which it is stored.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WrappedKey {
    /// Id of the key.
    pub id: KeyId,
    /// Check value of the data key. A rotation does not change it.
    pub check: KeyCheck,
    /// Version of the wrapping key, from 1 on.
    pub version: u32,
    /// Ciphertext in the form of its key store.
    pub wrap: String,
}

impl DataKey {
    /// Length in bytes.
    pub const BYTES: usize = 64;

    /// Makes a key. `None` if the length is wrong, or if the halves are equal, which XTS forbids (FIPS 140-3
    /// Implementation Guidance, C.I).
    #[must_use]
    pub fn new(bytes: &[u8]) -> Option<Self> {
        let bytes = Arc::new(Zeroizing::new(<[u8; Self::BYTES]>::try_from(bytes).ok()?));
        let (first, second) = bytes.split_at(Self::BYTES / 2);
        let hash = Sha256::new().chain_update("basalt key check").chain_update(&bytes[..]).finalize();
        let check = KeyCheck(*hash.first_chunk()?);
        (first != second).then_some(Self { bytes, check })
    }

    /// Returns the secret bytes.
    #[must_use]
    pub fn expose(&self) -> &[u8; Self::BYTES] {
        &self.bytes
    }

    /// Returns the check value.
    #[must_use]
    pub fn check(&self) -> KeyCheck {
        self.check
    }
}

impl PartialEq for DataKey {
    fn eq(&self, other: &Self) -> bool {
        self.check == other.check
    }
}

impl Eq for DataKey {}

impl fmt::Debug for DataKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("DataKey")
    }
}

impl WrappedKey {
    /// Longest wrap in bytes.
    pub const WRAP_BYTES_MAX: usize = 256;

    /// Returns true if the key can be stored.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        self.version > 0 && (1..=Self::WRAP_BYTES_MAX).contains(&self.wrap.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The check value is stored, so its derivation never changes.
    #[test]
    fn the_check_value_is_the_documented_hash() {
        let key = DataKey::new(&Vec::from_iter(0..64)).unwrap();
        assert_eq!(hex::encode(key.check().0), "4bc8cf88026e58368691abcd6fc2bd69");
        assert_eq!(format!("{key:?}"), "DataKey");
    }

    #[test]
    fn a_key_has_two_different_halves() {
        assert_eq!([DataKey::new(&[1; 64]), DataKey::new(&Vec::from_iter(0..63))], [None, None]);
    }
}
