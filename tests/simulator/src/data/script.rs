//! Script that replaces the control plane: edits a node's desired state to create, change and delete volumes.

use basalt_agent::{
    AllowedHosts, Content, DesiredDisk, DesiredNode, DesiredPool, DesiredVolume, Listener, NodeReport,
    Provision, Tombstone, Transport, TrashedVolume, VolumeHealth,
};
use basalt_clock::{Random, SeededRandom};
use basalt_lvol::id::{ClusterId, Epoch, Generation, PurgeOrder, Revision, VolumeId};
use basalt_lvol::layout::{DiskLayout, EXTENT_BYTES};
use std::net::SocketAddr;
use std::sync::Arc;
use uuid::Uuid;

/// Name of a node's pool.
pub(super) const POOL: &str = "pool";

/// Source of one node's desired state.
#[derive(Debug)]
pub struct Script {
    /// Desired state of the node.
    pub desired: DesiredNode,
    /// True if new volumes get checksums.
    pub checksums: bool,
    /// Revision from which the pool logs checksums.
    logs_from: u64,
    random: SeededRandom,
}

/// NQN of a volume.
pub fn nqn(id: VolumeId) -> String {
    format!("nqn.2026-01.storage.basalt:volume:{id}")
}

impl Script {
    /// Creates the desired state of a node with one pool on these disks and no volume.
    pub fn new(listener: SocketAddr, disks: &[String], mut random: SeededRandom) -> Self {
        let disk = |path: &String| DesiredDisk { path: path.clone(), overwrite_foreign_data: false };
        let pool = DesiredPool {
            renewal: None,
            name: POOL.to_owned(),
            id: None,
            layout: DiskLayout::default(),
            disks: disks.iter().map(disk).collect(),
            extent_bytes: EXTENT_BYTES,
            former: Vec::new(),
            checkpoint: 0,
            driver: Default::default(),
            cache: None,
            former_cache: Vec::new(),
            newer: None,
            refuses_renewal: false,
            may_shrink: false,
        };
        let desired = DesiredNode {
            cluster: ClusterId(Uuid::from_u128(u128::from(random.next_u64()))),
            node: String::new(),
            cores: None,
            revision: Revision { incarnation: 1, index: 1 },
            listeners: vec![Listener { transport: Transport::Tcp, bind: listener, advertise: listener }],
            pools: vec![pool],
            volumes: Default::default(),
            tombstones: Vec::new(),
            trash: Vec::new(),
            reservations: None,
            unsafe_no_iommu: false,
            sockets: Vec::new(),
            allocate_by_chunk: true,
            log_checksums: false,
            foreign_pools: Default::default(),
            former_access: Default::default(),
        };
        Self { desired, checksums: false, logs_from: u64::MAX, random }
    }

    fn changed(&mut self) {
        self.desired.revision.index += 1 + self.random.below(5);
        self.desired.log_checksums |= self.desired.revision.index >= self.logs_from;
    }

    /// Lets the seed decide when the pool begins to log checksums: mostly at once, else later or never.
    pub fn plan_checksum_log(&mut self, seed: u64) {
        match seed % 5 {
            3 => self.logs_from = 10 + seed % 41,
            4 => (),
            _ => self.logs_from = 0,
        }
    }

    /// Makes the pool striped. Only before it exists.
    pub fn stripe(&mut self) {
        self.desired.pools.iter_mut().for_each(|pool| pool.layout = DiskLayout::Striped);
    }

    /// Omits the pool's last disk from the desired state, and returns its path.
    pub fn hold_disk_back(&mut self) -> Option<String> {
        self.desired.pools.first_mut()?.disks.pop().map(|disk| disk.path)
    }

    /// Adds a disk to the pool.
    pub fn name_disk(&mut self, path: String) {
        if let Some(pool) = self.desired.pools.first_mut() {
            pool.disks.push(DesiredDisk { path, overwrite_foreign_data: false });
            self.changed();
        }
    }

