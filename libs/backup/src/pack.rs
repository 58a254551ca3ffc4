//! Packs: immutable objects that hold chunks and pages.
//!
//! ```text
//! pack           0 "BSLTPAK1"   8 bytes of items     12 items
//! compact copy   0 "BSLTCPY1"   8 number of items    12 former offset and length of each; then the items
//! ```

use lz4_flex::block;
use serde::{Deserialize, Serialize};

use crate::page::{self, CHUNK_BYTES, Page, Pointer, ZEROES, hash, word};

pub(crate) const HEADER_BYTES: usize = 12;
/// Size at which a pack is closed. A backup has four packs in memory.
pub(crate) const PACK_BYTES: usize = 16 << 20;
/// Most bytes by which the last chunk and the pages exceed that size.
pub(crate) const EXCESS_BYTES_MAX: usize = 4 << 20;

const PACK_MAGIC: &[u8] = b"BSLTPAK1";
const COPY_MAGIC: &[u8] = b"BSLTCPY1";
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
    id: PackId,
    pack_bytes: usize,
    bytes: Vec<u8>,
    compressed: Vec<u8>,
}

impl PackWriter {
    pub(crate) fn new(run: u32, pack_bytes: usize) -> Self {
        let compressed = vec![0; block::get_maximum_output_size(CHUNK_BYTES)];
        Self { id: PackId { run, sequence: 0 }, pack_bytes, bytes: Vec::new(), compressed }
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
        let (offset, length) = (narrow(self.bytes.len()), narrow(item.len()));
        self.bytes.extend_from_slice(item);
        Pointer { pack: self.id, offset, length, total: length.into(), sha256 }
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

/// Header and table of a compact copy of these items, which ascend.
pub(crate) fn emit_table(items: &[Pointer]) -> Vec<u8> {
    let mut bytes = [COPY_MAGIC, &narrow(items.len()).to_le_bytes()].concat();
    for item in items {
        bytes.extend_from_slice(&item.offset.to_le_bytes());
        bytes.extend_from_slice(&item.length.to_le_bytes());
    }
    bytes
}

/// End of the table in the compact copy with this header.
pub(crate) fn table_end(header: &[u8]) -> Option<usize> {
    let rows = word(header.strip_prefix(COPY_MAGIC)?, 0)? as usize;
    Some(HEADER_BYTES + rows * ROW_BYTES).filter(|end| *end <= PACK_BYTES)
}

/// Offsets of items in the compact copy that begins with `bytes`.
pub(crate) fn relocate(bytes: &[u8], items: &[Pointer]) -> Option<Vec<u64>> {
    let end = table_end(bytes)?;
    let (mut rows, mut at) = (Vec::new(), end as u64);
    for row in bytes.get(HEADER_BYTES..end)?.chunks(ROW_BYTES) {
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
