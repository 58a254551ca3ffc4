//! Parts of a node, wired together. Each part owns its state, and none of them knows this module.

use std::cell::Cell;
use std::rc::Rc;

use basalt_desired::DesiredNode;
use basalt_exports::Exports;
use basalt_lvol::PoolHealth;
use basalt_reactor::Handle;

use crate::backoff::Backoff;
use crate::config::AgentConfig;
use crate::desired::DesiredState;
use crate::import_locks::ImportLocks;
use crate::integrity::Integrity;
use crate::jobs::Jobs;
use crate::layers::{Keyring, Layers};
use crate::listeners::TcpListeners;
use crate::pools::Pools;
use crate::ports::Ports;
use crate::replication::{Dependencies, Replication};
use crate::scope::Marks;
use crate::volumes::Volumes;

/// Parts of a node.
pub(crate) struct Node {
    pub(crate) handle: Handle,
    /// Doorbell of the reconciler.
    pub(crate) changed: Rc<Marks>,
    /// True once no more jobs may start.
    pub(crate) stopped: Cell<bool>,
    pub(crate) desired: DesiredState,
    pub(crate) jobs: Rc<Jobs>,
    pub(crate) exports: Rc<Exports>,
    pub(crate) listeners: TcpListeners,
    pub(crate) keyring: Rc<Keyring>,
    pub(crate) layers: Rc<Layers>,
    pub(crate) pools: Rc<Pools>,
    pub(crate) volumes: Rc<Volumes>,
    pub(crate) replication: Replication,
    pub(crate) integrity: Integrity,
    pub(crate) imports: ImportLocks,
}

impl Node {
    /// Makes the parts of a node that starts with the desired state `stored`.
    pub(crate) fn new(
        handle: &Handle,
        config: &AgentConfig,
        ports: Ports,
        stored: Option<DesiredNode>,
    ) -> Self {
        let changed = Rc::<Marks>::default();
        let backoff = Backoff { handle: handle.clone(), min: config.retry_min, max: config.retry_max };
        let jobs = Rc::new(Jobs::new(backoff.clone()));
        let exports =
            Rc::new(Exports::new(handle, ports.exporters, ports.transports.as_ref(), stored.as_ref()));
        let keyring = Rc::<Keyring>::default();
        let builders = ports.layers.into_iter().chain([Rc::clone(&keyring) as _]).collect();
        let layers = Rc::new(Layers::new(handle, builders, backoff.clone(), Rc::clone(&changed)));
        let pools = Rc::new(Pools::new(handle, ports.disks, config));
        let volumes = Rc::new(Volumes::new(Rc::clone(&exports), Rc::clone(&layers), Rc::clone(&changed)));
        let dependencies = Dependencies {
            handle: handle.clone(),
            changed: Rc::clone(&changed),
            jobs: Rc::clone(&jobs),
            exports: Rc::clone(&exports),
            layers: Rc::clone(&layers),
            pools: Rc::clone(&pools),
            volumes: Rc::clone(&volumes),
        };
        let replication = Replication::new(&dependencies, config, backoff, stored.as_ref());
        Self {
            handle: handle.clone(),
            stopped: Cell::new(false),
            imports: ImportLocks::default(),
            integrity: Integrity::new(dependencies, config),
            desired: DesiredState::new(ports.store, stored, Rc::clone(&changed)),
            listeners: TcpListeners::new(ports.listeners),
            changed,
            jobs,
            exports,
            keyring,
            layers,
            pools,
            volumes,
            replication,
        }
    }

    /// True unless something goes on that may concern any volume: a shutdown, a job of a pool or listener, or
    /// a pool that is read-only, failing or full.
    pub(crate) fn is_steady(&self) -> bool {
        !self.stopped.get()
            && !self.jobs.is_node_busy()
            && self.pools.open_pools().iter().all(|(name, pool)| {
                matches!(pool.health(), PoolHealth::Online)
                    && !self.pools.has_failing_disk(name)
                    && !self.pools.usage().is_full(name)
            })
    }
}
