//! RocksDB's `db_bench` on `basaltd files mount` and on ext4. They take turns on one loop device with direct
//! I/O, which is formatted for each run.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use rustix::io::Errno;
use rustix::mount::{MountFlags, UnmountFlags, mount, unmount};
use tempfile::TempDir;

use crate::daemon;
use crate::lines::{self, Line, Part};
use crate::local::output;
use crate::peers::Process;
use crate::ratio::in_pairs;

const DEVICE_BYTES: u64 = 1 << 30;
/// Bar of every line: the speed of ext4.
const BAR: f64 = 1.0;

/// Options of `files`.
#[derive(clap::Args)]
pub(crate) struct Options {
    /// Folder for the loop device's sparse file of 1 GiB, on a file system that takes `O_DIRECT`
    #[arg(long, value_name = "DIR", default_value = "/var/tmp")]
    folder: PathBuf,
    /// Keys of fillseq and fillrandom, in place of --seconds; readrandom reads 1 in 5, and fillsync writes
    /// 1 in 250
    #[arg(long, default_value_t = 500_000, value_parser = clap::value_parser!(u32).range(1000..=2_000_000))]
    keys: u32,
}

const PARTS: &[Part<Rig>] = &[
    Part { name: "fillseq and readrandom", measure: Rig::fill_and_read },
    Part { name: "fillrandom", measure: |rig| rig.fill("fillrandom", rig.keys) },
    Part { name: "fillsync", measure: |rig| rig.fill("fillsync", rig.keys / 250) },
];

#[derive(Clone, Copy)]
enum FileSystem {
    Basalt,
    Ext4,
}

const SIDES: [FileSystem; 2] = [FileSystem::Basalt, FileSystem::Ext4];

struct Rig {
    device: LoopDevice,
    /// Folder of the device's file, the mount point and the daemon's log.
    folder: TempDir,
    keys: u32,
    pairs: u32,
}

/// Path of a loop device; detached when dropped.
struct LoopDevice(PathBuf);

/// Mount, and the daemon that serves it; removed when dropped.
struct Mount {
    point: PathBuf,
    daemon: Option<Process>,
}

pub(crate) fn run(options: &Options, pairs: u32, only: &str, json: bool) -> Result<()> {
    let folder = tempfile::tempdir_in(&options.folder).context("name a writable folder with --folder")?;
    let device = LoopDevice::create(&folder.path().join("disk"))?;
    lines::measure(PARTS, &Rig { device, folder, keys: options.keys, pairs }, only, json)
}

impl Rig {
    fn fill(&self, benchmark: &'static str, writes: u32) -> Result<Vec<Line>> {
        let pairs = in_pairs(self.pairs, |_, side| {
            self.format(SIDES[side])?;
            self.db_bench(SIDES[side], benchmark, &[&format!("--writes={writes}")])
        })?;
        Ok(vec![Line::of_pairs(benchmark, BAR, &pairs)?])
    }

    fn fill_and_read(&self) -> Result<Vec<Line>> {
        let reads = format!("--reads={}", self.keys / 5);
        let pairs = in_pairs(self.pairs, |_, side| {
            self.format(SIDES[side])?;
            let fill = self.db_bench(SIDES[side], "fillseq", &[])?;
            Ok([fill, self.db_bench(SIDES[side], "readrandom", &["--use_existing_db", &reads])?])
        })?;
        Line::of_each(["fillseq", "readrandom after a new mount"], BAR, &pairs)
    }

    /// Discards all of the device first. So no run finds blocks of its file allocated by an earlier one.
    fn format(&self, file_system: FileSystem) -> Result<()> {
        output(Command::new("blkdiscard").arg("--force").arg(&self.device.0))?;
        let (program, arguments) = match file_system {
            FileSystem::Basalt => (daemon::program("basaltd")?, ["files", "format"]),
            // Lazy initialisation would run under the load.
            FileSystem::Ext4 => ("mkfs.ext4".into(), ["-qF", "-Elazy_itable_init=0,lazy_journal_init=0"]),
        };
        output(Command::new(program).args(arguments).arg(&self.device.0)).map(drop)
    }

