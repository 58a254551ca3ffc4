//! Locks of imports. Each is held for one call of the mover, and names the only writer that is admitted.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use basalt_ids::VolumeId;
use futures::lock::Mutex;

/// Number of a writer, unique in this agent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct WriterId(u64);

/// Lock of an import, with its writer.
type ImportLock = Rc<Mutex<Option<WriterId>>>;

/// Locks of the imports that have a writer or a call.
#[derive(Default)]
pub(crate) struct ImportLocks {
    locks: RefCell<BTreeMap<VolumeId, ImportLock>>,
    writers: Cell<u64>,
}

impl ImportLocks {
    /// Returns the lock of an import, and forgets unused ones.
    pub(crate) fn of(&self, id: VolumeId) -> ImportLock {
        let mut locks = self.locks.borrow_mut();
        locks.retain(|_, lock| {
            Rc::strong_count(lock) > 1 || lock.try_lock().is_none_or(|held| held.is_some())
        });
        Rc::clone(locks.entry(id).or_default())
    }

    pub(crate) fn new_writer(&self) -> WriterId {
        WriterId(self.writers.replace(self.writers.get() + 1))
    }

    /// Waits for the running call of an import, and revokes its writer.
    pub(crate) async fn release(&self, id: VolumeId) {
        *self.of(id).lock().await = None;
    }
}
