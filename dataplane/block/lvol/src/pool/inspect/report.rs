//! Report of an inspection. `basaltd pool inspect --json` prints it, so its field names are an interface.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use basalt_ids::ReplicaId;
use serde::Serialize;
use uuid::Uuid;

use crate::id::{ClusterId, DiskId, Epoch, Generation, PoolId, PurgeOrder, Revision, VolumeId};
use crate::layout::{DiskLayout, DiskRecord, StoredRecord};
use crate::pool::VolumeData;

/// Metadata of a pool, and what is wrong with it.
#[derive(Clone, Debug, Serialize)]
pub struct Inspection {
    /// Version of the disk format.
    pub version: u32,
    /// Cluster that the pool belongs to.
    pub cluster: ClusterId,
    /// Id of the pool.
    pub pool: PoolId,
    /// Name of the pool.
    pub name: String,
    /// Number of the last checkpoint.
    pub checkpoint: u64,
    /// Import count: imports with more disks than the lead.
    #[serde(rename = "openings")]
    pub import_count: u32,
    /// Exported: the checkpoint holds everything.
    pub exported: bool,
    /// Highest desired-state revision that the node has seen.
    pub revision: Revision,
    /// Size of an extent in bytes.
    pub extent_bytes: u64,
    /// Layout of the disks.
    pub layout: DiskLayout,
    /// Number of extents on the disks that are present.
    pub extents: u64,
    /// Number of extents that volumes use.
    pub extents_used: u64,
    /// Number of pages in the metadata areas.
    pub metadata_pages: u64,
    /// Number of pages in use.
    pub metadata_pages_used: u64,
    /// Records in the journals that follow the checkpoint.
    pub journal_records: u64,
    /// Sequence number of the next journal group.
    pub journal_next: u64,
    /// Disks, the lead first.
    pub disks: Vec<InspectedDisk>,
    /// Volumes by id, snapshots included.
    pub volumes: Vec<InspectedVolume>,
    /// Everything that is wrong.
    pub findings: Vec<Finding>,
}

/// Disk of an inspected pool.
#[derive(Clone, Debug, Serialize)]
pub struct InspectedDisk {
    /// Id of the disk.
    pub id: DiskId,
    /// Name as the caller gave it. `None`: the disk is missing.
    pub name: Option<String>,
    /// Bytes of the device that the pool uses.
    pub device_bytes: u64,
    /// Byte offset of extent 0.
    pub data_offset: u64,
    /// Number of extents.
    pub extents: u64,
    /// Pages of the metadata area.
    pub metadata_pages: u32,
    /// Import count at the last import with this disk. 0: unknown, and on the lead.
    #[serde(rename = "opening")]
    pub last_import: u32,
}

impl InspectedDisk {
    /// True if the disk of this index was removed.
    #[must_use]
    pub fn is_vacant(&self) -> bool {
        self.id == DiskRecord::VACANT.id
    }
}

/// Volume of an inspected pool.
#[derive(Clone, Debug, Serialize)]
pub struct InspectedVolume {
    /// Id of the volume.
    pub id: VolumeId,
    /// Highest generation that the node has seen.
    pub generation: Generation,
    /// Record of the volume. `None`: it is damaged.
    pub detail: Option<VolumeDetail>,
    /// Reason why the volume is isolated, if it is.
    pub isolated: Option<String>,
}

/// Record of an intact volume.
#[derive(Clone, Debug, Serialize)]
pub struct VolumeDetail {
    /// Name for people.
    pub name: String,
    /// Kind: `thick`, `thin` or `snapshot`.
    pub kind: &'static str,
    /// Read-only: writes are refused.
    pub read_only: bool,
    /// Hidden: incomplete, and not served.
    pub hidden: bool,
    /// True if the data has checksums.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub checksums: bool,
    /// Key of encrypted data.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key: Option<basalt_ids::WrappedKey>,
    /// Facts that the control plane keeps with it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub provenance: Option<basalt_ids::Provenance>,
    /// Size in bytes.
    pub size: u64,
    /// Logical block in bytes.
    pub block_bytes: u32,
    /// Number of mapped extents.
    pub extents_mapped: u64,
    /// NQN of the subsystem.
    pub nqn: String,
    /// Namespace id.
    pub nsid: u32,
    /// Namespace UUID.
    pub uuid: Uuid,
    /// Serial number.
    pub serial: String,
    /// Volume or snapshot that it was made from.
    pub origin: Option<VolumeId>,
    /// Family: the first of all volumes that may share data with it.
    pub family: VolumeId,
    /// Checkpoint that wrote it first.
    pub created: u64,
    /// Position in the purge order, if the volume is in the trash.
    pub deleted: Option<PurgeOrder>,
    /// Highest epoch that it has seen.
    pub epoch: Epoch,
    /// Version of the in-sync set.
    pub set_version: u64,
    /// In sync at the time of writing.
    pub in_sync: bool,
    /// Boot id of the daemon that wrote it last.
    pub boot: Uuid,
    /// Epochs and set versions, the latest last.
    pub history: Vec<(Epoch, u64)>,
    /// Has a dirty-region log.
    pub dirty_regions: bool,
    /// State of a replica. `None` if the volume is not one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replica: Option<ReplicaDetail>,
}

