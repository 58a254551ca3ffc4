//! Links from a mirror to its replicas.

use std::cell::RefCell;
use std::future::ready;
use std::rc::{Rc, Weak};

use basalt_desired::DesiredVolume;
use basalt_ids::{ReplicaId, VolumeId};
use basalt_replica::LocalLink;
use basalt_replica_wire::{CallError, Dialer, Link, LocalFuture, Session};

use super::order::Order;
use crate::agent::Inner;

/// Dialer of one volume: direct for the replica on this node, NVMe/TCP for the others. Addresses are those of the newest order.
pub(super) struct NodeDialer {
    pub(super) agent: Weak<Inner>,
    pub(super) order: Rc<RefCell<DesiredVolume>>,
}

impl Dialer for NodeDialer {
    fn dial(&self, replica: ReplicaId, session: Session) -> LocalFuture<Result<Rc<dyn Link>, CallError>> {
        let volume = self.order.borrow();
        let (Some(agent), Some(order)) = (self.agent.upgrade(), Order::of(&volume)) else {
            return Box::pin(ready(Err(CallError::NotReady)));
        };
        if replica == order.local.id {
            return Box::pin(ready(local_link(&agent, volume.id, replica, session)));
        }
        match order.replication.replicas.iter().find(|peer| peer.id == replica) {
            Some(peer) => basalt_device_nvmf::dial(&agent.handle, order.remote(peer), session),
            None => Box::pin(ready(Err(CallError::NotReady))),
        }
    }
}

fn local_link(
    agent: &Inner,
    volume: VolumeId,
    replica: ReplicaId,
    session: Session,
) -> Result<Rc<dyn Link>, CallError> {
    let members = agent.replication.members.borrow();
    let local = members.get(&volume).filter(|local| local.id == replica).ok_or(CallError::NotReady)?;
    Ok(Rc::new(LocalLink::new(Rc::new(local.member.clone()), session)))
}
