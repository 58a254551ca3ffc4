//! Order of a history's backups: by the time of their data, which follows the logical order of snapshots.

use basalt_calls::{BackupInfo, BackupOrder};

use super::{Entry, Head, History};
use crate::Result;
use crate::failure::{is_damage, is_locked};

impl History<'_> {
    /// Returns the time under which a backup is published. Every release sorts by it, so it is moved between
    /// the times of the backup's neighbours in the logical order.
    pub(crate) async fn date(self, info: &BackupInfo) -> Result<u64> {
        let own = BackupOrder::of(&info.description.annotations);
        let entries = if own.is_some() { self.head().await?.backups } else { Vec::new() };
        let follows = async |entry: Entry| {
            let other = self.readable_info(entry).await?;
            let time = entry.taken_at_ms.or(other.as_ref().map(|it| it.taken_at_ms));
            let order = other.and_then(|it| BackupOrder::of(&it.description.annotations));
            Ok(BackupOrder::is_later(own, order).unwrap_or(Some(info.taken_at_ms) >= time))
        };
        let (earlier, later) = entries.split_at(position(&entries, follows).await?);
        let ahead = self.time(earlier.last()).await?.filter(|earlier| *earlier > info.taken_at_ms);
        // Users see whole seconds.
        let time = ahead.map_or(info.taken_at_ms, |earlier| earlier.saturating_add(1000));
        Ok(self.time(later.first()).await?.map_or(time, |later| time.min(later.saturating_sub(1))))
    }

    /// Moves a run of `head` to its backups. A backup without a known time may be the newest, and is last.
    pub(crate) async fn publish(self, head: &mut Head, entry: Entry, taken_at_ms: Option<u64>) -> Result<()> {
        let follows =
            async |other: Entry| Ok(taken_at_ms.is_none() || taken_at_ms >= self.time(Some(&other)).await?);
        let index = position(&head.backups, follows).await?;
        let shown = match taken_at_ms {
            _ if entry.key.is_some() => None,
            None => Some(self.time(head.backups.last()).await?.unwrap_or(0)),
            known => known,
        };
        head.pending.retain(|run| run.id != entry.id);
        head.backups.insert(index, Entry { taken_at_ms: shown, ..entry });
        Ok(())
    }

    /// Returns the time of a backup, unless that needs a manifest which cannot be read.
    pub(super) async fn time(self, entry: Option<&Entry>) -> Result<Option<u64>> {
        match entry {
            Some(entry @ Entry { taken_at_ms: None, .. }) => {
                Ok(self.readable_info(*entry).await?.map(|info| info.taken_at_ms))
            }
            _ => Ok(entry.and_then(|entry| entry.taken_at_ms)),
        }
    }

    async fn readable_info(self, entry: Entry) -> Result<Option<BackupInfo>> {
        match self.manifest(entry).await {
            Err(failure) if is_damage(&failure) || is_locked(&failure) => Ok(None),
            manifest => Ok(Some(manifest?.info)),
        }
    }
}

/// Returns the number of entries that a backup `follows`. The binary search begins at the end, where nearly
/// every backup belongs.
async fn position(entries: &[Entry], follows: impl AsyncFn(Entry) -> Result<bool>) -> Result<usize> {
    let (mut low, mut high) = (0, entries.len());
    while low < high {
        let middle = if high == entries.len() { high - 1 } else { low.midpoint(high) };
        if follows(entries[middle]).await? {
            low = middle + 1;
        } else {
            high = middle;
        }
    }
    Ok(low)
}
