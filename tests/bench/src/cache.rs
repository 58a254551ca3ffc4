//! `basalt-bench cache`: speed, memory and hit ratio of a cache, on a model of disks.

mod disk;
mod rig;
mod zipf;

use std::path::PathBuf;
use std::process::Command;
use std::rc::Rc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use basalt_bdev::load::LoadOptions;
use basalt_bdev::{AsyncChannel, BlockCount, BlockDevice, Lba};
use basalt_cache::{Mode, Settings};
use basalt_clock::{Random, SeededRandom};
use basalt_dma::{Buffer, Payload};

use crate::Arguments;
use crate::lines::{self, Line, Part};
use crate::local::output;
use crate::pool::large::memory_mib;
use crate::pool::rig::{End, GIB, MIB, Rig, random};
use crate::ratio::in_pairs;
use disk::{BLOCK_BYTES, ModelDisk};
use rig::{Cached, DEFAULTS, SETTLE, simulate};

/// Settings with which a sequential run fills the cache.
const NO_CUTOFF: Settings = Settings { sequential_cutoff: 0, ..DEFAULTS };
const WRITE_BACK: Settings = Settings { mode: Mode::WriteBack, ..DEFAULTS };
const WORKING_SET_BYTES: u64 = 256 * MIB;
const SLOW_BYTES: u64 = 1024 * GIB;

const PARTS: &[Part<Effort>] = &[
    Part { name: "reads", measure: read_hits },
    Part { name: "writes", measure: fua_writes },
    Part { name: "memory", measure: memory },
    Part { name: "opening", measure: opening },
    Part { name: "zipf", measure: zipf::hit_ratios },
];

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Folder that gets the Zipf traces. Once tests/bench/dm-cache/run.sh has put its results there, the hit
    /// ratios are compared with dm-cache's
    #[arg(long, value_name = "DIR")]
    traces: Option<PathBuf>,
    /// Only fill a cache of this size, and print the growth of memory and the cached lines
    #[arg(long, hide = true)]
    fill_gib: Option<u8>,
}

struct Effort {
    pairs: u32,
    duration: Duration,
    traces: Option<PathBuf>,
}

pub(crate) fn run(options: &Options, arguments: &Arguments, duration: Duration) -> Result<()> {
    if let Some(gib) = options.fill_gib {
        println!("{}", serde_json::to_string(&fill(u64::from(gib) * GIB)?)?);
        return Ok(());
    }
    let effort = Effort { pairs: arguments.pairs, duration, traces: options.traces.clone() };
    lines::measure(PARTS, &effort, &arguments.only, arguments.json)
}

fn read_hits(effort: &Effort) -> Result<Vec<Line>> {
    let (mut rig, fast) = (Rig::new()?, ModelDisk::fast(GIB));
    let cached =
        Rc::new(rig.wait(Cached::create(rig.handle.clone(), fast.clone(), SLOW_BYTES, NO_CUTOFF))?);
    let filled = Rc::clone(&cached);
    rig.wait(async move { filled.fill(WORKING_SET_BYTES).await })?;
    cached.cache.configure(Some(DEFAULTS));
    let (misses, working_set) = (cached.stats()?.read_misses, BlockCount(WORKING_SET_BYTES / BLOCK_BYTES));
    let pairs = in_pairs(effort.pairs, |pair, side| {
        let device: &dyn BlockDevice = if side == 0 { &cached.disk } else { &fast };
        let load = LoadOptions { working_set, ..random(device, 100, 32, pair.into()) };
        Ok(rig.load(device, load, End::After(effort.duration))?.per_second)
    })?;
    ensure!(cached.stats()?.read_misses == misses, "some reads missed the cache");
    Ok(vec![Line::of_pairs("4 KiB read hits, QD32: IOPS to the fast disk's", 0.85, &pairs)?])
}

