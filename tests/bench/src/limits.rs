//! Cost of I/O limits for a request that is not throttled.

mod admission;

use anyhow::{Context, Result};
use basalt_reactor::real::RealDriver;
use basalt_reactor::{Reactor, ReactorOptions};

use crate::Arguments;
use crate::lines::{self, Line, Part};
use crate::ratio::median;

const BAR_NS: f64 = 15.0;

pub(crate) fn run(arguments: &Arguments) -> Result<()> {
    lines::measure(&[Part { name: "admission", measure }], arguments, &arguments.only, arguments.json)
}

fn measure(arguments: &Arguments) -> Result<Vec<Line>> {
    let reactor = Reactor::new(Box::new(RealDriver::new()?), &ReactorOptions::default());
    let line = |(name, iops)| {
        let runs: Option<Vec<f64>> =
            (0..arguments.pairs).map(|_| admission::nanoseconds(&reactor.handle(), iops)).collect();
        let middle = median(&runs.context("a request was throttled")?).context("nothing was measured")?;
        Ok(Line::below(name, BAR_NS, middle, "ns", format!("median of {} runs", arguments.pairs)))
    };
    admission::CASES.into_iter().map(line).collect()
}
