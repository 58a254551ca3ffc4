//! RDMA beside TCP: the same load against the same target, over both transports.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use basalt_nvmf_transport::Nqn;
use serde::Serialize;

use crate::ratio::{Ratio, in_pairs};
use crate::subject::{Figures, Served, Subject, Work};
use crate::table::{medians, pairs};
use crate::{Arguments, rows};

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
    let works = Work::ALL.iter().filter(|work| !work.has_digests()).map(|work| (work.name(), work));
    let row = |work| measure(&subjects, work, arguments.pairs, duration);
    rows::measure(arguments, duration, works, row, print_row)
}

fn measure(subjects: &[Subject; 2], work: &Work, count: u32, duration: Duration) -> Result<Row> {
    let runs = in_pairs(count, |_, side| subjects[side].run(work, duration))?;
    let (rdma, tcp): (Vec<_>, Vec<_>) = runs.into_iter().unzip();
    let ratio = Ratio::of(&pairs(&rdma, &tcp, |run| run.per_second)).context("no pair was measured")?;
    Ok(Row { name: work.name(), rdma: medians(&rdma), tcp: medians(&tcp), ratio })
}

fn print_row(row: &Row, first: bool) {
    let heading = |name| format!("{name:>10} {:>8} {:>8}", "mean us", "p99");
    let side = |run: &Figures| format!("{:>10.0} {:>8.1} {:>8.1}", run.per_second, run.mean_us, run.p99_us);
    if first {
        println!("{:24} {} {}   IOPS ratio [95 %]", "", heading("RDMA IOPS"), heading("TCP IOPS"));
    }
    println!("{:24} {} {}   {}", row.name, side(&row.rdma), side(&row.tcp), row.ratio);
}
