//! The processes of another storage system, in a folder and on a loopback of their own.

use std::fs::{self, File};
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result};
use basalt_nvmf_tcp::host::Load;
use tempfile::TempDir;

use super::fio;
use crate::cpu_time::Meter;
use crate::local::output;
use crate::namespace::Namespace;
use crate::peers::Process;
use crate::subject::{Figures, LOAD_CORE, TARGET_CORE};

/// Seconds that each tool may take. Without a limit they wait for ever for a daemon that has failed.
const TOOL_SECONDS: &str = "180";

/// Commands are lines of words with single spaces between them, and run in the folder.
pub(super) struct Peer {
    /// Processes that serve I/O, on the targets' core.
    servers: Vec<Process>,
    monitors: Vec<Process>,
    network: Namespace,
    folder: TempDir,
    /// Variables of all commands.
    environment: &'static [(&'static str, &'static str)],
}

impl Peer {
    pub(super) fn new(parent: &Path, environment: &'static [(&'static str, &'static str)]) -> Result<Self> {
        let (network, folder) = (Namespace::new()?, tempfile::tempdir_in(parent)?);
        network.ip("link set lo up")?;
        Ok(Self { servers: Vec::new(), monitors: Vec::new(), network, folder, environment })
    }

    pub(super) fn folder(&self) -> &Path {
        self.folder.path()
    }

    /// Runs a load by fio on the host's core. The busy time is that of the servers.
    pub(super) fn run(&self, engine: &str, load: &Load) -> Result<Figures> {
        let mut command = self.command(&format!("taskset --cpu-list {LOAD_CORE} fio --name=bench {engine}"));
        let pids = Vec::from_iter(self.servers.iter().map(|server| server.0.id()));
        let meter = Meter::start(&pids)?;
        let (figures, commands) = self.network.within(|| fio::measure(&mut command, load))?;
        Ok(Figures { busy_ns: meter.elapsed()?.as_secs_f64() * 1e9 / commands, ..figures })
    }

    /// Runs a program to its end, and returns its output.
    pub(super) fn tool(&self, line: &str) -> Result<String> {
        let mut command = self.command(&format!("timeout --foreground {TOOL_SECONDS} {line}"));
        self.network.within(|| output(&mut command)).with_context(|| {
            let said = fs::read_to_string(self.folder().join("daemons.log")).unwrap_or_default();
            format!("`{line}` failed; the daemons said {said:?}")
        })
    }

    pub(super) fn start_monitor(&mut self, line: &str) -> Result<()> {
        self.spawn(line).map(|monitor| self.monitors.push(monitor))
    }

    pub(super) fn start_server(&mut self, line: &str) -> Result<()> {
        self.spawn(&format!("taskset --cpu-list {TARGET_CORE} {line}"))
            .map(|server| self.servers.push(server))
    }

    fn spawn(&self, line: &str) -> Result<Process> {
        let log = File::options().create(true).append(true).open(self.folder().join("daemons.log"))?;
        let mut command = self.command(line);
        command.stdout(log.try_clone()?).stderr(log);
        self.network.within(|| Process::new(command.spawn()?))
    }

    /// The caller's environment could name another cluster, so only `PATH` is kept.
    pub(super) fn command(&self, line: &str) -> Command {
        let mut words = line.split(' ');
        let mut command = Command::new(words.next().unwrap_or_default());
        command.args(words).current_dir(&self.folder).env_clear().envs(self.environment.iter().copied());
        command.envs(std::env::var_os("PATH").map(|path| ("PATH", path)));
        command
    }
}
