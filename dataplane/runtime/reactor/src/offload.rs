//! Computations that are too long for a turn, such as public-key cryptography.

use std::fmt;
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll, Waker};

use crate::handle::Handle;

/// Helper thread that does a piece of work. Each has a queue of its own, so that strangers cannot crowd out
/// the work for peers that are known.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lane {
    /// Work for this process, or for a peer that has authenticated.
    Known,
    /// Work that anybody on the network can cause.
    Strangers,
}

/// Result of [`Handle::offload`]. Work that has not begun when this is dropped is skipped. Work that panics
/// never ends, so wait with a timeout.
pub struct Offloaded<T>(Arc<Mutex<Slot<T>>>);

struct Slot<T> {
    output: Option<T>,
    waker: Option<Waker>,
}

impl Handle {
    /// Runs `work` on a helper thread, after the work that its lane was given before. `None` if too much
    /// waits there already.
    pub fn offload<T: Send + 'static>(
        &self,
        lane: Lane,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Option<Offloaded<T>> {
        let slot = Arc::new(Mutex::new(Slot { output: None, waker: None }));
        let wanted = Arc::downgrade(&slot);
        let job = move || {
            let Some(slot) = wanted.upgrade() else { return };
            let output = work();
            let mut slot = slot.lock().unwrap_or_else(PoisonError::into_inner);
            slot.output = Some(output);
            let waker = slot.waker.take();
            drop(slot);
            waker.into_iter().for_each(Waker::wake);
        };
        self.driver().offload(lane, Box::new(job)).then_some(Offloaded(slot))
    }
}

impl<T> Offloaded<T> {
    /// Output of work that was short enough to do at once.
    pub fn ready(output: T) -> Self {
        Self(Arc::new(Mutex::new(Slot { output: Some(output), waker: None })))
    }

    /// Takes the output, once. If it is not there yet, `waker` is woken when it is.
    pub fn take(&mut self, waker: &Waker) -> Option<T> {
        let mut slot = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if slot.output.is_none() {
            slot.waker = Some(waker.clone());
        }
        slot.output.take()
    }
}

impl<T> Future for Offloaded<T> {
    type Output = T;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<T> {
        self.get_mut().take(context.waker()).map_or(Poll::Pending, Poll::Ready)
    }
}

impl<T> fmt::Debug for Offloaded<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Offloaded").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::{SyncSender, sync_channel};
    use std::task::Wake;

    use super::*;
    use crate::real::RealDriver;
    use crate::{Reactor, ReactorOptions};

    struct Bell(SyncSender<()>);

    impl Wake for Bell {
        fn wake(self: Arc<Self>) {
            self.0.send(()).unwrap();
        }
    }

    #[test]
    fn finished_work_wakes_and_abandoned_work_is_skipped() {
        let reactor = Reactor::new(Box::new(RealDriver::new().unwrap()), &ReactorOptions::default());
        let handle = reactor.handle();
        let [(release, released), (ran, runs), (ring, rung)] = [(); 3].map(|()| sync_channel(1));
        let _first = handle.offload(Lane::Known, move || released.recv()).unwrap();
        drop(handle.offload(Lane::Known, move || ran.send(())).unwrap());
        let mut last = handle.offload(Lane::Known, || 7).unwrap();
        let waker = Waker::from(Arc::new(Bell(ring)));
        assert_eq!(last.take(&waker), None);
        release.send(()).unwrap();
        rung.recv().unwrap();
        assert_eq!(last.take(&waker), Some(7));
        assert!(runs.recv().is_err(), "the abandoned work ran");
    }

    #[test]
    fn secrets_fill_the_whole_buffer_and_never_repeat() {
        let reactor = Reactor::new(Box::new(RealDriver::new().unwrap()), &ReactorOptions::default());
        let mut bytes = [0; 640];
        reactor.handle().fill_secret(&mut bytes);
        let chunks: std::collections::BTreeSet<_> = bytes.chunks(32).collect();
        assert!(chunks.len() == 20 && !chunks.contains(&[0; 32][..]));
    }
}
