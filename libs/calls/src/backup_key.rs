//! The user's backup key. It gives the store key, and wraps the data keys in backups by AES Key Wrap
//! (RFC 3394).

use std::fmt;

use aes_kw::KekAes256;
use basalt_ids::{DataKey, KeyCheck};
use base64::prelude::{BASE64_STANDARD_NO_PAD, BASE64_URL_SAFE_NO_PAD, Engine as _};
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use crate::StoreKey;

const KEY_BYTES: usize = 32;

/// Key that the user keeps outside the cluster. `Debug` shows nothing of it.
#[derive(Clone)]
pub struct BackupKey(Zeroizing<[u8; KEY_BYTES]>);

/// Data key as a backup stores it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupWrap {
    /// Check value of the data key.
    pub check: KeyCheck,
    /// The 72 bytes of ciphertext.
    #[serde(with = "hex")]
    pub wrap: Vec<u8>,
}

/// Error of a backup key.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BackupKeyError {
    /// The input, of this length, is no key.
    #[error(
        "the backup key has {0} bytes, and is not 32 bytes in raw, hexadecimal or base64 form: make one with \
         `openssl rand -hex 32`"
    )]
    Malformed(usize),
    /// The input is text with an editor's mark of its encoding.
    #[error("the backup key begins with a byte order mark (BOM): save it as plain ASCII")]
    ByteOrderMark,
    /// The data key was wrapped by another key.
    #[error("the backup was made with another backup key: supply the key that its target had at that time")]
    WrongKey,
}

impl BackupKey {
    /// Entry of a Secret that holds the key.
    pub const SECRET_ENTRY: &str = "key";

    /// Parses 32 raw bytes, or their hexadecimal or base64 form with any white space around it.
    ///
    /// # Errors
    /// [`BackupKeyError::Malformed`] or [`BackupKeyError::ByteOrderMark`].
    pub fn parse(input: &[u8]) -> Result<Self, BackupKeyError> {
        let text = input.trim_ascii();
        let unpadded = text.strip_suffix(b"=").unwrap_or(text);
        let bytes = match input.split_at_checked(KEY_BYTES) {
            Some((raw, b"" | b"\n" | b"\r\n")) => Some(raw.to_vec()),
            _ if text.len() == 2 * KEY_BYTES => hex::decode(text).ok(),
            _ => BASE64_STANDARD_NO_PAD
                .decode(unpadded)
                .or_else(|_| BASE64_URL_SAFE_NO_PAD.decode(unpadded))
                .ok(),
        };
        let key = bytes.and_then(|bytes| <[u8; KEY_BYTES]>::try_from(Zeroizing::new(bytes).as_slice()).ok());
        key.map(|key| Self(Zeroizing::new(key))).ok_or(match input {
            [0xef, 0xbb, 0xbf, ..] | [0xff, 0xfe, ..] | [0xfe, 0xff, ..] => BackupKeyError::ByteOrderMark,
            _ => BackupKeyError::Malformed(input.len()),
        })
    }

    /// Derives the key that encrypts the objects of backups.
    #[must_use]
    pub fn store_key(&self) -> StoreKey {
        StoreKey::of(&self.0)
    }

    /// Wraps a data key. The result is the same each time.
    #[must_use]
    pub fn wrap(&self, key: &DataKey) -> BackupWrap {
        let mut wrap = vec![0; DataKey::BYTES + aes_kw::IV_LEN];
        KekAes256::from(*self.0).wrap(key.expose(), &mut wrap).expect("the lengths are constant");
        BackupWrap { check: key.check(), wrap }
    }

    /// Unwraps a data key.
    ///
    /// # Errors
    /// [`BackupKeyError::WrongKey`].
    pub fn unwrap(&self, wrapped: &BackupWrap) -> Result<DataKey, BackupKeyError> {
        let mut key = Zeroizing::new([0; DataKey::BYTES]);
        KekAes256::from(*self.0).unwrap(&wrapped.wrap, &mut key[..]).map_err(|_| BackupKeyError::WrongKey)?;
        DataKey::new(&key[..]).filter(|key| key.check() == wrapped.check).ok_or(BackupKeyError::WrongKey)
    }
}

impl fmt::Debug for BackupKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("BackupKey")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_spelling_of_a_key_unwraps_and_no_other_key_does() {
        let raw = [0xfb; KEY_BYTES];
        let data = DataKey::new(&Vec::from_iter(0..64)).unwrap();
        let wrapped = BackupKey::parse(&raw).unwrap().wrap(&data);
        for text in [
            hex::encode(raw) + "\n",
            hex::encode_upper(raw),
            BASE64_STANDARD_NO_PAD.encode(raw) + "=\r\n",
            BASE64_URL_SAFE_NO_PAD.encode(raw),
        ] {
            assert_eq!(BackupKey::parse(text.as_bytes()).unwrap().unwrap(&wrapped), Ok(data.clone()));
        }
        let other = BackupKey::parse(&[b' '; KEY_BYTES]).unwrap();
        assert_eq!(other.unwrap(&wrapped), Err(BackupKeyError::WrongKey));
        assert_eq!(BackupKey::parse(b"password").unwrap_err(), BackupKeyError::Malformed(8));
        let marked = format!("\u{feff}{}", hex::encode(raw));
        assert_eq!(BackupKey::parse(marked.as_bytes()).unwrap_err(), BackupKeyError::ByteOrderMark);
    }
}
