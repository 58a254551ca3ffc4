//! Build and cache of the Go programs. All come from one module with one set of flags, so each package is
//! compiled once.

use std::fs::{self, File};
use std::io::{BufRead, BufReader, ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use crate::{Error, cache};

/// Kubernetes version that `go.mod` pins; the programs report it as their own.
pub(crate) const KUBERNETES_VERSION: &str = "v1.34.4";
/// Oldest Go that builds the module: the `go` line of `go.mod`.
const GO_VERSION: &str = "1.25.5";
/// Module with the definitions of VolumeSnapshots.
const SNAPSHOT_CLIENT: &str = "github.com/kubernetes-csi/external-snapshotter/client/v8";
/// Flags for a quick build: no debug information, and inlining only of the standard library.
const BUILD_FLAGS: [&str; 4] =
    ["-trimpath", "-buildvcs=false", "-gcflags=all=-dwarf=false -l", "-gcflags=std=-dwarf=false"];
/// Compiled packages between two lines of progress.
const PACKAGES_PER_REPORT: usize = 200;

/// Static program of the module in `go/`, by its package.
#[derive(Clone, Copy, Debug)]
pub struct GoProgram(&'static str);

impl GoProgram {
    /// Helm 4.
    pub(crate) const HELM: Self = Self("helm.sh/helm/v4/cmd/helm");
    /// Conformance test of CSI drivers.
    pub const CSI_SANITY: Self = Self("./csi-sanity");
    /// Workload that writes and verifies checksummed records.
    pub const RECORDS: Self = Self("./records");
    /// Sidecars of a CSI controller. The provisioner is a stand-in; the others are upstream's.
    pub const SIDECARS: [Self; 4] = [
        Self("./csi-provisioner"),
        Self("github.com/kubernetes-csi/external-attacher/v4/cmd/csi-attacher"),
        Self("github.com/kubernetes-csi/external-resizer/v2/cmd/csi-resizer"),
        Self("github.com/kubernetes-csi/external-snapshotter/v8/cmd/csi-snapshotter"),
    ];
    /// Controller of VolumeSnapshots.
    pub const SNAPSHOT_CONTROLLER: Self =
        Self("github.com/kubernetes-csi/external-snapshotter/v8/cmd/snapshot-controller");
    /// Controller manager, scheduler, kubelet and proxy.
    pub(crate) const NODES: Self = Self("./kube-nodes");
    /// etcd, apiserver and kubectl.
    pub(crate) const FIXTURE: Self = Self("./kube-fixture");

    /// File name of the program.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.0.rsplit('/').next().unwrap_or(self.0)
    }

    /// Returns the cached program, built first if its sources have changed or it was never built. `say` gets
    /// a line per slow step.
    ///
    /// Two processes that ask at the same time build once. A cold build takes minutes and fetches Go modules.
    ///
    /// # Errors
    /// [`Error::NoGo`] and [`Error::Build`] when it cannot be built, [`Error::NoCache`] and [`Error::File`]
    /// when there is no place for it.
    pub fn ensure(self, say: &mut dyn FnMut(&str)) -> Result<PathBuf, Error> {
        let program = self.path()?;
        if program.is_file() {
            return Ok(program);
        }
        // One lock for all programs: builds side by side would each compile the packages that they share.
        let _lock = cache::lock(&cache::cache_root()?.join("kube/lock"))?;
        if !program.is_file() {
            say(&format!("building {} from Go modules (once; up to minutes)", self.name()));
            self.build(&program, say)?;
        }
        Ok(program)
    }

    /// Returns the folder in which the program has each of `names`. It acts as the component that it is
    /// called as.
    pub(crate) fn ensure_as(self, names: &[&str], say: &mut dyn FnMut(&str)) -> Result<PathBuf, Error> {
        let folder = self.ensure(say)?.with_file_name("");
        for link in names.iter().map(|name| folder.join(name)) {
            if let Err(error) = std::os::unix::fs::symlink(self.name(), &link)
                && error.kind() != ErrorKind::AlreadyExists
            {
                return Err(Error::file("linking", &link)(error));
            }
        }
        Ok(folder)
    }

    pub(crate) fn is_built(self) -> bool {
        self.path().is_ok_and(|path| path.is_file())
    }

    fn path(self) -> Result<PathBuf, Error> {
        Ok(cache::cache_root()?.join("kube").join(self.fingerprint(&module())?).join(self.name()))
    }

    fn build(self, program: &Path, say: &mut dyn FnMut(&str)) -> Result<(), Error> {
        let (log_path, unfinished) = (program.with_extension("log"), program.with_extension("unfinished"));
        let mut log = fs::create_dir_all(program.with_file_name(""))
            .and_then(|()| File::create(&log_path))
            .map_err(Error::file("creating", &log_path))?;
        // This also downloads the modules. A failure shows again in the build.
        let stale = go("list").args(["-deps", "-f={{if .Stale}}.{{end}}", self.0]).output();
        let total = stale.map_err(Error::NoGo)?.stdout.iter().filter(|byte| **byte == b'.').count();
        let mut build = go("build");
        // A compiler with one thread on each core takes an eighth less CPU time than one with several. The
        // number of compilers follows GOMAXPROCS too, unless `-p` gives it (`go help build`).
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        build.env("GOMAXPROCS", "1").arg(format!("-p={cores}"));
        build.args(["-v", "-ldflags", &linker_flags(), "-o"]).arg(&unfinished).arg(self.0);
        let mut child = build.stderr(Stdio::piped()).spawn().map_err(Error::NoGo)?;
        // With `-v`, Go prints a line for each package that it compiles.
        let lines = child.stderr.take().into_iter().flat_map(|pipe| BufReader::new(pipe).lines());
        for (done, line) in (1..).zip(lines.map_while(Result::ok)) {
            writeln!(log, "{line}").map_err(Error::file("writing", &log_path))?;
            if done % PACKAGES_PER_REPORT == 0 {
                say(&format!("building {}: {done} of {total} Go packages", self.name()));
            }
        }
        if !child.wait().map_err(Error::NoGo)?.success() {
            return Err(Error::Build { log: log_path });
        }
        // The program is put in place last: its presence means that the build is complete.
        fs::rename(&unfinished, program).map_err(Error::file("renaming", program))
    }

    /// Hash of the flags, the pinned modules and the program's own sources.
    fn fingerprint(self, module: &Path) -> Result<String, Error> {
        let mut sources = vec![module.join("go.mod"), module.join("go.sum")];
        if let Some(folder) = self.0.strip_prefix("./").map(|name| module.join(name)) {
            for entry in fs::read_dir(&folder).map_err(Error::file("listing", &folder))? {
                sources.push(entry.map_err(Error::file("listing", &folder))?.path());
            }
        }
        sources.sort();
        let mut inputs = (BUILD_FLAGS.concat() + &linker_flags()).into_bytes();
        for path in sources {
            inputs.extend(fs::read(&path).map_err(Error::file("reading", &path))?);
        }
        Ok(cache::short_hash(inputs))
    }
}

/// Makes a command of Go in the module, with the flags of all its builds.
#[must_use]
pub fn go(subcommand: &str) -> Command {
    let mut command = Command::new("go");
    command.arg(subcommand).args(BUILD_FLAGS).current_dir(module()).stdin(Stdio::null());
    // The compiler trades memory for time: it collects garbage less often.
    command.envs([("CGO_ENABLED", "0"), ("GOGC", "400")]);
    command
}

/// Returns a line with the remedy if the machine has no Go that builds the module.
#[must_use]
pub fn missing_toolchain() -> Option<String> {
    // In the module, an older Go switches to a toolchain that is new enough, or fails (go.dev/doc/toolchain).
    let listed = Command::new("go").args(["list", "-m"]).current_dir(module()).output();
    let works = listed.is_ok_and(|output| output.status.success());
    (!works).then(|| format!("Go {GO_VERSION} or newer: install it from go.dev/dl and put it on the PATH"))
}

/// Returns the folder with the definitions of VolumeSnapshots, and downloads their module first if need be.
pub(crate) fn snapshot_definitions() -> Result<PathBuf, Error> {
    let go =
        |args: &[&str]| crate::run(Command::new("go").args(args).arg(SNAPSHOT_CLIENT).current_dir(module()));
    go(&["mod", "download"])?;
    Ok(Path::new(go(&["list", "-m", "-f={{.Dir}}"])?.trim()).join("config/crd"))
}

/// Folder of the Go module.
fn module() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("go")
}

