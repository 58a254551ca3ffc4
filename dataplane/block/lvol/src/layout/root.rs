//! Top of a pool's metadata: the root of a checkpoint and the directory of its volumes. Each page is written
//! twice.

use thiserror::Error;
use zerocopy::little_endian::{U16, U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

use super::allocation_bitmap::BITMAP_BYTES;
use super::page::{RawPointer, at, count_at, put};
use super::volume::{length, padded, text};
use super::{
    AllocationBitmap, DISKS_MAX, DamageReason, DiskLayout, PAGE_BYTES, PAGE_HEADER_BYTES,
    POOL_NAME_BYTES_MAX, PageHeader, PageNumber, PagePointer, checksum,
};
use crate::id::{DiskId, Generation, Revision, VolumeId};

/// Volumes in one page of the directory.
pub const DIRECTORY_RECORDS: usize = 62;

const NEXT_OFFSET: usize = PAGE_HEADER_BYTES;
const COUNT_OFFSET: usize = NEXT_OFFSET + 24;
const RECORDS_OFFSET: usize = COUNT_OFFSET + 8;
const RECORD_BYTES: usize = 64;
const _: () = assert!(RECORDS_OFFSET + DIRECTORY_RECORDS * RECORD_BYTES <= PAGE_BYTES);

/// Byte map in docs/internals/disk-format.md, "Root": follows the page header.
#[derive(FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct RawRoot {
    revision: U64,
    incarnation: U64,
    volumes: U32,
    disks: U32,
    directory: RawTwin,
    first_group: U64,
    name_bytes: U16,
    bitmap_shift: u8,
    layout: u8,
    import_count: U32,
    name: [u8; POOL_NAME_BYTES_MAX],
    reserved_1: [u8; 320],
    disk_records: [RawDisk; DISKS_MAX],
    allocation_bitmap: [u8; BITMAP_BYTES],
}

const _: () = assert!(size_of::<RawRoot>() == PAGE_BYTES - PAGE_HEADER_BYTES);
const _: () = assert!(std::mem::offset_of!(RawRoot, bitmap_shift) == 122 - PAGE_HEADER_BYTES);
const _: () = assert!(std::mem::offset_of!(RawRoot, disk_records) == 512 - PAGE_HEADER_BYTES);
const _: () = assert!(std::mem::offset_of!(RawRoot, allocation_bitmap) == 3584 - PAGE_HEADER_BYTES);

#[derive(Clone, Copy, FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct RawDisk {
    id: [u8; 16],
    device_bytes: U64,
    data_offset: U64,
    extents: U64,
    metadata_pages: U32,
    last_import: U32,
}

const _: () = assert!(size_of::<RawDisk>() == 48);

/// Twin pointer as bytes: two page numbers, and the checksum that both pages share.
#[derive(Clone, Copy, Default, FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
pub(super) struct RawTwin {
    first: U64,
    second: U64,
    checksum: U64,
}

const _: () = assert!(size_of::<RawTwin>() == 24);

/// Pointer to two copies of a page. Their headers differ in the page number only; the checksum covers the
/// rest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TwinPointer {
    /// Numbers of the two pages.
    pub numbers: [PageNumber; 2],
    /// Checksum of the bytes behind the header.
    pub checksum: u64,
}

impl RawTwin {
    pub(super) fn of(twin: Option<TwinPointer>) -> Self {
        twin.map_or_else(Self::default, |twin| Self {
            first: twin.numbers[0].to_bits().into(),
            second: twin.numbers[1].to_bits().into(),
            checksum: twin.checksum.into(),
        })
    }

    pub(super) fn twin(&self) -> Result<Option<TwinPointer>, DamageReason> {
        let numbers = (PageNumber::from_bits(self.first.get())?, PageNumber::from_bits(self.second.get())?);
        match numbers {
            (None, None) => Ok(None),
            (Some(first), Some(second)) => {
                Ok(Some(TwinPointer { numbers: [first, second], checksum: self.checksum.get() }))
            }
            _ => Err(DamageReason::Field("pointer to only one of two copies")),
        }
    }
}

