//! Superblock: one sector that identifies a disk and points to the current root.

use thiserror::Error;
use zerocopy::little_endian::{U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

use super::root::RawTwin;
use super::{DiskGeometry, PAGE_BYTES, Role, TwinPointer, VERSION, checksum};
use crate::id::{ClusterId, DiskId, PoolId};

/// Size of a superblock in bytes. One sector, so a torn write leaves the old or the new one.
pub const SUPERBLOCK_BYTES: usize = 512;

const MAGIC: [u8; 16] = *b"BASALT-POOL-DISK";
const CHECKSUM_OFFSET: usize = SUPERBLOCK_BYTES - 8;

/// Ro-compat feature: the pool holds replicas.
const RO_COMPAT_REPLICAS: u64 = 1 << 1;
/// Incompat feature: the pool holds encrypted volumes.
const INCOMPAT_KEYS: u64 = 1 << 1;
/// Ro-compat feature: the pool has a cache. Incompat feature: that cache may hold dirty data.
const FEATURE_CACHE: u64 = 1 << 2;
/// Ro-compat feature: the pool has a checksum table.
const RO_COMPAT_CHECKSUMS: u64 = 1 << 3;
/// Incompat feature: the pool allocates by chunk.
const INCOMPAT_CHUNKS: u64 = 1 << 4;
/// Ro-compat feature: the pool logs checksums.
const RO_COMPAT_CHECKSUM_LOG: u64 = 1 << 5;
/// Incompat feature: the journal may hold intents.
const INCOMPAT_INTENTS: u64 = 1 << 6;
/// Feature bits that this code knows, by word.
const KNOWN_RO_COMPAT: u64 =
    RO_COMPAT_REPLICAS | FEATURE_CACHE | RO_COMPAT_CHECKSUMS | RO_COMPAT_CHECKSUM_LOG;
const KNOWN_INCOMPAT: u64 = INCOMPAT_KEYS | FEATURE_CACHE | INCOMPAT_CHUNKS | INCOMPAT_INTENTS;

/// Byte map in docs/internals/disk-format.md, "Superblock".
#[derive(FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct Raw {
    magic: [u8; 16],
    version: U32,
    length: U32,
    compat: U64,
    ro_compat: U64,
    incompat: U64,
    cluster: [u8; 16],
    pool: [u8; 16],
    disk: [u8; 16],
    encryption_key: [u8; 32],
    sequence: U64,
    slot: U32,
    role: U32,
    disk_index: U32,
    block_bytes: U32,
    device_bytes: U64,
    extent_bytes: U64,
    data_offset: U64,
    extents: U64,
    journal_offset: U64,
    journal_bytes: U64,
    metadata_offset: U64,
    metadata_bytes: U64,
    root: RawTwin,
    exported: U32,
    last_import: U32,
    cache_id: [u8; 16],
    cache_generation: U64,
    reserved: [u8; 232],
    checksum: U64,
}

const _: () = assert!(size_of::<Raw>() == SUPERBLOCK_BYTES);
const _: () = assert!(std::mem::offset_of!(Raw, sequence) == 128);
const _: () = assert!(std::mem::offset_of!(Raw, root) == 216);
const _: () = assert!(std::mem::offset_of!(Raw, checksum) == CHECKSUM_OFFSET);

/// Content of a superblock.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Superblock {
    /// Cluster that owns the disk.
    pub cluster: ClusterId,
    /// Pool of the disk.
    pub pool: PoolId,
    /// Id of the disk.
    pub disk: DiskId,
    /// Sequence number, from 1 on. Of a disk's two superblocks, the one with the higher number is current.
    pub sequence: u64,
    /// Role of the disk.
    pub role: Role,
    /// Index of the disk in its pool.
    pub disk_index: u32,
    /// Layout of the disk.
    pub geometry: DiskGeometry,
    /// Root of the checkpoint with this sequence number; `None` on a member.
    pub root: Option<TwinPointer>,
    /// Exported pool: the checkpoint holds everything, and the journals are empty.
    pub exported: bool,
    /// Import count at the last import with this member. 0: unknown, and on the lead.
    pub last_import: u32,
    /// Lead of a pool that holds replicas. A program without replication must not change it.
    pub has_replicas: bool,
    /// Lead of a pool that holds encrypted volumes. A program without encryption would serve ciphertext.
    pub has_keys: bool,
    /// Lead of a pool with checksums of data. A program without them would leave them stale.
    pub has_checksums: bool,
    /// Lead of a pool that allocates by chunk. A release before 0.3.0 would misread its maps. An import sets
    /// the bit in the pools of those releases.
    pub allocates_by_chunk: bool,
    /// Lead of a pool that logs checksums. A program without the log would leave it stale.
    pub logs_checksums: bool,
    /// Lead of a pool whose journal may hold intents. A program without them would serve older data.
    pub allows_intents: bool,
    /// The disk has an unknown ro-compat feature: the pool may be read and not changed.
    pub read_only: bool,
    /// Cache of the pool, on its lead. [`Superblock::encode`] leaves it out.
    pub cache: Option<CacheLabel>,
}

