//! End-to-end tests: the tools with which they drive Basalt from outside.
//!
//! [`packages`] installs the Debian packages that a test needs, [`process`] runs programs with a limit,
//! [`guest`] boots a Linux guest and runs a script in it, [`cluster`] is a whole development cluster,
//! [`fabric`] one whose links can fail, [`prometheus`] scrapes it, [`promtool`] checks its metrics, and
//! [`dashboards`] reads the queries of Grafana. The tests themselves are in `tests/`; they drive the
//! product's programs from outside, with its client and NVMe host libraries. `cargo test` leaves them out,
//! because they need programs that are built and, some, root; `cargo xtask test` runs them.

pub mod cluster;
pub mod control_plane;
pub mod dashboards;
pub mod fabric;
pub mod guest;
pub mod harness;
pub mod http;
pub mod mounts;
pub mod packages;
pub mod pods;
pub mod process;
pub mod programs;
pub mod prometheus;
pub mod promtool;
pub mod warnings;

use std::path::{Path, PathBuf};

/// Error in the surroundings of a test; faults of the product are never one of these.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// No folder for cached builds, or a package that cannot be installed.
    #[error(transparent)]
    Machine(#[from] basalt_kube::Error),
    /// No folder of the product's programs.
    #[error("{} does not name the folder of the built programs", programs::PROGRAMS_ENV)]
    NoPrograms,
    /// Program that could not be run.
    #[error("cannot run {program}")]
    Run {
        /// Program.
        program: String,
        /// Error of the operating system.
        source: std::io::Error,
    },
    /// Program that ran and failed.
    #[error("{program} failed: {message}")]
    Failed {
        /// Program.
        program: String,
        /// Output of the program, or the place where that is.
        message: String,
    },
    /// File that could not be read, written or locked.
    #[error("{path}: {action} failed")]
    File {
        /// Action that failed.
        action: &'static str,
        /// File.
        path: PathBuf,
        /// Error of the operating system.
        source: std::io::Error,
    },
    /// Guest that took too long.
    #[error("the guest was not done after {seconds} s; its console is in {job}")]
    Deadline {
        /// Time that it had.
        seconds: u64,
        /// Folder with its console.
        job: PathBuf,
    },
    /// Guest that ended before its script.
    #[error("the guest gave no status ({ended}); its console is in {job}")]
    NoStatus {
        /// End of QEMU.
        ended: String,
        /// Folder with its console.
        job: PathBuf,
    },
}

impl Error {
    fn file(action: &'static str, path: &Path) -> impl FnOnce(std::io::Error) -> Self {
        let path = path.to_owned();
        move |source| Self::File { action, path, source }
    }

    fn run(program: &str) -> impl FnOnce(std::io::Error) -> Self {
        let program = program.to_owned();
        move |source| Self::Run { program, source }
    }
}
