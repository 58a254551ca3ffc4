//! Signal: a condition variable for tasks on any reactor.

use std::future::poll_fn;
use std::sync::PoisonError;
use std::sync::atomic::Ordering::SeqCst;
use std::task::{Poll, Waker};

use crate::sync::{AtomicBool, Mutex, MutexGuard};

/// Wait list. Its lock is taken only for a task that must wait: a notification without listeners costs one
/// load.
#[derive(Default)]
pub struct Signal {
    armed: AtomicBool,
    listeners: Mutex<Vec<Waker>>,
}

impl Signal {
    /// Wakes `waker` at the next notification. The caller checks its condition afterwards.
    pub fn listen(&self, waker: &Waker) {
        let mut listeners = self.listeners();
        // A search at every call would be quadratic in the number of waiting requests.
        if listeners.len() == listeners.capacity() {
            make_room(&mut listeners);
        }
        listeners.push(waker.clone());
        self.armed.store(true, SeqCst);
    }

    /// Removes the waker of a task that has ended.
    pub fn forget(&self, waker: &Waker) {
        self.listeners().retain(|listener| !listener.will_wake(waker));
    }

    /// Wakes all listeners, in the order of their arrival. The caller has made its change visible before.
    #[inline]
    pub fn notify(&self) {
        if self.armed.load(SeqCst) {
            let mut listeners = self.listeners();
            self.armed.store(false, SeqCst);
            listeners.drain(..).for_each(Waker::wake);
        }
    }

    /// Waits until `condition` holds. It is checked at once, and after each notification.
    pub async fn until(&self, mut condition: impl FnMut() -> bool) {
        poll_fn(|context| {
            if condition() {
                return Poll::Ready(());
            }
            self.listen(context.waker());
            // Another reactor may have notified in between.
            if condition() { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
    }

    fn listeners(&self) -> MutexGuard<'_, Vec<Waker>> {
        self.listeners.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Removes duplicates, and grows the list if it is still more than half full.
fn make_room(listeners: &mut Vec<Waker>) {
    let mut distinct = 0;
    for index in 0..listeners.len() {
        if !listeners[..distinct].iter().any(|earlier| earlier.will_wake(&listeners[index])) {
            listeners.swap(distinct, index);
            distinct += 1;
        }
    }
    listeners.truncate(distinct);
    listeners.reserve(distinct);
}

#[cfg(all(test, not(loom)))]
mod tests {
    use std::sync::Arc;
    use std::task::Wake;

    use super::*;

    #[derive(Default)]
    struct Flag(AtomicBool);

    impl Wake for Flag {
        fn wake(self: Arc<Self>) {
            self.0.store(true, SeqCst);
        }
    }

    #[test]
    fn repeated_listening_neither_grows_the_list_nor_loses_a_listener() {
        let (signal, flags) = (Signal::default(), <[Arc<Flag>; 5]>::default());
        let wakers = flags.clone().map(Waker::from);
        wakers.iter().for_each(|waker| (0..1000).for_each(|_| signal.listen(waker)));
        assert!(signal.listeners().capacity() <= 4 * wakers.len());
        signal.notify();
        assert!(flags.iter().all(|flag| flag.0.load(SeqCst)));
    }
}
