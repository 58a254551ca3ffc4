//! `basalt-csi`: the CSI driver, as the cluster's controller or on a node.

use std::future::ready;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;

use anyhow::Context;
use basalt_csi::node::{Freezer, Node, serve_share};
use basalt_csi::settings::Settings;
use basalt_csi::{controller, exposure, identity, meters, server};
use basalt_telemetry::{Collector, Exporter, ExporterConfig, Exposition, Gate, Readiness, init_logs};
use clap::{Parser, ValueEnum};
use tokio::signal::unix::{SignalKind, signal};

/// The CSI driver of Basalt.
#[derive(Parser)]
#[command(name = "basalt-csi", version, max_term_width = 110)]
struct Arguments {
    /// The service to offer
    role: Role,
    /// A TOML file with settings; flags and environment variables take precedence
    #[arg(long, env = "BASALT_CONFIG", value_name = "FILE")]
    config: Option<PathBuf>,
    /// A listener of a storage node that the role firewall-test tries
    #[arg(long, value_name = "IP:PORT")]
    listener: Vec<SocketAddr>,
    #[command(flatten)]
    settings: Settings,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Role {
    /// Creates, publishes and deletes volumes and snapshots
    Controller,
    /// Attaches and mounts volumes on this machine
    Node,
    /// Waits, as the pod that holds `kubectl drain` back; with --state-dir, ends the node service's freezes
    Guard,
    /// Exports one volume by NFS, in a pod that the operator makes
    Share,
    /// Tries each --listener from a pod that the operator makes, and tells the outcome by its exit status
    FirewallTest,
}

fn main() -> ExitCode {
    basalt_identity::install_provider();
    let arguments = basalt_settings::arguments::<Arguments>();
    let ended = match arguments.role {
        Role::FirewallTest => test_firewall(&arguments.listener),
        _ => start(arguments).map(|()| ExitCode::SUCCESS),
    };
    ended.unwrap_or_else(|error| {
        eprintln!("basalt-csi: {}", basalt_telemetry::sentence(&*error));
        ExitCode::FAILURE
    })
}

fn test_firewall(listeners: &[SocketAddr]) -> anyhow::Result<ExitCode> {
    anyhow::ensure!(!listeners.is_empty(), "--listener is missing: name a listener of a storage node");
    init_logs("text".parse()?, "info")?;
    Ok(exposure::test(listeners).exit_status().into())
}

fn start(Arguments { role, config, mut settings, .. }: Arguments) -> anyhow::Result<()> {
    if matches!(role, Role::Guard) && settings.state_dir.is_none() {
        loop {
            std::thread::park();
        }
    }
    if let Some(path) = config {
        settings = basalt_settings::or_file(&settings, &path)?;
    }
    let log_format = settings.log_format.as_deref().unwrap_or("text").parse()?;
    init_logs(log_format, settings.log_filter.as_deref().unwrap_or("info"))?;
    if let (Role::Guard, Some(folder)) = (role, &settings.state_dir) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let watched = runtime.block_on(async { Freezer::open(folder)?.watch(stop_signal()?).await });
        return watched.with_context(|| format!("cannot watch {}: check --state-dir", folder.display()));
    }
    let endpoint =
        settings.endpoint.as_deref().context("--endpoint is missing: name the socket to serve on")?;
    let endpoint = endpoint.to_str().and_then(|url| url.strip_prefix("unix://")).map_or(endpoint, Path::new);
    let readiness = Readiness::new();
    let serving = readiness.gate("socket", "the driver does not listen yet");
    let exporter = ExporterConfig {
        listen: settings.metrics_listen.unwrap_or(SocketAddr::from(([127, 0, 0, 1], 0))),
        process: "basalt-csi",
        version: env!("CARGO_PKG_VERSION"),
    };
    let nothing: Collector = Arc::new(|_| Box::pin(ready(Exposition::default())));
    let exporter = Exporter::start_with(&exporter, readiness, nothing)?;
    meters::describe();
    tracing::info!(?role, endpoint = %endpoint.display(), metrics = %exporter.address(), "started");
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    let ended = runtime.block_on(serve(role, &settings, endpoint, serving));
    // Calls under way are abandoned: each can be repeated, and one may hang on a device.
    runtime.shutdown_background();
    ended
}

async fn serve(role: Role, settings: &Settings, endpoint: &Path, serving: Gate) -> anyhow::Result<()> {
    let kube = kube::Client::try_from(basalt_kubeconfig::infer(settings.kubeconfig.as_deref())?)?;
    let stop = stop_signal()?;
    match role {
        Role::Controller => {
            let (thin, replicas) = (settings.default_thin.unwrap_or(false), settings.default_replicas);
            anyhow::ensure!(
                replicas.is_none_or(|count| controller::REPLICAS.contains(&count)),
                "--default-replicas must be 1, 2 or 3"
            );
            let listener = server::bind(endpoint)?;
            serving.open();
            tokio::spawn(controller::label_old_objects(kube.clone()));
            tokio::spawn(controller::collect_groups(kube.clone()));
            let groups = controller::group_service(kube.clone(), controller::Defaults { thin, replicas });
            let routes =
                settings.control_dir.clone().map_or_else(identity::routes, identity::routes_with_metadata);
            let service = controller::service(kube, controller::Defaults { thin, replicas });
            tokio::select! {
                ended = server::serve(listener, routes.add_service(service).add_service(groups)) => Ok(ended?),
                () = stop => Ok(()),
            }
        }
        Role::Node => Ok(Node::new(kube, settings)?.serve(endpoint, serving, stop).await?),
        Role::Share => {
            serving.open();
            serve_share(kube, settings, stop).await.map_err(|error| anyhow::anyhow!("{}", error.message()))
        }
        Role::Guard | Role::FirewallTest => Ok(()),
    }
}

/// Returns a future that resolves at SIGTERM or SIGINT.
fn stop_signal() -> std::io::Result<impl Future<Output = ()>> {
    let (mut terminate, mut interrupt) = (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?);
    Ok(async move {
        tokio::select! {
            _ = terminate.recv() => (),
            _ = interrupt.recv() => (),
        }
    })
}
