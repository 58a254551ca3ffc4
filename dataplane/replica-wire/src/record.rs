//! Record that a mirror stores on each member.

use std::collections::{BTreeMap, BTreeSet};

use basalt_ids::{ReplicaId, SetVersion};

/// In-sync set and region logs of a volume. It fits into one page of 4 KiB.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberRecord {
    /// Version of the set.
    pub set_version: SetVersion,
    /// In-sync set.
    pub members: BTreeSet<ReplicaId>,
    /// Size of a region in bytes, as a power of two. It grows with the volume.
    pub region_shift: u8,
    /// Regions that may differ between members.
    pub dirty: Regions,
    /// Regions that replicas outside the set lack, beside the dirty ones. Fewer entries than [`ReplicaId::PER_VOLUME_MAX`].
    pub missed: BTreeMap<ReplicaId, Regions>,
}

/// Bitmap over the regions of a volume. Region `n` is bit `n % 64` of word `n / 64`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Regions(pub Box<[u64; Self::WORDS]>);

impl Regions {
    /// Most regions of a volume.
    pub const MAX: usize = 4096;
    /// Words of a bitmap.
    pub const WORDS: usize = Self::MAX / 64;
}

impl Default for Regions {
    fn default() -> Self {
        Self(Box::new([0; Self::WORDS]))
    }
}
