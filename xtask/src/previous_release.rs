//! Builds of the earlier releases, from git, for the tests of upgrades.
//!
//! A commit is unpacked in the cache. Its programs are built there against this tree's compiled dependencies,
//! and put into images as this tree's are.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use basalt_kube::packages::{self, Requirement};

use crate::architecture::Architecture;
use crate::metadata::Metadata;
use crate::programs::{PRODUCT, Programs};
use crate::progress::Progress;
use crate::{images, workspace};

/// Version of the release before this one.
pub(crate) const VERSION: &str = RELEASES[RELEASES.len() - 1].version;
/// Earlier releases, the oldest first.
pub(crate) const RELEASES: [Release; 3] = [
    Release {
        version: "0.1.0",
        commit: "4ac46f45130f07c189a2af10c9864b994a6f7839",
        more_programs: &[],
        edits: &[UNUSED_FEATURES],
    },
    Release {
        version: "0.2.0",
        commit: "b761c91c0ef381648c11b59b7bf891115baa6972",
        more_programs: &["basalt-certificates"],
        edits: &[&[(r#"resolver = "1""#, r#"resolver = "3""#)]],
    },
    Release {
        version: "0.3.0",
        commit: "9dd820dfc09334b712d10b79ab32e44f18d0ed36",
        more_programs: &["basalt-certificates"],
        edits: &[],
    },
];
/// The oldest commit whose stored state must open. It has no chart, and so needs no images.
const OLDEST: Release = Release {
    version: "0.0.0",
    commit: "938e5a4c3ae3729390fd9e64c894a7cff750fd07",
    more_programs: &[],
    // Under its own version, its build would share file names with that of 0.1.0.
    edits: &[UNUSED_FEATURES, &[(r#"version = "0.1.0""#, r#"version = "0.0.0""#)]],
};
/// Edits that remove features which the code of 0.1.0 and earlier does not use.
const UNUSED_FEATURES: &[(&str, &str)] = &[
    (r#"axum = "0.8.9""#, r#"axum = { version = "0.8.9", default-features = false }"#),
    (r#"-build = "0.14.9""#, r#"-build = { version = "0.14.9", default-features = false }"#),
    (r#", "tls-native-roots", "zstd""#, ""),
    (r#", "admission""#, ""),
];
/// Tools that an earlier node service runs, and this tree's image lacks.
const FORMER_NODE_TOOLS: &[Requirement] = &[Requirement { program: "nft", package: "nftables" }];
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

/// Release in the history of this repository.
#[derive(Clone, Copy)]
pub(crate) struct Release {
    pub(crate) version: &'static str,
    commit: &'static str,
    /// Programs without an image.
    more_programs: &'static [&'static str],
    /// Replacements in its root manifest, which take from its dependencies the features that ours lack.
    edits: &'static [&'static [(&'static str, &'static str)]],
}

impl Release {
    fn folder(self) -> Result<PathBuf> {
        Ok(workspace::cache()?.join("releases").join(self.commit))
    }
}

/// Folder of a built release.
pub(crate) struct PreviousRelease {
    pub(crate) version: &'static str,
    folder: PathBuf,
}

impl PreviousRelease {
    /// Returns the release before this one, built.
    pub(crate) fn latest(progress: Progress) -> Result<Self> {
        let [.., latest] = RELEASES;
        Self::ensure(latest, progress)
    }

    /// Returns the releases from a version on, built.
    pub(crate) fn since(version: &str, progress: Progress) -> Result<Vec<Self>> {
        let releases = RELEASES.into_iter().skip_while(|release| release.version != version);
        releases.map(|release| Self::ensure(release, progress)).collect()
    }

    /// Source tree, with the chart and its values for `up --pods`.
    pub(crate) fn source(&self) -> PathBuf {
        self.folder.join("source")
    }

    /// OCI archive of a program.
    pub(crate) fn image(&self, program: &str) -> PathBuf {
        self.folder.join(format!("images/{program}.tar"))
    }

    pub(crate) fn programs(&self) -> Programs {
        Programs::of_folder(&self.folder.join("target/debug"))
    }

    /// Builds a release, unless the cache has it.
    fn ensure(release: Release, progress: Progress) -> Result<Self> {
        let Release { version, commit, .. } = release;
        let built = Self { version, folder: release.folder()? };
        let folder = &built.folder;
        let lock = fs::create_dir_all(folder.join("images")).and_then(|()| File::open(folder));
        let _lock = lock
            .and_then(|lock| lock.lock().map(|()| lock))
            .with_context(|| format!("cannot lock {}", folder.display()))?;
        let complete = folder.join("complete");
        if !complete.exists() {
            progress.say(&format!("building release {version} in {}, once", folder.display()));
            unpack(workspace::root(), commit, &built.source())?;
            share_dependencies(&built.source(), &release.edits.concat())
                .and_then(|()| built.build(release, progress))
                .with_context(|| format!("cannot build release {version} in {}", folder.display()))?;
            fs::write(&complete, "").with_context(|| format!("cannot write {}", complete.display()))?;
        }
        Ok(built)
    }

    fn build(&self, release: Release, progress: Progress) -> Result<()> {
        let (mut command, target) = (workspace::cargo(&["build"])?, self.folder.join("target"));
        command.current_dir(self.source()).env_remove("CARGO_INCREMENTAL");
        // Only intermediate files go into this tree's folder, so the programs there are not replaced (Cargo
        // reference, "Build Cache"). The crates of the two trees differ in version, and so in their file
        // names.
        command.env("CARGO_BUILD_BUILD_DIR", workspace::target_dir()?).env("CARGO_TARGET_DIR", &target);
        if release.commit == OLDEST.commit {
            let names = ["basalt-control", "basaltd", "basalt-operator"];
            return Programs::of_workspace(command, target.join("debug"), &names, progress).map(drop);
        }
        let names = [&PRODUCT[..], release.more_programs].concat();
        let programs = Programs::of_workspace(command, target.join("debug"), &names, progress)?;
        packages::ensure(FORMER_NODE_TOOLS, &mut |text| progress.say(text))?;
        let images =
            images::of_product(&programs, Architecture::NATIVE, images::REPOSITORY, self.version, progress)?;
        for (program, mut image) in images {
            if program == "basalt-csi" {
                images::add_tools(&mut image, FORMER_NODE_TOOLS)?;
            }
            for (key, value) in [("version", release.version), ("revision", release.commit)] {
                image.labels.insert(format!("org.opencontainers.image.{key}"), value.to_owned());
            }
            image.write(&self.image(program))?;
        }
        Ok(())
    }
}

/// Runs `previous-release`.
pub(crate) fn run() -> Result<()> {
    let progress = Progress::start();
    let latest = PreviousRelease::latest(progress)?;
    PreviousRelease::since(RELEASES[0].version, progress)?;
    PreviousRelease::ensure(OLDEST, progress)?;
    println!("{}", latest.folder.display());
    Ok(())
}

/// Returns a JSON map from each version to the folder that `previous-release` builds it in.
pub(crate) fn folders() -> Result<String> {
    let all = RELEASES.into_iter().chain([OLDEST]).map(|release| Ok((release.version, release.folder()?)));
    Ok(serde_json::to_string(&all.collect::<Result<BTreeMap<_, _>>>()?)?)
}

/// Gives the dependencies of an unpacked release this tree's versions, profile and features.
///
/// The features come from an added member that depends on all of this tree's crates. Cargo unifies features
/// over the members of a `--workspace` build (Cargo reference, "Feature unification"), and compiles only what
/// the named programs need. It warns about crates without a library, but their features count too.
fn share_dependencies(source: &Path, edits: &[(&str, &str)]) -> Result<()> {
    fs::copy(workspace::root().join("Cargo.lock"), source.join("Cargo.lock"))?;
    fs::write(source.join(".cargo/config.toml"), PROFILE)?;
    let mut manifest = fs::read_to_string(source.join("Cargo.toml"))?;
    for (old, new) in edits.iter().chain(&[("members = [", r#"members = ["features","#)]) {
        ensure!(manifest.contains(old), "its Cargo.toml lacks `{old}`");
        manifest = manifest.replace(old, new);
    }
    fs::write(source.join("Cargo.toml"), manifest)?;
    let mut member = "[package]\nname = \"features\"\nedition = \"2024\"\n[dependencies]\n".to_owned();
    for package in Metadata::load()?.members() {
        let path = serde_json::to_string(&workspace::root().join(package.folder()))?;
        member += &format!("{}.path = {path}\n", package.name);
    }
    let folder = source.join("features");
    fs::create_dir_all(folder.join("src"))?;
    fs::write(folder.join("src/lib.rs"), "")?;
    Ok(fs::write(folder.join("Cargo.toml"), member)?)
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
    let mut archive = tar::Archive::new(archive.stdout.as_slice());
    // With the commit's times, cargo would take the build of another tree of that version for this one's.
    archive.set_preserve_mtime(false);
    archive.unpack(folder).with_context(|| format!("cannot fill {}", folder.display()))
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
