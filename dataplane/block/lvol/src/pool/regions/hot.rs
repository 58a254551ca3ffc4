//! Hot regions: those that stay open between writes (docs/internals/checksums.md, "Hot regions").
//!
//! Without the checksum log, a crash leaves all data of an open region unverified. So an idle region stays
//! open only if all of that data belongs to in-sync replicas with peers, which their mirrors compare.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use basalt_clock::{Instant, mark, planted};

use super::{IDLE_POLL, Mark, Region};
use crate::checksums::length;
use crate::layout::checksums::REGION_UNITS;
use crate::layout::{CHUNKS, LEAF_EXTENTS, UNIT_BYTES};
use crate::pool::{Inner, Volume};

/// Longest pause after which a write makes a region hot.
const RETURN_MAX: Duration = Duration::from_secs(600);
/// Time without a write after which a hot region closes.
const HOLD_MAX: Duration = Duration::from_secs(180);
/// Most leaves of extent maps that a poll searches for data without peers: 1 TiB in extents of the default
/// size. With more, no idle region stays open.
const LEAVES_MAX: usize = 4096;

/// History of the writes to a region. One that a sequential writer has left behind is not hot.
#[derive(Clone, Copy, Default)]
pub(super) struct Heat {
    /// Last poll that found it written.
    written_at: Option<Instant>,
    is_hot: bool,
}

impl Heat {
    /// History after a poll that has found the region written.
    pub(super) fn written(self, now: Instant) -> Self {
        let pause = self.written_at.map(|at| now - at).filter(|pause| *pause <= RETURN_MAX);
        Self {
            written_at: Some(now),
            is_hot: pause.is_some_and(|pause| self.is_hot || pause >= 2 * IDLE_POLL),
        }
    }
}

impl Inner {
    /// Returns the numbers of the idle regions that stay open until the next poll.
    pub(super) async fn held_open(&self, idle: &[Rc<Region>]) -> BTreeSet<u64> {
        let hot = idle.iter().filter(|region| region.mark.get() == Mark::Open).filter_map(|region| {
            let Heat { written_at, is_hot } = region.heat.get();
            let at = written_at.filter(|at| is_hot && self.handle.now() - *at < HOLD_MAX)?;
            Some((Reverse(at), region.number))
        });
        let most = length(self.regions.hot_bytes_max.get() / (REGION_UNITS * UNIT_BYTES));
        let mut held: BTreeSet<_> =
            BTreeSet::from_iter(hot).into_iter().take(most).map(|(_, region)| region).collect();
        // The next write of an idle volume waits for its mirror's mark anyway.
        let is_busy =
            || self.state.borrow().volumes.values().any(|volume| is_dirty_replica(volume) == Some(true));
        if held.is_empty() || !is_busy() || self.remove_unreplicated(&mut held).await.is_none() {
            return BTreeSet::new();
        }
        mark!("rot-hot-region-held");
        held
    }

    /// Removes the regions with checksummed data that no mirror would compare: that of snapshots, the trash
    /// and volumes without peers. `None` if no region is left, or there is too much to search.
    async fn remove_unreplicated(&self, regions: &mut BTreeSet<u64>) -> Option<()> {
        let (mut volumes, mut chunks, mut budget) = (Vec::new(), 0, LEAVES_MAX);
        for (id, volume) in &self.state.borrow().volumes {
            if let Some(data) = volume.data().filter(|data| data.checksums.records())
                && is_dirty_replica(volume).is_none()
                && !planted!("lvol-hot-region-without-peers")
            {
                volumes.push(*id);
                chunks += length(data.map.mapped_chunks());
            }
        }
        if chunks > LEAVES_MAX * LEAF_EXTENTS * CHUNKS {
            return None;
        }
        for id in volumes {
            let mut extent = 0;
            while let Some(next) = self.visit_regions(id, extent, |region| _ = regions.remove(&region)) {
                (extent, budget) = (next, budget.checked_sub(1).filter(|_| !regions.is_empty())?);
                self.handle.yield_now().await;
            }
        }
        Some(())
    }
}

/// Returns whether a replica has dirty marks. `None` unless a mirror has stored since the import that it is
/// in sync with others.
fn is_dirty_replica(volume: &Volume) -> Option<bool> {
    let Volume::Ready(data) = volume else { return None };
    let own = data.record.replica.membership?.replica;
    let stored = data.record_pages.as_ref().filter(|pages| !pages.is_imported.get())?.stored.borrow();
    let record = stored.record.as_ref()?;
    (record.members.len() > 1 && record.members.contains(&own)).then(|| !record.dirty.is_empty())
}
