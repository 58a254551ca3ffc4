//! `cargo xtask`: the one entry point to Basalt's development.
//!
//! `up` and `down` run a whole cluster on this machine, `test` runs all steps of CI, and the other commands
//! run single parts. The tasks build and start the product's programs and judge them from outside; no part of
//! the product lives here. Begin with [`up`] for how a cluster is put together and with [`test`] for the list
//! of steps.
#![allow(
    clippy::print_stdout,
    reason = "results of a task go to standard output, progress to standard error"
)]

mod architecture;
mod arm;
mod bench;
mod codegen;
mod fuzz;
mod images;
mod lint_scripts;
mod metadata;
mod package;
mod previous_release;
mod programs;
mod progress;
mod python;
mod release;
mod simulate;
mod soak;
mod test;
mod tidy;
mod tools;
mod up;
mod workspace;

use std::process::ExitCode;

use clap::{Parser, Subcommand};

/// Builds, runs and tests Basalt.
#[derive(Parser)]
#[command(name = "cargo xtask", bin_name = "cargo xtask", version, max_term_width = 110)]
struct Arguments {
    #[command(subcommand)]
    task: Task,
}

#[derive(Subcommand)]
enum Task {
    /// Start a whole cluster on this machine, apply the examples, and write and verify data on each volume
    Up(up::UpArguments),
    /// Stop the cluster that `up` started
    Down(up::DownArguments),
    /// Run the tests; ends with `N passed, N failed`
    Test(test::Arguments),
    /// Write the generated files: the YAML of the custom resources, their reference page, and the chart's
    /// copies of the YAML and of the dashboards
    Codegen(codegen::Arguments),
    /// Write a container image of each program as an OCI archive; needs no container engine
    Images(images::Arguments),
    /// Write Debian packages with systemd units, for a cluster without Kubernetes
    Package(package::Arguments),
    /// Push the images and the chart to a registry, and write the other files of a release
    Release(release::Arguments),
    /// Build for Arm, and test the results under emulation
    Arm(arm::Arguments),
    /// Check dependency arrows, file sizes, unsafe code, names, doc comments, links, cited paths and the
    /// reference pages
    Tidy,
    /// Measure the figures of docs/reference/performance.md
    Bench(bench::Arguments),
    /// Run PostgreSQL in a pod through faults, then check its data, its backups, space and leaks; needs root
    Soak(soak::Arguments),
    /// Run simulator seeds
    Simulate(simulate::Arguments),
    /// Build the states that power cuts can leave of pools, import each and compare it with the acknowledged
    /// writes
    Crash(simulate::CrashArguments),
    /// Fuzz parsers, state machines and NVMe/TCP sessions until a fault is found
    Fuzz(fuzz::Arguments),
    /// Build the shipped programs, and check that they hold no planted bugs, marks or simulators
    #[command(hide = true)]
    CheckPlanted,
    /// Build the product's programs as the tests run them
    #[command(hide = true)]
    Programs,
    /// Install Kubernetes and Helm, and build the CSI sidecars and csi-sanity
    Fixture,
    /// Build the images of the earlier releases from git, once, and print the folder of the latest
    PreviousRelease,
    /// Install nextest, Ansible and the linters
    #[command(hide = true)]
    Tools,
    /// Build Kubernetes from Go modules, and run go vet
    #[command(hide = true)]
    Go,
    /// Run shellcheck, actionlint, gofmt and the warnings of cc
    #[command(hide = true)]
    LintScripts,
    /// Check the licences and sources of the dependencies
    #[command(hide = true)]
    CheckLicences,
    /// Run a program with the Python environment of the Ansible tests on its PATH
    Python(python::Arguments),
    /// The supervisor of a running cluster; `up` starts it
    #[command(hide = true)]
    Supervise(up::SuperviseArguments),
}

fn main() -> ExitCode {
    match run(Arguments::parse().task) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run(task: Task) -> anyhow::Result<()> {
    // The launcher has claimed the folder already, but this program may be started without it.
    if !matches!(task, Task::Supervise(_) | Task::Down(_)) {
        workspace::claim_target_dir()?;
    }
    match task {
        Task::Up(arguments) => up::up(&arguments),
        Task::Down(arguments) => up::down(&arguments),
        Task::Test(arguments) => test::run(&arguments),
        Task::Codegen(arguments) => codegen::run(&arguments),
        Task::Images(arguments) => images::run(&arguments),
        Task::Package(arguments) => package::run(&arguments),
        Task::Release(arguments) => release::run(&arguments),
        Task::Arm(arguments) => arm::run(&arguments),
        Task::Tidy => tidy::run(),
        Task::Bench(arguments) => bench::run(&arguments),
        Task::Soak(arguments) => soak::run(&arguments),
        Task::Simulate(arguments) => simulate::run(&arguments),
        Task::Crash(arguments) => simulate::crash(&arguments),
        Task::Fuzz(arguments) => fuzz::run(&arguments),
        Task::CheckPlanted => simulate::check_absence(),
        Task::Programs => programs::Programs::build().map(|_| ()),
        Task::Fixture => tools::fixture(),
        Task::PreviousRelease => previous_release::run(),
        Task::Tools => tools::install(),
        Task::Go => tools::from_go_modules(),
        Task::LintScripts => lint_scripts::run(),
        Task::CheckLicences => tools::check_licences(),
        Task::Python(arguments) => python::run(&arguments),
        Task::Supervise(arguments) => up::supervise(&arguments),
    }
}
