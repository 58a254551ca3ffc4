//! Check of the space that imported maps name. Only the volumes of one family may share a chunk, and only in
//! the same extent.
//!
//! So the *owner* of a chunk is one extent of one family. The check takes the owners in turn, and marks the
//! chunks of each in a bitmap. A chunk that is marked twice is contested.

use std::collections::BTreeMap;

use crate::extent_map::ExtentMap;
use crate::id::VolumeId;
use crate::layout::{ChunkAddress, ChunkSet, Chunks, DamageReason, DiskRecord, ExtentAddress, Leaf};

/// Extents whose marks are allocated together.
const BLOCK_EXTENTS: usize = 32;

/// Space of a pool, as its root and its metadata describe it.
pub(super) struct ImportedSpace<'a> {
    pub(super) disks: &'a [DiskRecord],
    pub(super) borrowed: &'a [ChunkAddress],
}

impl ImportedSpace<'_> {
    /// Returns the volumes, by the index that each comes with, that name space which is not theirs. Each also
    /// comes with its family.
    pub(super) fn check(&self, volumes: &[(usize, VolumeId, &ExtentMap)]) -> BTreeMap<usize, DamageReason> {
        let mut leaves = BTreeMap::new();
        for (_, family, map) in volumes {
            map.each_leaf(|first, leaf| {
                leaves.insert(((*family, first), std::ptr::from_ref(leaf)), leaf);
            });
        }
        let (mut marks, mut is_sound) = (Marks::default(), true);
        self.borrowed.iter().for_each(|chunk| marks.add((*chunk).into()));
        let leaves: Vec<_> = leaves.into_iter().map(|((place, _), leaf)| (place, leaf)).collect();
        for versions in leaves.chunk_by(|one, next| one.0 == next.0) {
            is_sound &= self.mark(versions.iter().map(|(_, leaf)| *leaf), &mut marks);
        }
        let contested = marks.contested;
        let mut reasons = BTreeMap::new();
        for (index, _, map) in volumes.iter().filter(|_| !is_sound || !contested.is_empty()) {
            map.each(|_, chunks| {
                reasons.extend(self.fault_of(chunks, &contested).map(|fault| (*index, fault)))
            });
        }
        reasons
    }

    /// Marks the chunks of a family's leaves that cover the same extents. False if one has a fault.
    fn mark<'a>(&self, leaves: impl Iterator<Item = &'a Leaf>, marks: &mut Marks) -> bool {
        let (mut claims, mut distinct, mut is_sound) = (Vec::new(), 0, true);
        for leaf in leaves {
            for (index, chunks) in leaf.mapped() {
                is_sound &= self.fault_of(&chunks, &BTreeMap::new()).is_none();
                claims.extend(chunks.named().map(|set| (index, set)));
            }
            // Snapshots repeat most claims.
            if claims.len() > 2 * distinct {
                merge(&mut claims);
                distinct = claims.len();
            }
        }
        merge(&mut claims);
        claims.into_iter().for_each(|(_, set)| marks.add(set));
        is_sound
    }

    fn fault_of(&self, chunks: &Chunks, contested: &BTreeMap<ExtentAddress, u16>) -> Option<DamageReason> {
        chunks.named().find_map(|set| match self.disks.get(set.extent.disk()) {
            Some(disk) if set.extent.extent() < disk.extents => contested
                .get(&set.extent)
                .filter(|bits| *bits & set.chunks != 0)
                .map(|_| DamageReason::Overlap),
            _ => Some(DamageReason::OutOfRange),
        })
    }
}

/// Leaves one claim for each extent of a leaf and each extent of a disk.
fn merge(claims: &mut Vec<(usize, ChunkSet)>) {
    claims.sort_unstable();
    claims.dedup_by(|(index, set), (kept_index, kept)| {
        let is_same = index == kept_index && set.extent == kept.extent;
        if is_same {
            kept.chunks |= set.chunks;
        }
        is_same
    });
}

/// Sparse bitmap of the chunks that have an owner.
#[derive(Default)]
struct Marks {
    blocks: BTreeMap<u64, [u16; BLOCK_EXTENTS]>,
    /// Bits of the chunks that have several owners, by extent.
    contested: BTreeMap<ExtentAddress, u16>,
}

impl Marks {
    /// Marks all chunks that one owner has in an extent.
    fn add(&mut self, set: ChunkSet) {
        let (bits, extents) = (set.extent.to_bits(), BLOCK_EXTENTS as u64);
        let block = self.blocks.entry(bits / extents).or_default();
        let marked = &mut block[usize::try_from(bits % extents).unwrap_or(0)];
        if *marked & set.chunks != 0 {
            *self.contested.entry(set.extent).or_default() |= *marked & set.chunks;
        }
        *marked |= set.chunks;
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::rc::Rc;

    use proptest::prelude::*;

    use super::*;
    use crate::extent_map::NotCounted;
    use crate::id::DiskId;
    use crate::layout::Chunk;
    use crate::page_allocator::PageAllocator;

    /// Family of each volume.
    const FAMILIES: [u8; 3] = [1, 1, 2];
    const DISK: DiskRecord = DiskRecord {
        id: DiskId(uuid::Uuid::nil()),
        device_bytes: 0,
        data_offset: 0,
        extents: 64,
        metadata_pages: 0,
        last_import: 0,
    };

    fn any_chunk() -> impl Strategy<Value = ChunkAddress> {
        (prop::sample::select(vec![0, 1, 32]), 0..3_usize)
            .prop_map(|(extent, position)| ExtentAddress::new(0, extent).unwrap().chunk(position))
    }

    proptest! {
        #[test]
        fn a_volume_is_damaged_if_one_of_its_chunks_has_another_owner(
            sources in prop::collection::btree_map(
                (0..3_usize, prop::sample::select(vec![0, 1, 256]), 0..2_usize), any_chunk(), 0..7),
            borrowed in any_chunk(),
        ) {
            let pages = Rc::new(PageAllocator::default());
            let mut maps = FAMILIES.map(|_| ExtentMap::new(&pages));
            let mut owners = BTreeMap::from([(borrowed, BTreeSet::from([None]))]);
            for (&(volume, extent, at), &source) in &sources {
                let mut chunks = maps[volume].get(extent).0;
                chunks.0[at] = Chunk::new(source, 0);
                maps[volume].set(extent, &chunks, &mut NotCounted);
                owners.entry(source).or_default().insert(Some((FAMILIES[volume], extent)));
            }
            let contested = sources.iter().filter(|(_, source)| owners[*source].len() > 1);
            let expected: BTreeMap<_, _> = contested.map(|(key, _)| (key.0, DamageReason::Overlap)).collect();
            let space = ImportedSpace { disks: &[DISK], borrowed: &[borrowed] };
            let volumes = [0, 1, 2].map(|at| (at, VolumeId::from_bytes([FAMILIES[at]; 16]), &maps[at]));
            prop_assert_eq!(space.check(&volumes), expected);
        }
    }
}