/// Label that names a pool's cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CacheLabel {
    /// Random id of the cache.
    pub id: [u8; 16],
    /// Number of times that the cache was opened.
    pub generation: u64,
    /// True if the disks may be outdated without the cache.
    pub dirty: bool,
}

/// Reason why a superblock cannot be used.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum SuperblockError {
    /// No magic: the disk is blank or foreign.
    #[error("no Basalt superblock")]
    Absent,
    /// The checksum is wrong.
    #[error("damaged superblock (checksum)")]
    Checksum,
    /// The format has another version.
    #[error(
        "the disk has format version {0}, this program reads version {VERSION}; use the program that wrote it"
    )]
    Version(u32),
    /// The disk has features that a reader must know, and this program does not.
    #[error(
        "the disk uses features that this program does not know (incompat bits {0:#x}); use a newer version"
    )]
    Incompatible(u64),
    /// The pool was opened without its cache, which may hold dirty data.
    #[error(
        "the pool's newest data is in its cache; list the cache's disks too (for basaltd pool, with --cache)"
    )]
    DirtyCache,
    /// The disk names an encryption key.
    #[error("the disk is encrypted, which this program cannot read; use a newer version")]
    Encrypted,
    /// The checksum is right, but a field is invalid.
    #[error("damaged superblock ({0})")]
    Field(&'static str),
}

impl SuperblockError {
    /// Returns whether another program has written the superblock. Unlike with damage, the other slot cannot
    /// be used instead.
    pub fn is_foreign(&self) -> bool {
        match self {
            Self::Version(_) | Self::Incompatible(_) | Self::DirtyCache | Self::Encrypted => true,
            Self::Absent | Self::Checksum | Self::Field(_) => false,
        }
    }
}

impl Superblock {
    /// Decodes the superblock at the start of `bytes`, which come from `slot`. Too few bytes count as absent.
    ///
    /// # Errors
    /// The reason why it cannot be used; never panics on the bytes.
    pub fn decode(bytes: &[u8], slot: u32) -> Result<Self, SuperblockError> {
        let Ok((raw, _)) = Raw::read_from_prefix(bytes) else {
            return Err(SuperblockError::Absent);
        };
        if raw.magic != MAGIC {
            return Err(SuperblockError::Absent);
        }
        if raw.checksum.get() != checksum(&bytes[..CHECKSUM_OFFSET]) {
            return Err(SuperblockError::Checksum);
        }
        if raw.version.get() != VERSION {
            return Err(SuperblockError::Version(raw.version.get()));
        }
        let unknown = raw.incompat.get() & !KNOWN_INCOMPAT;
        if unknown != 0 {
            return Err(SuperblockError::Incompatible(unknown));
        }
        if raw.encryption_key != [0; 32] {
            return Err(SuperblockError::Encrypted);
        }
        if raw.length.get() as usize != SUPERBLOCK_BYTES || raw.slot.get() != slot {
            return Err(SuperblockError::Field("copied from another offset"));
        }
        if raw.sequence.get() == 0 {
            return Err(SuperblockError::Field("sequence number"));
        }
        let role = match raw.role.get() {
            1 => Role::Lead,
            2 => Role::Member,
            3 => Role::MemberInCreation,
            _ => return Err(SuperblockError::Field("role")),
        };
        Ok(Self {
            cluster: ClusterId::from_bytes(raw.cluster),
            pool: PoolId::from_bytes(raw.pool),
            disk: DiskId::from_bytes(raw.disk),
            sequence: raw.sequence.get(),
            role,
            disk_index: raw.disk_index.get(),
            geometry: raw.geometry(role)?,
            root: raw.root(role)?,
            exported: raw.exported.get() != 0,
            last_import: raw.last_import.get(),
            has_replicas: raw.ro_compat.get() & RO_COMPAT_REPLICAS != 0,
            has_checksums: raw.ro_compat.get() & RO_COMPAT_CHECKSUMS != 0,
            has_keys: raw.incompat.get() & INCOMPAT_KEYS != 0,
            allocates_by_chunk: raw.incompat.get() & INCOMPAT_CHUNKS != 0,
            logs_checksums: raw.ro_compat.get() & RO_COMPAT_CHECKSUM_LOG != 0,
            allows_intents: raw.incompat.get() & INCOMPAT_INTENTS != 0,
            read_only: raw.ro_compat.get() & !KNOWN_RO_COMPAT != 0,
            cache: ((raw.ro_compat.get() | raw.incompat.get()) & FEATURE_CACHE != 0).then_some(CacheLabel {
                id: raw.cache_id,
                generation: raw.cache_generation.get(),
                dirty: raw.incompat.get() & FEATURE_CACHE != 0,
            }),
        })
    }

