//! All exporters of a node, as one.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::future::ready;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll};

use basalt_bdev::{BlockDevice, LimitCounts, LimitedDevice, WriteHolds};
use basalt_clock::{Instant, planted};
use basalt_desired::{DesiredNode, DesiredVolume, NodeReport, Problem, Reason, VolumeReport};
use basalt_device_nvmf::LinkSecret;
use basalt_ids::{ReplicaId, VolumeId};
use basalt_nvmf_host::Route;
use basalt_reactor::Handle;
use basalt_replica_wire::{ForwardAnswer, Responder};
use futures::future::join_all;

use crate::clones::CloneWarnings;
use crate::exporter::{DRAIN_POLL, Export, ExportError, Exporter, ForwardHandler, ReplicaExport, Withdrawal};
use crate::iscsi::IscsiExporter;
use crate::limits::{Limiters, Site};
use crate::rdma::RdmaExporter;
use crate::refusals::Refusals;
use crate::reservations::Reservations;
use crate::sockets::{SocketExporter, unopened};
use crate::transports::Transports;

/// Exporters of a node, and the reservations that they share. Lives on the agent's reactor.
pub struct Exports {
    handle: Handle,
    exporters: Vec<Rc<dyn Exporter>>,
    /// Source of the routes to other nodes. It is among the exporters too.
    rdma: Option<Rc<RdmaExporter>>,
    reservations: Arc<Reservations>,
    limiters: Rc<Limiters>,
    holds: RefCell<WriteHolds>,
    refusals: RefCell<Refusals>,
    clones: RefCell<CloneWarnings>,
}

impl Exports {
    /// Takes the exporters of the process, and adds those for `transports` after them. `stored` is the
    /// desired state with which the node starts.
    #[must_use]
    pub fn new(
        handle: &Handle,
        mut exporters: Vec<Rc<dyn Exporter>>,
        transports: Option<&Transports>,
        stored: Option<&DesiredNode>,
    ) -> Self {
        let reservations = Arc::<Reservations>::default();
        if let Some(stored) = stored {
            reservations.commit(stored.reservations.clone(), stored);
        }
        let limiters = Rc::<Limiters>::default();
        let rdma = transports.map(|transports| {
            let rdma = Rc::new(RdmaExporter::new(handle, transports));
            exporters.push(Rc::clone(&rdma) as _);
            exporters.push(Rc::new(IscsiExporter::new(handle, transports)));
            exporters.push(Rc::new(SocketExporter::new(
                handle,
                transports,
                Rc::clone(&rdma),
                Rc::clone(&limiters),
            )));
            rdma
        });
        for exporter in &exporters {
            exporter.keep_reservations(Arc::clone(&reservations) as _);
        }
        let (holds, refusals, clones) = Default::default();
        Self { handle: handle.clone(), exporters, rdma, reservations, limiters, holds, refusals, clones }
    }

    /// Store of the hosts' reservations.
    #[must_use]
    pub fn reservations(&self) -> &Reservations {
        &self.reservations
    }

    /// Reconciles I/O limits, listeners and sockets, without waiting. Returns the latest time for the
    /// next call. `volumes` must include each volume that has changed, or that is yet to be exported.
    pub fn reconcile(&self, desired: &DesiredNode, volumes: &[Arc<DesiredVolume>]) -> Instant {
        self.holds.borrow_mut().expire(self.handle.now());
        self.limiters.reconcile(self.handle.now(), volumes);
        self.exporters.iter().map(|exporter| exporter.reconcile(desired)).min().unwrap_or(Instant::FAR_FUTURE)
    }

    /// Ready once a reservation or the report of an exporter has changed.
    pub fn poll_changed(&self, context: &Context<'_>) -> Poll<()> {
        // All are polled, so that each registers the waker and clears its flag.
        let mut changed = self.reservations.poll(context).is_ready();
        for exporter in &self.exporters {
            changed |= exporter.poll_changed(context).is_ready();
        }
        if changed { Poll::Ready(()) } else { Poll::Pending }
    }

