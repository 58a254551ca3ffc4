//! Provenance of volumes, which a pool stores for the control plane.

use basalt_ids::Provenance;

use super::Pool;
use crate::error::VolumeError;
use crate::id::VolumeId;

impl Pool {
    /// Replaces the provenance of a volume or snapshot. It is durable when the future has ended.
    ///
    /// # Errors
    /// [`VolumeError::OutOfBounds`] for a text that is empty or too long; the reason why nothing can change.
    pub async fn set_provenance(&self, id: VolumeId, provenance: &Provenance) -> Result<(), VolumeError> {
        if !(1..=Provenance::TEXT_BYTES_MAX).contains(&provenance.text.len()) {
            return Err(VolumeError::OutOfBounds("provenance"));
        }
        self.inner.change(id, |data| data.record.provenance = Some(provenance.clone())).await
    }
}
