//! Desired state of a hollow daemon, and the part of it that has yet to be reported.
//!
//! All hollow daemons share the cores with the members. So a delta and a partial report cost them only what
//! has changed, and a pass over small summaries.

use std::collections::BTreeMap;

use anyhow::{Context, Result};
use basalt_desired::{DesiredNode, DesiredVolume};
use basalt_ids::VolumeId;
use basalt_proto::node::DesiredState;
use basalt_wire::session::decode_desired;

use super::is_in_killed_zone;

/// One volume or snapshot copy.
pub(super) struct Entry {
    pub(super) desired: Box<DesiredVolume>,
    pub(super) is_writing: bool,
    pub(super) is_target: bool,
    /// True if it has an in-sync replica in the zone that is killed.
    pub(super) needs_zone: bool,
    pub(super) is_reported: bool,
}

/// The last desired state.
#[derive(Default)]
pub(super) struct Entries {
    /// The state without its volumes; `None` before the first.
    pub(super) node: Option<DesiredNode>,
    pub(super) all: Vec<Entry>,
    /// Ids of the entries and tombstones that have left since the last report.
    pub(super) gone: Vec<VolumeId>,
    /// Index of the entry that is repeated next.
    repeated: usize,
}

impl Entries {
    /// Takes a whole state or a delta.
    pub(super) fn apply(
        &mut self,
        mut state: DesiredState,
        revision: u64,
        is_writing: impl Fn(&DesiredVolume) -> bool,
    ) -> Result<()> {
        let runs = std::mem::take(&mut state.unchanged);
        let mut node = decode_desired(state, revision)?;
        let mut base = Vec::from_iter(self.all.drain(..).map(Some));
        let mut kept = Vec::with_capacity(runs.len());
        for run in runs {
            let (from, count) = (usize::try_from(run.from)?, usize::try_from(run.count)?);
            let entries = base.get_mut(from..from + count).context("a delta does not fit its base")?;
            kept.push((
                usize::try_from(run.to)?,
                Vec::from_iter(entries.iter_mut().filter_map(Option::take)),
            ));
        }
        let mut former: BTreeMap<_, _> = base.into_iter().flatten().map(|it| (it.desired.id, it)).collect();
        let mut changed = std::mem::take(&mut node.volumes).into_iter().map(|desired| {
            let same = former.remove(&desired.id).filter(|entry| *entry.desired == desired);
            same.unwrap_or_else(|| Entry::new(is_writing(&desired), desired))
        });
        for (to, entries) in kept {
            let between = to.checked_sub(self.all.len()).context("the runs of a delta overlap")?;
            self.all.extend(changed.by_ref().take(between).chain(entries));
        }
        self.all.extend(changed);
        let tombstones = self.node.iter().flat_map(|before| &before.tombstones);
        let confirmed = tombstones.filter(|it| !node.tombstones.contains(it)).map(|it| it.volume);
        self.gone.extend(former.into_keys().chain(confirmed));
        self.node = Some(node);
        Ok(())
    }

    /// Marks the chosen entries for the next report, and returns true if there is one.
    pub(super) fn touch(&mut self, is_chosen: impl Fn(&Entry) -> bool) -> bool {
        let chosen = self.all.iter_mut().filter(|entry| is_chosen(entry));
        chosen.map(|entry| entry.is_reported = false).count() > 0
    }

    /// Marks the next few entries for the next report.
    pub(super) fn repeat(&mut self, count: usize) {
        self.all.iter_mut().skip(self.repeated).take(count).for_each(|entry| entry.is_reported = false);
        self.repeated = Some(self.repeated + count).filter(|next| *next < self.all.len()).unwrap_or(0);
    }

    pub(super) fn count(&self, counts: impl Fn(&Entry) -> bool) -> u32 {
        self.all.iter().map(|entry| u32::from(counts(entry))).sum()
    }
}

impl Entry {
    fn new(is_writing: bool, desired: DesiredVolume) -> Self {
        let mut replicas = desired.replication.iter().flat_map(|set| &set.replicas);
        let needs_zone = replicas.any(|it| it.role.is_member() && is_in_killed_zone(&it.node));
        let is_target = desired.is_target();
        Self { desired: Box::new(desired), is_writing, is_target, needs_zone, is_reported: false }
    }
}
