//! Harness for scenarios that share one cluster and run one after the other.
#![allow(clippy::print_stdout, reason = "a harness prints its results")]

use std::io::Write;
use std::process::ExitCode;
use std::time::Instant;

use anyhow::Result;

/// Test on a running cluster.
pub type Scenario<C> = fn(&C) -> Result<()>;

/// Returns true if `cargo xtask test` has started this program; otherwise says that nothing runs.
#[must_use]
pub fn has_programs() -> bool {
    let has = std::env::var_os(crate::cluster::XTASK_ENV).is_some();
    if !has {
        println!("not run: `cargo xtask test` builds what this needs and runs it");
    }
    has
}

/// Brings a cluster up and runs the chosen scenarios, until one fails: it leaves the cluster unfit for the next.
pub fn run<C>(
    up: impl FnOnce() -> Result<C>,
    scenarios: &[(&str, Scenario<C>)],
    diagnosis: fn(&C) -> String,
) -> ExitCode {
    let chosen: Vec<_> = scenarios.iter().filter(|(name, _)| crate::is_chosen(name)).collect();
    let mut passed = 0;
    if let Some(cluster) = report("up", up) {
        passed = 1 + chosen.iter().map_while(|(name, scenario)| report(name, || scenario(&cluster))).count();
        if passed <= chosen.len() {
            eprintln!("{}", diagnosis(&cluster));
        }
    }
    let (verdict, failed) = if passed > chosen.len() { ("ok", 0) } else { ("FAILED", 1) };
    let ignored = 1 + scenarios.len() - passed - usize::from(failed);
    println!(
        "\ntest result: {verdict}. {passed} passed; {failed} failed; {ignored} ignored; 0 measured; 0 filtered out"
    );
    ExitCode::from(failed)
}

/// Runs a test, and prints its line as Rust's own harness does.
fn report<T>(name: &str, test: impl FnOnce() -> Result<T>) -> Option<T> {
    print!("test {name} ... ");
    let started = Instant::now();
    let outcome = std::io::stdout().flush().map_err(Into::into).and_then(|()| test());
    println!("{} ({:.1} s)", if outcome.is_ok() { "ok" } else { "FAILED" }, started.elapsed().as_secs_f64());
    outcome.inspect_err(|error| eprintln!("error: {name}: {error:#}")).ok()
}
