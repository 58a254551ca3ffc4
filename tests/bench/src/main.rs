//! `basalt-bench`: measures the data plane over loopback, side by side with the limit of the kernel alone
//! and, if asked, with another target. `cargo xtask bench dataplane` runs it.
//!
//! Single runs vary by tens of percent on a shared machine. So nothing is compared over time: each row is
//! made of pairs of short runs, one right after the other and in alternating order. The result is the median
//! of their ratios with the interval that resampling gives ([`ratio`]).
#![allow(clippy::print_stdout, reason = "prints its results")]

mod bars;
mod cache;
mod cpu_time;
mod daemon;
mod engines;
mod exchange;
mod files;
mod iscsi;
mod limits;
mod lines;
mod local;
mod namespace;
mod nvme;
mod outside;
mod paused;
mod peers;
mod perf;
mod pool;
mod ratio;
mod rdma;
mod rehome;
mod replication;
mod rows;
mod scale;
mod settings;
mod spdk;
mod subject;
mod table;
mod tls;
mod vfio_user;
mod vhost;
mod volume;
mod xdp;

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use basalt_nvmf_transport::Nqn;
use clap::{Parser, Subcommand};

use exchange::Exchange;
use paused::Paused;
use subject::{Figures, Served, Subject, Work};
use table::Row;

