//! Subsystems of replicas, and the peers that they admit (docs/internals/links.md).

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use basalt_clock::planted;
use basalt_device_nvmf::{LinkSecret, replica_nqn};
use basalt_ids::VolumeId;
use basalt_nvmf_target::{AllowedHosts, HostRule, Hosts, SubsystemConfig, Target, TargetError};
use basalt_nvmf_transport::Nqn;
use basalt_reactor::{Handle, Task};

use super::calls::{CallQueue, Responders};
use crate::exporter::ReplicaExport;

/// Model number of every replica's subsystem.
const MODEL: &str = "Basalt replica";
/// Grace period of a key that was replaced. The old mirror may learn of the new key later than this node, and
/// needs its links to release its leases.
const FORMER_KEY_GRACE: Duration = Duration::from_secs(3);

/// Replicas that are exported to peers.
pub(super) struct Replicas {
    handle: Handle,
    target: Arc<Target>,
    exported: RefCell<BTreeMap<VolumeId, Exported>>,
    responders: Rc<Responders>,
}

struct Exported {
    nqn: Nqn,
    secret: LinkSecret,
    /// Task that ends the grace period of the former secret.
    grace: Option<Task<()>>,
}

impl Replicas {
    pub(super) fn new(handle: &Handle, target: Arc<Target>) -> Self {
        Self { handle: handle.clone(), target, exported: RefCell::default(), responders: Rc::default() }
    }

    /// Exports a replica, or replaces its secret.
    pub(super) fn export(&self, export: &ReplicaExport) -> Result<(), TargetError> {
        let (nqn, secret) = (replica_nqn(export.volume, export.replica), export.secret);
        if let Some(known) =
            self.exported.borrow_mut().get_mut(&export.volume).filter(|known| known.nqn == nqn)
        {
            // The replica may have grown.
            self.target.note_resize();
            return if known.secret == secret { Ok(()) } else { self.rekey(known, secret) };
        }
        self.withdraw(export.volume);
        let config = SubsystemConfig::new(nqn.clone(), &export.replica.to_string(), MODEL);
        let calls = CallQueue::start(
            &self.handle,
            Rc::clone(&export.responder),
            Rc::clone(&export.forwarded),
            Rc::clone(&self.responders),
        );
        self.target.add_member_subsystem(config, AllowedHosts::default(), calls)?;
        self.responders
            .borrow_mut()
            .insert(export.volume, (export.replica, Rc::downgrade(&export.responder)));
        self.exported.borrow_mut().insert(export.volume, Exported { nqn: nqn.clone(), secret, grace: None });
        self.target.set_hosts(&nqn, hosts(&nqn, &[secret]))
    }

    /// Removes the subsystem of a replica, which ends its links.
    pub(super) fn withdraw(&self, volume: VolumeId) {
        let Some(Exported { nqn, grace, .. }) = self.exported.borrow_mut().remove(&volume) else { return };
        self.responders.borrow_mut().remove(&volume);
        grace.into_iter().for_each(Task::abort);
        if let Err(error) = self.target.remove_subsystem(&nqn) {
            tracing::warn!(%volume, %error, "cannot withdraw a replica");
        }
    }

    fn rekey(&self, exported: &mut Exported, secret: LinkSecret) -> Result<(), TargetError> {
        let (nqn, target, handle) = (exported.nqn.clone(), Arc::clone(&self.target), self.handle.clone());
        target.set_hosts(&nqn, hosts(&nqn, &[exported.secret, secret]))?;
        exported.secret = secret;
        let grace = self.handle.spawn(async move {
            handle.sleep(FORMER_KEY_GRACE).await;
            if !planted!("link-former-key-stays")
                && let Err(error) = target.set_hosts(&nqn, hosts(&nqn, &[secret]))
            {
                tracing::warn!(%error, "cannot withdraw the former key of a replica");
            }
        });
        exported.grace.replace(grace).into_iter().for_each(Task::abort);
        Ok(())
    }
}

/// Hosts of these secrets.
fn hosts(nqn: &Nqn, secrets: &[LinkSecret]) -> Hosts {
    let (mut hosts, mut rules) = (Hosts::default(), BTreeMap::new());
    for host in secrets.iter().flat_map(|secret| secret.hosts(nqn)) {
        hosts.tls_keys.extend(host.tls.map(|keys| (host.host.clone(), Arc::unwrap_or_clone(keys))));
        hosts.credentials.extend(host.credentials.map(|own| (host.host.clone(), Arc::unwrap_or_clone(own))));
        rules.insert(host.host, HostRule { id: Some(host.host_id), ..HostRule::default() });
    }
    Hosts { allowed: AllowedHosts::Only(rules), ..hosts }
}
