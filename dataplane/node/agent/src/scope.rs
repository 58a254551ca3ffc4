//! Entries that one pass of the reconciler visits, and the marks by which events ask for a visit.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll};

use basalt_desired::{DesiredNode, DesiredVolume};
use basalt_ids::VolumeId;
use basalt_reactor::{Handle, Task};
use futures::FutureExt;

use crate::listed::Listed;
use crate::notify::Notify;

/// Volumes and snapshots that a pass visits.
pub(crate) struct Scope {
    desired: Arc<DesiredNode>,
    listed: Rc<Listed>,
    /// Ids to visit, listed or not; `None` in a whole pass.
    ids: Option<BTreeSet<VolumeId>>,
    /// Entries of the listed ones; empty in a whole pass.
    entries: Vec<Arc<DesiredVolume>>,
}

impl Scope {
    /// Scope of a keyed pass over `ids`, or of a whole pass without them. `listed` indexes `desired`.
    pub(crate) fn new(
        desired: Arc<DesiredNode>,
        listed: Rc<Listed>,
        ids: Option<BTreeSet<VolumeId>>,
    ) -> Self {
        let mut entries: Vec<_> = ids.iter().flatten().filter_map(|id| listed.get(*id)).cloned().collect();
        entries.sort_by_key(|entry| entry.content.is_snapshot());
        Self { desired, listed, ids, entries }
    }

    /// Makes the pass a whole one.
    pub(crate) fn widen(&mut self) {
        (self.ids, self.entries) = (None, Vec::new());
    }

    /// Finds any entry of the desired state, visited or not.
    pub(crate) fn find(&self, id: VolumeId) -> Option<&Arc<DesiredVolume>> {
        self.listed.get(id)
    }

    /// Desired state of the pass.
    pub(crate) fn desired(&self) -> &Arc<DesiredNode> {
        &self.desired
    }

    /// Ids to visit, also those that the desired state omits; `None` in a whole pass.
    pub(crate) fn ids(&self) -> Option<&BTreeSet<VolumeId>> {
        self.ids.as_ref()
    }

    /// Desired volumes and snapshots to visit.
    pub(crate) fn volumes(&self) -> &[Arc<DesiredVolume>] {
        if self.ids.is_some() { &self.entries } else { &self.desired.volumes }
    }
}

/// Doorbell of the reconciler, with the entries that its next pass must visit.
#[derive(Debug, Default)]
pub(crate) struct Marks {
    doorbell: Notify,
    ids: RefCell<BTreeSet<VolumeId>>,
    all: Cell<bool>,
}

impl Marks {
    /// Starts a whole pass. That is right after any event.
    pub(crate) fn ring(&self) {
        self.mark_all();
        self.wake();
    }

    /// Starts a pass after an event of one volume or snapshot.
    pub(crate) fn ring_for(&self, id: VolumeId) {
        self.mark(id);
        self.wake();
    }

    /// Starts a pass without marking an entry.
    pub(crate) fn wake(&self) {
        self.doorbell.ring();
    }

    /// Has the next pass visit an entry.
    pub(crate) fn mark(&self, id: VolumeId) {
        self.ids.borrow_mut().insert(id);
    }

    /// Makes the next pass a whole one.
    pub(crate) fn mark_all(&self) {
        self.all.set(true);
    }

    /// True if the next pass is to be a whole one.
    pub(crate) fn is_all_marked(&self) -> bool {
        self.all.get()
    }

    /// Runs `work` in a task of its own, and rings for an entry when it ends.
    pub(crate) fn spawn<T: 'static>(
        self: &Rc<Self>,
        handle: &Handle,
        id: VolumeId,
        work: impl Future<Output = T> + 'static,
    ) -> Task<T> {
        let marks = Rc::clone(self);
        handle.spawn(work.inspect(move |_| marks.ring_for(id)))
    }

    /// Ready if a pass was asked for since the last poll.
    pub(crate) fn poll(&self, context: &mut Context<'_>) -> Poll<()> {
        self.doorbell.poll(context)
    }

    /// Removes all marks, and returns the entries that were marked one by one.
    pub(crate) fn take(&self) -> BTreeSet<VolumeId> {
        self.all.set(false);
        self.ids.take()
    }
}