    /// Serves a volume through every exporter. Returns the first refusal if the volume is served in spite of
    /// it.
    ///
    /// # Errors
    /// The first refusal, if no exporter serves the volume except optional ones.
    pub fn export(&self, export: &Export) -> Result<Option<Problem>, Problem> {
        let limiter = self.limiters.get(export.volume, Site::Target);
        let device: Arc<dyn BlockDevice> = Arc::new(LimitedDevice::new(Arc::clone(&export.device), limiter));
        let (mut is_served, mut refusal) = (false, None);
        for exporter in &self.exporters {
            match exporter.export(Export { device: Arc::clone(&device), ..export.clone() }) {
                Ok(()) => is_served |= !exporter.is_optional(),
                Err(error) => refusal = refusal.or(Some(export_problem(&error))),
            }
        }
        match refusal {
            Some(problem) if !is_served => Err(problem),
            refusal => Ok(refusal),
        }
    }

    /// Stops serving a volume. All exporters begin during this call, so a host that still writes through one
    /// of them holds no other one open. The future ends when all have drained.
    pub fn withdraw(
        &self,
        volume: VolumeId,
        reason: Withdrawal,
    ) -> impl Future<Output = Result<(), Problem>> + use<> {
        let ended = join_all(self.exporters.iter().map(|exporter| exporter.withdraw(volume, reason)));
        async { ended.await.into_iter().collect::<Result<(), _>>().map_err(|error| export_problem(&error)) }
    }

    /// True while a host that has lost its access may still have a request in flight.
    #[must_use]
    pub fn is_draining(&self, volume: VolumeId) -> bool {
        self.exporters.iter().any(|exporter| exporter.is_draining(volume))
            && !planted!("attachment-confirmed-before-drain")
    }

    /// Waits until [`Self::is_draining`] is false.
    pub async fn drain(&self, volume: VolumeId) {
        while self.is_draining(volume) {
            self.handle.sleep(DRAIN_POLL).await;
        }
    }

    /// Freezes the reservation of an unreplicated volume, and holds it for the mirror that will serve it.
    pub fn hand_over_reservation(&self, volume: VolumeId, namespace: [u8; 16]) {
        if let Some(state) = self.exporters.iter().find_map(|exporter| exporter.hand_over_reservation(volume))
        {
            self.reservations.inherit(namespace, &state);
        }
    }

    /// Makes this node's path to a replicated volume the one that hosts use.
    ///
    /// # Errors
    /// The first refusal.
    pub fn take_over(&self, volume: VolumeId) -> Result<(), Problem> {
        let result = self.exporters.iter().try_for_each(|exporter| exporter.take_over(volume));
        result.map_err(|error| export_problem(&error))
    }

    /// Makes this node's path to a replicated volume a standby, and forgets its reservation.
    pub fn stand_by(&self, volume: VolumeId) {
        self.exporters.iter().for_each(|exporter| exporter.stand_by(volume));
        self.reservations.forget(volume);
    }

    /// Probes the hosts of a volume ahead of their next keep-alive.
    pub fn probe_hosts(&self, volume: VolumeId) {
        self.exporters.iter().for_each(|exporter| exporter.probe_hosts(volume));
    }

    /// Names of the hosts that are connected to a volume.
    pub fn hosts(&self, volume: VolumeId) -> impl Iterator<Item = String> {
        self.exporters.iter().flat_map(move |exporter| exporter.hosts(volume))
    }

    /// Names of the connected hosts that do not respond.
    #[must_use]
    pub fn silent_hosts(&self, volume: VolumeId) -> BTreeSet<String> {
        self.exporters.iter().flat_map(|exporter| exporter.silent_hosts(volume)).collect()
    }

    /// Exports a replica or snapshot to the nodes that know `secret`.
    ///
    /// # Errors
    /// The first refusal.
    pub fn export_replica(
        &self,
        volume: VolumeId,
        replica: ReplicaId,
        secret: LinkSecret,
        responder: Rc<dyn Responder>,
    ) -> Result<(), Problem> {
        let export =
            ReplicaExport { volume, replica, secret, responder, forwarded: self.forward_handler(volume) };
        let result = self.exporters.iter().try_for_each(|exporter| exporter.export_replica(&export));
        result.map_err(|error| export_problem(&error))
    }

