//! A connection whose commands are awaited: for admin queues, and for the Connect of I/O queues.
//!
//! A task drives it, woken by its socket. So thousands of idle queues cost a turn of the reactor nothing.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::rc::Rc;
use std::task::{Poll, Waker};
use std::time::Duration;

use basalt_clock::Instant;
use basalt_dma::Buffer;
use basalt_nvmf_host::{Command, FusedPair, Outcome, QueueError, Refused};
use basalt_reactor::{Handle, Progress, Task};

use super::any_connection::AnyConnection;

/// Bytes that one receive may bring.
pub(crate) const STAGING_BYTES: usize = 256 << 10;

struct Waiting {
    waker: Option<Waker>,
    outcome: Option<Outcome>,
}

struct State {
    connection: Option<AnyConnection>,
    staging: Buffer,
    waiting: BTreeMap<u64, Waiting>,
    last_tag: u64,
    outcomes: Vec<Outcome>,
    /// Waker of the task that drives the connection.
    driver: Option<Waker>,
}

/// A queue whose commands are awaited. Cheap to clone; the connection closes with the last clone.
#[derive(Clone)]
pub(crate) struct AsyncQueue(Rc<Inner>);

struct Inner {
    handle: Handle,
    driver: Option<Task<()>>,
    state: Rc<RefCell<State>>,
}

impl Drop for Inner {
    fn drop(&mut self) {
        if let Some(driver) = self.driver.take() {
            driver.abort();
        }
    }
}

impl AsyncQueue {
    pub(crate) fn new(handle: &Handle, connection: AnyConnection, staging_bytes: usize) -> Self {
        let state = State {
            connection: Some(connection),
            staging: Buffer::zeroed(staging_bytes),
            waiting: BTreeMap::new(),
            last_tag: 0,
            outcomes: Vec::new(),
            driver: None,
        };
        let state = Rc::new(RefCell::new(state));
        let polled = Rc::clone(&state);
        let driver = handle.spawn(poll_fn(move |context| {
            polled.borrow_mut().drive(context.waker());
            Poll::Pending
        }));
        Self(Rc::new(Inner { handle: handle.clone(), driver: Some(driver), state }))
    }

    /// Sends a command and waits for its outcome, at most for `timeout`; without one for as long as the queue
    /// lives.
    pub(crate) async fn run(
        &self,
        command: Command,
        timeout: Option<Duration>,
    ) -> Result<Outcome, QueueError> {
        let deadline = self.deadline(timeout);
        let tag = self.0.state.borrow_mut().begin(command)?;
        let _forget = Forget { state: &self.0.state, tag };
        self.outcome(tag, deadline).await
    }

    /// Sends a fused pair and waits for both outcomes.
    pub(crate) async fn run_fused(
        &self,
        pair: FusedPair,
        timeout: Option<Duration>,
    ) -> Result<[Outcome; 2], QueueError> {
        let deadline = self.deadline(timeout);
        let [compare, write] = self.0.state.borrow_mut().begin_fused(pair)?;
        let _forget = [compare, write].map(|tag| Forget { state: &self.0.state, tag });
        let compared = self.outcome(compare, deadline).await?;
        Ok([compared, self.outcome(write, deadline).await?])
    }

    pub(crate) fn handle(&self) -> &Handle {
        &self.0.handle
    }

    fn deadline(&self, timeout: Option<Duration>) -> Instant {
        timeout.map_or(Instant::FAR_FUTURE, |timeout| self.0.handle.now() + timeout)
    }

    async fn outcome(&self, tag: u64, deadline: Instant) -> Result<Outcome, QueueError> {
        if deadline != Instant::FAR_FUTURE {
            let handle = &self.0.handle;
            match handle.timeout(deadline - handle.now(), self.wait(tag)).await {
                Some(outcome) => return outcome,
                // A controller that does not answer cannot be trusted with the rest.
                None => self.end(QueueError::TimedOut),
            }
        }
        self.wait(tag).await
    }

    async fn wait(&self, tag: u64) -> Result<Outcome, QueueError> {
        poll_fn(|context| {
            let mut state = self.0.state.borrow_mut();
            let Some(waiting) = state.waiting.get_mut(&tag) else {
                return Poll::Ready(Err(QueueError::ClosedHere));
            };
            if let Some(outcome) = waiting.outcome.take() {
                return Poll::Ready(Ok(outcome));
            }
            waiting.waker = Some(context.waker().clone());
            Poll::Pending
        })
        .await
    }

    /// Reason why the queue is over, if it is.
    pub(crate) fn over(&self) -> Option<QueueError> {
        let state = self.0.state.borrow();
        state.connection.as_ref().map_or(Some(QueueError::ClosedHere), AnyConnection::over)
    }

    /// Ends the queue.
    pub(crate) fn end(&self, error: QueueError) {
        let mut state = self.0.state.borrow_mut();
        if let Some(connection) = &mut state.connection {
            connection.end(error);
        }
        state.wake_driver();
    }

    /// Takes the connection out: it is polled by someone else from now on.
    pub(crate) fn into_connection(self) -> Option<AnyConnection> {
        let mut connection = self.0.state.borrow_mut().connection.take()?;
        connection.wake_on_ready(None);
        Some(connection)
    }
}

/// Forgets a command whose waiter is gone.
struct Forget<'a> {
    state: &'a RefCell<State>,
    tag: u64,
}

impl Drop for Forget<'_> {
    fn drop(&mut self) {
        self.state.borrow_mut().waiting.remove(&self.tag);
    }
}

impl State {
    fn begin(&mut self, command: Command) -> Result<u64, QueueError> {
        self.last_tag += 1;
        let tag = self.last_tag;
        let Some(connection) = &mut self.connection else { return Err(QueueError::ClosedHere) };
        connection.submit(tag, command).map_err(reason)?;
        self.waiting.insert(tag, Waiting { waker: None, outcome: None });
        self.wake_driver();
        Ok(tag)
    }

    fn begin_fused(&mut self, pair: FusedPair) -> Result<[u64; 2], QueueError> {
        self.last_tag += 2;
        let tags = [self.last_tag - 1, self.last_tag];
        let Some(connection) = &mut self.connection else { return Err(QueueError::ClosedHere) };
        connection.submit_fused(tags, pair).map_err(reason)?;
        for tag in tags {
            self.waiting.insert(tag, Waiting { waker: None, outcome: None });
        }
        self.wake_driver();
        Ok(tags)
    }

    fn wake_driver(&self) {
        self.driver.iter().for_each(Waker::wake_by_ref);
    }

    fn drive(&mut self, driver: &Waker) {
        let Some(connection) = &mut self.connection else { return };
        if self.driver.is_none() {
            self.driver = Some(driver.clone());
            connection.wake_on_ready(self.driver.clone());
        }
        if connection.poll(&mut self.staging, &mut self.outcomes) == Progress::Busy {
            driver.wake_by_ref();
        }
        for outcome in self.outcomes.drain(..) {
            if let Some(waiting) = self.waiting.get_mut(&outcome.tag) {
                waiting.outcome = Some(outcome);
                if let Some(waker) = waiting.waker.take() {
                    waker.wake();
                }
            }
        }
    }
}

fn reason<C>(refused: Refused<C>) -> QueueError {
    match refused {
        Refused::Over(error) => error,
        // More commands in flight than the queue has entries: a mistake of this host, reported as a timeout.
        Refused::Full(_) => QueueError::TimedOut,
    }
}
