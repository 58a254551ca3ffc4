//! Runs of `copy.sh` in the worker, and of tools on this machine.

use std::collections::VecDeque;
use std::ffi::OsString;
use std::os::fd::OwnedFd;
use std::process::{Output, Stdio};

use anyhow::{Context as _, bail};
use tokio::io::AsyncReadExt as _;
use tokio::process::{ChildStderr, Command};

/// Variable of the worker that tells runs of the plugin apart.
pub(super) const TOKEN_VARIABLE: &str = "BASALT_RUN";
/// Variable of a worker on this machine, with the socket of the NBD server. Each pass appends its offset.
pub(super) const SOCKET_VARIABLE: &str = "BASALT_SOCKET";
/// Last lines of a pass that an error quotes, and the length at which a line is cut.
const LINES_MAX: usize = 6;
const LINE_BYTES_MAX: usize = 1_024;

/// Command that runs its further arguments in the worker.
pub(super) struct Shell {
    pub(super) program: &'static str,
    pub(super) words: Vec<OsString>,
    pub(super) token: String,
    /// Path on this machine of the socket that [`SOCKET_VARIABLE`] names.
    pub(super) socket: Option<std::path::PathBuf>,
}

/// Result of a complete pass.
pub(super) struct Outcome {
    pub(super) output: Vec<u8>,
    /// First differences that a comparison has found.
    pub(super) difference: Option<String>,
}

impl Shell {
    /// Runs a pass. `server` is a connection to an NBD server, and `progress` gets each line of progress.
    pub(super) async fn pass(
        &self,
        arguments: &[&str],
        server: Option<OwnedFd>,
        progress: &mut dyn FnMut(&str),
    ) -> anyhow::Result<Outcome> {
        let mut command = Command::new(self.program);
        command
            .args(&self.words)
            .args(["sh", "-c", include_str!("copy.sh"), "sh", &self.token])
            .args(arguments);
        match server {
            Some(socket) => command.stdin(socket.try_clone()?).stdout(socket),
            None => command.stdin(Stdio::null()).stdout(Stdio::piped()),
        };
        let child = command.stderr(Stdio::piped()).kill_on_drop(true).spawn();
        let mut child = child.with_context(|| format!("cannot run {}", self.program))?;
        drop(command);
        let messages = child.stderr.take().context("no pipe")?;
        let (mut lines, ended) = tokio::try_join!(last_lines(messages, progress), child.wait_with_output())?;
        // An exit status alone does not prove that the stream has lasted until the end.
        let result =
            lines.iter().rposition(|line| line.starts_with("result: ")).and_then(|at| lines.remove(at));
        let said = Vec::from(lines).join("; ").replace(char::is_control, " ");
        match (ended.status.code(), result.as_deref()) {
            (Some(0), Some("result: ok")) => Ok(Outcome { output: ended.stdout, difference: None }),
            (Some(0), Some("result: differs")) => {
                Ok(Outcome { output: ended.stdout, difference: Some(said) })
            }
            (Some(137), _) => bail!("the worker was deleted, or needs more --memory"),
            // The worker's tools give ENOSPC only as the text of strerror(3). It chooses only the advice.
            _ if said.contains("No space left") => {
                bail!("the target is full, so it needs more room or a larger --size: {said}")
            }
            _ => bail!("the pass {} did not complete: {said}", arguments[0]),
        }
    }

    /// Runs a pass that prints two numbers.
    pub(super) async fn numbers(&self, arguments: &[&str]) -> anyhow::Result<(u64, u64)> {
        let output = String::from_utf8(self.pass(arguments, None, &mut |_| ()).await?.output)?;
        let mut numbers = output.split_whitespace().filter_map(|word| word.parse().ok());
        numbers.next().zip(numbers.next()).with_context(|| format!("the worker has answered {output:?}"))
    }
}

/// Runs a tool of this machine to its end.
pub(super) fn tool(command: &mut std::process::Command) -> anyhow::Result<Output> {
    command.output().with_context(|| missing_tool(command))
}

/// Returns the message for a program that does not start.
pub(super) fn missing_tool(command: &std::process::Command) -> String {
    let name = command.get_program().display().to_string();
    let package = if name.starts_with("qemu") { " (Debian: qemu-utils)" } else { "" };
    format!("this command needs {name}{package} on the PATH")
}

/// Creates a folder for a socket that no other user may reach.
pub(super) fn private_folder() -> std::io::Result<tempfile::TempDir> {
    tempfile::Builder::new().permissions(std::os::unix::fs::PermissionsExt::from_mode(0o700)).tempdir()
}

async fn last_lines(
    mut messages: ChildStderr,
    progress: &mut dyn FnMut(&str),
) -> std::io::Result<VecDeque<String>> {
    let (mut lines, mut line, mut buffer) = (VecDeque::new(), Vec::new(), vec![0; 4_096]);
    while let count @ 1.. = messages.read(&mut buffer).await? {
        for &byte in &buffer[..count] {
            if !matches!(byte, b'\r' | b'\n') {
                line.extend((line.len() < LINE_BYTES_MAX).then_some(byte));
                continue;
            }
            match String::from_utf8_lossy(&std::mem::take(&mut line)).trim() {
                "" => {}
                text if text.ends_with("/100%)") || text.contains("B/s ") => progress(text),
                text => lines.push_back(text.to_owned()),
            }
            lines.drain(..lines.len().saturating_sub(LINES_MAX));
        }
    }
    Ok(lines)
}
