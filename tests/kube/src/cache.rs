//! Folder of downloads and builds that outlive a clone of the source tree.

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use sha2::{Digest, Sha256};

use crate::Error;

/// Name of the file that is written last into an entry.
pub(crate) const COMPLETE: &str = "complete";

/// Folder of cached builds: `$BASALT_CACHE`, else `$HOME/.cache/basalt`.
///
/// # Errors
/// [`Error::NoCache`] when neither variable is set.
pub fn cache_root() -> Result<PathBuf, Error> {
    basalt_launcher::cache_root().map_err(Error::NoCache)
}

/// Waits for the lock on a file, and makes the file and its folder first.
pub(crate) fn lock(path: &Path) -> Result<File, Error> {
    let file = path.parent().map_or(Ok(()), fs::create_dir_all).and_then(|()| File::create(path));
    file.and_then(|file| file.lock().map(|()| file)).map_err(Error::file("locking", path))
}

/// Name of an entry that is made from `inputs`.
pub(crate) fn short_hash(inputs: impl AsRef<[u8]>) -> String {
    hex::encode(&Sha256::digest(inputs)[..8])
}
