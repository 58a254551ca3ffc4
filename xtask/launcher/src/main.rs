//! `cargo xtask`: builds xtask in the target folder that all clones share, and runs it.
//!
//! An alias of cargo can neither name a folder in the user's home nor claim it. There xtask shares its
//! dependencies with the product, and a fresh clone finds them built.

use std::convert::Infallible;
use std::io;
use std::os::unix::process::CommandExt;
use std::process::{ExitCode, Stdio};

use basalt_launcher::{cargo, claim_target_dir, root, target_dir};

fn main() -> ExitCode {
    let Err(error) = launch();
    eprintln!("error: {error}");
    ExitCode::FAILURE
}

fn launch() -> io::Result<Infallible> {
    claim_target_dir()?;
    // Without `--package`, the dependencies have the features of the whole workspace, as in all other builds.
    let mut run = cargo(&["run", "--bin=xtask", "--manifest-path"])?;
    run.arg(root().join("Cargo.toml"));
    // The first build would name hundreds of crates. Later ones must show a wait for the lock.
    if !target_dir()?.join("debug/xtask").exists() {
        eprintln!("downloading crates and building xtask (once; about a minute)");
        run.arg("--quiet");
    }
    run.arg("--").args(std::env::args_os().skip(1));
    // The user's arguments may be relative paths.
    let error = run.current_dir(".").stdin(Stdio::inherit()).exec();
    Err(io::Error::other(format!("cannot run cargo: {error}")))
}
