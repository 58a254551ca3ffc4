//! Builds of the product's programs.

use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use basalt_kube::packages::{self, Requirement};

use crate::architecture::Architecture;
use crate::progress::Progress;
use crate::workspace::{self, cargo, foreign_target_dir, target_dir};

/// Environment variable with a folder of built programs. `up` runs those and builds none.
pub(crate) const PROGRAMS_ENV: &str = "BASALT_PROGRAMS";
/// Programs that users run.
pub(crate) const PRODUCT: [&str; 6] =
    ["basalt-control", "basaltd", "basalt-operator", "kubectl-basalt", "basalt-csi", "basalt-initiator"];
/// Programs of a release: [`PRODUCT`], and the one that makes certificates without Kubernetes.
pub(crate) const RELEASED: [&str; 7] = {
    let [control, daemon, operator, plugin, csi, initiator] = PRODUCT;
    [control, daemon, operator, plugin, csi, initiator, "basalt-certificates"]
};
/// Programs of a cluster without pods.
pub(crate) const CLUSTER: [&str; 5] =
    ["basalt-control", "basaltd", "basalt-operator", "kubectl-basalt", "basalt-certificates"];
/// Cargo arguments that choose the packages of the shipped programs. Without the rest of the workspace, no
/// test turns on a feature for them. Every shipped build names all, so that their features never differ.
pub(crate) const SHIPPED: [&str; 7] = [
    "--package=basalt-certificates",
    "--package=basalt-cli",
    "--package=basalt-controller",
    "--package=basalt-csi",
    "--package=basalt-daemon",
    "--package=basalt-initiator",
    "--package=basalt-server",
];
/// Debian packages that every build of the programs needs.
pub(crate) const BUILD_REQUIREMENTS: &[Requirement] = &[
    Requirement { program: "pkg-config", package: "pkg-config" },
    Requirement { program: "/usr/include/openssl/ssl.h", package: "libssl-dev" },
];
/// Least time between two lines about a build.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);

/// Folder of built programs.
#[derive(Clone, Debug)]
pub(crate) struct Programs {
    dir: PathBuf,
}

impl Programs {
    /// Returns programs for `up`: those of [`PROGRAMS_ENV`], else optimised ones, else those that are
    /// quickest to build.
    pub(crate) fn for_up(names: &[&str], release: bool, progress: Progress) -> Result<Self> {
        if release {
            return Self::shipped(Architecture::NATIVE, names, progress);
        }
        match Self::given() {
            Some(programs) => Ok(programs),
            None => Self::of_workspace(cargo(&["build"])?, target_dir()?.join("debug"), names, progress),
        }
    }

    /// Returns the programs that [`PROGRAMS_ENV`] names.
    pub(crate) fn given() -> Option<Self> {
        let dir = std::env::var_os(PROGRAMS_ENV).filter(|dir| !dir.is_empty())?;
        std::path::absolute(dir).ok().map(|dir| Self { dir })
    }

    /// Returns the programs in a folder.
    pub(crate) fn of_folder(dir: &Path) -> Self {
        Self { dir: dir.to_owned() }
    }

    /// Builds all programs as the tests run them.
    pub(crate) fn build() -> Result<Self> {
        Self::for_tests(&[&RELEASED[..], &["basalt-figures"]].concat())
    }

    /// Builds some programs as the tests run them.
    pub(crate) fn for_tests(names: &[&str]) -> Result<Self> {
        let command = cargo(&["build", "--profile=test"])?;
        Self::of_workspace(command, target_dir()?.join("debug"), names, Progress::start())
    }

    /// Builds the product for development. For another architecture it is not optimised at all.
    pub(crate) fn build_for(architecture: Architecture) -> Result<Self> {
        if architecture == Architecture::NATIVE {
            return Self::build();
        }
        let target = foreign_target_dir(architecture)?;
        let command = architecture.cargo(&["build"], &target, &[])?;
        Self::of_workspace(
            command,
            target.join(architecture.target()).join("debug"),
            &PRODUCT,
            Progress::start(),
        )
    }

    /// Builds programs as they are shipped: optimised, and without code for tests.
    pub(crate) fn shipped(architecture: Architecture, names: &[&str], progress: Progress) -> Result<Self> {
        Self::optimised(architecture, &SHIPPED, names, progress)
    }

