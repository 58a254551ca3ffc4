//! Outside load generator against our target and against another one, in pairs of runs, and its pair against
//! ours.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result};
use basalt_nvmf_transport::Nqn;
use serde::Serialize;

use crate::bars::Bar;
use crate::local::output;
use crate::paused::Paused;
use crate::ratio::{Ratio, in_pairs};
use crate::subject::{Figures, SUBSYSTEM, Served, Work};
use crate::table::{bars_to_other, medians};

/// Bar for our host with our target, compared with the generator and the other target.
const PAIR_BAR: f64 = 2.0;

/// Program that is run as `PROGRAM read|write BYTES DEPTH QUEUES SECONDS`, with the target in the environment
/// (PORT on 127.0.0.1 and NQN). DEPTH is that of all queues together. The program prints `IOPS=` and
/// `mean_us=`.
#[derive(Debug)]
pub(crate) struct Generator(pub(crate) PathBuf);

/// Target that ours is compared with.
#[derive(Debug)]
pub(crate) struct Other {
    pub(crate) address: SocketAddr,
    pub(crate) subsystem: Nqn,
    pub(crate) pause: Option<Paused>,
}

/// Result of one kind of work.
#[derive(Debug, Serialize)]
pub(crate) struct Row {
    name: String,
    /// Our target under the generator.
    target: Figures,
    other: Figures,
    /// Our target under our host, where a bar names it.
    pair: Option<Figures>,
    bars: Vec<Bar>,
}

impl Generator {
    fn run(&self, address: SocketAddr, subsystem: &str, work: &Work, duration: Duration) -> Result<Figures> {
        let kind = if work.reads() { "read" } else { "write" };
        let seconds = duration.as_secs() + u64::from(duration.subsec_nanos() > 0);
        let depth = u64::from(work.depth) * u64::from(work.queues);
        let numbers = [u64::from(work.bytes), depth, u64::from(work.queues), seconds];
        let mut command = Command::new(&self.0);
        command.arg(kind).args(numbers.map(|number| number.to_string()));
        let said = output(command.env("PORT", address.port().to_string()).env("NQN", subsystem))?;
        let per_second = field(&said, "IOPS")?;
        let mib_per_second = per_second * f64::from(work.bytes) / f64::from(1 << 20);
        Ok(Figures { per_second, mib_per_second, mean_us: field(&said, "mean_us")?, ..Figures::default() })
    }
}

/// Number behind `name=`.
pub(crate) fn field(text: &str, name: &str) -> Result<f64> {
    let mut words = text.split_whitespace();
    let value = words.find_map(|word| word.strip_prefix(name)?.strip_prefix('='));
    let number = value.and_then(|value| value.parse().ok());
    number.with_context(|| format!("no {name}= in what the program printed: {:?}", text.trim()))
}

/// Measures the targets in turn: one has the core at a time.
pub(crate) fn measure(
    generator: &Path,
    other: &Other,
    work: &Work,
    pairs: u32,
    duration: Duration,
) -> Result<Row> {
    let generator = Generator(generator.to_owned());
    let mut pair = Vec::new();
    let runs = in_pairs(pairs, |_, side| {
        if side == 1 {
            let _turn = other.pause.as_ref().map(Paused::turn).transpose()?;
            return generator.run(other.address, other.subsystem.as_str(), work, duration);
        }
        let served = Served::start()?;
        let figures = generator.run(served.address(), SUBSYSTEM, work, duration)?;
        if work.is_deep() {
            pair.push(served.subject().run(work, duration)?);
        }
        Ok(figures)
    })?;
    let (ours, theirs): (Vec<_>, Vec<_>) = runs.into_iter().unzip();
    let mut bars = bars_to_other(work, &ours, &theirs);
    let both: Vec<_> = pair.iter().zip(&theirs).map(|(a, b)| (a.per_second, b.per_second)).collect();
    bars.extend(Ratio::of(&both).map(|ratio| Bar::at_least("pair to pair", ratio, PAIR_BAR)));
    let pair = (!pair.is_empty()).then(|| medians(&pair));
    Ok(Row { name: work.name(), target: medians(&ours), other: medians(&theirs), pair, bars })
}

pub(crate) fn print_row(row: &Row, first: bool) {
    if first {
        println!(
            "{:24} {:>9} {:>8} {:>9} {:>8} {:>9}",
            "", "IOPS", "mean us", "other", "mean us", "our pair"
        );
    }
    println!(
        "{:24} {:>9.0} {:>8.1} {:>9.0} {:>8.1} {:>9}",
        row.name,
        row.target.per_second,
        row.target.mean_us,
        row.other.per_second,
        row.other.mean_us,
        row.pair.map_or_else(|| "-".to_owned(), |pair| format!("{:.0}", pair.per_second)),
    );
    row.bars.iter().for_each(|bar| println!("    {bar}"));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_generators_words_are_understood() {
        let said = "read bytes=4096 depth=128 IOPS=303000.5 MiB/s=1183 mean_us=421.2\n";
        assert_eq!(field(said, "IOPS").unwrap().to_bits(), 303_000.5_f64.to_bits());
        assert_eq!(field(said, "mean_us").unwrap().to_bits(), 421.2_f64.to_bits());
        assert!(field(said, "p99").is_err());
    }
}
