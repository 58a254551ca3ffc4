//! Thin volumes of a real cluster, beside the bare disk, SPDK, Vitastor and Ceph. All targets share one core,
//! and the host has another.

mod attached;
mod busy;
mod cases;
mod ceph;
mod chart;
mod checksums;
pub(crate) mod cluster;
mod contender;
mod features;
mod fio;
pub(crate) mod network;
mod peer;
mod pgbench;
mod spdk_volumes;
mod vitastor;

use std::collections::BTreeMap;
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
use cases::{Case, State};
use cluster::{Cluster, Setup};
use contender::{Contender, Kind};

/// Length of the sparse files that are the disks.
const DISK_BYTES: u64 = 64 << 30;

/// Ratios of a table: the first contender to the second. SPDK's logical volumes have neither FUA nor a flush
/// (`vbdev_lvol_io_type_supported` in its vbdev_lvol.c), so attached volumes are compared with the disk.
const COMPARISONS: &[(Kind, Kind)] = &[
    (Kind::Basalt, Kind::Disk),
    (Kind::Basalt, Kind::Spdk),
    (Kind::Basalt, Kind::SpdkApart),
    (Kind::Basalt, Kind::VitastorUnsynced),
    (Kind::Attached, Kind::Vitastor),
    (Kind::Attached, Kind::SynchronousDisk),
    (Kind::Attached, Kind::Ceph),
];

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Folder for the disks' files, with 20 GiB free and 4 GiB more for each pair; repeat it for more.
    /// --written and the peers use only the first. A tmpfs is a device without noise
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
    /// Measure PostgreSQL instead, on a volume and directly in the first folder, with this scale factor.
    /// Needs root and Debian's postgresql; runs take whole seconds
    #[arg(long, value_name = "SCALE", num_args = 0..=1, default_missing_value = "20")]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=1000))]
    #[arg(conflicts_with_all = ["busy", "checksums", "spdk_target"])]
    pgbench: Option<u32>,
    /// Measure features of three replicas instead, in the first folder: transports, encryption, clones, and
    /// background work with the latency beside it. The volumes have this size. Needs root, and Debian's
    /// qemu-utils and qemu-block-extra
    #[arg(long, value_name = "MIB", num_args = 0..=1, default_missing_value = "256")]
    #[arg(value_parser = clap::value_parser!(u32).range(64..=8192))]
    #[arg(conflicts_with_all = ["busy", "checksums", "pgbench", "spdk_target", "ceph", "vitastor", "chart"])]
    features: Option<u32>,
    /// Write the disks' files once before the measurement, so that the file system has no holes to fill
    #[arg(long, conflicts_with_all = ["busy", "checksums", "pgbench", "features", "spdk_target", "ceph", "vitastor"])]
    written: bool,
    /// Compare three replicas with Ceph RBD too. Needs root, and Debian's ceph-mon and ceph-osd
    #[arg(long, conflicts_with_all = ["busy", "checksums", "pgbench"])]
    ceph: bool,
    /// Compare three replicas with Vitastor too, from a tree that is built in its folder `build`. Needs root,
    /// and Debian's etcd-server, etcd-client, lp-solve and nodejs
    #[arg(long, value_name = "TREE", conflicts_with_all = ["busy", "checksums", "pgbench"])]
    vitastor: Option<PathBuf>,
    /// Write an SVG chart of the attached volumes in the first folder
    #[arg(long, value_name = "FILE", conflicts_with_all = ["busy", "checksums", "pgbench"])]
    chart: Option<PathBuf>,
}

