//! Comparison of the public crates with a release, by cargo-semver-checks.
//!
//! The tool gets finished rustdoc JSON. Left to itself, it would check the dependencies anew for each crate
//! and each side, and skip unpublished packages that are not named (cargo-semver-checks 0.51.0,
//! `Check::check_release`). Here both trees share one target folder, so the dependencies are checked once.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};

use crate::progress::Progress;
use crate::{previous_release, tools, workspace};

/// Crates that other programs use: the name without `basalt-`, and the folder.
pub(crate) const PUBLIC_CRATES: [(&str, &str); 3] =
    [("crds", "crds"), ("client", "controlplane/client"), ("files", "dataplane/block/files")];
/// Commit of release 0.2.0.
const BASELINE: &str = "b761c91c0ef381648c11b59b7bf891115baa6972";
/// Flags that the tool itself gives rustdoc (`EXTRA_RUSTDOCFLAGS` in its source).
const RUSTDOC_FLAGS: &str = "-Z unstable-options --document-private-items --document-hidden-items --output-format=json --cap-lints=allow";

/// Runs `check-semver`.
pub(crate) fn check() -> Result<()> {
    let progress = Progress::start();
    let target = workspace::target_dir()?.join("semver");
    let released = target.join("source");
    previous_release::unpack(workspace::root(), BASELINE, &released)?;
    // With this tree's resolver, the dependencies get the same features on both sides.
    let manifest = released.join("Cargo.toml");
    fs::read_to_string(&manifest)
        .and_then(|text| fs::write(&manifest, text.replace(r#"resolver = "1""#, r#"resolver = "3""#)))
        .with_context(|| format!("cannot change {}", manifest.display()))?;
    describe(&released, &target, "baseline")?;
    describe(workspace::root(), &target, "current")?;

    let tool = tools::semver_checks(&mut |text| progress.say(text))?;
    let mut failed = Vec::new();
    for (name, _) in PUBLIC_CRATES {
        let package = format!("basalt-{name}");
        let mut command = workspace::command(&tool)?;
        command.args(["semver-checks", "--release-type", "minor", "--package", &package]);
        for side in ["baseline", "current"] {
            command.arg(format!("--{side}-rustdoc")).arg(description(&target, side, name));
        }
        if !command.status().context("cannot run cargo-semver-checks")?.success() {
            failed.push(package);
        }
    }
    ensure!(
        failed.is_empty(),
        "cargo-semver-checks refuses {}; docs/develop/public-types.md says how to change a released type",
        failed.join(", ")
    );
    Ok(())
}

/// Writes the rustdoc JSON of a tree's public crates.
fn describe(tree: &Path, target: &Path, side: &str) -> Result<()> {
    let mut doc = workspace::cargo(&["doc", "--locked", "--no-deps", "--lib"])?;
    doc.args(PUBLIC_CRATES.map(|(name, _)| format!("--package=basalt-{name}"))).current_dir(tree);
    // JSON output is unstable. Build scripts watch RUSTC_BOOTSTRAP, so no other build shares this folder.
    doc.env("CARGO_TARGET_DIR", target).env("RUSTC_BOOTSTRAP", "1").env("RUSTDOCFLAGS", RUSTDOC_FLAGS);
    ensure!(doc.status().context("cannot run cargo")?.success(), "cargo doc failed in {}", tree.display());
    for (name, _) in PUBLIC_CRATES {
        // Both trees write this path. The file is moved, so that one side is never taken for the other.
        let written = target.join(format!("doc/basalt_{name}.json"));
        fs::rename(&written, description(target, side, name))
            .with_context(|| format!("cannot move {}", written.display()))?;
    }
    Ok(())
}

fn description(target: &Path, side: &str, name: &str) -> PathBuf {
    target.join(format!("{side}-{name}.json"))
}
