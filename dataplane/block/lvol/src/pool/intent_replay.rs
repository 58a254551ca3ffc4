//! Replay of intents: an import checks the data of those that no later record has confirmed or cancelled.

use std::collections::BTreeMap;

use basalt_bdev::IoError;
use basalt_clock::{mark, planted};

use super::{State, Volume};
use crate::disk::DiskIo;
use crate::error::{DiskFault, FaultCause};
use crate::id::VolumeId;
use crate::layout::{CHUNKS, HashedData, JournalRecord, ones};

/// Intents without a later record, by what their data shows.
#[derive(Default)]
pub(super) struct CheckedIntents {
    /// Intents whose data is there.
    pub(super) applied: Vec<JournalRecord>,
    /// Intents with other data: their writes never ended, or the data has rotted.
    pub(super) dropped: Vec<JournalRecord>,
    /// Volume and data of the intents whose data cannot be read.
    pub(super) unreadable: Vec<(VolumeId, HashedData)>,
}

/// Checks the last record of each extent, if that is an intent.
pub(super) async fn check_intents(
    lead: &DiskIo,
    records: impl Iterator<Item = &JournalRecord>,
) -> Result<CheckedIntents, DiskFault> {
    let (mut last, mut checked) = (BTreeMap::new(), CheckedIntents::default());
    for record in records {
        match record.intent {
            Some(data) => last.insert((record.volume, record.extent), (record, data)),
            None => last.remove(&(record.volume, record.extent)),
        };
    }
    for (record, expected) in last.into_values() {
        match lead.read(expected.offset, expected.bytes).await {
            Ok(found)
                if HashedData::of(expected.offset, &found) == expected
                    || planted!("lvol-intent-believed") =>
            {
                mark!("member-intent-applied");
                checked.applied.push(*record);
            }
            Ok(_) => {
                mark!("member-intent-dropped");
                checked.dropped.push(*record);
            }
            Err(fault) if matches!(fault.source, FaultCause::Io(IoError::Medium)) => {
                checked.unreadable.push((record.volume, expected));
            }
            Err(fault) => return Err(fault),
        }
    }
    Ok(checked)
}

impl State {
    /// Keeps the data of applied intents from being overwritten before the import's checkpoint, and doubts
    /// the pages that the dropped ones would have changed.
    pub(super) fn adopt_intents(&mut self, intents: &CheckedIntents, chunk_units: u64) {
        intents.applied.iter().for_each(|record| self.journal.hold(record.volume, record.extent));
        for record in intents.dropped.iter().filter(|_| !planted!("lvol-dropped-intent-trusted")) {
            let Some(data) = self.volumes.get(&record.volume).and_then(Volume::data) else { continue };
            let (Some(device), (now, _)) = (&data.device, data.map.get(record.extent)) else { continue };
            for (chunk, (now, intended)) in
                (record.extent * CHUNKS as u64..).zip(now.0.iter().zip(record.chunks.0))
            {
                let kept = if now.source() == intended.source() { now.own() } else { 0 };
                let units =
                    ones(intended.own() & !kept).map(|unit| unit as u64).filter(|unit| *unit < chunk_units);
                device.shared().doubts.add(units.map(|unit| chunk * chunk_units + unit));
            }
        }
    }
}
