//! Connections to one controller, and the host's view of its namespace.

use std::rc::Rc;
use std::time::Duration;

use basalt_clock::Instant;
use basalt_nvme_wire::log::AnaState;
use basalt_nvme_wire::{ConnectField, Status};
use basalt_nvmf_host::{BringupError, NamespaceFacts, QueueError};
use basalt_nvmf_transport::ControllerId;
use basalt_reactor::{Handle, Progress, Task};
use uuid::Uuid;

use super::{MultipathOptions, STALL_MAX};
use crate::host::controller::{Controller, TcpHostOptions, connect, has_controller};
use crate::host::io_queue::IoQueue;

/// Longest pause before the ANA state is read again. The pause grows while commands fail on a path that says
/// it is accessible.
const REREAD_PAUSE_MAX: Duration = Duration::from_millis(100);

/// Reason why a path has no association.
#[derive(Debug, thiserror::Error)]
pub(super) enum PathError {
    #[error(transparent)]
    Bringup(BringupError),
    #[error(transparent)]
    Queue(#[from] QueueError),
    #[error("the target does not allow this node: the volume is not published to it")]
    CutOff(BringupError),
    #[error("the volume was deleted")]
    Deleted(BringupError),
    #[error("the target has not ended the earlier connection yet")]
    EarlierController,
    #[error("the subsystem has no namespace {0}")]
    NoNamespace(u32),
    #[error("the subsystem has no namespace with the UUID {0}")]
    Identity(Uuid),
    #[error("the controller does not accept commands of {0} bytes")]
    Limits(u32),
    #[error("the target answered {0}")]
    Status(Status),
    #[error("no command completed for {STALL_MAX:?}")]
    Stalled,
    #[error("another node has taken over")]
    Superseded,
}

impl PathError {
    /// Failure of a login. The host tries again, because the target may not have its secret yet.
    pub(super) fn failed_login(&self) -> Option<&BringupError> {
        let Self::Bringup(error) = self else { return None };
        match error {
            BringupError::Connect(refusal) if refusal.status.bare() == Status::AUTHENTICATION_REQUIRED => {
                Some(error)
            }
            BringupError::Authentication(_) => Some(error),
            _ => None,
        }
    }

    /// Refusal by which a target tells the host to give up.
    pub(super) fn refusal(&self) -> Option<&BringupError> {
        match self {
            Self::CutOff(refusal) | Self::Deleted(refusal) => Some(refusal),
            _ => None,
        }
    }
}

impl From<BringupError> for PathError {
    fn from(error: BringupError) -> Self {
        match &error {
            BringupError::Connect(refusal) if refusal.status.bare() == Status::CONNECT_INVALID_HOST => {
                Self::CutOff(error)
            }
            BringupError::Connect(refusal)
                if refusal.field == Some(ConnectField::SubsystemNqn) && refusal.status.do_not_retry() =>
            {
                Self::Deleted(error)
            }
            _ => Self::Bringup(error),
        }
    }
}

/// Task of a path, which ends when this is dropped.
pub(super) struct Job<T: 'static>(Option<Task<Result<T, PathError>>>);

impl<T> Job<T> {
    pub(super) const NONE: Self = Self(None);

    pub(super) fn start(handle: &Handle, work: impl Future<Output = Result<T, PathError>> + 'static) -> Self {
        Self(Some(handle.spawn(work)))
    }

    pub(super) fn is_running(&self) -> bool {
        self.0.is_some()
    }

