//! Exports over NVMe/TCP: each volume is a subsystem with one namespace. A replica has another one, for its
//! peers.

mod calls;
mod listeners;
mod replicas;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use basalt_desired::DesiredReplica;
use basalt_ids::VolumeId;
use basalt_nvme_wire::log::AnaState;
use basalt_nvmf_target::{
    Clones, Hosts, Namespace, NamespaceIdentity, NewNamespace, Nsid, ReservationState, ReservationStore,
    Subsystem, SubsystemConfig, Target, TargetError,
};
use basalt_nvmf_transport::{ControllerIdRange, Nqn, NqnError};
use basalt_reactor::Handle;
use basalt_replica_wire::LocalFuture;
use thiserror::Error;

use self::replicas::Replicas;
use crate::exporter::{DRAIN_POLL, Export, ExportError, Exporter, ReplicaExport, ReplicaPath, Withdrawal};

pub use listeners::NvmeTcpListeners;

/// Model number of every volume's subsystem.
pub const MODEL: &str = "Basalt volume";
/// NQN of a volume, up to its id.
const NQN_PREFIX: &str = "nqn.2026-01.storage.basalt:volume:";

/// Reason why the target refuses an export.
#[derive(Debug, Error)]
enum Refusal {
    #[error("another subsystem of this node has the NQN {0}")]
    NqnTaken(Nqn),
    #[error("the target has reached its limit of subsystems")]
    TooMany,
    #[error("the target refused")]
    Name(#[from] NqnError),
    #[error("the target refused")]
    Target(#[source] TargetError),
}

impl From<TargetError> for Refusal {
    fn from(error: TargetError) -> Self {
        match error {
            TargetError::SubsystemExists(nqn) => Self::NqnTaken(nqn),
            TargetError::SubsystemLimit(_) => Self::TooMany,
            TargetError::NoSubsystem(_) | TargetError::Subsystem { .. } => Self::Target(error),
        }
    }
}

/// Exporter that serves volumes as subsystems of a [`Target`].
pub struct NvmeTcpExporter {
    handle: Handle,
    target: Arc<Target>,
    /// Subsystems of the volumes that are served.
    served: RefCell<BTreeMap<VolumeId, Arc<Subsystem>>>,
    replicas: Replicas,
    draining: Rc<Draining>,
}

/// Namespaces that were withdrawn and may still have I/O.
#[derive(Default)]
struct Draining(RefCell<BTreeMap<VolumeId, Vec<Arc<Namespace>>>>);

impl Draining {
    /// True once nothing of a withdrawn volume is in use.
    fn is_drained(&self, volume: VolumeId) -> bool {
        let mut draining = self.0.borrow_mut();
        let Some(namespaces) = draining.get_mut(&volume) else { return true };
        namespaces.retain(|namespace| Arc::strong_count(namespace) > 1);
        let over = namespaces.is_empty();
        if over {
            draining.remove(&volume);
        }
        over
    }
}

impl NvmeTcpExporter {
    /// An exporter whose volumes become subsystems of `target`.
    #[must_use]
    pub fn new(handle: &Handle, target: Arc<Target>) -> Self {
        Self {
            handle: handle.clone(),
            replicas: Replicas::new(handle, Arc::clone(&target)),
            target,
            served: RefCell::default(),
            draining: Rc::default(),
        }
    }

    fn serve(&self, export: Export) -> Result<(), Refusal> {
        let Export { volume, identity, allowed_hosts, attached, device, path, write_through, .. } = export;
        let nqn = Nqn::new(&identity.nqn)?;
        let hosts = Hosts { write_through, ..crate::hosts::nvme(&allowed_hosts, &attached)? };
        if self.subsystem(volume).is_some_and(|served| served.config().nqn == nqn) {
            self.target.set_hosts(&nqn, hosts)?;
            // The volume may have grown.
            self.target.note_resize();
            return self.refer(&nqn, path);
        }
        let config = SubsystemConfig {
            nqn: nqn.clone(),
            serial: String::from_utf8_lossy(&identity.serial).trim_end().to_owned(),
            model: MODEL.to_owned(),
            controller_ids: path.as_ref().map_or(ControllerIdRange::ALL, |path| {
                ControllerIdRange::part(path.slot, DesiredReplica::SLOTS)
            }),
        };
        let namespace = NewNamespace {
            nsid: Nsid(identity.nsid),
            identity: NamespaceIdentity { uuid: identity.uuid, nguid: identity.nguid },
            device,
            ana: if path.is_some() { AnaState::Inaccessible } else { AnaState::Optimized },
        };
        let subsystem = match path {
            Some(_) => self.target.add_replicated_subsystem(config, hosts, namespace)?,
            None => self.target.add_subsystem_with(config, hosts, namespace)?,
        };
        self.served.borrow_mut().insert(volume, subsystem);
        self.refer(&nqn, path)
    }

    fn refer(&self, nqn: &Nqn, path: Option<ReplicaPath>) -> Result<(), Refusal> {
        Ok(path.map_or(Ok(()), |path| self.target.set_referrals(nqn, path.referrals))?)
    }

    /// Names of the subsystem and the namespace of a volume that is served.
    fn namespace(&self, volume: VolumeId) -> Option<(Nqn, Nsid)> {
        let subsystem = self.subsystem(volume)?;
        Some((subsystem.config().nqn.clone(), subsystem.namespaces().first()?.nsid()))
    }

    /// Removes the subsystem of a volume. Its namespaces drain from then on.
    fn remove(&self, volume: VolumeId, reason: Withdrawal) -> Result<(), Refusal> {
        let served = self.served.borrow_mut().remove(&volume).map(|served| served.config().nqn.clone());
        let namespaces = match (reason, served) {
            (Withdrawal::ForNow, None) => return Ok(()),
            (Withdrawal::ForNow, Some(nqn)) => self.target.remove_subsystem(&nqn)?,
            (Withdrawal::Deleted, Some(nqn)) => self.target.delete_subsystem(&nqn),
            // After a restart: the NQN follows from the volume's id (docs/reference/volume-identity.md).
            (Withdrawal::Deleted, None) => {
                self.target.delete_subsystem(&Nqn::new(&format!("{NQN_PREFIX}{volume}"))?)
            }
        };
        self.draining.0.borrow_mut().entry(volume).or_default().extend(namespaces);
        Ok(())
    }

    fn subsystem(&self, volume: VolumeId) -> Option<Arc<Subsystem>> {
        self.served.borrow().get(&volume).cloned()
    }
}

impl Exporter for NvmeTcpExporter {
    fn export(&self, export: Export) -> Result<(), ExportError> {
        self.serve(export).map_err(ExportError::new)
    }

    fn is_draining(&self, volume: VolumeId) -> bool {
        self.subsystem(volume).is_some_and(|subsystem| subsystem.is_draining())
    }

    fn withdraw(&self, volume: VolumeId, reason: Withdrawal) -> LocalFuture<Result<(), ExportError>> {
        let removed = self.remove(volume, reason);
        let (handle, draining) = (self.handle.clone(), Rc::clone(&self.draining));
        Box::pin(async move {
            removed.map_err(ExportError::new)?;
            while !draining.is_drained(volume) {
                handle.sleep(DRAIN_POLL).await;
            }
            Ok(())
        })
    }

    fn refused_host(&self, volume: VolumeId) -> Option<String> {
        self.subsystem(volume)?.last_refused().map(|host| host.to_string())
    }

    fn clones(&self, volume: VolumeId) -> Option<String> {
        self.subsystem(volume)?.clones().first().map(Clones::to_string)
    }

    fn keep_reservations(&self, store: Arc<dyn ReservationStore>) {
        self.target.keep_reservations(store);
    }

    fn hand_over_reservation(&self, volume: VolumeId) -> Option<ReservationState> {
        Some(self.subsystem(volume)?.namespaces().first()?.hand_over_reservation())
    }

    fn take_over(&self, volume: VolumeId) -> Result<(), ExportError> {
        let Some((nqn, nsid)) = self.namespace(volume) else { return Ok(()) };
        self.target.take_over(&nqn, nsid).map_err(|error| ExportError::new(Refusal::from(error)))
    }

    fn stand_by(&self, volume: VolumeId) {
        if let Some((nqn, nsid)) = self.namespace(volume)
            && let Err(error) = self.target.set_ana(&nqn, nsid, AnaState::Inaccessible)
        {
            tracing::warn!(%volume, %error, "cannot report the path to hosts as inaccessible");
        }
    }

    fn hosts(&self, volume: VolumeId) -> Vec<String> {
        let hosts = self.subsystem(volume).map(|subsystem| subsystem.hosts()).unwrap_or_default();
        hosts.iter().map(|host| host.nqn.to_string()).collect()
    }

    fn silent_hosts(&self, volume: VolumeId) -> Vec<String> {
        let hosts = self.subsystem(volume).map(|subsystem| subsystem.silent_hosts()).unwrap_or_default();
        hosts.iter().map(Nqn::to_string).collect()
    }

    fn probe_hosts(&self, volume: VolumeId) {
        self.subsystem(volume).iter().for_each(|subsystem| subsystem.probe_hosts());
    }

    fn export_replica(&self, export: &ReplicaExport) -> Result<(), ExportError> {
        self.replicas.export(export).map_err(|error| ExportError::new(Refusal::from(error)))
    }

    fn withdraw_replica(&self, volume: VolumeId) {
        self.replicas.withdraw(volume);
    }
}
