use std::any::Any;
use std::cell::{Cell, RefCell, RefMut};
use std::fmt;
use std::future::{Future, poll_fn};
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::pin::{Pin, pin};
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};
use std::time::Duration;

use basalt_clock::{Clock, Instant, Random};
use basalt_dma::BufferPool;

use crate::descriptor::Descriptor;
use crate::disk::{Disk, DiskQueues};
use crate::driver::{DiskError, DiskLock, DiskOptions, Driver, Progress, SharedListener, SocketError};
use crate::executor::{Task, Tasks, drop_all};
use crate::remote::{Remote, Shared};
use crate::socket::{Listener, Socket};
use crate::timer::{Sleep, Timers};
use crate::watch::Watches;

/// Names a registered poller.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PollerId {
    index: usize,
    generation: u64,
}

pub(crate) type PollerFn = Box<dyn FnMut() -> Progress>;

#[derive(Default)]
pub(crate) struct Pollers {
    slots: Vec<PollerSlot>,
    made: u64,
    live: usize,
}

#[derive(Default)]
struct PollerSlot {
    /// Zero: free.
    generation: u64,
    /// Out of its slot while it runs.
    poller: Option<PollerFn>,
}

/// State of a reactor that stays on its thread.
pub(crate) struct Local {
    pub(crate) driver: RefCell<Box<dyn Driver>>,
    pub(crate) now: Cell<Instant>,
    /// End of the spin phase: an idle turn that begins later is followed by a sleep.
    pub(crate) spin_until: Cell<Instant>,
    /// True if [`Handle::expect_answer`] was called in this turn.
    pub(crate) expects_answer: Cell<bool>,
    pub(crate) singletons: RefCell<Vec<Weak<dyn Any>>>,
    pub(crate) pollers: RefCell<Pollers>,
    pub(crate) tasks: RefCell<Tasks>,
    pub(crate) timers: RefCell<Timers>,
    pub(crate) disks: RefCell<DiskQueues>,
    pub(crate) watches: RefCell<Watches>,
    pub(crate) buffers: BufferPool,
    pub(crate) shared: Arc<Shared>,
    /// True once the reactor is dropped. Handles may outlive it.
    pub(crate) is_gone: Cell<bool>,
}

impl Local {
    /// Drops all tasks and pollers, also those that their destructors add.
    pub(crate) fn drop_work(&self) {
        loop {
            drop_pollers(&self.pollers);
            drop_all(&self.tasks);
            if self.pollers.borrow().slots.is_empty() {
                return;
            }
        }
    }

    /// Drops work that came too late. It may hold a handle, and would keep this state alive.
    fn drop_work_if_gone(&self) {
        if self.is_gone.get() {
            self.drop_work();
        }
    }
}

/// A reactor as the code that runs on it sees it. Cheap to clone, stays on its thread.
#[derive(Clone)]
pub struct Handle {
    local: Rc<Local>,
}

impl Handle {
    pub(crate) fn new(local: Rc<Local>) -> Self {
        Self { local }
    }

    /// The time at which the current turn began: free to ask, and the same for all that runs in one turn.
    #[must_use]
    pub fn now(&self) -> Instant {
        self.local.now.get()
    }

    /// The time now, asked from the driver: for measurements and leases. A process may be stopped within a
    /// turn. All reactors of a machine share one time line.
    #[must_use]
    pub fn precise_now(&self) -> Instant {
        self.local.driver.borrow().now()
    }

    /// Sixty-four random bits from the driver.
    #[must_use]
    pub fn random_u64(&self) -> u64 {
        self.local.driver.borrow_mut().random_u64()
    }

    /// Fills `bytes` with random bytes that are fit for keys and challenges. [`Handle::random_u64`] is not.
    pub fn fill_secret(&self, bytes: &mut [u8]) {
        self.driver().fill_secret(bytes);
    }

    /// The reactor's buffers.
    #[must_use]
    pub fn buffers(&self) -> &BufferPool {
        &self.local.buffers
    }

    /// The same reactor for other threads.
    #[must_use]
    pub fn remote(&self) -> Remote {
        Remote::new(Arc::clone(&self.local.shared))
    }

    /// Makes [`crate::Reactor::run`] return after the current turn.
    pub fn stop(&self) {
        self.local.shared.stop.store(true, Ordering::SeqCst);
    }

