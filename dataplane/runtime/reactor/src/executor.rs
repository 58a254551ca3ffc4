use std::any::{Any, TypeId};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, Wake, Waker};

use slab::Slab;

use crate::handle::Handle;
use crate::remote::Shared;
use crate::sync::AtomicBool;

/// Names a task of one reactor.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct TaskId {
    index: usize,
    generation: u64,
}

/// Ended tasks of one kind whose memory is kept for later ones.
const SPARES_MAX: usize = 256;

type LocalFuture = Pin<Box<dyn Body>>;

/// Memory of a task's future.
trait Body {
    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()>;

    /// Drops the future. Then takes the one from `next`, if that is an `Option` of the same type.
    fn replace(self: Pin<&mut Self>, next: &mut dyn Any);
}

impl<F: Future<Output = ()> + 'static> Body for Option<F> {
    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        self.as_pin_mut().map_or(Poll::Ready(()), |future| future.poll(context))
    }

    fn replace(mut self: Pin<&mut Self>, next: &mut dyn Any) {
        self.set(next.downcast_mut::<Self>().and_then(Option::take));
    }
}

enum Slot {
    /// The future is here, waiting to be polled.
    Parked { generation: u64, future: LocalFuture, waker: Arc<TaskWaker> },
    /// The future is being polled; if it is aborted meanwhile, it is dropped afterwards.
    Running { generation: u64, aborted: bool },
}

/// The reactor's tasks. Polls them in the order in which they were woken.
#[derive(Default)]
pub(crate) struct Tasks {
    slots: Slab<Slot>,
    made: u64,
    /// Memory of ended tasks, by the type of their future.
    spares: BTreeMap<TypeId, Vec<(LocalFuture, Arc<TaskWaker>)>>,
}

struct TaskWaker {
    id: TaskId,
    /// Type of the future, if the memory of the task is used again.
    kind: Option<TypeId>,
    /// True while the task is in the ready queue.
    queued: AtomicBool,
    shared: Arc<Shared>,
}

impl Wake for TaskWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if !self.queued.swap(true, Ordering::AcqRel) {
            self.shared.make_ready(self.id);
        }
    }
}

impl Tasks {
    fn insert(&mut self, future: LocalFuture, shared: &Arc<Shared>) -> TaskId {
        self.start(future, None, shared, Arc::new)
    }

    /// Inserts a task into the memory of an ended one of its type, if there is one.
    pub(crate) fn insert_recycled<F: Future<Output = ()> + 'static>(
        &mut self,
        future: F,
        shared: &Arc<Shared>,
    ) {
        let (kind, mut future) = (TypeId::of::<F>(), Some(future));
        let Some((mut body, mut spare)) = self.spares.get_mut(&kind).and_then(Vec::pop) else {
            self.start(Box::pin(future), Some(kind), shared, Arc::new);
            return;
        };
        body.as_mut().replace(&mut future);
        self.start(body, Some(kind), shared, |waker| match Arc::get_mut(&mut spare) {
            Some(unused) => {
                *unused = waker;
                spare
            }
            None => Arc::new(waker),
        });
    }

    fn start(
        &mut self,
        future: LocalFuture,
        kind: Option<TypeId>,
        shared: &Arc<Shared>,
        share: impl FnOnce(TaskWaker) -> Arc<TaskWaker>,
    ) -> TaskId {
        self.made += 1;
        let generation = self.made;
        let entry = self.slots.vacant_entry();
        let id = TaskId { index: entry.key(), generation };
        let waker = share(TaskWaker { id, kind, queued: AtomicBool::new(true), shared: Arc::clone(shared) });
        entry.insert(Slot::Parked { generation, future, waker });
        shared.make_ready(id);
        id
    }

    /// Keeps the memory of an ended task, whose future was dropped.
    fn keep(&mut self, body: LocalFuture, waker: Arc<TaskWaker>) {
        let spares = waker.kind.map(|kind| self.spares.entry(kind).or_default());
        if let Some(spares) = spares.filter(|spares| spares.len() < SPARES_MAX) {
            spares.push((body, waker));
        }
    }

    /// Takes a parked task out to be polled.
    fn begin(&mut self, id: TaskId) -> Option<(LocalFuture, Arc<TaskWaker>)> {
        let slot = self.slots.get_mut(id.index)?;
        match slot {
            Slot::Parked { generation, .. } if *generation == id.generation => {}
            _ => return None,
        }
        let running = Slot::Running { generation: id.generation, aborted: false };
        match std::mem::replace(slot, running) {
            Slot::Parked { future, waker, .. } => Some((future, waker)),
            Slot::Running { .. } => None,
        }
    }

    /// Puts a task back that is not done; hands the future back if it was aborted while it ran.
    fn park(&mut self, id: TaskId, future: LocalFuture, waker: Arc<TaskWaker>) -> Option<LocalFuture> {
        if matches!(self.slots[id.index], Slot::Running { aborted: true, .. }) {
            self.slots.remove(id.index);
            return Some(future);
        }
        self.slots[id.index] = Slot::Parked { generation: id.generation, future, waker };
        None
    }

    /// Ends a task; hands back what the caller is to drop once no borrow is held.
    fn abort(&mut self, id: TaskId) -> Option<LocalFuture> {
        match self.slots.get_mut(id.index) {
            Some(Slot::Running { generation, aborted }) if *generation == id.generation => {
                *aborted = true;
                None
            }
            Some(Slot::Parked { generation, .. }) if *generation == id.generation => {
                match self.slots.remove(id.index) {
                    Slot::Parked { future, .. } => Some(future),
                    Slot::Running { .. } => None,
                }
            }
            _ => None,
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.slots.len()
    }
}

