//! Models of the ring, of sleep and wake, and of the executor (docs/internals/memory-ordering.md).

use std::cell::RefCell;
use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::task::{Poll, Waker};

use crate::executor::{Tasks, run_ready};
use crate::remote::{PostError, Remote, Shared};
use crate::sync::{AtomicBool, Event, check, thread};

/// Parts of a reactor that other threads reach.
struct Rig {
    shared: Arc<Shared>,
    event: Arc<Event>,
    tasks: RefCell<Tasks>,
}

impl Rig {
    fn new(ring_capacity: usize) -> Self {
        let event = Arc::new(Event::default());
        let shared = Arc::new(Shared::new(ring_capacity, Arc::<Event>::clone(&event)));
        Self { shared, event, tasks: RefCell::default() }
    }

    fn remote(&self) -> Remote {
        Remote::new(Arc::clone(&self.shared))
    }

    fn post_from_a_thread(&self) -> thread::JoinHandle<Result<(), PostError>> {
        let remote = self.remote();
        thread::spawn(move || remote.post(|_| {}))
    }

    /// Sleeps as `Reactor::run` does.
    fn rest(&self) {
        if self.shared.may_sleep() {
            self.event.wait();
            self.shared.awake();
        } else {
            thread::yield_now();
        }
    }

    /// Starts a task that ends once it sees `flag`, and returns its waker.
    fn await_flag(&self, flag: &Arc<AtomicBool>) -> Waker {
        let (flag, (sender, wakers)) = (Arc::clone(flag), std::sync::mpsc::channel());
        let task = poll_fn(move |context| {
            sender.send(context.waker().clone()).ok();
            if flag.load(Acquire) { Poll::Ready(()) } else { Poll::Pending }
        });
        self.tasks.borrow_mut().insert(Box::pin(task), &self.shared);
        run_ready(&self.tasks, &self.shared);
        wakers.try_recv().unwrap()
    }

    /// Starts a task, and a thread that lets it end. With `queued` the thread's wake races with a poll.
    fn wake_from_a_thread(&self, queued: bool) -> thread::JoinHandle<()> {
        let flag = Arc::new(AtomicBool::new(false));
        let waker = self.await_flag(&flag);
        if queued {
            waker.wake_by_ref();
        }
        thread::spawn(move || {
            flag.store(true, Release);
            waker.wake();
        })
    }
}

#[test]
fn no_message_stays_in_the_ring_of_an_ended_reactor() {
    check(|| {
        let rig = Rig::new(2);
        let poster = rig.post_from_a_thread();
        rig.shared.end();
        rig.shared.drop_messages();
        assert_ne!(poster.join().unwrap(), Err(PostError::Full));
        assert!(rig.shared.ring.is_empty(), "a message is never dropped");
    });
}

#[test]
fn messages_of_two_threads_wake_a_sleeping_reactor() {
    check(|| {
        let rig = Rig::new(2);
        let posters = [rig.post_from_a_thread(), rig.post_from_a_thread()];
        for _ in &posters {
            while rig.shared.ring.pop().is_none() {
                rig.rest();
            }
        }
        assert_eq!(posters.map(|poster| poster.join().unwrap()), [Ok(()); 2]);
    });
}

#[test]
fn a_stop_wakes_a_sleeping_reactor() {
    check(|| {
        let rig = Rig::new(1);
        let remote = rig.remote();
        let stopper = thread::spawn(move || remote.stop());
        while !rig.shared.stop.load(Relaxed) {
            rig.rest();
        }
        stopper.join().unwrap();
    });
}

#[test]
fn a_wake_during_a_poll_is_followed_by_a_poll_that_sees_its_cause() {
    check(|| {
        let rig = Rig::new(1);
        let waker = rig.wake_from_a_thread(true);
        run_ready(&rig.tasks, &rig.shared);
        waker.join().unwrap();
        run_ready(&rig.tasks, &rig.shared);
        assert_eq!(rig.tasks.borrow().len(), 0, "the wake is lost");
    });
}

#[test]
fn a_woken_task_wakes_a_sleeping_reactor() {
    for queued in [false, true] {
        check(move || {
            let rig = Rig::new(1);
            let waker = rig.wake_from_a_thread(queued);
            while rig.tasks.borrow().len() > 0 {
                if run_ready(&rig.tasks, &rig.shared) == 0 {
                    rig.rest();
                }
            }
            waker.join().unwrap();
        });
    }
}
