//! `cargo xtask arm`: builds for Arm, and runs the results under emulation (docs/develop/arm.md).
//!
//! The guests are booted by the end-to-end tests in `arm`; this module builds what runs in them.

mod instructions;
mod trace;

use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use clap::ValueEnum;
use serde_json::Value;

use crate::architecture::Architecture::Arm64;
use crate::metadata::Metadata;
use crate::programs::{Programs, RELEASED};
use crate::progress::Progress;
use crate::workspace;

/// Crate whose tests wait for the part `tests`: it needs gRPC and TLS, which take longer to build than the
/// rest of the data plane.
const DAEMON: &str = "basalt-daemon";
/// Crates whose integration tests `quick` runs beside the unit tests: those of real disks and sockets.
const QUICK_TESTS: [&str; 2] = ["/reactor\t", "/nvmf-tcp\t"];
/// Programs of unit tests that `quick` leaves out: they simulate whole networks, which is slow unoptimised
/// and emulated.
const SLOW_PROGRAMS: [&str; 2] = ["/basalt_nvmf_tcp-", "/basalt_nvmf_rdma-"];

/// Options of `arm`.
#[derive(clap::Args)]
pub(crate) struct Arguments {
    /// Parts to run; without any, all but `quick`, which `tests` includes
    #[arg(value_name = "PART")]
    parts: Vec<Part>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Part {
    /// Clippy on the workspace, for Arm
    Lints,
    /// Unit tests of the data plane in a guest with pages of 16 KiB
    Quick,
    /// `basaltd serve` under Linux's own host, with pages of 4 and 16 KiB
    Serve,
    /// A volume with one replica on this machine and one in an Arm guest
    Cluster,
    /// Development images for Arm; each of their programs must start
    Images,
    /// Instructions per command on both architectures
    Instructions,
    /// Tests of the data plane but its long searches, with pages of 4 and 16 KiB
    Tests,
}

/// Runs the parts; the first that fails ends the task.
pub(crate) fn run(arguments: &Arguments) -> Result<()> {
    let all = Part::value_variants().iter().copied().filter(|part| *part != Part::Quick).collect();
    let progress = Progress::start();
    for part in if arguments.parts.is_empty() { &all } else { &arguments.parts } {
        progress.say(&format!("{part:?}").to_lowercase());
        match part {
            Part::Lints => lints(),
            Part::Quick => quick(),
            Part::Serve => with_programs(guest_test("serve::")?),
            Part::Cluster => cluster(),
            Part::Images => crate::images::check_foreign(Arm64, progress),
            Part::Instructions => instructions::compare(),
            Part::Tests => tests(),
        }?;
    }
    progress.say("done");
    Ok(())
}

fn lints() -> Result<()> {
    let mut clippy = Arm64.cargo(&["clippy", "--workspace"], &workspace::foreign_target_dir(Arm64)?, &[])?;
    succeeds(clippy.args(["--", "--deny", "warnings"]), "clippy")
}

fn quick() -> Result<()> {
    let selection = ["--lib", "--test=integration", "--profile=dev"].map(str::to_owned);
    let list = build_tests(&selection, |name| name != DAEMON)?;
    let is_quick = |line: &&str| match line.contains("/integration-") {
        true => QUICK_TESTS.iter().any(|folder| line.contains(folder)),
        false => !SLOW_PROGRAMS.iter().any(|slow| line.contains(slow)),
    };
    let list: String = list.split_inclusive('\n').filter(is_quick).collect();
    succeeds(guest_test("crates::quick")?.env("BASALT_ARM_TESTS", list), "the tests in the guest")
}

fn tests() -> Result<()> {
    // Optimised like the tests of this machine: long tests gain more under emulation than their build costs.
    let selection = ["--tests"].map(str::to_owned);
    let list = build_tests(&selection, |_| true)?;
    succeeds(guest_test("crates::all")?.env("BASALT_ARM_TESTS", list), "the tests in the guest")
}

/// Builds tests of the data plane. Returns a line for each program: the folder of its crate, a tab, and its
/// path.
fn build_tests(selection: &[String], is_wanted: fn(&str) -> bool) -> Result<String> {
    let folder = workspace::foreign_target_dir(Arm64)?;
    let mut cargo =
        Arm64.cargo(&["test", "--no-run", "--message-format=json-render-diagnostics"], &folder, &[])?;
    let metadata = Metadata::load()?;
    let crates = metadata.data_plane().map(|package| &package.name).filter(|name| is_wanted(name));
    cargo.args(selection).args(crates.map(|name| format!("--package={name}")));
    let output = cargo.stderr(Stdio::inherit()).output().context("cannot run cargo")?;
    ensure!(output.status.success(), "building the tests for Arm failed");
    let programs = test_programs(&String::from_utf8_lossy(&output.stdout));
    ensure!(!programs.is_empty(), "cargo has built no test");
    Ok(programs.concat())
}

/// Reads cargo's messages (Cargo reference, "External tools").
fn test_programs(messages: &str) -> Vec<String> {
    let line = |message: Value| {
        let folder = Path::new(message["manifest_path"].as_str()?).parent()?;
        let program = message["executable"].as_str().filter(|_| message["profile"]["test"] == true)?;
        Some(format!("{}\t{program}\n", folder.display()))
    };
    let mut lines: Vec<_> =
        messages.lines().filter_map(|text| line(serde_json::from_str(text).ok()?)).collect();
    lines.sort();
    lines
}

fn cluster() -> Result<()> {
    let mut test = guest_test("cluster::")?;
    test.env("BASALT_PROGRAMS", Programs::for_tests(&RELEASED)?.folder());
    with_programs(test)
}

fn with_programs(mut test: Command) -> Result<()> {
    test.env("BASALT_ARM_PROGRAMS", Programs::build_for(Arm64)?.folder());
    succeeds(&mut test, "the test in the guest")
}

/// Command of tests in tests/e2e/tests/integration/arm. They are chosen from the whole workspace, whose
/// features are built already.
fn guest_test(filter: &str) -> Result<Command> {
    let test = [
        "test",
        "--locked",
        "--workspace",
        "--test=end_to_end",
        "--",
        "--ignored",
        "--nocapture",
        "--test-threads=1",
    ];
    let mut command = workspace::cargo(&test)?;
    command.arg(format!("arm::{filter}"));
    Ok(command)
}

fn succeeds(command: &mut Command, what: &str) -> Result<()> {
    ensure!(command.status().context("cannot run cargo")?.success(), "{what} failed");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_test_programs_are_listed() {
        let messages = r#"{"manifest_path":"/s/dma/Cargo.toml","profile":{"test":false},"executable":null}
            {"manifest_path":"/s/daemon/Cargo.toml","profile":{"test":false},"executable":"/t/basaltd"}
            {"manifest_path":"/s/dma/Cargo.toml","profile":{"test":true},"executable":"/t/dma-0f"}
            {"reason":"build-finished","success":true}"#;
        assert_eq!(test_programs(messages), ["/s/dma\t/t/dma-0f\n"]);
    }
}
