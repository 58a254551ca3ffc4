//! Queries for single fields of the records of volumes in service. None of them copies a record.

use basalt_ids::WrappedKey;
use basalt_replica_wire::ScrubRecord;

use super::{Pool, Volume};
use crate::id::{Generation, VolumeId};
use crate::layout::VolumeRecord;

impl Pool {
    /// Encrypted volumes and snapshots that are in service and not hidden, each with its generation and key.
    #[must_use]
    pub fn keys(&self) -> Vec<(VolumeId, Generation, WrappedKey)> {
        let state = self.inner.state.borrow();
        state.volumes.values().filter_map(|volume| key_of(volume.shown_record()?)).collect()
    }

    /// One of [`Self::keys`].
    #[must_use]
    pub fn key(&self, id: VolumeId) -> Option<(VolumeId, Generation, WrappedKey)> {
        key_of(self.inner.state.borrow().volumes.get(&id)?.shown_record()?)
    }

    /// Stored state of the scrubs of a volume in service.
    #[must_use]
    pub fn scrub_record(&self, id: VolumeId) -> Option<ScrubRecord> {
        Some(self.inner.state.borrow().volumes.get(&id)?.shown_record()?.scrub)
    }
}

impl Volume {
    /// Record of a volume that is in service and not hidden.
    fn shown_record(&self) -> Option<&VolumeRecord> {
        let Self::Ready(data) = self else { return None };
        Some(&data.record).filter(|record| !record.flags.hidden)
    }
}

pub(super) fn key_of(record: &VolumeRecord) -> Option<(VolumeId, Generation, WrappedKey)> {
    Some((record.id, record.generation, record.key.clone()?))
}
