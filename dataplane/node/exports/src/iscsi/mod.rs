//! Exports over iSCSI: a volume that asks for it is a target with one disk.
//!
//! The disk takes its device, its reservation and its initial access state from the volume's NVMe namespace,
//! so this exporter must come after the NVMe exporter.

mod forwarded;
mod portals;
mod relay;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use basalt_clock::Instant;
use basalt_desired::{DesiredNode, NodeReport, target_iqn};
use basalt_ids::{Epoch, VolumeId};
use basalt_iscsi::{Iqn, IqnError, Target, TargetConfig, TargetError};
use basalt_nvme_wire::log::AnaState;
use basalt_reactor::Handle;
use basalt_replica_wire::{ForwardAnswer, ForwardCall, LocalFuture};
use basalt_scsi::{AccessState, Identity, LogicalUnit, UnitConfig};
use thiserror::Error;

use self::portals::PortalListeners;
use self::relay::Relay;
use crate::exporter::{DRAIN_POLL, Export, ExportError, Exporter, ReplicaPath, Withdrawal};
use crate::nvme_tcp::MODEL;
use crate::transports::Transports;

/// Reason why a volume is not served by iSCSI.
#[derive(Debug, Error)]
enum Refusal {
    #[error("iSCSI waits for the volume's NVMe namespace")]
    NoNamespace,
    #[error("iSCSI waits for the last requests of the volume's earlier sessions")]
    Draining,
    #[error("the iSCSI target refused")]
    Name(#[from] IqnError),
    #[error("the iSCSI target refused")]
    Target(#[from] TargetError),
}

/// Exporter that serves volumes as iSCSI targets.
pub(crate) struct IscsiExporter {
    handle: Handle,
    transports: Transports,
    portals: RefCell<PortalListeners>,
    served: RefCell<BTreeMap<VolumeId, Served>>,
    withdrawn: Rc<Withdrawn>,
}

struct Served {
    target: Arc<Target>,
    disk: Arc<LogicalUnit>,
    path: Option<ReplicaPath>,
    /// Forwarder of reservation commands, while the path is a standby.
    relay: Option<Relay>,
}

impl Served {
    /// True if this node serves at `epoch` and holds its leases. Without them a successor may have changed
    /// the reservation, and a command that saves nothing would not notice.
    fn is_authority(&self, epoch: Epoch, now: Instant) -> bool {
        self.disk.access() == AccessState::Optimized
            && self.path.as_ref().is_some_and(|path| path.epoch == epoch && path.mirror.has_authority(now))
    }

    /// Starts, updates or stops the relay, according to the path and its access state. The commands of a
    /// relay that ends are repeated by their hosts.
    fn update_relay(&mut self, handle: &Handle) {
        let path = self.path.as_ref().filter(|_| self.disk.access() != AccessState::Optimized);
        if !self.relay.as_ref().zip(path).is_some_and(|(relay, path)| relay.update(path)) {
            let relay = path.map(|path| Relay::start(handle, path));
            self.disk.set_forwarder(relay.as_ref().map(Relay::forwarder));
            self.relay = relay;
        }
    }
}

/// Targets that were removed and may still have I/O. Each holds its volume open.
#[derive(Default)]
struct Withdrawn(RefCell<BTreeMap<VolumeId, Arc<Target>>>);

impl Withdrawn {
    fn is_draining(&self, volume: VolumeId) -> bool {
        let mut withdrawn = self.0.borrow_mut();
        withdrawn.retain(|_, target| target.is_draining());
        withdrawn.contains_key(&volume)
    }
}

impl IscsiExporter {
    pub(crate) fn new(handle: &Handle, transports: &Transports) -> Self {
        Self {
            handle: handle.clone(),
            transports: transports.clone(),
            portals: RefCell::default(),
            served: RefCell::default(),
            withdrawn: Rc::default(),
        }
    }

    fn serve(&self, export: &Export) -> Result<(), Refusal> {
        let Export { volume, identity, path, .. } = export;
        if !export.iscsi {
            return self.remove(*volume, Withdrawal::ForNow);
        }
        let mut access = crate::hosts::iscsi(&export.allowed_hosts, &export.attached)?;
        access.write_through = export.write_through;
        if let Some(served) = self.served.borrow_mut().get_mut(volume) {
            served.target.set_access(access);
            served.disk.set_other_groups(other_groups(export));
            served.path.clone_from(path);
            served.update_relay(&self.handle);
            return Ok(());
        }
        if self.withdrawn.is_draining(*volume) {
            return Err(Refusal::Draining);
        }
        let namespaces =
            self.transports.target.subsystem(&identity.nqn).map(|subsystem| subsystem.namespaces());
        let namespace = namespaces.iter().flat_map(|all| all.first()).next().ok_or(Refusal::NoNamespace)?;
        let group = port_group(path.as_ref().map_or(0, |path| path.slot));
        let disk = LogicalUnit::new(UnitConfig {
            identity: Identity {
                uuid: identity.nguid,
                serial: String::from_utf8_lossy(&identity.serial).trim_end().to_owned(),
                model: MODEL.to_owned(),
            },
            device: Arc::clone(namespace.device()),
            reservations: Arc::clone(namespace.reservations()),
            port_group: group,
            access: if namespace.ana() == AnaState::Optimized {
                AccessState::Optimized
            } else {
                AccessState::Standby
            },
        });
        disk.set_other_groups(other_groups(export));
        let name = Iqn::new(&target_iqn(*volume))?;
        let config = TargetConfig { name, disks: vec![Arc::clone(&disk)], portal_group: group };
        let target = self.transports.iscsi.add(config, access)?;
        let mut served = Served { target, disk, path: path.clone(), relay: None };
        served.update_relay(&self.handle);
        self.served.borrow_mut().insert(*volume, served);
        Ok(())
    }

    /// Removes the target of a volume. It drains from then on.
    fn remove(&self, volume: VolumeId, reason: Withdrawal) -> Result<(), Refusal> {
        let name = Iqn::new(&target_iqn(volume))?;
        let removed = match reason {
            Withdrawal::ForNow => self.transports.iscsi.remove(&name),
            Withdrawal::Deleted => self.transports.iscsi.delete(&name),
        };
        self.served.borrow_mut().remove(&volume);
        self.withdrawn.0.borrow_mut().extend(removed.map(|target| (volume, target)));
        Ok(())
    }

    /// Changes the access state of a volume's disk.
    fn switch(&self, volume: VolumeId, change: impl FnOnce(&LogicalUnit)) {
        if let Some(served) = self.served.borrow_mut().get_mut(&volume) {
            change(&served.disk);
            served.update_relay(&self.handle);
        }
    }

    fn with<T>(&self, volume: VolumeId, work: impl FnOnce(&Served) -> T) -> Option<T> {
        self.served.borrow().get(&volume).map(work)
    }
}

/// Identifier of the port group, of its one port and of the portal group of a path.
fn port_group(slot: u8) -> u16 {
    u16::from(slot) + 1
}

/// Port groups of the other nodes. Windows takes a disk whose groups all have one state for symmetric, and
/// sends I/O down every path (`DsmpParseTargetPortGroupsInformation` of its sample driver msdsm).
fn other_groups(export: &Export) -> Vec<(u16, AccessState)> {
    let state = |is_target| if is_target { AccessState::Optimized } else { AccessState::Standby };
    let peers = export.path.iter().flat_map(|path| &path.peers);
    peers.map(|peer| (port_group(peer.slot), state(peer.is_target))).collect()
}

fn texts(names: Option<Vec<Iqn>>) -> Vec<String> {
    names.iter().flatten().map(Iqn::to_string).collect()
}

impl Exporter for IscsiExporter {
    fn export(&self, export: Export) -> Result<(), ExportError> {
        self.serve(&export).map_err(ExportError::new)
    }

    fn is_optional(&self) -> bool {
        true
    }

    fn is_draining(&self, volume: VolumeId) -> bool {
        self.withdrawn.is_draining(volume)
            || self.with(volume, |served| served.target.is_draining()) == Some(true)
    }

    fn withdraw(&self, volume: VolumeId, reason: Withdrawal) -> LocalFuture<Result<(), ExportError>> {
        let removed = self.remove(volume, reason);
        let (handle, withdrawn) = (self.handle.clone(), Rc::clone(&self.withdrawn));
        Box::pin(async move {
            removed.map_err(ExportError::new)?;
            while withdrawn.is_draining(volume) {
                handle.sleep(DRAIN_POLL).await;
            }
            Ok(())
        })
    }

    fn refused_host(&self, volume: VolumeId) -> Option<String> {
        self.with(volume, |served| served.target.last_refused())?.map(|name| name.to_string())
    }

    fn take_over(&self, volume: VolumeId) -> Result<(), ExportError> {
        self.switch(volume, LogicalUnit::take_over);
        Ok(())
    }

    fn stand_by(&self, volume: VolumeId) {
        self.switch(volume, |disk| disk.set_access(AccessState::Standby));
    }

    fn hosts(&self, volume: VolumeId) -> Vec<String> {
        texts(self.with(volume, |served| served.target.initiators()))
    }

    fn silent_hosts(&self, volume: VolumeId) -> Vec<String> {
        texts(self.with(volume, |served| served.target.silent_initiators()))
    }

    fn probe_hosts(&self, volume: VolumeId) {
        self.with(volume, |served| served.target.probe_initiators());
    }

    fn run_forwarded(
        &self,
        volume: VolumeId,
        epoch: Epoch,
        call: &ForwardCall,
    ) -> Option<LocalFuture<ForwardAnswer>> {
        let (all, now) = (self.served.borrow(), self.handle.precise_now());
        let served = all.get(&volume).filter(|served| served.is_authority(epoch, now))?;
        forwarded::run(&self.handle, now, &served.target, &served.disk, call.clone())
    }

    fn reconcile(&self, desired: &DesiredNode) -> Instant {
        self.portals.borrow_mut().reconcile(&self.handle, &self.transports, desired)
    }

    fn report(&self, report: &mut NodeReport) {
        let (portals, served) = (self.portals.borrow(), self.served.borrow());
        report.portals = portals.addresses();
        report.problems.extend(portals.problems());
        for volume in &mut report.volumes {
            if !volume.paths.is_empty() && served.contains_key(&volume.id) {
                volume.portals.clone_from(&report.portals);
            }
        }
    }
}
