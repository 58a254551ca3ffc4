//! Source tree, the target folder that all clones share, and commands that build there.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::SystemTime;

/// Environment variable that names the folder of cached builds; without it, `$HOME/.cache/basalt`.
pub const CACHE_ENV: &str = "BASALT_CACHE";

/// Root of the source tree.
#[must_use]
pub fn root() -> &'static Path {
    let manifest = Path::new(env!("CARGO_MANIFEST_DIR"));
    manifest.ancestors().nth(2).unwrap_or(manifest)
}

/// Folder of cached builds: `$BASALT_CACHE`, else `$HOME/.cache/basalt`.
///
/// # Errors
/// When neither variable is set.
pub fn cache_root() -> io::Result<PathBuf> {
    let folder = path_in(CACHE_ENV).or_else(|| Some(path_in("HOME")?.join(".cache/basalt")));
    folder.ok_or_else(|| io::Error::other(format!("no place for the cache: set HOME or {CACHE_ENV}")))
}

/// Target folder of cargo: `$CARGO_TARGET_DIR`, else in the cache, so that a fresh clone is warm.
///
/// # Errors
/// When there is no place for the cache.
pub fn target_dir() -> io::Result<PathBuf> {
    let folder = match path_in("CARGO_TARGET_DIR") {
        Some(folder) => folder,
        None => cache_root()?.join("target"),
    };
    // Cargo resolves a relative path against its working directory, which is the root for builds.
    Ok(root().join(folder))
}

fn path_in(variable: &str) -> Option<PathBuf> {
    std::env::var_os(variable).filter(|value| !value.is_empty()).map(PathBuf::from)
}

/// Returns the files of the sources in a folder, at any depth.
///
/// # Errors
/// When a folder cannot be listed.
pub fn files_in(folder: &Path) -> io::Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(folder).map_err(failed("list", folder))? {
        let entry = entry?;
        let (path, kind) = (entry.path(), entry.file_type()?);
        if kind.is_dir() && !is_untracked(&path) {
            files.extend(files_in(&path)?);
        } else if kind.is_file() {
            files.push(path);
        }
    }
    Ok(files)
}

/// Returns true for a folder without sources. Built files carry the mark of a cache (Cache Directory Tagging
/// Specification), as a folder of sources may be called `target`.
fn is_untracked(folder: &Path) -> bool {
    let named = folder.file_name().is_some_and(|name| name == ".git" || name == "node_modules");
    named || folder.join("CACHEDIR.TAG").exists()
}

/// Claims the target folder for this tree.
///
/// Cargo takes the files there for built when the sources are older, whatever tree they were built from: an
/// old clone would run the programs of a newer one. When another tree has used the folder last, the sources
/// are marked as changed now; packages of registries stay built.
///
/// # Errors
/// When a file cannot be touched or the folder not be written.
pub fn claim_target_dir() -> io::Result<()> {
    claim(root(), &target_dir()?)
}

fn claim(tree: &Path, target: &Path) -> io::Result<()> {
    let record = target.join("basalt-workspace");
    let owner = tree.display().to_string();
    match fs::read_to_string(&record) {
        Ok(last) if last == owner => return Ok(()),
        Ok(_) => touch(tree)?,
        // No tree has claimed it yet.
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => return Err(failed("read", &record)(error)),
    }
    fs::create_dir_all(target).and_then(|()| fs::write(&record, owner)).map_err(|error| {
        let folder = target.display();
        io::Error::other(format!(
            "cannot build in {folder}: {error}; name a writable folder in {CACHE_ENV} or CARGO_TARGET_DIR"
        ))
    })
}

fn touch(folder: &Path) -> io::Result<()> {
    for path in files_in(folder)? {
        File::options()
            .append(true)
            .open(&path)
            .and_then(|file| file.set_modified(SystemTime::now()))
            .map_err(failed("touch", &path))?;
    }
    Ok(())
}

/// Makes a cargo command at the root of the source tree.
///
/// # Errors
/// As [`target_dir`].
pub fn cargo(arguments: &[&str]) -> io::Result<Command> {
    let mut command = command(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()))?;
    command.args(arguments);
    Ok(command)
}

/// Makes a command at the root of the source tree, for a program that may build.
///
/// The variables by which an outer cargo describes its package are removed. ring's build script watches them,
/// so each other caller would rebuild ring and all its dependents.
///
/// # Errors
/// As [`target_dir`].
pub fn command(program: impl AsRef<OsStr>) -> io::Result<Command> {
    let mut command = Command::new(program);
    command.current_dir(root()).env("CARGO_TARGET_DIR", target_dir()?).stdin(Stdio::null());
    for (name, _) in std::env::vars_os() {
        let text = name.to_string_lossy();
        if text.starts_with("CARGO_PKG_") || text.starts_with("CARGO_MANIFEST_") || text == "OUT_DIR" {
            command.env_remove(name);
        }
    }
    Ok(command)
}

fn failed(verb: &str, path: &Path) -> impl FnOnce(io::Error) -> io::Error {
    let attempt = format!("cannot {verb} {}", path.display());
    move |error| io::Error::new(error.kind(), format!("{attempt}: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn a_tree_that_comes_back_to_a_shared_target_folder_is_built_again() {
        let dir = tempfile::tempdir().unwrap();
        let (old, new, target) = (dir.path().join("old"), dir.path().join("new"), dir.path().join("target"));
        let long_ago = SystemTime::UNIX_EPOCH + Duration::from_secs(1_000_000);
        for tree in [&old, &new] {
            for folder in ["src", "src/target", "target"] {
                fs::create_dir_all(tree.join(folder)).unwrap();
                let file = File::create(tree.join(folder).join("lib.rs")).unwrap();
                file.set_modified(long_ago).unwrap();
            }
            File::create(tree.join("target/CACHEDIR.TAG")).unwrap();
        }
        let changed = |tree: &Path, folder: &str| {
            fs::metadata(tree.join(folder).join("lib.rs")).unwrap().modified().unwrap()
        };
        claim(&old, &target).unwrap();
        claim(&new, &target).unwrap();
        let claimed = changed(&old, "src");
        assert_eq!(claimed, long_ago, "the first is not touched");
        assert!(changed(&new, "src") > long_ago);
        assert!(changed(&new, "src/target") > long_ago, "sources that are called so");
        assert_eq!(changed(&new, "target"), long_ago);
        // Claimed already: no file is touched.
        let claimed = changed(&new, "src");
        claim(&new, &target).unwrap();
        assert_eq!(changed(&new, "src"), claimed);
        claim(&old, &target).unwrap();
        assert!(changed(&old, "src") > long_ago);
    }
}
