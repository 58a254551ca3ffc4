//! Reservations: the free space that thick volumes need to overwrite what they share, or have discarded.
//! [`crate::pool::reservations`] keeps them up to date.

use std::collections::BTreeMap;

use crate::id::VolumeId;

/// Chunks that the pool owes to each thick volume. A count is never too low.
#[derive(Debug, Default)]
pub(crate) struct Reservations {
    /// Without zeroes.
    owed: BTreeMap<VolumeId, u64>,
    total: u64,
    /// Thick volumes that were converted from a snapshot, by their family.
    converted: BTreeMap<VolumeId, VolumeId>,
}

impl Reservations {
    pub(crate) fn total(&self) -> u64 {
        self.total
    }

    pub(crate) fn of(&self, volume: VolumeId) -> u64 {
        self.owed.get(&volume).copied().unwrap_or(0)
    }

    pub(crate) fn set(&mut self, volume: VolumeId, chunks: u64) {
        let before = if chunks == 0 { self.owed.remove(&volume) } else { self.owed.insert(volume, chunks) };
        self.total = self.total + chunks - before.unwrap_or(0);
    }

    /// Returns the only volume of a family that can be thick: its first, unless another was converted.
    pub(crate) fn thick_of(&self, family: VolumeId) -> VolumeId {
        self.converted.get(&family).copied().unwrap_or(family)
    }

    pub(crate) fn set_thick(&mut self, family: VolumeId, volume: Option<VolumeId>) {
        match volume.filter(|volume| *volume != family) {
            Some(volume) => self.converted.insert(family, volume),
            None => self.converted.remove(&family),
        };
    }

    /// Notes that a part of a volume is owed `after` chunks instead of `before`.
    pub(crate) fn adjust(&mut self, volume: VolumeId, before: u64, after: u64) {
        if before != after {
            debug_assert!(self.of(volume) >= before, "a count is never too low");
            self.set(volume, (self.of(volume) + after).saturating_sub(before));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_total_follows_the_volumes() {
        let [one, other] = [1, 2].map(|number| VolumeId(uuid::Uuid::from_u128(number)));
        let mut reservations = Reservations::default();
        reservations.set(one, 32);
        reservations.adjust(other, 0, 5);
        reservations.adjust(one, 16, 15);
        assert_eq!((reservations.of(one), reservations.total()), (31, 36));
        reservations.set(one, 0);
        assert_eq!((reservations.owed.len(), reservations.total()), (1, 5));
    }
}
