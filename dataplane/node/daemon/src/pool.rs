//! `basaltd pool`: inspects, repairs and wipes the disks of a pool that is not in service.

use std::fmt::{Display, Write as _};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::rc::Rc;
use std::sync::Arc;

use anyhow::Context;
use basalt_agent::OfflineDisks;
use basalt_desired::{Problem, Reason};
use basalt_device_uring::UringOptions;
use basalt_lvol::id::VolumeId;
use basalt_lvol::{
    DiskContent, Finding, InspectedVolume, Inspection, PoolDisk, difference, examine, inspect, repair, wipe,
};
use basalt_reactor::{DiskOptions, Handle};
use clap::{Args, Subcommand};
use serde_json::json;
use uuid::Uuid;

use crate::disks::claims::{self, refusal};
use crate::disks::nvme::{Access, NvmeDisks};
use crate::disks::progress;
use crate::disks::spec::named_uuid;
use crate::disks::zoned::RawDisk;
use crate::reactors::on_this_thread;

/// Footer of each help text.
pub(crate) const EXIT_CODES: &str = "Exit code:
  0  it is done; of `check`: nothing is wrong, or nothing any more
  1  of `check`: something is wrong, and was said
  2  it could not be done: a disk that is named is not there, in use or not of the pool, the pool is damaged beyond reading, or what was asked for makes no
     sense. With `--json` standard output is {\"error\": \"...\"} then";

const WRONG: u8 = 1;
const NOT_DONE: u8 = 2;

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Show a pool's disks, volumes, snapshots, use of space and errors; writes
    /// nothing
    #[command(after_help = EXIT_CODES)]
    Inspect(Disks),
    /// Check all metadata of a pool and explain each finding; exits with 1 if there is one. Writes nothing
    /// without `--repair`
    #[command(after_help = EXIT_CODES)]
    Check {
        #[command(flatten)]
        disks: Disks,
        /// Rewrite damaged copies from intact ones, and accept the loss of changes in a damaged journal
        #[arg(long)]
        repair: bool,
    },
    /// List the ranges in which two snapshots, or a volume and its snapshot, differ: those that a backup has
    /// to copy. Writes nothing
    #[command(after_help = EXIT_CODES)]
    Changes {
        /// The earlier one: its UUID, or its name if no other volume or snapshot of the pool has that
        #[arg(long, value_name = "SNAPSHOT")]
        from: String,
        /// The later one
        #[arg(long, value_name = "SNAPSHOT")]
        to: String,
        #[command(flatten)]
        disks: Disks,
    },
    /// Zero a whole disk, which makes it blank. Its data is lost
    #[command(after_help = EXIT_CODES)]
    Wipe {
        /// The device or file, pci:ADDRESS or serial:NUMBER
        disk: PathBuf,
        /// The same disk again: required unless the disk belongs to a pool
        #[arg(long, value_name = "DISK")]
        force: Option<PathBuf>,
        /// The UUID of the pool that the disk belongs to: required if it belongs to one
        #[arg(long, value_name = "UUID")]
        destroy_pool: Option<Uuid>,
        /// Print a refusal as JSON, with its reason
        #[arg(long)]
        json: bool,
    },
}

#[derive(Debug, Args)]
pub(crate) struct Disks {
    /// The disks of the pool, the lead among them: devices, files, pci:ADDRESS or serial:NUMBER
    #[arg(required = true, value_name = "DISK")]
    paths: Vec<PathBuf>,
    /// A disk of the pool's cache; give it once for each
    #[arg(long, value_name = "DISK")]
    cache: Vec<PathBuf>,
    /// As JSON
    #[arg(long)]
    json: bool,
}

/// Refusal to wipe a disk whose content was not named.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
struct WipeRefusal {
    content: ContentAtRisk,
    message: String,
}

/// Content that a wipe would destroy, as the JSON of a refusal names it.
#[derive(Debug, serde::Serialize)]
#[serde(tag = "reason")]
enum ContentAtRisk {
    NoLabels,
    Cache,
    OtherData,
    Pool { pool: Uuid, cluster: Uuid },
}

