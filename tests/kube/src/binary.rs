//! Build and cache of the Go programs. All come from one module with one set of flags, so each package is compiled once.

use std::fs::{self, File};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::process::Command;

use sha2::{Digest, Sha256};

use crate::Error;

/// Environment variable that names the folder of cached builds; without it, `$HOME/.cache/basalt`.
pub const CACHE_ENV: &str = "BASALT_CACHE";

/// Kubernetes version that `go.mod` pins; the programs report it as their own.
const KUBERNETES_VERSION: &str = "v1.34.4";
/// Flags for a quick build: no debug information, and inlining only of the standard library.
const BUILD_FLAGS: [&str; 4] =
    ["-trimpath", "-buildvcs=false", "-gcflags=all=-dwarf=false -l", "-gcflags=std=-dwarf=false"];

/// Static program of the module in `go/`, by its package.
#[derive(Clone, Copy, Debug)]
pub struct GoProgram(&'static str);

impl GoProgram {
    /// Helm 4.
    pub const HELM: Self = Self("helm.sh/helm/v4/cmd/helm");
    /// Conformance test of CSI drivers.
    pub const CSI_SANITY: Self = Self("github.com/kubernetes-csi/csi-test/v5/cmd/csi-sanity");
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
    pub const NODES: Self = Self("./kube-nodes");
    /// Programs that tests need beside the apiserver and the sidecars.
    pub const TOOLS: [Self; 5] =
        [Self::NODES, Self::HELM, Self::SNAPSHOT_CONTROLLER, Self::CSI_SANITY, Self::RECORDS];
    const FIXTURE: Self = Self("./kube-fixture");

    /// File name of the program.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.0.rsplit('/').next().unwrap_or(self.0)
    }

    /// Returns the cached program, built first if its sources have changed or it was never built. `say` gets a line per slow step.
    ///
    /// Two processes that ask at the same time build once. A cold build takes minutes and fetches Go modules.
    ///
    /// # Errors
    /// [`Error::NoGo`] and [`Error::Build`] when it cannot be built, [`Error::NoCache`] and [`Error::File`] when there is no place for it.
    pub fn ensure(self, say: &mut dyn FnMut(&str)) -> Result<PathBuf, Error> {
        let cache = cache_root()?.join("kube");
        let dir = cache.join(self.fingerprint(&module())?);
        let program = dir.join(self.name());
        if program.is_file() {
            return Ok(program);
        }
        fs::create_dir_all(&dir).map_err(Error::file("creating", &dir))?;
        // One lock for all programs: builds side by side would each compile the packages that they share.
        let lock_path = cache.join("lock");
        let lock = File::create(&lock_path).map_err(Error::file("creating", &lock_path))?;
        lock.lock().map_err(Error::file("locking", &lock_path))?;
        if !program.is_file() {
            say(&format!("building {} from Go modules (once; up to minutes)", self.name()));
            self.build(&program)?;
        }
        Ok(program)
    }

    fn build(self, program: &Path) -> Result<(), Error> {
        let log_path = program.with_extension("log");
        let log = File::create(&log_path).map_err(Error::file("creating", &log_path))?;
        let unfinished = program.with_extension("unfinished");
        let status = Command::new("go")
            .arg("build")
            .args(BUILD_FLAGS)
            .args(["-ldflags", &linker_flags(), "-o"])
            .arg(&unfinished)
            .arg(self.0)
            // The compiler trades memory for time: it collects garbage less often.
            .envs([("CGO_ENABLED", "0"), ("GOGC", "400")])
            .current_dir(module())
            .stderr(log)
            .status()
            .map_err(Error::NoGo)?;
        if !status.success() {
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
        let mut hash = Sha256::new_with_prefix(BUILD_FLAGS.concat() + &linker_flags());
        for path in sources {
            hash.update(fs::read(&path).map_err(Error::file("reading", &path))?);
        }
        Ok(hex::encode(&hash.finalize()[..8]))
    }
}

/// Built program that holds etcd, kube-apiserver and kubectl.
#[derive(Clone, Debug)]
pub struct Binary {
    program: PathBuf,
}

impl Binary {
    /// Returns the cached program, built first if need be.
    ///
    /// # Errors
    /// As [`GoProgram::ensure`].
    pub fn ensure(say: &mut dyn FnMut(&str)) -> Result<Self, Error> {
        let binary = Self { program: GoProgram::FIXTURE.ensure(say)? };
        match std::os::unix::fs::symlink(GoProgram::FIXTURE.name(), binary.kubectl()) {
            Err(error) if error.kind() != ErrorKind::AlreadyExists => {
                Err(Error::file("linking", &binary.kubectl())(error))
            }
            _ => Ok(binary),
        }
    }

    /// Path of the program; its first argument names the component.
    #[must_use]
    pub fn program(&self) -> PathBuf {
        self.program.clone()
    }

    /// Command of kubectl, which has the apiserver's version.
    #[must_use]
    pub fn kubectl(&self) -> PathBuf {
        self.program.with_file_name("kubectl")
    }
}

/// Folder of cached builds: `$BASALT_CACHE`, else `$HOME/.cache/basalt`.
///
/// # Errors
/// [`Error::NoCache`] when neither variable is set.
pub fn cache_root() -> Result<PathBuf, Error> {
    let set = |name: &str| std::env::var_os(name).filter(|value| !value.is_empty());
    set(CACHE_ENV)
        .map(PathBuf::from)
        .or_else(|| set("HOME").map(|home| Path::new(&home).join(".cache/basalt")))
        .ok_or(Error::NoCache)
}

/// Folder of the Go module.
pub(crate) fn module() -> PathBuf {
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
        assert!(linker_flags().contains("-X k8s.io/component-base/version.gitMinor=34"));
    }
}
