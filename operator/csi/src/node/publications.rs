//! Notes in the state folder that say which volume each mount of a pod belongs to.
//!
//! The mount table cannot tell once the device is gone, and the volume's record goes with its connection. The
//! notes serve only the report of failed mounts. The next version of the driver reads them: fields are only
//! added.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::Result;
use super::mounts::Mount;
use super::system::{cannot, names_in, remove_file};

const EXTENSION: &str = "published";

/// Mount points of one volume, each with true if it was mounted for writing.
pub(super) type Points = BTreeMap<PathBuf, bool>;

#[derive(Serialize, Deserialize)]
struct Publication {
    volume: String,
    /// Mount point as the mount table has it.
    point: PathBuf,
    writable: bool,
}

pub(super) struct Publications {
    folder: PathBuf,
}

impl Publications {
    pub(super) fn new(folder: &Path) -> Self {
        Self { folder: folder.to_owned() }
    }

    /// Notes a mount, in place of an earlier one at its point.
    pub(super) fn add(&self, volume: &str, mount: &Mount) -> Result<()> {
        self.remove(&mount.point)?;
        let path = self.folder.join(format!("{}.{EXTENSION}", Uuid::new_v4()));
        let note =
            Publication { volume: volume.to_owned(), point: mount.point.clone(), writable: !mount.read_only };
        let bytes = serde_json::to_vec(&note).map_err(cannot("write", &path))?;
        fs::write(&path, bytes).map_err(cannot("write", &path))
    }

    pub(super) fn remove(&self, point: &Path) -> Result<()> {
        self.read()?
            .iter()
            .filter(|(_, note)| note.point == point)
            .try_for_each(|(path, _)| remove_file(path))
    }

    /// Returns the mount points of each volume.
    pub(super) fn all(&self) -> Result<BTreeMap<String, Points>> {
        let mut all = BTreeMap::<_, Points>::new();
        for (_, note) in self.read()? {
            all.entry(note.volume).or_default().insert(note.point, note.writable);
        }
        Ok(all)
    }

    /// Returns the notes with their files. A note that is being written or removed is left out.
    fn read(&self) -> Result<Vec<(PathBuf, Publication)>> {
        let paths = names_in(&self.folder)?.into_iter().map(|name| self.folder.join(name));
        let note = |path: PathBuf| {
            let note = serde_json::from_slice(&fs::read(&path).ok()?).ok()?;
            Some((path, note))
        };
        Ok(paths.filter(|path| path.extension().is_some_and(|it| it == EXTENSION)).filter_map(note).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_point_belongs_to_the_last_volume_that_was_mounted_there() {
        let folder = tempfile::tempdir().unwrap();
        fs::write(folder.path().join("first.published"), r#"{"volume":"a","point":"/p/1","writable":true}"#)
            .unwrap();
        fs::write(folder.path().join("torn.published"), "{").unwrap();
        let notes = Publications::new(folder.path());
        for (volume, point) in [("a", "/p/2"), ("b", "/p/2"), ("c", "/p/3")] {
            let mount = Mount::parse(&format!("1 1 7:0 / {point} ro - ext4 /dev/x rw")).unwrap();
            notes.add(volume, &mount).unwrap();
        }
        notes.remove(Path::new("/p/3")).unwrap();
        let expected = [("a", "/p/1", true), ("b", "/p/2", false)]
            .map(|(volume, point, writable)| (volume.to_owned(), Points::from([(point.into(), writable)])));
        assert_eq!(notes.all().unwrap(), expected.into());
    }
}
