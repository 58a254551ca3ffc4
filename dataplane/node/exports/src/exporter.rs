//! Interface between the agent and one protocol.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use basalt_bdev::BlockDevice;
use basalt_clock::Instant;
use basalt_desired::{AllowedHosts, AttachedHosts, DesiredNode, NodeReport, Tombstone};
use basalt_device_nvmf::{LinkSecret, RemoteReplica};
use basalt_ids::{Epoch, ReplicaId, VolumeId};
use basalt_lvol::layout::VolumeIdentity;
use basalt_mirror::MirrorDevice;
use basalt_nvmf_target::{ReservationState, ReservationStore};
use basalt_nvmf_transport::Endpoint;
use basalt_reactor::SocketError;
use basalt_replica_wire::{ForwardAnswer, ForwardCall, LocalFuture, Responder};
use thiserror::Error;

/// Polling interval while a withdrawn volume, or a host that has lost its access, drains.
pub const DRAIN_POLL: Duration = Duration::from_millis(1);

/// Volume to be served, described for all protocols. Each exporter uses the fields that it needs.
#[derive(Clone)]
pub struct Export {
    /// Id of the volume.
    pub volume: VolumeId,
    /// Names and numbers by which hosts recognise the volume (docs/reference/volume-identity.md).
    pub identity: VolumeIdentity,
    /// Export by iSCSI, in addition to NVMe.
    pub iscsi: bool,
    /// Force Unit Access for every write of every host.
    pub write_through: bool,
    /// Hosts that may connect.
    pub allowed_hosts: AllowedHosts,
    /// Attached hosts and those of Secrets, which may connect too.
    pub attached: AttachedHosts,
    /// Device of the volume, with its layers. An exporter goes on using the device of the first export. Each
    /// reactor that serves it opens it.
    pub device: Arc<dyn BlockDevice>,
    /// Local path to a replicated volume. Such an export is a standby until
    /// [`Exporter::take_over`].
    pub path: Option<ReplicaPath>,
}

/// One of several paths to a volume.
#[derive(Clone)]
pub struct ReplicaPath {
    /// Number of the path, below [`basalt_desired::DesiredReplica::SLOTS`].
    pub slot: u8,
    /// Addresses of the other paths.
    pub referrals: Vec<Endpoint>,
    /// The other paths; none while the node knows that its desired state is outdated.
    pub peers: Vec<PeerPath>,
    /// Epoch of the target.
    pub epoch: Epoch,
    /// Replica of the target, if that is among [`ReplicaPath::peers`].
    pub target: Option<RemoteReplica>,
    /// The volume without its layers, which knows whether this node's mirror holds its leases.
    pub mirror: Arc<MirrorDevice>,
}

/// Path to a volume through another node.
#[derive(Clone, Copy, Debug)]
pub struct PeerPath {
    /// Number of the path.
    pub slot: u8,
    /// True if the control plane has named its node as the target.
    pub is_target: bool,
}

/// Replica of a volume or snapshot that is exported to other nodes.
pub struct ReplicaExport {
    /// Volume or snapshot.
    pub volume: VolumeId,
    /// Id of the replica.
    pub replica: ReplicaId,
    /// Secret that peers must know.
    pub secret: LinkSecret,
    /// Member or holder that answers them.
    pub responder: Rc<dyn Responder>,
    /// Receiver of the commands that standbys forward.
    pub forwarded: ForwardHandler,
}

/// Receiver of a standby's calls, each with the epoch of its association.
pub type ForwardHandler = Rc<dyn Fn(Epoch, ForwardCall) -> LocalFuture<ForwardAnswer>>;

/// Error of an exporter.
#[derive(Debug, Error)]
#[error(transparent)]
pub struct ExportError(Box<dyn std::error::Error + Send + Sync>);

impl ExportError {
    /// Wraps an error of the exporter.
    pub fn new(error: impl std::error::Error + Send + Sync + 'static) -> Self {
        Self(Box::new(error))
    }
}

/// Reason why a volume is withdrawn.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Withdrawal {
    /// The volume may be served again, here or elsewhere: its hosts keep trying.
    ForNow,
    /// The deletion of the volume is committed: its hosts are told to give it up, and so are those that come
    /// later.
    Deleted,
}

impl Withdrawal {
    /// Reason that a tombstone gives. A volume outlives the deletion of one replica.
    #[must_use]
    pub fn of(tombstone: &Tombstone) -> Self {
        if tombstone.replica.is_some() { Self::ForNow } else { Self::Deleted }
    }
}

/// One protocol by which hosts reach volumes. Every exporter is told of every volume. All methods run on the
/// agent's reactor and must not block.
pub trait Exporter {
    /// Serves a volume. For one that is served, applies who may connect, and tells its hosts if it has grown.
    /// Idempotent.
    ///
    /// # Errors
    /// The exporter's own reason; the volume is served as before, or not at all.
    fn export(&self, export: Export) -> Result<(), ExportError>;

