//! Authenticated encryption of items and metadata, by AES-256-GCM.
//!
//! Each message has a key of its own, which is derived from the store key and the message's place. So a
//! message opens nowhere else, and equal chunks look different. No nonce depends on a random source or on a
//! counter, which a store that is put back to an earlier state would repeat.

use std::borrow::Cow;

use basalt_calls::{Keyring, StoreKey, StoreKeyId};
use basalt_ids::VolumeId;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::Result;
use crate::failure::{damaged, locked};
use crate::page::Pointer;

/// Bytes that encryption adds to an item.
pub(crate) const TAG_BYTES: u32 = 16;
/// Bytes that encryption adds to a record.
pub(crate) const RECORD_EXCESS_BYTES: usize = NONCE_LEN + TAG_BYTES as usize;

/// Stored form of a value in JSON.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(untagged)]
pub(crate) enum Stored<T> {
    Encrypted {
        key: StoreKeyId,
        #[serde(with = "hex")]
        ciphertext: Vec<u8>,
    },
    Clear(T),
}

impl<T: Serialize + DeserializeOwned> Stored<T> {
    /// Encrypts a value under a name, if there is a key.
    pub(crate) fn new(key: Option<&StoreKey>, name: &str, value: T) -> Self {
        let Some(key) = key else { return Self::Clear(value) };
        let json = serde_json::to_vec(&value).expect("all keys of a document are strings");
        Self::Encrypted { key: key.id(), ciphertext: seal_record(key, name, &json) }
    }

    pub(crate) fn key(&self) -> Option<StoreKeyId> {
        match self {
            Self::Encrypted { key, .. } => Some(*key),
            Self::Clear(_) => None,
        }
    }

    /// Returns the value. Fails with `KeyNeeded` or `Damaged`.
    pub(crate) fn open(self, keys: &Keyring, name: &str) -> Result<T> {
        match self {
            Self::Clear(value) => Ok(value),
            Self::Encrypted { key, ciphertext } => {
                let json = open_record(keys.find(key).ok_or_else(|| locked(name, key))?, name, &ciphertext);
                let json = json.ok_or_else(|| damaged(name, "it fails its authentication"))?;
                serde_json::from_slice(&json).map_err(|error| damaged(name, &error.to_string()))
            }
        }
    }
}

/// Encrypts a record. Its nonce is a keyed hash of its content, so a name may be used again.
pub(crate) fn seal_record(key: &StoreKey, name: &str, content: &[u8]) -> Vec<u8> {
    let hash = key.derive(&[b"nonce ", name.as_bytes(), b"\n", content]);
    let nonce: [u8; NONCE_LEN] = *hash.first_chunk().expect("the hash is longer than a nonce");
    let mut record = [&nonce, content].concat();
    seal(&record_cipher(key, name), nonce, &mut record, NONCE_LEN);
    record
}

pub(crate) fn open_record(key: &StoreKey, name: &str, record: &[u8]) -> Option<Vec<u8>> {
    let (nonce, ciphertext) = record.split_first_chunk()?;
    open(&record_cipher(key, name), *nonce, ciphertext)
}

/// Encrypts the item with which `pack` ends so far. Its key depends on its content, so the nonce is constant.
pub(crate) fn seal_item(key: &StoreKey, history: VolumeId, item: &Pointer, pack: &mut Vec<u8>) {
    seal(&item_cipher(key, history, item), [0; NONCE_LEN], pack, item.offset as usize);
}

/// Returns an item's bytes before encryption, or `None` if it is damaged.
pub(crate) fn open_item<'a>(
    keys: &Keyring,
    history: VolumeId,
    item: &Pointer,
    stored: &'a [u8],
) -> Option<Cow<'a, [u8]>> {
    let Some(id) = item.key else { return Some(stored.into()) };
    open(&item_cipher(keys.find(id)?, history, item), [0; NONCE_LEN], stored).map(Cow::Owned)
}

fn record_cipher(key: &StoreKey, name: &str) -> LessSafeKey {
    cipher(key, &[b"record ", name.as_bytes()])
}

fn item_cipher(key: &StoreKey, history: VolumeId, item: &Pointer) -> LessSafeKey {
    let place = [item.pack.run, item.pack.sequence, item.offset, item.length].map(u32::to_le_bytes);
    cipher(key, &[b"item ", history.0.as_bytes(), place.as_flattened(), &item.sha256])
}

fn cipher(key: &StoreKey, parts: &[&[u8]]) -> LessSafeKey {
    LessSafeKey::new(UnboundKey::new(&AES_256_GCM, &key.derive(parts)[..]).expect("the key has 32 bytes"))
}

/// Encrypts `bytes` from `start` on, and appends the tag.
fn seal(cipher: &LessSafeKey, nonce: [u8; NONCE_LEN], bytes: &mut Vec<u8>, start: usize) {
    let nonce = Nonce::assume_unique_for_key(nonce);
    let tag = cipher.seal_in_place_separate_tag(nonce, Aad::empty(), &mut bytes[start..]);
    bytes.extend_from_slice(tag.expect("a message is far shorter than 64 GiB").as_ref());
}

fn open(cipher: &LessSafeKey, nonce: [u8; NONCE_LEN], ciphertext: &[u8]) -> Option<Vec<u8>> {
    let mut bytes = ciphertext.to_vec();
    let length =
        cipher.open_in_place(Nonce::assume_unique_for_key(nonce), Aad::empty(), &mut bytes).ok()?.len();
    bytes.truncate(length);
    Some(bytes)
}
