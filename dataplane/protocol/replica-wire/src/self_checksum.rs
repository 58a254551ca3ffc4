//! Pages that contain their own CRC32C.
//!
//! Bytes that are followed by their own CRC have a constant CRC. All versions of such a page therefore share
//! one checksum, which cannot tell a stale copy from the current one.

/// CRC32C of any bytes that end in their CRC32C, with and without its final inversion.
const RESIDUES: [u32; 2] = [0x4867_4bc7, u32::MAX];
/// Offsets and magic numbers of the superblock, extent blocks and the MMP block of ext4. Their checksums
/// follow the bytes that they cover (Linux, Documentation/filesystems/ext4/checksums.rst).
const EXT4_MAGICS: [(usize, &[u8]); 3] = [(0x38, &[0x53, 0xef]), (0, &[0x0a, 0xf3]), (0, b"PMM\0")];
/// Alignment of a file system in a volume.
const SECTOR_BYTES: usize = 512;

/// True if a page with this CRC32C is of a known kind whose versions all have the same one.
#[must_use]
pub fn is_self_checksummed(page: &[u8], crc: u32) -> bool {
    let is_ext4 = |sector: &[u8]| EXT4_MAGICS.iter().any(|(at, magic)| sector[*at..].starts_with(magic));
    RESIDUES.contains(&crc) || page.chunks_exact(SECTOR_BYTES).any(is_ext4)
}
