//! Space of snapshots without a volume. With it, the volumes of a pool add up to its use.

use std::collections::{BTreeMap, HashMap, HashSet};

use basalt_model::{Bytes, Placement, Snapshot, SpaceUse, Volume, VolumeId, VolumeName};
use basalt_problems::{Owner, Owners};

/// Snapshots in one pool whose volume is deleted, or is still to be restored from a backup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Orphans<'a> {
    /// Id of the volume, as the metrics have it.
    pub id: VolumeId,
    /// Name of the volume. Another one may have it by now.
    pub name: &'a VolumeName,
    /// `Deleted`, `Reverted`, or `Imported` for the data of a standby or restore.
    pub state: &'static str,
    /// Node and pool.
    pub placement: &'a Placement,
    /// Number of the snapshots.
    pub snapshots: usize,
    /// Sum of their charges.
    pub charged: Bytes,
}

impl<'a> Orphans<'a> {
    /// Groups the measured snapshots that belong to none of the volumes, by volume and pool.
    pub fn all(
        volumes: &[Volume],
        snapshots: &'a [Snapshot],
        space: impl IntoIterator<Item = &'a SpaceUse>,
    ) -> Vec<Self> {
        let present: HashSet<_> = volumes.iter().map(|volume| volume.id).collect();
        let orphans: HashMap<_, _> =
            snapshots.iter().filter(|it| !present.contains(&it.source)).map(|it| (it.id, it)).collect();
        let (mut groups, owners) = (BTreeMap::new(), Owners::new(volumes));
        for entry in space {
            let Some(snapshot) = orphans.get(&entry.id) else { continue };
            let (id, name, placement) = (snapshot.source, &snapshot.volume, &entry.placement);
            let state = match owners.of(snapshot) {
                Owner::Volume(_) => "Reverted",
                Owner::Restore => "Imported",
                Owner::Deleted => "Deleted",
            };
            let empty = Self { id, name, state, placement, snapshots: 0, charged: Bytes(0) };
            let group = groups.entry((name, id, placement)).or_insert(empty);
            group.snapshots += 1;
            group.charged.0 = group.charged.0.saturating_add(entry.charged.0);
        }
        groups.into_values().collect()
    }
}
