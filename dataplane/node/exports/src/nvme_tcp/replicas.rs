//! Subsystems of replicas, and the peers that they admit (docs/internals/links.md).

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use basalt_clock::planted;
use basalt_device_nvmf::{LinkSecret, replica_nqn};
use basalt_ids::VolumeId;
use basalt_nvmf_target::{AllowedHosts, HostRule, SubsystemConfig, Target, TargetError};
use basalt_nvmf_transport::{ControllerIdRange, Nqn};
use basalt_reactor::{Handle, Task};

use super::calls::CallQueue;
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
}

struct Exported {
    nqn: Nqn,
    secret: LinkSecret,
    /// Task that ends the grace period of the former secret.
    grace: Option<Task<()>>,
}

impl Replicas {
    pub(super) fn new(handle: &Handle, target: Arc<Target>) -> Self {
        Self { handle: handle.clone(), target, exported: RefCell::default() }
    }

    /// Exports a replica, or replaces its secret.
    pub(super) fn export(&self, export: &ReplicaExport) -> Result<(), TargetError> {
        let (nqn, secret) = (replica_nqn(export.volume, export.replica), export.secret);
        if let Some(known) =
            self.exported.borrow_mut().get_mut(&export.volume).filter(|known| known.nqn == nqn)
        {
            return if known.secret == secret { Ok(()) } else { self.rekey(known, secret) };
        }
        self.withdraw(export.volume);
        let config = SubsystemConfig {
            nqn: nqn.clone(),
            serial: export.replica.to_string(),
            model: MODEL.to_owned(),
            controller_ids: ControllerIdRange::ALL,
        };
        let calls =
            CallQueue::start(&self.handle, Rc::clone(&export.responder), Rc::clone(&export.forwarded));
        // An authenticated host must not be allowed before its proof is required.
        let at_first = match secret {
            LinkSecret::ClearText(_) => allowed(&nqn, &[secret]),
            LinkSecret::Authenticated(_) => AllowedHosts::default(),
        };
        self.target.add_member_subsystem(config, at_first, calls)?;
        self.exported.borrow_mut().insert(export.volume, Exported { nqn: nqn.clone(), secret, grace: None });
        self.require_proofs(&nqn, secret)?;
        self.target.set_allowed_hosts(&nqn, allowed(&nqn, &[secret]))
    }

    /// Removes the subsystem of a replica, which ends its links.
    pub(super) fn withdraw(&self, volume: VolumeId) {
        let Some(Exported { nqn, grace, .. }) = self.exported.borrow_mut().remove(&volume) else { return };
        grace.into_iter().for_each(Task::abort);
        if let Err(error) = self.target.remove_subsystem(&nqn) {
            tracing::warn!(%volume, %error, "cannot withdraw a replica");
        }
    }

    fn rekey(&self, exported: &mut Exported, secret: LinkSecret) -> Result<(), TargetError> {
        let (nqn, target, handle) = (exported.nqn.clone(), Arc::clone(&self.target), self.handle.clone());
        self.require_proofs(&nqn, secret)?;
        target.set_allowed_hosts(&nqn, allowed(&nqn, &[exported.secret, secret]))?;
        exported.secret = secret;
        let grace = self.handle.spawn(async move {
            handle.sleep(FORMER_KEY_GRACE).await;
            if !planted!("link-former-key-stays")
                && let Err(error) = target.set_allowed_hosts(&nqn, allowed(&nqn, &[secret]))
            {
                tracing::warn!(%error, "cannot withdraw the former key of a replica");
            }
        });
        exported.grace.replace(grace).into_iter().for_each(Task::abort);
        Ok(())
    }

    fn require_proofs(&self, nqn: &Nqn, secret: LinkSecret) -> Result<(), TargetError> {
        for host in secret.hosts(nqn) {
            if let Some(keys) = host.tls {
                self.target.set_tls_keys(nqn, &host.host, Arc::unwrap_or_clone(keys))?;
            }
            if let Some(credentials) = host.credentials {
                self.target.set_credentials(nqn, &host.host, Arc::unwrap_or_clone(credentials))?;
            }
        }
        Ok(())
    }
}

/// Hosts of these secrets. Clear-text keys share one name, so only the last of them counts.
fn allowed(nqn: &Nqn, secrets: &[LinkSecret]) -> AllowedHosts {
    let hosts = secrets.iter().flat_map(|secret| secret.hosts(nqn));
    let rules = hosts.map(|host| (host.host, HostRule { id: Some(host.host_id), ..HostRule::default() }));
    AllowedHosts::Only(rules.collect())
}