/// Polls the tasks that are ready now, each once; those that they wake run in the next turn. Returns their
/// number.
pub(crate) fn run_ready(tasks: &RefCell<Tasks>, shared: &Shared) -> usize {
    let count = shared.ready_len();
    for _ in 0..count {
        let Some(id) = shared.take_ready() else { break };
        let Some((mut future, task_waker)) = tasks.borrow_mut().begin(id) else { continue };
        // A swap, not a store: a wake that found the task queued wrote here too, and this poll must see its
        // cause.
        task_waker.queued.swap(false, Ordering::AcqRel);
        let waker = Waker::from(Arc::clone(&task_waker));
        let polled = future.as_mut().poll(&mut Context::from_waker(&waker));
        // A future is dropped where no borrow is held: its drop may spawn or abort.
        if polled.is_ready() {
            tasks.borrow_mut().slots.remove(id.index);
            future.as_mut().replace(&mut ());
            tasks.borrow_mut().keep(future, task_waker);
        } else {
            let aborted = tasks.borrow_mut().park(id, future, task_waker);
            drop(aborted);
        }
    }
    count
}

/// Drops all tasks: at the end of the reactor, as tasks hold handles to it.
pub(crate) fn drop_all(tasks: &RefCell<Tasks>) {
    loop {
        let slots = std::mem::take(&mut *tasks.borrow_mut()).slots;
        if slots.is_empty() {
            return;
        }
        drop(slots);
    }
}

enum Outcome<T> {
    Running(Option<Waker>),
    Done(Option<T>),
}

/// A spawned task. Awaiting it gives its output; dropping it lets it run on by itself.
pub struct Task<T> {
    id: TaskId,
    handle: Handle,
    outcome: Rc<RefCell<Outcome<T>>>,
}

impl<T: 'static> Task<T> {
    pub(crate) fn spawn(handle: &Handle, future: impl Future<Output = T> + 'static) -> Self {
        let outcome = Rc::new(RefCell::new(Outcome::Running(None)));
        let result = Rc::clone(&outcome);
        let wrapped = async move {
            let output = future.await;
            if let Outcome::Running(Some(waker)) = result.replace(Outcome::Done(Some(output))) {
                waker.wake();
            }
        };
        let id = handle.tasks().borrow_mut().insert(Box::pin(Some(wrapped)), handle.shared());
        Self { id, handle: handle.clone(), outcome }
    }

    /// Ends the task where it waits; its values are dropped.
    pub fn abort(self) {
        let future = self.handle.tasks().borrow_mut().abort(self.id);
        drop(future);
    }

    /// True if the task has given its output.
    #[must_use]
    pub fn is_done(&self) -> bool {
        matches!(*self.outcome.borrow(), Outcome::Done(_))
    }

    /// The output, once, if the task is done.
    pub fn take_output(&mut self) -> Option<T> {
        match &mut *self.outcome.borrow_mut() {
            Outcome::Done(output) => output.take(),
            Outcome::Running(_) => None,
        }
    }
}

impl<T: 'static> Future for Task<T> {
    type Output = T;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<T> {
        match &mut *self.outcome.borrow_mut() {
            Outcome::Running(waker) => {
                *waker = Some(context.waker().clone());
                Poll::Pending
            }
            Outcome::Done(output) => match output.take() {
                Some(output) => Poll::Ready(output),
                None => panic!("a task's output was taken twice"),
            },
        }
    }
}

impl<T> std::fmt::Debug for Task<T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Task").field("id", &self.id).finish_non_exhaustive()
    }
}