/// Measures Basalt's NVMe/TCP target and host over loopback.
#[derive(Parser)]
#[command(name = "basalt-bench", max_term_width = 110)]
struct Arguments {
    #[command(subcommand)]
    other: Option<Other>,
    /// Pairs of runs per row
    #[arg(long, global = true, default_value_t = 15, value_parser = clap::value_parser!(u32).range(1..))]
    pairs: u32,
    /// Seconds of one run; by default 3, and 0.5 for pools, caches and replication
    #[arg(long, global = true)]
    seconds: Option<f64>,
    /// Another NVMe/TCP target, with a namespace 1 of at least 256 MiB whose data may be overwritten; the
    /// same load runs against it
    #[arg(long, global = true, value_name = "IP:PORT", requires = "vs_nqn")]
    vs: Option<SocketAddr>,
    /// Subsystem of the other target
    #[arg(long, global = true, value_name = "NQN", requires = "vs")]
    vs_nqn: Option<String>,
    /// Process of the other target, where it runs on this machine: it is paused except for its own runs, as a
    /// target that never sleeps takes the core from the rest
    #[arg(long, global = true, value_name = "PID", requires = "vs")]
    vs_pid: Option<i32>,
    /// With rdma, each load runs over RDMA and over TCP against one target: ours at --address, or the one at
    /// --vs
    #[arg(long, default_value = "tcp", ignore_case = true)]
    transport: Transport,
    /// Address of an RDMA port of this machine, for --transport rdma
    #[arg(long, value_name = "IP", conflicts_with = "vs")]
    address: Option<IpAddr>,
    /// Only rows whose name contains this
    #[arg(long, global = true, default_value = "")]
    only: String,
    /// Print JSON instead of a table
    #[arg(long, global = true)]
    json: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum Transport {
    Tcp,
    Rdma,
}

/// Measurements other than the rows.
#[derive(Subcommand)]
enum Other {
    /// Growth of the busy time per command by half-open connections: the bar is 10 % for 1,000
    HalfOpen {
        /// Connections
        #[arg(long, default_value_t = 1000)]
        connections: usize,
    },
    /// Cost of digests in commands, and of sleeping in latency: the bars are 0.8 and 1.3
    Settings,
    /// The io_uring socket engines beside epoll, in commands per CPU second: the bar is 1.2 with 256
    /// connections
    Engines,
    /// Cost of I/O limits for a request that is not throttled: the bar is 15 ns
    Limits,
    /// The same targets under another load generator, and our pair to its pair with the other target; wants
    /// --vs
    Outside {
        /// Run as `PROGRAM read|write BYTES DEPTH QUEUES SECONDS`, with PORT and NQN in its environment;
        /// prints IOPS= and mean_us=
        #[arg(long, value_name = "PROGRAM")]
        generator: PathBuf,
    },
    /// Devices without a network: null and RAM against another program (bars 0.7 and 1.5), a file against fio
    /// (0.95)
    Local {
        /// Run as `PROGRAM null|malloc read|write SECONDS`; prints IOPS=
        #[arg(long, value_name = "PROGRAM")]
        peer: Option<PathBuf>,
        /// A file to be made or overwritten, on a file system that takes `O_DIRECT`
        #[arg(long, value_name = "PATH")]
        file: Option<PathBuf>,
    },
    /// The NVMe driver beside SPDK's, on SPDK's emulated controller: the bars are 1.0 for IOPS and for
    /// latency
    Nvme(nvme::Programs),
    /// NVMe/TCP with TLS beside SPDK's target: the bars are 1.2 for 4 KiB and 1.0 for 128 KiB
    Tls(nvme::Programs),
    /// Memory of the target with connected, idle queue pairs of depth 128: the bar is 256 MiB for 1,000
    Memory {
        /// Queue pairs
        #[arg(long, default_value_t = 1000)]
        queue_pairs: usize,
    },
    /// vhost-user-blk beside SPDK's target, under bdevperf: the bars are 1.2 for IOPS and 0.9 for latency;
    /// runs the basaltd beside this program
    Vhost(vhost::Programs),
    /// iSCSI beside SPDK's target, under iscsi-perf and qemu-img bench: the bar is 1.3; runs the basaltd
    /// beside this program
    Iscsi(iscsi::Programs),
    /// The NVMe controller for guests beside SPDK's, under spdk_nvme_perf: the bar is 1.2; runs the basaltd
    /// beside this program
    VfioUser(nvme::Programs),
    /// User-space TCP beside the kernel's sockets, over veth and under spdk_nvme_perf; needs root, and runs
    /// the basaltd beside this program
    Xdp(xdp::Programs),
    /// RocksDB's db_bench on `basaltd files mount` beside ext4; needs root, and runs the basaltd beside this
    /// program
    Files(files::Options),
    /// Cost of logical volumes: the table of docs/reference/performance.md, "Pools"
    Pool(pool::PoolArguments),
    /// Speed, memory and hit ratio of a cache, on a model of disks
    Cache(cache::Options),
    /// Cost of replicas, rebuilds and failovers
    Replication {
        /// Folder of the product's programs and of basalt-figures, for the failovers
        #[arg(long, value_name = "DIR")]
        programs: PathBuf,
    },
    /// Volumes of a real cluster, beside the bare disk, SPDK and Ceph; runs Basalt's programs that lie
    /// beside this program
    Volume(volume::Options),
    /// Rigs for large clusters; runs Basalt's programs that lie beside this program
    Scale {
        #[command(subcommand)]
        rig: scale::Rig,
    },
    /// A target for `memory`, in a process of its own
    #[command(hide = true)]
    Serve,
}

fn main() -> ExitCode {
    match run(&Arguments::parse()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run(arguments: &Arguments) -> Result<()> {
    let cores = std::thread::available_parallelism()?.get();
    ensure!(cores >= 2, "target and load need a core each, and this machine has {cores}");
    let default =
        if matches!(arguments.other, Some(Other::Pool(_) | Other::Cache(_) | Other::Replication { .. })) {
            0.5
        } else {
            3.0
        };
    let seconds = arguments.seconds.unwrap_or(default);
    ensure!((0.1..=600.0).contains(&seconds), "--seconds must be from 0.1 to 600, for example 3");
    let duration = Duration::from_secs_f64(seconds);
    if arguments.transport == Transport::Rdma {
        return rdma::run(arguments, duration);
    }
    ensure!(arguments.address.is_none(), "--address is for --transport rdma");
    let (pairs, only, json) = (arguments.pairs, arguments.only.as_str(), arguments.json);
    match &arguments.other {
        Some(Other::HalfOpen { connections }) => return half_open(arguments, *connections, duration),
        Some(Other::Memory { queue_pairs }) => return memory(arguments, *queue_pairs),
        Some(Other::Engines) => return engines::run(arguments, duration),
        Some(Other::Limits) => return limits::run(arguments),
        Some(Other::Settings) => return settings::run(arguments, duration),
        Some(Other::Vhost(programs)) => return vhost::run(programs, pairs, duration, only, json),
        Some(Other::Iscsi(programs)) => return iscsi::run(programs, pairs, duration, only, json),
        Some(Other::VfioUser(programs)) => return vfio_user::run(programs, pairs, duration, only, json),
        Some(Other::Xdp(programs)) => return xdp::run(programs, pairs, duration, only, json),
        Some(Other::Files(options)) => return files::run(options, pairs, only, json),
        Some(Other::Pool(pools)) => return pool::run(pools, pairs, duration, only, json),
        Some(Other::Replication { programs }) => {
            let effort = replication::Effort { pairs: arguments.pairs, duration, programs: programs.clone() };
            return lines::measure(replication::PARTS, &effort, &arguments.only, arguments.json);
        }
        Some(Other::Outside { generator }) => return outside(arguments, generator, duration),
        Some(Other::Local { peer, file }) => {
            return local(arguments, peer.as_deref(), file.as_deref(), duration);
        }
        Some(Other::Nvme(programs)) => return nvme::run(programs, pairs, duration, only, json),
        Some(Other::Tls(programs)) => return tls::run(programs, pairs, duration, only, json),
        Some(Other::Cache(options)) => return cache::run(options, arguments, duration),
        Some(Other::Volume(options)) => return volume::run(options, arguments, duration),
        Some(Other::Scale { rig }) => return scale::run(rig, json),
        Some(Other::Serve) => return peers::serve(),
        None => {}
    }
    let other = other(arguments)?.map(|(subject, other)| (subject, other.pause));
    let works = Work::ALL.iter().map(|work| (work.name(), work));
    let row = |work| measure(work, other.as_ref(), pairs, duration);
    rows::measure(arguments, duration, works, row, table::print_row)
}

/// Other target, if one is named, with its working set written.
fn other(arguments: &Arguments) -> Result<Option<(Subject, outside::Other)>> {
    let (Some(address), Some(nqn)) = (arguments.vs, &arguments.vs_nqn) else { return Ok(None) };
    let subsystem = Nqn::new(nqn)?;
    let subject = Subject::new(address, subsystem.clone(), None);
    subject.fill()?;
    let pause = arguments.vs_pid.map(Paused::new).transpose()?;
    Ok(Some((subject, outside::Other { address, subsystem, pause })))
}

fn outside(arguments: &Arguments, generator: &Path, duration: Duration) -> Result<()> {
    let (_, other) = other(arguments)?.context("name the other target with --vs and --vs-nqn")?;
    let works = Work::ALL.iter().filter(|work| !work.has_digests()).map(|work| (work.name(), work));
    let row = |work| outside::measure(generator, &other, work, arguments.pairs, duration);
    rows::measure(arguments, duration, works, row, outside::print_row)
}

fn local(arguments: &Arguments, peer: Option<&Path>, file: Option<&Path>, duration: Duration) -> Result<()> {
    ensure!(peer.is_some() || file.is_some(), "name what to compare with: --peer, --file or both");
    let devices = [(local::Device::Null, peer), (local::Device::Ram, peer), (local::Device::File, file)];
    let runs = devices.into_iter().filter_map(|(device, path)| Some((device, path?)));
    let runs = runs
        .flat_map(|(device, path)| [true, false].map(|reads| local::Run { device, reads, path, duration }));
    let runs = runs.map(|run| (run.name(), run));
    rows::measure(arguments, duration, runs, |run| run.measure(arguments.pairs), local::print_row)
}

fn half_open(arguments: &Arguments, connections: usize, duration: Duration) -> Result<()> {
    let works = Work::ALL.iter().take(2).map(|work| (work.name(), work));
    let row = |work| peers::measure(work, connections, arguments.pairs, duration);
    rows::measure(arguments, duration, works, row, peers::print_row)
}

fn memory(arguments: &Arguments, queue_pairs: usize) -> Result<()> {
    let memory = peers::memory(queue_pairs)?;
    if arguments.json {
        println!("{}", serde_json::to_string_pretty(&memory)?);
    } else {
        peers::print_memory(&memory);
    }
    Ok(())
}

/// Runs the subjects in turn: each has the target's core to itself.
fn measure(
    work: &Work,
    other: Option<&(Subject, Option<Paused>)>,
    pairs: u32,
    duration: Duration,
) -> Result<Row> {
    let exchange = Exchange::like(work);
    let mut runs: [Vec<Figures>; 3] = Default::default();
    for pair in 0..pairs {
        let order = if pair % 2 == 0 { [0, 1, 2] } else { [2, 1, 0] };
        for subject in order {
            match (subject, other) {
                (0, _) => runs[0].push(Served::start()?.subject().run(work, duration)?),
                (1, _) => runs[1].push(exchange.run(duration)?),
                (_, Some((other, pause))) => {
                    let _turn = pause.as_ref().map(Paused::turn).transpose()?;
                    runs[2].push(other.run(work, duration)?);
                }
                (_, None) => {}
            }
        }
    }
    Ok(Row::of(work, &runs))
}
