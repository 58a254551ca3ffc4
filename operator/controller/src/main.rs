//! `basalt-operator`: turns `StorageNode` and `Volume` objects into what the control plane is asked for, and
//! what the control plane says into their statuses.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use basalt_client::Client as ControlClient;
use basalt_controller::install::{self, Installation};
use basalt_controller::keys::{KeyStores, Vault};
use basalt_controller::operator::{Operator, run};
use basalt_controller::settings::{Config, Control, Settings};
use basalt_controller::{election::ElectionConfig, grpc, kubernetes, meters};
use basalt_telemetry::{Exporter, ExporterConfig, Readiness, init_logs};
use clap::Parser;
use futures::FutureExt as _;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;

/// The Kubernetes operator of Basalt.
#[derive(Parser)]
#[command(name = "basalt-operator", version, max_term_width = 110)]
struct Arguments {
    /// A TOML file with what flags and environment leave open
    #[arg(long, env = "BASALT_CONFIG", value_name = "FILE")]
    config: Option<PathBuf>,
    /// Only check whether the apiserver can store Basalt's resources; needs no other setting than
    /// --kubeconfig
    #[arg(long)]
    check_kubernetes: bool,
    #[command(flatten)]
    settings: Settings,
}

fn main() -> ExitCode {
    basalt_identity::install_provider();
    match start(basalt_settings::arguments::<Arguments>()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("basalt-operator: {}", basalt_telemetry::sentence(&*error));
            ExitCode::FAILURE
        }
    }
}

fn start(arguments: Arguments) -> anyhow::Result<()> {
    let settings = match &arguments.config {
        Some(path) => arguments.settings.or_file(path)?,
        None => arguments.settings,
    };
    if arguments.check_kubernetes {
        let kubeconfig = settings.kubeconfig();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        return runtime.block_on(async { Ok(kubernetes::check(&kube_client(kubeconfig)?).await?) });
    }
    let config = settings.check()?;
    init_logs(config.log_format, &config.log_filter)?;
    let readiness = Readiness::new();
    let exporter = ExporterConfig {
        listen: config.metrics_listen,
        process: "basalt-operator",
        version: env!("CARGO_PKG_VERSION"),
    };
    let exporter = Exporter::start_with(&exporter, readiness.clone(), meters::collector())?;
    meters::describe();
    tracing::info!(metrics = %exporter.address(), control = ?config.control, "started");
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    runtime.block_on(serve(config, readiness))
}

async fn serve(config: Config, readiness: Readiness) -> anyhow::Result<()> {
    let kube = kube_client(config.kubeconfig.as_deref())?;
    let election = ElectionConfig {
        namespace: config.lease_namespace,
        name: config.lease_name,
        identity: config.identity,
        duration: config.lease_duration,
    };
    let key_stores =
        KeyStores::new(kube.clone(), &config.key_namespace, config.vault.map(Vault::new).transpose()?);
    let operator = |control| Operator {
        kube: kube.clone(),
        control,
        election: election.clone(),
        delete_pods_of_dead_nodes: config.delete_pods_of_dead_nodes,
        restart_pods_of_failed_mounts: config.restart_pods_of_failed_mounts,
        key_stores: key_stores.clone(),
        key_namespace: config.key_namespace.clone(),
        readiness: readiness.clone(),
    };
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let shutdown = async {
        tokio::select! {
            _ = terminate.recv() => (),
            _ = interrupt.recv() => (),
        }
    };
    match config.control {
        Control::Given { members, security } => {
            run(operator(grpc::client(members, security.load()?)?), shutdown).await
        }
        Control::Installed(path) => {
            let manifest = install::read_manifest(&path)?;
            let (clients, latest) = watch::channel(None);
            let installation = Installation {
                kube: kube.clone(),
                manifest,
                election: election.clone(),
                readiness: readiness.clone(),
                clients,
            };
            install::run(installation, Box::pin(run_with_latest(operator, latest, shutdown))).await?;
        }
    }
    Ok(())
}

/// Runs the operator anew with each client that the installer makes.
async fn run_with_latest(
    operator: impl Fn(ControlClient) -> Operator,
    mut clients: watch::Receiver<Option<ControlClient>>,
    shutdown: impl Future<Output = ()>,
) {
    let shutdown = shutdown.shared();
    while shutdown.peek().is_none() {
        let client = clients.borrow_and_update().clone();
        let end = async {
            tokio::select! {
                () = shutdown.clone() => (),
                Ok(()) = clients.changed() => (),
            }
        };
        match client {
            Some(client) => run(operator(client), end).await,
            None => end.await,
        }
    }
}

fn kube_client(kubeconfig: Option<&Path>) -> anyhow::Result<kube::Client> {
    Ok(kube::Client::try_from(basalt_kubeconfig::infer(kubeconfig)?)?)
}
