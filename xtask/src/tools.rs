//! Programs from outside that the tests need.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use basalt_kube::packages::{self, Requirement};
use basalt_kube::{CondaEnvironment, GoProgram, Nodes, Source};

use crate::progress::Progress;
use crate::{images, python, workspace};

const NEXTEST: &str = "0.9.132";
const ACTIONLINT: &str = "1.7.12";
const DENY: &str = "0.19.0";
const CONDA: CondaEnvironment =
    CondaEnvironment(&["cargo-nextest=0.9.132", "cargo-deny=0.19.0", "actionlint=1.7.12"]);
const PACKAGES: &[Requirement] = &[
    Requirement { program: "shellcheck", package: "shellcheck" },
    Requirement { program: "ip", package: "iproute2" },
    Requirement { program: "nft", package: "nftables" },
    Requirement { program: "setfacl", package: "acl" },
    Requirement { program: "setfattr", package: "attr" },
    Requirement { program: "promtool", package: "prometheus" },
];

/// Installs the tools of unit tests and lints.
pub(crate) fn install() -> Result<()> {
    let progress = Progress::start();
    let say = &mut |text: &str| progress.say(text);
    // The unit tests of `import` and `export` run the programs of their image.
    packages::ensure(&[PACKAGES, images::transfer::TOOLS].concat(), say)?;
    folder(say)?;
    python::ensure(say)?;
    if basalt_kube::s3::SEAWEEDFS.is_available() {
        basalt_kube::s3::SEAWEEDFS.ensure(say)?;
    }
    basalt_kube::Kubernetes::ensure(say)?;
    basalt_kube::helm(say)?;
    Ok(())
}

/// Installs and builds what clusters with a CSI driver and with pods need.
pub(crate) fn fixture() -> Result<()> {
    let progress = Progress::start();
    let say = &mut |text: &str| progress.say(text);
    packages::ensure(&images::requirements(), say)?;
    let kubernetes = Nodes::ensure(Source::preferred()?, say)?;
    basalt_kube::helm(say)?;
    GoProgram::CSI_SANITY.ensure(say)?;
    progress.say(&format!("Kubernetes is in {}", kubernetes.folder().display()));
    Ok(())
}

/// Builds Kubernetes as on a machine without conda-forge. `go vet` needs the same packages compiled.
pub(crate) fn from_go_modules() -> Result<()> {
    let progress = Progress::start();
    Nodes::ensure(Source::Go, &mut |text| progress.say(text))?;
    workspace::output(basalt_kube::go("vet").arg("./...")).map(drop)
}

/// Checks the licences and sources of all dependencies against `deny.toml`.
pub(crate) fn check_licences() -> Result<()> {
    let mut deny = workspace::command(path("cargo-deny")?)?;
    let status =
        deny.args(["--locked", "check", "licenses", "sources"]).status().context("cannot run cargo-deny")?;
    ensure!(status.success(), "deny.toml does not allow the licence or source of a dependency");
    Ok(())
}

/// Returns the path of `cargo-nextest`, `cargo-deny` or `actionlint`.
pub(crate) fn path(name: &str) -> Result<PathBuf> {
    Ok(folder(&mut |_| ())?.join(name))
}

/// Returns the folder of the tools, and installs them first if need be: from where Kubernetes comes, else
/// from their sources.
fn folder(say: &mut dyn FnMut(&str)) -> Result<PathBuf> {
    if Source::preferred()? == Source::Conda {
        return Ok(CONDA.ensure(say)?);
    }
    let prefix =
        workspace::cache()?.join(format!("tools/nextest-{NEXTEST}-deny-{DENY}-actionlint-{ACTIONLINT}"));
    install_crates(&prefix, &[("cargo-nextest", NEXTEST), ("cargo-deny", DENY)], say)?;
    let bin = prefix.join("bin");
    let mut actionlint = workspace::command("go")?;
    actionlint.args(["install", &format!("github.com/rhysd/actionlint/cmd/actionlint@v{ACTIONLINT}")]);
    build_once(&bin.join("actionlint"), actionlint.env("GOBIN", &bin), say)?;
    Ok(bin)
}

/// Builds the programs of crates, each given by name and version, without optimisation.
fn install_crates(prefix: &Path, crates: &[(&str, &str)], say: &mut dyn FnMut(&str)) -> Result<()> {
    let (bin, build) = (prefix.join("bin"), prefix.join("build"));
    for (name, version) in crates {
        let mut install =
            workspace::cargo(&["install", "--locked", "--debug", "--config=profile.dev.debug=false"])?;
        install.arg(format!("{name}@{version}")).arg("--root").arg(prefix).env("CARGO_TARGET_DIR", &build);
        build_once(&bin.join(name), &mut install, say)?;
    }
    if build.exists() {
        fs::remove_dir_all(&build).with_context(|| format!("cannot remove {}", build.display()))?;
    }
    Ok(())
}

fn build_once(program: &Path, command: &mut Command, say: &mut dyn FnMut(&str)) -> Result<()> {
    if !program.is_file() {
        say(&format!("building {} (once; up to minutes)", program.display()));
        let status = command.status().with_context(|| format!("cannot run {command:?}"))?;
        ensure!(status.success(), "building {} failed", program.display());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_sources_have_the_same_versions() {
        assert_eq!(
            CONDA.0,
            [
                format!("cargo-nextest={NEXTEST}"),
                format!("cargo-deny={DENY}"),
                format!("actionlint={ACTIONLINT}")
            ]
        );
    }
}
