//! Deletion of a backup, and mark-and-sweep collection of its history.
//!
//! A run reuses only the tree that its head names, and no name is used twice. So an item that is dead under
//! one head is dead under all later ones. Collection needs no lock, and its requests may arrive at any later
//! time.

mod mark;

use std::collections::{BTreeMap, BTreeSet};

use basalt_calls::BackupId;
use basalt_clock::{mark, planted};
use futures::future::try_join_all;
use uuid::Uuid;

use crate::failure::{conflict, is_damage};
use crate::history::{Head, History, REQUESTS_MAX, TRIES_MAX};
use crate::pack::{self, EXCESS_BYTES_MAX, Form, HEADER_BYTES, PACK_BYTES, PackId};
use crate::page::Pointer;
use crate::reader::Reader;
use crate::{Result, Store};

/// Bytes by which the dead items of a pack may exceed its live ones. Beyond that, the pack is compacted.
pub const DEAD_BYTES_IGNORED: u64 = 16 << 10;

/// Most tombstones of a head. A further one replaces the oldest.
const TOMBSTONES_MAX: usize = 64;
/// Packs that one walk of the index judges, and items that one walk gathers for compaction. More of either
/// take further walks.
const PACKS_PER_WALK: usize = 200_000;
const ITEMS_PER_WALK: usize = 200_000;

/// Deletes a backup, be it published, unfinished or absent, and frees all dead space of its history. The id
/// cannot be used again.
///
/// # Errors
/// `Damaged` if another backup's index is unreadable: this backup is then gone, but its space is not freed.
/// `Unavailable` if the target is an incomplete copy. Otherwise the store's failure.
pub async fn delete(store: &dyn Store, id: BackupId) -> Result<()> {
    let history = History { store, id: id.history };
    for _ in 0..TRIES_MAX {
        let head = unpublish(history, id.backup).await?;
        match Box::pin(collect(history, &head)).await {
            // A later collection may have deleted pages that this head still reaches.
            Err(failure) if is_damage(&failure) && history.head().await?.number != head.number => {}
            outcome => return outcome,
        }
    }
    Err(conflict())
}

async fn unpublish(history: History<'_>, id: Uuid) -> Result<Head> {
    let last_run = history.last_run_with_packs().await?;
    for _ in 0..TRIES_MAX {
        let mut head = history.head().await?;
        history.check_complete(head.number, last_run)?;
        if head.deleted.contains(&id) {
            return Ok(head);
        }
        head.backups.retain(|entry| entry.id != id);
        head.pending.retain(|run| run.id != id || planted!("backup-deletion-spares-run"));
        head.deleted.push(id);
        head.deleted.drain(..head.deleted.len().saturating_sub(TOMBSTONES_MAX));
        if history.propose(&head).await? && planted!("backup-create-believed") {
            return Ok(Head { number: head.number + 1, ..head });
        }
    }
    Err(conflict())
}

async fn collect(history: History<'_>, head: &Head) -> Result<()> {
    let published: BTreeSet<u32> = head.backups.iter().map(|entry| entry.run).collect();
    history.prune("manifests", &|run| !head.is_open(run) && !published.contains(&run)).await?;
    history.prune("checkpoints", &|run| !head.is_open(run)).await?;
    history.prune_heads(head).await?;
    let mut roots = BTreeSet::new();
    if !planted!("backup-parent-not-pinned") {
        roots.extend(head.pending.iter().filter_map(|run| run.start.root));
    }
    for entries in head.backups.chunks(REQUESTS_MAX) {
        let manifests = try_join_all(entries.iter().map(|entry| history.manifest(*entry))).await?;
        roots.extend(manifests.iter().filter_map(|manifest| manifest.root));
    }
    let collector = Collector { history, reader: Reader::new(history), roots };
    let (mut folders, mut packs) = (history.numbers("packs").await?, Vec::new());
    while let Some(folder) = folders.pop() {
        packs.extend(history.packs(folder).await?.into_iter().filter(|(pack, _)| !head.is_open(pack.run)));
        if packs.len() >= PACKS_PER_WALK || folders.is_empty() {
            collector.sweep(std::mem::take(&mut packs)).await?;
        }
    }
    Ok(())
}

