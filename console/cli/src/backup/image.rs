//! Sparse raw image that gets its name only once it is whole and durable.

use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use basalt_backup::{Reply, Sink};
use basalt_calls::{Failure, FailureKind};
use basalt_crypt::Encryption;
use tempfile::NamedTempFile;

/// Unfinished image, with mode 0600. Dropping it removes its file.
pub(super) struct Image {
    file: NamedTempFile,
    path: PathBuf,
    overwrite: bool,
    cipher: Option<Encryption>,
}

impl Image {
    /// Creates a file of `size` bytes of holes beside `path`. With `cipher`, all data is decrypted.
    pub(super) fn create(
        path: &Path,
        size: u64,
        overwrite: bool,
        cipher: Option<Encryption>,
    ) -> anyhow::Result<Self> {
        let shown = path.display();
        check_image_path(path, overwrite)?;
        crate::moving::warn_of_raw_image(path);
        let path = std::path::absolute(path)?;
        let file =
            tempfile::Builder::new().prefix("basalt-export-").suffix(".partial").tempfile_in(folder(&path));
        let file = file.with_context(|| format!("cannot create a file beside {shown}"))?;
        file.as_file().set_len(size).with_context(|| format!("{shown} cannot have {size} bytes"))?;
        Ok(Self { file, path, overwrite, cipher })
    }

    /// Makes the image durable, and gives it its name.
    pub(super) fn finish(self) -> std::io::Result<()> {
        let Self { file, path, overwrite, .. } = self;
        file.as_file().sync_all()?;
        if overwrite { file.persist(&path) } else { file.persist_noclobber(&path) }?;
        File::open(folder(&path))?.sync_all()
    }
}

impl Sink for Image {
    /// Does nothing: a file has no media errors, and the backup has zeroes there.
    fn poison(&self, _: Range<u64>) -> Reply<'_, ()> {
        Box::pin(async { Ok(()) })
    }

    fn write(&self, offset: u64, mut bytes: Vec<u8>) -> Reply<'_, ()> {
        Box::pin(async move {
            if let Some(cipher) = &self.cipher {
                cipher.decrypt(offset, &mut bytes);
            }
            self.file.as_file().write_all_at(&bytes, offset).map_err(|error| {
                Failure::new(
                    FailureKind::Unavailable,
                    format!("cannot write {}: {error}", self.path.display()),
                )
            })
        })
    }

    /// Does nothing: the image begins as holes, and no range is visited twice.
    fn zero(&self, _: Range<u64>) -> Reply<'_, ()> {
        Box::pin(async { Ok(()) })
    }
}

/// Checks that an image may be written to `path`.
pub(crate) fn check_image_path(path: &Path, overwrite: bool) -> anyhow::Result<()> {
    let shown = path.display();
    ensure!(path != Path::new("-"), "an image is sparse, and cannot go to standard output: name a file");
    if let Ok(existing) = path.symlink_metadata() {
        ensure!(existing.is_file(), "{shown} is not a regular file: export to a file, and copy that");
        ensure!(overwrite, "{shown} exists: choose another name, or give --overwrite");
    }
    Ok(())
}

fn folder(path: &Path) -> &Path {
    path.parent().unwrap_or(path)
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::MetadataExt as _;

    use super::*;

    #[test]
    fn an_image_is_sparse_and_appears_when_it_is_finished() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("image");
        let image = Image::create(&path, 1 << 30, false, None).unwrap();
        futures::executor::block_on(image.write(65_536, vec![7; 65_536])).unwrap();
        assert!(!path.exists());
        image.finish().unwrap();
        let (file, mut edge) = (File::open(&path).unwrap(), [1; 2]);
        file.read_exact_at(&mut edge, 65_535).unwrap();
        let metadata = file.metadata().unwrap();
        assert_eq!((edge, metadata.len(), metadata.mode() & 0o777), ([0, 7], 1 << 30, 0o600));
        assert!(metadata.blocks() < 8_192);
    }

    #[test]
    fn a_file_is_replaced_only_on_request_and_by_a_whole_image() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("image");
        let overtaken = Image::create(&path, 2, false, None).unwrap();
        fs::write(&path, "mine").unwrap();
        assert!(overtaken.finish().is_err());
        assert!(Image::create(&path, 2, false, None).is_err());
        assert!(Image::create(dir.path(), 2, true, None).is_err());
        drop(Image::create(&path, 2, true, None).unwrap());
        assert_eq!(fs::read(&path).unwrap(), b"mine");
        Image::create(&path, 2, true, None).unwrap().finish().unwrap();
        assert_eq!(fs::read(&path).unwrap(), [0, 0]);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }
}