    /// Sets or removes the pool's cache.
    pub fn set_cache(&mut self, cache: Option<basalt_desired::DesiredCache>) {
        self.desired.pools[0].cache = cache;
        self.changed();
    }

    /// Adds a volume.
    pub fn create(&mut self, size: u64) -> VolumeId {
        let thin = self.random.chance(1, 2);
        self.order(size, thin, Content::Blank)
    }

    /// Adds a snapshot of a volume; `None` if the desired state does not list the volume at the moment.
    pub fn snapshot(&mut self, origin: VolumeId) -> Option<VolumeId> {
        let size = self.volume(origin)?.size;
        Some(self.order(size, true, Content::SnapshotOf(origin)))
    }

    /// Adds a volume that is restored from a snapshot.
    pub fn restore(&mut self, snapshot: VolumeId, size: u64) -> VolumeId {
        self.order(size, true, Content::RestoredFrom(snapshot))
    }

    /// Adds an import.
    pub fn import(&mut self, size: u64, base: Option<VolumeId>) -> VolumeId {
        self.order(size, true, Content::Imported { base })
    }

    fn order(&mut self, size: u64, thin: bool, content: Content) -> VolumeId {
        let bits = u128::from(self.random.next_u64()) << 64 | u128::from(self.random.next_u64());
        let id = VolumeId(Uuid::from_u128(bits));
        self.desired.volumes.push(DesiredVolume {
            key: None,
            attached: basalt_agent::AttachedHosts::default(),
            replication: None,
            id,
            generation: Generation(1),
            epoch: Epoch { incarnation: 1, counter: self.desired.revision.index },
            name: format!("volume-{id}"),
            pool: POOL.to_owned(),
            size,
            thin,
            // Hosts choose FUA for some writes, so the cache exercises both kinds.
            policy: basalt_desired::VolumePolicy {
                checksums: self.checksums,
                unsafe_write_cache: true,
                ..Default::default()
            },
            content,
            provision: Provision::Create,
            nqn: nqn(id),
            expendable: false,
            in_backup: false,
            claim: None,
            provenance: None,
            nsid: 1,
            uuid: id.to_bytes(),
            nguid: id.to_bytes(),
            serial: format!("BSLT{:016X}", bits >> 64),
            serve: !content.is_snapshot(),
            allowed_hosts: AllowedHosts::Any,
        });
        self.changed();
        id
    }

    /// Returns the desired state of a volume or snapshot.
    pub fn volume(&self, id: VolumeId) -> Option<&DesiredVolume> {
        self.desired.volumes.iter().find(|volume| volume.id == id).map(Arc::as_ref)
    }

    /// Grows and renames a volume. Returns its new size if the desired state lists it at the moment.
    pub fn grow(&mut self, id: VolumeId, more: u64) -> Option<u64> {
        let volume = self.desired.volumes.iter_mut().find(|volume| volume.id == id)?;
        volume.size += more;
        volume.generation.0 += 1;
        volume.name = format!("volume-{id}-{}", volume.generation);
        let size = volume.size;
        self.changed();
        Some(size)
    }

    /// Deletes a volume with a tombstone.
    pub fn delete(&mut self, id: VolumeId) {
        let Some(at) = self.desired.volumes.iter().position(|volume| volume.id == id) else { return };
        let volume = self.desired.volumes.remove(at);
        self.desired.tombstones.push(Tombstone {
            cluster: self.desired.cluster,
            volume: id,
            generation: Generation(volume.generation.0 + 1),
            pool: POOL.to_owned(),
            replica: None,
        });
        self.changed();
    }

    /// Moves a volume to the trash. Returns the desired state that restores it.
    pub fn trash(&mut self, id: VolumeId) -> Option<DesiredVolume> {
        let at = self.desired.volumes.iter().position(|volume| volume.id == id)?;
        let mut volume = Arc::unwrap_or_clone(self.desired.volumes.remove(at));
        volume.generation.0 += 1;
        self.changed();
        self.desired.trash.push(TrashedVolume {
            cluster: self.desired.cluster,
            volume: id,
            generation: volume.generation,
            pool: POOL.to_owned(),
            order: PurgeOrder(self.desired.revision.index),
        });
        Some(volume)
    }

