//! One attempt to reach a volume: each path in turn, until one is safe to use.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::Context;
use basalt_initiator::Attach;
use basalt_nvme_wire::pdu::Digests;
use basalt_nvme_wire::{ConnectField, Status};
use basalt_nvmf_host::{BringupError, HostOptions};
use basalt_nvmf_tcp::host::{Controller, IoQueue, TcpHostOptions, connect, has_controller};
use basalt_nvmf_transport::{ControllerId, HostId, Nqn};
use basalt_reactor::Handle;
use uuid::Uuid;

use super::request::NSID;
use crate::kernel::{DEPTH, Geometry, TRANSFER_BYTES_MAX};

/// Keep alive timeout, as Linux's default. A silent target is noticed after one and a half of it.
const KEEP_ALIVE: Duration = Duration::from_secs(5);

/// Returns the host's settings for a volume, or says which name is invalid.
pub(crate) fn host_options(attach: &Attach) -> anyhow::Result<HostOptions> {
    let subsystem = Nqn::new(&attach.nqn).context("nqn is invalid")?;
    let host = Nqn::new(&attach.host_nqn).context("hostNqn is invalid")?;
    let defaults = HostOptions::new(subsystem, host, HostId(attach.host_id.into_bytes()));
    Ok(HostOptions { io_queue_entries: DEPTH + 1, keep_alive: KEEP_ALIVE, ..defaults })
}

/// Addresses of a volume, and the conditions under which one may be used.
#[derive(Clone)]
pub(super) struct Dial {
    pub(super) host: HostOptions,
    pub(super) uuid: Uuid,
    pub(super) paths: Vec<SocketAddr>,
    /// Geometry that the device relies on.
    pub(super) geometry: Option<Geometry>,
    /// Controllers that were left with writes in flight. The network may still deliver those, over newer data, so a target that has one of
    /// them is not used. Once it is gone, the target drains its commands before it enables the next (docs/nvme.md, "Commands of earlier connections").
    pub(super) abandoned: Vec<(SocketAddr, ControllerId)>,
}

/// Connections to one controller.
pub(super) struct Association {
    pub(super) address: SocketAddr,
    pub(super) controller: Controller,
    pub(super) queue: IoQueue,
    pub(super) geometry: Geometry,
}

/// Failure of all paths.
#[derive(Default)]
pub(super) struct NoPath {
    pub(super) causes: Vec<String>,
    /// Set if a target said that the host is cut off or the volume deleted.
    pub(super) is_final: bool,
}

#[derive(Debug, thiserror::Error)]
enum PathError {
    #[error(transparent)]
    Bringup(BringupError),
    #[error("the target does not let this node in: the volume is not published to it")]
    CutOff,
    #[error("the volume was deleted")]
    Deleted,
    #[error("the target has not ended the earlier connection yet")]
    EarlierController,
    #[error("the subsystem has no namespace with the UUID {0}")]
    Identity(Uuid),
    #[error("the volume is smaller than its device, or has another block size")]
    Geometry,
    #[error("the controller does not take {DEPTH} commands of {TRANSFER_BYTES_MAX} bytes")]
    Limits,
}

impl From<BringupError> for PathError {
    fn from(error: BringupError) -> Self {
        match &error {
            BringupError::Connect(refusal) if refusal.status.bare() == Status::CONNECT_INVALID_HOST => {
                Self::CutOff
            }
            BringupError::Connect(refusal)
                if refusal.field == Some(ConnectField::SubsystemNqn) && refusal.status.do_not_retry() =>
            {
                Self::Deleted
            }
            _ => Self::Bringup(error),
        }
    }
}

impl Dial {
    /// Tries every path once, after `pause`.
    pub(super) async fn attempt(self, handle: Handle, pause: Duration) -> Result<Association, NoPath> {
        handle.sleep(pause).await;
        let mut failed = NoPath::default();
        for address in &self.paths {
            match self.try_path(&handle, *address).await {
                Ok(association) => return Ok(association),
                Err(error) => {
                    failed.is_final |= matches!(error, PathError::CutOff | PathError::Deleted);
                    failed.causes.push(format!("{address}: {error}"));
                }
            }
        }
        Err(failed)
    }

    async fn try_path(&self, handle: &Handle, address: SocketAddr) -> Result<Association, PathError> {
        let options = TcpHostOptions { address, host: self.host.clone(), digests: Digests::default() };
        // Asked at every address, since a target may have several.
        for (_, id) in &self.abandoned {
            if has_controller(handle, &options, *id).await? {
                return Err(PathError::EarlierController);
            }
        }
        let (controller, mut queues) = connect(handle, &options).await?;
        let facts = controller.facts();
        let namespace =
            facts.namespaces.iter().find(|one| one.nsid == NSID && one.uuid == Some(self.uuid.into_bytes()));
        let namespace = namespace.ok_or(PathError::Identity(self.uuid))?;
        let geometry = Geometry { bytes: namespace.bytes(), block_shift: namespace.block_shift };
        if self
            .geometry
            .is_some_and(|known| known.block_shift != geometry.block_shift || known.bytes > geometry.bytes)
        {
            return Err(PathError::Geometry);
        }
        let suffices = facts.transfer_bytes_max >= TRANSFER_BYTES_MAX && facts.queue_entries_max > DEPTH;
        let queue = queues.pop().filter(|_| suffices).ok_or(PathError::Limits)?;
        Ok(Association { address, controller, queue, geometry })
    }
}
