//! Entries that one pass of the reconciler visits, and the marks by which events ask for a visit.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll};

use basalt_desired::{DesiredNode, DesiredVolume};
use basalt_ids::VolumeId;
use basalt_reactor::{Handle, Task};
use futures::FutureExt;

use crate::notify::Notify;

/// Index of each volume and snapshot in a desired state.
pub(crate) type Positions = Rc<BTreeMap<VolumeId, usize>>;

/// Volumes and snapshots that a pass visits.
pub(crate) struct Scope {
    desired: Arc<DesiredNode>,
    positions: Positions,
    /// Ids to visit, listed or not; `None` in a whole pass.
    ids: Option<BTreeSet<VolumeId>>,
    /// Indexes of the listed ones in the desired state, ascending.
    indexes: Vec<usize>,
}

impl Scope {
    /// Scope of a keyed pass over `ids`, or of a whole pass without them.
    pub(crate) fn new(
        desired: &Arc<DesiredNode>,
        positions: &Positions,
        ids: Option<BTreeSet<VolumeId>>,
    ) -> Self {
        let mut indexes: Vec<usize> = match &ids {
            Some(ids) => ids.iter().filter_map(|id| positions.get(id).copied()).collect(),
            None => (0..desired.volumes.len()).collect(),
        };
        indexes.sort_unstable();
        Self { desired: Arc::clone(desired), positions: Rc::clone(positions), ids, indexes }
    }

    /// Makes the pass a whole one.
    pub(crate) fn widen(&mut self) {
        *self = Self::new(&self.desired, &self.positions, None);
    }

    /// Finds any entry of the desired state, visited or not.
    pub(crate) fn find(&self, id: VolumeId) -> Option<&DesiredVolume> {
        self.positions.get(&id).map(|index| &self.desired.volumes[*index])
    }

    /// Desired state of the pass.
    pub(crate) fn desired(&self) -> &Arc<DesiredNode> {
        &self.desired
    }

    /// Ids to visit, also those that the desired state omits; `None` in a whole pass.
    pub(crate) fn ids(&self) -> Option<&BTreeSet<VolumeId>> {
        self.ids.as_ref()
    }

    /// Desired volumes to visit, in the order of the desired state.
    pub(crate) fn volumes(&self) -> impl Iterator<Item = &DesiredVolume> {
        self.indexes.iter().map(move |index| &self.desired.volumes[*index])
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

    /// Removes and returns the marked entries; `None` stands for all.
    pub(crate) fn take(&self) -> Option<BTreeSet<VolumeId>> {
        let ids = self.ids.take();
        (!self.all.take()).then_some(ids)
    }
}
