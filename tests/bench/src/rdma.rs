//! RDMA beside TCP: the same load against the same target, over both transports.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use basalt_nvmf_transport::Nqn;
use serde::Serialize;

use crate::Arguments;
use crate::ratio::Ratio;
use crate::subject::{Figures, Served, Subject, Work};
use crate::table::{medians, pairs};

/// Result of one kind of load.
#[derive(Debug, Serialize)]
struct Row {
    name: String,
    rdma: Figures,
    tcp: Figures,
    /// Commands per second, RDMA to TCP.
    ratio: Ratio,
}

/// Measures a target of this process at `--address`, or the one at `--vs`.
pub(crate) fn run(arguments: &Arguments, duration: Duration) -> Result<()> {
    ensure!(arguments.other.is_none(), "--transport rdma takes no subcommand");
    ensure!(arguments.vs_pid.is_none(), "--transport rdma measures one target: leave --vs-pid out");
    let transport = basalt_nvmf_rdma::host_transport()?;
    let served;
    let (tcp, address) = if let (Some(address), Some(nqn)) = (arguments.vs, &arguments.vs_nqn) {
        let tcp = Subject::new(address, Nqn::new(nqn)?, None);
        tcp.fill().with_context(|| format!("the target must listen on {address} by TCP too"))?;
        (tcp, address)
    } else {
        let ip = arguments
            .address
            .context("name an RDMA port of this machine with --address IP, or a target with --vs")?;
        served = Served::start()?;
        (served.subject(), served.listen_by_rdma(SocketAddr::new(ip, 0))?)
    };
    let subjects = [tcp.over(transport, address), tcp];
    let mut rows = Vec::new();
    for work in Work::ALL.iter().filter(|work| !work.has_digests() && work.name().contains(&arguments.only)) {
        eprintln!("{} x {} s each: {}", arguments.pairs, duration.as_secs_f64(), work.name());
        rows.push(measure(&subjects, work, arguments.pairs, duration)?);
    }
    ensure!(!rows.is_empty(), "no row has {:?} in its name", arguments.only);
    if arguments.json {
        println!("{}", serde_json::to_string_pretty(&rows)?);
    } else {
        print(&rows);
    }
    Ok(())
}

fn measure(subjects: &[Subject; 2], work: &Work, count: u32, duration: Duration) -> Result<Row> {
    let mut runs: [Vec<Figures>; 2] = Default::default();
    for side in (0..count).flat_map(|pair| if pair % 2 == 0 { [0, 1] } else { [1, 0] }) {
        runs[side].push(subjects[side].run(work, duration)?);
    }
    let [rdma, tcp] = &runs;
    let ratio = Ratio::of(&pairs(rdma, tcp, |run| run.per_second)).context("no pair was measured")?;
    Ok(Row { name: work.name(), rdma: medians(rdma), tcp: medians(tcp), ratio })
}

fn print(rows: &[Row]) {
    let heading = |name| format!("{name:>10} {:>8} {:>8}", "mean us", "p99");
    let side = |run: &Figures| format!("{:>10.0} {:>8.1} {:>8.1}", run.per_second, run.mean_us, run.p99_us);
    println!("{:24} {} {}   IOPS ratio [95 %]", "", heading("RDMA IOPS"), heading("TCP IOPS"));
    for Row { name, rdma, tcp, ratio: Ratio { median, low, high } } in rows {
        println!("{name:24} {} {}   {median:.2} [{low:.2}, {high:.2}]", side(rdma), side(tcp));
    }
}
