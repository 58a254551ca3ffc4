//! Backlog of compaction: the leaves that may need a move, and the order of the work on them. It is only in
//! memory, and an import notes it anew.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use basalt_clock::Instant;

use crate::id::VolumeId;
use crate::layout::LEAF_EXTENTS;

/// Time for which an extent is left alone after its second medium error. Each retry would count against the
/// health of its disk.
const QUARANTINE: Duration = Duration::from_secs(24 * 3600);

/// Compaction of a pool since its import.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CompactionStats {
    /// True while a pass runs or is due.
    pub is_pending: bool,
    /// Bytes that were copied.
    pub moved: u64,
    /// Bytes by which the use of the pool has fallen.
    pub freed: u64,
}

/// Extents of a family's volumes, from `first` to the end of its leaf.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Site {
    pub(super) family: VolumeId,
    pub(super) first: u64,
}

impl Site {
    fn leaf(family: VolumeId, extent: u64) -> Self {
        Self { family, first: extent - extent % LEAF_EXTENTS as u64 }
    }

    pub(super) fn extents(self) -> Range<u64> {
        self.first..(self.first + 1).next_multiple_of(LEAF_EXTENTS as u64)
    }
}

/// Attempt to empty sparse extents: the loose chunks and the free extents before it, and the most chunks that
/// such an extent has in use.
type Draining = (u64, u64, u32);

/// Step of a pass.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Step {
    Survey(Site),
    Compact(Site),
}

/// Work of compaction. It has at most one entry for each leaf or extent of a family.
#[derive(Debug, Default)]
pub(crate) struct Backlog {
    /// Leaves for the next pass.
    noted: BTreeSet<Site>,
    /// Leaves for a later pass, and the time at which they were last recalled.
    postponed: BTreeSet<Site>,
    recalled: Option<Instant>,
    running: Option<Pass>,
    /// Number of the passes that have ended.
    passes: u64,
    /// Extents of families whose copy has met a medium error: the time of the last, and their number.
    errors: BTreeMap<(VolumeId, u64), (Instant, u32)>,
    is_stopped: bool,
    /// Last attempt to empty sparse extents, and its time.
    drained: Option<(Draining, Instant)>,
    /// Pass that empties them.
    draining_pass: u64,
    stats: CompactionStats,
}

#[derive(Debug)]
struct Pass {
    unsurveyed: BTreeSet<Site>,
    /// By the units to copy for 16 freed chunks.
    ranked: BTreeSet<(u64, Site)>,
    /// False if it has put work back. The next pass then runs under the same number.
    is_complete: bool,
}

impl Backlog {
    /// Notes the leaf of an extent for the next pass.
    pub(crate) fn note(&mut self, family: VolumeId, extent: u64) {
        self.noted.insert(Site::leaf(family, extent));
    }

    /// Notes the leaf of an extent for a later pass: a gain is unlikely, or a move has just failed.
    pub(crate) fn postpone(&mut self, family: VolumeId, extent: u64) {
        self.postponed.insert(Site::leaf(family, extent));
    }

    pub(crate) fn has_ended(&self, pass: u64) -> bool {
        pass.min(self.covering_pass()) <= self.passes
    }

    pub(crate) fn stats(&self) -> CompactionStats {
        CompactionStats { is_pending: !self.has_ended(self.covering_pass()), ..self.stats }
    }

    pub(super) fn count(&mut self, moved_bytes: u64, freed_bytes: u64) {
        self.stats.moved += moved_bytes;
        self.stats.freed += freed_bytes;
        // A merge takes the turn of an evacuation, so the same draining may succeed after it.
        self.drained.take_if(|_| freed_bytes > 0);
    }

    /// Lets the same draining run again. A move into loose chunks may have held its destinations, and changes
    /// no count of free space.
    pub(super) fn note_move_to_loose(&mut self) {
        self.drained = None;
    }

    /// Number of the pass after which all noted leaves have had their turn.
    pub(super) fn covering_pass(&self) -> u64 {
        self.passes + u64::from(self.running.is_some()) + u64::from(!self.noted.is_empty())
    }

    /// Gives the postponed leaves to the next pass, at most once in `delay`.
    pub(super) fn recall_postponed(&mut self, now: Instant, delay: Duration) {
        if self.recalled.is_none_or(|recalled| now.since(recalled) >= delay) {
            self.noted.append(&mut self.postponed);
            self.errors.retain(|_, (last, _)| now.since(*last) < QUARANTINE);
            self.recalled = Some(now);
        }
    }

    /// Notes an attempt to empty sparse extents. False if it repeats the last one, and less than `retry`
    /// has passed.
    pub(super) fn may_drain(&mut self, attempt: Draining, now: Instant, retry: Duration) -> bool {
        let is_due = self.drained.is_none_or(|(before, at)| before != attempt || now.since(at) >= retry);
        self.drained = if is_due { Some((attempt, now)) } else { self.drained };
        is_due
    }

