//! `top` and `ui`: the views of `basalt-ui`, connected to the cluster.

use std::io::{self, IsTerminal as _};
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use basalt_client::Client;
use basalt_identity::TunnelStream;
use basalt_ui::top::{self, Selection, Sheet, View};
use basalt_ui::web::{Clients, CommandError, Plugin, Server, Token};
use basalt_ui::{Diagnosis, MetricsSource, Monitor, Summary};
use clap::Parser as _;
use clap::builder::{PossibleValuesParser, TypedValueParser as _};
use kube::ResourceExt as _;
use serde_json::json;
use tokio::net::TcpStream;

use crate::access::Admission;
use crate::output::{Format, capture, print_json, print_line, print_table, print_warning, table};
use crate::release::metrics_port;
use crate::settings::Settings;
use crate::{Arguments, Command, cluster, same_cluster};

/// Port of the metrics in deploy/debian/basalt-node.service.
const PACKAGE_METRICS_PORT: u16 = 9466;
/// Stack of a command's thread, as large as that of a main thread on Linux.
const STACK_BYTES: usize = 8 << 20;

const DIAGNOSIS: Diagnosis = Diagnosis { node_phase: cluster::node_phase, volume_phase: cluster::phase };

#[derive(Debug, clap::Args)]
pub(crate) struct TopArguments {
    /// Table to show
    #[arg(default_value = "volumes", value_parser = PossibleValuesParser::new(View::ALL.map(View::name))
        .map(|name| View::ALL.into_iter().find(|view| view.name() == name).unwrap_or_default()))]
    view: View,
    /// Column to sort by, such as iops, bandwidth, latency or space [default: the busiest first]
    #[arg(long, value_name = "COLUMN")]
    sort: Option<String>,
    /// Reverse the order
    #[arg(long)]
    reverse: bool,
    /// Show only rows with this text in a name, claim or phase
    #[arg(long, value_name = "TEXT")]
    filter: Option<String>,
    /// Print the table and end; implied without a terminal, and by --count, --limit and -o json
    #[arg(long)]
    batch: bool,
    /// Number of tables to print [default: 1]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    count: Option<u32>,
    /// Print at most this many rows
    #[arg(long, value_name = "N")]
    limit: Option<usize>,
    #[command(flatten)]
    metrics: MetricsArguments,
}

#[derive(Debug, clap::Args)]
pub(crate) struct UiArguments {
    /// Port on 127.0.0.1 [default: a free one]
    #[arg(long)]
    port: Option<u16>,
    /// Keep the token in this file, so that the address outlasts a restart; a missing file is created
    #[arg(long, value_name = "FILE")]
    token_file: Option<PathBuf>,
    #[command(flatten)]
    metrics: MetricsArguments,
}

#[derive(Debug, clap::Args)]
struct MetricsArguments {
    /// Addresses of the daemons' metrics [default: their pods; without Kubernetes, port 9466 of each node]
    #[arg(long, env = "BASALT_METRICS", value_name = "HOST:PORT,...", value_delimiter = ',')]
    metrics: Vec<String>,
    /// Seconds between two readings of the metrics
    #[arg(long, value_name = "SECONDS", default_value_t = 2, value_parser = clap::value_parser!(u64).range(1..=120))]
    interval: u64,
}

/// The daemons at given addresses, else their pods as `POD:PORT`, or the nodes' addresses without Kubernetes.
struct Daemons<'a> {
    client: &'a Client,
    has_kubernetes: bool,
    settings: &'a Settings,
    addresses: Vec<String>,
}

/// Runs `top`.
pub(crate) async fn top(
    client: &Client,
    settings: &Settings,
    arguments: TopArguments,
    format: Format,
) -> anyhow::Result<()> {
    let TopArguments { view, sort, reverse, filter, batch, count, limit, metrics } = arguments;
    let selection = Selection::new(view, sort.as_deref(), reverse, filter.unwrap_or_default())?;
    let is_batch = batch || count.is_some() || limit.is_some() || format == Format::Json;
    let kubernetes = if settings.uses_kubernetes() && has_operator(client, settings).await? {
        Some(settings.kubernetes().await?.client)
    } else {
        None
    };
    let monitor = Monitor::new(DIAGNOSIS);
    let show = async {
        if !is_batch && io::stdin().is_terminal() && io::stdout().is_terminal() {
            return Ok(top::interact(&monitor, selection).await?);
        }
        for round in 0..count.unwrap_or(1) {
            let mut sheet = top::sample(&monitor, &selection).await?;
            sheet.truncate(limit.unwrap_or(usize::MAX));
            if round > 0 && format == Format::Table {
                print_line("");
            }
            print_sheet(&sheet, view, format)?;
        }
        Ok(())
    };
    tokio::select! {
        shown = show => shown,
        error = follow(&monitor, client, kubernetes.as_ref(), settings, metrics) => Err(error),
    }
}

