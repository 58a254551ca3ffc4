//! A real Kubernetes for tests and for `xtask up`.
//!
//! [`Kubernetes::ensure`] gets the programs once, from conda-forge or from the Go module in `go/`, and keeps
//! them in the cache. [`Layout::prepare`] makes certificates, picks ports and writes a kubeconfig into a
//! folder; [`Fixture`] runs the two processes on top of a layout and stops them when it is dropped. Another
//! supervisor can take the command lines from [`Layout::etcd`] and [`Layout::apiserver`] instead.
//!
//! All ports are on loopback. No pods run: there are no nodes, no kubelet and no controllers, so owner
//! references are not collected. etcd does not sync to disk. Begin reading at [`Fixture::start`].
//!
//! [`Nodes`] is the larger cluster, in which pods do run: a control plane and three nodes, each in namespaces
//! of its own.

mod cache;
mod conda;
mod fixture;
mod go;
mod kubernetes;
mod layout;
mod machine;
mod nodes;
pub mod packages;
mod pki;
mod ports;
mod relay;
pub mod s3;

pub use basalt_launcher::CACHE_ENV;
pub use cache::cache_root;
pub use conda::CondaEnvironment;
pub use fixture::{Fixture, READY_DEADLINE};
pub use go::{GoProgram, go, missing_toolchain};
pub use kubernetes::{Kubernetes, SOURCE_ENV, Source, helm};
pub use layout::{Component, Layout};
pub use nodes::Nodes;
pub use ports::{free_ports, is_free_port};

use std::path::{Path, PathBuf};
use std::process::Command;

/// Flags of `kubectl wait`, one run for each, after which a new definition (CRD) is served.
///
/// `--for=condition` alone fails at once while the conditions are still `null` (kubectl 0.34,
/// `pkg/cmd/wait/condition.go`). The apiserver writes the first ones together with the accepted names.
pub const DEFINITION_WAITS: [&str; 2] =
    ["--for=jsonpath={.status.acceptedNames.listKind}", "--for=condition=Established"];

/// Error at the build, the preparation or the start of the fixture.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// No folder for the cache: neither `BASALT_CACHE` nor `HOME` is set.
    #[error(transparent)]
    NoCache(std::io::Error),
    /// Missing programs that cannot be installed.
    #[error("{missing} missing, and this is not a Debian with root: install the packages {packages}")]
    Missing {
        /// Programs.
        missing: String,
        /// Debian packages that hold them.
        packages: String,
    },
    /// Failure of apt-get.
    #[error("apt-get {arguments} failed: {said}")]
    Apt {
        /// Arguments of apt-get.
        arguments: String,
        /// Its standard error.
        said: String,
    },
    /// Value of [`SOURCE_ENV`] that names no source.
    #[error("{0:?} is no source of Kubernetes' programs: set {SOURCE_ENV} to conda or go, or leave it unset")]
    UnknownSource(String),
    /// No package manager for conda-forge.
    #[error("micromamba, mamba or conda, for the programs from conda-forge: put one of them on the PATH")]
    NoConda,
    /// Installation from conda-forge that failed.
    #[error(
        "{manager} cannot install from conda-forge; with {SOURCE_ENV}=go the programs are built instead. It said:\n{said}"
    )]
    Conda {
        /// Package manager.
        manager: &'static str,
        /// Its standard error.
        said: String,
    },
    /// Go that cannot be run.
    #[error("cannot run `go` to build the Kubernetes fixture; install Go 1.25.5 or newer and put it on PATH")]
    NoGo(#[source] std::io::Error),
    /// Build that Go refused.
    #[error("building the Kubernetes fixture failed; the compiler's words are in {log}")]
    Build {
        /// Path of the compiler's output.
        log: PathBuf,
    },
    /// File or folder that could not be read, written or locked.
    #[error("{path}: {action} failed")]
    File {
        /// Action that failed.
        action: &'static str,
        /// File or folder.
        path: PathBuf,
        /// Error of the operating system.
        source: std::io::Error,
    },
    /// Certificate that could not be made.
    #[error("making certificates for the apiserver failed")]
    Certificate(#[from] rcgen::Error),
    /// Too few free ports on loopback.
    #[error("no {wanted} free ports on 127.0.0.1 between {first} and {last}")]
    NoPorts {
        /// Ports that were asked for.
        wanted: usize,
        /// First port that was tried.
        first: u16,
        /// Last port that was tried.
        last: u16,
    },
    /// Process that did not start.
    #[error("starting {program} failed")]
    Start {
        /// Program.
        program: String,
        /// Error of the operating system.
        source: std::io::Error,
    },
    /// Process that ended while its start was awaited.
    #[error("{name} ended with {status} while it was starting; the last lines of {log}:\n{tail}")]
    Ended {
        /// Component.
        name: &'static str,
        /// Exit status.
        status: std::process::ExitStatus,
        /// Path of its log.
        log: PathBuf,
        /// End of the log.
        tail: String,
    },
    /// Command that ran and failed.
    #[error("{command} failed: {said}")]
    Command {
        /// Command line.
        command: String,
        /// Its standard error.
        said: String,
    },
    /// Node or control plane that does not start, run or end.
    #[error("{dir} {problem}; the last lines of {log}:\n{tail}")]
    Machine {
        /// Folder of the machine.
        dir: PathBuf,
        /// Its state.
        problem: &'static str,
        /// Path of its log.
        log: PathBuf,
        /// End of the log.
        tail: String,
    },
    /// Apiserver that did not become ready in time.
    #[error("the apiserver was not ready after {seconds} s; the last lines of {log}:\n{tail}")]
    NotReady {
        /// Time that it had.
        seconds: u64,
        /// Path of the apiserver's log.
        log: PathBuf,
        /// End of the log.
        tail: String,
    },
}

impl Error {
    fn start(command: &Command) -> impl FnOnce(std::io::Error) -> Self {
        |source| Self::Start { program: command.get_program().display().to_string(), source }
    }

    fn file(action: &'static str, path: &Path) -> impl FnOnce(std::io::Error) -> Self {
        let path = path.to_owned();
        move |source| Self::File { action, path, source }
    }
}

/// Runs a command that must succeed, and returns its output.
fn run(command: &mut Command) -> Result<String, Error> {
    let output = command.output().map_err(Error::start(command))?;
    if !output.status.success() {
        let said = String::from_utf8_lossy(&output.stderr).trim().to_owned();
        return Err(Error::Command { command: format!("{command:?}"), said });
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}
