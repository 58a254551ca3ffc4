//! Histories: the objects of one volume, and the head through which every change commits.
//!
//! The head with the highest number is the state. A change proposes the next number by create-if-absent. The
//! answer proves nothing: a repeated request finds its own object, and a late one succeeds on a number that
//! was pruned. So every job loops: it loads the head, stops if that shows its change, and proposes otherwise.

mod order;
mod rebuild;

use basalt_calls::{BackupId, BackupInfo, Failure, StoreKey, StoreKeyId};
use basalt_clock::planted;
use basalt_ids::VolumeId;
use futures::{StreamExt, TryStreamExt, stream};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::cipher::Stored;
use crate::document::{Document, VERSION_ENCRYPTED};
use crate::failure::{conflict, damaged, is_damage, is_locked, missing, not_found};
use crate::holes::Holes;
use crate::pack::{Form, PackId};
use crate::page::{Pointer, SIZE_MAX};
use crate::suspects::Suspects;
use crate::unreadable::Triage;
use crate::{Result, Store, document};

pub(crate) const HISTORIES: &str = "histories";
/// Most tries of a step that races with other jobs. Then the job fails, and can be repeated.
pub(crate) const TRIES_MAX: usize = 16;
/// Small requests that are in flight together.
pub(crate) const REQUESTS_MAX: usize = 16;
/// Heads that are not pruned. A listing is not atomic, and must not miss the old and the new head alike.
const HEADS_KEPT: u32 = 4;
/// Most tombstones of a head. A further one replaces the oldest.
const TOMBSTONES_MAX: usize = 64;

/// State of a history.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Head {
    /// Number in the object's name; 0 before the first head.
    #[serde(skip)]
    pub(crate) number: u32,
    /// Numbers of the heads that were listed with it.
    #[serde(skip)]
    pub(crate) listed: Vec<u32>,
    /// Published backups, the oldest data first.
    pub(crate) backups: Vec<Entry>,
    pub(crate) pending: Vec<Run>,
    /// Tombstones: the ids that were deleted last.
    pub(crate) deleted: Vec<Uuid>,
    /// Findings of the last verification.
    #[serde(default, skip_serializing_if = "Suspects::is_empty")]
    pub(crate) suspects: Suspects,
    /// Number of the last head that was damaged. No run inherits from a backup that began before it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) rebuilt: Option<u32>,
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Entry {
    pub(crate) id: Uuid,
    pub(crate) run: u32,
    /// Time of a clear backup. That of an encrypted one is only in its manifest.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) taken_at_ms: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) key: Option<StoreKeyId>,
}

/// Run: one attempt at a backup.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Run {
    pub(crate) id: Uuid,
    /// Number of the head that began it, which is in the names of all its objects.
    #[serde(rename = "run")]
    pub(crate) number: u32,
    pub(crate) nonce: Uuid,
    #[serde(flatten)]
    origin: Stored<Origin>,
}

/// Origin of a run: the snapshot that it reads, and the tree that it inherits.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Origin {
    pub(crate) snapshot: VolumeId,
    /// Snapshot that the tree holds from its position on, if that is known.
    pub(crate) base: Option<VolumeId>,
    pub(crate) start: Checkpoint,
}

/// Checkpoint: a whole tree that equals the snapshot below the chunk `position`.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Checkpoint {
    pub(crate) root: Option<Pointer>,
    pub(crate) position: u64,
    pub(crate) sent_bytes: u64,
    /// True if the tree has zeroes in place of lost blocks. Never set in a head.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) has_holes: bool,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Manifest {
    pub(crate) info: BackupInfo,
    pub(crate) root: Option<Pointer>,
    #[serde(default, skip_serializing_if = "Holes::is_empty")]
    pub(crate) holes: Holes,
}

/// Version of a document with holes. An older reader would take them for zeroes, and refuses it.
const VERSION_WITH_HOLES: u32 = 2;

impl Document for Head {
    const VERSIONS: &[u32] = &[1, VERSION_ENCRYPTED];

    fn version(&self) -> u32 {
        let mut keys = self.backups.iter().map(|entry| entry.key).chain(self.pending.iter().map(Run::key));
        if keys.any(|key| key.is_some()) { VERSION_ENCRYPTED } else { 1 }
    }
}

impl Document for Checkpoint {
    fn version(&self) -> u32 {
        if self.has_holes { VERSION_WITH_HOLES } else { 1 }
    }
}