    /// Sets or removes the cache's label in a sector, if that is an intact superblock.
    pub(crate) fn set_cache_label(sector: &mut [u8], label: Option<CacheLabel>) {
        let sum = |raw: &Raw| U64::new(checksum(&raw.as_bytes()[..CHECKSUM_OFFSET]));
        let Some(raw) = Raw::mut_from_bytes(sector).ok().filter(|raw| raw.checksum == sum(raw)) else {
            return;
        };
        let with = |word: U64, is_set| {
            U64::new(word.get() & !FEATURE_CACHE | if is_set { FEATURE_CACHE } else { 0 })
        };
        raw.ro_compat = with(raw.ro_compat, label.is_some());
        raw.incompat = with(raw.incompat, label.is_some_and(|label| label.dirty));
        (raw.cache_id, raw.cache_generation) =
            label.map(|label| (label.id, label.generation.into())).unwrap_or_default();
        raw.checksum = sum(raw);
    }

    /// Encodes the page for a slot.
    pub fn encode(&self, slot: u32) -> Vec<u8> {
        assert!(slot < 2, "a disk has two slots");
        assert!(self.sequence > 0, "sequence numbers begin at 1");
        assert!(!self.read_only, "a disk with unknown ro-compat features is never written");
        assert_eq!(self.root.is_some(), self.role == Role::Lead, "the lead, and only it, names a root");
        let geometry = &self.geometry;
        let mut raw = Raw {
            magic: MAGIC,
            version: VERSION.into(),
            length: U32::new(512),
            compat: U64::ZERO,
            ro_compat: U64::new(
                if self.has_replicas { RO_COMPAT_REPLICAS } else { 0 }
                    | if self.has_checksums { RO_COMPAT_CHECKSUMS } else { 0 }
                    | if self.logs_checksums { RO_COMPAT_CHECKSUM_LOG } else { 0 },
            ),
            incompat: U64::new(
                if self.has_keys { INCOMPAT_KEYS } else { 0 }
                    | if self.allocates_by_chunk { INCOMPAT_CHUNKS } else { 0 }
                    | if self.allows_intents { INCOMPAT_INTENTS } else { 0 },
            ),
            cluster: self.cluster.to_bytes(),
            pool: self.pool.to_bytes(),
            disk: self.disk.to_bytes(),
            encryption_key: [0; 32],
            sequence: self.sequence.into(),
            slot: slot.into(),
            role: U32::new(match self.role {
                Role::Lead => 1,
                Role::Member => 2,
                Role::MemberInCreation => 3,
            }),
            disk_index: self.disk_index.into(),
            block_bytes: geometry.block_bytes.into(),
            device_bytes: geometry.device_bytes.into(),
            extent_bytes: geometry.extent_bytes.into(),
            data_offset: geometry.data_offset.into(),
            extents: geometry.extents.into(),
            journal_offset: geometry.journal_offset.into(),
            journal_bytes: geometry.journal_bytes.into(),
            metadata_offset: geometry.metadata_offset.into(),
            metadata_bytes: geometry.metadata_bytes.into(),
            root: RawTwin::of(self.root),
            exported: U32::new(u32::from(self.exported)),
            last_import: self.last_import.into(),
            cache_id: [0; 16],
            cache_generation: U64::ZERO,
            reserved: [0; 232],
            checksum: U64::ZERO,
        };
        raw.checksum = checksum(&raw.as_bytes()[..CHECKSUM_OFFSET]).into();
        let mut page = vec![0; PAGE_BYTES];
        page[..SUPERBLOCK_BYTES].copy_from_slice(raw.as_bytes());
        page
    }

    /// Slot that is written first with this sequence number.
    pub fn first_slot(&self) -> u32 {
        u32::from(self.sequence % 2 == 1)
    }
}

impl Raw {
    fn geometry(&self, role: Role) -> Result<DiskGeometry, SuperblockError> {
        let geometry = DiskGeometry {
            block_bytes: self.block_bytes.get(),
            device_bytes: self.device_bytes.get(),
            extent_bytes: self.extent_bytes.get(),
            data_offset: self.data_offset.get(),
            extents: self.extents.get(),
            journal_offset: self.journal_offset.get(),
            journal_bytes: self.journal_bytes.get(),
            metadata_offset: self.metadata_offset.get(),
            metadata_bytes: self.metadata_bytes.get(),
        };
        if geometry.is_sound(role) { Ok(geometry) } else { Err(SuperblockError::Field("geometry")) }
    }

