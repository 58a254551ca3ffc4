//! Steps of CI, one after the other.
//!
//! A step that fails does not stop the later ones, unless they need its build. Each step writes to a log of its own; the terminal gets a line per
//! step, and an excerpt of the log of a step that failed.

mod excerpt;
mod running;
mod steps;
mod tally;
mod watchdog;

use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail};

use crate::workspace;
use steps::Step;
use tally::Tally;
use watchdog::{Limits, Reached, Watchdog};

/// Time that a command may take: one that hangs must not cost the verdict of the others. The total is several times that of the longest command; it
/// ends a test that hangs and goes on writing.
const LIMITS: Limits =
    Limits { silence: Duration::from_secs(15 * 60), total: Duration::from_secs(4 * 60 * 60) };

/// Options of `test`.
#[derive(clap::Args)]
pub(crate) struct Arguments {
    /// Run only these steps
    #[arg(long, value_name = "STEP", value_delimiter = ',')]
    only: Vec<String>,
    /// Show the steps and run none
    #[arg(long)]
    list: bool,
    /// Run the steps that take too long for CI instead
    #[arg(long)]
    nightly: bool,
}

/// Runs the steps; the last line on standard output is `N passed, N failed`.
pub(crate) fn run(arguments: &Arguments) -> Result<()> {
    let all = if arguments.nightly { steps::nightly()? } else { steps::all()? };
    if let Some(unknown) =
        arguments.only.iter().find(|name| all.iter().all(|step| step.name != name.as_str()))
    {
        bail!("there is no step {unknown}; `cargo xtask test --list` shows them");
    }
    if arguments.list {
        for step in &all {
            println!("{:14} {}", step.name, step.what);
        }
        return Ok(());
    }
    let logs = workspace::target_dir()?.join("xtask-test");
    fs::create_dir_all(&logs).with_context(|| format!("cannot make {}", logs.display()))?;
    let started = Instant::now();
    let mut total = Tally::default();
    let (mut failed, mut stuck) = (Vec::new(), Vec::new());
    let is_chosen =
        |step: &&Step| arguments.only.is_empty() || arguments.only.iter().any(|name| name == step.name);
    let mut builds = Some(build_ahead(all.iter().filter(is_chosen), &logs.join("builds.log"))?);
    for step in all.iter().filter(is_chosen) {
        if let Some(builds) = builds.take_if(|_| step.build.is_some()) {
            builds.join().map_err(|_| anyhow!("the thread of builds panicked"))??;
        }
        let (tally, at) = run_step(step, &logs, started)?;
        if tally.failed > 0 {
            failed.push(step.name);
        }
        stuck.extend(at.map(|at| format!("{}: {at}", step.name)));
        total.add(tally);
    }
    println!("\n{:.0} s in all; logs are in {}", started.elapsed().as_secs_f64(), logs.display());
    if !failed.is_empty() {
        println!("failed steps: {}", failed.join(", "));
    }
    for stuck in stuck {
        println!("{stuck}");
    }
    println!("{} passed, {} failed", total.passed, total.failed);
    if total.failed > 0 {
        std::process::exit(1);
    }
    Ok(())
}

/// Starts the steps' builds at the lowest priority: end-to-end tests leave the cores idle much of the time. A build that fails is repeated
/// and reported by its step.
fn build_ahead<'a>(steps: impl Iterator<Item = &'a Step>, log: &Path) -> Result<JoinHandle<Result<()>>> {
    let log = File::create(log).with_context(|| format!("cannot write {}", log.display()))?;
    let mut commands = Vec::new();
    for step in steps {
        let Some([program, args @ ..]) = step.build.as_deref() else { continue };
        let mut command = workspace::command("nice")?;
        command.args(["-n", "19"]).arg(resolve(program)?).args(args).envs(step.environment.iter().cloned());
        command.stdout(log.try_clone()?).stderr(log.try_clone()?);
        commands.push(command);
    }
    let run = move || {
        commands.iter_mut().try_for_each(|command| command.status().map(drop).context("cannot run nice"))
    };
    Ok(std::thread::spawn(run))
}

