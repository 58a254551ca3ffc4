//! Check of the space that imported maps name. Only the volumes of one family may share a chunk, and only in
//! the same extent. Where the pool allocates by extent, the same holds for whole extents.

use std::collections::{BTreeMap, BTreeSet};

use super::VolumeData;
use crate::id::VolumeId;
use crate::layout::{ChunkAddress, ChunkSet, Chunks, DamageReason, DiskRecord, ExtentAddress, Leaf};
use crate::refcounts::Allocation;

/// Chunks with their owner: the number of a family, and an extent of its volumes.
type Claim = (ChunkSet, (u32, u32));
/// Owner of the chunks that the metadata has borrowed.
const METADATA: (u32, u32) = (u32::MAX, 0);

/// Space of a pool, as its root and its metadata describe it.
pub(super) struct ImportedSpace<'a> {
    pub(super) disks: &'a [DiskRecord],
    pub(super) allocation: Allocation,
    pub(super) borrowed: &'a [ChunkAddress],
}

impl ImportedSpace<'_> {
    /// Returns the volumes, by the index that each comes with, that name space which is not theirs.
    pub(super) fn check(&self, volumes: &[(usize, &VolumeData)]) -> BTreeMap<usize, DamageReason> {
        let mut claims: Vec<Claim> = self.borrowed.iter().map(|chunk| ((*chunk).into(), METADATA)).collect();
        let (mut families, mut seen) =
            (BTreeMap::<VolumeId, u32>::new(), BTreeSet::<(*const Leaf, u32)>::new());
        let (mut is_sound, mut distinct) = (true, 0);
        for (_, data) in volumes {
            let next = u32::try_from(families.len()).unwrap_or(u32::MAX);
            let family = *families.entry(data.record.family).or_insert(next);
            data.map.each_leaf(|first, leaf| {
                for (index, chunks) in
                    seen.insert((leaf, family)).then(|| leaf.mapped()).into_iter().flatten()
                {
                    is_sound &= self.fault_of(&chunks, &BTreeMap::new()).is_none();
                    let owner = (family, u32::try_from(first + index as u64).unwrap_or(u32::MAX));
                    self.allocation.each_only_in(&chunks, &Chunks::UNMAPPED, |set| claims.push((set, owner)));
                }
                // Snapshots repeat most claims.
                if claims.len() > 2 * distinct {
                    claims.sort_unstable();
                    claims.dedup();
                    distinct = claims.len();
                }
            });
        }
        let contested = contested(claims);
        let mut reasons = BTreeMap::new();
        for (index, data) in volumes.iter().filter(|_| !is_sound || !contested.is_empty()) {
            data.map.each(|_, chunks| {
                reasons.extend(self.fault_of(chunks, &contested).map(|fault| (*index, fault)))
            });
        }
        reasons
    }

    fn fault_of(&self, chunks: &Chunks, contested: &BTreeMap<ExtentAddress, u16>) -> Option<DamageReason> {
        if self.allocation == Allocation::ByExtent && chunks.needs_allocation_by_chunk() {
            return Some(DamageReason::Field("chunk list in a pool that allocates by extent"));
        }
        chunks.named().find_map(|set| match self.disks.get(set.extent.disk()) {
            Some(disk) if set.extent.extent() < disk.extents => contested
                .get(&set.extent)
                .filter(|bits| *bits & set.chunks != 0)
                .map(|_| DamageReason::Overlap),
            _ => Some(DamageReason::OutOfRange),
        })
    }
}

/// Returns the bits of the chunks that have several owners, by extent.
fn contested(mut claims: Vec<Claim>) -> BTreeMap<ExtentAddress, u16> {
    claims.sort_unstable_by_key(|(set, owner)| (set.extent, *owner));
    let extents = claims.chunk_by(|one, next| one.0.extent == next.0.extent).filter_map(|claims| {
        let owners = claims.chunk_by(|one, next| one.1 == next.1);
        let owned = owners.map(|claims| claims.iter().fold(0, |bits, (set, _)| bits | set.chunks));
        let (_, twice) = owned.fold((0, 0), |(once, twice), bits| (once | bits, twice | once & bits));
        (twice != 0).then_some((claims[0].0.extent, twice))
    });
    extents.collect()
}