    /// Restores a volume from the trash.
    pub fn restore_volume(&mut self, mut volume: DesiredVolume) {
        self.desired.trash.retain(|order| order.volume != volume.id);
        volume.generation.0 += 1;
        // A new epoch, above the one at which the volume was deleted.
        let counter = volume.epoch.counter.max(self.desired.revision.index) + 1;
        volume.epoch = Epoch { incarnation: 1, counter };
        volume.provision = Provision::Expect;
        self.remember(volume);
    }

    /// Omits a purged volume from the desired state.
    pub fn forget_trash(&mut self, id: VolumeId) {
        self.desired.trash.retain(|order| order.volume != id);
        self.changed();
    }

    /// Purges a volume in the trash.
    pub fn purge(&mut self, id: VolumeId) {
        let Some(at) = self.desired.trash.iter().position(|order| order.volume == id) else { return };
        let TrashedVolume { cluster, volume, generation, pool, .. } = self.desired.trash.remove(at);
        self.desired.tombstones.push(Tombstone { cluster, volume, generation, pool, replica: None });
        self.changed();
    }

    /// Omits a volume from the desired state without a tombstone: the node must leave it alone.
    pub fn forget(&mut self, id: VolumeId) -> Option<DesiredVolume> {
        let at = self.desired.volumes.iter().position(|volume| volume.id == id)?;
        let forgotten = self.desired.volumes.remove(at);
        self.changed();
        Some(Arc::unwrap_or_clone(forgotten))
    }

    /// Lists a volume again that was omitted.
    pub fn remember(&mut self, volume: DesiredVolume) {
        self.desired.volumes.push(volume);
        self.changed();
    }

    /// Changes a volume, so that its generation and sometimes its epoch grow.
    pub fn touch(&mut self, id: VolumeId) {
        let raise = self.random.chance(1, 2);
        let index = self.desired.revision.index;
        if let Some(volume) = self.desired.volumes.iter_mut().find(|volume| volume.id == id) {
            volume.generation.0 += 1;
            if raise {
                volume.epoch.counter = volume.epoch.counter.max(index) + 1;
            }
        }
        self.changed();
    }

    /// Gives a volume another epoch; returns the previous one.
    pub fn set_epoch(&mut self, id: VolumeId, epoch: Epoch) -> Option<Epoch> {
        let volume = self.desired.volumes.iter_mut().find(|volume| volume.id == id)?;
        volume.generation.0 += 1;
        let before = std::mem::replace(&mut volume.epoch, epoch);
        self.changed();
        Some(before)
    }

    /// Takes in a report as the control plane does: volumes that exist are expected from now on, and deleted
    /// ones need no tombstone.
    pub fn reported(&mut self, report: &NodeReport) {
        let mut changed = false;
        for pool in &report.pools {
            if let Some(desired) = self.desired.pools.iter_mut().find(|desired| desired.name == pool.name)
                && desired.id.is_none()
                && pool.id.is_some()
            {
                desired.id = pool.id;
                changed = true;
            }
        }
        for volume in report.volumes.iter().filter(|volume| volume.health == VolumeHealth::Online) {
            if let Some(desired) = self.desired.volumes.iter_mut().find(|desired| desired.id == volume.id)
                && desired.provision == Provision::Create
            {
                desired.provision = Provision::Expect;
                changed = true;
            }
        }
        let before = self.desired.tombstones.len();
        self.desired.tombstones.retain(|tombstone| {
            let done = |deleted: &basalt_agent::DeletedVolume| {
                deleted.id == tombstone.volume && deleted.generation == tombstone.generation
            };
            !report.deleted.iter().any(done)
        });
        if changed || self.desired.tombstones.len() != before {
            self.changed();
        }
    }
}
