//! Listings of published backups.

use basalt_calls::{BackupId, BackupInfo, FailureKind};
use basalt_ids::VolumeId;
use futures::future::join_all;

use crate::failure::conflict;
use crate::history::{HISTORIES, History, REQUESTS_MAX};
use crate::{Result, Store};

/// Describes a published backup.
///
/// # Errors
/// `NotFound`, `Damaged`, or the store's failure.
pub async fn describe(store: &dyn Store, id: BackupId) -> Result<BackupInfo> {
    Ok(History { store, id: id.history }.find(id.backup).await?.info)
}

/// Lists the histories in ascending order, also those whose backups are all deleted.
///
/// # Errors
/// The store's failure.
pub async fn histories(store: &dyn Store) -> Result<Vec<VolumeId>> {
    let mut ids: Vec<VolumeId> =
        store.list(HISTORIES).await?.iter().filter_map(|id| id.parse().ok()).collect();
    ids.sort_unstable();
    ids.dedup();
    Ok(ids)
}

/// Lists the backups that follow `after`: by history, and the newest data first. Fewer than `limit` are the
/// end.
///
/// # Errors
/// `Unavailable` if `after` has been deleted, `Damaged`, or the store's failure.
pub async fn list(
    store: &dyn Store,
    history: Option<VolumeId>,
    after: Option<BackupId>,
    limit: usize,
) -> Result<Vec<BackupInfo>> {
    let ids = match history {
        Some(id) => vec![id],
        None => histories(store).await?,
    };
    let mut found = Vec::new();
    for id in ids {
        if found.len() == limit || after.is_some_and(|after| id < after.history) {
            continue;
        }
        let history = History { store, id };
        let mut entries = history.head().await?.backups;
        if let Some(after) = after.filter(|after| after.history == id) {
            entries.truncate(entries.iter().position(|entry| entry.id == after.backup).ok_or_else(conflict)?);
        }
        while found.len() < limit && !entries.is_empty() {
            let batch =
                entries.split_off(entries.len().saturating_sub(REQUESTS_MAX.min(limit - found.len())));
            let reads = batch.into_iter().rev().map(|entry| async move {
                history.unless_deleted(entry.id, history.manifest(entry).await).await
            });
            for manifest in join_all(reads).await {
                match manifest {
                    Err(failure) if failure.kind == FailureKind::NotFound => {}
                    manifest => found.push(manifest?.info),
                }
            }
        }
    }
    Ok(found)
}