/// Figures of each round, by contender.
type Runs = BTreeMap<Kind, Vec<Figures>>;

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
    if let Some(count) = options.busy {
        return busy::run(folders[0].path(), count, duration * arguments.pairs, arguments.json);
    }
    if let Some(scale) = options.pgbench {
        return pgbench::run(folders[0].path(), scale, arguments, duration);
    }
    if let Some(volume_mib) = options.features {
        return features::run(folders[0].path(), volume_mib, arguments, duration);
    }
    if options.ceph {
        ceph::check()?;
    }
    options.vitastor.as_deref().map(vitastor::check).transpose()?;
    if let Some(path) = &options.chart {
        // Fails before the measurement, and keeps an earlier chart until there is a new one.
        let opened = std::fs::File::options().create(true).append(true).open(path);
        opened.with_context(|| format!("cannot write {}; name another file with --chart", path.display()))?;
    }
    let needs_room = options.written || options.ceph || options.vitastor.is_some();
    let (used, mut tables) = (if needs_room { 1 } else { folders.len() }, Vec::new());
    for (parent, folder) in options.folder.iter().zip(&folders).take(used) {
        for (replicas, prefix) in [(1, "one replica"), (3, "three replicas")] {
            let name = |case: &Case| format!("{prefix}: {}", case.name);
            let is_wanted = |case: &Case| name(case).contains(&arguments.only);
            let cases = Vec::from_iter(cases::all(duration).into_iter().filter(is_wanted));
            if cases.is_empty() {
                continue;
            }
            eprintln!("preparing volumes with {prefix} in {}", parent.display());
            let sizes = cases::sizes(&cases, arguments.pairs);
            let contenders =
                contenders(options, folder.path(), replicas, &sizes, cases::disk_bytes(arguments.pairs))?;
            let (mut blank, mut steady) = (1, Vec::new());
            for case in &cases {
                let runs = measure(&contenders, case, arguments.pairs, &mut blank)?;
                let same = steady.iter().find(|(load, _)| *load == case.load).map(|(_, runs)| runs);
                let rows = runs.keys().map(|kind| row(*kind, replicas, case, &runs, same)).collect();
                let table = Table { folder: Some(parent.clone()), name: name(case), rows };
                if !arguments.json {
                    print(&table);
                }
                tables.push(table);
                steady.extend((case.state == State::Steady).then(|| (case.load.clone(), runs)));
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

/// Starts all contenders with volumes of these sizes, and fills the first volume of each.
fn contenders(
    options: &Options,
    folder: &Path,
    replicas: u8,
    sizes: &[u64],
    disk_bytes: u64,
) -> Result<Vec<Contender>> {
    let basalt = |kind| {
        let setup = Setup { nodes: replicas, shares_one_core: true };
        let cluster = match options.written {
            true => Cluster::start_on_written_files(folder, setup, disk_bytes)?,
            false => Cluster::start(folder, setup)?,
        };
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
    if let Some(tree) = options.vitastor.as_ref().filter(|_| replicas > 1) {
        for kind in [Kind::VitastorUnsynced, Kind::Vitastor] {
            all.push(Contender::vitastor(kind, tree, folder, sizes, disk_bytes)?);
        }
    }
    if options.ceph && replicas > 1 {
        all.push(Contender::ceph(folder, sizes)?);
    }
    for kind in [Kind::Disk, Kind::SynchronousDisk] {
        all.push(Contender::disk(kind, folder, sizes)?);
    }
    all.iter().try_for_each(cases::fill)?;
    Ok(all)
}

/// Runs a case on the contenders in turn, forwards and backwards. `blank` is the first unused volume.
fn measure(contenders: &[Contender], case: &Case, rounds: u32, blank: &mut usize) -> Result<Runs> {
    let takes_part = |contender: &&Contender| case.state != State::Shared || !contender.is_spdk();
    let (mut order, mut runs) = (Vec::from_iter(contenders.iter().filter(takes_part)), Runs::new());
    for round in 1..=rounds {
        for contender in &order {
            runs.entry(contender.kind).or_default().push(case.run(contender, round, *blank)?);
        }
        *blank += usize::from(matches!(case.state, State::Blank(_)));
        order.reverse();
    }
    Ok(runs)
}

/// Sums up the runs of one contender. `steady` has those of the same load in the steady state.
fn row(kind: Kind, replicas: u8, case: &Case, runs: &Runs, steady: Option<&Runs>) -> Row {
    let ours = &runs[&kind];
    let to = |theirs: &[Figures]| Ratio::of(&pairs(ours, theirs, |run| run.per_second));
    let (mut ratios, mut all_bars) = (Vec::new(), Vec::new());
    for (other, theirs) in runs.iter().filter(|(other, _)| COMPARISONS.contains(&(kind, **other))) {
        ratios.extend(to(theirs).map(|ratio| (other.name(), ratio)));
        all_bars.extend(bars((kind, *other), replicas, case, ours, theirs));
    }
    if let Some(ratio) = steady.and_then(|steady| to(&steady[&kind])) {
        ratios.push(("the steady state", ratio));
        let least = case.bar.filter(|_| kind == Kind::Attached && replicas > 1);
        all_bars.extend(least.map(|least| Bar::at_least("IOPS to the steady state", ratio, least)));
    }
    Row { name: kind.name(), figures: medians(ours), ratios, bars: all_bars }
}

/// Returns the bars of one comparison.
fn bars(kinds: (Kind, Kind), replicas: u8, case: &Case, ours: &[Figures], theirs: &[Figures]) -> Vec<Bar> {
    let bar = |name, least, of| Some(Bar::at_least(name, Ratio::of(&pairs(ours, theirs, of))?, least));
    let load = &case.load;
    let (is_small, is_deep) = (load.bytes == 4096, load.depth > 1);
    let (name, least) = match kinds {
        _ if case.state != State::Steady => return Vec::new(),
        (_, Kind::Vitastor | Kind::VitastorUnsynced) => ("IOPS to Vitastor", case.bar.unwrap_or(1.0)),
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