/// Runs a command. The disks are locked meanwhile: a pool that is in service is refused.
pub(crate) fn run(command: &Command) -> ExitCode {
    let error = match attempt(command) {
        Ok(true) => return ExitCode::SUCCESS,
        Ok(false) => return ExitCode::from(WRONG),
        Err(error) => error,
    };
    let json = match command {
        Command::Inspect(disks) | Command::Check { disks, .. } | Command::Changes { disks, .. } => disks.json,
        Command::Wipe { json, .. } => *json,
    };
    tell(&basalt_telemetry::sentence(&*error));
    // The document is one line, because the log of a pod mixes both streams.
    if json && let Err(error) = print(&(), false, &format!("{}\n", error_document(&error))) {
        tell(&basalt_telemetry::sentence(&*error));
    }
    ExitCode::from(NOT_DONE)
}

/// Returns an error as JSON, with a `reason` if a program can act on it.
fn error_document(error: &anyhow::Error) -> serde_json::Value {
    let mut document = match error.downcast_ref::<WipeRefusal>() {
        Some(refusal) => json!(refusal.content),
        None if claims::is_in_use(error) => json!({ "reason": "InUse" }),
        None => json!({}),
    };
    document["error"] = basalt_telemetry::sentence(&**error).into();
    document
}

/// Prints an error or progress. If that fails, the exit code still shows the outcome.
fn tell(words: &str) {
    drop(writeln!(std::io::stderr(), "basaltd: {words}"));
}

/// Returns false if the check has found and printed errors.
fn attempt(command: &Command) -> anyhow::Result<bool> {
    match command {
        Command::Inspect(disks) => {
            let found = on_pool(disks, true, |handle, disks| async move { inspect(&handle, disks).await })?;
            print(&found, disks.json, &describe(&found))?;
            Ok(true)
        }
        Command::Check { disks, repair: false } => {
            let found = on_pool(disks, true, |handle, disks| async move { inspect(&handle, disks).await })?;
            print(&found.findings, disks.json, &explain(&found.findings))?;
            Ok(found.findings.is_empty())
        }
        Command::Check { disks, repair: true } => {
            let left = on_pool(disks, false, |handle, disks| async move {
                let before = inspect(&handle, disks.clone()).await?;
                let after = repair(&handle, disks).await?;
                Ok::<_, basalt_lvol::ImportError>((before.findings, after.findings))
            })?;
            let (before, after) = left;
            let repaired: Vec<&Finding> = before.iter().filter(|finding| !after.contains(finding)).collect();
            let mut text = String::new();
            for finding in repaired {
                writeln!(text, "repaired: {}: {}", finding.subject, finding.explanation)?;
            }
            text.push_str(&explain(&after));
            print(&after, disks.json, &text)?;
            Ok(after.is_empty())
        }
        Command::Changes { from, to, disks } => {
            let found = on_pool(disks, true, |handle, disks| async move { inspect(&handle, disks).await })?;
            let (from, to) = (named(&found, from)?, named(&found, to)?);
            let changes = on_pool(disks, true, move |handle, disks| async move {
                difference(&handle, disks, from, to).await
            })?;
            let mut text = String::new();
            for range in &changes.ranges {
                writeln!(text, "{} bytes at {}", range.end - range.start, range.start)?;
            }
            let bytes: u64 = changes.ranges.iter().map(|range| range.end - range.start).sum();
            writeln!(
                text,
                "{bytes} bytes in {} ranges, in units of {}",
                changes.ranges.len(),
                found.extent_bytes
            )?;
            print(&changes, disks.json, &text)?;
            Ok(true)
        }
        Command::Wipe { disk, force, destroy_pool, .. } => {
            let (named, destroyed) = (force.as_ref() == Some(disk), *destroy_pool);
            let (path, nvme) = (disk.clone(), NvmeDisks::new(1));
            on_this_thread(async move |handle| {
                let raw = open(&handle, &nvme, &path, false)?;
                wipe_disk(&handle, &raw, path.display().to_string(), named, destroyed).await?;
                zero_tail(&path, raw.device().info().bytes()).context("cannot zero the end of the file")
            })??;
            print(&(), false, &format!("{} is blank\n", disk.display()))?;
            Ok(true)
        }
    }
}

