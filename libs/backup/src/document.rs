//! Documents: JSON behind a line with the format version and a checksum.

use basalt_calls::{Failure, FailureKind, StoreKey, StoreKeyId};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::cipher::Stored;
use crate::failure::damaged;
use crate::page::hash;
use crate::{Result, Store};

const MAGIC: &str = "basalt-backup";
/// Version of a document that is encrypted, or names an encrypted backup.
pub(crate) const VERSION_ENCRYPTED: u32 = 3;

/// Kind of document. Each is written in the lowest version that can express it.
pub(crate) trait Document: Serialize + DeserializeOwned {
    /// Versions that this release reads.
    const VERSIONS: &[u32] = &[1, 2, VERSION_ENCRYPTED];

    fn version(&self) -> u32;
}

impl<T: Document> Document for Stored<T> {
    fn version(&self) -> u32 {
        match self {
            Self::Clear(value) => value.version(),
            Self::Encrypted { .. } => VERSION_ENCRYPTED,
        }
    }
}

/// Writes a document, which is encrypted if there is a store key.
pub(crate) async fn put(
    store: &dyn Store,
    key: &str,
    value: impl Document,
    store_key: Option<&StoreKey>,
) -> Result<()> {
    store.put(key, emit(&Stored::new(store_key, key, value))).await
}

/// Reads and opens a document of [`put`], if it exists. Only one under the store key `id` is intact.
pub(crate) async fn get<T: Document>(
    store: &dyn Store,
    key: &str,
    id: Option<StoreKeyId>,
) -> Result<Option<T>> {
    match read::<Stored<T>>(store, key).await? {
        Some(stored) if stored.key() != id => Err(damaged(key, "it has another key than its head says")),
        stored => stored.map(|stored| stored.open(&store.keyring(), key)).transpose(),
    }
}

pub(crate) fn emit(value: &impl Document) -> Vec<u8> {
    let json = serde_json::to_string(value).expect("all keys of a document are strings");
    let checked = format!("{MAGIC} {}\n{json}\n", value.version());
    format!("{} {checked}", hex::encode(hash(checked.as_bytes()))).into_bytes()
}

/// Reads a document, if it exists.
pub(crate) async fn read<T: Document>(store: &dyn Store, key: &str) -> Result<Option<T>> {
    let Some(bytes) = store.get(key, None).await? else { return Ok(None) };
    let json = json(key, &bytes, T::VERSIONS)?;
    serde_json::from_str(json).map(Some).map_err(|error| damaged(key, &error.to_string()))
}

fn json<'a>(key: &str, bytes: &'a [u8], versions: &[u32]) -> Result<&'a str> {
    let (version, json) = str::from_utf8(bytes)
        .ok()
        .and_then(|text| text.split_once(' '))
        .filter(|(sum, checked)| *sum == hex::encode(hash(checked.as_bytes())))
        .and_then(|(_, checked)| checked.strip_prefix(MAGIC)?.trim_start().split_once('\n'))
        .ok_or_else(|| damaged(key, "wrong checksum"))?;
    if !version.parse::<u32>().is_ok_and(|version| versions.contains(&version)) {
        let message = format!("the object {key} has format version {version}: use a newer release of Basalt");
        return Err(Failure::new(FailureKind::Unsupported, message));
    }
    Ok(json)
}