    /// Runs a future on this reactor, beginning in its next turn (or later in this one).
    pub fn spawn<T: 'static>(&self, future: impl Future<Output = T> + 'static) -> Task<T> {
        let task = Task::spawn(self, future);
        self.local.drop_work_if_gone();
        task
    }

    /// Like [`Self::spawn`], for the task of a request, which nobody awaits or aborts. It runs in the memory
    /// of an earlier task of its type.
    pub fn spawn_recycled(&self, future: impl Future<Output = ()> + 'static) {
        self.tasks().borrow_mut().insert_recycled(future, self.shared());
        self.local.drop_work_if_gone();
    }

    /// Ends after `duration`, measured from the beginning of this turn.
    pub fn sleep(&self, duration: Duration) -> Sleep {
        self.sleep_until(self.now() + duration)
    }

    /// Ends at `deadline`.
    pub fn sleep_until(&self, deadline: Instant) -> Sleep {
        Sleep::new(self.clone(), deadline)
    }

    /// Runs a future for at most `duration`; `None` if it was dropped unfinished.
    pub async fn timeout<F: Future>(&self, duration: Duration, future: F) -> Option<F::Output> {
        let (mut future, mut timer) = (pin!(future), self.sleep(duration));
        poll_fn(|context| match future.as_mut().poll(context) {
            Poll::Ready(output) => Poll::Ready(Some(output)),
            Poll::Pending => Pin::new(&mut timer).poll(context).map(|()| None),
        })
        .await
    }

    /// Lets everything else have a turn. Not for waiting: while a task yields, the reactor is busy and
    /// simulated time stands still.
    pub fn yield_now(&self) -> impl Future<Output = ()> + use<> {
        YieldNow { yielded: false }
    }

    /// Makes sure that a turn happens at `at`, even if the reactor would sleep beyond it: for pollers with
    /// delays of their own.
    pub fn wake_at(&self, at: Instant) {
        self.timers().want_turn(at);
    }

    /// Registers a function that every turn calls once. It answers whether it did anything, submitting I/O
    /// included: the reactor goes to sleep only after a while of turns in which nothing was busy, and sleeps
    /// until a disk operation completes, a socket becomes ready, a timer is due or another thread posts.
    pub fn add_poller(&self, poller: impl FnMut() -> Progress + 'static) -> PollerId {
        let mut pollers = self.local.pollers.borrow_mut();
        pollers.made += 1;
        pollers.live += 1;
        let generation = pollers.made;
        let slot = PollerSlot { generation, poller: Some(Box::new(poller)) };
        let index = pollers.slots.iter().position(|slot| slot.generation == 0);
        let index = index.unwrap_or_else(|| {
            pollers.slots.push(PollerSlot::default());
            pollers.slots.len() - 1
        });
        pollers.slots[index] = slot;
        drop(pollers);
        self.local.drop_work_if_gone();
        PollerId { index, generation }
    }

    /// True if the reactor sleeps after this turn, unless something is busy in it. A poller of shared memory
    /// then enables its notification and looks once more. Never true with [`crate::Polling::Busy`]; always
    /// true outside of [`crate::Reactor::run`].
    #[must_use]
    #[inline]
    pub fn about_to_sleep(&self) -> bool {
        self.local.now.get() >= self.local.spin_until.get()
    }

    /// Notes that a peer owes an answer, for which the reactor may spin longer. Holds for one turn. Disk
    /// operations need no such call.
    #[inline]
    pub fn expect_answer(&self) {
        self.local.expects_answer.set(true);
    }

    /// Wakes the reactor whenever `fd` becomes readable.
    ///
    /// # Errors
    /// The cause; [`SocketError::Unsupported`] in a simulation.
    pub fn watch_descriptor(&self, fd: OwnedFd) -> Result<Descriptor, SocketError> {
        let fd = Rc::new(fd);
        let id = self.driver().watch_descriptor(Rc::clone(&fd))?;
        Ok(Descriptor { handle: self.clone(), id, fd })
    }

    /// The reactor's one value of type `T`. `make` is called if nobody holds one.
    pub fn singleton<T: 'static>(&self, make: impl FnOnce() -> Rc<T>) -> Rc<T> {
        let singletons = &self.local.singletons;
        let found = singletons.borrow().iter().find_map(|held| held.upgrade()?.downcast().ok());
        found.unwrap_or_else(|| {
            let made = make();
            let held: Weak<T> = Rc::downgrade(&made);
            singletons.borrow_mut().retain(|held| held.strong_count() > 0);
            singletons.borrow_mut().push(held);
            made
        })
    }

    /// Drops a poller; it may be the one that runs. Does nothing if it was removed already.
    pub fn remove_poller(&self, id: PollerId) {
        let removed = {
            let mut pollers = self.local.pollers.borrow_mut();
            match pollers.slots.get_mut(id.index) {
                Some(slot) if slot.generation == id.generation => {
                    let removed = std::mem::take(slot);
                    pollers.live -= 1;
                    removed.poller
                }
                _ => None,
            }
        };
        // Dropped where no borrow is held: what it owns may remove other pollers.
        drop(removed);
    }

    /// Claims a disk for this process, whose reactors open it by [`Handle::open_locked`], and makes the file
    /// if the options say so. May take as long as the file system does: for set-up only.
    ///
    /// # Errors
    /// [`DiskError::InUse`] if another process, or another claim of this one, holds it, or if writes of a
    /// process that was killed are still under way; otherwise the cause.
    pub fn lock_disk(&self, path: &Path, options: &DiskOptions) -> Result<DiskLock, DiskError> {
        self.local.driver.borrow_mut().lock_disk(path, options)
    }

    /// Opens a claimed disk on this reactor, as it was claimed. The claim holds until the disk is closed,
    /// also when the lock is dropped before.
    ///
    /// # Errors
    /// The cause; nothing is open then.
    pub fn open_locked(&self, lock: &DiskLock) -> Result<Disk, DiskError> {
        let info = self.local.driver.borrow_mut().open_locked(lock)?;
        Ok(Disk::new(self.clone(), info))
    }

    /// Opens a file or block device on this reactor. May take as long as the file system does: for set-up
    /// only.
    ///
    /// # Errors
    /// The cause; nothing is open then.
    pub fn open_disk(&self, path: &Path, options: &DiskOptions) -> Result<Disk, DiskError> {
        let info = self.local.driver.borrow_mut().open_disk(path, options)?;
        Ok(Disk::new(self.clone(), info))
    }

    /// Listens on an address; port 0 means any free one.
    ///
    /// # Errors
    /// The cause.
    pub fn listen(&self, address: SocketAddr) -> Result<Listener, SocketError> {
        let id = self.local.driver.borrow_mut().listen(address)?;
        Ok(Listener::new(self.clone(), id))
    }

    /// Accepts from a listener of another reactor too; see [`Driver::adopt_listener`].
    ///
    /// # Errors
    /// The cause.
    pub fn adopt_listener(&self, shared: SharedListener) -> Result<Listener, SocketError> {
        let id = self.local.driver.borrow_mut().adopt_listener(shared)?;
        Ok(Listener::new(self.clone(), id))
    }

    /// Starts to connect; see [`Driver::connect`].
    ///
    /// # Errors
    /// Only errors that are detected immediately. The first send or receive reports the others.
    pub fn connect(&self, address: SocketAddr) -> Result<Socket, SocketError> {
        let id = self.local.driver.borrow_mut().connect(address)?;
        Ok(Socket::new(self.clone(), id))
    }

    pub(crate) fn local(&self) -> &Local {
        &self.local
    }

    pub(crate) fn tasks(&self) -> &RefCell<Tasks> {
        &self.local.tasks
    }

    pub(crate) fn shared(&self) -> &Arc<Shared> {
        &self.local.shared
    }

    pub(crate) fn timers(&self) -> RefMut<'_, Timers> {
        self.local.timers.borrow_mut()
    }

    pub(crate) fn driver(&self) -> RefMut<'_, Box<dyn Driver>> {
        self.local.driver.borrow_mut()
    }
}