/// Runs a step; returns also the place where it was stuck.
fn run_step(step: &Step, logs: &Path, started: Instant) -> Result<(Tally, Option<String>)> {
    let log_path = logs.join(format!("{}.log", step.name));
    println!("[{:6.1} s] {:14} {}", started.elapsed().as_secs_f64(), step.name, step.what);
    let step_started = Instant::now();
    let mut log = File::create(&log_path).with_context(|| format!("cannot write {}", log_path.display()))?;
    let mut tally = Tally::default();
    let (mut broken, mut stuck) = (None, None);
    for command in &step.commands {
        let (counted, ending) = run_command(command, &step.environment, &mut log)?;
        tally.add(counted);
        if let Ending::Stuck(reached) = ending {
            stuck = Some(place(&fs::read(&log_path)?, reached));
        }
        if ending != Ending::Succeeded {
            broken = Some(command.join(" "));
            break;
        }
    }
    tally.close(broken.is_none());
    let verdict = if broken.is_none() { "ok" } else { "FAILED" };
    println!(
        "[{:6.1} s] {:14} {verdict} in {:.1} s ({} passed, {} failed)",
        started.elapsed().as_secs_f64(),
        step.name,
        step_started.elapsed().as_secs_f64(),
        tally.passed,
        tally.failed
    );
    if let Some(command) = broken {
        let excerpt = excerpt::of(&String::from_utf8_lossy(&fs::read(&log_path)?));
        println!("    {command}\n    from {}:\n{excerpt}", log_path.display());
    }
    if let Some(stuck) = &stuck {
        println!("    {stuck}");
    }
    Ok((tally, stuck))
}

/// Outcome of a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Ending {
    Succeeded,
    Failed,
    /// Ended for a limit that it has reached.
    Stuck(Reached),
}

/// Sentence about a command that was ended, with the test that its log names last.
fn place(log: &[u8], reached: Reached) -> String {
    let running = running::at_the_end(&String::from_utf8_lossy(log));
    let minutes = LIMITS.silence.as_secs() / 60;
    let hours = LIMITS.total.as_secs() / 3600;
    match (reached, running) {
        (Reached::Silence, Some(running)) => {
            format!("ended, because {running} wrote nothing for {minutes} minutes")
        }
        (Reached::Silence, None) => {
            format!("ended, because nothing was written for {minutes} minutes; no test was running")
        }
        (Reached::Total, Some(running)) => format!("ended after {hours} hours; {running} was running"),
        (Reached::Total, None) => format!("ended after {hours} hours; no test was running"),
    }
}

/// Runs one command at the root of the source tree; its output goes to the log and is counted line by line.
fn run_command(
    command: &[String],
    environment: &[(&'static str, OsString)],
    log: &mut File,
) -> Result<(Tally, Ending)> {
    let (program, args) = command.split_first().context("a step without a command")?;
    writeln!(log, "+ {}", command.join(" "))?;
    let mut child = workspace::command(resolve(program)?)?;
    child
        .args(args)
        .env("CARGO_TERM_COLOR", "never")
        .envs(environment.iter().map(|(name, value)| (name, value)))
        .stdout(Stdio::piped())
        .stderr(log.try_clone()?);
    let mut child = child.spawn().with_context(|| format!("cannot run {program}"))?;
    let watchdog = Watchdog::over(&child, log.try_clone()?, LIMITS);
    let mut tally = Tally::default();
    if let Some(output) = child.stdout.take() {
        for line in BufReader::new(output).split(b'\n') {
            let line = line.context("cannot read the output")?;
            tally.count(&String::from_utf8_lossy(&line));
            log.write_all(&line).and_then(|()| log.write_all(b"\n"))?;
        }
    }
    let succeeded = child.wait()?.success();
    let ending = match (watchdog.dismiss(), succeeded) {
        (Some(reached), _) => Ending::Stuck(reached),
        (None, true) => Ending::Succeeded,
        (None, false) => Ending::Failed,
    };
    Ok((tally, ending))
}

/// `cargo` is the cargo that runs us, `xtask` is this program.
fn resolve(program: &str) -> Result<PathBuf> {
    Ok(match program {
        "cargo" => std::env::var_os("CARGO").map_or_else(|| program.into(), PathBuf::from),
        "xtask" => std::env::current_exe().context("cannot find this program")?,
        other => other.into(),
    })
}
