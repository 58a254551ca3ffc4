//! Rebuilding of a damaged head from its predecessor and the manifests.
//!
//! One commit is unknown. A publication has left its manifest, and a deletion commits twice before it
//! removes an object. So a backup of the predecessor that lacks its manifest is damaged, not deleted.
//!
//! The commit may also have ended a pending run, so all of those are fenced. It may be a deletion whose
//! collection is still to come, so no later run inherits from a backup of the rebuilt head.

use std::collections::BTreeSet;

use basalt_clock::{mark, planted};

use super::{Head, History, TRIES_MAX};
use crate::failure::{conflict, is_damage};
use crate::{Result, document};

impl History<'_> {
    /// Like [`Self::head`], for a job that changes the history. Two jobs may rebuild a head differently, so
    /// a rebuilt one is committed first.
    pub(crate) async fn committed_head(self) -> Result<Head> {
        let mut last_run = None;
        for _ in 0..TRIES_MAX {
            let head = self.head().await?;
            match last_run {
                _ if head.is_stored() => return Ok(head),
                None => last_run = Some(self.last_run_with_packs().await?),
                Some(last_run) => {
                    self.check_complete(head.number, last_run)?;
                    self.propose(&head).await?;
                }
            }
        }
        Err(conflict())
    }

    /// Returns true if `head` is the first without some backup, so that its rebuild would bring that back.
    pub(crate) async fn drops_backup(self, head: &Head) -> Result<bool> {
        let key = self.key("head", head.number.saturating_sub(1));
        let earlier = match document::read::<Head>(self.store, &key).await {
            Err(failure) if is_damage(&failure) => None,
            earlier => earlier?,
        };
        let kept = BTreeSet::from_iter(head.backups.iter().map(|entry| entry.run));
        Ok(earlier.is_some_and(|it| it.backups.iter().any(|entry| !kept.contains(&entry.run))))
    }

    /// Returns a substitute for the head `number`, or `None` if its predecessor is absent.
    pub(super) async fn rebuild(self, number: u32) -> Result<Option<Head>> {
        let earlier = match number {
            0 | 1 => Some(Head::default()),
            _ => document::read::<Head>(self.store, &self.key("head", number - 1)).await?,
        };
        let Some(mut head) = earlier else { return Ok(None) };
        let manifests = self.numbers("manifests").await?;
        let has_manifest = |run: u32| manifests.binary_search(&run).is_ok();
        let mut fenced = Vec::new();
        for run in std::mem::take(&mut head.pending) {
            if has_manifest(run.number) && !planted!("backup-damaged-head-undone") {
                let taken_at_ms = self.time(Some(&run.entry())).await?;
                self.publish(&mut head, run.entry(), taken_at_ms).await?;
            } else {
                fenced.push(run.id);
            }
        }
        self.store.warn(&format!(
            "the object {} is damaged, and is rebuilt from the head before it: check the store's disks. The \
             next backup sends all data. Backups that count as unfinished: {fenced:?}",
            self.key("head", number)
        ));
        mark!("backup-head-rebuilt");
        Ok(Some(Head { rebuilt: Some(number), ..head }))
    }
}