/// Reason why the top of a pool's metadata cannot be used.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum RootError {
    /// Both copies of the root, or of a directory page, are damaged.
    #[error("both copies of the {0} are damaged")]
    BothCopies(&'static str),
    /// A page has a valid checksum but an invalid field.
    #[error("damaged pool root ({0})")]
    Field(&'static str),
}

const LAYOUT_STRIPED: u8 = 1;

/// Disk in the root's list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskRecord {
    /// Id of the disk.
    pub id: DiskId,
    /// Bytes of the device that the pool uses.
    pub device_bytes: u64,
    /// Byte offset of extent 0.
    pub data_offset: u64,
    /// Number of extents.
    pub extents: u64,
    /// Pages of the metadata area.
    pub metadata_pages: u32,
    /// Import count at the last import with this disk. 0: unknown, and on the lead.
    pub last_import: u32,
}

impl DiskRecord {
    /// Record of an index whose disk was removed.
    pub const VACANT: Self = Self {
        id: DiskId(uuid::Uuid::nil()),
        device_bytes: 0,
        data_offset: 0,
        extents: 0,
        metadata_pages: 0,
        last_import: 0,
    };

    /// Returns whether the index has no disk.
    pub fn is_vacant(&self) -> bool {
        *self == Self::VACANT
    }
}

/// Root of a pool.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Root {
    /// Name of the pool, at most [`POOL_NAME_BYTES_MAX`] bytes.
    pub name: String,
    /// Layout of the disks.
    pub layout: DiskLayout,
    /// Import count: imports with more disks than the lead. 0: unknown, as an older program wrote the root.
    pub import_count: u32,
    /// Highest desired-state revision that the node has seen.
    pub revision: Revision,
    /// Disks of the pool, the lead first.
    pub disks: Vec<DiskRecord>,
    /// Number of volumes, snapshots included.
    pub volumes: u32,
    /// First page of the directory. `None`: no volumes.
    pub directory: Option<TwinPointer>,
    /// Sequence number of the first journal group that follows this checkpoint.
    pub first_group: u64,
    /// Extents that the volumes may use. `None`: unknown, as an older program wrote the root.
    pub allocation_bitmap: Option<AllocationBitmap>,
}

/// Volume in the directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DirectoryRecord {
    /// Id of the volume.
    pub volume: VolumeId,
    /// Highest generation of the volume that the node has seen.
    pub generation: Generation,
    /// Pointer to the volume's page.
    pub page: PagePointer,
}

#[derive(FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct RawRecord {
    volume: [u8; 16],
    generation: U64,
    page: RawPointer,
    reserved: [u8; 24],
}

const _: () = assert!(size_of::<RawRecord>() == RECORD_BYTES);

impl TwinPointer {
    /// Returns whether a page is an intact copy. `copy` is its index; `header` is what both headers must
    /// hold, except for the page number.
    pub fn is_intact(&self, page: &[u8], copy: usize, header: &PageHeader) -> bool {
        let header = PageHeader { number: self.numbers[copy], ..*header };
        page.len() == PAGE_BYTES
            && page[..PAGE_HEADER_BYTES] == header.begin()[..PAGE_HEADER_BYTES]
            && checksum(&page[PAGE_HEADER_BYTES..]) == self.checksum
    }
}

impl Root {
    /// Encodes the root's two pages and the pointer to them.
    pub fn encode(&self, headers: &[PageHeader; 2]) -> (TwinPointer, [Vec<u8>; 2]) {
        let (bitmap_shift, allocation_bitmap) =
            self.allocation_bitmap.as_ref().map_or((0, [0; BITMAP_BYTES]), AllocationBitmap::to_raw);
        let mut raw = RawRoot {
            revision: self.revision.index.into(),
            incarnation: self.revision.incarnation.into(),
            volumes: self.volumes.into(),
            disks: U32::new(u32::try_from(self.disks.len()).expect("at most 64 disks")),
            directory: RawTwin::of(self.directory),
            first_group: self.first_group.into(),
            name_bytes: length(&self.name, POOL_NAME_BYTES_MAX),
            bitmap_shift,
            layout: match self.layout {
                DiskLayout::Concatenated => 0,
                DiskLayout::Striped => LAYOUT_STRIPED,
            },
            import_count: self.import_count.into(),
            name: padded(self.name.as_bytes()),
            reserved_1: [0; 320],
            disk_records: [RawDisk::of(None); DISKS_MAX],
            allocation_bitmap,
        };
        for (raw, disk) in raw.disk_records.iter_mut().zip(&self.disks) {
            *raw = RawDisk::of(Some(disk));
        }
        twin_of(headers, |page| put(page, PAGE_HEADER_BYTES, &raw))
    }

    /// Bits of the vacant indexes.
    pub fn vacant(&self) -> u64 {
        (0..).zip(&self.disks).filter(|(_, disk)| disk.is_vacant()).map(|(index, _)| 1_u64 << index).sum()
    }