    fn root(&self, role: Role) -> Result<Option<TwinPointer>, SuperblockError> {
        let root = self.root.twin().map_err(|_| SuperblockError::Field("location of the root"))?;
        if root.is_some() != (role == Role::Lead) {
            return Err(SuperblockError::Field("root"));
        }
        Ok(root)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::layout::PageNumber;

    pub(super) fn lead() -> Superblock {
        Superblock {
            cluster: ClusterId::from_bytes([1; 16]),
            pool: PoolId::from_bytes([2; 16]),
            disk: DiskId::from_bytes([3; 16]),
            sequence: 7,
            role: Role::Lead,
            disk_index: 0,
            geometry: DiskGeometry::lead(1 << 30, 512, 1 << 20).unwrap(),
            root: Some(TwinPointer {
                numbers: [1, 2].map(|index| PageNumber::new(0, index).unwrap()),
                checksum: 0x1234_5678_9abc_def0,
            }),
            exported: false,
            last_import: 0,
            has_replicas: false,
            has_keys: false,
            has_checksums: false,
            allocates_by_chunk: false,
            logs_checksums: false,
            allows_intents: false,
            cache: None,
            read_only: false,
        }
    }

    /// Encodes a superblock with one field changed and the right checksum.
    fn patched(superblock: &Superblock, offset: usize, bytes: &[u8]) -> Vec<u8> {
        let mut page = superblock.encode(1);
        page[offset..offset + bytes.len()].copy_from_slice(bytes);
        let sum = checksum(&page[..CHECKSUM_OFFSET]);
        page[CHECKSUM_OFFSET..SUPERBLOCK_BYTES].copy_from_slice(&sum.to_le_bytes());
        page
    }

    #[test]
    fn round_trip() {
        let written = lead();
        assert_eq!(Superblock::decode(&written.encode(1), 1), Ok(written));
        let member = Superblock {
            role: Role::MemberInCreation,
            sequence: 2,
            disk_index: 5,
            root: None,
            exported: true,
            last_import: 9,
            geometry: DiskGeometry::member(100 << 20, 4096, 64 << 10).unwrap(),
            ..lead()
        };
        assert_eq!(Superblock::decode(&member.encode(0), 0), Ok(member));
    }

    #[test]
    fn every_flipped_bit_is_found() {
        let page = lead().encode(1);
        for bit in 0..SUPERBLOCK_BYTES * 8 {
            let mut damaged = page.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            let error = Superblock::decode(&damaged, 1).unwrap_err();
            let expected = if bit < 128 { SuperblockError::Absent } else { SuperblockError::Checksum };
            assert_eq!(error, expected, "bit {bit}");
        }
    }

    #[test]
    fn another_version_is_refused_with_words() {
        for version in [0_u32, 2] {
            let page = patched(&lead(), 16, &version.to_le_bytes());
            let error = Superblock::decode(&page, 1).unwrap_err();
            assert_eq!(error, SuperblockError::Version(version));
            assert!(error.to_string().contains(&format!("format version {version}")));
        }
    }

    #[test]
    fn feature_words_are_obeyed() {
        let compat = patched(&lead(), 24, &[0xff; 8]);
        assert_eq!(Superblock::decode(&compat, 1), Ok(lead()));
        let ro_compat = patched(&lead(), 32, &[1]);
        assert!(Superblock::decode(&ro_compat, 1).unwrap().read_only);
        let incompat = patched(&lead(), 40, &[8]);
        assert_eq!(Superblock::decode(&incompat, 1), Err(SuperblockError::Incompatible(8)));
        let encrypted = patched(&lead(), 96, &[0x40]);
        assert_eq!(Superblock::decode(&encrypted, 1), Err(SuperblockError::Encrypted));
    }

    #[test]
    fn a_copy_in_the_wrong_slot_does_not_count() {
        assert!(matches!(Superblock::decode(&lead().encode(1), 0), Err(SuperblockError::Field(_))));
    }

    #[test]
    fn geometry_that_is_unsound_is_damage() {
        for (offset, value) in [(160, 3_u64 << 19), (168, 3 << 20), (176, 1 << 20), (184, 0), (200, 1 << 20)]
        {
            let page = patched(&lead(), offset, &value.to_le_bytes());
            assert_eq!(Superblock::decode(&page, 1), Err(SuperblockError::Field("geometry")), "{offset}");
        }
        let page = patched(&lead(), 216, &[0; 8]);
        assert!(matches!(Superblock::decode(&page, 1), Err(SuperblockError::Field(_))));
    }
}
