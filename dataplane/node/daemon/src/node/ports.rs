//! The agent's ports in the daemon: disks of this machine, the store of its desired state, and the receiver
//! of its reports.

use std::cell::Cell;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use basalt_agent::{
    Agent, DiskBinding, DiskOpener, LocalFuture, OpenFailure, Reporter, StateStore, StoreError,
};
use basalt_bdev::BlockDevice;
use basalt_desired::{DesiredNode, DiskDriver, KeyedReport, NvmeReport, Problem, Reason};
use basalt_device_uring::{UringDevice, UringError, UringOptions};
use basalt_reactor::{DiskError, DiskOptions, Handle};
use tokio::runtime;
use tokio::sync::{oneshot, watch};

use super::store::DesiredFile;
use crate::disks::claims;
use crate::disks::monitor::DiskMonitor;
use crate::disks::nvme::health::NvmeReports;
use crate::disks::nvme::{Access, NvmeDisks};
use crate::disks::spec::named_uuid;
use crate::disks::vacant::Survey;
use crate::disks::zoned::{OrdinaryDisk, RawDisk};
use crate::metrics::device_meters::DeviceMeters;
use crate::metrics::node::state_not_stored;

/// Interval of the checks for controllers that are not needed any more.
const RELEASE_INTERVAL: Duration = Duration::from_secs(2);

/// Opens files, block devices and NVMe namespaces of this machine on the agent's reactor.
#[derive(Clone)]
pub(crate) struct MachineDisks {
    handle: Handle,
    meters: Arc<DeviceMeters>,
    monitor: Arc<DiskMonitor>,
    nvme: Arc<NvmeDisks>,
    reports: Rc<NvmeReports>,
    management: runtime::Handle,
}

impl MachineDisks {
    /// Disks that are opened on the reactor of `handle`; `meters` count what they do, and `monitor` watches
    /// them. Blocking calls run on the threads of `management`.
    pub(crate) fn new(
        handle: Handle,
        meters: Arc<DeviceMeters>,
        monitor: Arc<DiskMonitor>,
        nvme: Arc<NvmeDisks>,
        management: runtime::Handle,
    ) -> Self {
        Self { handle, meters, monitor, nvme, reports: Rc::default(), management }
    }

    /// Gives back the disks that the desired state no longer lists, for as long as the reactor runs.
    pub(crate) async fn release_unwanted(self, agent: Agent) {
        let mut last = None;
        loop {
            self.handle.sleep(RELEASE_INTERVAL).await;
            let Some(binding) = agent.desired().map(|desired| DiskBinding::new(&desired, DiskDriver::Kernel))
            else {
                continue;
            };
            let problem = self.with_nvme(move |nvme| nvme.release_unwanted(&binding)).await.err();
            if let Some(new) = problem.as_ref().filter(|_| problem != last) {
                tracing::warn!("cannot give a disk back to the kernel yet: {}", new.message);
            }
            last = problem;
        }
    }

    /// Runs a step on a management thread.
    fn with_nvme<T: Send + 'static>(
        &self,
        step: impl FnOnce(&NvmeDisks) -> Result<T, Problem> + Send + 'static,
    ) -> LocalFuture<Result<T, Problem>> {
        let nvme = Arc::clone(&self.nvme);
        let ended = self.management.spawn_blocking(move || step(&nvme));
        Box::pin(async { ended.await.map_err(|error| Problem::new(Reason::DiskFailed, error))? })
    }

    /// Opens a disk. Without a binding it keeps its driver.
    async fn open_disk(
        self,
        name: String,
        binding: Option<DiskBinding>,
    ) -> Result<Arc<dyn BlockDevice>, OpenFailure> {
        let disk = name.clone();
        let found = self.with_nvme(move |nvme| {
            binding.map_or_else(|| nvme.open(&disk), |binding| nvme.open_as(&disk, &binding))
        });
        let (access, report) = found.await.map_err(OpenFailure::Controller)?;
        let (controller, raw) = match access {
            Access::Vfio(device) => (Some(device.controller().clone()), RawDisk::Vfio(device)),
            Access::Kernel(path) => {
                (None, RawDisk::Kernel(self.open_path(&name, &path).await.map_err(OpenFailure::Disk)?))
            }
        };
        let OrdinaryDisk { device, translated } =
            raw.ordinary(&self.handle, false).await.map_err(OpenFailure::Controller)?;
        if let Some(translated) = translated {
            self.meters.add_zoned(name.clone(), &translated);
        }
        if let Some(report) = report {
            self.reports.add(name.clone(), &device, controller, report);
        }
        Ok(self.meters.metered(name, device))
    }

    async fn open_path(&self, name: &str, path: &Path) -> Result<Arc<UringDevice>, DiskError> {
        let options = UringOptions {
            name: name.to_owned(),
            uuid: named_uuid(name),
            block_size: None,
            disk: DiskOptions::default(),
        };
        match claims::open_later(&self.handle, path, &options).await {
            Ok(device) => {
                let device = Arc::new(device);
                self.monitor.add(&device);
                Ok(device)
            }
            Err(UringError::Disk { source, .. }) => Err(source),
            // No block size was asked for, so that none is too small.
            Err(UringError::BlockSize { .. }) => Err(DiskError::Unsupported),
        }
    }
}

