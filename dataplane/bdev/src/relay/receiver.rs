//! The owner's side of a relay: its jobs, and a worker pool that runs them.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::future::poll_fn;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::task::{Poll, Waker};

use basalt_dma::Loaned;
use basalt_reactor::Handle;

use super::{Entry, Link, Shared};
use crate::{IoError, Operation};

/// Receiving end of all links. Dropping it closes the relay.
pub struct Receiver<M> {
    shared: Arc<Shared<M>>,
    links: Vec<Arc<Link<M>>>,
    /// Index of the link that was looked at last.
    cursor: usize,
}

/// Request at the owner. Dropping it hands the request back unserved.
pub struct Job<M> {
    /// The request's operation.
    pub operation: Operation,
    /// The sender's message.
    pub message: M,
    /// Declared before `reply`, so that the loan has ended when the reply is sent.
    data: Loaned,
    reply: Reply<M>,
}

/// Reply that is sent when it is dropped.
struct Reply<M> {
    link: Arc<Link<M>>,
    slot: usize,
    result: Option<Result<(), IoError>>,
}

impl<M> Receiver<M> {
    pub(super) fn new(shared: Arc<Shared<M>>) -> Self {
        Self { shared, links: Vec::new(), cursor: 0 }
    }

    /// Waits for a job. `None` once the relay is closed. Dropping the future loses nothing.
    pub async fn receive(&mut self) -> Option<Job<M>> {
        poll_fn(|context| {
            let job = self.try_receive().or_else(|| {
                self.shared.receiver.register(context.waker());
                self.try_receive()
            });
            if job.is_some() || self.shared.is_closed.load(SeqCst) { Poll::Ready(job) } else { Poll::Pending }
        })
        .await
    }

    /// Takes a job that is there already.
    pub fn try_receive(&mut self) -> Option<Job<M>> {
        if self.shared.is_closed.load(SeqCst) {
            return None;
        }
        if self.shared.links_changed.load(SeqCst) {
            self.shared.links_changed.store(false, SeqCst);
            self.links.clone_from(&self.shared.links());
        }
        (0..self.links.len()).find_map(|_| {
            self.cursor = (self.cursor + 1) % self.links.len();
            let link = &self.links[self.cursor];
            let Entry { slot, operation, message, data } = link.jobs.pop()?;
            Some(Job {
                operation,
                message,
                data,
                reply: Reply { link: Arc::clone(link), slot, result: None },
            })
        })
    }

    /// Runs the jobs concurrently until the relay closes. They start in order. Each goes to an idle task with
    /// its own clone of `work`, and the pool of tasks grows to the most jobs that were in flight.
    pub async fn serve(mut self, handle: Handle, work: impl AsyncFnMut(Job<M>) + Clone + 'static)
    where
        M: 'static,
    {
        let pool =
            Rc::new(Pool { jobs: RefCell::default(), idle: RefCell::default(), has_ended: false.into() });
        while let Some(job) = self.receive().await {
            pool.jobs.borrow_mut().push_back(job);
            if !pool.wake_one() {
                drop(handle.spawn(Rc::clone(&pool).run_worker(work.clone())));
            }
        }
        pool.has_ended.set(true);
        while pool.wake_one() {}
    }
}

impl<M> Drop for Receiver<M> {
    fn drop(&mut self) {
        self.shared.close();
    }
}

impl<M> Job<M> {
    /// The request's data. It is empty for an operation that moves none.
    #[must_use]
    pub fn data(&self) -> &[u8] {
        self.data.bytes()
    }

    /// Memory of a read. It holds old bytes, so a read that succeeds must set all of them.
    ///
    /// # Panics
    /// If the job is not a read.
    pub fn data_mut(&mut self) -> &mut [u8] {
        self.data.bytes_mut()
    }

    /// Completes the request.
    pub fn complete(mut self, result: Result<(), IoError>) {
        self.reply.result = Some(result);
        drop(self);
    }
}

impl<M> Drop for Reply<M> {
    fn drop(&mut self) {
        self.link.replies.push((self.slot, self.result)).expect("the ring has room for every slot");
        self.link.sender.wake();
    }
}

struct Pool<M> {
    /// Jobs for each of which a worker was woken or spawned.
    jobs: RefCell<VecDeque<Job<M>>>,
    /// Idle workers, each with the flag that tells the pool's wake from a late one of an earlier job.
    idle: RefCell<Vec<(Rc<Cell<bool>>, Waker)>>,
    has_ended: Cell<bool>,
}

impl<M> Pool<M> {
    fn wake_one(&self) -> bool {
        let Some((is_woken, waker)) = self.idle.borrow_mut().pop() else { return false };
        is_woken.set(true);
        waker.wake();
        true
    }

    async fn run_worker(self: Rc<Self>, mut work: impl AsyncFnMut(Job<M>)) {
        let is_woken = Rc::new(Cell::new(false));
        let waker = poll_fn(|context| Poll::Ready(context.waker().clone())).await;
        let take_job = || self.jobs.borrow_mut().pop_front();
        while let Some(job) = take_job() {
            work(job).await;
            if self.has_ended.get() {
                return;
            }
            self.idle.borrow_mut().push((Rc::clone(&is_woken), waker.clone()));
            poll_fn(|_| if is_woken.take() { Poll::Ready(()) } else { Poll::Pending }).await;
        }
    }
}