impl Document for Manifest {
    fn version(&self) -> u32 {
        if self.holes.is_empty() { 1 } else { VERSION_WITH_HOLES }
    }
}

impl Run {
    /// Makes the run of a backup for the successor of `head`.
    pub(crate) fn new(
        history: History<'_>,
        head: &Head,
        (id, nonce): (Uuid, Uuid),
        origin: Origin,
        key: Option<&StoreKey>,
    ) -> Self {
        let number = head.number + 1;
        Self { id, number, nonce, origin: Stored::new(key, &history.key("pending", number), origin) }
    }

    pub(crate) fn key(&self) -> Option<StoreKeyId> {
        self.origin.key()
    }

    /// Opens the origin. Fails with `KeyNeeded` or `Damaged`.
    pub(crate) fn origin(&self, history: History<'_>) -> Result<Origin> {
        self.origin.clone().open(&history.store.keyring(), &history.key("pending", self.number))
    }

    /// Returns the entry of its backup, without a time.
    pub(crate) fn entry(&self) -> Entry {
        Entry { id: self.id, run: self.number, taken_at_ms: None, key: self.key() }
    }
}

impl Head {
    /// Returns false for the substitute of a damaged head.
    pub(crate) fn is_stored(&self) -> bool {
        self.rebuilt != Some(self.number)
    }

    /// Returns the backup that a new run starts from.
    pub(crate) fn parent(&self) -> Option<Entry> {
        self.backups.last().copied().filter(|newest| Some(newest.run) > self.rebuilt)
    }

    /// Replaces a backup, or its run, by a tombstone.
    pub(crate) fn remove(&mut self, id: Uuid) {
        self.backups.retain(|entry| entry.id != id);
        self.pending.retain(|run| run.id != id || planted!("backup-deletion-spares-run"));
        self.deleted.push(id);
        self.deleted.drain(..self.deleted.len().saturating_sub(TOMBSTONES_MAX));
    }

    pub(crate) fn entry(&self, id: Uuid) -> Option<Entry> {
        self.backups.iter().find(|entry| entry.id == id).copied()
    }

    pub(crate) fn run(&self, id: Uuid) -> Option<&Run> {
        self.pending.iter().find(|run| run.id == id)
    }

    /// Returns true if a run may still publish, so that none of its objects is garbage.
    pub(crate) fn is_open(&self, run: u32) -> bool {
        if run > self.number {
            return !planted!("backup-later-run-collected");
        }
        self.pending.iter().any(|pending| pending.number == run) && !planted!("backup-pending-run-collected")
    }
}

#[derive(Clone, Copy)]
pub(crate) struct History<'a> {
    pub(crate) store: &'a dyn Store,
    pub(crate) id: VolumeId,
}

