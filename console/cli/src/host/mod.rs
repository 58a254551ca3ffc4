//! `perf` and `verify`: connect to a volume as an NVMe host, and benchmark it or check its data.

mod connection;
mod login;
mod report;

use std::{process::ExitCode, time::Duration};

use anyhow::{Context, bail};
use basalt_nvmf_host::{ControllerFacts, NamespaceFacts};
use basalt_nvmf_tcp::host::{Load, Work, blocking::Session, pattern};

use crate::output::{Format, bytes, parse_bytes, print_line};
use crate::settings::Settings;
use connection::{Target, TargetArguments, connect, run};
use report::{bar, failures, show};

/// The one namespace of a volume.
const NSID: u32 = 1;
/// Size of each read that checks for existing data before a volume is written to.
const SCAN_BYTES: u32 = 128 << 10;
/// Default size of the region that `verify` writes and reads.
const VERIFY_BYTES: u64 = 64 << 20;
/// Exit code for a volume that holds data which would have been overwritten.
const HOLDS_DATA: u8 = 3;

#[derive(Debug, clap::Args)]
pub(crate) struct PerfArguments {
    #[command(flatten)]
    target: TargetArguments,
    /// Percentage of reads; the other commands are writes
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u8).range(0..=100))]
    read_percent: u8,
    /// Size of each command
    #[arg(long, default_value = "4KiB", value_parser = parse_bytes)]
    block_size: u64,
    /// Commands outstanding per queue
    #[arg(long, default_value_t = 32, value_parser = clap::value_parser!(u16).range(1..=1023))]
    depth: u16,
    /// Number of I/O queues, each with its own connection
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=64))]
    queues: u16,
    /// Duration in seconds
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..=86_400))]
    seconds: u64,
    /// Allow random writes across the whole volume, which destroys its data
    #[arg(long)]
    overwrite: bool,
}

#[derive(Debug, clap::Args)]
pub(crate) struct VerifyArguments {
    #[command(flatten)]
    target: TargetArguments,
    /// Size of the region, from the start of the volume [default: 64MiB, or all of a smaller volume]
    #[arg(long, value_parser = parse_bytes)]
    size: Option<u64>,
    /// Size of each command
    #[arg(long, default_value = "64KiB", value_parser = parse_bytes)]
    block_size: u64,
    /// Seed of the pattern
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Only read and check a pattern that was written earlier
    #[arg(long, conflicts_with = "overwrite")]
    check_only: bool,
    /// Write even if the volume holds data, which destroys that data
    #[arg(long)]
    overwrite: bool,
}

/// Benchmarks a volume.
pub(crate) async fn perf(
    settings: &Settings,
    arguments: PerfArguments,
    format: Format,
) -> anyhow::Result<ExitCode> {
    let target = connection::target(&arguments.target, settings).await?;
    // Scanning a whole volume for data would take too long, so writes always need `--overwrite`.
    if arguments.read_percent < 100 && !arguments.overwrite {
        return Ok(refuse_to_overwrite(&target, "may hold data"));
    }
    admitted(settings, target, move |target| measure(&arguments, target, format)).await
}

/// Writes a pattern and reads it back.
pub(crate) async fn verify(
    settings: &Settings,
    arguments: VerifyArguments,
    format: Format,
) -> anyhow::Result<ExitCode> {
    let target = connection::target(&arguments.target, settings).await?;
    // Zeroes may be the data of a pod or a virtual machine.
    let is_attached =
        target.unadmitted.as_ref().is_some_and(|volume| volume.attachments.all().next().is_some());
    if is_attached && !arguments.check_only && !arguments.overwrite {
        return Ok(refuse_to_overwrite(&target, "is attached to a node"));
    }
    admitted(settings, target, move |target| check_pattern(&arguments, target, format)).await
}

/// Runs `work`, with a login if the volume does not admit this program otherwise.
async fn admitted(
    settings: &Settings,
    mut target: Target,
    work: impl FnOnce(&Target) -> anyhow::Result<ExitCode> + Send + 'static,
) -> anyhow::Result<ExitCode> {
    match target.unadmitted.take() {
        Some(volume) => {
            login::run(&settings.client().await?, settings, volume.name.as_str(), target, work).await
        }
        None => work(&target),
    }
}

fn measure(arguments: &PerfArguments, target: &Target, format: Format) -> anyhow::Result<ExitCode> {
    let session = connect(target)?;
    let note = development_note(session.facts());
    session.disconnect()?;
    let duration = Duration::from_secs(arguments.seconds);
    let work = Work::Random { read_percent: arguments.read_percent, duration };
    let mut load = Load::new(NSID, work);
    load.bytes = command_bytes(arguments.block_size)?;
    (load.depth, load.queues) = (arguments.depth, arguments.queues);
    let bar = bar(format, "measuring", "{msg:>10} [{bar:40}] {elapsed}");
    bar.set_length(arguments.seconds * 1000);
    let began = std::time::Instant::now();
    let report = run(target, &load, |_| {
        bar.set_position(u64::try_from(began.elapsed().as_millis()).unwrap_or(u64::MAX));
    })?;
    bar.finish_and_clear();
    show(target, &[("random", report.clone())], format)?;
    if let Some(note) = note {
        eprintln!("{note}");
    }
    if report.failed > 0 { bail!("{}", failures(&report.failures)) } else { Ok(ExitCode::SUCCESS) }
}

