//! Desired state that is in effect. A state takes effect only after it has been stored.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use basalt_clock::mark;
use basalt_desired::{DesiredNode, Problem, Reason};
use basalt_ids::{Revision, VolumeId};
use futures::lock::{Mutex, MutexGuard};

use crate::listed::Listed;
use crate::ports::{StateStore, StoreError};
use crate::scope::Marks;

/// Desired state, in memory and in the store.
pub(crate) struct DesiredState {
    store: Rc<dyn StateStore>,
    changed: Rc<Marks>,
    current: RefCell<Option<Arc<DesiredNode>>>,
    /// Entries of that state.
    listed: RefCell<Rc<Listed>>,
    /// Reason why the newest desired state could not be stored.
    problem: RefCell<Option<Problem>>,
    updating: Mutex<()>,
}

impl DesiredState {
    pub(crate) fn new(store: Rc<dyn StateStore>, stored: Option<DesiredNode>, changed: Rc<Marks>) -> Self {
        let (current, listed, problem) = Default::default();
        let state = Self { store, changed, current, listed, problem, updating: Mutex::new(()) };
        stored.into_iter().for_each(|stored| state.set(Arc::new(stored)));
        state
    }

    /// Entries of the state in effect. Holding them while another state takes effect costs a copy.
    pub(crate) fn listed(&self) -> Rc<Listed> {
        Rc::clone(&self.listed.borrow())
    }

    /// State in effect; `None` before the first one.
    pub(crate) fn current(&self) -> Option<Arc<DesiredNode>> {
        self.current.borrow().clone()
    }

    /// Reason why the newest desired state could not be stored.
    pub(crate) fn problem(&self) -> Option<Problem> {
        self.problem.borrow().clone()
    }

    /// Serialises updates, so that the state that is stored last has the highest revision.
    pub(crate) async fn lock(&self) -> MutexGuard<'_, ()> {
        self.updating.lock().await
    }

    /// Stores a new state, and records the outcome for the report. The caller holds the lock.
    pub(crate) async fn save(&self, desired: &Arc<DesiredNode>) -> Result<(), StoreError> {
        let saved = self.store.save(desired).await;
        self.set_problem(saved.as_ref().err().map(|error| not_stored(desired.revision, error)));
        saved
    }

    /// Puts a stored state into effect, and marks the ids whose entries, tombstones or trash entries have
    /// changed. The caller holds the lock.
    pub(crate) fn set(&self, desired: Arc<DesiredNode>) {
        let before = self.current.replace(Some(Arc::clone(&desired)));
        let known = before.as_ref().map(|before| before.volumes.clone()).unwrap_or_default();
        let mut listed = self.listed.borrow_mut();
        for change in desired.volumes.changes_since(&known) {
            self.changed.mark(change.id);
            Rc::make_mut(&mut listed).apply(change);
        }
        let Some(before) = before else { return };
        self.mark_differing(&before.tombstones, &desired.tombstones, |it| it.volume);
        self.mark_differing(&before.trash, &desired.trash, |it| it.volume);
    }

    /// Stores the current state again with the node's own notes updated. After a failure the old ones stay.
    pub(crate) async fn amend(&self, change: impl FnOnce(&mut DesiredNode)) {
        let _updating = self.lock().await;
        let Some(current) = self.current() else { return };
        let mut desired = (*current).clone();
        change(&mut desired);
        let desired = Arc::new(desired);
        if desired != current && self.store.save(&desired).await.is_ok() {
            self.set(desired);
        }
    }

    /// Records whether the newest desired state is stored.
    pub(crate) fn set_problem(&self, problem: Option<Problem>) {
        if *self.problem.borrow() != problem {
            *self.problem.borrow_mut() = problem;
            self.changed.ring();
        }
    }

    fn mark_differing<T: PartialEq>(&self, before: &[T], after: &[T], id: fn(&T) -> VolumeId) {
        if before == after {
            return;
        }
        let mut before: BTreeMap<_, _> = before.iter().map(|it| (id(it), it)).collect();
        let changed = after.iter().filter(|it| before.remove(&id(it)) != Some(it));
        changed.for_each(|it| self.changed.mark(id(it)));
        before.into_keys().for_each(|id| self.changed.mark(id));
    }
}

fn not_stored(revision: Revision, error: &StoreError) -> Problem {
    mark!("agent-state-not-kept");
    let message = format!(
        "the desired state of revision {revision} cannot be stored, so it is not applied: {error}; free space \
         in the daemon's data directory, or repair it; the daemon keeps retrying"
    );
    Problem::new(Reason::StateNotKept, message)
}
