//! Rounds over the daemons' `/metrics`.

use std::collections::{BTreeMap, HashMap};
use std::convert::Infallible;
use std::io;
use std::time::{Duration, Instant};

use basalt_telemetry::sentence;
use futures::{StreamExt as _, stream};
use http_body_util::{BodyExt as _, Empty, Limited};
use hyper::body::Bytes;
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::{sleep, timeout};

use super::counters::Counters;
use super::{Frame, History, WINDOW};
use crate::Monitor;

/// Time for one daemon's answer. A later one is an error of the round.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
/// Largest answer; a longer one is an error of the round.
const ANSWER_BYTES_MAX: usize = 256 << 20;
/// Daemons that are read at once; the others wait.
const CONCURRENCY: usize = 16;
/// Least ratio of the pause between two rounds to the time for parsing, so that a large cluster is read less
/// often.
const PAUSE_FACTOR: u32 = 4;
/// Age at which the list of the daemons is read again.
const LIST_AGE_MAX: Duration = Duration::from_secs(15);

/// Way to the daemons' metrics.
pub trait MetricsSource {
    /// Connection to one daemon.
    type Stream: AsyncRead + AsyncWrite + Send + Unpin + 'static;

    /// Returns the daemons' addresses, in a form that suits [`MetricsSource::connect`] and messages.
    fn daemons(&self) -> impl Future<Output = io::Result<Vec<String>>>;

    /// Connects to the metrics port of a daemon.
    fn connect(&self, daemon: &str) -> impl Future<Output = io::Result<Self::Stream>>;
}

#[derive(Debug, thiserror::Error)]
enum ScrapeError {
    #[error(transparent)]
    Connect(#[from] io::Error),
    #[error(transparent)]
    Http(#[from] hyper::Error),
    #[error(transparent)]
    Body(Box<dyn std::error::Error + Send + Sync>),
    #[error("the answer has the status {0}")]
    Status(hyper::StatusCode),
    #[error("the answer has no metrics of a node's daemon")]
    NotADaemon,
    #[error("no answer within {} s", ANSWER_TIMEOUT.as_secs())]
    Timeout,
}

/// One daemon, with its open connection and its last answer.
#[derive(Default)]
struct Daemon {
    connection: Option<SendRequest<Empty<Bytes>>>,
    last: Option<Answer>,
}

struct Answer {
    at: Instant,
    counters: Counters,
    parse_time: Duration,
}

impl Monitor {
    /// Reads the daemons' metrics every `interval`, as long as a view was read within the charts' time span.
    pub async fn follow_metrics(&self, source: &impl MetricsSource, interval: Duration) -> Infallible {
        loop {
            self.viewed.notified().await;
            let (mut daemons, mut listed_at) = (BTreeMap::new(), None::<Instant>);
            while self.lock().viewed_at.is_some_and(|at| at.elapsed() < WINDOW) {
                let mut errors = Vec::new();
                if listed_at.is_none_or(|at| at.elapsed() > LIST_AGE_MAX) {
                    match source.daemons().await {
                        Ok(names) => {
                            daemons.retain(|name, _| names.contains(name));
                            for name in names {
                                daemons.entry(name).or_default();
                            }
                            listed_at = Some(Instant::now());
                        }
                        Err(error) => errors.push(sentence(&error)),
                    }
                }
                let (frame, parse_time) = round(source, &mut daemons, &mut errors).await;
                self.lock().stats.push(frame, errors);
                sleep(interval.max(parse_time * PAUSE_FACTOR)).await;
            }
            self.lock().stats = History::default();
        }
    }
}

/// Reads every daemon once. Returns the rates, and the time that parsing took.
async fn round(
    source: &impl MetricsSource,
    daemons: &mut BTreeMap<String, Daemon>,
    errors: &mut Vec<String>,
) -> (Frame, Duration) {
    let (mut volumes, mut nodes, mut parse_time) = (HashMap::new(), BTreeMap::new(), Duration::ZERO);
    let read = |(name, mut daemon): (String, Daemon)| async move {
        let answer = daemon.read(source, &name).await;
        (name, daemon, answer)
    };
    let mut answers = stream::iter(std::mem::take(daemons)).map(read).buffer_unordered(CONCURRENCY);
    while let Some((name, mut daemon, answer)) = answers.next().await {
        match (answer, daemon.last.take()) {
            (Ok(now), last) => {
                if let Some((node, last)) = now.counters.node.clone().zip(last) {
                    let seconds = now.at.duration_since(last.at).as_secs_f64();
                    nodes.insert(node, now.counters.rates(&last.counters, seconds, &mut volumes));
                }
                parse_time += now.parse_time;
                daemon.last = Some(now);
            }
            (Err(error), _) => errors.push(format!("{name}: {}", sentence(&error))),
        }
        daemons.insert(name, daemon);
    }
    errors.sort();
    (Frame { at: Instant::now(), volumes, nodes }, parse_time)
}

impl Daemon {
    async fn read(&mut self, source: &impl MetricsSource, name: &str) -> Result<Answer, ScrapeError> {
        let (at, body) =
            timeout(ANSWER_TIMEOUT, self.fetch(source, name)).await.map_err(|_| ScrapeError::Timeout)??;
        let parse = move || {
            let started = Instant::now();
            let counters = Counters::parse(&String::from_utf8_lossy(&body));
            Answer { at, counters, parse_time: started.elapsed() }
        };
        let answer = tokio::task::spawn_blocking(parse).await.map_err(io::Error::from)?;
        if answer.counters.node.is_some() { Ok(answer) } else { Err(ScrapeError::NotADaemon) }
    }

    /// Returns the body, and the time at which it began to arrive. Any failure closes the connection.
    async fn fetch(
        &mut self,
        source: &impl MetricsSource,
        name: &str,
    ) -> Result<(Instant, Bytes), ScrapeError> {
        let mut connection = match self.connection.take().filter(|connection| !connection.is_closed()) {
            Some(connection) => connection,
            None => {
                let (connection, driver) =
                    http1::handshake(TokioIo::new(source.connect(name).await?)).await?;
                // The driver ends with the connection, and its errors reach the request.
                tokio::spawn(driver);
                connection
            }
        };
        let mut request = hyper::Request::new(Empty::new());
        *request.uri_mut() = hyper::Uri::from_static("/metrics");
        request
            .headers_mut()
            .insert(hyper::header::HOST, hyper::header::HeaderValue::from_static("localhost"));
        connection.ready().await?;
        let response = connection.send_request(request).await?;
        let at = Instant::now();
        if !response.status().is_success() {
            return Err(ScrapeError::Status(response.status()));
        }
        let body = Limited::new(response.into_body(), ANSWER_BYTES_MAX)
            .collect()
            .await
            .map_err(ScrapeError::Body)?;
        self.connection = Some(connection);
        Ok((at, body.to_bytes()))
    }
}