    /// Decodes a root from a page whose checksum was right.
    ///
    /// # Errors
    /// [`RootError::Field`]; never panics on the bytes.
    pub fn decode(page: &[u8]) -> Result<Self, RootError> {
        let raw: RawRoot = at(page, PAGE_HEADER_BYTES).ok_or(RootError::Field("length"))?;
        let count = raw.disks.get() as usize;
        if count == 0 || count > DISKS_MAX {
            return Err(RootError::Field("number of disks"));
        }
        let disks: Vec<DiskRecord> = raw.disk_records[..count].iter().map(RawDisk::record).collect();
        let extents: Vec<u64> = disks.iter().map(|disk| disk.extents).collect();
        let allocation_bitmap = AllocationBitmap::from_raw(&extents, raw.bitmap_shift, raw.allocation_bitmap);
        Ok(Self {
            name: text(&raw.name, raw.name_bytes, POOL_NAME_BYTES_MAX).ok_or(RootError::Field("name"))?,
            // Older programs write 0, and an unknown layout is harmless: it concerns new extents only.
            layout: if raw.layout == LAYOUT_STRIPED { DiskLayout::Striped } else { DiskLayout::Concatenated },
            import_count: raw.import_count.get(),
            revision: Revision { incarnation: raw.incarnation.get(), index: raw.revision.get() },
            disks,
            volumes: raw.volumes.get(),
            directory: raw.directory.twin().map_err(|_| RootError::Field("directory"))?,
            first_group: raw.first_group.get(),
            allocation_bitmap: allocation_bitmap.map_err(|()| RootError::Field("allocation bitmap"))?,
        })
    }
}

impl RawDisk {
    fn of(disk: Option<&DiskRecord>) -> Self {
        match disk {
            None => Self {
                id: [0; 16],
                device_bytes: U64::ZERO,
                data_offset: U64::ZERO,
                extents: U64::ZERO,
                metadata_pages: U32::ZERO,
                last_import: U32::ZERO,
            },
            Some(disk) => Self {
                id: disk.id.to_bytes(),
                device_bytes: disk.device_bytes.into(),
                data_offset: disk.data_offset.into(),
                extents: disk.extents.into(),
                metadata_pages: disk.metadata_pages.into(),
                last_import: disk.last_import.into(),
            },
        }
    }

    fn record(&self) -> DiskRecord {
        DiskRecord {
            id: DiskId::from_bytes(self.id),
            device_bytes: self.device_bytes.get(),
            data_offset: self.data_offset.get(),
            extents: self.extents.get(),
            metadata_pages: self.metadata_pages.get(),
            last_import: self.last_import.get(),
        }
    }
}

fn twin_of(headers: &[PageHeader; 2], fill: impl Fn(&mut [u8])) -> (TwinPointer, [Vec<u8>; 2]) {
    let pages = [headers[0].begin(), headers[1].begin()].map(|mut page| {
        fill(&mut page);
        page
    });
    let sum = checksum(&pages[0][PAGE_HEADER_BYTES..]);
    let numbers = [headers[0].number, headers[1].number];
    (TwinPointer { numbers, checksum: sum }, pages)
}

/// Encodes the two copies of a directory page and the pointer to them. `next` points to the following page.
///
/// # Panics
/// If there are more than [`DIRECTORY_RECORDS`] records.
pub fn encode_directory(
    headers: &[PageHeader; 2],
    records: &[DirectoryRecord],
    next: Option<TwinPointer>,
) -> (TwinPointer, [Vec<u8>; 2]) {
    assert!(records.len() <= DIRECTORY_RECORDS, "the directory is cut into pages before");
    twin_of(headers, |page| {
        put(page, NEXT_OFFSET, &RawTwin::of(next));
        let count = u32::try_from(records.len()).expect("bounded above");
        put(page, COUNT_OFFSET, &U32::new(count));
        for (index, record) in records.iter().enumerate() {
            let raw = RawRecord {
                volume: record.volume.to_bytes(),
                generation: record.generation.0.into(),
                page: RawPointer::of(Some(record.page)),
                reserved: [0; 24],
            };
            put(page, RECORDS_OFFSET + index * RECORD_BYTES, &raw);
        }
    })
}