impl DiskOpener for MachineDisks {
    fn open(&self, path: &str) -> LocalFuture<Result<Arc<dyn BlockDevice>, DiskError>> {
        let opened = self.clone().open_disk(path.to_owned(), None);
        Box::pin(async {
            opened.await.map_err(|failure| match failure {
                OpenFailure::Disk(error) => error,
                OpenFailure::Controller(Problem { reason, message }) => {
                    tracing::warn!(%reason, "{message}");
                    if reason == Reason::DiskInUse { DiskError::InUse } else { DiskError::NotFound }
                }
            })
        })
    }

    fn open_as(
        &self,
        path: &str,
        binding: &DiskBinding,
    ) -> LocalFuture<Result<Arc<dyn BlockDevice>, OpenFailure>> {
        Box::pin(self.clone().open_disk(path.to_owned(), Some(binding.clone())))
    }

    fn check(&self, path: &str, binding: &DiskBinding) -> LocalFuture<Result<(), Problem>> {
        let (name, binding) = (path.to_owned(), binding.clone());
        self.with_nvme(move |nvme| nvme.check(&name, &binding))
    }

    fn check_vacant(&self, path: &str) -> LocalFuture<Result<(), Problem>> {
        let path = path.to_owned();
        self.with_nvme(move |_| {
            Survey::of(Path::new("/")).check(Path::new(&path)).map(drop).map_err(|why| {
                let remedy =
                    "remove its pool from spec.pools; to use the disk anyway, name it in a pool of your own";
                Problem::new(Reason::DiskInUse, format!("{path} is not claimed, because {why}: {remedy}"))
            })
        })
    }

    fn nvme(&self, path: &str) -> Option<NvmeReport> {
        self.reports.of(path)
    }

    fn allocate(&self, path: &str, bytes: u64) -> LocalFuture<Result<(), DiskError>> {
        if self.nvme(path).is_some() {
            return Box::pin(async { Ok(()) });
        }
        let disk = self.monitor.opened_as(path).ok_or(DiskError::Gone);
        let ended = self.management.spawn_blocking(move || disk?.allocate(bytes));
        // Nobody answers when the daemon ends.
        Box::pin(async { ended.await.unwrap_or(Err(DiskError::Gone)) })
    }
}

/// Store of the desired state in the data directory. The file is written on a management thread: a reactor
/// never waits for it.
pub(crate) struct ManagementStore {
    file: DesiredFile,
    /// State that the daemon has read at its start, until the agent takes it.
    stored: Cell<Option<DesiredNode>>,
    management: runtime::Handle,
}

impl ManagementStore {
    /// A store whose files are written on the threads of `management`.
    pub(crate) fn new(file: DesiredFile, stored: Option<DesiredNode>, management: runtime::Handle) -> Self {
        Self { file, stored: Cell::new(stored), management }
    }

    fn on_management<T: Send + 'static>(
        &self,
        work: impl FnOnce(DesiredFile) -> Result<T, super::store::StoreError> + Send + 'static,
    ) -> LocalFuture<Result<T, StoreError>> {
        let (done, result) = oneshot::channel();
        let file = self.file.clone();
        self.management.spawn_blocking(move || {
            // The agent ended meanwhile if nobody listens; the write has happened anyway.
            if done.send(work(file)).is_err() {
                tracing::debug!("nobody waits for the store any more");
            }
        });
        Box::pin(async move {
            match result.await {
                Ok(Ok(value)) => Ok(value),
                Ok(Err(error)) => Err(StoreError::Io(std::io::Error::other(error))),
                Err(_) => Err(StoreError::Io(std::io::ErrorKind::BrokenPipe.into())),
            }
        })
    }
}