/// Stamps the version as Kubernetes' own build does: clients and feature gates read it.
fn linker_flags() -> String {
    let mut flags = String::from("-s -w");
    let numbers: Vec<&str> = KUBERNETES_VERSION.trim_start_matches('v').split('.').collect();
    for package in ["k8s.io/component-base/version", "k8s.io/client-go/pkg/version"] {
        for (name, value) in [
            ("gitVersion", KUBERNETES_VERSION),
            ("gitMajor", numbers[0]),
            ("gitMinor", numbers[1]),
            ("gitTreeState", "clean"),
        ] {
            flags.push_str(&format!(" -X {package}.{name}={value}"));
        }
    }
    // Helm's Makefile stamps these; `helm lint` and `helm template` take them for the cluster's version.
    for package in ["helm.sh/helm/v4/pkg/chart/common", "helm.sh/helm/v4/pkg/chart/v2/lint/rules"] {
        flags.push_str(&format!(" -X {package}.k8sVersionMinor={}", numbers[1]));
    }
    flags
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_program_is_built_again_after_a_change_of_its_own_sources_or_of_the_modules() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("records")).unwrap();
        fs::write(dir.path().join("go.sum"), "").unwrap();
        let after = |file: &str, text: &str| {
            fs::write(dir.path().join(file), text).unwrap();
            [GoProgram::RECORDS, GoProgram::HELM].map(|program| program.fingerprint(dir.path()).unwrap())
        };
        let (first, edited, updated) =
            (after("go.mod", "1"), after("records/new.go", "2"), after("go.mod", "3"));
        assert!(edited[0] != first[0] && edited[1] == first[1]);
        assert!(updated[0] != edited[0] && updated[1] != edited[1]);
    }

    #[test]
    fn the_version_is_the_one_in_go_mod() {
        let manifest = fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("go/go.mod")).unwrap();
        assert!(manifest.contains(&format!("k8s.io/kubernetes {KUBERNETES_VERSION}\n")));
        assert!(manifest.contains(&format!("\ngo {GO_VERSION}\n")));
        assert!(linker_flags().contains("-X k8s.io/component-base/version.gitMinor=34"));
    }
}