/// Writes a pattern and reads it back, on a separate connection for each pass.
fn check_pattern(arguments: &VerifyArguments, target: &Target, format: Format) -> anyhow::Result<ExitCode> {
    let writes = !arguments.check_only;
    let session = connect(target)?;
    let size = region(&session, target, arguments.size)?;
    let full = writes && !arguments.overwrite && holds_data(&session, size, arguments.seed)?;
    session.disconnect()?;
    if full {
        return Ok(refuse_to_overwrite(target, "holds data"));
    }
    let passes: &[(Work, &'static str)] = if writes {
        &[(Work::Fill, "writing"), (Work::Check, "reading")]
    } else {
        &[(Work::Check, "reading")]
    };
    let mut reports = Vec::new();
    for (work, doing) in passes {
        let mut load = Load::new(NSID, *work);
        load.bytes = command_bytes(arguments.block_size)?;
        load.region = Some(size);
        load.seed = arguments.seed;
        let bar = bar(format, doing, "{msg:>10} [{bar:40}] {binary_bytes_per_sec} {percent}%");
        let report = run(target, &load, |progress| {
            bar.set_length(progress.total * u64::from(load.bytes));
            bar.set_position(progress.done * u64::from(load.bytes));
        })?;
        bar.finish_and_clear();
        reports.push((*doing, report));
    }
    show(target, &reports, format)?;
    for (doing, report) in &reports {
        if report.failed > 0 {
            bail!("{} while {doing}", failures(&report.failures));
        }
        if let Some(at) = report.first_corrupt {
            bail!(
                "{} commands read data that differs from what was written, first at byte {at}",
                report.corrupt
            );
        }
    }
    if format == Format::Table
        && let Some((_, report)) = reports.last()
    {
        print_line(&format!("{}: {} hold what was written", target.name, bytes(report.bytes)));
    }
    Ok(ExitCode::SUCCESS)
}

/// Returns a note if the target or this program is a development build. Basalt's target shows that by a `d`
/// behind its firmware revision.
fn development_note(facts: &ControllerFacts) -> Option<String> {
    let which =
        match (facts.model.starts_with("Basalt") && facts.firmware.ends_with('d'), cfg!(debug_assertions)) {
            (true, true) => "the target and this program are development builds",
            (true, false) => "the target is a development build",
            (false, true) => "this program is a development build",
            (false, false) => return None,
        };
    Some(format!(
        "note: {which}, so these results are far too low; `cargo xtask up --release` runs optimised programs"
    ))
}

/// Returns the size of the region to verify.
fn region(session: &Session, target: &Target, asked: Option<u64>) -> anyhow::Result<u64> {
    let whole = namespace(session)?.bytes();
    let size = asked.unwrap_or_else(|| whole.min(VERIFY_BYTES));
    if size > whole {
        bail!("volume {} has {}, less than --size: give at most {whole} bytes", target.name, bytes(whole));
    }
    Ok(size)
}

fn namespace(session: &Session) -> anyhow::Result<&NamespaceFacts> {
    let namespace = session.facts().namespaces.iter().find(|namespace| namespace.nsid == NSID);
    namespace.context("the volume has no namespace 1")
}

/// Returns true if the region holds data: it is neither all zeroes nor all the pattern of this seed.
fn holds_data(session: &Session, size: u64, seed: u64) -> anyhow::Result<bool> {
    let namespace = namespace(session)?;
    let shift = namespace.block_shift;
    // A block that the region covers only in part counts too.
    let blocks = size.div_ceil(1 << shift);
    let step = u64::from((SCAN_BYTES.min(session.facts().transfer_bytes_max) >> shift).max(1));
    let mut content = Content { seed, zeroes: true, pattern: true };
    let mut at = 0;
    while at < blocks && content.is_free() {
        let count = step.min(blocks - at);
        content.scan(at << shift, &session.read(NSID, at, u32::try_from(count)?)?);
        at += count;
    }
    Ok(!content.is_free())
}

/// Harmless contents that still match all blocks read so far. A mix of zeroes and the pattern counts as user
/// data, since one was written over the other.
struct Content {
    seed: u64,
    zeroes: bool,
    pattern: bool,
}

impl Content {
    fn scan(&mut self, offset: u64, found: &[u8]) {
        self.zeroes &= found.iter().all(|byte| *byte == 0);
        if self.pattern {
            let mut expected = vec![0; found.len()];
            pattern(self.seed, offset, &mut expected);
            self.pattern = found == expected;
        }
    }

    fn is_free(&self) -> bool {
        self.zeroes || self.pattern
    }
}

fn refuse_to_overwrite(target: &Target, why: &str) -> ExitCode {
    eprintln!(
        "kubectl-basalt: volume {} {why}, and this would overwrite it; use --overwrite if it may be lost",
        target.name
    );
    ExitCode::from(HOLDS_DATA)
}

fn command_bytes(bytes: u64) -> anyhow::Result<u32> {
    u32::try_from(bytes).context("--block-size must be less than 4 GiB")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_free(chunks: &[&[u8]]) -> bool {
        let mut content = Content { seed: 1, zeroes: true, pattern: true };
        let mut offset = 0;
        for chunk in chunks {
            content.scan(offset, chunk);
            offset += chunk.len() as u64;
        }
        content.is_free()
    }

    #[test]
    fn only_zeroes_or_only_the_pattern_may_be_overwritten() {
        let zeroes = [0; 4096];
        let (mut first, mut second) = ([0; 4096], [0; 4096]);
        pattern(1, 0, &mut first);
        pattern(1, 4096, &mut second);
        let mut other = zeroes;
        other[4095] = 1;
        assert!(is_free(&[&zeroes, &zeroes]));
        assert!(is_free(&[&first, &second]));
        assert!(!is_free(&[&zeroes, &other]), "data after zeroes");
        assert!(!is_free(&[&first, &other]), "data after the pattern");
        assert!(!is_free(&[&first, &zeroes]), "zeroes that somebody wrote over the pattern");
        assert!(!is_free(&[&zeroes, &second]), "the pattern after zeroes");
        assert!(!is_free(&[&second, &first]), "the pattern of another place");
    }
}
