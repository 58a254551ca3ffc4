//! Start of a run: the tree that it inherits, and the part of that tree which it cannot trust.

use basalt_calls::{BackupInfo, StoreKey};
use basalt_clock::{mark, planted};
use uuid::Uuid;

use crate::failure::is_damage;
use crate::history::{Checkpoint, Head, History, Manifest, Origin, Run};
use crate::page::CHUNK;
use crate::plan::Plan;
use crate::reader::Reader;
use crate::scan::Scan;
use crate::suspects::{Ranges, Suspects};
use crate::tree::Tree;
use crate::{Result, Source, document};

/// Run, with the facts that a head does not keep.
pub(super) struct Start {
    pub(super) run: Run,
    pub(super) origin: Origin,
    /// Key of all that the run writes and inherits.
    pub(super) key: Option<StoreKey>,
    /// Backup with holes that the run starts from, if it does.
    parent: Option<Manifest>,
    /// Suspects that were read in the inherited tree, and the chunks that proved damaged.
    checked: Suspects,
    damage: Ranges,
}

impl Start {
    /// Prepares a run that inherits nothing, for the successor of `head`.
    pub(super) fn empty(history: History<'_>, head: &Head, info: &BackupInfo, nonce: Uuid) -> Self {
        let key = history.store.keyring().current().cloned();
        let origin = Origin { snapshot: info.snapshot, base: None, start: Checkpoint::default() };
        let run = Run::new(history, head, (info.id.backup, nonce), origin, key.as_ref());
        Self { run, origin, key, parent: None, checked: Suspects::default(), damage: Ranges::default() }
    }

    /// Prepares a run that inherits all that is not known to be damaged.
    pub(super) async fn new(
        history: History<'_>,
        head: &Head,
        info: &BackupInfo,
        nonce: Uuid,
    ) -> Result<Self> {
        let Self { run, mut origin, key, .. } = Self::empty(history, head, info, nonce);
        let mut parent = match inherit(history, head, info.size, &run, &mut origin).await {
            // The run keeps what it could inherit, and sends the rest.
            Err(failure) if is_damage(&failure) => None,
            inherited => inherited?,
        };
        let (reader, root) =
            (Reader::new(history), origin.start.root.filter(|_| !planted!("backup-damage-inherited")));
        let damage = Box::pin(Scan::new(&reader, root, &head.suspects).damaged_chunks()).await?;
        if let Some(first) = damage.first() {
            mark!("backup-damage-sent-again");
            // A checkpoint lacks the dropped items, so a resumed run must compare all chunks too.
            (parent, origin.base, origin.start.position) = (None, None, origin.start.position.min(first));
        }
        let run = Run::new(history, head, (run.id, nonce), origin, key.as_ref());
        Ok(Self { run, origin, key, parent, checked: head.suspects.clone(), damage })
    }

    /// Returns true if a verification has found damage since, which the run may have inherited.
    pub(super) fn is_outdated(&self, head: &Head) -> bool {
        self.origin.start.root.is_some() && !head.suspects.is_empty() && head.suspects != self.checked
    }

    pub(super) fn tree(&self) -> Tree {
        Tree::new(self.origin.start.root, self.damage.clone())
    }

    pub(super) fn plan<'a>(&'a self, source: &'a dyn Source, size: u64) -> Plan<'a> {
        let plan = Plan::new(source, self.origin.base, size, self.origin.start.position);
        match &self.parent {
            Some(parent) => plan.since(parent.info.snapshot, parent.holes.ranges()),
            None => plan,
        }
    }
}

/// Starts a run from the last checkpoint of its predecessor, or else from the newest backup, if they have its
/// key. Returns that backup if only its holes keep its snapshot from being the base.
async fn inherit(
    history: History<'_>,
    head: &Head,
    size: u64,
    run: &Run,
    origin: &mut Origin,
) -> Result<Option<Manifest>> {
    if let Some(predecessor) = head.run(run.id).filter(|it| it.key() == run.key()) {
        let earlier = predecessor.origin(history)?;
        origin.start.root = earlier.start.root;
        let saved =
            document::get(history.store, &history.key("checkpoints", predecessor.number), run.key()).await?;
        origin.start = saved.unwrap_or(earlier.start);
        let is_same = earlier.snapshot == origin.snapshot || planted!("backup-other-snapshot-resumed");
        let has_holes = std::mem::take(&mut origin.start.has_holes);
        if is_same && !has_holes && origin.start.position <= size.div_ceil(CHUNK) {
            mark!("backup-resumed");
            origin.base = earlier.base;
        } else {
            origin.start.position = 0;
        }
    } else if let Some(newest) = head.parent().filter(|it| it.key == run.key()) {
        let parent = history.manifest(newest).await?;
        origin.start.root = parent.root;
        // A list of changes omits the data of a larger base that lies beyond the end.
        if parent.info.size <= size || planted!("backup-larger-parent-kept") {
            if !parent.holes.is_empty() {
                mark!("backup-parent-has-holes");
                return Ok(Some(parent));
            }
            origin.base = Some(parent.info.snapshot);
        }
    }
    Ok(None)
}
