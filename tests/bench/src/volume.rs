//! Thin volumes of a real cluster, beside the bare disk, SPDK and Ceph. All targets share one core, and the
//! host has another.

mod busy;
mod ceph;
mod chart;
mod checksums;
pub(crate) mod cluster;
mod contender;
mod fio;
pub(crate) mod network;
mod pgbench;
mod snapshot;
mod spdk_volumes;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use basalt_nvmf_tcp::host::{Load, Work};
use serde::Serialize;

use crate::Arguments;
use crate::bars::Bar;
use crate::ratio::Ratio;
use crate::subject::Figures;
use crate::table::{medians, pairs};
use cluster::{Cluster, Setup};
use contender::{Contender, Kind};

/// Size of the volume that is read and overwritten.
const WRITTEN_BYTES: u64 = 128 << 20;
/// Size of the blank volume that each run of first writes fills.
const BLANK_BYTES: u64 = 16 << 20;
/// Length of the sparse files that are the disks.
const DISK_BYTES: u64 = 64 << 30;

/// Ratios of a table: the first contender to the second. SPDK's logical volumes have neither FUA nor a flush
/// (`vbdev_lvol_io_type_supported` in its vbdev_lvol.c), so attached volumes are compared with the disk.
const COMPARISONS: &[(Kind, Kind)] = &[
    (Kind::Basalt, Kind::Disk),
    (Kind::Basalt, Kind::Spdk),
    (Kind::Basalt, Kind::SpdkApart),
    (Kind::Attached, Kind::SynchronousDisk),
    (Kind::Attached, Kind::Ceph),
];

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Folder for the disks' files, with 6 GiB free; repeat it for more. A tmpfs is a device without noise
    #[arg(long, value_name = "DIR", default_values = ["/var/tmp", "/dev/shm"])]
    folder: Vec<PathBuf>,
    /// SPDK's spdk_tgt or nvmf_tgt; without it SPDK is left out
    #[arg(long, value_name = "PROGRAM")]
    spdk_target: Option<PathBuf>,
    /// A hugetlbfs with 2 GiB free, for SPDK
    #[arg(long, value_name = "DIR", default_value = "/dev/hugepages")]
    huge_dir: PathBuf,
    /// Measure this many volumes of three replicas instead, in the first folder. All get overwrites at
    /// depth 1 at once, for --pairs times --seconds
    #[arg(long, value_name = "COUNT")]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=500))]
    busy: Option<u32>,
    /// Measure the cost of checksums instead, in the first folder and on 7 GiB of RAM: the bars are 0.9 and
    /// 0.75. Needs no other program
    #[arg(long, conflicts_with_all = ["busy", "spdk_target"])]
    checksums: bool,
    /// Measure overwrites just after a snapshot instead, in the first folder: attached, three replicas, with
    /// checksums
    #[arg(long, conflicts_with_all = ["busy", "checksums", "spdk_target"])]
    snapshot: bool,
    /// Measure PostgreSQL instead, on a volume and directly in the first folder, with this scale factor.
    /// Needs root and Debian's postgresql; runs take whole seconds
    #[arg(long, value_name = "SCALE", num_args = 0..=1, default_missing_value = "20")]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=1000))]
    #[arg(conflicts_with_all = ["busy", "checksums", "snapshot", "spdk_target"])]
    pgbench: Option<u32>,
    /// Compare three replicas with Ceph RBD too. Needs root, and Debian's ceph-mon and ceph-osd
    #[arg(long, conflicts_with_all = ["busy", "checksums", "snapshot", "pgbench"])]
    ceph: bool,
    /// Write an SVG chart of the attached volumes in the first folder
    #[arg(long, value_name = "FILE", conflicts_with_all = ["busy", "checksums", "snapshot", "pgbench"])]
    chart: Option<PathBuf>,
}

/// Results of one load.
#[derive(Serialize)]
struct Table {
    /// Folder of the disks; none for RAM devices.
    folder: Option<PathBuf>,
    name: String,
    rows: Vec<Row>,
}