impl Clock for Handle {
    fn now(&self) -> Instant {
        self.local.now.get()
    }
}

impl Random for Handle {
    fn next_u64(&mut self) -> u64 {
        self.random_u64()
    }
}

impl fmt::Debug for Handle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Handle").field("now", &self.local.now.get()).finish_non_exhaustive()
    }
}

impl Pollers {
    pub(crate) fn live(&self) -> usize {
        self.live
    }
}

/// Calls every poller once, in the order of their slots.
pub(crate) fn run_pollers(pollers: &RefCell<Pollers>) -> Progress {
    let mut progress = Progress::Idle;
    let mut index = 0;
    loop {
        let (generation, mut poller) = {
            let mut pollers = pollers.borrow_mut();
            let Some(slot) = pollers.slots.get_mut(index) else { return progress };
            match slot.poller.take() {
                Some(poller) => (slot.generation, poller),
                None => {
                    index += 1;
                    continue;
                }
            }
        };
        progress = progress.or(poller());
        let removed = {
            let mut pollers = pollers.borrow_mut();
            let slot = &mut pollers.slots[index];
            if slot.generation == generation {
                slot.poller = Some(poller);
                None
            } else {
                Some(poller)
            }
        };
        drop(removed);
        index += 1;
    }
}

/// Drops all pollers: at the end of the reactor, as pollers hold handles to it.
pub(crate) fn drop_pollers(pollers: &RefCell<Pollers>) {
    loop {
        let slots = std::mem::take(&mut pollers.borrow_mut().slots);
        if slots.is_empty() {
            return;
        }
        drop(slots);
    }
}

struct YieldNow {
    yielded: bool,
}

impl Future for YieldNow {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        if self.yielded {
            return Poll::Ready(());
        }
        self.yielded = true;
        context.waker().wake_by_ref();
        Poll::Pending
    }
}
