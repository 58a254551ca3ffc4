//! Intent records: a file for each device, written before the device exists and removed after it.
//!
//! A restarted initiator finds its devices by them. They are not synced, since no device survives the kernel.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use anyhow::Context;
use basalt_initiator::Attach;
use serde::{Deserialize, Serialize};

use crate::kernel::Mark;

/// Description of one device.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Record {
    pub(crate) mark: Mark,
    pub(crate) attach: Attach,
}

/// State folder, locked for this process.
pub(crate) struct Records {
    folder: PathBuf,
    _lock: File,
}

impl Records {
    /// Creates the folder if it is missing, and locks it.
    pub(crate) fn open(folder: &Path) -> anyhow::Result<Self> {
        let shown = folder.display();
        let lock = fs::create_dir_all(folder).and_then(|()| File::open(folder));
        let lock = lock.with_context(|| format!("cannot use {shown} as --state-dir"))?;
        lock.try_lock().with_context(|| {
            format!("another basalt-initiator uses {shown}: end it, or choose another --state-dir")
        })?;
        Ok(Self { folder: folder.to_owned(), _lock: lock })
    }

    /// Reads all records. A torn one is skipped: its writer ended before it made a device.
    pub(crate) fn read(&self) -> io::Result<Vec<Record>> {
        let mut records = Vec::new();
        for entry in fs::read_dir(&self.folder)? {
            let path = entry?.path();
            if path.extension().is_some_and(|extension| extension == "json") {
                match serde_json::from_slice(&fs::read(&path)?) {
                    Ok(record) => records.push(record),
                    Err(error) => tracing::warn!(?path, %error, "skipped a file that is not a record"),
                }
            }
        }
        Ok(records)
    }

    /// Writes a record without its key, which a later process has no use for.
    pub(crate) fn write(&self, record: &Record) -> anyhow::Result<()> {
        let record = Record { attach: Attach { key: None, ..record.attach.clone() }, ..*record };
        let path = self.path(record.mark);
        fs::write(&path, serde_json::to_vec(&record)?)
            .with_context(|| format!("cannot write {}", path.display()))
    }

    /// Removes a record, if it exists.
    pub(crate) fn remove(&self, mark: Mark) -> anyhow::Result<()> {
        let path = self.path(mark);
        match fs::remove_file(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed.with_context(|| format!("cannot remove {}", path.display())),
        }
    }

    fn path(&self, mark: Mark) -> PathBuf {
        self.folder.join(format!("{mark}.json"))
    }
}