/// Decodes a directory page whose checksum was right: its volumes and the pointer to the next page.
///
/// # Errors
/// [`RootError::Field`]; never panics on the bytes.
pub fn decode_directory(page: &[u8]) -> Result<(Vec<DirectoryRecord>, Option<TwinPointer>), RootError> {
    let count = count_at(page, COUNT_OFFSET);
    if count == 0 || count > DIRECTORY_RECORDS {
        return Err(RootError::Field("number of volumes"));
    }
    let next: RawTwin = at(page, NEXT_OFFSET).ok_or(RootError::Field("length"))?;
    let next = next.twin().map_err(|_| RootError::Field("directory"))?;
    let mut records = Vec::with_capacity(count);
    for index in 0..count {
        let raw: RawRecord =
            at(page, RECORDS_OFFSET + index * RECORD_BYTES).ok_or(RootError::Field("length"))?;
        let pointer = raw.page.pointer().ok().flatten().ok_or(RootError::Field("page of a volume"))?;
        records.push(DirectoryRecord {
            volume: VolumeId::from_bytes(raw.volume),
            generation: Generation(raw.generation.get()),
            page: pointer,
        });
    }
    if !records.is_sorted_by(|a, b| a.volume < b.volume) {
        return Err(RootError::Field("order of volumes"));
    }
    Ok((records, next))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::PoolId;
    use crate::layout::{BitmapSpans, PageKind};

    fn headers(kind: PageKind) -> [PageHeader; 2] {
        [4, 5].map(|index| PageHeader {
            kind,
            level: 0,
            sequence: 8,
            pool: PoolId::from_bytes([2; 16]),
            number: PageNumber::new(0, index).unwrap(),
            first: 0,
        })
    }

    pub(super) fn root() -> Root {
        let disk = |id: u8| DiskRecord {
            id: DiskId::from_bytes([id; 16]),
            device_bytes: 1 << 30,
            data_offset: 6 << 20,
            extents: 1018,
            metadata_pages: 1024,
            last_import: u32::from(id) - 1,
        };
        Root {
            name: "nvme".into(),
            layout: DiskLayout::Striped,
            import_count: 4,
            revision: Revision { incarnation: 3, index: 42 },
            disks: vec![disk(1), disk(2)],
            volumes: 1,
            directory: Some(TwinPointer {
                numbers: [6, 7].map(|index| PageNumber::new(0, index).unwrap()),
                checksum: 12,
            }),
            first_group: 99,
            allocation_bitmap: Some(AllocationBitmap::new(
                BitmapSpans::of(&[1018, 1018]),
                [0, 77, 2035].into_iter(),
            )),
        }
    }

    #[test]
    fn roots_round_trip_and_damage_is_found() {
        let (twin, pages) = root().encode(&headers(PageKind::Root));
        let header = headers(PageKind::Root)[0];
        for (copy, page) in pages.iter().enumerate() {
            assert!(twin.is_intact(page, copy, &header));
            assert_eq!(Root::decode(page), Ok(root()));
        }
        for bit in 0..PAGE_BYTES * 8 {
            let mut damaged = pages[0].clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert!(!twin.is_intact(&damaged, 0, &header), "bit {bit}");
        }
        // Older programs write neither field.
        let old = Root { allocation_bitmap: None, layout: DiskLayout::Concatenated, ..root() };
        let (_, pages) = old.encode(&headers(PageKind::Root));
        assert_eq!(Root::decode(&pages[0]), Ok(old));
    }

    #[test]
    fn directories_round_trip() {
        let records: Vec<DirectoryRecord> = (0..62)
            .map(|id| DirectoryRecord {
                volume: VolumeId::from_bytes([id; 16]),
                generation: Generation(u64::from(id)),
                page: PagePointer { number: PageNumber::new(1, id.into()).unwrap(), checksum: 5 },
            })
            .collect();
        let next = root().directory;
        let (twin, pages) = encode_directory(&headers(PageKind::Directory), &records, next);
        assert!(twin.is_intact(&pages[1], 1, &headers(PageKind::Directory)[0]));
        assert_eq!(decode_directory(&pages[1]), Ok((records.clone(), next)));
        let mut unsorted = records;
        unsorted.swap(3, 4);
        let (_, pages) = encode_directory(&headers(PageKind::Directory), &unsorted, None);
        assert_eq!(decode_directory(&pages[0]), Err(RootError::Field("order of volumes")));
        assert!(decode_directory(&[0; PAGE_BYTES]).is_err());
        assert!(Root::decode(&[0; PAGE_BYTES]).is_err());
        assert!(Root::decode(&[]).is_err());
    }
}
