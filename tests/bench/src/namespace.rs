//! Network namespaces for peers.

use std::fs::File;
use std::io::Read as _;
use std::os::fd::AsFd as _;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, anyhow};
use rustix::thread::move_into_link_name_space;

use crate::local::output;
use crate::peers::Process;

/// Network namespace without a name. It ends with its last process, and its interfaces with it.
pub(crate) struct Namespace {
    /// A `cat` on a pipe of this process, so that it ends even if this process is killed.
    pub(crate) holder: Process,
}

impl Namespace {
    pub(crate) fn new() -> Result<Self> {
        let mut command = Command::new("unshare");
        command.args(["--net", "sh", "-c", "echo; exec cat"]).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut holder = Process::new(command.spawn().context("cannot run unshare")?)?;
        let said = holder.0.stdout.as_mut().context("no pipe")?;
        said.read_exact(&mut [0]).context("cannot make a network namespace: run as root")?;
        Ok(Self { holder })
    }

    /// Runs `work` on a thread in the namespace. The processes that it starts stay there.
    pub(crate) fn within<T: Send>(&self, work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
        let link = File::open(format!("/proc/{}/ns/net", self.holder.0.id()))?;
        let entered = || {
            move_into_link_name_space(link.as_fd(), None)?;
            work()
        };
        std::thread::scope(|scope| scope.spawn(entered).join())
            .map_err(|_| anyhow!("the thread in the namespace panicked"))?
    }

    pub(crate) fn ip(&self, arguments: &str) -> Result<()> {
        self.within(|| output(Command::new("ip").args(arguments.split(' '))).map(drop))
    }
}
