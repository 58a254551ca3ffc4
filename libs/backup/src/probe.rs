//! Probe of the guarantees that the format needs from a store.

use basalt_calls::{Failure, FailureKind};

use crate::{Result, Store};

const FOLDER: &str = "probes";

/// Writes, reads, lists and deletes one small object.
///
/// # Errors
/// `Unsupported` if the store lacks a guarantee, or the store's failure.
pub async fn probe(store: &dyn Store, nonce: u128) -> Result<()> {
    let name = format!("{nonce:032x}");
    let key = format!("{FOLDER}/{name}");
    store.create(&key, b"first".to_vec()).await?;
    let checked = check(store, &key, &name).await;
    checked.and(store.delete(&key).await)
}

async fn check(store: &dyn Store, key: &str, name: &str) -> Result<()> {
    let lack = if store.create(key, b"other".to_vec()).await? {
        "refuse to overwrite an object (If-None-Match)"
    } else if store.get(key, Some(1..4)).await?.as_deref() != Some(b"irs") {
        "return a range of a new object"
    } else if !store.list(FOLDER).await?.iter().any(|listed| listed == name) {
        "list a new object at once"
    } else {
        return Ok(());
    };
    let message = format!("the store does not {lack}, which backups need: upgrade it, or use another store");
    Err(Failure::new(FailureKind::Unsupported, message))
}