impl History<'_> {
    /// Reads the newest head, or rebuilds it if it is damaged.
    pub(crate) async fn head(self) -> Result<Head> {
        let mut listed = self.numbers("head").await?;
        for _ in 0..TRIES_MAX {
            let Some(&number) = listed.last() else { return Ok(Head::default()) };
            let key = self.key("head", number);
            let head = match document::read::<Head>(&Triage::new(self.store, self.id), &key).await {
                Err(failure) if is_damage(&failure) => match Box::pin(self.rebuild(number)).await {
                    Err(second) if is_damage(&second) => Err(failure),
                    rebuilt => rebuilt?.ok_or(failure),
                },
                head => head?.ok_or_else(|| missing(&key)),
            };
            // Since the listing, the head may have been pruned, and a late proposal may have taken its name.
            if head.is_err() || !planted!("backup-head-not-confirmed") {
                listed = self.numbers("head").await?;
            }
            if listed.last() == Some(&number) {
                return Ok(Head { number, listed, ..head? });
            }
        }
        Err(conflict())
    }

    /// Returns the highest run that has a manifest, or 0.
    pub(crate) async fn last_run(self) -> Result<u32> {
        Ok(self.numbers("manifests").await?.pop().unwrap_or(0))
    }

    /// Like [`Self::last_run`], for a job that changes the history. A copy may have got a run's packs first.
    pub(crate) async fn last_run_with_packs(self) -> Result<u32> {
        let packed = self.packs(0).await?.pop().map_or(0, |(pack, _)| pack.run);
        Ok(self.last_run().await?.max(packed))
    }

    /// Refuses a head whose successors would reuse the numbers of runs. `last_run` must be read before the
    /// head: a run commits its head before its objects, so a concurrent job then causes no refusal.
    pub(crate) fn check_complete(self, head: u32, last_run: u32) -> Result<()> {
        if last_run <= head {
            return Ok(());
        }
        let message = format!(
            "{HISTORIES}/{} has objects of run {last_run}, which is newer than \
             every head: finish copying the target, or put the newest head back",
            self.id
        );
        Err(Failure::of_incomplete_target(message))
    }

    /// Proposes a changed head as its own successor. Returns the store's answer.
    pub(crate) async fn propose(self, head: &Head) -> Result<bool> {
        let key = self.key("head", head.number + 1);
        if planted!("backup-head-overwritten") {
            return self.store.put(&key, document::emit(head)).await.map(|()| true);
        }
        self.store.create(&key, document::emit(head)).await
    }

    pub(crate) async fn prune_heads(self, head: &Head) -> Result<()> {
        let old = head.listed.iter().filter(|number| **number <= head.number.saturating_sub(HEADS_KEPT));
        self.delete_all(old.map(|number| self.key("head", *number)).collect()).await
    }

    pub(crate) async fn prune(self, folder: &str, is_garbage: &dyn Fn(u32) -> bool) -> Result<()> {
        let garbage = self.numbers(folder).await?.into_iter().filter(|number| is_garbage(*number));
        self.delete_all(garbage.map(|number| self.key(folder, number)).collect()).await
    }

    pub(crate) async fn delete_all(self, keys: Vec<String>) -> Result<()> {
        stream::iter(&keys)
            .map(|key| self.store.delete(key))
            .buffer_unordered(REQUESTS_MAX)
            .try_collect()
            .await
    }

    /// Reads the manifest of a published backup.
    pub(crate) async fn find(self, backup: Uuid) -> Result<Manifest> {
        let entry = self.published(backup).await?;
        self.unless_deleted(backup, self.manifest(entry).await).await
    }

    pub(crate) async fn manifest(self, entry: Entry) -> Result<Manifest> {
        let (key, id) = (self.key("manifests", entry.run), BackupId { history: self.id, backup: entry.id });
        match document::get::<Manifest>(self.store, &key, entry.key).await? {
            Some(manifest) if !manifest.holes.are_valid(manifest.info.size) => {
                Err(damaged(&key, "its holes are invalid"))
            }
            Some(manifest)
                if (manifest.info.id, manifest.info.key_id) == (id, entry.key)
                    && manifest.info.size <= SIZE_MAX =>
            {
                Ok(manifest)
            }
            Some(_) => Err(damaged(&key, "it describes another backup")),
            None => Err(missing(&key)),
        }
    }

    /// Tells damage from a deletion that has overtaken a read, and names the damaged or locked backup.
    pub(crate) async fn unless_deleted<T>(self, backup: Uuid, mut read: Result<T>) -> Result<T> {
        if let Err(failure) = &mut read
            && (is_damage(failure) || is_locked(failure))
        {
            self.published(backup).await?;
            failure.message = format!("backup {}: {failure}", BackupId { history: self.id, backup });
        }
        read
    }

    /// Lists the names in a folder that are numbers, in ascending order.
    pub(crate) async fn numbers(self, folder: &str) -> Result<Vec<u32>> {
        let names = self.store.list(&format!("{HISTORIES}/{}/{folder}", self.id)).await?;
        let mut numbers: Vec<u32> = names.iter().filter_map(|name| name.parse().ok()).collect();
        numbers.retain(|number| *number < u32::MAX);
        numbers.sort_unstable();
        numbers.dedup();
        Ok(numbers)
    }

    /// Lists a folder of packs, with the smallest form of each pack first.
    pub(crate) async fn packs(self, folder: u32) -> Result<Vec<(PackId, Form)>> {
        let names = self.store.list(&self.key("packs", folder)).await?;
        let mut packs: Vec<_> = names.iter().filter_map(|name| PackId::parse(name)).collect();
        packs.retain(|(pack, _)| pack.folder() == folder);
        packs.sort_unstable();
        packs.dedup();
        Ok(packs)
    }

    pub(crate) fn key(self, folder: &str, number: u32) -> String {
        format!("{HISTORIES}/{}/{folder}/{number:010}", self.id)
    }

    pub(crate) fn pack_key(self, pack: PackId, form: Form) -> String {
        format!("{}/{}", self.key("packs", pack.folder()), pack.name(form))
    }

    async fn published(self, backup: Uuid) -> Result<Entry> {
        self.head().await?.entry(backup).ok_or_else(|| not_found(BackupId { history: self.id, backup }))
    }
}
