//! `perf` and `verify`: connect to a volume as an NVMe host, and benchmark it or check its data.

use std::{
    fs::File,
    io::Read,
    path::{Path, PathBuf},
    process::ExitCode,
    sync::Arc,
    time::Duration,
};

use anyhow::{Context, bail};
use basalt_model::VolumeState;
use basalt_nvme_wire::Status;
use basalt_nvmf_auth::{AuthError, HostFile, psk::PskFile};
use basalt_nvmf_host::{BringupError, ControllerFacts, HostOptions, HostTransport, NamespaceFacts, Route};
use basalt_nvmf_rdma::RdmaError;
use basalt_nvmf_tcp::host::{
    Load, LoadFailure, LoadReport, MultipathOptions, Progress, Work,
    blocking::{self, BlockingError, Session},
    pattern,
};
use basalt_nvmf_transport::{Endpoint, HostId, Nqn, TransportKind};
use basalt_reactor::Polling;
use indicatif::{ProgressBar, ProgressStyle};
use serde_json::{Value, json};

use crate::{
    claims, cluster,
    output::{Format, bytes, parse_bytes, print_json, print_line, print_table, table},
    settings::Settings,
};

/// The one namespace of a volume.
const NSID: u32 = 1;
/// Size of each read that checks for existing data before a volume is written to.
const SCAN_BYTES: u32 = 128 << 10;
/// Default size of the region that `verify` writes and reads.
const VERIFY_BYTES: u64 = 64 << 20;
/// Exit code for a volume that holds data which would have been overwritten.
const HOLDS_DATA: u8 = 3;

