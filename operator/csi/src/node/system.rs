//! Threads, waits, files and programs, with errors as gRPC statuses.

use std::ffi::OsStr;
use std::io::Write;
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::process::{Command, Output, Stdio};
use std::time::{Duration, Instant};
use std::{fs, io};

use tokio::runtime::Handle;
use tonic::Status;

use super::Result;

/// Longest wait for the kernel to add, grow or remove a device. Then the call fails, and the next one waits
/// again.
const KERNEL_WAIT_MAX: Duration = Duration::from_secs(30);
/// Time for a target to accept a TCP connection. A slower path counts as down, and is tried again later.
const REACH_TIME_MAX: Duration = Duration::from_secs(3);
/// Interval between checks of a program that may have to be killed.
const CHILD_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Lines from the end of a program's output that an error quotes.
const QUOTED_LINES_MAX: usize = 8;

/// Runs `work` on a thread that may block. The work goes on, and keeps its locks, if the caller gives up.
pub(super) async fn on_thread<T: Send + 'static>(
    work: impl Future<Output = Result<T>> + Send + 'static,
) -> Result<T> {
    let thread = tokio::task::spawn_blocking(|| Handle::current().block_on(work));
    thread.await.map_err(|error| Status::internal(error.to_string()))?
}

/// Blocks until `poll` returns a value, or the timeout expires.
pub(super) fn wait_for<T>(goal: &str, mut poll: impl FnMut() -> Result<Option<T>>) -> Result<T> {
    let began = Instant::now();
    while began.elapsed() < KERNEL_WAIT_MAX {
        if let Some(found) = poll()? {
            return Ok(found);
        }
        std::thread::sleep(Duration::from_millis(5) + began.elapsed() / 10);
    }
    Err(Status::unavailable(format!("timed out waiting for {goal}: see the node's kernel log")))
}

/// Returns a function that converts the error of a system call on `path` to a status.
pub(super) fn cannot<E: Into<io::Error>>(verb: &str, path: &Path) -> impl Fn(E) -> Status {
    move |error| Status::internal(format!("cannot {verb} {}: {}", path.display(), error.into()))
}

/// Logs the failure of work that no caller depends on.
pub(super) fn warn<T>(work: &str, result: Result<T>) -> Option<T> {
    result.inspect_err(|error| tracing::warn!(reason = error.message(), "{work} has failed")).ok()
}

/// Turns the error of a missing file into `None`.
pub(super) fn if_present<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        other => other.map(Some),
    }
}

/// Removes a file if it exists.
pub(super) fn remove_file(path: &Path) -> Result<()> {
    if_present(fs::remove_file(path)).map(drop).map_err(cannot("remove", path))
}

/// Returns the names in a folder; none if it does not exist.
pub(super) fn names_in(folder: &Path) -> Result<Vec<String>> {
    let entries = if_present(fs::read_dir(folder)).map_err(cannot("list", folder))?.into_iter().flatten();
    let names = entries.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()));
    names.collect::<io::Result<_>>().map_err(cannot("list", folder))
}

/// Reads an attribute in sysfs; empty if its object lacks it or has gone.
pub(super) fn attribute(folder: &Path, name: &str) -> String {
    fs::read_to_string(folder.join(name)).unwrap_or_default().trim_end().to_owned()
}

/// Checks that a target accepts a TCP connection.
pub(super) fn reach(address: SocketAddr) -> io::Result<()> {
    TcpStream::connect_timeout(&address, REACH_TIME_MAX).map(drop)
}

/// Runs a program on `subject`, and returns its output. Exit statuses in `tolerated` count as success.
pub(super) fn run(
    program: &str,
    options: &[&str],
    subject: impl AsRef<OsStr>,
    tolerated: &[i32],
) -> Result<String> {
    output_of(program, Command::new(program).args(options).arg(subject), tolerated)
}

/// Runs a command like [`run`]. Errors call it `program`. The locale is C, because callers read the output.
pub(super) fn output_of(program: &str, command: &mut Command, tolerated: &[i32]) -> Result<String> {
    let output = command.env("LC_ALL", "C").output().map_err(cannot("run", Path::new(program)))?;
    check_output(program, &output, tolerated)
}

/// Runs a command like [`output_of`] with `input`, which must fit into a pipe.
pub(super) fn output_for(program: &str, command: &mut Command, input: &[u8]) -> Result<String> {
    let filled = io::pipe().and_then(|(reader, mut writer)| writer.write_all(input).map(|()| reader));
    output_of(program, command.stdin(filled.map_err(cannot("run", Path::new(program)))?), &[])
}

/// Runs a command like [`output_of`], but kills it and returns `None` once `is_cancelled`. Its output must
/// fit into a pipe.
pub(super) fn output_unless(
    program: &str,
    command: &mut Command,
    is_cancelled: impl Fn() -> bool,
) -> Result<Option<String>> {
    command.env("LC_ALL", "C").stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let output = command.spawn().and_then(|mut child| {
        while child.try_wait()?.is_none() {
            if is_cancelled() {
                child.kill()?;
                return child.wait().map(|_| None);
            }
            std::thread::sleep(CHILD_POLL_INTERVAL);
        }
        child.wait_with_output().map(Some)
    });
    output
        .map_err(cannot("run", Path::new(program)))?
        .map(|output| check_output(program, &output, &[]))
        .transpose()
}

fn check_output(program: &str, output: &Output, tolerated: &[i32]) -> Result<String> {
    let (printed, errors) =
        (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    if output.status.code().is_some_and(|code| code == 0 || tolerated.contains(&code)) {
        return Ok(printed.into_owned());
    }
    let lines: Vec<_> =
        printed.lines().chain(errors.lines()).map(str::trim).filter(|line| !line.is_empty()).collect();
    let quoted = lines[lines.len().saturating_sub(QUOTED_LINES_MAX)..].join(" ");
    Err(Status::internal(format!("{program} has failed ({}): {quoted}", output.status)))
}
