//! Build of the release before this one, from git, for the test of an upgrade.
//!
//! The commit is unpacked in the cache, and its own xtask writes its images there.

use std::fs::{self, File};
use std::io::Write as _;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};

use crate::progress::Progress;
use crate::workspace;

/// Commit of release 0.1.0.
const COMMIT: &str = "4ac46f45130f07c189a2af10c9864b994a6f7839";
/// Version of that release.
pub(crate) const VERSION: &str = "0.1.0";
/// Cargo settings that turn the commit's profile `dev` into this tree's. Nothing is optimised then, and a
/// dependency with the same features is built once for both.
const PROFILE: &str = r#"
[profile.dev]
opt-level = 0
debug = false
incremental = false
codegen-units = 1

[profile.dev.package."*"]
codegen-units = 1

[profile.dev.package.ring]
opt-level = 0
"#;

/// Folder of the built release.
pub(crate) struct PreviousRelease {
    folder: PathBuf,
}

impl PreviousRelease {
    /// Builds the release, unless the cache has it.
    pub(crate) fn ensure(progress: Progress) -> Result<Self> {
        let release = Self { folder: workspace::cache()?.join("releases").join(COMMIT) };
        let folder = &release.folder;
        let lock = fs::create_dir_all(folder).and_then(|()| File::open(folder));
        let _lock = lock
            .and_then(|lock| lock.lock().map(|()| lock))
            .with_context(|| format!("cannot lock {}", folder.display()))?;
        let complete = folder.join("complete");
        if !complete.exists() {
            progress.say(&format!("building commit {COMMIT:.7} in {}, once", folder.display()));
            unpack(workspace::root(), COMMIT, &release.source())?;
            release.build()?;
            fs::write(&complete, "").with_context(|| format!("cannot write {}", complete.display()))?;
        }
        Ok(release)
    }

    /// Source tree, with the chart and its values for `up --pods`.
    pub(crate) fn source(&self) -> PathBuf {
        self.folder.join("source")
    }

    /// OCI archive of a program.
    pub(crate) fn image(&self, program: &str) -> PathBuf {
        self.folder.join(format!("images/{program}.tar"))
    }

    fn build(&self) -> Result<()> {
        let (settings, target) = (self.source().join(".cargo/config.toml"), self.folder.join("target"));
        let appended = File::options()
            .append(true)
            .open(&settings)
            .and_then(|mut file| file.write_all(PROFILE.as_bytes()));
        appended.with_context(|| format!("cannot write {}", settings.display()))?;
        // With this tree's resolver, the dependencies get this tree's features. No setting chooses it.
        let manifest = self.source().join("Cargo.toml");
        fs::read_to_string(&manifest)
            .and_then(|text| fs::write(&manifest, text.replace(r#"resolver = "3""#, r#"resolver = "1""#)))
            .with_context(|| format!("cannot change {}", manifest.display()))?;
        let mut command = workspace::cargo(&["xtask", "images", "--dev", "--out"])?;
        command.arg(self.folder.join("images")).current_dir(self.source()).env_remove("CARGO_INCREMENTAL");
        // Only intermediate files go into this tree's folder, so the programs there are not replaced (Cargo
        // reference, "Build Cache"). The crates of the two trees differ in version, and so in their file
        // names.
        command.env("CARGO_BUILD_BUILD_DIR", workspace::target_dir()?).env("CARGO_TARGET_DIR", &target);
        ensure!(
            command.status().context("cannot run cargo")?.success(),
            "commit {COMMIT:.7} cannot be built"
        );
        fs::remove_dir_all(&target).with_context(|| format!("cannot remove {}", target.display()))
    }
}

/// Runs `previous-release`.
pub(crate) fn run() -> Result<()> {
    println!("{}", PreviousRelease::ensure(Progress::start())?.folder.display());
    Ok(())
}

/// Replaces `folder` with the files of a commit.
fn unpack(repository: &Path, commit: &str, folder: &Path) -> Result<()> {
    let git = |arguments: &[&str]| {
        workspace::command("git")?.current_dir(repository).args(arguments).output().context("cannot run git")
    };
    let archive = git(&["archive", "--format=tar", commit])?;
    if !archive.status.success() {
        let is_shallow = git(&["rev-parse", "--is-shallow-repository"])?.stdout.starts_with(b"true");
        ensure!(
            !is_shallow,
            "this clone is shallow, and lacks the previous release, commit {commit:.7}: run `git fetch --unshallow`"
        );
        anyhow::bail!(
            "the previous release needs a clone that has commit {commit:.7}; git says: {}",
            String::from_utf8_lossy(&archive.stderr).trim()
        );
    }
    if folder.exists() {
        fs::remove_dir_all(folder).with_context(|| format!("cannot remove {}", folder.display()))?;
    }
    tar::Archive::new(archive.stdout.as_slice())
        .unpack(folder)
        .with_context(|| format!("cannot fill {}", folder.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shallow_clone_is_told_to_fetch_the_rest() {
        let dir = tempfile::tempdir().unwrap();
        let git = |line: &str| {
            let mut command = workspace::command("git").unwrap();
            command.current_dir(dir.path()).args(["-c", "user.name=a", "-c", "user.email=a@example.com"]);
            workspace::output(command.args(line.split(' '))).unwrap().trim().to_owned()
        };
        git("init whole");
        fs::write(dir.path().join("whole/file"), "old").unwrap();
        git("-C whole add file");
        git("-C whole commit --no-gpg-sign --message=old");
        let old = git("-C whole rev-parse HEAD");
        git("-C whole commit --no-gpg-sign --allow-empty --message=new");
        git("clone --no-local --depth=1 whole shallow");
        let unpacked = |clone: &str| unpack(&dir.path().join(clone), &old, &dir.path().join("source"));
        assert!(unpacked("shallow").unwrap_err().to_string().contains("git fetch --unshallow"));
        unpacked("whole").unwrap();
        assert_eq!(fs::read_to_string(dir.path().join("source/file")).unwrap(), "old");
    }
}
