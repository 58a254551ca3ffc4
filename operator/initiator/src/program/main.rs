//! `basalt-initiator`: presents volumes as local block devices, through Basalt's own NVMe/TCP host.
//!
//! The supervisor answers calls, and creates and removes devices. One worker process for each volume serves
//! that device's requests. No process both serves a device and uses it: a thread that waits for its own
//! process in the kernel would outlive SIGKILL. Begin reading at [`Attachments`].

mod attachments;
mod child;
mod kernel;
mod meters;
mod records;
mod server;
mod settings;
mod worker;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;

use anyhow::Context;
use basalt_telemetry::{Exporter, ExporterConfig, Readiness, init_logs};
use clap::Parser;
use tokio::signal::unix::{SignalKind, signal};

use crate::attachments::Attachments;
use crate::records::Records;
use crate::settings::Settings;

/// Presents Basalt volumes as block devices of this node, by ublk or by FUSE and a loop device.
#[derive(Parser)]
#[command(name = "basalt-initiator", version, max_term_width = 110)]
struct Arguments {
    /// A TOML file with settings; flags and environment variables take precedence
    #[arg(long, env = "BASALT_CONFIG", value_name = "FILE")]
    config: Option<PathBuf>,
    /// Runs as a worker; the name is for readers of the process list
    #[arg(long, hide = true, value_name = "VOLUME")]
    worker: Option<String>,
    #[command(flatten)]
    settings: Settings,
}

fn main() -> ExitCode {
    let arguments = basalt_settings::arguments::<Arguments>();
    let ended = if arguments.worker.is_some() { worker::run() } else { supervise(arguments) };
    let Err(error) = ended else { return ExitCode::SUCCESS };
    eprintln!("basalt-initiator: {}", basalt_telemetry::sentence(&*error));
    ExitCode::FAILURE
}

fn supervise(Arguments { config, mut settings, .. }: Arguments) -> anyhow::Result<()> {
    if let Some(path) = config {
        settings = basalt_settings::or_file(&settings, &path)?;
    }
    let socket = settings.socket.context("--socket is missing: name the socket to serve on")?;
    let state_dir =
        settings.state_dir.context("--state-dir is missing: name a folder that outlives this process")?;
    let log_format = settings.log_format.as_deref().unwrap_or("text").parse()?;
    init_logs(log_format, settings.log_filter.as_deref().unwrap_or("info"))?;
    kernel::memory::lock()?;
    if let Err(error) = kernel::memory::exempt_from_reclaim() {
        tracing::warn!(%error, "I/O may stall when the node runs out of memory: grant CAP_SYS_RESOURCE");
    }
    let attachments = Arc::new(Attachments::recover(Records::open(&state_dir)?)?);
    let readiness = Readiness::new();
    let serving = readiness.gate("socket", "the initiator does not listen yet");
    let exporter = ExporterConfig {
        listen: settings.metrics_listen.unwrap_or(SocketAddr::from(([127, 0, 0, 1], 0))),
        process: "basalt-initiator",
        version: env!("CARGO_PKG_VERSION"),
    };
    let exporter = Exporter::start_with(&exporter, readiness, meters::collector(Arc::clone(&attachments)))?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let ended = runtime.block_on(async {
        let mut terminate = signal(SignalKind::terminate())?;
        let listener =
            server::bind(&socket).with_context(|| format!("cannot listen on {}", socket.display()))?;
        serving.open();
        let methods = server::offer().methods;
        tracing::info!(?methods, socket = %socket.display(), metrics = %exporter.address(), "started");
        tokio::select! {
            () = server::serve(listener, &attachments) => {}
            _ = terminate.recv() => {}
            interrupted = tokio::signal::ctrl_c() => interrupted?,
        }
        attachments.shut_down().await;
        Ok(())
    });
    // Calls under way are abandoned: their records let the next process clean up.
    runtime.shutdown_background();
    ended
}