    /// Notes that the present backlog empties sparse extents.
    pub(super) fn begin_draining(&mut self) {
        self.draining_pass = self.covering_pass();
    }

    pub(super) fn is_draining(&self) -> bool {
        self.passes < self.draining_pass && !self.is_stopped
    }

    /// Begins a pass over the noted leaves. False if there are none, or one runs.
    pub(super) fn begin_pass(&mut self) -> bool {
        let begins = self.running.is_none() && !self.noted.is_empty();
        if begins {
            self.running = Some(Pass {
                unsurveyed: std::mem::take(&mut self.noted),
                ranked: BTreeSet::new(),
                is_complete: true,
            });
        }
        begins
    }

    /// Takes the next step of the pass, or ends it. Surveys come first, unless space is needed at once.
    pub(super) fn next(&mut self, is_urgent: bool) -> Option<Step> {
        let Pass { unsurveyed, ranked, is_complete } = self.running.as_mut()?;
        let step = if self.is_stopped {
            None
        } else if unsurveyed.is_empty() || (is_urgent && !ranked.is_empty()) {
            ranked.pop_first().map(|(_, site)| Step::Compact(site))
        } else {
            unsurveyed.pop_first().map(Step::Survey)
        };
        if step.is_none() {
            (self.running, self.passes) = (None, self.passes + u64::from(*is_complete));
        }
        step
    }

    /// Notes a survey: the units to copy, and the chunks that become free.
    pub(super) fn rank(&mut self, site: Site, copied: u64, freed: u64) {
        if let Some(pass) = self.running.as_mut().filter(|_| copied > 0) {
            pass.ranked.insert(((16 * copied).checked_div(freed).unwrap_or(u64::MAX), site));
        }
    }

    /// Leaves a leaf that is busy to the next pass.
    pub(super) fn put_back(&mut self, site: Site) {
        self.note(site.family, site.first);
        self.running.iter_mut().for_each(|pass| pass.is_complete = false);
    }

    pub(super) fn note_medium_error(&mut self, family: VolumeId, extent: u64, now: Instant) {
        let errors = self.errors.entry((family, extent)).or_insert((now, 0));
        *errors = (now, errors.1 + 1);
    }

    pub(super) fn is_quarantined(&self, family: VolumeId, extent: u64) -> bool {
        self.errors.get(&(family, extent)).is_some_and(|(_, count)| *count > 1)
    }

    /// Lets the pass go on with the rest of a leaf.
    pub(super) fn resume_at(&mut self, site: Site) {
        if let Some(pass) = &mut self.running {
            pass.ranked.insert((0, site));
        }
    }

    /// Leaves the rest of the pass to the next one.
    pub(super) fn suspend_pass(&mut self) {
        let Some(Pass { unsurveyed, ranked, .. }) = &mut self.running else { return };
        self.noted.append(unsurveyed);
        let ranked = std::mem::take(ranked).into_iter().map(|(_, site)| Site::leaf(site.family, site.first));
        self.noted.extend(ranked);
    }

    pub(super) fn stop(&mut self) {
        self.is_stopped = true;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FAMILY: VolumeId = VolumeId(uuid::Uuid::nil());

    /// Runs a pass over three leaves, and returns those that it compacts. The second has nothing to gain.
    fn order(is_urgent: bool) -> Vec<u64> {
        let (mut backlog, mut compacted) = (Backlog::default(), Vec::new());
        [3, 300, 600].into_iter().for_each(|extent| backlog.note(FAMILY, extent));
        assert!(backlog.begin_pass());
        while let Some(step) = backlog.next(is_urgent) {
            match step {
                Step::Survey(site) => backlog.rank(site, 600 - site.first, u64::from(site.first != 256)),
                Step::Compact(site) => compacted.push(site.first),
            }
            backlog.note(FAMILY, 0);
        }
        assert!(backlog.has_ended(1) && backlog.covering_pass() == 2, "new leaves do not prolong a pass");
        compacted
    }

    #[test]
    fn a_draining_is_repeated_after_a_merge() {
        let mut backlog = Backlog::default();
        for (freed, is_due) in [(0, true), (0, false), (4096, true), (0, false)] {
            backlog.count(4096, freed);
            assert_eq!(backlog.may_drain((18, 6, 16), Instant::ORIGIN, Duration::from_secs(1)), is_due);
        }
    }

    #[test]
    fn a_wait_outlasts_a_pass_that_puts_work_back() {
        let mut backlog = Backlog::default();
        backlog.note(FAMILY, 0);
        let awaited = backlog.covering_pass();
        for is_busy in [true, false] {
            assert!(backlog.begin_pass() && backlog.next(true).is_some());
            if is_busy {
                backlog.put_back(Site::leaf(FAMILY, 0));
            }
            assert_eq!((backlog.next(true), backlog.has_ended(awaited)), (None, !is_busy));
        }
    }

    #[test]
    fn the_cheapest_leaf_comes_first_unless_writes_wait() {
        assert_eq!((order(false), order(true)), (vec![512, 0, 256], vec![0, 256, 512]));
    }
}
