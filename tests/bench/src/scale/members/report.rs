//! Reports of a hollow node, which does at once all that its desired state says.

use std::net::SocketAddr;

use basalt_desired::{
    DeletedVolume, DesiredDisk, DesiredNode, DesiredPool, DesiredVolume, DiskHealth, DiskReport,
    IntegrityReport, NodeReport, PoolHealth, PoolReport, ReplicaRole, SpaceReport, VolumeHealth,
    VolumeReport,
};
use basalt_ids::PoolId;

use super::entries::Entry;
use super::{VOLUME_PREFIX, is_in_killed_zone};
use crate::rehome::replica_report;

/// Size of the pool, which never fills.
const POOL_BYTES: u64 = 1 << 50;
/// Growth of a writing volume between two measurements of its space.
const GROWTH_BYTES: u64 = 16 << 20;

/// State of a hollow node besides its desired state.
pub(crate) struct HollowNode {
    pub(super) number: u32,
    writing_percent: u64,
    /// Bytes that each writing volume holds.
    written: u64,
}

impl HollowNode {
    pub(crate) fn new(number: u32, writing_percent: u8) -> Self {
        Self { number, writing_percent: writing_percent.into(), written: 0 }
    }

    /// Lets each writing volume grow.
    pub(super) fn write(&mut self) {
        self.written += GROWTH_BYTES;
    }

    pub(super) fn is_writing(&self, volume: &DesiredVolume) -> bool {
        !volume.content.is_snapshot() && is_writing(&volume.name, self.writing_percent)
    }

    /// Returns a report with the entries that are not reported yet.
    pub(super) fn report(
        &self,
        desired: &DesiredNode,
        entries: &[Entry],
        zone_is_silent: bool,
    ) -> NodeReport {
        let endpoints: Vec<_> = desired.listeners.iter().map(|listener| listener.advertise).collect();
        let space = |volume: &DesiredVolume| {
            let bytes = self.allocated(volume);
            (volume.id, SpaceReport { charged: bytes, exclusive: bytes, reserved: 0 })
        };
        let news = || entries.iter().filter(|it| !it.is_reported).map(|it| &*it.desired);
        let used =
            entries.iter().filter(|it| it.is_writing).map(|it| self.written.min(it.desired.size)).sum();
        NodeReport {
            revision: desired.revision,
            settled: true,
            pools: desired.pools.iter().map(|pool| self.pool(pool, used)).collect(),
            volumes: news().map(|it| self.volume(it, &endpoints, zone_is_silent)).collect(),
            space: news().map(space).collect(),
            deleted: desired
                .tombstones
                .iter()
                .map(|it| DeletedVolume { id: it.volume, generation: it.generation })
                .collect(),
            endpoints,
            ..NodeReport::default()
        }
    }

    fn pool(&self, pool: &DesiredPool, used: u64) -> PoolReport {
        let disk = |disk: &DesiredDisk| DiskReport {
            path: disk.path.clone(),
            health: DiskHealth::Online,
            capacity: POOL_BYTES,
            problem: None,
            nvme: None,
        };
        PoolReport {
            name: pool.name.clone(),
            id: Some(pool.id.unwrap_or(PoolId::from_random(self.number.into()))),
            health: PoolHealth::Online,
            capacity: POOL_BYTES,
            used,
            reclaimable: 0,
            allocation_unit: pool.extent_bytes,
            disks: pool.disks.iter().map(disk).collect(),
            problem: None,
            block_size: Some(4096),
            cache: None,
            foreign_id: None,
        }
    }

    fn volume(&self, volume: &DesiredVolume, endpoints: &[SocketAddr], zone_is_silent: bool) -> VolumeReport {
        let is_snapshot = volume.content.is_snapshot();
        // A snapshot's copy exists once the mirror has taken it, or once its node is told to fetch it.
        let is_awaited = is_snapshot
            && volume.replication.as_ref().is_some_and(|all| {
                all.replicas.iter().any(|it| it.id == all.local && it.role == ReplicaRole::OutOfSync)
            });
        let intact = || IntegrityReport { unverified: Some(0), ..IntegrityReport::default() };
        VolumeReport {
            id: volume.id,
            generation: volume.generation,
            health: if is_awaited { VolumeHealth::Creating } else { VolumeHealth::Online },
            size: volume.size,
            allocated: self.allocated(volume),
            shortfall: None,
            refused_host: None,
            attached_revision: volume.attached.revision,
            paths: if is_snapshot { Vec::new() } else { endpoints.to_vec() },
            portals: Vec::new(),
            replica: replica_report(volume, |node| zone_is_silent && is_in_killed_zone(node)),
            integrity: volume.policy.checksums.then(intact),
        }
    }

    fn allocated(&self, volume: &DesiredVolume) -> u64 {
        if self.is_writing(volume) { self.written.min(volume.size) } else { 0 }
    }
}

/// True for `percent` of the volumes' names, evenly spread over their numbers.
fn is_writing(name: &str, percent: u64) -> bool {
    let number = name.strip_prefix(VOLUME_PREFIX).and_then(|number| number.parse::<u64>().ok());
    number.is_some_and(|number| number * percent % 100 < percent)
}

#[cfg(test)]
mod tests {
    use super::super::volume_name;
    use super::*;

    #[test]
    fn the_given_share_of_the_volumes_writes() {
        let writing = |percent| (0..200).filter(|number| is_writing(&volume_name(*number), percent)).count();
        assert_eq!([0, 7, 20, 100].map(writing), [0, 14, 40, 200]);
    }
}
