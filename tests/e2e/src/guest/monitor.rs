//! QEMU's monitor, for hooks that change the machine while it runs.

use std::io::{self, BufRead, BufReader, Write};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::time::Duration;

use serde_json::{Value, json};
use tempfile::TempDir;

use crate::Error;

/// Longest wait for an answer.
const DEADLINE: Duration = Duration::from_secs(120);

/// Monitor socket of one guest.
#[derive(Debug)]
pub struct Monitor {
    dir: TempDir,
}

impl Monitor {
    /// Makes a place for the socket.
    ///
    /// # Errors
    /// [`Error::File`] without a temporary folder.
    pub fn new() -> Result<Self, Error> {
        Ok(Self { dir: tempfile::tempdir().map_err(Error::file("creating", &std::env::temp_dir()))? })
    }

    /// Runs a command of the human monitor, such as `device_del ssd`, and returns its output. Most commands
    /// print only their errors.
    ///
    /// # Errors
    /// [`Error::File`] if QEMU does not answer.
    pub fn run(&self, command: &str) -> Result<String, Error> {
        let output = self.execute("human-monitor-command", &json!({ "command-line": command }))?;
        Ok(output.as_str().unwrap_or_default().to_owned())
    }

    /// Runs a QMP command.
    pub(super) fn execute(&self, command: &str, arguments: &Value) -> Result<Value, Error> {
        self.ask(command, arguments).map_err(Error::file("asking QEMU", &self.socket()))
    }

    pub(super) fn qemu_args(&self) -> [String; 2] {
        ["-qmp".to_owned(), format!("unix:{},server=on,wait=off", self.socket().display())]
    }

    fn socket(&self) -> PathBuf {
        self.dir.path().join("monitor.sock")
    }

    fn ask(&self, command: &str, arguments: &Value) -> io::Result<Value> {
        let mut stream = UnixStream::connect(self.socket())?;
        stream.set_read_timeout(Some(DEADLINE))?;
        let request = json!({ "execute": command, "arguments": arguments, "id": 1 });
        writeln!(stream, "{}{request}", json!({ "execute": "qmp_capabilities" }))?;
        for line in BufReader::new(stream).lines() {
            let answer: Value = serde_json::from_str(&line?)?;
            if answer["id"] == 1 {
                let output = answer.get("return").cloned();
                return output.ok_or_else(|| io::Error::other(answer.to_string()));
            }
        }
        Err(io::ErrorKind::UnexpectedEof.into())
    }
}