struct Collector<'a> {
    history: History<'a>,
    reader: Reader<'a>,
    roots: BTreeSet<Pointer>,
}

/// Live items of a pack, and its smallest form.
#[derive(Clone, Copy)]
struct Usage {
    pack: PackId,
    form: Form,
    bytes: u64,
    items: usize,
}

impl Collector<'_> {
    async fn sweep(&self, mut packs: Vec<(PackId, Form)>) -> Result<()> {
        packs.sort_unstable();
        let forms = packs.chunk_by(|left, right| left.0 == right.0);
        let mut usages: Vec<_> =
            forms.clone().map(|it| Usage { pack: it[0].0, form: it[0].1, bytes: 0, items: 0 }).collect();
        let mut count = |item: &Pointer| {
            if let Ok(index) = usages.binary_search_by_key(&item.pack, |usage| usage.pack) {
                usages[index].bytes += u64::from(item.length);
                usages[index].items += 1;
            }
        };
        let walked = mark::walk(&self.reader, &self.roots, &mut count).await;
        if !planted!("backup-unreadable-index-ignored") {
            walked?;
        }
        let garbage = forms.zip(&usages).flat_map(|(forms, usage)| &forms[usize::from(usage.items > 0)..]);
        self.history
            .delete_all(garbage.map(|(pack, form)| self.history.pack_key(*pack, *form)).collect())
            .await?;
        usages.retain(|usage| usage.items > 0 && !planted!("backup-packs-not-compacted"));
        let (mut sparse, mut items) = (Vec::new(), 0);
        for usages in usages.chunks(REQUESTS_MAX) {
            for usage in
                try_join_all(usages.iter().map(|usage| self.if_sparse(*usage))).await?.into_iter().flatten()
            {
                sparse.push(usage);
                items += usage.items;
                if items >= ITEMS_PER_WALK {
                    self.compact(&std::mem::take(&mut sparse)).await?;
                    items = 0;
                }
            }
        }
        self.compact(&sparse).await
    }

    async fn if_sparse(&self, usage: Usage) -> Result<Option<Usage>> {
        let allowed = 2 * usage.bytes + DEAD_BYTES_IGNORED;
        let stored = match usage.form {
            Form::Compact(bytes) => Some(bytes),
            Form::Original if allowed >= (PACK_BYTES + EXCESS_BYTES_MAX) as u64 => None,
            Form::Original => {
                let key = self.history.pack_key(usage.pack, usage.form);
                let header = self.history.store.get(&key, Some(0..HEADER_BYTES as u64)).await?;
                header.as_deref().and_then(pack::item_bytes)
            }
        };
        Ok(stored.is_some_and(|stored| stored > allowed).then_some(usage))
    }

    /// Replaces packs by copies of their live items. No pointer changes.
    async fn compact(&self, sparse: &[Usage]) -> Result<()> {
        if sparse.is_empty() {
            return Ok(());
        }
        let mut live: BTreeMap<_, _> =
            sparse.iter().map(|it| (it.pack, Vec::with_capacity(it.items))).collect();
        let mut gather = |item: &Pointer| {
            if let Some(items) = live.get_mut(&item.pack) {
                items.push(*item);
            }
        };
        mark::walk(&self.reader, &self.roots, &mut gather).await?;
        for (usage, mut items) in sparse.iter().zip(live.into_values()) {
            items.sort_unstable();
            let copy = match self.reader.compact(&items).await {
                // A damaged pack stays as it is, so that a good copy can be put back.
                Err(failure) if is_damage(&failure) => continue,
                copy => copy?,
            };
            let [old, new] =
                [usage.form, Form::Compact(usage.bytes)].map(|it| self.history.pack_key(usage.pack, it));
            if planted!("backup-pack-deleted-before-copy") {
                self.history.store.delete(&old).await?;
            }
            self.history.store.put(&new, copy).await?;
            self.history.store.delete(&old).await?;
            mark!("backup-pack-compacted");
        }
        Ok(())
    }
}