/// Latency in write-back while the cleaner works. The working set is far below the dirty limit.
fn fua_writes(effort: &Effort) -> Result<Vec<Line>> {
    let (mut rig, fast) = (Rig::new()?, ModelDisk::fast(64 * GIB));
    let bare = AsyncChannel::new(&rig.handle, fast.open(&rig.handle)?);
    let cached = rig.wait(Cached::create(rig.handle.clone(), fast, SLOW_BYTES, WRITE_BACK))?;
    let pairs = in_pairs(effort.pairs, |pair, side| {
        let (channel, duration) = ([&cached.channel, &bare][side].clone(), effort.duration);
        let (mut random, mut payload) = (SeededRandom::new(pair.into()), Payload::from(Buffer::zeroed(4096)));
        rig.wait(async move {
            let (began, mut count) = (Instant::now(), 0);
            while began.elapsed() < duration {
                let lba = Lba(random.below(WORKING_SET_BYTES / BLOCK_BYTES));
                payload = channel.write(lba, BlockCount(1), payload, true).await?;
                count += 1;
            }
            Ok(began.elapsed().as_secs_f64() * 1e6 / f64::from(count))
        })
    })?;
    Ok(vec![Line::of_costs("4 KiB FUA write, write-back, QD1: mean us to the fast disk's", 1.3, &pairs)?])
}

/// Each cache is filled in a process of its own, where it cannot reuse freed memory. The difference of two
/// sizes leaves out the buffers, which do not grow with the cache.
fn memory(_: &Effort) -> Result<Vec<Line>> {
    let in_child = |gib| -> Result<(f64, f64)> {
        let printed = output(Command::new(std::env::current_exe()?).args(["cache", "--fill-gib", gib]))?;
        Ok(serde_json::from_str(&printed)?)
    };
    let line = |name, (mib, lines): (f64, f64)| {
        Line::below(name, 16.0, mib * MIB as f64 / lines, "bytes", format!("{mib:.1} MiB for {lines} lines"))
    };
    let (small, large) = (in_child("1")?, in_child("8")?);
    Ok(vec![
        line("memory per cached 4 KiB, full cache of 8 GiB, with its buffers", large),
        line("memory per further cached 4 KiB, from 1 to 8 GiB", (large.0 - small.0, large.1 - small.1)),
    ])
}

/// Fills a cache until it evicts. Returns the growth of resident memory in MiB, and the cached lines.
fn fill(bytes: u64) -> Result<(f64, u64)> {
    simulate(async move |handle| {
        let before = memory_mib("RssAnon:")? + memory_mib("RssShmem:")?;
        let cached = Cached::create(handle, ModelDisk::fast(bytes), SLOW_BYTES, NO_CUTOFF).await?;
        cached.fill(bytes).await?;
        let used = cached.stats()?.used_bytes;
        ensure!(used > bytes / 10 * 9, "the cache holds only {used} bytes");
        Ok((memory_mib("RssAnon:")? + memory_mib("RssShmem:")? - before, used / BLOCK_BYTES))
    })
}

/// The dirty data is written in simulated time, and the cache is opened in real time.
fn opening(_: &Effort) -> Result<Vec<Line>> {
    let fast = ModelDisk::fast(16 * GIB).keeping_data();
    let written = fast.clone();
    let label = simulate(async move |handle| {
        let cached = Cached::create(handle.clone(), written, SLOW_BYTES, WRITE_BACK).await?;
        let (mut random, mut payload) = (SeededRandom::new(1), Payload::from(Buffer::zeroed(64 << 10)));
        for _ in 0..2 * GIB / (64 << 10) {
            let lba = Lba(random.below(SLOW_BYTES / BLOCK_BYTES - 16));
            payload = cached.channel.write(lba, BlockCount(16), payload, true).await?;
        }
        let label = cached.label().context("the cache has no label");
        drop(cached);
        handle.sleep(SETTLE).await;
        label
    })?;
    let (mut rig, began) = (Rig::new()?, Instant::now());
    let cached = rig.wait(Cached::start(rig.handle.clone(), fast, SLOW_BYTES, WRITE_BACK, Some(label)))?;
    let (seconds, dirty) = (began.elapsed().as_secs_f64(), cached.stats()?.dirty_bytes);
    let detail = format!("{} MiB dirty", dirty / MIB);
    Ok(vec![Line::below("opening of a cache of 16 GiB after 2 GiB of writes", 2.0, seconds, "s", detail)])
}
