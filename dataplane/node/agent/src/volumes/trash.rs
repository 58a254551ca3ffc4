//! Trash: deleted volumes whose data stays until their pool needs the space.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use basalt_clock::mark;
use basalt_desired::{DesiredNode, DesiredVolume, Problem, TrashReport, TrashedVolume};
use basalt_ids::{Generation, VolumeId};
use basalt_lvol::{PoolClient, VolumeError};

use super::logical::volume_problem;
use crate::pools::Pools;

/// Volumes that have been moved to the trash.
#[derive(Default)]
pub(crate) struct Trash(RefCell<BTreeMap<VolumeId, Trashed>>);

struct Trashed {
    /// Generation of the deletion.
    generation: Generation,
    /// True once the volume was seen to be gone from its pool.
    purged: bool,
}

impl Trash {
    /// True if a volume has been moved to the trash at this generation.
    pub(crate) fn is_applied(&self, wanted: &TrashedVolume) -> bool {
        self.0.borrow().get(&wanted.volume).is_some_and(|known| known.generation == wanted.generation)
    }

    /// Records that a volume has been moved to the trash of `pool`.
    pub(crate) fn record(&self, wanted: &TrashedVolume, pool: &PoolClient) {
        let purged = pool.volume(wanted.volume).is_none();
        self.0.borrow_mut().insert(wanted.volume, Trashed { generation: wanted.generation, purged });
    }

    /// Records the volumes that a newly opened pool already has in its trash. There may be thousands, and
    /// they need no job.
    pub(crate) fn adopt(&self, desired: &DesiredNode, name: &str, pool: &PoolClient) {
        let found: BTreeMap<_, _> = pool.trash().into_iter().map(|volume| (volume.id, volume)).collect();
        for wanted in desired.trash.iter().filter(|wanted| wanted.pool == name) {
            let TrashedVolume { volume, generation, order, .. } = *wanted;
            if found.get(&volume).is_some_and(|found| (found.generation, found.order) == (generation, order))
            {
                self.0.borrow_mut().insert(volume, Trashed { generation, purged: false });
            }
        }
    }

    /// Records and logs the volumes that are gone from their pools.
    pub(crate) fn detect_purges(&self, desired: &DesiredNode, pools: &Pools) {
        let mut trash = self.0.borrow_mut();
        for wanted in &desired.trash {
            let exists = pools.get(&wanted.pool).is_none_or(|pool| pool.volume(wanted.volume).is_some());
            if let Some(known) = trash.get_mut(&wanted.volume).filter(|known| !known.purged && !exists) {
                known.purged = true;
                tracing::info!(
                    volume = %wanted.volume,
                    pool = wanted.pool,
                    "the copy of a deleted volume is gone: its pool needed the space, or was replaced"
                );
            }
        }
    }

    /// Reports of the desired state's trash, for open pools.
    pub(crate) fn reports(&self, desired: &DesiredNode, pools: &Pools) -> Vec<TrashReport> {
        let trash = self.0.borrow();
        let known = desired.trash.iter().filter_map(|wanted| {
            let known = trash.get(&wanted.volume).filter(|known| known.generation == wanted.generation)?;
            pools.get(&wanted.pool)?;
            Some(TrashReport {
                id: wanted.volume,
                generation: known.generation,
                purged: known.purged,
                reclaimable: if known.purged { 0 } else { pools.usage().of_trash(wanted.volume) },
            })
        });
        known.collect()
    }

    pub(super) fn contains(&self, id: VolumeId) -> bool {
        self.0.borrow().contains_key(&id)
    }

    pub(super) fn forget_unlisted(&self, desired: &DesiredNode) {
        let listed: BTreeSet<VolumeId> = desired.trash.iter().map(|wanted| wanted.volume).collect();
        self.0.borrow_mut().retain(|volume, _| listed.contains(volume));
    }
}

/// Takes a volume out of the trash. That also succeeds for a volume that turns out to be unusable.
pub(crate) async fn restore_from_trash(pool: &PoolClient, wanted: &DesiredVolume) -> Result<(), Problem> {
    match pool.restore_volume(wanted.id, wanted.generation, wanted.epoch).await {
        Ok(_) | Err(VolumeError::Isolated(_) | VolumeError::NotFound(_)) => {
            mark!("agent-volume-brought-back");
            Ok(())
        }
        Err(error) => Err(volume_problem(&error)),
    }
}
