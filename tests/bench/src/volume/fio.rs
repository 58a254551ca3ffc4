//! Loads by fio.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result};
use basalt_nvmf_tcp::host::{Load, Work};
use serde_json::Value;

use super::reads;
use crate::local::output;
use crate::subject::{Figures, LOAD_CORE, TARGET_CORE};

/// Loads the bare disk: a file, from the targets' core.
pub(super) fn run(file: &Path, load: &Load, synchronous: bool) -> Result<Figures> {
    let mut command = Command::new("fio");
    // fio would split a whole path at its colons.
    command.current_dir(file.parent().context("no folder")?).arg("--name=bench").arg("--filename");
    command.arg(file.file_name().context("no file")?);
    command.args(["--ioengine=io_uring", "--direct=1", "--fallocate=none"]);
    command.arg(format!("--cpus_allowed={TARGET_CORE}")).args(synchronous.then_some("--sync=dsync"));
    Ok(measure(&mut command, load)?.0)
}

/// Loads a block device, from the hosts' core. It asks for each write to be durable, as a database does.
pub(super) fn run_on_device(device: &Path, load: &Load) -> Result<Figures> {
    let mut command = Command::new("fio");
    command
        .args(["--name=bench", "--ioengine=io_uring", "--direct=1", "--sync=dsync", "--filename"])
        .arg(device);
    Ok(measure(command.arg(format!("--cpus_allowed={LOAD_CORE}")), load)?.0)
}

/// Adds a load to a command that names a job and its engine. Returns the figures and the number of commands.
pub(super) fn measure(command: &mut Command, load: &Load) -> Result<(Figures, f64)> {
    let direction = if reads(load) { "read" } else { "write" };
    command.args([format!("--bs={}", load.bytes), format!("--iodepth={}", load.depth)]);
    command.args(["--output-format=json", &format!("--randseed={}", load.seed)]);
    if let Work::Random { duration, .. } = load.work {
        command.args([format!("--rw=rand{direction}"), format!("--runtime={}ms", duration.as_millis())]);
        command.args(["--time_based", "--norandommap"]);
    } else {
        command.arg("--rw=write");
    }
    let report: Value = serde_json::from_str(&output(command.arg("--lat_percentiles=1"))?)?;
    let number = |path: &str| {
        let value = report["jobs"][0].pointer(path).and_then(Value::as_f64);
        value.with_context(|| format!("fio printed no {path}"))
    };
    let us = |name: &str| anyhow::Ok(number(&format!("/{direction}/lat_ns/{name}"))? / 1e3);
    let per_second = number(&format!("/{direction}/iops"))?;
    let figures = Figures {
        per_second,
        mib_per_second: number(&format!("/{direction}/bw"))? / 1024.0,
        mean_us: us("mean")?,
        p50_us: us("percentile/50.000000")?,
        p99_us: us("percentile/99.000000")?,
        p999_us: us("percentile/99.900000")?,
        busy_ns: (number("/usr_cpu")? + number("/sys_cpu")?) / 100.0 * 1e9 / per_second,
    };
    Ok((figures, number(&format!("/{direction}/total_ios"))?))
}
