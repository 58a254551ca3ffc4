//! Storage node on a thread: the production agent and target on one reactor, over one disk.

use std::cell::RefCell;
use std::num::NonZeroU64;
use std::rc::Rc;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use anyhow::{Context, Result};
use basalt_agent::nvme_tcp::{NvmeTcpExporter, NvmeTcpListeners};
use basalt_agent::{Agent, AgentConfig, DiskOpener, LocalFuture, Ports, Reporter, StateStore, StoreError};
use basalt_bdev::BlockDevice;
use basalt_desired::{DesiredNode, KeyedReport, NodeReport};
use basalt_nvmf_target::{Target, TargetOptions};
use basalt_nvmf_tcp::{TcpTarget, TcpTargetOptions};
use basalt_reactor::{DiskError, Handle, ReactorOptions, ReactorThread};

use super::volume::Setup;

thread_local! {
    /// Agent of this reactor.
    static AGENT: RefCell<Option<Agent>> = const { RefCell::new(None) };
}

pub(super) struct Node(ReactorThread);

impl Node {
    pub(super) fn start(disk: Arc<dyn BlockDevice>, setup: Setup) -> Result<Self> {
        let Setup { core, polling, checksum_memory, .. } = setup;
        let options = ReactorOptions { polling, ..Default::default() };
        let node = Self(basalt_reactor::start("node", core, options, |_| {})?);
        node.call(async move |handle| {
            // With the default slack of 50 us, a device of 100 us would take half as long again.
            rustix::thread::set_current_timer_slack(Some(NonZeroU64::MIN))?;
            let (target, machine) = (Target::new(TargetOptions::default()), Rc::new(Machine(disk)));
            let tcp = TcpTarget::start(&handle, Arc::clone(&target), TcpTargetOptions::default());
            let ports = Ports {
                disks: machine.clone(),
                layers: Vec::new(),
                exporters: vec![Rc::new(NvmeTcpExporter::new(&handle, Arc::clone(&target)))],
                listeners: Rc::new(NvmeTcpListeners::new(target, tcp, Vec::new())),
                store: machine.clone(),
                reporter: machine,
                transports: None,
            };
            let checksum_memory = checksum_memory.unwrap_or(basalt_lvol::CHECKSUM_MEMORY_DEFAULT);
            let config = AgentConfig { rebuild_bandwidth: None, checksum_memory, ..AgentConfig::default() };
            AGENT.set(Some(Agent::start(&handle, config, ports).await?));
            Ok(())
        })?;
        Ok(node)
    }

    pub(super) fn apply(&self, desired: DesiredNode) -> Result<()> {
        self.call(async |_| Ok(agent()?.apply(desired).await?))
    }

    pub(super) fn report(&self) -> Result<NodeReport> {
        self.call(async |_| Ok(agent()?.report()))
    }

    /// Bytes that the rebuilds of its mirrors have copied.
    pub(super) fn rebuilt_bytes(&self) -> Result<u64> {
        self.call(async |_| {
            Ok(agent()?.mirror_counts().iter().map(|mirror| mirror.stats.rebuilt_bytes).sum())
        })
    }

    /// Time that the reactor has run, in the kernel too.
    pub(super) fn cpu_time(&self) -> Result<Duration> {
        self.call(async |_| crate::pool::rig::processor_time())
    }

    fn call<T: Send + 'static>(
        &self,
        work: impl AsyncFnOnce(Handle) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let (sender, receiver) = mpsc::channel();
        self.0.remote().post(move |handle| {
            let own = handle.clone();
            drop(handle.spawn(async move { sender.send(work(own).await) }));
        })?;
        receiver.recv().context("the reactor has ended")?
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        if let Err(error) = self.call(async |_| AGENT.take().context("no agent").map(|agent| agent.stop())) {
            eprintln!("a node cannot be stopped: {error:#}");
        }
    }
}

fn agent() -> Result<Agent> {
    AGENT.with_borrow(Clone::clone).context("no agent")
}

/// Ports of a node that has one disk, never restarts, and is asked for its reports.
struct Machine(Arc<dyn BlockDevice>);

impl DiskOpener for Machine {
    fn open(&self, _: &str) -> LocalFuture<Result<Arc<dyn BlockDevice>, DiskError>> {
        Box::pin(std::future::ready(Ok(Arc::clone(&self.0))))
    }
}

impl StateStore for Machine {
    fn load(&self) -> LocalFuture<Result<Option<DesiredNode>, StoreError>> {
        Box::pin(async { Ok(None) })
    }

    fn save(&self, _: &Arc<DesiredNode>) -> LocalFuture<Result<(), StoreError>> {
        Box::pin(async { Ok(()) })
    }
}

impl Reporter for Machine {
    fn report(&self, _: &KeyedReport) {}
}
