//! A thousand hosts authenticate at once, at the target of a replicated volume that is in use.

use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use basalt_desired::HostSecret;
use basalt_nvme_wire::pdu::Digests;
use basalt_nvmf_auth::HostFile;
use basalt_nvmf_auth::psk::PskFile;
use basalt_nvmf_host::HostOptions;
use basalt_nvmf_tcp::host::{Load, TcpHostOptions, Work, connect};
use basalt_nvmf_transport::{HostId, Nqn};
use basalt_reactor::{Handle, Polling, ReactorOptions};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use super::volume::{NQN, Setup, Volume};
use super::{Effort, SMALL_BYTES};
use crate::lines::Line;
use crate::tls::KEY;

const HOSTS: u16 = 1_000;
/// Secrets of the measurement, which protect nothing.
const SECRETS: [&str; 2] = [
    "DHHC-1:00:AgICAgICAgICAgICAgICAgICAgICAgICAgICAgICAgJvwX3v:",
    "DHHC-1:00:AwMDAwMDAwMDAwMDAwMDAwMDAwMDAwMDAwMDAwMDAwMOC0aU:",
];
/// Time that a renewal may take before the lease runs out (docs/internals/replication-protocol.md).
const RENEWAL_MAX: Duration = Duration::from_millis(1_500 - 150 - 500);
const STORM_MAX: Duration = Duration::from_secs(300);

/// Each host uses TLS, and DH-HMAC-CHAP in both directions with ffdhe2048, on two queues.
pub(super) fn storm(_: &Effort) -> Result<Vec<Line>> {
    // Both ends of all connections are in this process.
    let most = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: most, maximum: most })?;
    let mut volume = Volume::with(3, Setup::new(SMALL_BYTES))?;
    let secrets: Vec<_> = (0..HOSTS).map(secret).collect();
    volume.admit(secrets.iter().map(|secret| (secret.host.clone(), secret.clone())).collect())?;
    let hosts = (0..).zip(&secrets).map(|(number, secret)| options(&volume, number, secret));
    let hosts = hosts.collect::<Result<Vec<_>>>()?;
    let sleepy = ReactorOptions { polling: Polling::Adaptive { spin: Duration::ZERO }, ..Default::default() };
    let (reactor, (tell, told)) = (basalt_reactor::start("hosts", None, sleepy, |_| {})?, mpsc::channel());
    let began = Instant::now();
    reactor.remote().post(move |handle| {
        for host in hosts {
            drop(handle.spawn(log_in(handle.clone(), host, tell.clone())));
        }
    })?;
    let writes = Load { depth: 1, ..Load::new(1, Work::Random { read_percent: 0, duration: RENEWAL_MAX }) };
    let (mut admitted, mut retries, mut longest, mut alarms) = (0, 0, Duration::ZERO, 0);
    while admitted < HOSTS {
        ensure!(began.elapsed() < STORM_MAX, "only {admitted} hosts got in");
        let report = std::thread::scope(|scope| {
            let writer = scope.spawn(|| volume.run(&writes));
            while !writer.is_finished() {
                alarms += u32::from(volume.has_lost_lease()?);
                std::thread::sleep(Duration::from_millis(50));
            }
            writer.join().map_err(|_| anyhow!("the writer panicked"))?
        })?;
        longest = longest.max(report.latency.quantile(1_000));
        for failures in told.try_iter() {
            (admitted, retries) = (admitted + 1, retries + failures);
        }
    }
    let detail = format!("{HOSTS} hosts in {:.0?}, {retries} retries", began.elapsed());
    let (bar, longest) = (RENEWAL_MAX.as_secs_f64(), longest.as_secs_f64());
    Ok(vec![
        Line::below("logins: longest write of another host", bar, longest, "s", detail),
        Line::below(
            "logins: reports of a silent target or replica",
            1.0,
            alarms.into(),
            "count",
            String::new(),
        ),
    ])
}

fn secret(number: u16) -> HostSecret {
    let (host, [own, controller]) = (format!("{NQN}-{number}"), SECRETS);
    let files = [
        ("dhchap", format!("host = {host}\nsecret = {own}\ncontroller-secret = {controller}")),
        ("tls-psk", format!("host = {host}\nkey = {KEY}")),
    ];
    HostSecret {
        host,
        version: "1".to_owned(),
        files: files.map(|(name, text)| (name.to_owned(), text)).into(),
    }
}

fn options(volume: &Volume, number: u128, secret: &HostSecret) -> Result<TcpHostOptions> {
    let file = |name: &str| secret.files.get(name).context("a file is missing");
    let host = HostOptions {
        io_queues: 1,
        credentials: Some(Arc::new(file("dhchap")?.parse::<HostFile>()?.credentials)),
        tls: Some(Arc::new(file("tls-psk")?.parse::<PskFile>()?.keys)),
        ..HostOptions::new(Nqn::new(NQN)?, Nqn::new(&secret.host)?, HostId((number + 1).to_le_bytes()))
    };
    Ok(TcpHostOptions { address: volume.address(), host, digests: Digests::default() })
}

/// Connects until it succeeds, tells the number of failures, and stays connected.
async fn log_in(handle: Handle, host: TcpHostOptions, tell: mpsc::Sender<u32>) {
    for failures in 0.. {
        if let Ok(_connected) = connect(&handle, &host).await {
            tell.send(failures).ok();
            std::future::pending::<()>().await;
        }
        handle.sleep(Duration::from_secs(1)).await;
    }
}
