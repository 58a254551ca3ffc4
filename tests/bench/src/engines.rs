//! The socket engines that use io_uring, each beside epoll.

use std::time::Duration;

use anyhow::Result;
use basalt_reactor::real::SocketEngine;
use serde::Serialize;

use crate::Arguments;
use crate::cpu_time::Meter;
use crate::ratio::Ratio;
use crate::subject::{Figures, Served, Work};
use crate::table::{medians, pairs};

const WORKS: [Work; 4] = [
    Work::of(4096, 1, 256, 100),
    Work::of(4096, 1, 256, 0),
    Work::of(4096, 1, 1, 100),
    Work::of(4096, 128, 1, 0),
];

/// Medians of an engine, and their ratios to those of epoll.
#[derive(Serialize)]
struct Row {
    name: String,
    figures: Figures,
    per_cpu_second: Option<Ratio>,
    per_second: Option<Ratio>,
}

pub(crate) fn run(arguments: &Arguments, duration: Duration) -> Result<()> {
    let (epoll, mut rows) = (Served::on(SocketEngine::Epoll)?, Vec::new());
    for engine in SocketEngine::ALL.into_iter().filter(|engine| *engine != SocketEngine::Epoll) {
        if let Err(error) = engine.probe() {
            eprintln!("{engine} is left out: {error}");
            continue;
        }
        let targets = [&Served::on(engine)?, &epoll];
        let named = WORKS.iter().map(|work| (format!("{engine}, {}", work.name()), work));
        for (name, work) in named.filter(|(name, _)| name.contains(&arguments.only)) {
            let mut runs = [Vec::new(), Vec::new()];
            for side in [0, 1, 1, 0].into_iter().cycle().take(2 * arguments.pairs as usize) {
                runs[side].push(measure(targets[side], work, duration)?);
            }
            let ratio = |of| Ratio::of(&pairs(&runs[0], &runs[1], of));
            let (per_cpu_second, per_second) =
                (ratio(|run| run.busy_ns.recip()), ratio(|run| run.per_second));
            rows.push(Row { name, figures: medians(&runs[0]), per_cpu_second, per_second });
        }
    }
    if arguments.json {
        println!("{}", serde_json::to_string_pretty(&rows)?);
    } else {
        print(&rows);
    }
    Ok(())
}

/// The meter counts the reactor and the kernel's polling thread. It misses the host, whose thread has ended.
fn measure(target: &Served, work: &Work, duration: Duration) -> Result<Figures> {
    let pids = [std::process::id()];
    let meter = Meter::start(&pids)?;
    target.subject().load(&work.load(duration), false, || Ok(meter.elapsed()?.as_nanos().try_into()?))
}

fn print(rows: &[Row]) {
    println!("{:40} {:>8} {:>7}  ratios to epoll", "", "IOPS", "CPU us");
    for row in rows {
        let [cpu, wall] = [row.per_cpu_second, row.per_second]
            .map(|ratio| ratio.map(|ratio| ratio.to_string()).unwrap_or_default());
        let (iops, cpu_us) = (row.figures.per_second, row.figures.busy_ns / 1e3);
        println!("{:40} {iops:>8.0} {cpu_us:>7.1}  {cpu} per CPU second; {wall} per second", row.name);
    }
}
