//! Links from a mirror to its replicas.

use std::cell::RefCell;
use std::future::ready;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::time::Duration;

use basalt_clock::Instant;
use basalt_desired::DesiredVolume;
use basalt_exports::Exports;
use basalt_ids::{ReplicaId, VolumeId};
use basalt_reactor::Handle;
use basalt_replica::LocalLink;
use basalt_replica_wire::{CallError, Dialer, Link, LocalFuture, Session};
use futures::TryFutureExt;

use super::replicas::Replicas;
use super::spec::ReplicaSpec;
use super::verdicts::Verdicts;

/// Flap damping: after so many links to one replica within [`FLAP_WINDOW`], the next is by TCP. A fabric may
/// accept connections and still lose data.
const FLAPS_MAX: usize = 3;
const FLAP_WINDOW: Duration = Duration::from_secs(120);

/// Dialer of one volume: direct for the replica on this node, RDMA or TCP for the others. Addresses are those
/// of the newest desired state.
pub(super) struct NodeDialer {
    pub(super) handle: Handle,
    /// Weak, like `replicas`, so that the tasks of a mirror keep no pool open when the agent is gone.
    pub(super) exports: Weak<Exports>,
    pub(super) replicas: Weak<Replicas>,
    pub(super) spec: Rc<RefCell<Arc<DesiredVolume>>>,
    /// Recent links for which RDMA was tried.
    pub(super) links: Rc<RefCell<Vec<(ReplicaId, Instant)>>>,
    pub(super) verdicts: Rc<Verdicts>,
}

impl Dialer for NodeDialer {
    fn dial(&self, replica: ReplicaId, session: Session) -> LocalFuture<Result<Rc<dyn Link>, CallError>> {
        let volume = self.spec.borrow();
        let (Some(exports), Some(replicas), Some(spec)) =
            (self.exports.upgrade(), self.replicas.upgrade(), ReplicaSpec::of(&volume))
        else {
            return Box::pin(ready(Err(CallError::NotReady)));
        };
        if replica == spec.local.id {
            return Box::pin(ready(local_link(&replicas, volume.id, replica, session)));
        }
        let peer = spec.replication.replicas.iter().find(|peer| peer.id == replica);
        let Some((peer, mut remote)) = peer.and_then(|peer| Some((peer, spec.remote(peer, &exports)?)))
        else {
            return Box::pin(ready(Err(CallError::NotReady)));
        };
        let (handle, links) = (self.handle.clone(), Rc::clone(&self.links));
        links.borrow_mut().retain(|(_, made)| handle.now().since(*made) < FLAP_WINDOW);
        if links.borrow().iter().filter(|(to, _)| *to == replica).count() >= FLAPS_MAX {
            remote.faster.clear();
        }
        let counts = !remote.faster.is_empty();
        let dial = self.verdicts.watch(&peer.node, basalt_device_nvmf::dial(&handle, remote, session));
        Box::pin(dial.inspect_ok(move |_| {
            links.borrow_mut().extend(counts.then(|| (replica, handle.now())));
        }))
    }

    fn is_down(&self, replica: ReplicaId) -> bool {
        let volume = self.spec.borrow();
        let node = ReplicaSpec::of(&volume).and_then(|spec| spec.node_of(replica));
        node.is_some_and(|node| self.verdicts.is_down(node, &volume))
    }

    fn is_queued(&self) -> bool {
        basalt_device_nvmf::is_queued(&self.handle, self.spec.borrow().id)
    }

    fn is_slow(&self, replica: ReplicaId) -> bool {
        let volume = self.spec.borrow();
        let peers = volume.replication.iter().flat_map(|all| &all.replicas).filter(|peer| peer.id == replica);
        let mut addresses = peers.flat_map(|peer| peer.addresses.iter().chain(&peer.rdma_addresses));
        addresses.any(|address| basalt_device_nvmf::is_slow(&self.handle, *address))
    }
}

fn local_link(
    replicas: &Replicas,
    volume: VolumeId,
    replica: ReplicaId,
    session: Session,
) -> Result<Rc<dyn Link>, CallError> {
    let local = replicas.member(volume).filter(|local| local.id == replica).ok_or(CallError::NotReady)?;
    Ok(Rc::new(LocalLink::new(local.responder(), session)))
}
