//! `basaltd` as a child process.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Result;

use crate::peers::Process;
use crate::spdk;
use crate::subject::{REGION, TARGET_CORE};

/// Path of one of the product's programs. They lie beside this one.
pub(crate) fn program(name: &str) -> Result<PathBuf> {
    Ok(std::env::current_exe()?.with_file_name(name))
}

/// Command for `basaltd serve` on the targets' core, with a RAM device of [`REGION`] bytes in blocks of 512.
/// The caller adds the frontend. SPDK's targets do not write through, so this one does not either.
pub(crate) fn serve(polling: &str) -> Result<Command> {
    let mut command = Command::new(program("basaltd")?);
    command.args(["serve", "--polling", polling, "--write-cache=Unsafe", &format!("--cores={TARGET_CORE}")]);
    command.arg(format!("--device=ram,size={REGION},block=512"));
    Ok(command)
}

/// Starts `basaltd`, and waits until it prints `ready` into `log`.
pub(crate) fn start(command: &mut Command, log: &Path) -> Result<Process> {
    let is_ready = || fs::read_to_string(log).is_ok_and(|said| said.lines().any(|line| line == "ready"));
    spdk::start(command, log, is_ready)
}
