//! Single flight for system calls on hard mounts, which block while their server is away.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use tokio::sync::{Mutex, watch};
use tokio::time::timeout;

use crate::node::Result;

/// Start of a call, and its outcome once there is one.
type Flight<T> = (Instant, watch::Receiver<Option<Result<T>>>);

/// Calls under way by device number. A file system holds one thread, however often it is asked.
#[derive(Default)]
pub(super) struct Calls<T>(Mutex<BTreeMap<u64, Flight<T>>>);

impl<T: Clone + Send + Sync + 'static> Calls<T> {
    /// Starts a call or joins the one under way. Without an outcome in `limit`, the error is the call's age.
    pub(super) async fn run(
        &self,
        device: u64,
        limit: Duration,
        call: impl FnOnce() -> Result<T> + Send + 'static,
    ) -> Result<Result<T>, Duration> {
        let start = || {
            let (sender, receiver) = watch::channel(None);
            tokio::task::spawn_blocking(move || sender.send_replace(Some(call())));
            (Instant::now(), receiver)
        };
        let (began, mut outcome) = {
            let mut table = self.0.lock().await;
            table.retain(|_, (_, outcome)| outcome.borrow().is_none());
            table.entry(device).or_insert_with(start).clone()
        };
        let ended = timeout(limit, outcome.wait_for(Option::is_some)).await;
        ended.ok().and_then(|outcome| outcome.ok()?.clone()).ok_or(began.elapsed())
    }

    /// Runs a call once the one under way has ended, whose outcome would say nothing of later writes.
    /// Returns `None` without an outcome in `limit`.
    pub(super) async fn run_anew(
        &self,
        device: u64,
        limit: Duration,
        call: impl FnOnce() -> Result<T> + Send + 'static,
    ) -> Option<Result<T>> {
        let began = Instant::now();
        let earlier = self.0.lock().await.get(&device).cloned();
        if let Some((_, mut outcome)) = earlier {
            timeout(limit, outcome.wait_for(Option::is_some)).await.ok()?.ok()?;
        }
        self.run(device, limit.saturating_sub(began.elapsed()), call).await.ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_new_call_neither_runs_beside_a_blocked_one_nor_takes_its_outcome() {
        let (calls, long) = (Calls::<&str>::default(), Duration::from_secs(600));
        let (answer, blocked) = std::sync::mpsc::channel();
        assert!(calls.run_anew(1, Duration::ZERO, move || Ok(blocked.recv().unwrap())).await.is_none());
        let (started, starts) = std::sync::mpsc::channel();
        let second = move || {
            started.send(()).unwrap();
            Ok("second")
        };
        assert!(calls.run_anew(1, Duration::ZERO, second).await.is_none());
        assert!(starts.recv().is_err());
        let release = async { answer.send("first").unwrap() };
        let (own, ()) = futures::future::join(calls.run_anew(1, long, || Ok("third")), release).await;
        assert_eq!(own.unwrap().unwrap(), "third");
    }

    #[tokio::test]
    async fn a_blocked_call_is_joined_and_holds_up_no_other_device() {
        let (calls, long) = (Calls::default(), Duration::from_secs(600));
        let (answer, blocked) = std::sync::mpsc::channel();
        assert!(calls.run(1, Duration::ZERO, move || Ok(blocked.recv().unwrap())).await.is_err());
        assert_eq!(calls.run(2, long, || Ok("other")).await.unwrap().unwrap(), "other");
        let release = async { answer.send("first").unwrap() };
        let (joined, ()) = futures::future::join(calls.run(1, long, || Ok("second")), release).await;
        assert_eq!(joined.unwrap().unwrap(), "first");
        assert_eq!(calls.run(1, long, || Ok("third")).await.unwrap().unwrap(), "third");
    }
}
