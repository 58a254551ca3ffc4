//! `top` and `ui`: the views of `basalt-ui`, connected to the cluster.

use std::io::{self, IsTerminal as _};
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use basalt_client::Client;
use basalt_identity::TunnelStream;
use basalt_ui::top::{self, Selection, Sheet, View};
use basalt_ui::web::{Clients, Server, Token};
use basalt_ui::{Diagnosis, MetricsSource, Monitor, Summary};
use clap::builder::{PossibleValuesParser, TypedValueParser as _};
use kube::ResourceExt as _;
use serde_json::json;
use tokio::net::TcpStream;

use crate::cluster;
use crate::output::{Format, print_json, print_line, print_table, table};
use crate::release::metrics_port;
use crate::settings::Settings;

const DIAGNOSIS: Diagnosis = Diagnosis {
    problems: cluster::problem_lines,
    node_phase: cluster::node_phase,
    volume_phase: cluster::phase,
};

#[derive(Debug, clap::Args)]
pub(crate) struct TopArguments {
    /// Table to show
    #[arg(default_value = "volumes", value_parser = PossibleValuesParser::new(View::ALL.map(View::name))
        .map(|name| View::ALL.into_iter().find(|view| view.name() == name).unwrap_or_default()))]
    view: View,
    /// Column to sort by, such as iops, bandwidth or latency [default: the busiest first]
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
    /// Addresses of the daemons' metrics [default: reach their pods through Kubernetes]
    #[arg(long, env = "BASALT_METRICS", value_name = "HOST:PORT,...", value_delimiter = ',')]
    metrics: Vec<String>,
    /// Seconds between two readings of the metrics
    #[arg(long, value_name = "SECONDS", default_value_t = 2, value_parser = clap::value_parser!(u64).range(1..=120))]
    interval: u64,
}

/// The daemons at given addresses, or else the daemons' pods as `POD:PORT`.
struct Daemons<'a> {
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
    let kubernetes =
        if settings.uses_kubernetes() { Some(settings.kubernetes().await?.client) } else { None };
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
    let kubernetes = settings.kubernetes().await?.client;
    let token = arguments.token_file.as_deref().map_or_else(|| Ok(Token::random()), Token::of_file)?;
    let (monitor, port) = (Monitor::new(DIAGNOSIS), arguments.port.unwrap_or(0));
    let clients = Clients { kubernetes: kubernetes.clone(), control_plane: client.clone() };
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
    tokio::select! {
        served = server.serve() => served.context("the web server has ended"),
        error = follow(&monitor, client, Some(&kubernetes), settings, arguments.metrics) => Err(error),
        never = monitor.follow_objects(&kubernetes) => match never {},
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
    let daemons =
        Daemons { settings, addresses: if metrics.is_empty() { settings.metrics() } else { metrics } };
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
    let operations = cluster::operation_lines(client, status.level).await?;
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
        let release = match self.settings.uses_kubernetes() {
            true => self.settings.release_if_installed().await.map_err(io::Error::other)?,
            false => None,
        };
        let pods = match release {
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