    /// Runs one benchmark on a new mount, so with a cold page cache. Returns its operations per second.
    fn db_bench(&self, file_system: FileSystem, benchmark: &str, options: &[&str]) -> Result<f64> {
        let mount = Mount::new(file_system, &self.device.0, self.folder.path().join("mount"))?;
        let mut command = Command::new("db_bench");
        command.arg("--db").arg(mount.point.join("db")).args(["--benchmarks", benchmark]).args(options);
        command.args(["--compression_type=none", "--write_buffer_size=16777216", "--seed=1"]);
        let said = output(command.arg(format!("--num={}", self.keys)))?;
        mount.close()?;
        speed(&said).with_context(|| format!("db_bench printed no speed, or missed keys: {said}"))
    }
}

impl LoopDevice {
    fn create(file: &Path) -> Result<Self> {
        File::create(file)?.set_len(DEVICE_BYTES)?;
        let path = output(Command::new("losetup").args(["--find", "--show", "--direct-io=on"]).arg(file))?;
        let device = Self(path.trim().into());
        let direct = output(Command::new("losetup").args(["--noheadings", "--output=DIO"]).arg(&device.0))?;
        ensure!(direct.trim() == "1", "the loop device has no direct I/O: name another --folder");
        Ok(device)
    }
}

impl Drop for LoopDevice {
    fn drop(&mut self) {
        if let Err(error) = output(Command::new("losetup").arg("--detach").arg(&self.0)) {
            eprintln!("{error:#}");
        }
    }
}

impl Mount {
    fn new(file_system: FileSystem, device: &Path, point: PathBuf) -> Result<Self> {
        fs::create_dir_all(&point)?;
        let mut this = Self { point, daemon: None };
        match file_system {
            FileSystem::Basalt => {
                let mut command = Command::new(daemon::program("basaltd")?);
                command.args(["files", "mount"]).arg(device).arg(&this.point);
                this.daemon = Some(daemon::start(&mut command, &this.point.with_extension("log"))?);
            }
            FileSystem::Ext4 => {
                mount(device, &this.point, "ext4", MountFlags::NOATIME, None).context("cannot mount ext4")?;
            }
        }
        Ok(this)
    }

    /// Unmounts, and waits until all data is on the device.
    fn close(mut self) -> Result<()> {
        unmount(&self.point, UnmountFlags::empty()).context("cannot unmount")?;
        if let Some(daemon) = &mut self.daemon {
            let log = self.point.with_extension("log");
            ensure!(daemon.0.wait()?.success(), "basaltd failed: {}", fs::read_to_string(log)?);
        }
        Ok(())
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        match unmount(&self.point, UnmountFlags::DETACH) {
            // EINVAL: nothing is mounted there.
            Ok(()) | Err(Errno::INVAL) => {}
            Err(error) => eprintln!("cannot unmount {}: {error}", self.point.display()),
        }
    }
}

/// Operations per second in the result of `db_bench`; `None` if a read missed its key.
fn speed(said: &str) -> Option<f64> {
    let (before, after) = said.rsplit_once(" ops/sec")?;
    if let Some((counts, _)) = after.split_once(" found)") {
        counts.rsplit_once('(')?.1.split_once(" of ").filter(|(found, read)| found == read)?;
    }
    before.split_whitespace().next_back()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_run_that_misses_keys_has_no_speed() {
        let row = "readrandom   :  24.510 micros/op 39991 ops/sec 0.100 seconds 4000 operations;  4.4 MB/s";
        assert_eq!(speed(row), Some(39991.0));
        assert_eq!(speed(&format!("{row} (4000 of 4000 found)\n")), Some(39991.0));
        assert_eq!(speed(&format!("{row} (3999 of 4000 found)\n")), None);
    }
}
