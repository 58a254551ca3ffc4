//! Packs: immutable objects that hold chunks and pages.
//!
//! ```text
//! pack           0 "BSLTPAK1"   8 bytes of items     12 items
//! compact copy   0 "BSLTCPY1"   8 number of items    12 former offset and length of each; then the items
//! ```
//!
//! The compact copy of an encrypted pack begins with "BSLTCPY2", and its table is encrypted too: the lengths
//! of compressed chunks would tell of their content.

use basalt_calls::StoreKey;
use basalt_ids::VolumeId;
use lz4_flex::block;
use serde::{Deserialize, Serialize};

use crate::cipher::{self, RECORD_EXCESS_BYTES, TAG_BYTES};
use crate::page::{self, CHUNK_BYTES, Page, Pointer, ZEROES, hash, word};

pub(crate) const HEADER_BYTES: usize = 12;
/// Size at which a pack is closed. A backup has four packs in memory.
pub(crate) const PACK_BYTES: usize = 16 << 20;
/// Most bytes by which the last chunk and the pages exceed that size.
pub(crate) const EXCESS_BYTES_MAX: usize = 4 << 20;

const PACK_MAGIC: &[u8] = b"BSLTPAK1";
const COPY_MAGIC: &[u8] = b"BSLTCPY1";
const ENCRYPTED_COPY_MAGIC: &[u8] = b"BSLTCPY2";
const ROW_BYTES: usize = 8;
/// Packs of one run that share a folder. So no listing grows with the size of the volume.
const PACKS_PER_FOLDER: u32 = 1024;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct PackId {
    pub(crate) run: u32,
    pub(crate) sequence: u32,
}

/// Form in which a pack is stored. The smallest sorts first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Form {
    /// Compact copy with so many bytes of items.
    Compact(u64),
    Original,
}

impl PackId {
    pub(crate) fn folder(self) -> u32 {
        self.sequence / PACKS_PER_FOLDER
    }

    pub(crate) fn name(self, form: Form) -> String {
        match form {
            Form::Compact(bytes) => format!("{}-{}.{bytes}", self.run, self.sequence),
            Form::Original => format!("{}-{}", self.run, self.sequence),
        }
    }

    pub(crate) fn parse(name: &str) -> Option<(Self, Form)> {
        let (run, rest) = name.split_once('-')?;
        let (sequence, form) = match rest.split_once('.') {
            Some((sequence, bytes)) => (sequence, Form::Compact(bytes.parse().ok()?)),
            None => (rest, Form::Original),
        };
        let id = Self { run: run.parse().ok()?, sequence: sequence.parse().ok()? };
        (id.name(form) == name).then_some((id, form))
    }
}

/// Builder of a run's packs, one after the other.
pub(crate) struct PackWriter {
    history: VolumeId,
    id: PackId,
    key: Option<StoreKey>,
    pack_bytes: usize,
    bytes: Vec<u8>,
    compressed: Vec<u8>,
}

impl PackWriter {
    pub(crate) fn new(history: VolumeId, run: u32, key: Option<StoreKey>, pack_bytes: usize) -> Self {
        let compressed = vec![0; block::get_maximum_output_size(CHUNK_BYTES)];
        Self { history, id: PackId { run, sequence: 0 }, key, pack_bytes, bytes: Vec::new(), compressed }
    }

    pub(crate) fn is_full(&self) -> bool {
        self.bytes.len() >= self.pack_bytes
    }

    pub(crate) fn add_chunk(&mut self, chunk: &[u8], sha256: [u8; 32]) -> Pointer {
        let mut compressed = std::mem::take(&mut self.compressed);
        let pointer = match block::compress_into(chunk, &mut compressed) {
            Ok(length) if length < CHUNK_BYTES => self.add(&compressed[..length], sha256),
            _ => self.add(chunk, sha256),
        };
        self.compressed = compressed;
        pointer
    }

    /// Adds a page, unless it is empty.
    pub(crate) fn add_page(&mut self, page: &Page) -> Option<Pointer> {
        let below = page.iter().flatten().map(|pointer| pointer.total).reduce(u64::saturating_add)?;
        let bytes = page::emit(page);
        let pointer = self.add(&bytes, hash(&bytes));
        Some(Pointer { total: pointer.total.saturating_add(below), ..pointer })
    }

