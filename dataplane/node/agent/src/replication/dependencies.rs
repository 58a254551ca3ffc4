//! Parts of the node that replication builds on. None of them knows replication.

use std::rc::Rc;

use basalt_exports::Exports;
use basalt_ids::VolumeId;
use basalt_reactor::{Handle, Task};

use crate::jobs::Jobs;
use crate::layers::Layers;
use crate::pools::Pools;
use crate::scope::Marks;
use crate::volumes::Volumes;

/// Handles of the parts below replication.
#[derive(Clone)]
pub(crate) struct Dependencies {
    pub(crate) handle: Handle,
    /// Doorbell of the reconciler.
    pub(crate) changed: Rc<Marks>,
    pub(crate) jobs: Rc<Jobs>,
    pub(crate) exports: Rc<Exports>,
    pub(crate) layers: Rc<Layers>,
    pub(crate) pools: Rc<Pools>,
    pub(crate) volumes: Rc<Volumes>,
}

impl Dependencies {
    /// Runs `work` in a task of its own, and has an entry reconciled after it.
    pub(super) fn spawn(&self, id: VolumeId, work: impl Future<Output = ()> + 'static) -> Task<()> {
        self.changed.spawn(&self.handle, id, work)
    }
}
