//! Space that replicas of thin volumes take in the pools that they go to
//! (docs/internals/control-plane-replication.md).
//!
//! A volume with its snapshots takes the sum of their charges (`space_use.rs`). A clone's charge leaves out
//! the data that it shares, and a new replica has no charge yet. Then the mapped bytes give bounds.

use super::Pools;
use crate::data::{Snapshot, Volume};
use crate::ids::{Bytes, VolumeId};
use crate::nodes::Placement;
use std::collections::BTreeMap;

/// Data that a new replica adds to a pool beyond its claim. A thick replica adds none: its claim is a
/// guarantee.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct CopySize {
    /// Size if the volume and its snapshots share all that they can.
    pub(crate) least: Bytes,
    /// Size if they share as little as the pool that holds them allows.
    pub(crate) most: Bytes,
    /// True for a clone whose origin is in the pool.
    pub(crate) shares: bool,
}

impl CopySize {
    /// Size of a clone in a pool that has its origin.
    pub(crate) fn beside(self, origin: &Snapshot) -> Self {
        Self { least: Bytes(self.least.0.saturating_sub(origin.mapped().0)), shares: true, ..self }
    }
}

/// Data that rebuilds and snapshot copies have yet to write, by pool.
pub(crate) type Arrivals = BTreeMap<Placement, Bytes>;

impl Pools<'_> {
    /// Size of a new replica of a volume with its snapshots, or of a snapshot alone.
    pub(crate) fn copy_size(&self, id: VolumeId) -> CopySize {
        let Some(volume) = self.data.volumes().get(&id) else {
            let data = self.data.snapshots().get(&id).map(Snapshot::thin_data).unwrap_or_default();
            return CopySize { least: data, most: data, shares: false };
        };
        let own = volume.thin_data();
        let parts = || self.data.snapshots_of(id).map(Snapshot::thin_data).chain([own]);
        let charged = self.thin_charge(volume);
        let least = parts().chain(charged).max().unwrap_or_default();
        if charged.is_some() && volume.restored_from.is_none() {
            return CopySize { least, most: least, shares: false };
        }
        let sum = parts().fold(0_u64, |sum, part| sum.saturating_add(part.0));
        let bound = own.0.saturating_add(self.unexplained(&volume.placement).0);
        CopySize { least, most: least.max(Bytes(sum.min(bound))), shares: false }
    }

    /// Space of a thin volume with its snapshots; `None` until all of them are measured.
    fn thin_charge(&self, volume: &Volume) -> Option<Bytes> {
        let mut family = self.data.snapshots_of(volume.id).map(|snapshot| snapshot.id).chain([volume.id]);
        let is_known =
            volume.spec.thin && family.all(|id| self.data.measured(id, &volume.placement.node).is_some());
        is_known.then(|| self.data.charged_with_snapshots(volume.id, &volume.placement))
    }

    /// Data that is on its way to each pool. A volume and its snapshots count once. Nodes that are not live
    /// are left out: they take no replica, and after the loss of a zone they have most of the entries.
    pub(crate) fn arrivals(&self) -> Arrivals {
        let of_pool = |(placement, ids): (&Placement, _)| {
            let mut wanted: BTreeMap<VolumeId, Bytes> = BTreeMap::new();
            for id in ids {
                let volume = self.data.volumes().get(id).map(|volume| {
                    (volume.id, volume.thin_data().max(self.thin_charge(volume).unwrap_or_default()))
                });
                let snapshot = || {
                    self.data.snapshots().get(id).map(|snapshot| (snapshot.source, snapshot.arriving_data()))
                };
                if let Some((family, data)) = volume.or_else(snapshot) {
                    wanted.entry(family).and_modify(|most| *most = data.max(*most)).or_insert(data);
                }
            }
            let lacking =
                |(family, data): (_, Bytes)| data.0.saturating_sub(self.present(family, placement).0);
            (placement.clone(), Bytes(wanted.into_iter().map(lacking).fold(0, u64::saturating_add)))
        };
        self.data.arriving().iter().filter(|(pool, _)| self.nodes.is_live(&pool.node)).map(of_pool).collect()
    }

    /// Data of a volume and its snapshots that a pool has already, or gets with the volume's origin.
    fn present(&self, volume: VolumeId, placement: &Placement) -> Bytes {
        let family = self.data.snapshots_of(volume).map(|snapshot| snapshot.id).chain([volume]);
        let copies = family.filter_map(|id| self.data.replication(id)?.at(placement));
        let origin = self
            .data
            .origin_of(volume)
            .filter(|origin| self.has_origins && origin.placements().any(|at| at == placement));
        let copies = copies.map(|copy| copy.view(None).mapped());
        let charged = self.data.charged_with_snapshots(volume, placement);
        copies.chain(origin.map(Snapshot::mapped)).fold(charged, Ord::max)
    }

    /// Used space of a pool that its volumes do not account for. All that only snapshots hold is within it.
    fn unexplained(&self, placement: &Placement) -> Bytes {
        let pool = self.nodes.get(&placement.node).and_then(|node| node.pool(&placement.pool));
        let explained = self.data.mapped_in(placement);
        Bytes(pool.map_or(u64::MAX, |pool| {
            u128::from(pool.used.0).saturating_sub(explained).try_into().unwrap_or(0)
        }))
    }
}