/// Volume to use, and the identity of this host.
#[derive(Debug, clap::Args)]
pub(crate) struct TargetArguments {
    /// The volume, or its claim as NAMESPACE/CLAIM
    #[arg(required_unless_present = "address", conflicts_with_all = ["address", "nqn"])]
    volume: Option<String>,
    /// Address of the volume's target, without asking the control plane; repeat it for each path;
    /// rdma://IP:PORT for RDMA
    #[arg(long, requires = "nqn", value_name = "IP:PORT")]
    address: Vec<Endpoint>,
    /// The volume's NQN, with --address
    #[arg(long, requires = "address")]
    nqn: Option<String>,
    /// The NQN of this host; the volume must allow it
    #[arg(long, default_value = "nqn.2026-01.storage.basalt:host:kubectl-basalt")]
    host_nqn: String,
    /// File with the NQN and the DH-HMAC-CHAP secrets of this host, for a target that asks for them
    #[arg(long, value_name = "FILE", conflicts_with = "host_nqn")]
    dhchap: Option<PathBuf>,
    /// File with the NQN and the pre-shared key of this host; every connection then uses TLS (TCP only)
    #[arg(long, value_name = "FILE", conflicts_with = "host_nqn")]
    tls_psk: Option<PathBuf>,
    /// Use CRC-32C header and data digests (TCP only)
    #[arg(long)]
    digests: bool,
    /// Use only this transport [default: RDMA where both ends have it, else TCP]
    #[arg(long, ignore_case = true)]
    transport: Option<Transport>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum Transport {
    Tcp,
    Rdma,
}

#[derive(Debug, clap::Args)]
pub(crate) struct PerfArguments {
    #[command(flatten)]
    pub(crate) target: TargetArguments,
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
    pub(crate) target: TargetArguments,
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

/// A volume that can be connected to.
pub(crate) struct Target {
    name: String,
    /// Settings with at least one path. A single one is not reconnected.
    options: MultipathOptions,
}

/// Finds the volume, asking the control plane when it was named.
pub(crate) async fn target(arguments: &TargetArguments, settings: &Settings) -> anyhow::Result<Target> {
    let (name, paths, nqn) = match (&arguments.volume, &arguments.nqn) {
        (Some(name), ..) => {
            let volume =
                cluster::volume(&settings.client().await?, &claims::resolve(settings, name).await?).await?;
            check_unlocked(name, &volume.state)?;
            let paths = volume.observed.iter().flat_map(|observed| &observed.paths);
            let rdma = volume.observed.iter().flat_map(|observed| &observed.rdma_paths);
            let rdma = rdma.map(|path| Endpoint { transport: TransportKind::Rdma, address: path.address });
            let paths: Vec<_> = paths.map(|path| path.address.into()).chain(rdma).collect();
            if paths.is_empty() {
                bail!("volume {name} is {} and has no path yet", cluster::phase(&volume.state));
            }
            (name.clone(), paths, volume.identity.nqn)
        }
        (None, Some(nqn)) => (nqn.clone(), arguments.address.clone(), nqn.clone()),
        (None, ..) => bail!("name a volume, or give --address and --nqn"),
    };
    let mut host = HostOptions::new(
        Nqn::new(&nqn)?,
        Nqn::new(&arguments.host_nqn)?,
        HostId(*uuid::Uuid::new_v4().as_bytes()),
    );
    if let Some(path) = &arguments.dhchap {
        let file: HostFile = host_file("--dhchap", path)?;
        (host.host, host.credentials) = (file.host, Some(Arc::new(file.credentials)));
    }
    if let Some(path) = &arguments.tls_psk {
        let file: PskFile = host_file("--tls-psk", path)?;
        if arguments.dhchap.is_some() && file.host != host.host {
            bail!(
                "--dhchap names the host {}, and --tls-psk {}: give the files of one host",
                host.host,
                file.host
            );
        }
        if arguments.transport == Some(Transport::Rdma)
            || paths.iter().all(|path| path.transport != TransportKind::Tcp)
        {
            bail!("RDMA has no TLS: use a TCP address, or leave --tls-psk out");
        }
        (host.host, host.tls) = (file.host, Some(Arc::new(file.keys)));
    }
    let digests = basalt_nvme_wire::pdu::Digests { header: arguments.digests, data: arguments.digests };
    let only = match (arguments.transport, arguments.digests) {
        (Some(Transport::Rdma), true) => bail!("RDMA has no digests: leave --digests out"),
        (only, digests) => only.or((digests || host.tls.is_some()).then_some(Transport::Tcp)),
    };
    let paths =
        routes(&paths, only, basalt_nvmf_rdma::host_transport).with_context(|| format!("volume {name}"))?;
    Ok(Target {
        name,
        options: MultipathOptions { paths, digests, ..MultipathOptions::new(host, Vec::new()) },
    })
}

/// Refuses a locked volume, whose target could only say that it is not there.
fn check_unlocked(name: &str, state: &VolumeState) -> anyhow::Result<()> {
    if matches!(state, VolumeState::Unavailable { reason, .. } if reason == "Locked") {
        bail!(
            "volume {name} is Locked, and cannot be read until its key is back: `kubectl basalt keys list` says why"
        );
    }
    Ok(())
}

/// Reads the file of `--dhchap` or `--tls-psk`.
fn host_file<T>(flag: &str, path: &Path) -> anyhow::Result<T>
where
    T: std::str::FromStr<Err: std::error::Error + Send + Sync + 'static>,
{
    // The message would show a secret that was given in place of its file.
    if ["DHHC-1:", "NVMeTLSkey-1:"].iter().any(|form| path.to_string_lossy().contains(form)) {
        bail!("{flag} takes the name of a file, not a secret");
    }
    let read = || {
        let mut bytes = Vec::new();
        File::open(path)?.take(HostFile::BYTES_MAX + 1).read_to_end(&mut bytes)?;
        match basalt_settings::decode_lines(&bytes) {
            Ok(text) if bytes.len() as u64 <= HostFile::BYTES_MAX => Ok(text.parse()?),
            _ => bail!("it is not a short text in UTF-8: is it the right file?"),
        }
    };
    read().with_context(|| format!("cannot use {flag} {}", path.display()))
}

/// Routes to the paths that this machine can use; never none.
fn routes(
    paths: &[Endpoint],
    only: Option<Transport>,
    rdma: impl FnOnce() -> Result<HostTransport, RdmaError>,
) -> anyhow::Result<Vec<Route>> {
    let addresses = |kind, choice| -> Vec<_> {
        let chosen =
            paths.iter().filter(|path| path.transport == kind && only.is_none_or(|only| only == choice));
        chosen.map(|path| path.address).collect()
    };
    let mut routes = HostTransport::Tcp.routes(&addresses(TransportKind::Tcp, Transport::Tcp));
    let fabric = addresses(TransportKind::Rdma, Transport::Rdma);
    match ((!fabric.is_empty()).then(rdma), routes.is_empty()) {
        (Some(Ok(transport)), _) => routes.extend(transport.routes(&fabric)),
        (_, false) => {}
        (Some(Err(error)), true) => return Err(error.into()),
        (None, true) if only == Some(Transport::Tcp) => {
            bail!("the volume has no TCP path: leave --transport and --digests out")
        }
        (None, true) => bail!(
            "the volume has no RDMA path: give its StorageNode an rdma listener, or write --address rdma://IP:PORT"
        ),
    }
    Ok(routes)
}

/// Benchmarks a volume.
pub(crate) fn perf(arguments: &PerfArguments, target: &Target, format: Format) -> anyhow::Result<ExitCode> {
    // Scanning a whole volume for data would take too long, so writes always need `--overwrite`.
    if arguments.read_percent < 100 && !arguments.overwrite {
        return Ok(refuse_to_overwrite(target, "may hold data"));
    }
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
pub(crate) fn verify(
    arguments: &VerifyArguments,
    target: &Target,
    format: Format,
) -> anyhow::Result<ExitCode> {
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

fn connect(target: &Target) -> anyhow::Result<Session> {
    let session = match &target.options.paths[..] {
        [route] => Session::connect(&target.options.at(route)),
        _ => Session::connect_paths(&target.options),
    };
    session.map_err(|error| with_advice(error, target))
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

fn run(target: &Target, load: &Load, progress: impl FnMut(Progress)) -> anyhow::Result<LoadReport> {
    let report = match &target.options.paths[..] {
        [route] => blocking::load(&target.options.at(route), load, None, Polling::default(), progress),
        _ => blocking::load_paths(&target.options, load, None, Polling::default(), progress),
    };
    report.map_err(|error| with_advice(error, target))
}

/// Adds the volume to an error, and advice if the host was refused.
fn with_advice(error: BlockingError, target: &Target) -> anyhow::Error {
    let paths: Vec<_> = target.options.paths.iter().map(ToString::to_string).collect();
    let subject = format!("volume {} at {}", target.name, paths.join(", "));
    match &error {
        BlockingError::Bringup(BringupError::Connect(refusal))
            if refusal.status.bare() == Status::CONNECT_INVALID_HOST =>
        {
            anyhow::anyhow!(
                "{subject} does not allow host {}: list its Secret in spec.hostSecrets of the Volume and give its \
                 file with --dhchap or --tls-psk; for a host without a secret, add it to spec.allowedHosts, or name a \
                 listed one with --host-nqn",
                target.options.host.host
            )
        }
        BlockingError::Bringup(BringupError::Connect(refusal))
            if refusal.status.bare() == Status::AUTHENTICATION_REQUIRED
                && target.options.host.tls.is_none() =>
        {
            anyhow::anyhow!("{subject} requires TLS: give the file of this host with --tls-psk")
        }
        BlockingError::Bringup(BringupError::Authentication(AuthError::Required)) => {
            anyhow::anyhow!("{subject} requires authentication: give the file of this host with --dhchap")
        }
        _ => anyhow::Error::from(error).context(subject),
    }
}

/// Failed commands by kind, the most frequent first.
fn failures(failures: &[(LoadFailure, u64)]) -> String {
    let all: u64 = failures.iter().map(|(_, count)| count).sum();
    if let [(failure, count)] = failures {
        return format!("{count} commands failed with {failure}");
    }
    let mut kinds = failures.to_vec();
    kinds.sort_by_key(|(_, count)| std::cmp::Reverse(*count));
    let kinds = kinds.iter().map(|(failure, count)| format!("{count} with {failure}"));
    format!("{all} commands failed, {}", kinds.collect::<Vec<_>>().join(", "))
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

/// Returns a progress bar on standard error; hidden for JSON output.
fn bar(format: Format, doing: &'static str, template: &str) -> ProgressBar {
    if format == Format::Json {
        return ProgressBar::hidden();
    }
    let style = ProgressStyle::with_template(template);
    let bar = ProgressBar::new(1).with_message(doing);
    // Templates are constants of this file.
    match style {
        Ok(style) => bar.with_style(style.progress_chars("=> ")),
        Err(_) => bar,
    }
}

fn show(target: &Target, reports: &[(&'static str, LoadReport)], format: Format) -> anyhow::Result<()> {
    if format == Format::Json {
        let passes = reports.iter().map(|(pass, report)| document(pass, report)).collect::<Vec<_>>();
        return print_json(
            &json!({ "volume": target.name, "address": target.options.paths.first().map(ToString::to_string), "passes": passes }),
        );
    }
    let mut shown =
        table(["pass", "commands", "iops", "bandwidth", "mean", "p50", "p90", "p99", "p99.9", "transport"]);
    for (pass, report) in reports {
        let (iops, rate) = rates(report);
        let quantile = |per_mille| format!("{} us", micros(report.latency.quantile(per_mille)));
        shown.add_row([
            (*pass).to_owned(),
            report.commands.to_string(),
            iops.to_string(),
            format!("{}/s", bytes(rate)),
            format!("{} us", micros(report.latency.mean())),
            quantile(500),
            quantile(900),
            quantile(990),
            quantile(999),
            report.transport.to_owned(),
        ]);
    }
    print_table(&shown, "");
    Ok(())
}

fn document(pass: &str, report: &LoadReport) -> Value {
    let (iops, rate) = rates(report);
    let quantile = |per_mille| micros(report.latency.quantile(per_mille));
    json!({
        "pass": pass, "commands": report.commands, "failed": report.failed, "corrupt": report.corrupt,
        "failures": report.failures.iter().map(failure_document).collect::<Vec<_>>(),
        "transport": report.transport,
        "bytes": report.bytes, "seconds": report.elapsed.as_secs_f64(), "iops": iops, "bytesPerSecond": rate,
        "latencyMicroseconds": { "mean": micros(report.latency.mean()), "p50": quantile(500),
            "p90": quantile(900), "p99": quantile(990), "p999": quantile(999) },
    })
}

fn failure_document((failure, count): &(LoadFailure, u64)) -> Value {
    json!({ "status": failure.to_string(), "commands": count })
}

/// Commands and bytes per second.
fn rates(report: &LoadReport) -> (u64, u64) {
    let nanos = report.elapsed.as_nanos().max(1);
    let per_second =
        |count: u64| u64::try_from(u128::from(count) * 1_000_000_000 / nanos).unwrap_or(u64::MAX);
    (per_second(report.commands), per_second(report.bytes))
}

fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use basalt_nvmf_host::QueueError;

    use super::*;

    #[test]
    fn rdma_is_left_out_without_a_device_unless_it_is_asked_for() {
        let paths = ["10.0.0.1:1", "rdma://10.0.0.1:1"].map(|text| text.parse().unwrap());
        let chosen =
            |paths, only| routes(paths, only, || Err(RdmaError::NoDevice)).map_err(|error| error.to_string());
        assert_eq!(chosen(&paths, None), Ok(vec![paths[0].address.into()]));
        assert_eq!(chosen(&paths, Some(Transport::Rdma)), Err(RdmaError::NoDevice.to_string()));
        assert!(chosen(&paths[..1], Some(Transport::Rdma)).unwrap_err().contains("rdma listener"));
        assert!(chosen(&paths[1..], Some(Transport::Tcp)).unwrap_err().contains("--transport"));
    }

    #[test]
    fn a_locked_volume_is_refused_with_the_next_step() {
        let state = |reason: &str| VolumeState::Unavailable { reason: reason.into(), message: String::new() };
        assert!(check_unlocked("v", &state("Locked")).unwrap_err().to_string().contains("keys list"));
        check_unlocked("v", &state("FailingOver")).unwrap();
    }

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
    fn failures_are_told_in_words_with_their_counts() {
        let kinds = [
            (LoadFailure::Status(Status::LBA_OUT_OF_RANGE.dnr()), 2),
            (LoadFailure::Status(Status::WRITE_FAULT), 127),
            (LoadFailure::Queue(QueueError::DataDigest), 1),
        ];
        assert_eq!(
            failures(&kinds),
            "130 commands failed, 127 with Write Fault, 2 with LBA Out of Range (do not retry), \
             1 with data was damaged on its way (its checksum does not match)"
        );
        assert_eq!(failures(&kinds[1..2]), "127 commands failed with Write Fault");
        assert_eq!(failure_document(&kinds[1]), json!({ "status": "Write Fault", "commands": 127 }));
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