/// Runs `ui`, until a signal ends the program.
pub(crate) async fn ui(
    client: &Client,
    settings: &Settings,
    arguments: UiArguments,
    format: Format,
) -> anyhow::Result<()> {
    let kubernetes = kubernetes_of_page(client, settings).await?;
    let token = arguments.token_file.as_deref().map_or_else(|| Ok(Token::random()), Token::of_file)?;
    let (monitor, port) = (Monitor::new(DIAGNOSIS), arguments.port.unwrap_or(0));
    let plugin = plugin(settings.pinned()?);
    let clients =
        Clients { kubernetes: kubernetes.clone(), control_plane: client.clone(), plugin, check_host };
    let server = Server::bind(port, token.clone(), monitor.clone(), clients).await;
    let server =
        server.map_err(|error| anyhow!("cannot listen on port {port}: {error}; choose another --port"))?;
    let address = server.address()?;
    match (&arguments.token_file, format) {
        // The output of a service ends in a log that others may read.
        (Some(file), Format::Table) => {
            print_line(&format!("http://{address}/TOKEN/, with TOKEN from {}", file.display()))
        }
        (Some(file), Format::Json) => print_json(&json!({ "address": address, "tokenFile": file }))?,
        (None, Format::Table) => print_line(&format!("http://{address}/{}/", token.as_str())),
        (None, Format::Json) => {
            print_json(&json!({ "url": format!("http://{address}/{}/", token.as_str()) }))?
        }
    }
    eprintln!("Open this address in a browser. Whoever has it acts with your rights. Ctrl-C ends the page.");
    let objects = async {
        match &kubernetes {
            Some(kubernetes) => monitor.follow_objects(kubernetes).await,
            None => std::future::pending().await,
        }
    };
    tokio::select! {
        served = server.serve() => served.context("the web server has ended"),
        error = follow(&monitor, client, kubernetes.as_ref(), settings, arguments.metrics) => Err(error),
        never = objects => match never {},
        // `support-bundle` handles this signal, which from then on no longer ends the process by itself.
        interrupted = tokio::signal::ctrl_c() => Ok(interrupted?),
    }
}

/// Returns true if an operator manages the cluster. `KUBECONFIG` alone does not tell: it may name another.
async fn has_operator(client: &Client, settings: &Settings) -> anyhow::Result<bool> {
    if !settings.is_direct() || settings.kubernetes.has_flags() {
        return Ok(true);
    }
    let nodes = client.nodes().all().await?.items;
    Ok(nodes.iter().any(|node| node.uid.is_some()) || (nodes.is_empty() && settings.uses_kubernetes()))
}

async fn kubernetes_of_page(client: &Client, settings: &Settings) -> anyhow::Result<Option<kube::Client>> {
    let is_managed = has_operator(client, settings).await?;
    let reached = if is_managed { Some(settings.kubernetes().await) } else { None };
    let kubernetes = match reached.transpose() {
        Ok(kubernetes) => kubernetes.map(|it| it.client),
        Err(error) if settings.uses_kubernetes() => return Err(error),
        Err(_) => {
            print_warning(
                "an operator manages this cluster: give --kubeconfig to see and change its objects",
            );
            None
        }
    };
    // Even without an operator, the user may mean the cluster of `KUBECONFIG`, and the page would change
    // another.
    if kubernetes.is_some() || settings.uses_kubernetes() {
        let checked = same_cluster::check(client, settings).await;
        checked.map_err(|error| match is_managed {
            true => error,
            false => anyhow!("{error:#}; without Kubernetes, unset KUBECONFIG"),
        })?;
    }
    Ok(kubernetes)
}

/// Returns the runner of the page's commands. They run in this process: a new one would read the kubeconfig
/// again, whose current context may be another cluster by then. Each has a thread, because it may block.
fn plugin(settings: Settings) -> Plugin {
    Arc::new(move |words| {
        let (settings, runtime) = (settings.clone(), tokio::runtime::Handle::current());
        let (sender, receiver) = tokio::sync::oneshot::channel();
        let command = move || sender.send(capture(|| runtime.block_on(run_words(&settings, words))));
        let thread = std::thread::Builder::new().stack_size(STACK_BYTES).spawn(command);
        Box::pin(async move {
            let aborted = || thread.context("cannot start a thread").and(Err(anyhow!("it has crashed")));
            receiver.await.unwrap_or_else(|_| capture(aborted))
        })
    })
}

fn check_host(host: &str) -> Result<(), CommandError> {
    host.parse::<Admission>().map(drop).map_err(|error| CommandError(error.to_string()))
}

