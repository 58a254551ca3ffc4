//! Inspection of a pool that is not in service: its metadata, and what is wrong with it.

mod repair;
mod report;

use std::collections::BTreeSet;

use basalt_reactor::Handle;
use uuid::Uuid;

use super::checksum_table::table_id;
use super::metadata_image::MetadataImage;
use super::{Pool, SnapshotDifference, Volume};
use crate::disk::{DiskContent, DiskIo, PoolDisk, examine};
use crate::error::{DifferenceError, DiskRefusal, ImportError};
use crate::id::{ClusterId, VolumeId};
use crate::layout::{DamageReason, SLOT_OFFSETS, VERSION};
pub use repair::repair;
pub use report::{Finding, InspectedDisk, InspectedVolume, Inspection, Remedy, ReplicaDetail, VolumeDetail};

/// Inspects a pool. Writes nothing. The lead must be present; member disks may be missing.
///
/// # Errors
/// The disk that was refused or failed, or [`ImportError::Damaged`].
pub async fn inspect(handle: &Handle, disks: Vec<PoolDisk>) -> Result<Inspection, ImportError> {
    let cluster = cluster_of(handle, &disks).await?;
    let mut findings = Vec::new();
    for disk in &disks {
        inspect_slots(handle, disk, &mut findings).await?;
    }
    let image = MetadataImage::read(handle, cluster, disks).await?;
    let mut inspection = image.describe();
    findings.append(&mut inspection.findings);
    inspection.findings = findings;
    if image.unknown_features().next().is_some() {
        // A repair writes nothing then.
        inspection.findings.iter_mut().for_each(|finding| finding.remedy = Remedy::ByHand);
    }
    Ok(inspection)
}

/// Difference between two volumes of a pool that is not in service, as [`super::Pool::difference`] returns
/// it. Writes nothing.
///
/// # Errors
/// As for [`inspect`]; a volume does not exist or is isolated; the two are of different families.
pub async fn difference(
    handle: &Handle,
    disks: Vec<PoolDisk>,
    from: VolumeId,
    to: VolumeId,
) -> Result<SnapshotDifference, DifferenceError> {
    let cluster = cluster_of(handle, &disks).await?;
    let image = MetadataImage::read(handle, cluster, disks).await?;
    let data = |id| {
        let volume = image.loaded().find(|(directory, _)| directory.volume == id);
        let (_, loaded) = volume.ok_or(DifferenceError::NotFound(id))?;
        match image.isolated(loaded) {
            Some(reason) => Err(DifferenceError::Isolated(id, reason)),
            None => loaded.map_err(|reason| DifferenceError::Isolated(id, reason)),
        }
    };
    let difference = SnapshotDifference::between(data(from)?, data(to)?, image.extent_bytes());
    difference.ok_or(DifferenceError::Unrelated(from, to))
}

impl Pool {
    /// Volumes of a pool in service as [`inspect`] shows them, without those that are damaged or being
    /// created or deleted.
    #[must_use]
    pub fn inspect_volumes(&self) -> Vec<InspectedVolume> {
        let describe = |volume: &Volume| {
            let (data, isolated) = match volume {
                Volume::Ready(data) => (data, None),
                Volume::Isolated(data, reason) => (data, Some(*reason)),
                Volume::Trash(data, reason) => (data, *reason),
                _ => return None,
            };
            let mut mapped = 0;
            data.map.each(|_, _| mapped += 1);
            let (detail, isolated) =
                (Some(VolumeDetail::new(data, mapped)), isolated.map(|reason| reason.to_string()));
            Some(InspectedVolume { id: data.record.id, generation: data.record.generation, detail, isolated })
        };
        self.inner.state.borrow().listed().filter_map(|(_, volume)| describe(volume)).collect()
    }
}

async fn cluster_of(handle: &Handle, disks: &[PoolDisk]) -> Result<ClusterId, ImportError> {
    for disk in disks {
        if let DiskContent::Pool(superblock) = examine(handle, disk).await? {
            return Ok(superblock.cluster);
        }
    }
    // No disk has a pool: the import refuses each with its own reason.
    Ok(ClusterId(Uuid::nil()))
}

/// Adds a finding for a superblock slot that is damaged, or older than the other one.
async fn inspect_slots(
    handle: &Handle,
    disk: &PoolDisk,
    findings: &mut Vec<Finding>,
) -> Result<(), ImportError> {
    let io = DiskIo::open(handle, disk).map_err(DiskRefusal::Fault)?;
    let mut slots = Vec::new();
    for slot in 0..2 {
        slots.push(io.read_slot(slot).await?);
    }
    let sequences: Vec<Option<u64>> =
        slots.iter().map(|slot| slot.as_ref().ok().map(|superblock| superblock.sequence)).collect();
    for (slot, found) in slots.iter().enumerate() {
        let what = match (found, sequences[1 - slot]) {
            (_, None) => continue,
            (Err(error), _) if error.is_foreign() => continue,
            (Err(error), Some(_)) => format!("superblock slot {slot} is unusable: {error}"),
            (Ok(superblock), Some(other)) if superblock.sequence < other => {
                format!(
                    "superblock slot {slot} is older than the other one: power failed between the two writes"
                )
            }
            _ => continue,
        };
        let explanation = format!("{what} (byte {}). The other slot is intact.", SLOT_OFFSETS[slot]);
        findings.push(Finding { subject: disk.name.clone(), explanation, remedy: Remedy::Rewrite });
    }
    Ok(())
}