    /// Returns the output once.
    pub(super) fn take(&mut self) -> Result<Option<T>, PathError> {
        self.0.take_if(|task| task.is_done()).and_then(|mut task| task.take_output()).transpose()
    }
}

impl<T> Drop for Job<T> {
    fn drop(&mut self) {
        if let Some(task) = self.0.take() {
            task.abort();
        }
    }
}

/// Connections to one controller.
pub(super) struct Association {
    pub(super) controller: Rc<Controller>,
    pub(super) queues: Vec<IoQueue>,
    pub(super) namespace: NamespaceFacts,
    pub(super) ana: AnaState,
    /// Time at which the state was read; `None` once the path is known to lead to the active path's target.
    pub(super) read_at: Option<Instant>,
    /// Question whether this path's target has a controller, and its answer.
    pub(super) probe: Job<(ControllerId, bool)>,
    pub(super) reread_pause: Duration,
    /// Set if state and size may have changed since the last reading began.
    pub(super) outdated: bool,
    reading: Job<(u64, AnaState)>,
}

impl Association {
    /// Connects, unless the target still has one of the `abandoned` controllers. Once they are gone, it
    /// drains their commands before it enables the new one (docs/reference/nvme.md, "Commands of earlier
    /// connections").
    pub(super) async fn open(
        handle: &Handle,
        tcp: &TcpHostOptions,
        options: &MultipathOptions,
        abandoned: &[ControllerId],
    ) -> Result<Self, PathError> {
        for id in abandoned {
            if has_controller(handle, tcp, *id).await? {
                return Err(PathError::EarlierController);
            }
        }
        let (controller, queues) = connect(handle, tcp).await?;
        let facts = controller.facts();
        let namespace = facts.namespaces.iter().find(|namespace| namespace.nsid == options.nsid);
        if let Some(uuid) = options.uuid
            && namespace.is_none_or(|namespace| namespace.uuid != Some(uuid))
        {
            return Err(PathError::Identity(Uuid::from_bytes(uuid)));
        }
        let namespace = namespace.ok_or(PathError::NoNamespace(options.nsid))?.clone();
        if queues.is_empty() || facts.transfer_bytes_max < options.transfer_bytes {
            return Err(PathError::Limits(options.transfer_bytes));
        }
        Ok(Self {
            ana: controller.ana_state(namespace.ana_group).await?,
            controller: Rc::new(controller),
            queues,
            namespace,
            read_at: Some(handle.now()),
            probe: Job::NONE,
            reread_pause: Duration::ZERO,
            outdated: false,
            reading: Job::NONE,
        })
    }

    pub(super) fn is_accessible(&self) -> bool {
        matches!(self.ana, AnaState::Optimized | AnaState::NonOptimized)
    }

    /// True if the path can take commands for the namespace that the host knows.
    pub(super) fn serves(&self, known: Option<&NamespaceFacts>) -> bool {
        let own = &self.namespace;
        self.is_accessible()
            && known.is_none_or(|known| {
                (own.uuid, own.block_shift) == (known.uuid, known.block_shift) && own.blocks >= known.blocks
            })
    }

    pub(super) fn is_current(&self) -> bool {
        !self.outdated && !self.reading.is_running()
    }

    /// Takes the path out of use until its state was read again, as Linux does (`nvme_failover_req` in
    /// drivers/nvme/host/multipath.c).
    pub(super) fn note_ana_error(&mut self) {
        if self.is_accessible() {
            (self.ana, self.outdated) = (AnaState::Change, true);
            self.reread_pause = (self.reread_pause * 2 + Duration::from_millis(1)).min(REREAD_PAUSE_MAX);
        }
    }

    /// Reads state and size after each event.
    pub(super) fn follow(&mut self, handle: &Handle) -> Result<Progress, PathError> {
        let read = self.reading.take()?;
        if let Some(read) = read {
            (self.namespace.blocks, self.ana) = read;
            self.read_at = Some(handle.now());
        }
        if !self.controller.take_events().events.is_empty() {
            (self.outdated, self.reread_pause) = (true, Duration::ZERO);
        }
        if !self.reading.is_running() && std::mem::take(&mut self.outdated) {
            let (controller, pause) = (Rc::clone(&self.controller), handle.sleep(self.reread_pause));
            let NamespaceFacts { nsid, ana_group, .. } = self.namespace;
            self.reading = Job::start(handle, async move {
                pause.await;
                match controller.blocks(nsid).await? {
                    0 => Err(PathError::NoNamespace(nsid)),
                    blocks => Ok((blocks, controller.ana_state(ana_group).await?)),
                }
            });
        }
        Ok(Progress::busy_if(read.is_some()))
    }
}
