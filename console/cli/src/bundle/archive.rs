//! The bundle's file: a tar archive with gzip, a limit of its size, and a list of what is missing.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use flate2::{Compression, write::GzEncoder};
use serde_json::{Value, json};

use super::redact;

/// Folder that all entries are in.
const ROOT: &str = "basalt-support";
/// Bytes of tar's header and padding, at most, for each entry.
const ENTRY_OVERHEAD: u64 = 1024;

/// Archive that is being written. Its file is removed unless it is finished.
pub(super) struct Archive {
    tar: tar::Builder<GzEncoder<File>>,
    unfinished: Option<PathBuf>,
    /// Bytes that entries may still take, before compression.
    room: u64,
    files: usize,
    /// Entries that are missing or incomplete, each with its reason.
    gaps: Vec<Value>,
}

impl Archive {
    /// Creates a file that only its owner can read. An existing file is never replaced.
    pub(super) fn create(path: &Path, room: u64) -> io::Result<Self> {
        let file = File::options().write(true).create_new(true).mode(0o600).open(path)?;
        let tar = tar::Builder::new(GzEncoder::new(file, Compression::fast()));
        Ok(Self { tar, unfinished: Some(path.to_owned()), room, files: 0, gaps: Vec::new() })
    }

    /// Returns the bytes that each of `entries` more entries may have.
    pub(super) fn share(&self, entries: usize) -> usize {
        let share = (self.room / entries.max(1) as u64).saturating_sub(ENTRY_OVERHEAD);
        share.try_into().unwrap_or(usize::MAX)
    }

    /// Adds a text without its secrets.
    pub(super) fn add_text(&mut self, name: &str, text: &[u8]) -> io::Result<()> {
        self.add(name, &redact::text(text))
    }

    /// Adds a document without its secrets.
    pub(super) fn add_json(&mut self, name: &str, mut document: Value) -> io::Result<()> {
        redact::object(&mut document);
        self.add(name, &serde_json::to_vec_pretty(&document)?)
    }

    /// Adds a list of objects that [`item`] has prepared.
    pub(super) fn add_list(&mut self, name: &str, items: &[String]) -> io::Result<()> {
        self.add(name, format!("[\n{}\n]\n", items.join(",\n")).as_bytes())
    }

    /// Records that an entry is missing or incomplete.
    pub(super) fn note(&mut self, name: &str, reason: &str) {
        let mut gap = json!({ "file": name, "reason": reason });
        redact::object(&mut gap);
        self.gaps.push(gap);
    }

    /// Writes the manifest, and returns the number of files and the gaps.
    pub(super) fn finish(mut self) -> io::Result<(usize, Vec<Value>)> {
        let manifest = json!({ "pluginVersion": env!("CARGO_PKG_VERSION"), "incomplete": self.gaps });
        self.write("manifest.json", &serde_json::to_vec_pretty(&manifest)?)?;
        self.tar.finish()?;
        self.tar.get_mut().try_finish()?;
        self.unfinished = None;
        Ok((self.files, std::mem::take(&mut self.gaps)))
    }

    fn add(&mut self, name: &str, content: &[u8]) -> io::Result<()> {
        let Some(room) = self.room.checked_sub(content.len() as u64 + ENTRY_OVERHEAD) else {
            self.note(name, "it does not fit into --max-size");
            return Ok(());
        };
        self.room = room;
        self.write(name, content)
    }

    fn write(&mut self, name: &str, content: &[u8]) -> io::Result<()> {
        let mut header = tar::Header::new_gnu();
        header.set_size(content.len() as u64);
        header.set_mode(0o600);
        header.set_mtime(SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs());
        self.files += 1;
        self.tar.append_data(&mut header, format!("{ROOT}/{name}"), content)
    }
}

/// Returns an object without its secrets, as an item of a list.
pub(super) fn item(mut object: Value) -> String {
    redact::object(&mut object);
    object.to_string()
}

impl Drop for Archive {
    fn drop(&mut self) {
        if let Some(path) = &self.unfinished
            && let Err(error) = fs::remove_file(path)
        {
            eprintln!("kubectl-basalt: cannot remove the unfinished {}: {error}", path.display());
        }
    }
}
