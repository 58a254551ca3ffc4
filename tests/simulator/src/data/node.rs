//! Storage node: the production agent on a simulated machine, with simulated ports instead of the daemon's.

use crate::data::fleet::{Fleet, MachineId};
use crate::event;
use crate::run::Violation;
use basalt_agent::{
    Agent, AgentConfig, DesiredNode, DiskOpener, Exporter, Listeners, LocalFuture, NodeReport, Owner, Ports,
    Refused, Reporter, StateStore, StoreError,
};
use basalt_bdev::BlockDevice;
use basalt_device_uring::{UringDevice, UringError, UringOptions};
use basalt_reactor::{DiskError, DiskOptions, Handle};
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::Path;
use std::rc::Rc;
use std::sync::{Arc, Weak};
use std::time::Duration;
use uuid::Uuid;

/// Rule that only damaged data fails its checksum.
pub(crate) const NO_FALSE_ALARM: &str = "checksums raise no false alarm";

/// Maker of a target for one run of a node.
pub trait Target {
    /// Makes a target on the node's first reactor and its `siblings`.
    fn start(&self, handle: &Handle, siblings: &[Handle]) -> (Rc<dyn Exporter>, Rc<dyn Listeners>);
}

/// Memory of a node that survives its processes, and the facts that the world can see.
#[derive(Debug, Default)]
pub struct NodeMemory {
    kept: RefCell<Option<DesiredNode>>,
    /// Last report of the agent in this run.
    pub report: RefCell<Option<NodeReport>>,
    /// Set by each report, and reset by its reader.
    pub reported: Cell<bool>,
    agent: RefCell<Option<Agent>>,
    saves_fail: Cell<bool>,
    /// Paths of the disks that are missing now.
    away: RefCell<BTreeSet<String>>,
    /// Disks that the agent has opened, by path.
    opened: RefCell<BTreeMap<String, Weak<UringDevice>>>,
    applying: Cell<bool>,
}

/// Storage node.
pub struct Node {
    /// Machine of the node.
    pub machine: MachineId,
    /// Number of the node.
    pub number: usize,
    /// Memory that survives.
    pub memory: Rc<NodeMemory>,
    /// Reactors of its process.
    pub reactors: usize,
    /// Settings of its agent.
    pub config: AgentConfig,
    /// Layers on the volumes that it serves.
    pub layers: Vec<Rc<dyn basalt_agent::LayerBuilder>>,
    /// Exporters beside that of its target.
    pub exporters: Vec<Rc<dyn Exporter>>,
    target: Rc<dyn Target>,
    handle: Option<Handle>,
}

impl fmt::Debug for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Node").field("number", &self.number).finish_non_exhaustive()
    }
}

impl Node {
    /// Makes a node that is off.
    pub fn new(number: usize, machine: MachineId, target: Rc<dyn Target>) -> Self {
        Self {
            machine,
            number,
            memory: Rc::default(),
            reactors: 1,
            config: AgentConfig::default(),
            layers: Vec::new(),
            exporters: Vec::new(),
            target,
            handle: None,
        }
    }

    /// Starts the node's process. Its agent continues with the saved state.
    pub fn start(&mut self, fleet: &mut Fleet) -> Handle {
        let handle = fleet.start(self.machine);
        *self.memory.report.borrow_mut() = None;
        *self.memory.agent.borrow_mut() = None;
        self.memory.applying.set(false);
        let siblings: Vec<Handle> = (1..self.reactors).map(|_| fleet.add_reactor(self.machine)).collect();
        let (exporter, listeners) = self.target.start(&handle, &siblings);
        let ports = Ports {
            disks: Rc::new(Disks { handle: handle.clone(), memory: Rc::clone(&self.memory) }),
            layers: self.layers.clone(),
            exporters: [exporter].into_iter().chain(self.exporters.iter().cloned()).collect(),
            listeners,
            store: Rc::new(Store { handle: handle.clone(), memory: Rc::clone(&self.memory) }),
            reporter: Rc::new(Reports { memory: Rc::clone(&self.memory) }),
            transports: None,
        };
        let mut config = self.config.clone();
        // A node has one pool here, so the other reactors come first.
        config.owners.splice(..0, siblings.iter().map(|sibling| Owner::Remote(sibling.remote())));
        let (memory, starting, number) = (Rc::clone(&self.memory), handle.clone(), self.number);
        drop(handle.spawn(async move {
            match Agent::start(&starting, config, ports).await {
                Ok(agent) => *memory.agent.borrow_mut() = Some(agent),
                Err(error) => event!("the agent of node {number} does not start: {error}"),
            }
        }));
        self.handle = Some(handle.clone());
        handle
    }

    /// Notes that the process has ended.
    pub fn ended(&mut self) {
        self.handle = None;
        *self.memory.agent.borrow_mut() = None;
        *self.memory.report.borrow_mut() = None;
    }

    /// Empties the data directory of a node that is off.
    pub fn lose_directory(&self) {
        self.memory.kept.take();
    }

    /// Reactor of the node, while it runs.
    pub fn handle(&self) -> Option<&Handle> {
        self.handle.as_ref()
    }

    /// Makes attempts to save a desired state fail, or succeed again.
    pub fn saves_fail(&self, fail: bool) {
        self.memory.saves_fail.set(fail);
    }

