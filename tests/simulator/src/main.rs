//! `basalt-simulator`: runs seeds, replays one, hunts planted bugs.
#![allow(clippy::print_stdout, reason = "a command-line tool prints its results")]

use basalt_simulator::batch::{self, Batch, Summary};
use basalt_simulator::catalogue::{self, Group};
use basalt_simulator::findings::{self, RunOutcome};
use basalt_simulator::replication::everything;
use basalt_simulator::run::{self, Pair, Report, Scenario, Seed};
use basalt_simulator::{planted, scenario};
use clap::{Args, Parser, Subcommand};
use std::process::ExitCode;
use std::thread;
use std::time::{Duration, Instant};

/// Seeds of a full run, which must reach all marks; shorter runs only report them.
const FULL_RUN_SEEDS: u64 = 300;

/// Seeds of a full run of the scenario `replication` or `rot`, which must reach all its marks.
const FULL_REPLICATION_SEEDS: u64 = 200;
/// Seeds of `limits` from which every mark of limits must be reached.
const FULL_LIMITS_SEEDS: u64 = 12;
/// Seeds of `backup` from which every mark of backups must be reached.
const FULL_BACKUP_SEEDS: u64 = 40;

/// Seeds of `everything` from which every feature must have met every fault.
const FULL_EVERYTHING_SEEDS: u64 = 400;

/// Failures that are printed in full.
const FAILURES_TOLD: usize = 5;

#[derive(Debug, Parser)]
#[command(name = "basalt-simulator", about = "Deterministic simulation of a Basalt cluster")]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run many seeds
    Run(RunArgs),
    /// Run one seed and show its trace
    Replay(ReplayArgs),
    /// Check that every planted bug is found (needs a build with --cfg basalt_planted)
    Planted(PlantedArgs),
    /// List scenarios, marks and planted bugs
    List,
}

#[derive(Debug, Args)]
struct RunArgs {
    /// Number of seeds
    #[arg(long, default_value_t = FULL_RUN_SEEDS)]
    seeds: u64,
    /// The first seed
    #[arg(long, default_value_t = 0)]
    from: u64,
    /// Only this scenario
    #[arg(long, value_parser = parse_scenario)]
    scenario: Option<Scenario>,
    /// Threads; the number of cores if not given
    #[arg(long)]
    threads: Option<usize>,
}

#[derive(Debug, Args)]
struct ReplayArgs {
    /// The seed
    #[arg(long)]
    seed: u64,
    /// The scenario; the one that `run` would choose if not given
    #[arg(long, value_parser = parse_scenario)]
    scenario: Option<Scenario>,
    /// The planted bug to run with
    #[arg(long)]
    bug: Option<String>,
    /// Show every line of the trace, not only its end
    #[arg(long)]
    full: bool,
}

#[derive(Debug, Args)]
struct PlantedArgs {
    /// Only bugs whose name contains this
    #[arg(long)]
    only: Option<String>,
    /// Threads; the number of cores if not given
    #[arg(long)]
    threads: Option<usize>,
}

fn parse_scenario(name: &str) -> Result<Scenario, String> {
    scenario::named(name).ok_or_else(|| {
        let names: Vec<&str> = scenario::ALL.iter().map(|scenario| scenario.name).collect();
        format!("there is no scenario {name}; there are {}", names.join(", "))
    })
}

fn main() -> ExitCode {
    let cli = Cli::parse();
    run::install_panic_hook();
    match cli.command {
        Command::Run(args) => run_seeds(&args),
        Command::Replay(args) => replay(&args),
        Command::Planted(args) => hunt(&args),
        Command::List => list(),
    }
}

fn threads(asked: Option<usize>) -> usize {
    asked.unwrap_or_else(|| thread::available_parallelism().map_or(1, usize::from)).max(1)
}

