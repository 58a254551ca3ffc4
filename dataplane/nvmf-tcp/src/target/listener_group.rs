//! Load balancing: each connection of a shared listener goes to the reactor with the least load.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use basalt_nvmf_engine::wake;
use basalt_reactor::{Remote, SharedListener as ReactorListener};

/// Weight of an I/O queue. A connection that is none, or not yet, counts one.
const IO_QUEUE_WEIGHT: usize = 16;

/// Load of a reactor, read by those that share listeners with it.
#[derive(Debug, Clone, Default)]
pub(super) struct ReactorLoad(Arc<AtomicUsize>);

impl ReactorLoad {
    /// Publishes the load.
    pub(super) fn set(&self, connections: usize, io_queues: usize) {
        self.0.store(connections + IO_QUEUE_WEIGHT * io_queues, Ordering::Relaxed);
    }

    fn get(&self) -> usize {
        self.0.load(Ordering::Relaxed)
    }

    fn is(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

/// Reactors that accept from one listener.
#[derive(Debug, Default)]
pub(super) struct ListenerGroup(Mutex<Vec<(ReactorLoad, Remote)>>);

impl ListenerGroup {
    fn reactors(&self) -> MutexGuard<'_, Vec<(ReactorLoad, Remote)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds a reactor.
    pub(super) fn join(&self, load: &ReactorLoad, remote: Remote) {
        self.reactors().push((load.clone(), remote));
    }

    /// Removes a reactor. Connections that were left to it go to the others.
    pub(super) fn leave(&self, load: &ReactorLoad) {
        let mut reactors = self.reactors();
        reactors.retain(|(other, _)| !other.is(load));
        reactors.iter().for_each(|(_, remote)| wake(remote));
    }

    /// Wakes the reactor with the least load to take a connection that waits; false if that is this one. Asleep, the other would always be
    /// late.
    pub(super) fn leave_to_least(&self, load: &ReactorLoad) -> bool {
        let reactors = self.reactors();
        let least = reactors.iter().min_by_key(|(other, _)| other.get());
        let other = least.filter(|(least, _)| least.get() < load.get());
        if let Some((_, remote)) = other {
            wake(remote);
        }
        other.is_some()
    }
}

/// Handle of a listener for one more reactor, which shares its connections.
#[derive(Debug)]
pub struct SharedListener {
    pub(super) listener: ReactorListener,
    pub(super) group: Arc<ListenerGroup>,
}
