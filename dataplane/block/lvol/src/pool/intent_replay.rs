//! Replay of intents: an import checks the data of those that no later record has confirmed or cancelled.

use std::collections::BTreeMap;

use basalt_bdev::IoError;
use basalt_clock::{mark, planted};

use super::metadata_image::MetadataImage;
use super::{State, Volume};
use crate::checksums::{length, poison_pattern};
use crate::disk::DiskIo;
use crate::error::{DiskFault, FaultCause};
use crate::extent_map::NotCounted;
use crate::id::{PoolId, VolumeId};
use crate::layout::checksums::SECTOR_BYTES;
use crate::layout::{CHUNKS, DamageReason, HashedData, JournalRecord, ones};
use crate::metadata_client::GrantedChunk;

/// Intents without a later record, by what their data shows.
#[derive(Default)]
pub(super) struct CheckedIntents {
    /// Intents whose data is there, or may be.
    pub(super) applied: Vec<JournalRecord>,
    /// Intents with other data: their writes never ended, or the data has rotted.
    pub(super) dropped: Vec<JournalRecord>,
    /// Volume and data of the applied intents whose data cannot be read.
    pub(super) unreadable: Vec<(VolumeId, HashedData)>,
}

/// Checks the last record of each extent, if that is an intent. In a damaged journal none counts as
/// unreadable: a lost group may have given its chunks to another volume.
pub(super) async fn check_intents(
    lead: &DiskIo,
    pool: PoolId,
    records: impl Iterator<Item = &JournalRecord>,
    is_damaged: bool,
) -> Result<CheckedIntents, DiskFault> {
    let (mut last, mut checked) = (BTreeMap::new(), CheckedIntents::default());
    for record in records {
        match record.intent {
            Some(data) => last.insert((record.volume, record.extent), (record, data)),
            None => last.remove(&(record.volume, record.extent)),
        };
    }
    for (record, expected) in last.into_values() {
        let is_unreadable = match lead.read(expected.offset, expected.bytes).await {
            Ok(found)
                if HashedData::of(expected.offset, &found) == expected
                    || planted!("lvol-intent-believed") =>
            {
                mark!("member-intent-applied");
                checked.applied.push(*record);
                continue;
            }
            Ok(found) => found.as_chunks().0.contains(&poison_of(pool, expected)),
            Err(fault) if matches!(fault.source, FaultCause::Io(IoError::Medium)) => true,
            Err(fault) => return Err(fault),
        };
        if is_unreadable && !is_damaged {
            checked.applied.push(*record);
            checked.unreadable.push((record.volume, expected));
        } else {
            mark!("member-intent-dropped");
            checked.dropped.push(*record);
        }
    }
    Ok(checked)
}

/// Returns a sector of poison that names an intent. An import that is cut short leaves it to the next.
fn poison_of(pool: PoolId, data: HashedData) -> [u8; SECTOR_BYTES] {
    let mut sector = [0; SECTOR_BYTES];
    sector.as_chunks_mut().0.fill(poison_pattern(pool));
    sector[SECTOR_BYTES - 8..].copy_from_slice(&data.hash.to_le_bytes());
    sector
}

impl MetadataImage {
    /// Overwrites the unreadable data of intents with poison, so that other replicas repair it. The data is
    /// unchecked, and a later read may succeed, so a volume is isolated where that fails. The pool is
    /// read-only then, so that the next import still finds the intent.
    pub(super) async fn poison_unreadable(&mut self) {
        for (id, data) in std::mem::take(&mut self.replay.intents.unreadable) {
            let poison = poison_of(self.superblock.pool, data).repeat(length(data.bytes) / SECTOR_BYTES);
            if let Some(lead) = self.present[0].as_ref().filter(|_| self.read_only().is_none())
                && lead.io.write_durably(data.offset, &poison).await.is_ok()
            {
                continue;
            }
            self.loader.unreadable.set(true);
            let volume = self.volumes.iter_mut().find(|volume| volume.directory.volume == id);
            let loaded =
                volume.map(|volume| std::mem::replace(&mut volume.loaded, Err(DamageReason::Unreadable)));
            if let Some(Ok(data)) = loaded {
                data.map.release(&mut NotCounted);
            }
        }
    }
}

impl State {
    /// Keeps the data of applied intents from being overwritten before the import's checkpoint, and doubts
    /// the pages that the dropped ones would have changed.
    pub(super) fn adopt_intents(&mut self, intents: &CheckedIntents, chunk_units: u64) {
        intents.applied.iter().for_each(|record| self.journal.hold(record.volume, record.extent));
        for record in intents.dropped.iter().filter(|_| !planted!("lvol-dropped-intent-trusted")) {
            let Some(data) = self.volumes.get(&record.volume).and_then(Volume::data) else { continue };
            let (Some(device), (now, _)) = (&data.device, data.map.get(record.extent)) else { continue };
            for (chunk, (before, after)) in now.0.into_iter().zip(record.chunks.0).enumerate() {
                let first = (record.extent * CHUNKS as u64 + chunk as u64) * chunk_units;
                let units = ones(GrantedChunk { chunk, before, after }.missing()).map(|unit| unit as u64);
                device.shared().doubts.add(units.filter(|unit| *unit < chunk_units).map(|unit| first + unit));
            }
        }
    }
}