async fn run_words(settings: &Settings, words: Vec<String>) -> anyhow::Result<()> {
    let parsed = Arguments::try_parse_from([String::new()].into_iter().chain(words));
    // Clap's later paragraphs are about the usage.
    let cause = |error: clap::Error| error.to_string().split("\n\n").take(1).collect::<String>();
    let Arguments { command, output, .. } =
        parsed.map_err(|error| anyhow!(cause(error).replacen("error: ", "", 1)))?;
    match command {
        Command::Manage(command) => crate::manage::run(settings, command, output).await,
        Command::Backup(command) => crate::backup::run(settings, command, output).await,
        Command::SupportBundle(bundle) => crate::bundle::run(settings, bundle, output).await,
        command => crate::run_connected(settings, command, output).await,
    }
}

/// Keeps the monitor current, until an error that no waiting would cure.
async fn follow(
    monitor: &Monitor,
    client: &Client,
    kubernetes: Option<&kube::Client>,
    settings: &Settings,
    MetricsArguments { metrics, interval }: MetricsArguments,
) -> anyhow::Error {
    let daemons = Daemons {
        client,
        has_kubernetes: kubernetes.is_some(),
        settings,
        addresses: if metrics.is_empty() { settings.metrics() } else { metrics },
    };
    let claims = async {
        match kubernetes {
            Some(kubernetes) => monitor.follow_claims(kubernetes).await,
            None => std::future::pending().await,
        }
    };
    let summary = async || summary(client).await.map_err(io::Error::other);
    tokio::select! {
        error = monitor.follow_control_plane(client, summary) => error.into(),
        never = monitor.follow_metrics(&daemons, Duration::from_secs(interval)) => match never {},
        never = claims => match never {},
    }
}

async fn summary(client: &Client) -> anyhow::Result<Summary> {
    let status = client.cluster_status().await?;
    let operations = basalt_problems::read_operations(client, crate::rebalance::summary).await?;
    Ok(Summary { status, members: cluster::members(client).await?, operations })
}

fn print_sheet(sheet: &Sheet, view: View, format: Format) -> anyhow::Result<()> {
    sheet.warnings.iter().for_each(|warning| eprintln!("kubectl-basalt: {warning}"));
    if format == Format::Json {
        return print_json(&json!({ view.name(): sheet.to_json() }));
    }
    let mut shown = table([]);
    shown.set_header(sheet.header()).add_rows(sheet.lines());
    print_table(&shown, &format!("there are no such {}", view.name()));
    Ok(())
}

impl MetricsSource for Daemons<'_> {
    type Stream = Box<dyn TunnelStream>;

    async fn daemons(&self) -> io::Result<Vec<String>> {
        if !self.addresses.is_empty() {
            return Ok(self.addresses.clone());
        }
        if !self.has_kubernetes {
            let nodes = self.client.nodes().all().await.map_err(io::Error::other)?.items;
            if nodes.is_empty() || nodes.iter().any(|node| node.uid.is_some()) {
                let cause = if nodes.is_empty() {
                    "the cluster has no node"
                } else {
                    "give --kubeconfig, or the daemons' addresses with --metrics"
                };
                return Err(io::Error::other(cause));
            }
            let address = |ip| SocketAddr::new(ip, PACKAGE_METRICS_PORT).to_string();
            return Ok(nodes.iter().map(|node| address(node.spec.address)).collect());
        }
        let pods = match self.settings.release_if_installed().await.map_err(io::Error::other)? {
            Some(release) => release.pods(Some("daemon")).await.map_err(io::Error::other)?,
            None => Vec::new(),
        };
        if pods.is_empty() {
            return Err(io::Error::other(
                "no daemon runs as a pod: give the daemons' addresses with --metrics",
            ));
        }
        Ok(pods.iter().filter_map(|pod| Some(format!("{}:{}", pod.name_any(), metrics_port(pod)?))).collect())
    }

    async fn connect(&self, daemon: &str) -> io::Result<Self::Stream> {
        if self.addresses.is_empty() && !self.has_kubernetes {
            return Ok(Box::new(connect_to_node(daemon.parse().map_err(io::Error::other)?).await?));
        }
        let pod = daemon.rsplit_once(':').and_then(|(pod, port)| Some((pod, port.parse().ok()?)));
        match pod.filter(|_| self.addresses.is_empty()) {
            Some((pod, port)) => {
                let release = self.settings.release().await.map_err(io::Error::other)?;
                Ok(Box::new(release.forward(pod, port).await.map_err(io::Error::other)?))
            }
            None => Ok(Box::new(TcpStream::connect(daemon).await?)),
        }
    }
}

/// Connects to a packaged daemon. By default it listens only on loopback, which serves for this machine's.
async fn connect_to_node(address: SocketAddr) -> io::Result<TcpStream> {
    let is_local = UdpSocket::bind((address.ip(), 0)).is_ok();
    let mut candidates = vec![address];
    candidates.extend(is_local.then_some(SocketAddr::from((Ipv4Addr::LOCALHOST, address.port()))));
    TcpStream::connect(&candidates[..]).await.map_err(|error| {
        io::Error::other(format!(
            "{error}; set BASALT_METRICS_LISTEN={address} in its /etc/basalt/node.env, or give --metrics"
        ))
    })
}
