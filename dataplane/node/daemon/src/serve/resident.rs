//! Blocking calls from management threads to a reactor, and values that live there.

use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::time::Duration;

use anyhow::Context;
use basalt_reactor::{Handle, Remote};

const ENDED: &str = "the reactor has ended";
/// Longest wait for a reactor to drop a value. A stuck reactor must not keep the process.
const DROP_TIMEOUT: Duration = Duration::from_secs(5);

type Job<T> = Box<dyn FnOnce(&mut T, &Handle) + Send>;

/// Runs `work` on a reactor, and waits for it.
pub(crate) fn on_reactor<T: Send + 'static>(
    reactor: &Remote,
    work: impl FnOnce(&Handle) -> T + Send + 'static,
) -> anyhow::Result<T> {
    run_task(reactor, async move |handle| work(&handle))
}

/// Runs a task on a reactor, and waits for its end.
pub(crate) fn run_task<T: Send + 'static>(
    reactor: &Remote,
    task: impl AsyncFnOnce(Handle) -> T + Send + 'static,
) -> anyhow::Result<T> {
    let (tell, told) = mpsc::sync_channel(1);
    reactor.post(move |handle| {
        let own = handle.clone();
        // The receiver waits below.
        drop(handle.spawn(async move { drop(tell.send(task(own).await)) }));
    })?;
    told.recv().context(ENDED)
}

/// Owner of a value that cannot leave its reactor. Dropping it drops the value there, and waits for that.
pub(crate) struct Resident<T> {
    /// Queue with one slot: this type is not `Sync`, and each call waits. It closes before `_end` waits.
    jobs: tokio::sync::mpsc::Sender<Job<T>>,
    _end: End,
}

/// Wait for the end of the task that holds the value.
struct End(Receiver<()>);

impl<T: 'static> Resident<T> {
    /// Creates the value on a reactor.
    pub(crate) fn new(
        reactor: &Remote,
        create: impl FnOnce(&Handle) -> anyhow::Result<T> + Send + 'static,
    ) -> anyhow::Result<Self> {
        on_reactor(reactor, move |handle| Ok(Self::adopt(handle, create(handle)?)))?
    }

    /// Takes a value of this reactor. The result must be dropped on another thread.
    pub(crate) fn adopt(handle: &Handle, mut value: T) -> Self {
        let (jobs, mut queue) = tokio::sync::mpsc::channel::<Job<T>>(1);
        let ((alive, end), own) = (mpsc::sync_channel(0), handle.clone());
        drop(handle.spawn(async move {
            while let Some(job) = queue.recv().await {
                job(&mut value, &own);
            }
            drop((value, alive));
        }));
        Self { jobs, _end: End(end) }
    }

    /// Runs `work` with the value, and waits for it.
    pub(crate) fn with<R: Send + 'static>(
        &self,
        work: impl FnOnce(&mut T, &Handle) -> R + Send + 'static,
    ) -> anyhow::Result<R> {
        let (tell, told) = mpsc::sync_channel(1);
        self.call(Box::new(move |value, handle| drop(tell.send(work(value, handle)))), &told)
    }

    /// Runs a task with a clone of the value, and waits for its end.
    pub(crate) fn run<R: Send + 'static>(
        &self,
        task: impl AsyncFnOnce(T) -> R + Send + 'static,
    ) -> anyhow::Result<R>
    where
        T: Clone,
    {
        let (tell, told) = mpsc::sync_channel(1);
        let job = move |value: &mut T, handle: &Handle| {
            let value = value.clone();
            drop(handle.spawn(async move { drop(tell.send(task(value).await)) }));
        };
        self.call(Box::new(job), &told)
    }

    fn call<R>(&self, job: Job<T>, answer: &Receiver<R>) -> anyhow::Result<R> {
        self.jobs.try_send(job).ok().context(ENDED)?;
        answer.recv().context(ENDED)
    }
}

impl Drop for End {
    fn drop(&mut self) {
        if self.0.recv_timeout(DROP_TIMEOUT) == Err(RecvTimeoutError::Timeout) {
            tracing::warn!("a reactor does not respond");
        }
    }
}
