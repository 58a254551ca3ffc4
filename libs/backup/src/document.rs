//! Documents: JSON behind a line with the format version and a checksum.

use basalt_calls::{Failure, FailureKind};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::failure::damaged;
use crate::page::hash;
use crate::{Result, Store};

const MAGIC: &str = "basalt-backup";

/// Kind of document. Each is written in the lowest version that can express it.
pub(crate) trait Document: Serialize + DeserializeOwned {
    /// Highest version that this release reads.
    const VERSION_MAX: u32 = 1;

    fn version(&self) -> u32 {
        1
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
    let json = json(key, &bytes, T::VERSION_MAX)?;
    serde_json::from_str(json).map(Some).map_err(|error| damaged(key, &error.to_string()))
}

fn json<'a>(key: &str, bytes: &'a [u8], version_max: u32) -> Result<&'a str> {
    let (version, json) = str::from_utf8(bytes)
        .ok()
        .and_then(|text| text.split_once(' '))
        .filter(|(sum, checked)| *sum == hex::encode(hash(checked.as_bytes())))
        .and_then(|(_, checked)| checked.strip_prefix(MAGIC)?.trim_start().split_once('\n'))
        .ok_or_else(|| damaged(key, "wrong checksum"))?;
    if !version.parse::<u32>().is_ok_and(|version| (1..=version_max).contains(&version)) {
        let message = format!("the object {key} has format version {version}: use a newer release of Basalt");
        return Err(Failure::new(FailureKind::Unsupported, message));
    }
    Ok(json)
}
