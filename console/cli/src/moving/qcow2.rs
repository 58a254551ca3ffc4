//! Checks of a qcow2 image. The fields are those of QEMU's specification (docs/interop/qcow2.rst).
//!
//! QEMU reads zeroes behind the end of a file, and `qemu-img check` lets a file end anywhere within its last
//! cluster. So the tables are also read here, to find the last byte that they need.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{BufRead as _, BufReader};
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context as _, bail, ensure};

use super::content::Head;
use super::shell::missing_tool;

pub(super) const MAGIC: &[u8] = b"QFI\xfb";
const CONVERT: &str = "if you trust it, make a plain image with `qemu-img convert`";
/// Bits of the header's `incompatible_features`.
const DATA_FILE: u64 = 1 << 2;
const EXTENDED_L2: u64 = 1 << 4;
/// Bits of a table's entry ("Cluster mapping").
const ZEROES: u64 = 1;
const OFFSET: u64 = 0x00ff_ffff_ffff_fe00;
const COMPRESSED: u64 = 1 << 62;

/// Returns the size of the content of a sound image that stands alone. The file has `length` bytes.
pub(super) fn check(path: &Path, file: &File, length: u64, head: &Head) -> anyhow::Result<u64> {
    let version = head.big_endian(4..8);
    ensure!(head.has(0, MAGIC) && matches!(version, 2 | 3), "it is not a qcow2 image: {CONVERT}");
    let features = if version == 2 { 0 } else { head.big_endian(72..80) };
    ensure!(head.big_endian(8..16) == 0, "it names a backing file: {CONVERT}");
    ensure!(features & DATA_FILE == 0, "it names a data file: {CONVERT}");
    ensure!(head.big_endian(32..36) == 0, "it is encrypted: {CONVERT}");
    // QEMU goes first, because it bounds the sizes in the header and respects the lock of a writer.
    let inconsistency = first_inconsistency(path)?;
    let (cluster_bits, size) = (head.big_endian(20..24), head.big_endian(24..32));
    let tables = Tables { file, length, size, cluster_bits, is_extended: features & EXTENDED_L2 != 0 };
    tables.check(head.big_endian(40..48), head.big_endian(36..40))?;
    if let Some(found) = inconsistency {
        bail!(
            "its metadata needs a repair, as after a crash ({found}): run `qemu-img check -r all` on a copy, \
             and import the copy"
        );
    }
    Ok(size / 512 * 512)
}

/// Runs `qemu-img check` up to its first error. A damaged table can yield millions of them.
fn first_inconsistency(path: &Path) -> anyhow::Result<Option<String>> {
    let mut command = Command::new("qemu-img");
    command.args(["check", "-f", "qcow2"]).arg(path).stdin(Stdio::null()).stdout(Stdio::null());
    let mut child = command.stderr(Stdio::piped()).spawn().with_context(|| missing_tool(&command))?;
    let mut first = None;
    for line in child.stderr.take().into_iter().flat_map(|pipe| BufReader::new(pipe).split(b'\n')) {
        let line = String::from_utf8_lossy(&line?).into_owned();
        // The prefix only ends the check early. Without it, the exit status below gives the same verdict.
        if line.starts_with("ERROR") {
            child.kill()?;
            child.wait()?;
            return Ok(Some(line));
        }
        first.get_or_insert(line);
    }
    let first = first.unwrap_or_default();
    // Status 2 means corruption, and 3 only leaked clusters (qemu-img(1), check).
    match child.wait()?.code() {
        Some(0 | 3) => Ok(None),
        Some(2) => Ok(Some(first)),
        _ => bail!("it is in use, incomplete or damaged ({first}): stop its writer, or copy it again"),
    }
}

/// Tables that map the content to clusters of the file.
struct Tables<'a> {
    file: &'a File,
    /// Bytes of the file.
    length: u64,
    /// Bytes of the content.
    size: u64,
    cluster_bits: u64,
    /// True if each L2 entry is followed by a bitmap of 32 subclusters ("Extended L2 Entries").
    is_extended: bool,
}

impl Tables<'_> {
    /// Refuses an image whose file lacks a part of a table or of the data.
    fn check(&self, l1_offset: u64, l1_entries: u64) -> anyhow::Result<()> {
        let (cluster, words) = (1_u64 << self.cluster_bits, 1 + usize::from(self.is_extended));
        let (l2_entries, mut seen) = (cluster / 8 / words as u64, BTreeSet::new());
        for (l1_entry, l1_index) in self.read(l1_offset, l1_entries * 8)?.into_iter().zip(0_u64..) {
            let l2_offset = l1_entry & OFFSET;
            // Damage may name one table many times. QEMU reports that.
            if l2_offset == 0 || !seen.insert(l2_offset) {
                continue;
            }
            let table = self.read(l2_offset, cluster)?;
            for (entry, index) in table.chunks_exact(words).zip(l1_index * l2_entries..) {
                self.require(self.data_end(entry, index << self.cluster_bits))?;
            }
        }
        Ok(())
    }

    /// Returns the length of file that the L2 entry for the content at `position` needs.
    fn data_end(&self, entry: &[u64], position: u64) -> u64 {
        let (descriptor, cluster) = (entry[0], 1_u64 << self.cluster_bits);
        if descriptor & COMPRESSED != 0 {
            // The data may end anywhere in its last sector. A cut there fails the decompression.
            let offset_bits = 62 - (self.cluster_bits - 8);
            let offset = descriptor & ((1 << offset_bits) - 1);
            let more_sectors = (descriptor & (COMPRESSED - 1)) >> offset_bits;
            return offset.max((offset / 512 + more_sectors) * 512) + 1;
        }
        let stored = match entry.get(1) {
            Some(&bitmap) => u64::from(64 - (bitmap & 0xffff_ffff).leading_zeros()) * (cluster / 32),
            None if descriptor & ZEROES != 0 => 0,
            None => cluster,
        };
        if descriptor & OFFSET == 0 || stored == 0 {
            return 0;
        }
        // The content may end within a cluster. Any cluster behind its end must still begin in the file.
        (descriptor & OFFSET) + self.size.saturating_sub(position).clamp(1, stored)
    }

    fn read(&self, offset: u64, bytes: u64) -> anyhow::Result<Vec<u64>> {
        self.require(offset.saturating_add(bytes))?;
        let mut table = vec![0; usize::try_from(bytes)?];
        self.file.read_exact_at(&mut table, offset)?;
        Ok(table.as_chunks::<8>().0.iter().copied().map(u64::from_be_bytes).collect())
    }

    fn require(&self, end: u64) -> anyhow::Result<()> {
        ensure!(
            end <= self.length,
            "it is incomplete or damaged, since it has {} bytes and its tables need {end} or more: copy or \
             download it again",
            self.length
        );
        Ok(())
    }
}