    /// Builds programs optimised. No path of this machine is in them, so that equal sources give equal bytes.
    pub(crate) fn optimised(
        architecture: Architecture,
        packages: &[&str],
        names: &[&str],
        progress: Progress,
    ) -> Result<Self> {
        // A folder of its own: other flags make other artefacts of every crate.
        let target = target_dir()?.join("product");
        let home = std::env::var_os("CARGO_HOME")
            .map(PathBuf::from)
            .or_else(|| Some(std::env::home_dir()?.join(".cargo")))
            .context("set HOME or CARGO_HOME")?;
        let folders = [(workspace::root(), "/source"), (&home, "/cargo"), (&target, "/target")];
        let flags = folders.map(|(from, to)| format!("--remap-path-prefix={}={to}", from.display()));
        let build = ["build", "--release", "--config=profile.release.debug=false"];
        let command = architecture.cargo(&[&build[..], packages].concat(), &target, &flags)?;
        Self::built(command, target.join(architecture.target()).join("release"), names, progress)
    }

    /// Runs a development build. Chosen from the whole workspace, all such builds have the same features of
    /// their dependencies, and share them.
    pub(crate) fn of_workspace(
        mut command: Command,
        dir: PathBuf,
        names: &[&str],
        progress: Progress,
    ) -> Result<Self> {
        command.arg("--workspace");
        Self::built(command, dir, names, progress)
    }

    /// Runs a build, and shows its progress and its diagnostics.
    fn built(mut command: Command, dir: PathBuf, names: &[&str], progress: Progress) -> Result<Self> {
        packages::ensure(BUILD_REQUIREMENTS, &mut |text| progress.say(text))?;
        progress.say(&format!("building {}", names.join(", ")));
        command.args(names.iter().map(|name| format!("--bin={name}")));
        let bar = [("CARGO_TERM_PROGRESS_WHEN", "always"), ("CARGO_TERM_PROGRESS_WIDTH", "160")];
        command.envs(bar).env("CARGO_TERM_COLOR", "never");
        let mut child = command.stderr(Stdio::piped()).spawn().context("cannot run cargo")?;
        let mut reported = Instant::now();
        // Cargo ends each drawing of its bar with a carriage return.
        for text in BufReader::new(child.stderr.take().context("cargo has no output")?).split(b'\r') {
            for line in String::from_utf8_lossy(&text?).replace("\x1b[K", "").lines() {
                match CargoLine::of(line) {
                    CargoLine::Bar(state) if reported.elapsed() >= REPORT_INTERVAL => {
                        progress.say(&state);
                        reported = Instant::now();
                    }
                    CargoLine::Bar(_) | CargoLine::Routine => {}
                    CargoLine::Diagnostic => eprintln!("{line}"),
                }
            }
        }
        ensure!(child.wait()?.success(), "building the product's programs failed");
        Ok(Self { dir })
    }

    pub(crate) fn folder(&self) -> &Path {
        &self.dir
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.join(name)
    }
}

/// Line of cargo's standard error.
#[derive(Debug, PartialEq, Eq)]
enum CargoLine {
    /// Progress bar, in words.
    Bar(String),
    Routine,
    Diagnostic,
}

impl CargoLine {
    fn of(line: &str) -> Self {
        let line = line.trim();
        let (verb, rest) = line.split_once(' ').unwrap_or((line, ""));
        let count = rest.split_once("] ").and_then(|(_, count)| count.split_once('/'));
        match (verb, count) {
            ("Building", Some((done, rest))) => Self::Bar(format!("building: {} of {rest}", done.trim())),
            ("Downloading", _) => Self::Bar(format!("downloading {rest}")),
            ("" | "Building" | "Compiling" | "Downloaded" | "Fetch" | "Finished" | "Updating", _) => {
                Self::Routine
            }
            _ => Self::Diagnostic,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_build_shows_how_far_it_is_and_its_errors_and_no_line_per_crate() {
        let bar = CargoLine::of("    Building [=====>      ] 210/456: tonic, k8s-openapi      ");
        assert_eq!(bar, CargoLine::Bar("building: 210 of 456: tonic, k8s-openapi".to_owned()));
        assert_eq!(CargoLine::of("   Compiling tonic v0.14.9"), CargoLine::Routine);
        for line in
            ["error[E0432]: unresolved import", "    Blocking waiting for file lock on build directory"]
        {
            assert_eq!(CargoLine::of(line), CargoLine::Diagnostic);
        }
    }
}
