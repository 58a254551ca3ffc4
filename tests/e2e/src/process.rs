//! Programs that tests run, and never wait for without a limit.

use std::io::{self, ErrorKind, Read, Write};
use std::process::{Child, Command, ExitStatus, Output, Stdio};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::time::Duration;

use basalt_wait::{Timeout, pause};

use crate::Error;

/// Time that a program may take to its end: more than any needs, also on a busy machine.
pub const LIMIT: Duration = Duration::from_secs(15 * 60);
/// Time that input and output of a program may take after its end.
const OUTPUT_LIMIT: Duration = Duration::from_secs(10);
const INTERVAL: Duration = Duration::from_millis(5);

/// Runs a command to its end, with `input` on its standard input.
///
/// # Errors
/// [`Error::Run`] when it cannot be run, [`Error::Failed`] when it does not end within [`LIMIT`].
pub fn run(command: Command, input: &str) -> Result<Output, Error> {
    run_within(LIMIT, command, input)
}

/// Runs a command as [`run`] does, with another limit. Load stretches it, unlike a program's own timeout.
///
/// # Errors
/// As [`run`].
pub fn run_within(limit: Duration, mut command: Command, input: &str) -> Result<Output, Error> {
    let program = command.get_program().to_string_lossy().into_owned();
    let mut child = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .map_err(Error::run(&program))?;
    let (stdout, stderr) = (read(child.stdout.take()), read(child.stderr.take()));
    let written = write(child.stdin.take(), input.as_bytes().to_vec());
    let status = wait(&mut child, &program, limit)?;
    if let Some(Err(source)) = receive(&written)
        && source.kind() != ErrorKind::BrokenPipe
    {
        return Err(Error::Run { program, source });
    }
    let rest = |output: Receiver<Vec<u8>>| {
        let message = "a process that it started keeps its output open".to_owned();
        receive(&output).ok_or_else(|| Error::Failed { program: program.clone(), message })
    };
    Ok(Output { status, stdout: rest(stdout)?, stderr: rest(stderr)? })
}

/// Returns the result of a pipe's thread; none after [`OUTPUT_LIMIT`].
fn receive<T>(result: &Receiver<T>) -> Option<T> {
    let mut timeout = Timeout::new(OUTPUT_LIMIT);
    loop {
        match result.recv_timeout(INTERVAL) {
            Err(RecvTimeoutError::Timeout) if !timeout.has_expired() => {}
            received => return received.ok(),
        }
    }
}

/// Waits for the end of a program; one that does not end in time is killed.
///
/// # Errors
/// [`Error::Failed`] when it had to be killed.
pub fn wait(child: &mut Child, program: &str, limit: Duration) -> Result<ExitStatus, Error> {
    let mut timeout = Timeout::new(limit);
    loop {
        if let Some(status) = child.try_wait().map_err(Error::run(program))? {
            return Ok(status);
        }
        if timeout.has_expired() {
            child.kill().map_err(Error::run(program))?;
            let message = format!("it did not end within {} s and was killed", limit.as_secs());
            return Err(Error::Failed { program: program.to_owned(), message });
        }
        pause("the pace of the polls", INTERVAL);
    }
}

/// Returns the output of a command that succeeded.
///
/// # Errors
/// [`Error::Failed`] with its standard error.
pub fn succeeded(program: &str, output: &Output) -> Result<String, Error> {
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    Err(Error::Failed {
        program: program.to_owned(),
        message: String::from_utf8_lossy(&output.stderr).trim().to_owned(),
    })
}

/// Makes a command that SIGINT ends, wherever the test was started: a program that a script starts in the
/// background, or with `nohup`, inherits that signals are ignored (POSIX, Shell Command Language, 2.11).
#[must_use]
pub fn interruptible(program: impl AsRef<std::ffi::OsStr>) -> Command {
    let mut command = Command::new("env");
    command.arg("--default-signal=INT").arg(program);
    command
}

/// Writes `bytes` to a pipe beside the caller, and closes it: a program that does not read blocks nobody.
fn write(pipe: Option<impl Write + Send + 'static>, bytes: Vec<u8>) -> Receiver<io::Result<()>> {
    let (sender, receiver) = mpsc::channel();
    std::thread::spawn(move || {
        let written = pipe.map_or(Ok(()), |mut pipe| pipe.write_all(&bytes));
        // The caller may have given up.
        sender.send(written).ok();
    });
    receiver
}

/// Reads a pipe to its end beside the caller.
fn read(pipe: Option<impl Read + Send + 'static>) -> Receiver<Vec<u8>> {
    let (sender, receiver) = mpsc::channel();
    std::thread::spawn(move || {
        let mut bytes = Vec::new();
        if let Some(mut pipe) = pipe
            && let Err(error) = pipe.read_to_end(&mut bytes)
        {
            eprintln!("the output of a program cannot be read: {error}");
        }
        // The caller may have given up.
        sender.send(bytes).ok();
    });
    receiver
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn output_of_any_length_is_read_beside_the_input() {
        let long = "line\n".repeat(100_000);
        assert_eq!(succeeded("cat", &run(Command::new("cat"), &long).unwrap()).unwrap(), long);
    }

    #[test]
    fn a_program_that_reads_nothing_is_not_waited_for() {
        let mut command = Command::new("sleep");
        command.arg("300");
        // More than a pipe holds.
        let error = run_within(Duration::from_millis(50), command, &"line\n".repeat(100_000)).unwrap_err();
        assert!(error.to_string().contains("did not end"), "{error}");
    }

    #[test]
    fn a_program_that_does_not_end_is_not_waited_for() {
        let mut child = Command::new("sleep").arg("300").spawn().unwrap();
        let error = wait(&mut child, "sleep", Duration::from_millis(50)).unwrap_err().to_string();
        assert!(error.contains("did not end"), "{error}");
        assert!(!wait(&mut child, "sleep", LIMIT).unwrap().success());
    }

    #[test]
    fn an_interrupt_ends_a_program_although_the_test_ignores_it() {
        // A script in the background: its commands ignore SIGINT, and so do theirs.
        let inner = interruptible("sh");
        let mut outer = Command::new("env");
        outer.arg("--ignore-signal=INT").arg(inner.get_program()).args(inner.get_args());
        outer.args(["-c", "kill -INT $$; sleep 300"]);
        let mut child = outer.spawn().unwrap();
        assert!(!wait(&mut child, "sh", Duration::from_secs(60)).unwrap().success());
    }
}
