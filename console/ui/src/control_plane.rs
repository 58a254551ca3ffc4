//! Tasks that copy the control plane's state into the monitor.

use std::convert::Infallible;
use std::io;
use std::time::{Duration, Instant};

use basalt_client::{Client, ClientError};
use basalt_model::Revision;
use basalt_telemetry::sentence;
use tokio::time::sleep;

use crate::{Monitor, Summary};

/// Pause between two polls of the state that the watch does not carry.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Age at which the trash is read again although nothing has changed, because its entries age.
const TRASH_AGE_MAX: Duration = Duration::from_secs(30);
/// Ratio of the pause after reading a long list to the time that the reading took.
const LIST_PAUSE_FACTOR: u32 = 10;

impl Monitor {
    /// Follows the control plane, across its outages. Ends with an error that no waiting would cure, such as
    /// a refused certificate. `summary` reads the state that the watch does not carry.
    pub async fn follow_control_plane(
        &self,
        client: &Client,
        summary: impl AsyncFn() -> io::Result<Summary>,
    ) -> ClientError {
        tokio::select! {
            error = self.watch_records(client) => error,
            never = self.poll_summary(summary) => match never {},
            never = self.poll_trash(client) => match never {},
            never = self.poll_space(client) => match never {},
        }
    }

    async fn watch_records(&self, client: &Client) -> ClientError {
        let mut watch = client.watch(Revision::default());
        loop {
            match watch.next().await {
                Ok(event) => self.apply(event),
                Err(error) => return error,
            }
        }
    }

    async fn poll_summary(&self, read: impl AsyncFn() -> io::Result<Summary>) -> Infallible {
        loop {
            match read().await {
                Ok(summary) => self.set_summary(summary),
                Err(error) => self.change().outage = Some(sentence(&error)),
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn poll_space(&self, client: &Client) -> Infallible {
        let mut read = None;
        loop {
            let revision = self.lock().summary.as_ref().map(|summary| summary.status.revision);
            let started = Instant::now();
            let mut pause = POLL_INTERVAL;
            if revision != read
                && let Ok(space) = client.space().all().await
            {
                self.set_space(space.items);
                // After a failure the last answer stays. Members of release 0.3.0 do not know the call.
                if let Ok(namespaces) = client.namespaces().await {
                    self.set_namespaces(namespaces);
                }
                (read, pause) = (revision, pause.max(started.elapsed() * LIST_PAUSE_FACTOR));
            }
            sleep(pause).await;
        }
    }

    async fn poll_trash(&self, client: &Client) -> Infallible {
        let mut read: Option<(Option<Revision>, Instant)> = None;
        loop {
            let revision = self.lock().summary.as_ref().map(|summary| summary.status.revision);
            let started = Instant::now();
            let mut pause = POLL_INTERVAL;
            // After a failure the last answer stays. The poll of the summary reports the outage.
            if read.is_none_or(|(then, at)| then != revision || at.elapsed() > TRASH_AGE_MAX)
                && let Ok((trash, retention)) =
                    tokio::try_join!(client.trash().all(), client.trash_retention())
            {
                self.set_trash(trash.items, retention);
                read = Some((revision, started));
                pause = (started.elapsed() * LIST_PAUSE_FACTOR).clamp(POLL_INTERVAL, TRASH_AGE_MAX);
            }
            sleep(pause).await;
        }
    }
}
