//! Hit ratios under fio's Zipf reads, beside those of dm-cache (tests/bench/dm-cache).
//!
//! Both caches begin empty, and replay the same trace at depth 1. Only the last third of the Zipf reads is
//! counted. A hit is a request that needs no slow disk. Results of dm-cache carry the SHA-256 of their trace,
//! so those of another trace are never used.

use std::fmt::Write as _;
use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};

use super::Effort;
use super::disk::ModelDisk;
use super::rig::{Cached, DEFAULTS, simulate};
use crate::lines::Line;
use crate::local::output;
use crate::pool::rig::{GIB, MIB};

/// Sizes of the disks, as in dm-cache/init.
const FAST_BYTES: u64 = 128 * MIB;
const SLOW_BYTES: u64 = GIB;
/// Skew of the reads. With 1.2, all that the small reads touch would fit into the cache.
const DISTRIBUTION: &str = "--random_distribution=zipf:0.9";
const SCAN_READ_BYTES: u64 = 64 << 10;
/// Zipf reads for each read of the scan.
const SCAN_INTERVAL: u64 = 8;

/// Loads: name, bytes of a read, counted reads, and whether there is a scan.
const LOADS: [(&str, u64, u64, bool); 4] = [
    ("hits of 4 KiB Zipf reads", 4 << 10, 40_000, false),
    ("hits of 4 KiB Zipf reads with a scan", 4 << 10, 40_000, true),
    ("hits of 64 KiB Zipf reads", 64 << 10, 20_000, false),
    ("hits of 64 KiB Zipf reads with a scan", 64 << 10, 20_000, true),
];

struct Read {
    offset: u64,
    bytes: u64,
    is_counted: bool,
}

pub(super) fn hit_ratios(effort: &Effort) -> Result<Vec<Line>> {
    let mut lines = Vec::new();
    for (name, bytes, counted, has_scan) in LOADS {
        let trace = trace(bytes, counted, has_scan)?;
        let file = format!("zipf-{}k{}.trace", bytes >> 10, if has_scan { "-scan" } else { "" });
        let theirs = match &effort.traces {
            Some(folder) => best_of_dm_cache(folder, &save(folder, &file, &trace)?)?,
            None => None,
        };
        let (ours, percent) = (replay(trace)?, |hits: u64| 100.0 * hits as f64 / counted as f64);
        let (value, detail) = match theirs {
            Some(hits) => (
                ours as f64 / hits as f64,
                format!("{:.2} % to dm-cache's {:.2} %", percent(ours), percent(hits)),
            ),
            None => {
                (f64::NAN, format!("{:.2} %; dm-cache has no result for it, see --traces", percent(ours)))
            }
        };
        lines.push(Line { name, value, bar: 1.0, unit: "ratio", pass: value >= 1.0, detail });
    }
    Ok(lines)
}

fn trace(bytes: u64, counted: u64, has_scan: bool) -> Result<Vec<Read>> {
    let (log, mut fio) = (tempfile::NamedTempFile::new()?, Command::new("fio"));
    // The name of the job also seeds the distribution.
    fio.args([
        "--name=zipf",
        "--ioengine=null",
        "--rw=randread",
        "--norandommap",
        "--randseed=1",
        DISTRIBUTION,
    ]);
    fio.args([format!("--size={SLOW_BYTES}"), format!("--bs={bytes}")]);
    output(fio.arg(format!("--io_size={}", 3 * counted * bytes)).arg("--write_iolog").arg(log.path()))?;
    let (log, mut trace) = (fs::read_to_string(log.path())?, Vec::new());
    let offsets = log.lines().filter_map(|line| line.split_once(" read ")?.1.split(' ').next());
    ensure!(offsets.clone().count() as u64 == 3 * counted, "fio logged another number of reads");
    for (number, offset) in (0..).zip(offsets) {
        trace.push(Read { offset: offset.parse()?, bytes, is_counted: number >= 2 * counted });
        if has_scan && number % SCAN_INTERVAL == 0 {
            let offset = number / SCAN_INTERVAL * SCAN_READ_BYTES % SLOW_BYTES;
            trace.push(Read { offset, bytes: SCAN_READ_BYTES, is_counted: false });
        }
    }
    Ok(trace)
}

/// Writes a trace, and returns its digest.
fn save(folder: &Path, file: &str, trace: &[Read]) -> Result<String> {
    let (mut text, mut digest) = (String::new(), String::new());
    for Read { offset, bytes, is_counted } in trace {
        writeln!(text, "{offset} {bytes} {}", u8::from(*is_counted))?;
    }
    let written = fs::create_dir_all(folder).and_then(|()| fs::write(folder.join(file), &text));
    written.with_context(|| format!("cannot write in {}", folder.display()))?;
    openssl::sha::sha256(text.as_bytes()).iter().try_for_each(|byte| write!(digest, "{byte:02x}"))?;
    Ok(digest)
}

/// Most hits among the results for a trace. Each is a line that begins with the digest and the hits.
fn best_of_dm_cache(folder: &Path, digest: &str) -> Result<Option<u64>> {
    let path = folder.join("dm-cache.txt");
    let results = if path.exists() { fs::read_to_string(&path)? } else { String::new() };
    let hits = results.lines().filter_map(|line| line.strip_prefix(digest)?.split_whitespace().next());
    let hits: Result<Vec<u64>, _> = hits.map(str::parse).collect();
    Ok(hits.with_context(|| format!("{} has a bad line", path.display()))?.into_iter().max())
}

/// Returns the counted hits.
fn replay(trace: Vec<Read>) -> Result<u64> {
    simulate(async move |handle| {
        let cached = Cached::create(handle, ModelDisk::fast(FAST_BYTES), SLOW_BYTES, DEFAULTS).await?;
        let mut hits = 0;
        for read in trace {
            hits += u64::from(cached.read(read.offset, read.bytes).await? && read.is_counted);
        }
        Ok(hits)
    })
}
