//! The supervisor's handle of a worker process.

use std::io;
use std::net::SocketAddr;
use std::process::Stdio;
use std::time::Duration;

use anyhow::Context;
use basalt_initiator::{Key, State};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::process::{self, ChildStdin, Command};
use tokio::sync::watch;

use crate::kernel::Geometry;
use crate::records::Record;
use crate::worker::{Report, Wanted};

/// Time that a worker has to fail its requests and exit; then it is killed.
const EXIT_TIMEOUT: Duration = Duration::from_secs(5);

/// Handle of a worker, which may have ended.
pub(crate) struct Child {
    /// `None` ends the worker.
    wanted: watch::Sender<Option<Wanted>>,
    /// Closed once the process is gone.
    report: watch::Receiver<Report>,
}

impl Child {
    /// Starts the worker of a device.
    pub(crate) fn spawn(record: Record) -> anyhow::Result<Self> {
        let mut process = Command::new("/proc/self/exe")
            .arg0("basalt-initiator")
            .arg(format!("--worker={}", record.attach.volume))
            // Ctrl-C is for the supervisor, which flushes first.
            .process_group(0)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .context("cannot start a worker process")?;
        let (wanted, desired) = watch::channel(Some(Wanted {
            paths: record.attach.paths.clone(),
            rdma_paths: record.attach.rdma_paths.clone(),
            key: record.attach.key,
            measurement: 0,
        }));
        let (reports, report) = watch::channel(Report::new(State::Reconnecting, ""));
        tokio::spawn(async move {
            let volume = &record.attach.volume;
            if let Err(error) = relay(&mut process, &record, desired, &reports).await {
                tracing::error!(volume, %error, "the worker ended");
            }
            if reports.borrow().state != State::Lost {
                reports.send_replace(Report::new(State::Lost, "the worker process of the volume ended"));
            }
            if tokio::time::timeout(EXIT_TIMEOUT, process.wait()).await.is_err()
                && let Err(error) = process.kill().await
            {
                tracing::error!(volume, %error, "cannot kill the worker");
            }
        });
        Ok(Self { wanted, report })
    }

    /// Returns the handle of a worker that ended with an earlier supervisor.
    pub(crate) fn ended() -> Self {
        let report = Report::new(State::Lost, "basalt-initiator was restarted");
        Self { wanted: watch::Sender::new(None), report: watch::channel(report).1 }
    }

    pub(crate) fn report(&self) -> Report {
        self.report.borrow().clone()
    }

    /// Waits for a report that fulfils `condition`, or for the last one.
    pub(crate) async fn until(&self, condition: impl FnMut(&Report) -> bool) -> Report {
        let found = self.report.clone().wait_for(condition).await.map(|report| report.clone());
        found.unwrap_or_else(|_| self.report())
    }

    pub(crate) fn set_paths(&self, paths: Vec<SocketAddr>, rdma_paths: Vec<SocketAddr>) {
        self.update(|wanted| (wanted.paths, wanted.rdma_paths) = (paths, rdma_paths));
    }

    pub(crate) fn set_key(&self, key: Key) {
        self.update(|wanted| wanted.key = Some(key));
    }

    /// Asks the target for the volume's size, and waits through reconnections. A lost volume has none.
    pub(crate) async fn measure(&self) -> Option<Geometry> {
        self.update(|wanted| wanted.measurement += 1);
        let asked = self.wanted.borrow().as_ref()?.measurement;
        self.until(|report| report.measurement >= asked || report.state == State::Lost).await.geometry
    }

    /// Ends the worker, and waits until its process is gone. Requests of the device fail from then on.
    pub(crate) async fn end(&self) {
        self.wanted.send_replace(None);
        self.until(|_| false).await;
    }

    fn update(&self, change: impl FnOnce(&mut Wanted)) {
        self.wanted.send_modify(|wanted| {
            if let Some(wanted) = wanted {
                change(wanted);
            }
        });
    }
}

/// Relays desired states to the worker and its reports back, until it is to end or has ended. Its input is
/// then closed.
async fn relay(
    process: &mut process::Child,
    record: &Record,
    mut desired: watch::Receiver<Option<Wanted>>,
    reports: &watch::Sender<Report>,
) -> anyhow::Result<()> {
    let (mut input, output) = process.stdin.take().zip(process.stdout.as_mut()).context("it has no pipes")?;
    let (mut lines, volume) = (BufReader::new(output).lines(), &record.attach.volume);
    send(&mut input, record).await?;
    loop {
        tokio::select! {
            changed = desired.changed() => {
                let Some(wanted) = changed.ok().and_then(|()| desired.borrow_and_update().clone()) else { return Ok(()) };
                send(&mut input, &wanted).await?;
            }
            line = lines.next_line() => {
                let report: Report = serde_json::from_str(&line?.context("it closed its output")?)?;
                let earlier = reports.send_replace(report.clone());
                match report.state {
                    state if state == earlier.state && report.message == earlier.message => {}
                    State::Connected => tracing::info!(volume, "connected"),
                    state => tracing::warn!(volume, ?state, cause = report.message, "not connected"),
                }
            }
        }
    }
}

/// Sends one line. The deadline keeps a stopped worker with a full pipe from holding up its own end.
async fn send(input: &mut ChildStdin, message: &impl serde::Serialize) -> io::Result<()> {
    let line = serde_json::to_string(message)? + "\n";
    tokio::time::timeout(EXIT_TIMEOUT, input.write_all(line.as_bytes())).await?
}