/// State of a replica. The set and the regions are those of its last member record.
#[derive(Clone, Debug, Serialize)]
pub struct ReplicaDetail {
    /// Number of the replica.
    pub id: ReplicaId,
    /// Block size in bytes that hosts see.
    pub block_bytes: u32,
    /// True if the member record is lost.
    pub damaged: bool,
    /// In-sync set; empty without a record.
    pub members: BTreeSet<ReplicaId>,
    /// Number of dirty regions.
    pub dirty: usize,
    /// Number of regions that each replica outside the set has missed.
    pub missed: BTreeMap<ReplicaId, usize>,
}

impl fmt::Display for ReplicaDetail {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "replica {} served in blocks of {}, ", self.id, self.block_bytes)?;
        let members: Vec<u32> = self.members.iter().map(|id| id.0).collect();
        match (self.damaged, members.is_empty()) {
            (true, _) => f.write_str("member record lost"),
            (false, true) => f.write_str("no member record yet"),
            (false, false) => write!(f, "in-sync set {members:?}, dirty regions: {}", self.dirty),
        }
    }
}

/// Problem of a pool.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Finding {
    /// Disk, volume or part of the pool that has it.
    pub subject: String,
    /// Explanation for people.
    pub explanation: String,
    /// Remedy for it.
    pub remedy: Remedy,
}

impl Finding {
    pub(in crate::pool) fn new(
        subject: impl Into<String>,
        explanation: impl Into<String>,
        remedy: Remedy,
    ) -> Self {
        Self { subject: subject.into(), explanation: explanation.into(), remedy }
    }
}

/// Remedy for a finding.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Remedy {
    /// A repair rewrites it from an intact copy. Nothing is lost.
    Rewrite,
    /// A repair accepts the loss of data.
    AcceptLoss,
    /// An administrator must act: by reattaching a disk, or deleting a volume through the control plane.
    ByHand,
}

impl VolumeDetail {
    pub(super) fn new(data: &VolumeData, extents_mapped: u64) -> Self {
        let record = &data.record;
        let kind = match (record.flags.snapshot, record.flags.thick) {
            (true, _) => "snapshot",
            (false, true) => "thick",
            (false, false) => "thin",
        };
        let replica = &record.replica;
        let stored = data.record_pages.as_ref().map(|pages| pages.stored.borrow().clone());
        let StoredRecord { boot, record: member } = stored.unwrap_or_default();
        let missed = member.iter().flat_map(|member| &member.missed);
        let detail = replica.membership.map(|membership| ReplicaDetail {
            id: membership.replica,
            block_bytes: membership.block_bytes,
            damaged: data.record_pages.is_none(),
            members: member.as_ref().map(|member| member.members.clone()).unwrap_or_default(),
            dirty: member.as_ref().map_or(0, |member| member.dirty.len()),
            missed: missed.map(|(id, regions)| (*id, regions.len())).collect(),
        });
        Self {
            name: record.name.clone(),
            kind,
            read_only: record.flags.read_only,
            hidden: record.flags.hidden,
            checksums: data.record.checksums,
            key: record.key.clone(),
            provenance: record.provenance.clone(),
            size: record.size,
            block_bytes: record.block_bytes,
            extents_mapped,
            nqn: record.identity.nqn.clone(),
            nsid: record.identity.nsid,
            uuid: Uuid::from_bytes(record.identity.uuid),
            serial: String::from_utf8_lossy(&record.identity.serial).trim_end().to_owned(),
            origin: record.origin,
            family: record.family,
            created: record.created,
            deleted: record.deleted,
            epoch: record.epoch,
            set_version: member.map_or(record.set_version, |member| member.set_version.0),
            in_sync: detail.as_ref().map_or(replica.in_sync, |detail| detail.members.contains(&detail.id)),
            boot: boot.map_or(Uuid::from_bytes(replica.boot), |boot| Uuid::from_u64_pair(0, boot.0.get())),
            history: replica.history.iter().map(|entry| (entry.epoch, entry.set_version)).collect(),
            dirty_regions: replica.pages.is_some(),
            replica: detail,
        }
    }
}