/// The volume or snapshot that somebody named.
fn named(found: &Inspection, text: &str) -> anyhow::Result<VolumeId> {
    let pool = &found.name;
    let is = |volume: &&InspectedVolume| {
        let id = text.parse().is_ok_and(|uuid| volume.id == VolumeId(uuid));
        id || volume.detail.as_ref().is_some_and(|detail| detail.name == text)
    };
    let is_deleted = |volume: &InspectedVolume| volume.detail.as_ref().is_some_and(|d| d.deleted.is_some());
    let all: Vec<&InspectedVolume> = found.volumes.iter().filter(is).collect();
    // A deleted volume keeps its name; another one may have it by now.
    let in_use: Vec<&InspectedVolume> = all.iter().copied().filter(|volume| !is_deleted(volume)).collect();
    let mut named = if in_use.is_empty() { all } else { in_use }.into_iter();
    match (named.next(), named.next()) {
        (Some(volume), None) => Ok(volume.id),
        (None, _) => anyhow::bail!(
            "the pool {pool} has no volume or snapshot {text:?}: `basaltd pool inspect` lists those that it has"
        ),
        (Some(one), Some(other)) => anyhow::bail!(
            "{text:?} is the name of {} and of {} in the pool {pool}: give the UUID of the one that is meant",
            one.id,
            other.id
        ),
    }
}

/// Wipes a disk if [`may_wipe`] agrees. A zoned disk loses its translation layer too.
async fn wipe_disk(
    handle: &Handle,
    raw: &RawDisk,
    name: String,
    named: bool,
    destroyed: Option<Uuid>,
) -> anyhow::Result<()> {
    let check = async |disk: &PoolDisk| {
        may_wipe(disk, &examine(handle, disk).await?, named, destroyed).map_err(anyhow::Error::new)
    };
    let progress = progress::zeroing(raw.device().info().bytes(), tell);
    let Some(zones) = raw.zones(handle).map_err(refusal)? else {
        let disk = PoolDisk { name, device: raw.device() };
        check(&disk).await?;
        return Ok(wipe(handle, &disk, progress).await?);
    };
    match raw.translate(handle, Rc::clone(&zones), true).await {
        Ok(device) => check(&PoolDisk { name, device }).await?,
        Err(Problem { reason: Reason::DiskHoldsForeignData | Reason::PoolDamaged, .. }) if named => {}
        // A read error may pass, and may hide an intact pool, which `--force` must not destroy.
        Err(problem) => return Err(refusal(problem)),
    }
    Ok(basalt_zoned::erase(handle, &*zones, progress).await?)
}

/// Zeroes the bytes of a file behind its last whole block, which ends at `end`.
fn zero_tail(path: &Path, end: u64) -> std::io::Result<()> {
    let Some(metadata) = path.metadata().ok().filter(|it| it.is_file() && it.len() > end) else {
        return Ok(());
    };
    let file = std::fs::File::options().write(true).open(path)?;
    file.set_len(end)?;
    file.set_len(metadata.len())?;
    file.sync_all()
}

