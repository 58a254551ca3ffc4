//! SPDK's load generator, `spdk_nvme_perf`.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use tempfile::TempDir;

use crate::local::output;
use crate::subject::{LOAD_CORE, REGION, Work};

/// Generator with one queue, on the load's core. A `target` is a transport ID, as its option `-r` takes.
pub(crate) struct Perf {
    program: PathBuf,
    options: Vec<String>,
    /// Folder for DPDK's runtime files.
    folder: TempDir,
}

impl Perf {
    /// `options` go to every run, and must set the size of its memory.
    pub(crate) fn new(program: &Path, options: &[&str]) -> Result<Self> {
        let options = options.iter().map(ToString::to_string).collect();
        Ok(Self { program: program.to_owned(), options, folder: tempfile::tempdir()? })
    }

    /// Measures random reads or writes.
    pub(crate) fn iops(&self, target: &str, work: &Work, seconds: u64) -> Result<f64> {
        let pattern = if work.reads() { "randread" } else { "randwrite" };
        self.run(target, &format!("-w {pattern} -o {} -q {} -t {seconds}", work.bytes, work.depth))
    }

    /// Writes all of the working set once, so that no later run touches a page for the first time.
    pub(crate) fn fill(&self, target: &str) -> Result<()> {
        self.run(target, &format!("-w write -o 4096 -q 32 -t 60 --number-ios {}", REGION / 4096)).map(drop)
    }

    fn run(&self, target: &str, load: &str) -> Result<f64> {
        let mut command = Command::new(&self.program);
        command.args(&self.options).args(["-r", target, &format!("-c[{LOAD_CORE}]")]).args(load.split(' '));
        let said = output(command.env("RUNTIME_DIRECTORY", self.folder.path()))?;
        let total =
            said.rsplit_once("Total").and_then(|(_, row)| row.split_whitespace().nth(1)?.parse().ok());
        total.with_context(|| format!("spdk_nvme_perf printed no total: {said}"))
    }
}
