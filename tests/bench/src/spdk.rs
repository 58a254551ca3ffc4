//! SPDK's programs as peers, and other servers as child processes.

use std::fs::{self, File};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::peers::Process;

const START_LIMIT: Duration = Duration::from_secs(30);

/// Temporary folders of SPDK's programs.
pub(crate) struct Spdk {
    folder: TempDir,
    /// Folder for huge pages, which a killed process leaves behind.
    huge: TempDir,
}

impl Spdk {
    pub(crate) fn new(huge_dir: &Path) -> Result<Self> {
        let huge = tempfile::tempdir_in(huge_dir).context("name a mounted hugetlbfs with --huge-dir")?;
        Ok(Self { folder: tempfile::tempdir()?, huge })
    }

    /// Folder for sockets and logs.
    pub(crate) fn folder(&self) -> &Path {
        self.folder.path()
    }

    /// Command for one of SPDK's programs, with its configuration: subsystem, method and parameters.
    pub(crate) fn command(&self, program: &Path, calls: &[(&str, &str, Value)]) -> Result<Command> {
        let pools =
            ("iobuf", "iobuf_set_options", json!({ "small_pool_count": 2048, "large_pool_count": 128 }));
        let subsystems = [&pools].into_iter().chain(calls).map(|(subsystem, method, params)| {
            json!({ "subsystem": subsystem, "config": [{ "method": method, "params": params }] })
        });
        let config = self.folder().join("spdk.json");
        fs::write(&config, json!({ "subsystems": subsystems.collect::<Vec<_>>() }).to_string())?;
        let mut command = Command::new(program);
        command.args([
            "--no-pci",
            "--no-rpc-server",
            "--disable-cpumask-locks",
            "--num-trace-entries=0",
            "--json",
        ]);
        command.arg(config).arg("--huge-dir").arg(self.huge.path()).env("RUNTIME_DIRECTORY", self.folder());
        Ok(command)
    }
}

/// Starts a target and waits for its socket. Its log lies beside the socket.
pub(crate) fn start_target(command: &mut Command, socket: &Path) -> Result<Process> {
    start(command, &socket.with_extension("log"), || socket.exists())
}

/// Starts a server, and waits until it accepts TCP connections.
pub(crate) fn start_listening(command: &mut Command, log: &Path, address: SocketAddr) -> Result<Process> {
    start(command, log, || TcpStream::connect(address).is_ok())
}

/// Returns an unused address on loopback.
pub(crate) fn free_address() -> Result<SocketAddr> {
    Ok(TcpListener::bind("127.0.0.1:0")?.local_addr()?)
}

/// An NVMe/TCP address as SPDK's configuration has it.
pub(crate) fn listener(address: SocketAddr) -> Value {
    json!({ "trtype": "TCP", "adrfam": "IPv4", "traddr": address.ip(), "trsvcid": address.port().to_string() })
}

/// Starts a server with its output in `log`, and waits until it is ready.
pub(crate) fn start(command: &mut Command, log: &Path, is_ready: impl Fn() -> bool) -> Result<Process> {
    let output = File::create(log)?;
    let child = command.stdout(output.try_clone()?).stderr(output).spawn();
    let program = command.get_program().display();
    let mut process = Process::new(child.with_context(|| format!("cannot run {program}"))?)?;
    let began = Instant::now();
    while !is_ready() {
        let starting = process.0.try_wait()?.is_none() && began.elapsed() < START_LIMIT;
        ensure!(starting, "{program} does not start: {}", fs::read_to_string(log)?);
        std::thread::sleep(Duration::from_millis(20));
    }
    Ok(process)
}