/// Fails with the remedy unless the person has named what would be lost.
fn may_wipe(
    disk: &PoolDisk,
    content: &DiskContent,
    named: bool,
    destroyed: Option<Uuid>,
) -> Result<(), WipeRefusal> {
    let name = &disk.name;
    let force = |content: ContentAtRisk, words: &dyn Display, remedy: &str| match named {
        true => Ok(()),
        false => Err(WipeRefusal { content, message: format!("{name} holds {words}{remedy}") }),
    };
    match content {
        DiskContent::Blank => force(
            ContentAtRisk::NoLabels,
            &"no labels",
            &format!(", but may hold data; if that may be lost: basaltd pool wipe {name} --force {name}"),
        ),
        DiskContent::Foreign(content) => {
            let at_risk = if content.is_cache() { ContentAtRisk::Cache } else { ContentAtRisk::OtherData };
            force(at_risk, content, &content.remedy(name))
        }
        DiskContent::Unusable(error) => {
            let remedy =
                format!("; if all of the pool may be lost, wipe it: basaltd pool wipe {name} --force {name}");
            let words = format!("a disk of a pool that cannot be used ({error})");
            force(ContentAtRisk::OtherData, &words, &remedy)
        }
        DiskContent::Pool(found) if destroyed == Some(found.pool.0) => Ok(()),
        DiskContent::Pool(found) => Err(WipeRefusal {
            content: ContentAtRisk::Pool { pool: found.pool.0, cluster: found.cluster.0 },
            message: format!(
                "{name} is a disk of the pool {0} of cluster {1}; if all of that may be lost: basaltd pool wipe {name} --destroy-pool {0}",
                found.pool, found.cluster
            ),
        }),
    }
}

fn print(value: &impl serde::Serialize, json: bool, text: &str) -> anyhow::Result<()> {
    let mut out = std::io::stdout().lock();
    match json {
        true => {
            serde_json::to_writer_pretty(&mut out, value).context("cannot write to standard output")?;
            writeln!(out)
        }
        false => out.write_all(text.as_bytes()),
    }
    .context("cannot write to standard output")
}

/// Runs something with the disks of a pool, through its cache if that is named.
fn on_pool<T: 'static, E, F>(
    named: &Disks,
    read_only: bool,
    work: impl FnOnce(Handle, Vec<PoolDisk>) -> F + 'static,
) -> anyhow::Result<T>
where
    E: std::error::Error + Send + Sync + 'static,
    F: Future<Output = Result<T, E>> + 'static,
{
    // A cache without dirty data is not needed, and one with it says what is missing.
    let cache = named.cache.iter().filter(|path| !path.is_absolute() || path.exists());
    let (paths, count) = (Vec::from_iter(named.paths.iter().chain(cache).cloned()), named.paths.len());
    let done = on_disks(&paths, read_only, move |handle, mut disks| async move {
        let fast = disks.split_off(count);
        let offline = OfflineDisks::open(&handle, disks, fast, read_only).await?;
        let done = work(handle, offline.disks.clone()).await;
        offline.close().await;
        Ok::<_, basalt_agent::OfflineError>(done)
    })?;
    Ok(done?)
}

/// Opens the disks on a reactor of this thread and runs something with them.
pub(crate) fn on_disks<T: 'static, E, F>(
    paths: &[PathBuf],
    read_only: bool,
    work: impl FnOnce(Handle, Vec<PoolDisk>) -> F + 'static,
) -> anyhow::Result<T>
where
    E: std::error::Error + Send + Sync + 'static,
    F: Future<Output = Result<T, E>> + 'static,
{
    let (paths, nvme) = (paths.to_vec(), NvmeDisks::new(1));
    on_this_thread(async move |handle| {
        let mut disks = Vec::new();
        for (index, path) in paths.iter().enumerate() {
            if paths[..index].contains(path) {
                anyhow::bail!("{} is named twice: name each disk of the pool once", path.display());
            }
            let raw = open(&handle, &nvme, path, read_only)?;
            let device = raw.ordinary(&handle, read_only).await.map_err(refusal)?.device;
            disks.push(PoolDisk { name: path.display().to_string(), device });
        }
        Ok(work(handle, disks).await?)
    })?
}

fn open(handle: &Handle, nvme: &NvmeDisks, path: &Path, read_only: bool) -> anyhow::Result<RawDisk> {
    let name = path.display().to_string();
    let path = match path.to_str().map(|name| claims::nvme(|| nvme.open(name))).transpose()? {
        Some((Access::Vfio(device), _)) => return Ok(RawDisk::Vfio(device)),
        Some((Access::Kernel(path), _)) => path,
        None => path.to_owned(),
    };
    let options = UringOptions {
        name: name.clone(),
        uuid: named_uuid(&name),
        block_size: None,
        disk: DiskOptions { read_only, ..DiskOptions::default() },
    };
    let device = claims::open(handle, &path, &options)?;
    Ok(RawDisk::Kernel(Arc::new(device)))
}

