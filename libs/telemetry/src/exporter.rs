//! HTTP server behind `/metrics`, `/healthz` and `/readyz`, on a thread of its own.

use std::{
    fmt::Write,
    future::Future,
    io,
    net::{Ipv4Addr, Ipv6Addr, SocketAddr},
    pin::Pin,
    sync::Arc,
    thread,
    time::Duration,
};

use axum::{
    Router,
    extract::State,
    http::{StatusCode, Uri, header},
    response::IntoResponse,
    routing::get,
};
use metrics_exporter_prometheus::{BuildError, Matcher, PrometheusBuilder, PrometheusHandle};
use tokio::{
    net::{TcpListener, TcpSocket},
    sync::oneshot,
};

use crate::{Exposition, Readiness};

/// Most connections that wait to be accepted; the kernel holds further ones back.
const BACKLOG: u32 = 128;

/// Upper bounds of histogram buckets for every metric whose name ends in `_seconds`: 50 us to 10 s.
const SECONDS_BUCKETS: [f64; 17] = [
    0.000_05, 0.000_1, 0.000_25, 0.000_5, 0.001, 0.002_5, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5,
    5.0, 10.0,
];
/// Interval at which the recorder folds recent histogram samples into buckets; bounds the memory between two
/// scrapes.
const UPKEEP_INTERVAL: Duration = Duration::from_secs(5);
/// Time that a scrape waits for the collector; after it the scrape has only the recorded metrics.
const COLLECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Content type of the Prometheus text format.
const METRICS_CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

/// Options of the exporter.
#[derive(Debug, Clone)]
pub struct ExporterConfig {
    /// Address to listen on.
    pub listen: SocketAddr,
    /// Name of the process, a label of `basalt_build_info`.
    pub process: &'static str,
    /// Version of the process, a label of `basalt_build_info`.
    pub version: &'static str,
}

/// Error at the start of the exporter.
#[derive(Debug, thiserror::Error)]
pub enum ExporterError {
    /// Recorder that cannot be installed; a process has one at most.
    #[error("the metrics recorder cannot be installed")]
    Recorder(#[from] BuildError),
    /// Address that cannot be listened on.
    #[error("cannot listen on {address} for metrics: {source}; choose a free address")]
    Listen {
        /// The address.
        address: SocketAddr,
        /// Cause.
        source: io::Error,
    },
    /// Thread or runtime that cannot be started.
    #[error("cannot start the thread for metrics")]
    Thread(#[source] io::Error),
}

/// Computes metrics at each scrape: for objects that come and go (nodes, volumes), whose recorded gauges
/// would stay for ever.
pub type Collector = Arc<dyn Fn(Scrape) -> Pin<Box<dyn Future<Output = Exposition> + Send>> + Send + Sync>;

/// One request for `/metrics`.
#[derive(Debug, Clone)]
pub struct Scrape {
    query: String,
}

impl Scrape {
    /// Creates a request from the part of its URL after the `?`.
    pub fn new(query: &str) -> Self {
        Self { query: query.to_owned() }
    }

    /// Returns the values of a query parameter, which may be repeated. Percent escapes are not decoded.
    pub fn values(&self, name: &str) -> impl Iterator<Item = &str> {
        self.query.split('&').filter_map(move |pair| pair.strip_prefix(name)?.strip_prefix('='))
    }
}

/// Running exporter; stops when dropped.
#[derive(Debug)]
pub struct Exporter {
    address: SocketAddr,
    /// Ends the server when dropped.
    _stop: oneshot::Sender<()>,
}

impl Exporter {
    /// Installs the recorder for the `metrics` macros and serves it, with the metrics that `collector`
    /// computes for each scrape.
    pub fn start_with(
        config: &ExporterConfig,
        readiness: Readiness,
        collector: Collector,
    ) -> Result<Self, ExporterError> {
        let handle = PrometheusBuilder::new()
            .set_buckets_for_metric(Matcher::Suffix("_seconds".to_owned()), &SECONDS_BUCKETS)?
            .install_recorder()?;
        metrics::describe_gauge!("basalt_build_info", "Always 1; the labels say which build this is");
        metrics::gauge!("basalt_build_info", "process" => config.process, "version" => config.version).set(1);
        serve(config.listen, handle, readiness, collector)
    }

    /// Returns the address of the listener, with the port that the system chose if the configured one was 0.
    pub fn address(&self) -> SocketAddr {
        self.address
    }
}

fn serve(
    address: SocketAddr,
    handle: PrometheusHandle,
    readiness: Readiness,
    collector: Collector,
) -> Result<Exporter, ExporterError> {
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(ExporterError::Thread)?;
    let listener =
        runtime.block_on(listen(address)).map_err(|source| ExporterError::Listen { address, source })?;
    let bound = listener.local_addr().map_err(|source| ExporterError::Listen { address, source })?;
    let (stop, stopped) = oneshot::channel::<()>();
    let router = Router::new()
        .route("/metrics", get(serve_metrics))
        .with_state((handle.clone(), collector))
        .route("/readyz", get(serve_readiness).with_state(readiness))
        .route("/healthz", get(|| async { "ok\n" }));
    let run = async move {
        let upkeep = tokio::spawn(async move {
            let mut ticks = tokio::time::interval(UPKEEP_INTERVAL);
            loop {
                ticks.tick().await;
                handle.run_upkeep();
            }
        });
        tokio::select! {
            served = axum::serve(listener, router) => {
                if let Err(error) = served {
                    tracing::error!(%error, "the metrics server ended");
                }
            }
            // The sender was dropped: the signal to stop.
            Err(_) = stopped => {}
        }
        upkeep.abort();
    };
    thread::Builder::new()
        .name("telemetry".to_owned())
        .spawn(move || runtime.block_on(run))
        .map_err(ExporterError::Thread)?;
    Ok(Exporter { address: bound, _stop: stop })
}

async fn serve_metrics(
    State((handle, collector)): State<(PrometheusHandle, Collector)>,
    uri: Uri,
) -> impl IntoResponse {
    let scrape = Scrape::new(uri.query().unwrap_or_default());
    let mut text = handle.render();
    match tokio::time::timeout(COLLECT_TIMEOUT, collector(scrape)).await {
        Ok(collected) => text.push_str(collected.as_str()),
        Err(_) => tracing::warn!("metrics of the state were not collected in time"),
    }
    ([(header::CONTENT_TYPE, METRICS_CONTENT_TYPE)], text)
}

async fn serve_readiness(State(readiness): State<Readiness>) -> impl IntoResponse {
    let waits_for = readiness.waits_for();
    if waits_for.is_empty() {
        return (StatusCode::OK, "ready\n".to_owned());
    }
    let mut text = String::new();
    for (gate, reason) in waits_for {
        // Writing to a string does not fail.
        let written = writeln!(text, "{gate}: {reason}");
        debug_assert!(written.is_ok());
    }
    (StatusCode::SERVICE_UNAVAILABLE, text)
}

/// Binds a listener. `[::]` stands for all addresses of both families, whatever `net.ipv6.bindv6only` says,
/// and for those of IPv4 on a kernel without IPv6: a pod does not know by which family it will be probed.
async fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    if address.ip() != Ipv6Addr::UNSPECIFIED {
        return TcpListener::bind(address).await;
    }
    let Ok(socket) = TcpSocket::new_v6() else {
        return TcpListener::bind((Ipv4Addr::UNSPECIFIED, address.port())).await;
    };
    rustix::net::sockopt::set_ipv6_v6only(&socket, false)?;
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(BACKLOG)
}

#[cfg(test)]
mod tests {
    use std::net::TcpStream;

