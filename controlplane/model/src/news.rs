//! News: the part of a node's report that would change the state.

use crate::command::{FeatureLevel, ReportNode};
use crate::data::merge::Evidence;
use crate::data::{Replication, VolumeObserved};
use crate::ids::{NodeName, PoolId, PoolName, VolumeId};
use crate::nodes::{Node, NodeObserved, PoolObserved};
use crate::old_levels::{self, OldRule};
use crate::state::State;
use basalt_clock::planted;
use basalt_desired::{IntegrityReport, PoolHealth};
use std::collections::BTreeMap;

impl State {
    /// Returns the part of a daemon's report that the leader proposes: its [news](Self::news), without the
    /// requests of mirrors that have no key. Their links are closed, so they would drop healthy replicas.
    pub fn report_to_propose(&self, mut report: ReportNode) -> Option<ReportNode> {
        for (id, seen) in &mut report.volumes {
            let with_mirror = seen.replica.as_mut().filter(|replica| replica.mirror.is_some());
            let mirror = with_mirror.and_then(|replica| replica.mirror.as_mut());
            if let Some(mirror) = mirror
                && self.data.replication(*id).is_some_and(Replication::is_keyless)
            {
                mirror.request = None;
            }
        }
        self.news(&report)
    }

    /// Returns the part of a report that would change the state; `None` if there is none.
    pub fn news(&self, report: &ReportNode) -> Option<ReportNode> {
        let stored = old_levels::storable(self.level, report);
        let report: &ReportNode = &stored;
        let node = self.nodes.get(&report.node)?;
        let observed = report.observed.as_ref().map(|observed| {
            let mut observed = observed.clone();
            observed.boot = Some(report.boot);
            observed.pools.retain(|pool, _| node.spec.pools.contains_key(pool));
            if self.level < FeatureLevel::POOL_OWNERS {
                observed.pools.values_mut().for_each(|pool| pool.foreign_id = None);
            }
            observed.unlisted.retain(|id, _| self.volumes().contains_key(id));
            observed.unlisted_keys.retain(|key| self.keys().contains_key(&key.id));
            observed.sockets.retain(|id, _| {
                self.volumes().get(id).is_some_and(|volume| volume.sockets.contains_key(&node.name))
            });
            observed
        });
        let observed = observed.filter(|o| node.observed != *o || !self.new_pool_ids(node, o).is_empty());
        let volumes: BTreeMap<_, _> = report
            .volumes
            .iter()
            .filter_map(|(id, seen)| Some((*id, self.volume_changes(&report.node, *id, seen)?)))
            .collect();
        let trash = self.trash.trash_changes(&report.node, &report.trash);
        let space = self.data.space_changes(&report.node, &report.space);
        let mut newer = report.newer.clone();
        newer.retain(|id, copy| self.lags(&report.node, &Evidence::reported(*id, copy)));
        if observed.is_none()
            && volumes.is_empty()
            && trash.is_empty()
            && space.is_empty()
            && newer.is_empty()
        {
            return None;
        }
        Some(ReportNode { node: report.node.clone(), observed, volumes, trash, space, newer, ..*report })
    }

    /// Returns a node's report about its replica of a volume or snapshot, if it has changed.
    fn volume_changes(&self, node: &NodeName, id: VolumeId, seen: &VolumeObserved) -> Option<VolumeObserved> {
        let replicas = self.data.dataset(id)?.replicas;
        let replica = replicas.on(node)?;
        let known = replica.observed;
        // The report may be about an earlier replica on that node. A report without replica state predates
        // the first mirror.
        let is_ours = match &seen.replica {
            Some(report) => report.id == replica.id,
            None => known.is_some_and(|known| known.replica.is_none()),
        };
        let differs = |seen: &VolumeObserved| known != Some(seen);
        let seen = match replicas.mirror() {
            Some(_) => (is_ours && differs(seen)).then(|| seen.clone())?,
            None => VolumeObserved { replica: None, ..seen.clone() },
        };
        self.coarse(seen, known).after(known).filter(differs)
    }

    /// Reduces the integrity in a report to what is worth a commit: progress only in coarse steps.
    fn coarse(&self, mut seen: VolumeObserved, known: Option<&VolumeObserved>) -> VolumeObserved {
        if let Some(known) = known.and_then(|known| known.integrity.as_ref()).filter(|known| known.bad > 0) {
            // Damage stays known while a restarted daemon counts it again.
            let new = seen.integrity.get_or_insert_with(|| known.clone());
            if new.unverified.is_none() {
                (new.bad, new.bad_offsets) = (known.bad, known.bad_offsets.clone());
            }
        }
        if let Some(new) = &mut seen.integrity {
            new.scrub_percent = new.scrub_percent.map(|percent| percent / 10 * 10);
            if let Some(&IntegrityReport { unverified: Some(before), adopted, .. }) =
                known.and_then(|known| known.integrity.as_ref())
                && new.unverified.is_some_and(|now| now.abs_diff(before) < before / 4)
            {
                (new.unverified, new.adopted) = (Some(before), adopted);
            }
        }
        seen
    }

    /// Returns the UUIDs of pools that are reported for the first time. After a recovery these include an
    /// open pool with another UUID than the known one: a node opens that only if it has replaced that one.
    pub(crate) fn new_pool_ids(&self, node: &Node, observed: &NodeObserved) -> Vec<(PoolName, PoolId)> {
        let adopts = !OldRule::NoNewerDisks.holds_at(self.level)
            && self.incarnation.0 > 1
            && !planted!("mixed-newer-pool-refused");
        let new_id = |(pool, seen): (&PoolName, &PoolObserved)| {
            let is_open = matches!(seen.health, PoolHealth::Online | PoolHealth::ReadOnly);
            let is_unknown =
                |id: &PoolId| node.pool_ids.get(pool).is_none_or(|known| adopts && is_open && known != id);
            // A daemon reports a pool that is replaced until it has closed it.
            let is_new = |id: &PoolId| node.replacements.get(pool).is_none_or(|old| old.former_pool != *id);
            Some((pool.clone(), seen.id.filter(is_unknown).filter(is_new)?))
        };
        observed.pools.iter().filter_map(new_id).collect()
    }

    /// Returns true if the state has something to learn from a node's evidence.
    fn lags(&self, node: &NodeName, evidence: &Evidence<'_>) -> bool {
        let is_behind = |known| {
            evidence.used.is_some_and(|used| known < used.0) && !planted!("mixed-generation-stays-old")
        };
        let id = &evidence.id;
        match (self.volumes().get(id), self.snapshots().get(id), self.trash.entries().get(id)) {
            (Some(volume), ..) => {
                let lags = is_behind(volume.generation)
                    || volume.size < evidence.size()
                    || evidence.newer_reverts(volume).is_some()
                    || evidence.newer_adoption(volume, &self.reservation(*id)).is_some();
                lags && !volume.is_going() && volume.placements().any(|at| at.node == *node)
            }
            (_, Some(snapshot), _) => is_behind(snapshot.generation) && !snapshot.is_going(),
            (.., entry) => entry.is_some_and(|entry| is_behind(entry.generation())),
        }
    }
}