fn explain(findings: &[Finding]) -> String {
    if findings.is_empty() {
        return "nothing is wrong\n".to_owned();
    }
    let mut text = String::new();
    for finding in findings {
        let remedy = match finding.remedy {
            basalt_lvol::Remedy::Rewrite => "`--repair` rewrites it; nothing is lost",
            basalt_lvol::Remedy::AcceptLoss => "`--repair` accepts the loss",
            basalt_lvol::Remedy::ByHand => "`--repair` cannot fix it",
        };
        text.push_str(&format!("{}: {} ({remedy})\n", finding.subject, finding.explanation));
    }
    text
}

fn describe(found: &Inspection) -> String {
    let mut text = String::new();
    write_pool(&mut text, found).expect("writing to a string cannot fail");
    text.push_str(&explain(&found.findings));
    text
}

fn write_pool(text: &mut String, found: &Inspection) -> std::fmt::Result {
    let mib = |extents: u64| extents * found.extent_bytes / (1 << 20);
    writeln!(text, "pool {} ({}), format version {}", found.name, found.pool, found.version)?;
    writeln!(text, "cluster {}, revision {}", found.cluster, found.revision)?;
    let exported = if found.exported { ", exported" } else { "" };
    writeln!(
        text,
        "checkpoint {}{exported}, {} changes in the journal, next group {}",
        found.checkpoint, found.journal_records, found.journal_next
    )?;
    writeln!(
        text,
        "{}, extents of {} KiB: {} of {} in use ({} of {} MiB); metadata pages: {} of {}",
        found.layout,
        found.extent_bytes >> 10,
        found.extents_used,
        found.extents,
        mib(found.extents_used),
        mib(found.extents),
        found.metadata_pages_used,
        found.metadata_pages
    )?;
    for (index, disk) in found.disks.iter().enumerate().filter(|(_, disk)| !disk.is_vacant()) {
        let name = disk.name.as_deref().unwrap_or("missing");
        let (mib, id) = (disk.device_bytes >> 20, disk.id);
        write!(text, "disk {index} {id}: {name}, {mib} MiB, {} extents", disk.extents)?;
        match disk.last_import {
            0 => writeln!(text)?,
            last => writeln!(text, ", last in use at import {last} of {}", found.import_count)?,
        }
    }
    for volume in &found.volumes {
        write!(text, "volume {} generation {}", volume.id, volume.generation)?;
        if let Some(detail) = &volume.detail {
            let mark = |on: bool, word| if on { word } else { "" };
            write!(
                text,
                ": {} {:?}, {} bytes in blocks of {}, {} extents mapped, epoch {}, set version {}{}{}{}{}, created by checkpoint {}, {}",
                detail.kind,
                detail.name,
                detail.size,
                detail.block_bytes,
                detail.extents_mapped,
                detail.epoch,
                detail.set_version,
                mark(detail.in_sync, ", in sync"),
                mark(detail.read_only, ", read-only"),
                mark(detail.hidden, ", hidden"),
                mark(detail.checksums, ", checksums"),
                detail.created,
                detail.nqn
            )?;
            if let Some(replica) = &detail.replica {
                write!(text, ", {replica}")?;
            }
            if let Some(origin) = detail.origin {
                write!(text, ", of {origin}")?;
            }
            if let Some(order) = detail.deleted {
                write!(text, ", deleted and not purged yet (place {order} in the order of purges)")?;
            }
        }
        if let Some(reason) = &volume.isolated {
            write!(text, ": isolated: {reason}")?;
        }
        writeln!(text)?;
    }
    Ok(())
}

#[cfg(test)]
pub(crate) mod tests;