fn run_seeds(args: &RunArgs) -> ExitCode {
    let batch = Batch {
        seeds: args.from..args.from.saturating_add(args.seeds),
        step: 1,
        scenario: args.scenario,
        threads: threads(args.threads),
        bug: None,
        stop_at_violation: false,
        deadline: None,
    };
    let started = Instant::now();
    let mut told = Instant::now();
    let mut ended = 0;
    let mut failures = 0;
    let mut open = 0;
    let mut mended = Vec::new();
    let summary = batch::run(&batch, |report| {
        ended += 1;
        let verdict = findings::verdict(report);
        open += u64::from(verdict == RunOutcome::Open);
        mended.extend((verdict == RunOutcome::Mended).then_some(report.seed));
        if verdict == RunOutcome::Failed {
            failures += 1;
            match (failures <= FAILURES_TOLD, &report.violation) {
                (true, _) => tell_failure(report, None),
                (false, Some(violation)) => {
                    let brief: String = violation.to_string().chars().take(160).collect();
                    println!("seed {} of scenario {} failed: {brief}", report.seed, report.scenario);
                }
                (false, None) => {}
            }
        }
        if told.elapsed() > Duration::from_secs(10) {
            told = Instant::now();
            println!("{ended} of {} seeds, {failures} failed", args.seeds);
        }
    });
    tell_summary(&summary, started.elapsed());
    let is_complete = tell_coverage(args, &summary);
    for seed in &mended {
        println!("seed {seed} recovers: take it off tests/simulator/open-findings.txt");
    }
    println!("{open} seeds are stuck as tests/simulator/open-findings.txt says");
    let failed = failures as u64 + mended.len() as u64;
    println!("{} passed, {failed} failed", summary.runs - failed - open);
    if failed == 0 && is_complete { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Prints what a run has not reached. Returns false if it was long enough to reach that.
fn tell_coverage(args: &RunArgs, summary: &Summary) -> bool {
    if args.scenario.is_some_and(|chosen| chosen.name == scenario::EVERYTHING.name) {
        return tell_pairs(summary) || args.seeds < FULL_EVERYTHING_SEEDS;
    }
    let group = match args.scenario {
        Some(chosen) if chosen.name == scenario::REPLICATION.name => Group::Replication,
        Some(chosen) if chosen.name == scenario::ROT.name => Group::Rot,
        Some(chosen) if chosen.name == scenario::LIMITS.name => Group::Limits,
        Some(chosen) if chosen.name == scenario::BACKUP.name => Group::Backup,
        _ => Group::Turns,
    };
    let missing = tell_missing_marks(summary, group);
    let full = match group {
        Group::Replication | Group::Rot => args.seeds >= FULL_REPLICATION_SEEDS,
        Group::Limits => args.seeds >= FULL_LIMITS_SEEDS,
        Group::Backup => args.seeds >= FULL_BACKUP_SEEDS,
        Group::Turns => args.seeds >= FULL_RUN_SEEDS && args.scenario.is_none(),
    };
    !full || missing == 0
}

/// Prints the faults that each feature has met, and those that it has not. Returns true if none is missing.
fn tell_pairs(summary: &Summary) -> bool {
    let pairs = Vec::from_iter(everything::pairs());
    for of_feature in pairs.chunk_by(|one, next| one.0 == next.0) {
        let (met, missed): (Vec<&Pair>, _) = of_feature.iter().partition(|pair| summary.pairs.contains(pair));
        let [met, missed] =
            [met, missed].map(|pairs| Vec::from_iter(pairs.iter().map(|pair| pair.1)).join(", "));
        let missed = if missed.is_empty() { missed } else { format!("; not reached: {missed}") };
        println!("{} has met: {met}{missed}", of_feature[0].0);
    }
    pairs.iter().all(|pair| summary.pairs.contains(pair))
}

fn tell_failure(report: &Report, bug: Option<&str>) {
    let Some(violation) = &report.violation else { return };
    println!("seed {} of scenario {} failed: {violation}", report.seed, report.scenario);
    println!("  the end of its trace ({} lines, {}):", report.lines, report.digest);
    for line in &report.tail {
        println!("  | {line}");
    }
    println!("  replay: {}", replay_command(report, bug));
}

fn replay_command(report: &Report, bug: Option<&str>) -> String {
    let flags = if cfg!(basalt_planted) { "RUSTFLAGS='--cfg basalt_planted' " } else { "" };
    let bug = bug.map(|bug| format!(" --bug {bug}")).unwrap_or_default();
    format!(
        "{flags}cargo run --profile sim -p basalt-simulator -- replay --seed {} --scenario {}{bug}",
        report.seed, report.scenario
    )
}

fn tell_summary(summary: &Summary, wall: Duration) {
    let wall_s = wall.as_secs_f64().max(f64::EPSILON);
    let simulated_h = summary.simulated.as_secs_f64() / 3600.0;
    let faults: u64 = summary.faults.values().sum();
    println!(
        "{} seeds ({} run twice with equal traces) in {wall_s:.1} s: {} operations, {faults} faults, {simulated_h:.2} simulated hours",
        summary.runs, summary.twice, summary.operations
    );
    println!(
        "{:.0} seeds per minute, {:.1} simulated hours per hour",
        (summary.runs + summary.twice) as f64 * 60.0 / wall_s,
        simulated_h * 3600.0 / wall_s
    );
    let table = |entries: Vec<(&&str, &u64)>| {
        entries.iter().map(|(name, count)| format!("{name} {count}")).collect::<Vec<_>>().join(", ")
    };
    println!("scenarios: {}", table(summary.by_scenario.iter().collect()));
    println!("faults: {}", table(summary.faults.iter().collect()));
    let (excuses, marks) = summary.marks.iter().partition(|(name, _)| name.starts_with("excuse-"));
    println!("marks: {}", table(marks));
    println!("excuses: {}", table(excuses));
}

fn tell_missing_marks(summary: &Summary, group: Group) -> usize {
    let missing: Vec<(&str, &str)> =
        catalogue::required(group).filter(|(name, _)| !summary.marks.contains_key(name)).collect();
    for (name, folder) in &missing {
        println!("mark not reached: {name} ({folder})");
    }
    missing.len()
}

fn replay(args: &ReplayArgs) -> ExitCode {
    tracing_subscriber::fmt()
        .with_env_filter(tracing_subscriber::EnvFilter::from_default_env())
        .with_writer(std::io::stderr)
        .without_time()
        .init();
    if !plant(args.bug.as_deref()) {
        return ExitCode::FAILURE;
    }
    let seed = Seed(args.seed);
    let chosen = args.scenario.unwrap_or_else(|| scenario::of(seed));
    let report = run::run(chosen, seed, args.full);
    println!(
        "seed {} of scenario {}: {} lines, trace {}, {} operations, {} faults, {:.1} s simulated",
        report.seed,
        report.scenario,
        report.lines,
        report.digest,
        report.tally.operations,
        report.tally.faults_total(),
        report.tally.simulated.as_secs_f64()
    );
    for (mark, count) in &report.marks {
        println!("  mark {mark}: {count}");
    }
    for (kind, count) in &report.tally.faults {
        println!("  fault {kind}: {count}");
    }
    tell_failure(&report, args.bug.as_deref());
    if report.violation.is_some() { ExitCode::FAILURE } else { ExitCode::SUCCESS }
}

#[cfg(basalt_planted)]
fn plant(bug: Option<&str>) -> bool {
    basalt_clock::fault::plant(bug);
    true
}

#[cfg(not(basalt_planted))]
fn plant(bug: Option<&str>) -> bool {
    if bug.is_some() {
        eprintln!("this build holds no planted bugs: build with RUSTFLAGS='--cfg basalt_planted'");
    }
    bug.is_none()
}

fn hunt(args: &PlantedArgs) -> ExitCode {
    if !cfg!(basalt_planted) {
        eprintln!("this build holds no planted bugs: build with RUSTFLAGS='--cfg basalt_planted'");
        return ExitCode::FAILURE;
    }
    println!(
        "{:<36} {:<24} {:<11} {:>5} {:>6}  noticed",
        "planted bug", "crate", "scenario", "seed", "seeds"
    );
    let hunts = planted::hunt(args.only.as_deref(), threads(args.threads), |hunt| match &hunt.found {
        Some(found) => {
            let noticed: String = found.violation.to_string().chars().take(90).collect();
            println!(
                "{:<36} {:<24} {:<11} {:>5} {:>6}  {}",
                hunt.bug,
                hunt.owner,
                found.scenario,
                found.seed.0,
                found.seeds_needed,
                noticed.replace('\n', " ")
            );
        }
        None => println!("{:<36} {:<24} NOT FOUND", hunt.bug, hunt.owner),
    });
    let missed = hunts.iter().filter(|hunt| hunt.found.is_none()).count();
    println!("{} passed, {missed} failed", hunts.len() - missed);
    if missed == 0 && !hunts.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn list() -> ExitCode {
    for scenario in scenario::ALL {
        println!("scenario {}", scenario.name);
    }
    for (name, folder) in catalogue::MARKS {
        println!("mark {name} ({folder})");
    }
    for (name, folder) in catalogue::BUGS {
        println!("planted bug {name} ({folder})");
    }
    ExitCode::SUCCESS
}