    use basalt_http::get;

    use super::*;

    #[tokio::test]
    async fn the_wildcard_of_ipv6_takes_both_families() {
        let listener = listen("[::]:0".parse().unwrap()).await.unwrap();
        let port = listener.local_addr().unwrap().port();
        TcpStream::connect((Ipv4Addr::LOCALHOST, port)).unwrap();
        let has_ipv6 = std::net::TcpListener::bind("[::1]:0").is_ok();
        assert_eq!(TcpStream::connect((Ipv6Addr::LOCALHOST, port)).is_ok(), has_ipv6);
    }

    #[test]
    fn metrics_health_and_readiness_are_served() {
        let readiness = Readiness::new();
        let gate = readiness.gate("leader", "none known");
        let config = ExporterConfig { listen: ([127, 0, 0, 1], 0).into(), process: "test", version: "1.2.3" };
        let collector: Collector = Arc::new(|scrape: Scrape| {
            Box::pin(async move {
                let mut exposition = Exposition::default();
                let asked = scrape.values("a").collect::<Vec<_>>().join("+");
                exposition.family("basalt_test_asked", "The query").sample(&[("a", &asked)], 1.0);
                exposition.family("basalt_test_up", "Whether it is up").sample(&[("name", "a\"b")], 1.0);
                exposition
            })
        });
        let exporter = Exporter::start_with(&config, readiness, collector).unwrap();
        metrics::histogram!("basalt_test_wait_seconds").record(0.003);

        let (status, metrics) = get(exporter.address(), "/metrics").unwrap();
        assert_eq!(status, 200, "{metrics}");
        assert!(metrics.contains(r#"basalt_build_info{process="test",version="1.2.3"} 1"#), "{metrics}");
        assert!(metrics.contains(r#"basalt_test_wait_seconds_bucket{le="0.005"} 1"#), "{metrics}");
        assert!(metrics.contains("basalt_test_up{name=\"a\\\"b\"} 1\n"), "{metrics}");
        let (_, metrics) = get(exporter.address(), "/metrics?a=1&ab=2&a&b=a=3&a=4").unwrap();
        assert!(metrics.contains("basalt_test_asked{a=\"1+4\"} 1\n"), "{metrics}");
        assert_eq!(get(exporter.address(), "/healthz").unwrap().0, 200);

        let (status, waiting) = get(exporter.address(), "/readyz").unwrap();
        assert!(status == 503 && waiting.contains("leader: none known"), "{waiting}");
        gate.open();
        assert_eq!(get(exporter.address(), "/readyz").unwrap().0, 200);

        let handle = PrometheusBuilder::new().build_recorder().handle();
        let nothing: Collector = Arc::new(|_| Box::pin(async { Exposition::default() }));
        let taken = serve(exporter.address(), handle, Readiness::new(), nothing);
        assert!(matches!(taken, Err(ExporterError::Listen { .. })));
    }
}