    /// True for an exporter that serves only some volumes. A volume that only such exporters accept does not
    /// count as served.
    fn is_optional(&self) -> bool {
        false
    }

    /// True while a host that [`Exporter::export`] has cut off may still have a request in flight.
    fn is_draining(&self, volume: VolumeId) -> bool;

    /// Stops serving a volume. Ends once no host reaches it and its last request has ended. Idempotent.
    fn withdraw(&self, volume: VolumeId, reason: Withdrawal) -> LocalFuture<Result<(), ExportError>>;

    /// Name of the host that a volume refused last because it is not among the allowed ones. `None` if there
    /// was none, or if it has been allowed since.
    fn refused_host(&self, volume: VolumeId) -> Option<String> {
        let _: VolumeId = volume;
        None
    }

    /// Warning about hosts of a volume that were cloned with their host identifier.
    fn clones(&self, volume: VolumeId) -> Option<String> {
        let _: VolumeId = volume;
        None
    }

    /// Sets the store for the reservations of all volumes that are exported later. Does
    /// nothing for a protocol without reservations.
    fn keep_reservations(&self, store: Arc<dyn ReservationStore>) {
        drop(store);
    }

    /// Returns the reservation of a volume that is about to be withdrawn. Hosts cannot change it any more.
    fn hand_over_reservation(&self, volume: VolumeId) -> Option<ReservationState> {
        let _: VolumeId = volume;
        None
    }

    /// Reloads the reservation of a replicated volume, and tells hosts to use this path. Does nothing for
    /// a protocol without path states.
    ///
    /// # Errors
    /// The exporter's own reason; the path stays a standby.
    fn take_over(&self, volume: VolumeId) -> Result<(), ExportError> {
        let _: VolumeId = volume;
        Ok(())
    }

    /// Tells the hosts of a replicated volume to use another path, or to wait.
    fn stand_by(&self, volume: VolumeId) {
        let _: VolumeId = volume;
    }

    /// Names of the hosts that are connected to a volume.
    fn hosts(&self, volume: VolumeId) -> Vec<String> {
        let _: VolumeId = volume;
        Vec::new()
    }

    /// Names of the connected hosts that do not respond.
    fn silent_hosts(&self, volume: VolumeId) -> Vec<String> {
        let _: VolumeId = volume;
        Vec::new()
    }

    /// Probes the hosts of a volume ahead of their next keep-alive.
    fn probe_hosts(&self, volume: VolumeId) {
        let _: VolumeId = volume;
    }

    /// Exports a replica to other nodes, or updates the key of one that is exported. Does nothing for a
    /// protocol that nodes do not speak.
    ///
    /// # Errors
    /// The exporter's own reason.
    fn export_replica(&self, export: &ReplicaExport) -> Result<(), ExportError> {
        let _: &ReplicaExport = export;
        Ok(())
    }

    /// Ends the connections of other nodes to a replica. Idempotent.
    fn withdraw_replica(&self, volume: VolumeId) {
        let _: VolumeId = volume;
    }

    /// Starts a command that a standby has forwarded at `epoch`. Returns `None` to refuse it.
    fn run_forwarded(
        &self,
        volume: VolumeId,
        epoch: Epoch,
        call: &ForwardCall,
    ) -> Option<LocalFuture<ForwardAnswer>> {
        let _: (VolumeId, Epoch, &ForwardCall) = (volume, epoch, call);
        None
    }

    /// Opens and closes the exporter's own listeners or sockets. Returns the latest time for the next call.
    fn reconcile(&self, desired: &DesiredNode) -> Instant {
        let _: &DesiredNode = desired;
        Instant::FAR_FUTURE
    }

    /// Adds the exporter's addresses, sockets and problems to a report.
    fn report(&self, report: &mut NodeReport) {
        let _: &mut NodeReport = report;
    }

    /// Ready once the exporter has something new to report.
    fn poll_changed(&self, context: &Context<'_>) -> Poll<()> {
        let _: &Context<'_> = context;
        Poll::Pending
    }

    /// Transport by which each of the exporter's sockets reaches its volume.
    fn socket_transports(&self) -> BTreeMap<VolumeId, &'static str> {
        BTreeMap::new()
    }
}

/// TCP listeners of the node's NVMe target.
pub trait Listeners {
    /// Listens on `bind` and tells hosts to connect to `advertise` (port 0: the bound port). Returns the
    /// address that hosts are told. Idempotent.
    ///
    /// # Errors
    /// The cause.
    fn listen(&self, bind: SocketAddr, advertise: SocketAddr) -> Result<SocketAddr, SocketError>;

    /// Stops listening; connections stay.
    fn unlisten(&self, bind: SocketAddr);
}