    /// Disconnects all other nodes from a replica or snapshot.
    pub fn withdraw_replica(&self, volume: VolumeId) {
        self.exporters.iter().for_each(|exporter| exporter.withdraw_replica(volume));
    }

    /// Routes to another node's RDMA addresses; none unless this node listens by RDMA too.
    #[must_use]
    pub fn rdma_routes(&self, addresses: &[SocketAddr]) -> Vec<Route> {
        self.rdma.as_ref().map(|rdma| rdma.routes(addresses)).unwrap_or_default()
    }

    /// Transport by which each socket currently reaches its volume: `local`, `rdma` or `tcp`.
    #[must_use]
    pub fn socket_transports(&self) -> BTreeMap<VolumeId, &'static str> {
        self.exporters.iter().flat_map(|exporter| exporter.socket_transports()).collect()
    }

    /// Limits and counters of the volumes that have I/O limits or were throttled.
    #[must_use]
    pub fn limit_counts(&self) -> BTreeMap<VolumeId, LimitCounts> {
        self.limiters.counts()
    }

    /// Begins a write hold, as [`WriteHolds::begin`]. It also covers exports that are made meanwhile.
    pub fn hold_writes(&self, token: &str, volumes: &[VolumeId]) -> Option<u64> {
        let limiters = volumes.iter().map(|volume| self.limiters.get(*volume, Site::Target)).collect();
        self.holds.borrow_mut().begin(self.handle.precise_now(), token, self.handle.random_u64(), limiters)
    }

    /// Ends a write hold, as [`WriteHolds::end`].
    pub fn resume_writes(&self, token: &str) -> Option<u64> {
        self.holds.borrow_mut().end(self.handle.precise_now(), token)
    }

    /// Adds refused hosts, and warnings about cloned hosts, to reports. Forgets those of all other
    /// volumes, so `reports` must include each volume whose last report had one.
    pub fn report_hosts(&self, reports: &mut [VolumeReport]) {
        let (mut refusals, mut clones, now) =
            (self.refusals.borrow_mut(), self.clones.borrow_mut(), self.handle.now());
        let refused = |id| self.exporters.iter().find_map(|exporter| exporter.refused_host(id));
        refusals.update(now, reports.iter().map(|report| report.id), refused);
        clones.retain(|id| reports.iter().any(|report| report.id == id));
        for report in reports {
            report.refused_host = refusals.of(report.id).cloned();
            if report.shortfall.is_none() {
                let found = self.exporters.iter().find_map(|exporter| exporter.clones(report.id));
                report.shortfall = clones.update(now, report.id, found);
            }
        }
    }

    /// Adds addresses, sockets, problems and uncommitted reservations to a report whose volumes are complete.
    pub fn report(&self, desired: &DesiredNode, report: &mut NodeReport) {
        report.reservations = self.reservations.uncommitted();
        report.sockets = desired.sockets.iter().map(|socket| unopened(socket.volume)).collect();
        self.exporters.iter().for_each(|exporter| exporter.report(report));
    }

    /// Receiver of the calls that the standbys of a volume make. It is stored inside an exporter, so its
    /// references are weak.
    fn forward_handler(&self, volume: VolumeId) -> ForwardHandler {
        let exporters: Vec<_> = self.exporters.iter().map(Rc::downgrade).collect();
        Rc::new(move |epoch, call| {
            let answer =
                exporters.iter().find_map(|weak| weak.upgrade()?.run_forwarded(volume, epoch, &call));
            answer.unwrap_or_else(|| Box::pin(ready(ForwardAnswer::NotServing)))
        })
    }
}

fn export_problem(error: &ExportError) -> Problem {
    let cause = std::error::Error::source(error).map(|source| format!(": {source}")).unwrap_or_default();
    Problem::new(Reason::ExportFailed, format!("{error}{cause}"))
}

impl fmt::Debug for Exports {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Exports").field("exporters", &self.exporters.len()).finish_non_exhaustive()
    }
}
