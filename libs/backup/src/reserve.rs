//! Reserve: an object that only takes space, so that a deletion in a full store has room for its head.

use crate::page::hash;
use crate::{Result, Store};

pub(crate) const KEY: &str = "reserve";
/// Hashes in the object. They do not compress, and their 32 KiB hold a head with 300 backups.
const HASHES: u32 = 1024;

/// Writes the reserve unless the store has it.
///
/// # Errors
/// The store's failure.
pub async fn keep_reserve(store: &dyn Store) -> Result<()> {
    if store.get(KEY, Some(0..1)).await?.is_none() {
        store.put(KEY, (0..HASHES).flat_map(|index| hash(&index.to_le_bytes())).collect()).await?;
    }
    Ok(())
}