#[derive(Serialize)]
struct Row {
    name: &'static str,
    /// Medians. The busy time is the CPU time of all targets' processes.
    figures: Figures,
    /// IOPS in relation to those of other rows.
    ratios: Vec<(&'static str, Ratio)>,
    bars: Vec<Bar>,
}

pub(crate) fn run(options: &Options, arguments: &Arguments, duration: Duration) -> Result<()> {
    let make = |parent: &PathBuf| {
        tempfile::TempDir::with_prefix_in("basalt-bench-", parent).with_context(|| {
            format!("cannot write in {}; name another place with --folder", parent.display())
        })
    };
    let folders = options.folder.iter().map(make).collect::<Result<Vec<_>>>()?;
    if options.checksums {
        return checksums::run(folders[0].path(), arguments, duration);
    }
    if options.snapshot {
        return snapshot::run(folders[0].path(), arguments.pairs, arguments.json);
    }
    if let Some(count) = options.busy {
        return busy::run(folders[0].path(), count, duration * arguments.pairs, arguments.json);
    }
    if let Some(scale) = options.pgbench {
        return pgbench::run(folders[0].path(), scale, arguments, duration);
    }
    if options.ceph {
        ceph::check()?;
    }
    if let Some(path) = &options.chart {
        // Fails before the measurement, and keeps an earlier chart until there is a new one.
        let opened = std::fs::File::options().create(true).append(true).open(path);
        opened.with_context(|| format!("cannot write {}; name another file with --chart", path.display()))?;
    }
    let mut tables = Vec::new();
    for (parent, folder) in options.folder.iter().zip(&folders) {
        for (replicas, prefix) in [(1, "one replica"), (3, "three replicas")] {
            let loads = loads(duration).into_iter().map(|(name, load)| (format!("{prefix}: {name}"), load));
            let loads: Vec<_> = loads.filter(|(name, _)| name.contains(&arguments.only)).collect();
            if loads.is_empty() {
                continue;
            }
            eprintln!("preparing volumes with {prefix} in {}", parent.display());
            let blanks = (0..arguments.pairs).map(|_| BLANK_BYTES);
            let sizes: Vec<_> = std::iter::once(WRITTEN_BYTES).chain(blanks).collect();
            let contenders = contenders(options, folder.path(), replicas, &sizes)?;
            for (name, load) in loads {
                let rows = measure(&contenders, replicas, &load, arguments.pairs)?;
                let table = Table { folder: Some(parent.clone()), name, rows };
                if !arguments.json {
                    print(&table);
                }
                tables.push(table);
            }
        }
    }
    ensure!(!tables.is_empty(), "no load has {:?} in its name; try \"three replicas: read\"", arguments.only);
    if arguments.json {
        println!("{}", serde_json::to_string_pretty(&tables)?);
    }
    if let Some(path) = &options.chart {
        std::fs::write(path, chart::draw(&tables, arguments.pairs))?;
    }
    Ok(())
}

/// Loads, of 4 KiB commands unless they name a size.
fn loads(duration: Duration) -> [(&'static str, Load); 5] {
    let random = |read_percent| Load::new(1, Work::Random { read_percent, duration });
    [
        ("read, depth 32", random(100)),
        ("overwrite, depth 32", random(0)),
        ("overwrite, depth 1", Load { depth: 1, ..random(0) }),
        ("first write, depth 32", Load::new(1, Work::Fill)),
        ("128 KiB write, depth 16", Load { bytes: 128 << 10, depth: 16, ..random(0) }),
    ]
}

/// Starts all contenders with volumes of these sizes, and fills the first volume of each.
fn contenders(options: &Options, folder: &Path, replicas: u8, sizes: &[u64]) -> Result<Vec<Contender>> {
    let basalt = |kind| {
        let cluster = Cluster::start(folder, Setup { nodes: replicas, shares_one_core: true })?;
        Contender::basalt(kind, cluster, sizes)
    };
    let mut all = vec![basalt(Kind::Basalt)?, basalt(Kind::Attached)?];
    if let Some(program) = &options.spdk_target {
        let setup = spdk_volumes::Setup { program, huge_dir: &options.huge_dir, folder, replicas, sizes };
        all.push(Contender::spdk(Kind::Spdk, &setup)?);
        if replicas > 1 {
            all.push(Contender::spdk(Kind::SpdkApart, &setup)?);
        }
    }
    if options.ceph && replicas > 1 {
        all.push(Contender::ceph(folder, sizes)?);
    }
    for kind in [Kind::Disk, Kind::SynchronousDisk] {
        all.push(Contender::disk(kind, folder, sizes)?);
    }
    for contender in &all {
        contender.run(0, &Load { bytes: 128 << 10, depth: 16, ..Load::new(1, Work::Fill) })?;
    }
    Ok(all)
}

/// Runs a load on the contenders in turn, forwards and backwards.
fn measure(contenders: &[Contender], replicas: u8, load: &Load, rounds: u32) -> Result<Vec<Row>> {
    let mut runs: Vec<_> = contenders.iter().map(|contender| (contender, Vec::new())).collect();
    for round in 1..=rounds {
        let volume = if load.work == Work::Fill { round as usize } else { 0 };
        for (contender, figures) in &mut runs {
            figures.push(warmed_up(load, round, |load| contender.run(volume, load))?);
        }
        runs.reverse();
    }
    runs.sort_by_key(|(contender, _)| contender.kind);
    let row = |(contender, ours): &(&Contender, Vec<Figures>)| {
        let others = runs.iter().filter(|(other, _)| COMPARISONS.contains(&(contender.kind, other.kind)));
        let bars = others
            .clone()
            .flat_map(|(other, theirs)| bars((contender.kind, other.kind), replicas, load, ours, theirs));
        let ratios = others.filter_map(|(other, theirs)| {
            Some((other.kind.name(), Ratio::of(&pairs(ours, theirs, |run| run.per_second))?))
        });
        Row {
            name: contender.kind.name(),
            figures: medians(ours),
            ratios: ratios.collect(),
            bars: bars.collect(),
        }
    };
    Ok(runs.iter().map(row).collect())
}

/// Runs a random load after a warm-up of a quarter of its time: dirty marks are cleared and regions close
/// while the others have their turns. Each run has new offsets, or their checksums would be in memory.
fn warmed_up(load: &Load, round: u32, run: impl Fn(&Load) -> Result<Figures>) -> Result<Figures> {
    let seed = 2 * u64::from(round);
    if let Work::Random { read_percent, duration } = load.work {
        let work = Work::Random { read_percent, duration: duration / 4 };
        run(&Load { work, seed: seed + 1, ..load.clone() })?;
    }
    run(&Load { seed, ..load.clone() })
}

/// Returns the bars of one comparison.
fn bars(kinds: (Kind, Kind), replicas: u8, load: &Load, ours: &[Figures], theirs: &[Figures]) -> Vec<Bar> {
    let bar = |name, least, of| Some(Bar::at_least(name, Ratio::of(&pairs(ours, theirs, of))?, least));
    let (is_small, is_deep) = (load.bytes == 4096, load.depth > 1);
    let (name, least) = match kinds {
        _ if load.work == Work::Fill => return Vec::new(),
        (Kind::Attached, Kind::Ceph) => ("IOPS to Ceph", if is_small { 10.0 } else { 3.0 }),
        (Kind::Basalt, Kind::Spdk) if is_small && (replicas == 1 || reads(load)) => ("IOPS to SPDK", 1.0),
        (Kind::Basalt, Kind::Spdk) if is_small => ("IOPS to SPDK", if is_deep { 0.9 } else { 0.6 }),
        _ => return Vec::new(),
    };
    let mut bars = Vec::from_iter(bar(name, least, |run| run.per_second));
    if replicas == 1 && is_deep {
        bars.extend(bar("commands per CPU second to SPDK", 1.25, |run| run.busy_ns.recip()));
    }
    bars
}

fn reads(load: &Load) -> bool {
    matches!(load.work, Work::Random { read_percent: 100, .. })
}

fn print(table: &Table) {
    let place = table.folder.as_ref().map(|folder| format!(", in {}", folder.display()));
    println!("\n{}{}", table.name, place.unwrap_or_default());
    println!("{:24} {:>8} {:>8} {:>7}  ratios of IOPS", "", "IOPS", "p99 us", "CPU us");
    for Row { name, figures, ratios, bars } in &table.rows {
        let ratios = ratios.iter().map(|(other, ratio)| format!("{ratio} to {other}"));
        let (Figures { per_second, p99_us, busy_ns, .. }, ratios) =
            (figures, Vec::from_iter(ratios).join("; "));
        println!("{name:24} {per_second:>8.0} {p99_us:>8.0} {:>7.1}  {ratios}", busy_ns / 1e3);
        bars.iter().for_each(|bar| println!("    {bar}"));
    }
}
