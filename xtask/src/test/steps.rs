//! Steps of CI.

use std::ffi::OsString;

use anyhow::{Context, Result};

use crate::{simulate, workspace};

/// Commands that belong together; the first that fails ends the step.
#[derive(Debug)]
pub(super) struct Step {
    pub(super) name: &'static str,
    pub(super) what: &'static str,
    /// `cargo` and `xtask` stand for the running ones.
    pub(super) commands: Vec<Vec<String>>,
    /// Command that builds for the step while earlier steps run.
    pub(super) build: Option<Vec<String>>,
    pub(super) environment: Vec<(&'static str, OsString)>,
}

/// Seeds of the simulator in one run.
const SEEDS: &str = "--seeds=300";

/// Command of end-to-end tests. They are chosen from the whole workspace: one package alone has other features, and would be compiled again.
const END_TO_END: &str = "cargo test --locked --workspace";

/// Returns the steps in the order in which they run: quick ones first, and last those that are built meanwhile.
pub(super) fn all() -> Result<Vec<Step>> {
    Ok(of_crates().into_iter().chain(end_to_end()?).chain(of_own_builds()?).collect())
}

/// Returns the steps that check sources and crates.
fn of_crates() -> Vec<Step> {
    vec![
        step("tidy", "dependency arrows, file sizes, unsafe code, names", &["xtask tidy"]),
        step("format", "rustfmt", &["cargo fmt --all --check -- --color=never"]),
        step(
            "clippy",
            "lints of all crates, warnings are errors",
            &["cargo clippy --workspace --all-targets --locked -- --deny warnings"],
        ),
        step("fixture", "Kubernetes, Helm and the CSI sidecars from Go modules, once", &["xtask fixture"]),
        step(
            "unit",
            "tests of all crates, those against a real apiserver and the drift of crds/yaml included",
            &["cargo test --workspace --locked --no-fail-fast"],
        ),
    ]
}

/// Returns the steps that need builds with other flags.
fn of_own_builds() -> Result<Vec<Step>> {
    // One optimised build serves seeds, crash states, fuzzing and planted bugs: a bug that is not chosen changes nothing.
    let (folder, with_bugs) = (simulate::planted_target()?, [("RUSTFLAGS", "--cfg basalt_planted".into())]);
    // Not quiet: lines of cargo's build are progress.
    let flags = format!("--locked --profile sim --target-dir {}", folder.display());
    let (run, build) = (format!("cargo run {flags}"), format!("cargo build {flags}"));
    let simulator = format!("{run} --package basalt-simulator");
    let planted = format!("{simulator} -- planted");
    let pool_tests = format!("cargo test {flags} --package basalt-lvol --test crash --test stale_disks");
    let pools = format!("{pool_tests} -- --nocapture --exact");
    let planted_in_pools = format!("{pools} every_planted_bug_is_found");
    let crash_effort = [
        ("BASALT_CRASH_SEEDS", simulate::CRASH_WORKLOADS),
        ("BASALT_CRASH_STATES", simulate::CRASH_STATES),
        ("BASALT_CRASH_LEAST", 100_000),
    ];
    Ok(vec![
        step(
            "simulate",
            "300 seeds of the simulator, and seeds of attachments, replication, NVMe disks, vhost-user, RDMA and iSCSI",
            &[
                &format!("{simulator} -- run {SEEDS}"),
                &format!("{simulator} -- run --seeds=20 --scenario=attach"),
                &format!("{simulator} -- run --seeds=100 --scenario=replication"),
                &format!("{simulator} -- run --seeds=100 --scenario=nvme"),
                &format!("{simulator} -- run --seeds=20 --scenario=vhost"),
                &format!("{simulator} -- run --seeds=10 --scenario=vhost-scsi"),
                &format!("{simulator} -- run --seeds=20 --scenario=rdma"),
                &format!("{simulator} -- run --seeds=20 --scenario=iscsi"),
            ],
        ).with(&with_bugs).built_by(&format!("{build} --package basalt-simulator")),
        step(
            "crash",
            "500 workloads on pools and 100,000 distinct states that power cuts leave of them",
            &[&format!("{pools} every_crash_state_keeps_every_promise")],
        ).with(&with_bugs).with(&crash_effort.map(|(name, value)| (name, value.to_string().into()))).built_by(&format!("{pool_tests} --no-run")),
        step(
            "fuzz",
            "corpora and mutated inputs of everything that reads foreign bytes",
            &[&format!("{run} --package basalt-fuzz -- run")],
        ).with(&with_bugs).built_by(&format!("{build} --package basalt-fuzz")),
        step("loom", "models of the atomics that reactors share, in every order of their accesses", &[&loom()?])
            .with(&[("RUSTFLAGS", "--cfg loom".into())]),
        step(
            "arm",
            "lints for Arm, and the data plane's unit tests in an Arm guest with pages of 16 KiB",
            &["xtask arm quick lints"],
        ),
        step("planted", "every planted bug is found", &[&planted, &planted_in_pools])
            .with(&with_bugs),
        step("unplanted", "the product's programs hold no planted bug", &["xtask programs", "xtask check-planted"]),
    ])
}

/// Command of the models in all crates of the data plane that have some.
fn loom() -> Result<String> {
    let crates =
        workspace::data_plane()?.into_iter().filter(|(_, folder)| folder.join("src/models.rs").is_file());
    let packages: String = crates.map(|(name, _)| format!(" --package={name}")).collect();
    let (quick, folder) = (workspace::QUICK_BUILD.join(" "), workspace::target_dir()?.join("loom"));
    Ok(format!(
        "cargo test --locked --no-fail-fast --lib {quick} --target-dir {}{packages} -- models::",
        folder.display()
    ))
}

/// Returns the steps that run the product's programs.
fn end_to_end() -> Result<Vec<Step>> {
    let outside = outside()?;
    Ok(vec![
        step("programs", "the product's programs", &["xtask programs"]),
        step(
            "linux-host",
            "Linux's NVMe/TCP host in guests with two kernels: mkfs, fio with verify, SIGKILL of the target, reservations beside our host",
            &[&format!("{END_TO_END} --test serve --test guest_rig --test linux_host --test host_fates -- --ignored --nocapture")],
        )
        .with(&outside),
        step(
            "doors",
            "guests with an NVMe disk under VFIO, with vhost-user, with soft-RoCE and with iSCSI; libiscsi's suite",
            // One at a time: a test has up to two guests, and a starved guest loses its RDMA connections.
            &[&format!("{END_TO_END} --test doors -- --ignored --skip nightly --test-threads=1")],
        )
        .with(&outside),
        step(
            "initiator",
            "block devices by FUSE: restarts of the target, a host that is cut off, crashes, 50 volumes",
            &[&format!("{END_TO_END} --test initiator -- --ignored --skip nightly")],
        )
        .with(&outside),
        step(
            "cluster",
            "a whole cluster: up, wrong input, SIGKILL of every process, full disks, the CSI driver, down and up, the other ways up",
            &[
                &format!("{END_TO_END} --test whole_cluster"),
                &format!("{END_TO_END} --test other_ways_up -- --ignored"),
            ],
        )
        .with(&outside),
        step(
            "replication",
            "three replicas in network namespaces: kills, pauses, cuts and moves under our host and Linux's",
            &[&format!("{END_TO_END} --test fabric")],
        )
        .with(&outside),
        step(
            "pods",
            "three nodes from the chart: upgrade, pods that move, dead nodes, snapshots, a driver that crashes, uninstall",
            &[&format!("{END_TO_END} --test pods")],
        )
        .with(&outside),
    ])
}

/// Returns the steps that take too long for CI.
pub(super) fn nightly() -> Result<Vec<Step>> {
    let outside = outside()?;
    let ignored = |name, what, test| {
        step(name, what, &["xtask programs", &format!("{END_TO_END} --test {test} -- --ignored")])
            .with(&outside)
    };
    Ok(vec![
        step(
            "simulate",
            "2,000 seeds of replication",
            &["xtask simulate --scenario=replication --seeds=2000 --from=100"],
        ),
        ignored("cluster", "the long scenarios of the CSI node service", "whole_cluster"),
        ignored("doors", "the long scenarios of VFIO, vhost-user and RDMA", "doors"),
        ignored("initiator", "the initiator in guests: ublk, Linux 6.1, short memory", "initiator"),
        ignored("replication", "twenty minutes of faults, and multipath of Linux 6.1", "fabric"),
        ignored("pods", "the long scenarios in three nodes", "pods"),
        step(
            "arm",
            "Arm under emulation: Linux's host, a mixed cluster, images, instruction counts, all data-plane tests",
            &["xtask arm"],
        ),
    ])
}

/// Environment of tests that run the product's programs.
fn outside() -> Result<[(&'static str, OsString); 2]> {
    Ok([
        ("BASALT_PROGRAMS", workspace::target_dir()?.join("debug").into_os_string()),
        ("BASALT_XTASK", std::env::current_exe().context("cannot find this program")?.into_os_string()),
    ])
}

fn step(name: &'static str, what: &'static str, commands: &[&str]) -> Step {
    let commands = commands.iter().copied().map(words).collect();
    Step { name, what, commands, build: None, environment: Vec::new() }
}

fn words(command: &str) -> Vec<String> {
    command.split_whitespace().map(str::to_owned).collect()
}

impl Step {
    fn built_by(self, command: &str) -> Self {
        Self { build: Some(words(command)), ..self }
    }

    fn with(mut self, environment: &[(&'static str, OsString)]) -> Self {
        self.environment.extend_from_slice(environment);
        self
    }
}
