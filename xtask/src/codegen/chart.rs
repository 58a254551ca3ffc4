//! Copy of the Helm chart in the Ansible collection.
//!
//! A symbolic link would not do: ansible-galaxy skips a link to a folder outside the collection, and leaves
//! one to a file dangling when it installs from git (`_build_collection_dir` in its `galaxy/collection`).

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{fs, io};

use anyhow::{Result, ensure};

const CHART: &str = "deploy/helm/basalt";
const COPY: &str = "deploy/ansible/roles/kubernetes/files/chart";

/// Replaces the copy in the source tree at `root`.
pub(super) fn copy(root: &Path) -> io::Result<()> {
    let (files, copy) = (files_below(&root.join(CHART))?, root.join(COPY));
    if copy.exists() {
        fs::remove_dir_all(&copy)?;
    }
    files.iter().try_for_each(|(name, bytes)| {
        let path = copy.join(name);
        fs::create_dir_all(path.with_file_name("")).and_then(|()| fs::write(path, bytes))
    })
}

/// Fails unless the copy has exactly the chart's files.
pub(super) fn check(root: &Path) -> Result<()> {
    ensure!(
        files_below(&root.join(COPY)).ok() == Some(files_below(&root.join(CHART))?),
        "{COPY} is no copy of {CHART}; run `cargo xtask codegen` and commit the result"
    );
    Ok(())
}

/// Returns the content of all files, by their path below a folder.
fn files_below(folder: &Path) -> io::Result<BTreeMap<PathBuf, Vec<u8>>> {
    let mut files = BTreeMap::new();
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        let name = PathBuf::from(entry.file_name());
        if entry.file_type()?.is_dir() {
            let inner = files_below(&entry.path())?;
            files.extend(inner.into_iter().map(|(path, bytes)| (name.join(path), bytes)));
        } else {
            files.insert(name, fs::read(entry.path())?);
        }
    }
    Ok(files)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_changed_or_removed_file_of_the_chart_is_noticed_and_copied() {
        let root = tempfile::tempdir().unwrap();
        let (root, templates) = (root.path(), root.path().join(CHART).join("templates"));
        fs::create_dir_all(&templates).unwrap();
        fs::write(templates.join("kept"), "").unwrap();
        let file = templates.join("changed");
        for content in [Some("first"), Some("second"), None] {
            content.map_or_else(|| fs::remove_file(&file), |content| fs::write(&file, content)).unwrap();
            assert!(check(root).is_err());
            copy(root).unwrap();
            check(root).unwrap();
        }
    }
}
