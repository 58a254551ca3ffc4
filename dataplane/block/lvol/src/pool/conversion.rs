//! Conversion of a pool that a release before 0.3.0 has written (docs/internals/disk-format.md, "Import").
//!
//! Those releases allocate whole extents. Their maps are a special case of today's: each chunk lies at its
//! own position, and has no base. Reference counts are not stored, and an import counts every pool by chunk.
//! So no data or map is rewritten, and the conversion is one incompat bit in the import's checkpoint:
//!
//! * The checkpoint needs only the pages that every pool keeps for its next one, so a full pool converts.
//! * A crash leaves the old superblock or the new one. Both describe the same volumes.
//! * No write gets a chunk, and no journal group is written, before the bit is durable. The import returns
//!   after its checkpoint, or else the pool is read-only until a resume or a repair has written one.
//! * A chunk that no map names may belong to a damaged volume, or come back after a power failure. The import
//!   keeps such chunks from reuse, as it does in any other pool.

use super::metadata_image::MetadataImage;

impl MetadataImage {
    /// Sets the incompat bit *chunks* for all later checkpoints. True if the disk lacks the bit: the pool
    /// must then take no change before a checkpoint.
    pub(super) fn convert(&mut self) -> bool {
        !std::mem::replace(&mut self.superblock.allocates_by_chunk, true)
    }
}