    /// Closes the pack, unless it is empty.
    pub(crate) fn finish(&mut self) -> Option<(PackId, Vec<u8>)> {
        let items = narrow(self.bytes.len().checked_sub(HEADER_BYTES)?);
        self.bytes[PACK_MAGIC.len()..HEADER_BYTES].copy_from_slice(&items.to_le_bytes());
        let id = self.id;
        self.id.sequence += 1;
        Some((id, std::mem::take(&mut self.bytes)))
    }

    fn add(&mut self, item: &[u8], sha256: [u8; 32]) -> Pointer {
        if self.bytes.is_empty() {
            // Untouched memory costs nothing, and glibc always unmaps a freed block of more than 32 MiB
            // (M_MMAP_THRESHOLD in mallopt(3)).
            self.bytes.reserve_exact(2 * self.pack_bytes + 1);
            self.bytes.extend_from_slice(PACK_MAGIC);
            self.bytes.resize(HEADER_BYTES, 0);
        }
        let (offset, key) = (narrow(self.bytes.len()), self.key.as_ref().map(StoreKey::id));
        let length = narrow(item.len()) + key.map_or(0, |_| TAG_BYTES);
        let pointer = Pointer { pack: self.id, offset, length, total: length.into(), sha256, key };
        self.bytes.extend_from_slice(item);
        if let Some(key) = &self.key {
            cipher::seal_item(key, self.history, &pointer, &mut self.bytes);
        }
        pointer
    }
}

/// Appends the content of a stored chunk to `out`. Returns false if it cannot be decompressed.
pub(crate) fn expand_chunk(item: &[u8], out: &mut Vec<u8>) -> bool {
    let start = out.len();
    if item.len() == CHUNK_BYTES {
        out.extend_from_slice(item);
        return true;
    }
    out.extend_from_slice(&ZEROES);
    matches!(block::decompress_into(item, &mut out[start..]), Ok(CHUNK_BYTES))
}

/// True if `content` is the chunk that `pointer` names.
pub(crate) fn is_intact(content: &[u8], pointer: &Pointer) -> bool {
    basalt_clock::planted!("backup-chunk-not-verified") || hash(content) == pointer.sha256
}

/// Bytes of items in the original pack with this header.
pub(crate) fn item_bytes(header: &[u8]) -> Option<u64> {
    word(header.strip_prefix(PACK_MAGIC)?, 0).map(u64::from)
}

/// Header and table of a compact copy of these items, which ascend. `name` is that of the original pack.
pub(crate) fn emit_table(items: &[Pointer], key: Option<&StoreKey>, name: &str) -> Vec<u8> {
    let rows = Vec::from_iter(items.iter().flat_map(|it| [it.offset, it.length]).flat_map(u32::to_le_bytes));
    let (magic, table) = match key {
        Some(key) => (ENCRYPTED_COPY_MAGIC, cipher::seal_record(key, name, &rows)),
        None => (COPY_MAGIC, rows),
    };
    [magic, &narrow(items.len()).to_le_bytes(), &table].concat()
}

/// End of the table in the compact copy with this header.
pub(crate) fn table_end(header: &[u8]) -> Option<usize> {
    let (rest, excess) = match header.strip_prefix(ENCRYPTED_COPY_MAGIC) {
        Some(rest) => (rest, RECORD_EXCESS_BYTES),
        None => (header.strip_prefix(COPY_MAGIC)?, 0),
    };
    Some(HEADER_BYTES + word(rest, 0)? as usize * ROW_BYTES + excess).filter(|end| *end <= PACK_BYTES)
}

/// Offsets of items in the compact copy that begins with `bytes`. `name` is that of the original pack.
pub(crate) fn relocate(
    bytes: &[u8],
    items: &[Pointer],
    key: Option<&StoreKey>,
    name: &str,
) -> Option<Vec<u64>> {
    let end = table_end(bytes)?;
    let table = bytes.get(HEADER_BYTES..end)?;
    let table = key.map_or_else(|| Some(table.to_vec()), |key| cipher::open_record(key, name, table))?;
    let (mut rows, mut at) = (Vec::new(), end as u64);
    for row in table.chunks(ROW_BYTES) {
        rows.push((word(row, 0)?, at));
        at += u64::from(word(row, 4)?);
    }
    items
        .iter()
        .map(|item| Some(rows[rows.binary_search_by_key(&item.offset, |row| row.0).ok()?].1))
        .collect()
}

fn narrow(length: usize) -> u32 {
    u32::try_from(length).expect("a pack is far smaller than 4 GiB")
}
