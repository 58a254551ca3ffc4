//! Replicas and keys in the open pools that the desired state does not list. A restored control plane may
//! have forgotten them.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};

use basalt_desired::{NodeReport, UnlistedReplica};
use basalt_ids::{ReplicaId, VolumeId, WrappedKey};
use basalt_lvol::layout::Membership;

use crate::pools::Pools;
use crate::replication::ReplicaSpec;
use crate::scope::Scope;

/// Findings by the id of their volume or snapshot. Each depends only on that id's records and desired state.
#[derive(Default)]
pub(crate) struct Unlisted {
    /// Of two replicas of one volume, the later one.
    replicas: BTreeMap<VolumeId, UnlistedReplica>,
    keys: Vec<(VolumeId, WrappedKey)>,
}

impl Unlisted {
    /// Examines `ids`, or all volumes of the pools without them.
    pub(crate) fn update(&mut self, pools: &Pools, scope: &Scope, ids: Option<&BTreeSet<VolumeId>>) {
        let stays = |id: &VolumeId| ids.is_some_and(|ids| !ids.contains(id));
        self.replicas.retain(|id, _| stays(id));
        self.keys.retain(|(id, _)| stays(id));
        let deleted = LazyCell::new(|| {
            let (tombstones, trash) = (scope.desired().tombstones.iter(), scope.desired().trash.iter());
            let tombstones = tombstones.map(|it| (it.volume, (&it.pool, it.replica, it.generation)));
            BTreeMap::from_iter(
                tombstones.chain(trash.map(|it| (it.volume, (&it.pool, None, it.generation)))),
            )
        });
        for (name, pool) in pools.open_pools() {
            let (replicas, keys) = match ids {
                Some(ids) => (
                    ids.iter().filter_map(|id| pool.replica(*id)).collect(),
                    ids.iter().filter_map(|id| pool.key(*id)).collect(),
                ),
                None => (pool.replicas(), pool.keys()),
            };
            for (volume, Membership { replica: id, block_bytes: block_size, .. }, size) in replicas {
                let spec = scope.find(volume).and_then(|listed| ReplicaSpec::of(listed));
                let is_listed = spec
                    .is_some_and(|it| it.source().is_none() && it.local.id == id && it.volume.pool == name);
                let covers = |(pool, last, _): &(&String, Option<ReplicaId>, _)| {
                    **pool == name && last.is_none_or(|last| last >= id)
                };
                if !is_listed
                    && !deleted.get(&volume).is_some_and(covers)
                    && self.replicas.get(&volume).is_none_or(|known| known.id <= id)
                {
                    self.replicas
                        .insert(volume, UnlistedReplica { pool: name.clone(), id, block_size, size });
                }
            }
            for (id, generation, key) in keys {
                let listed = scope.find(id).and_then(|listed| Some(listed.key.as_ref()?.version));
                if listed < Some(key.version) && deleted.get(&id).is_none_or(|(.., at)| *at < generation) {
                    self.keys.push((id, key));
                }
            }
        }
        self.keys.sort_by_key(|(id, key)| (key.id, key.version, *id));
    }

    /// Ids of the findings. A pool may purge one without an event.
    pub(crate) fn ids(&self) -> impl Iterator<Item = VolumeId> {
        self.replicas.keys().copied().chain(self.keys.iter().map(|(id, _)| *id))
    }

    /// Puts the findings into a report. Of each key it gets the oldest and the newest wrap.
    pub(crate) fn report(&self, report: &mut NodeReport) {
        report.unlisted.clone_from(&self.replicas);
        let families = self.keys.chunk_by(|(_, one), (_, other)| one.id == other.id);
        let ends = families.flat_map(|family| family.first().into_iter().chain(family.last()));
        report.unlisted_keys = ends.map(|(_, key)| key.clone()).collect();
        report.unlisted_keys.dedup();
    }
}