impl StateStore for ManagementStore {
    fn load(&self) -> LocalFuture<Result<Option<DesiredNode>, StoreError>> {
        Box::pin(std::future::ready(Ok(self.stored.take())))
    }

    fn save(&self, desired: &Arc<DesiredNode>) -> LocalFuture<Result<(), StoreError>> {
        let desired = Arc::clone(desired);
        self.on_management(move |file| {
            let saved = file.save(&desired);
            if saved.is_err() {
                state_not_stored();
            }
            saved
        })
    }
}

/// Hands reports to the session and to the metrics.
pub(crate) struct ReportSender {
    reports: watch::Sender<Option<KeyedReport>>,
}

impl ReportSender {
    /// Reports go to the receivers of `reports`; each sees the newest.
    pub(crate) fn new(reports: watch::Sender<Option<KeyedReport>>) -> Self {
        Self { reports }
    }
}

impl Reporter for ReportSender {
    fn report(&self, report: &KeyedReport) {
        self.reports.send_modify(|last| {
            last.get_or_insert_default().catch_up(report);
        });
    }
}

#[cfg(test)]
mod tests {
    use basalt_bdev::Condition;
    use basalt_device_uring::Backing;

    use super::*;

    /// Runs `test` on a reactor, with the disks of the machine and their monitor.
    fn run<T: 'static>(test: impl AsyncFnOnce(MachineDisks, Handle, Arc<DiskMonitor>) -> T + 'static) -> T {
        let (monitor, nvme) = (Arc::<DiskMonitor>::default(), Arc::new(NvmeDisks::new(1)));
        let management = tokio::runtime::Runtime::new().unwrap();
        let spawner = management.handle().clone();
        let ended = crate::reactors::on_this_thread(async move |handle| {
            let disks =
                MachineDisks::new(handle.clone(), Arc::default(), Arc::clone(&monitor), nvme, spawner);
            test(disks, handle, monitor).await
        });
        ended.unwrap()
    }

    #[test]
    fn a_file_that_is_cut_under_a_pool_is_noticed_without_any_request() {
        let management = tokio::runtime::Runtime::new().unwrap();
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("disk");
        std::fs::write(&file, vec![0; 1 << 20]).unwrap();
        let spawner = management.handle().clone();
        run(async move |disks, handle, monitor| {
            let device = disks.open(&file.display().to_string()).await.unwrap();
            let disk = monitor.opened_as(device.info().name()).unwrap();
            std::fs::File::options().write(true).open(&file).unwrap().set_len(1 << 19).unwrap();
            spawner.spawn(monitor.run());
            while device.info().condition() == Condition::Sound {
                handle.sleep(std::time::Duration::from_millis(1)).await;
            }
            assert_eq!(disk.backing(), Backing::Shortened { was: 1 << 20, is: 1 << 19 });
        });
    }

    #[test]
    fn what_a_pool_keeps_for_itself_has_its_place_in_the_file() {
        use std::os::unix::fs::MetadataExt;
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("disk");
        std::fs::File::create(&file).unwrap().set_len(64 << 20).unwrap();
        run(async move |disks, _, _| {
            let path = file.display().to_string();
            assert_eq!(disks.allocate(&path, 1 << 20).await, Err(DiskError::Gone), "it is not open");
            let device = disks.open(&path).await.unwrap();
            disks.allocate(&path, 5 << 20).await.unwrap();
            let found = std::fs::metadata(&file).unwrap();
            assert_eq!((found.len(), found.blocks() * 512 >= 5 << 20), (64 << 20, true));
            assert!(found.blocks() * 512 < 8 << 20, "no more than that");
            drop(device);
        });
    }

    #[test]
    fn an_empty_file_is_called_too_small() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("empty").display().to_string();
        std::fs::write(&path, []).unwrap();
        let error = run(async move |disks, _, _| disks.open(&path).await.err().unwrap());
        assert_eq!(
            error.to_string(),
            "smaller than one block of 512 bytes: lengthen it, or name another one"
        );
    }
}
