//! Files of the source tree, folders of builds, and commands that run there.

use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result, bail};
use basalt_launcher::files_in;
pub(crate) use basalt_launcher::{cargo, claim_target_dir, command, root, target_dir};

use crate::architecture::Architecture;

/// Returns all files of the source tree, relative to its root and sorted.
pub(crate) fn files() -> Result<Vec<PathBuf>> {
    let mut files = files_in(root())?;
    files.sort();
    Ok(files.iter().filter_map(|path| Some(path.strip_prefix(root()).ok()?.to_owned())).collect())
}

/// Folder of builds that are kept between clones of the source tree.
pub(crate) fn cache() -> Result<PathBuf> {
    Ok(basalt_kube::cache_root()?)
}

/// Target folder of the whole workspace for another architecture. Its builds wait for no lock of this
/// machine's.
pub(crate) fn foreign_target_dir(architecture: Architecture) -> Result<PathBuf> {
    Ok(target_dir()?.join(architecture.name()))
}

/// Runs a command that must succeed, and returns its output.
pub(crate) fn output(command: &mut Command) -> Result<String> {
    let program = command.get_program().display().to_string();
    let output = command.output().with_context(|| format!("cannot run {program}"))?;
    let (said, errors) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    if !output.status.success() {
        bail!("{program} failed: {said}{}", errors.trim());
    }
    Ok(said.into_owned())
}