    /// Takes a disk away: its path is not found. Processes that have it open keep it.
    pub fn take_away(&self, path: &str) {
        self.memory.away.borrow_mut().insert(path.to_owned());
    }

    /// Brings back all disks that were taken away; false if there are none.
    pub fn restore_volume(&self) -> bool {
        !std::mem::take(&mut *self.memory.away.borrow_mut()).is_empty()
    }

    /// Hands a desired state to the agent, if it runs and is not busy with another one. `refused` is called
    /// with a refusal.
    pub fn apply(&self, desired: DesiredNode, refused: impl FnOnce(&Refused) + 'static) -> bool {
        let (Some(handle), Some(agent)) = (&self.handle, self.agent()) else { return false };
        if self.memory.applying.replace(true) {
            return false;
        }
        let (memory, number) = (Rc::clone(&self.memory), self.number);
        drop(handle.spawn(async move {
            let revision = desired.revision;
            match agent.apply(desired).await {
                Ok(()) => event!("node {number} takes revision {revision}"),
                Err(error) => {
                    event!("node {number} does not take revision {revision}: {error}");
                    refused(&error);
                }
            }
            memory.applying.set(false);
        }));
        true
    }

    /// Agent of the node, while it runs.
    pub fn agent(&self) -> Option<Agent> {
        self.memory.agent.borrow().clone()
    }

    /// Returns true if the agent runs and is not busy with a desired state.
    pub fn takes_orders(&self) -> bool {
        self.memory.agent.borrow().is_some() && !self.memory.applying.get()
    }

    /// Desired state that the agent has taken.
    pub fn taken(&self) -> Option<Arc<DesiredNode>> {
        self.memory.agent.borrow().as_ref().and_then(Agent::desired)
    }

    /// Disk that the agent has open.
    pub(crate) fn disk(&self, path: &str) -> Option<Arc<dyn BlockDevice>> {
        let disk = self.memory.opened.borrow().get(path)?.upgrade()?;
        Some(disk)
    }

    /// Checks that no more pages of a pool have failed their checksums than were damaged.
    pub(crate) fn check_mismatches(&self, pool: &str, damaged: u64) -> Result<(), Violation> {
        let Some(pool) = self.agent().and_then(|agent| agent.pool(pool)) else { return Ok(()) };
        let stats = pool.checksum_stats();
        if stats.mismatches.iter().sum::<u64>() <= damaged {
            return Ok(());
        }
        let detail = format!("node {} has {damaged} damaged pages, and {stats:?}", self.number);
        Err(Violation::Invariant { invariant: NO_FALSE_ALARM, detail })
    }

    /// Last report of the agent.
    pub fn report(&self) -> Option<NodeReport> {
        self.memory.report.borrow().clone()
    }
}

impl Drop for Node {
    /// The agent holds its memory, which holds the agent: this breaks the cycle of references.
    fn drop(&mut self) {
        self.ended();
    }
}

struct Disks {
    handle: Handle,
    memory: Rc<NodeMemory>,
}

impl DiskOpener for Disks {
    fn open(&self, path: &str) -> LocalFuture<Result<Arc<dyn BlockDevice>, DiskError>> {
        if self.memory.away.borrow().contains(path) {
            return Box::pin(async { Err(DiskError::NotFound) });
        }
        // The identity follows from the path, as in the daemon.
        let mut hasher = DefaultHasher::new();
        path.hash(&mut hasher);
        let options = UringOptions {
            name: path.to_owned(),
            uuid: Uuid::from_u128(u128::from(hasher.finish())),
            block_size: None,
            disk: DiskOptions::default(),
        };
        let opened = UringDevice::open(&self.handle, Path::new(path), &options).map(Arc::new);
        if let Ok(device) = &opened {
            self.memory.opened.borrow_mut().insert(path.to_owned(), Arc::downgrade(device));
        }
        Box::pin(async move {
            match opened {
                Ok(device) => Ok(device as Arc<dyn BlockDevice>),
                Err(UringError::Disk { source, .. }) => Err(source),
                // No block size was asked for, so that none is too small.
                Err(UringError::BlockSize { .. }) => Err(DiskError::Unsupported),
            }
        })
    }
}

struct Store {
    handle: Handle,
    memory: Rc<NodeMemory>,
}

impl StateStore for Store {
    fn load(&self) -> LocalFuture<Result<Option<DesiredNode>, StoreError>> {
        let kept = self.memory.kept.borrow().clone();
        let sleep = self.handle.sleep(Duration::from_micros(500));
        Box::pin(async move {
            sleep.await;
            Ok(kept)
        })
    }

    fn save(&self, desired: &Arc<DesiredNode>) -> LocalFuture<Result<(), StoreError>> {
        let (memory, desired) = (Rc::clone(&self.memory), DesiredNode::clone(desired));
        let sleep = self.handle.sleep(Duration::from_micros(self.handle.random_u64() % 3_000));
        Box::pin(async move {
            sleep.await;
            if memory.saves_fail.get() {
                return Err(std::io::Error::from(std::io::ErrorKind::StorageFull).into());
            }
            *memory.kept.borrow_mut() = Some(desired);
            Ok(())
        })
    }
}

struct Reports {
    memory: Rc<NodeMemory>,
}

impl Reporter for Reports {
    fn report(&self, report: &basalt_desired::KeyedReport) {
        *self.memory.report.borrow_mut() = Some(report.whole());
        self.memory.reported.set(true);
    }
}