impl MetadataImage {
    fn describe(&self) -> Inspection {
        let mut addresses = BTreeSet::new();
        let mut volumes = Vec::new();
        for (directory, loaded) in self.loaded() {
            let mut detail = None;
            if let Ok(data) = loaded {
                let mut mapped = 0;
                data.map.each(|_, chunks| {
                    mapped += 1;
                    addresses.extend(chunks.named().map(|set| set.extent));
                });
                detail = Some(VolumeDetail::new(data, mapped));
            }
            if directory.volume == table_id() {
                continue;
            }
            let isolated = self.isolated(loaded).map(|reason| reason.to_string());
            volumes.push(InspectedVolume {
                id: directory.volume,
                generation: directory.generation,
                detail,
                isolated,
            });
        }
        let mut inspection = self.summary();
        inspection.extents_used = addresses.len() as u64;
        inspection.findings = self.findings_of_disks(&inspection.disks);
        inspection.findings.extend(self.findings_of_metadata());
        inspection.findings.extend(findings_of_volumes(&volumes));
        inspection.findings.extend(self.findings_of_replicas());
        inspection.volumes = volumes;
        inspection.version = VERSION;
        inspection
    }

    fn findings_of_disks(&self, disks: &[InspectedDisk]) -> Vec<Finding> {
        let missing =
            disks.iter().enumerate().filter(|(_, disk)| disk.name.is_none() && !disk.is_vacant()).map(
                |(index, disk)| {
                    let explanation = "is missing; volumes with data on it are isolated until it is back";
                    Finding::new(format!("disk {index} ({})", disk.id), explanation, Remedy::ByHand)
                },
            );
        let stale =
            self.stale_disks().iter().map(|old| Finding::new("pool", old.to_string(), Remedy::ByHand));
        let unknown = self.unknown_features().map(|disk| {
            let explanation = "has features that this program does not know (ro-compat). The pool can be read and not changed, and \
                               `--repair` writes nothing. Use a newer version";
            Finding::new(disk, explanation, Remedy::ByHand)
        });
        missing.chain(stale).chain(unknown).collect()
    }

    fn findings_of_replicas(&self) -> impl Iterator<Item = Finding> {
        let volumes = self.loaded().filter_map(|(_, loaded)| loaded.ok());
        volumes.filter(|data| data.record.replica.pages.is_some() && data.record_pages.is_none()).map(|data| {
            let explanation = "its member record is damaged, so any region may differ from the other replicas. Start the node: the \
                               volume's target resyncs the replicas and stores a new record";
            Finding::new(format!("volume {}", data.record.id), explanation, Remedy::ByHand)
        })
    }

    fn findings_of_metadata(&self) -> Vec<Finding> {
        let mut findings = Vec::new();
        let mut find = |subject: &str, explanation: String, remedy| {
            findings.push(Finding::new(subject, explanation, remedy));
        };
        if self.top.copy_damaged {
            let explanation = "one copy of the root or directory is damaged; the other one is intact";
            find("pool", explanation.into(), Remedy::Rewrite);
        }
        if self.replay.damaged {
            let explanation = "both copies of a journal group are damaged, and later groups are intact: changes are lost, of unknown \
                               volumes, so none is served. Accepting the loss resets all volumes to the state before that group. Where a \
                               volume has freed space since, it may show data that another one wrote there";
            find("journal", explanation.into(), Remedy::AcceptLoss);
        }
        for (volume, _) in &self.replay.intents.unreadable {
            let explanation = "the data of one of its last writes cannot be read. The next import marks those blocks as bad, and \
                               the volume's other replicas then repair them";
            find(&format!("volume {volume}"), explanation.into(), Remedy::Rewrite);
        }
        let groups = match self.replay.single_copy_groups {
            0 => None,
            1 => Some("one group".to_owned()),
            count => Some(format!("{count} groups")),
        };
        if let Some(groups) = groups {
            let explanation = format!(
                "one copy of {groups} is damaged, or was torn by a power failure; the other one is intact. A checkpoint replaces the \
                 journal"
            );
            find("journal", explanation, Remedy::Rewrite);
        }
        if self.loaded().any(|(directory, loaded)| directory.volume == table_id() && loaded.is_err()) {
            let explanation = "its metadata is damaged. A new table replaces it, and data is unverified until it has new checksums";
            find("checksum table", explanation.into(), Remedy::Rewrite);
        }
        if self.contradicts_bitmap() {
            let explanation = "the allocation bitmap of the root marks an extent as free that a volume uses. That harms no volume, unless one \
                               is damaged before the next checkpoint writes the bitmap again";
            find("free space", explanation.into(), Remedy::Rewrite);
        }
        if self.loader.unreadable.get() {
            let explanation = "a page of metadata cannot be read from its disk; it may be readable later";
            find("pool", explanation.into(), Remedy::ByHand);
        }
        findings
    }
}

fn findings_of_volumes(volumes: &[InspectedVolume]) -> impl Iterator<Item = Finding> {
    // A damaged journal is a finding of its own, for all volumes together.
    let journal = DamageReason::Journal.to_string();
    let isolated = volumes.iter().filter_map(|volume| Some((volume.id, volume.isolated.as_ref()?)));
    isolated.filter(move |(_, reason)| **reason != journal).map(|(id, reason)| {
        let explanation = format!(
            "{reason}; the volume is isolated. Space that it may use is withheld until it is deleted or intact again"
        );
        Finding::new(format!("volume {id}"), explanation, Remedy::ByHand)
    })
}
