//! Ports of the agent: what its process provides, so that the same agent runs in the daemon, in the simulator
//! and in tests.

use std::rc::Rc;
use std::sync::Arc;

use basalt_bdev::BlockDevice;
use basalt_desired::{DesiredNode, DiskDriver, KeyedReport, NvmeReport, Problem};
use basalt_exports::{Exporter, Listeners, Transports};
use basalt_ids::ClusterId;
use basalt_reactor::DiskError;
use basalt_replica_wire::LocalFuture;
use thiserror::Error;

use crate::layers::LayerBuilder;

/// Interfaces that an agent needs from its process.
#[derive(Clone)]
pub struct Ports {
    /// Opener of disks.
    pub disks: Rc<dyn DiskOpener>,
    /// Builders of the layers that volumes may use, from top to bottom. The agent adds encryption below them.
    pub layers: Vec<Rc<dyn LayerBuilder>>,
    /// Exporters of the process. Those for [`Ports::transports`] come after them.
    pub exporters: Vec<Rc<dyn Exporter>>,
    /// TCP listeners of the NVMe target.
    pub listeners: Rc<dyn Listeners>,
    /// Store of the desired state.
    pub store: Rc<dyn StateStore>,
    /// Receiver of reports.
    pub reporter: Rc<dyn Reporter>,
    /// RDMA, iSCSI and sockets; `None` in a process that serves by NVMe/TCP alone.
    pub transports: Option<Transports>,
}

/// Opener of disks: files and devices in the daemon, simulated disks in the simulator.
pub trait DiskOpener {
    /// Opens the disk at `path`, exclusively among processes, for as long as the device lives.
    ///
    /// Fails with the cause. [`DiskError::InUse`] if another process, or another pool of this one, holds it.
    fn open(&self, path: &str) -> LocalFuture<Result<Arc<dyn BlockDevice>, DiskError>>;

    /// Binds a disk to the desired driver, and opens it. By default there is only one driver.
    fn open_as(
        &self,
        path: &str,
        binding: &DiskBinding,
    ) -> LocalFuture<Result<Arc<dyn BlockDevice>, OpenFailure>> {
        let _: &DiskBinding = binding;
        let opened = self.open(path);
        Box::pin(async { opened.await.map_err(OpenFailure::Disk) })
    }

    /// Checks that an open disk could move to the desired driver. Changes nothing.
    fn check(&self, path: &str, binding: &DiskBinding) -> LocalFuture<Result<(), Problem>> {
        let _: (&str, &DiskBinding) = (path, binding);
        Box::pin(async { Ok(()) })
    }

    /// Checks that a disk, which this process holds open, is local to the machine and in nobody else's use.
    /// Changes nothing. By default no disk is known to be.
    fn check_vacant(&self, path: &str) -> LocalFuture<Result<(), Problem>> {
        let problem = Problem::new(
            basalt_desired::Reason::DiskInUse,
            format!("{path} cannot be checked for other users"),
        );
        Box::pin(async { Err(problem) })
    }

    /// Identity and health of an open NVMe disk. Must not block.
    fn nvme(&self, path: &str) -> Option<NvmeReport> {
        let _: &str = path;
        None
    }

    /// Preallocates the first `bytes` of an open disk in the file system below it, so that writes there never
    /// fail for lack of space. The content stays as it is. Does nothing by default, and for a disk that is no
    /// file.
    ///
    /// Fails with [`DiskError::NoSpace`] if there is no room.
    fn allocate(&self, path: &str, bytes: u64) -> LocalFuture<Result<(), DiskError>> {
        let _: (&str, u64) = (path, bytes);
        Box::pin(async { Ok(()) })
    }
}

/// Driver for a disk, and the node's permissions to bind disks.
#[derive(Clone, Debug)]
pub struct DiskBinding {
    /// Driver of the disk's pool.
    pub driver: DiskDriver,
    /// Cluster whose pools may be taken from the kernel.
    pub cluster: ClusterId,
    /// Name of the node.
    pub node: String,
    /// Disks of all pools with [`DiskDriver::Vfio`]. Namespaces of one controller change their driver
    /// together.
    pub vfio_disks: Vec<String>,
    /// Permission to run without an IOMMU.
    pub unsafe_no_iommu: bool,
}

impl DiskBinding {
    /// Binding for a disk of the node.
    #[must_use]
    pub fn new(desired: &DesiredNode, driver: DiskDriver) -> Self {
        let pools = desired.pools.iter().filter(|pool| pool.driver == DiskDriver::Vfio);
        Self {
            driver,
            cluster: desired.cluster,
            node: desired.node.clone(),
            vfio_disks: pools.flat_map(|pool| &pool.disks).map(|disk| disk.path.clone()).collect(),
            unsafe_no_iommu: desired.unsafe_no_iommu,
        }
    }
}

/// Reason why a disk is not open.
#[derive(Clone, Debug)]
pub enum OpenFailure {
    /// Error of a file or block device.
    Disk(DiskError),
    /// Problem of finding, binding or starting an NVMe controller. The message names the disk.
    Controller(Problem),
}

/// Reason why the desired state could not be stored or read.
#[derive(Debug, Error)]
pub enum StoreError {
    /// Reading or writing failed.
    #[error("{0}")]
    Io(#[from] std::io::Error),
    /// The stored state is damaged, or of an unknown format.
    #[error("the stored desired state cannot be read: {0}")]
    Damaged(#[source] Box<dyn std::error::Error + Send + Sync>),
}

/// Store of the last desired state: volumes come back while the control plane is away, and older revisions
/// are refused.
pub trait StateStore {
    /// Loads the stored state; `None` if there is none yet.
    fn load(&self) -> LocalFuture<Result<Option<DesiredNode>, StoreError>>;

    /// Stores a desired state durably and atomically: after a crash the old or the new one is there. The
    /// state is shared, so that another thread can write it without a copy.
    fn save(&self, desired: &Arc<DesiredNode>) -> LocalFuture<Result<(), StoreError>>;
}

/// Receiver of reports. The agent calls it on the reactor after every change, with the whole report.
pub trait Reporter {
    /// Takes a report. Must not block.
    fn report(&self, report: &KeyedReport);
}
