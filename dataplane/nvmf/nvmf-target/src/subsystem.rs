//! NVM subsystem: a name, its namespaces, the hosts that may connect, and the controllers of those that have.

mod listeners;
mod logins;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use basalt_nvme_wire::log::AnaState;
use basalt_nvme_wire::reservation::Notice;
use basalt_nvmf_transport::{
    Association, Authentication, ControllerId, ControllerIdRange, Endpoint, HostId, HostIdentity, Nqn,
    QueueId,
};
use basalt_reservation::StoreError;

pub use self::listeners::SubsystemListener;
use self::logins::{Login, TlsLogin};
use crate::abort::AbortInbox;
use crate::access::{AllowedHosts, HostRule};
use crate::call_handler::CallHandler;
use crate::clones::Clones;
use crate::link::ControllerLink;
use crate::namespace::{Namespace, NamespaceParts, Nsid};

/// Namespaces of a subsystem and its highest NSID; adding one beyond is refused. Bounds the ANA log page.
pub const NAMESPACES_MAX: u32 = 256;

/// Controllers that one host may have at one subsystem; beyond, its Connect is answered with Controller Busy.
const CONTROLLERS_PER_HOST_MAX: usize = 32;

/// Controllers at one subsystem; beyond, a Connect is answered with Controller Busy.
const CONTROLLERS_MAX: usize = 1024;

/// Properties of a subsystem for its whole life.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SubsystemConfig {
    /// Name.
    pub nqn: Nqn,
    /// Serial number, at most 20 ASCII characters.
    pub serial: String,
    /// Model number, at most 40 ASCII characters.
    pub model: String,
    /// Controller identifiers that this node hands out.
    pub controller_ids: ControllerIdRange,
}

impl SubsystemConfig {
    /// Properties of a subsystem that one node serves, with all controller identifiers.
    #[must_use]
    pub fn new(nqn: Nqn, serial: &str, model: &str) -> Self {
        let (serial, model) = (serial.to_owned(), model.to_owned());
        Self { nqn, serial, model, controller_ids: ControllerIdRange::ALL }
    }
}

/// Reason why a subsystem did not change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum SubsystemError {
    /// The NSID is zero or too large.
    #[error("NSID {0} is not within 1 to {NAMESPACES_MAX}")]
    Nsid(Nsid),
    /// Another namespace has the number.
    #[error("namespace {0} already exists")]
    NamespaceExists(Nsid),
    /// No namespace has the number.
    #[error("there is no namespace {0}")]
    NoNamespace(Nsid),
    /// Reservation that cannot be read, so nobody knows whom it keeps out.
    #[error("the reservation of namespace {nsid}: {source}")]
    Reservation {
        /// Namespace.
        nsid: Nsid,
        /// Cause.
        source: StoreError,
    },
}

/// Reason why a host may not connect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AdmitError {
    /// The host is not allowed.
    Host,
    /// The host's name is allowed with another identifier.
    HostId,
    /// Too many controllers, of the host or of all; or a race that the next Connect does not meet.
    Busy,
    /// The subsystem was removed after the host's Connect had found it.
    Ended,
}

/// An NVM subsystem. Shared between reactors; its lock is taken when something is configured or connects.
pub struct Subsystem {
    config: SubsystemConfig,
    /// Receiver of calls, for the subsystem of a replica.
    handler: Option<Arc<dyn CallHandler>>,
    /// Grows with every change that a queue must notice.
    version: AtomicU64,
    /// Set once the volume was deleted: the controllers that are left tell their hosts, and end.
    deleted: AtomicBool,
    state: Mutex<State>,
    /// Connected queues; those that are gone are dropped when one is added.
    inboxes: Mutex<Vec<Weak<AbortInbox>>>,
}

struct State {
    allowed: AllowedHosts,
    logins: BTreeMap<Nqn, Login>,
    /// Hosts that must use TLS.
    tls_keys: BTreeMap<Nqn, TlsLogin>,
    /// Hosts that are bound to addresses.
    addresses: BTreeMap<Nqn, BTreeSet<IpAddr>>,
    /// Force Unit Access for every write.
    write_through: bool,
    namespaces: Arc<[Arc<Namespace>]>,
    controllers: BTreeMap<ControllerId, Arc<ControllerLink>>,
    /// Start of the search for a free identifier.
    next_controller: ControllerId,
    /// Controller identifiers that were handed out; wraps.
    handed_out: u16,
    /// The subsystem was removed: a controller that joined it would never end.
    ended: bool,
    /// The host that was refused last because it is not allowed.
    refused: Option<Nqn>,
    /// Addresses at which other nodes serve the subsystem.
    referrals: Vec<Endpoint>,
    /// `None` stands for all listeners of the target.
    listeners: Option<Vec<SubsystemListener>>,
}

impl State {
    fn set_allowed(&mut self, allowed: AllowedHosts) {
        self.controllers.values().filter(|link| !allowed.keeps(link)).for_each(|link| link.end());
        self.allowed = allowed;
    }
}

impl Subsystem {
    /// A subsystem without namespaces whose first controller has the identifier at index `first_controller`
    /// of its range.
    pub(crate) fn new(config: SubsystemConfig, allowed: AllowedHosts, first_controller: u16) -> Self {
        let state = State {
            allowed,
            logins: BTreeMap::new(),
            tls_keys: BTreeMap::new(),
            addresses: BTreeMap::new(),
            write_through: false,
            namespaces: Arc::from([]),
            controllers: BTreeMap::new(),
            next_controller: config.controller_ids.at(first_controller),
            handed_out: 0,
            ended: false,
            refused: None,
            referrals: Vec::new(),
            listeners: None,
        };
        Self {
            config,
            handler: None,
            version: AtomicU64::new(1),
            deleted: AtomicBool::new(false),
            state: Mutex::new(state),
            inboxes: Mutex::default(),
        }
    }

    pub(crate) fn with_handler(self, handler: Arc<dyn CallHandler>) -> Self {
        Self { handler: Some(handler), ..self }
    }

    pub(crate) fn handler(&self) -> Option<&dyn CallHandler> {
        self.handler.as_deref()
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Properties.
    pub fn config(&self) -> &SubsystemConfig {
        &self.config
    }

    /// Namespaces, ascending by NSID.
    pub fn namespaces(&self) -> Arc<[Arc<Namespace>]> {
        Arc::clone(&self.state().namespaces)
    }

    /// Namespaces that a controller sees.
    pub(crate) fn namespaces_of(&self, link: &ControllerLink) -> Arc<[Arc<Namespace>]> {
        link.private.get().cloned().unwrap_or_else(|| self.namespaces())
    }

    pub(crate) fn writes_through(&self) -> bool {
        self.state().write_through
    }

    pub(crate) fn referrals(&self) -> Vec<Endpoint> {
        self.state().referrals.clone()
    }

    /// Replaces the referrals; true if they differ.
    pub(crate) fn set_referrals(&self, referrals: Vec<Endpoint>) -> bool {
        let mut state = self.state();
        std::mem::replace(&mut state.referrals, referrals) != state.referrals
    }

    /// Number of controllers that hosts have connected.
    pub fn controllers(&self) -> usize {
        self.state().controllers.len()
    }

    /// The hosts that have controllers here, one entry per controller.
    pub fn hosts(&self) -> Vec<HostIdentity> {
        self.state().controllers.values().map(|link| link.association.host.clone()).collect()
    }

    /// Each controller with its host and its number of I/O queues.
    pub fn associations(&self) -> Vec<(ControllerId, HostIdentity, usize)> {
        let links: Vec<_> = self.state().controllers.values().cloned().collect();
        links
            .iter()
            .map(|link| (link.id, link.association.host.clone(), self.inboxes_of(link).len()))
            .collect()
    }

    /// Hosts whose controllers have all missed their keep alive timeout, or a probe.
    pub fn silent_hosts(&self) -> Vec<Nqn> {
        let state = self.state();
        let hosts = |heard| {
            state
                .controllers
                .values()
                .filter(move |link| link.is_heard() == heard)
                .map(|link| &link.association.host.nqn)
        };
        hosts(false).filter(|host| hosts(true).all(|other| other != *host)).cloned().collect()
    }

    /// Asks all hosts for a sign of life.
    pub fn probe_hosts(&self) {
        self.state().controllers.values().for_each(|link| link.ask_for_probe());
    }

    /// Hosts that are connected here under an identifier that is not theirs alone.
    pub fn clones(&self) -> Vec<Clones> {
        // One host, as usual, has nobody to share it with.
        if self.controllers() < 2 { Vec::new() } else { Clones::among(&self.hosts()) }
    }

    /// A number that grows with every change of namespaces, access states, allowed hosts and credentials.
    pub(crate) fn version(&self) -> u64 {
        self.version.load(Ordering::Acquire)
    }

    fn changed(&self) {
        self.version.fetch_add(1, Ordering::AcqRel);
    }

    pub(crate) fn add_namespace(
        self: &Arc<Self>,
        parts: NamespaceParts,
    ) -> Result<Arc<Namespace>, SubsystemError> {
        let nsid = parts.nsid;
        if nsid.0 == 0 || nsid.0 > NAMESPACES_MAX {
            return Err(SubsystemError::Nsid(nsid));
        }
        let mut state = self.state();
        let Err(index) = state.namespaces.binary_search_by_key(&nsid, |namespace| namespace.nsid()) else {
            return Err(SubsystemError::NamespaceExists(nsid));
        };
        let added = Namespace::new(parts, Arc::downgrade(self));
        let added = added.map_err(|source| SubsystemError::Reservation { nsid, source })?;
        let mut namespaces = state.namespaces.to_vec();
        namespaces.insert(index, Arc::clone(&added));
        state.namespaces = namespaces.into();
        drop(state);
        self.changed();
        Ok(added)
    }

    pub(crate) fn remove_namespace(&self, nsid: Nsid) -> Result<Arc<Namespace>, SubsystemError> {
        let mut state = self.state();
        let index = state.namespaces.binary_search_by_key(&nsid, |namespace| namespace.nsid());
        let Ok(index) = index else { return Err(SubsystemError::NoNamespace(nsid)) };
        let mut namespaces = state.namespaces.to_vec();
        let removed = namespaces.remove(index);
        state.namespaces = namespaces.into();
        drop(state);
        self.changed();
        Ok(removed)
    }

    fn namespace(&self, nsid: Nsid) -> Result<Arc<Namespace>, SubsystemError> {
        let found = self.namespaces().iter().find(|namespace| namespace.nsid() == nsid).cloned();
        found.ok_or(SubsystemError::NoNamespace(nsid))
    }

    pub(crate) fn set_ana(&self, nsid: Nsid, ana: AnaState) -> Result<(), SubsystemError> {
        if self.namespace(nsid)?.set_ana(ana) {
            self.changed();
        }
        Ok(())
    }

    pub(crate) fn take_over(&self, nsid: Nsid) -> Result<(), SubsystemError> {
        let reloaded = self.namespace(nsid)?.reservations().reload();
        reloaded.map_err(|source| SubsystemError::Reservation { nsid, source })?;
        self.state().controllers.values().for_each(|link| link.begin_challenge());
        self.set_ana(nsid, AnaState::Optimized)
    }

    /// Sets the allowed hosts, and ends the controllers of hosts whose access was removed or changed.
    pub(crate) fn set_allowed(&self, allowed: AllowedHosts) {
        self.state().set_allowed(allowed);
        self.changed();
    }

    /// True while a host that was cut off may still have commands with a device.
    pub fn is_draining(&self) -> bool {
        // An inbox outlives its controller, until the last command of its queue has ended.
        let ended = self.inboxes_that(|inbox| !inbox.is_admin() && inbox.link().is_gone());
        ended.iter().any(|inbox| !self.state().allowed.keeps(inbox.link()))
    }

    pub(crate) fn allows(&self, host: &Nqn) -> bool {
        self.state().allowed.allows(host)
    }

    /// The host that was refused last because it is not among the allowed ones, and is not allowed since.
    pub fn last_refused(&self) -> Option<Nqn> {
        let state = self.state();
        state.refused.clone().filter(|host| !state.allowed.allows(host))
    }

    pub(crate) fn note_refused(&self, host: Nqn) {
        self.state().refused = Some(host);
    }

    /// Removes all namespaces permanently. Controllers stay until their hosts have learnt of it.
    pub(crate) fn delete(&self) -> Vec<Arc<Namespace>> {
        let namespaces = std::mem::replace(&mut self.state().namespaces, Arc::from([]));
        self.deleted.store(true, Ordering::Release);
        self.changed();
        namespaces.to_vec()
    }

    pub(crate) fn is_deleted(&self) -> bool {
        self.deleted.load(Ordering::Acquire)
    }

    /// Number of controller identifiers that were handed out, modulo 2^16.
    pub(crate) fn handed_out(&self) -> u16 {
        self.state().handed_out
    }

    /// Ends all controllers and admits no more: the subsystem is going.
    pub(crate) fn end(&self) {
        let mut state = self.state();
        state.ended = true;
        state.controllers.values().for_each(|link| link.end());
        drop(state);
        self.changed();
    }

    /// Makes a controller for a host that may connect, under the identifier that it was promised, if any.
    pub(crate) fn admit(
        &self,
        association: Association,
        queues_max: u16,
        promised: Option<ControllerId>,
    ) -> Result<Arc<ControllerLink>, AdmitError> {
        let mut state = self.state();
        let rule = self.check(&state, &association)?;
        let id = promised.unwrap_or_else(|| self.next_id(&mut state));
        if state.controllers.contains_key(&id) {
            return Err(AdmitError::Busy);
        }
        let link = Arc::new(ControllerLink::new(id, association, rule, queues_max));
        state.controllers.insert(id, Arc::clone(&link));
        Ok(link)
    }

    /// Returns the identifier for a host that has yet to authenticate. Nothing is reserved: identifiers are
    /// handed out in turn, so another host gets this one only after all others.
    pub(crate) fn promise(&self, association: &Association) -> Result<ControllerId, AdmitError> {
        let mut state = self.state();
        self.check(&state, association)?;
        Ok(self.next_id(&mut state))
    }

    /// Returns the terms on which an association may get a controller now.
    fn check(&self, state: &State, association: &Association) -> Result<HostRule, AdmitError> {
        let host = &association.host;
        if state.ended {
            return Err(AdmitError::Ended);
        }
        let Some(rule) = state.allowed.rule(host) else {
            return Err(if state.allowed.allows(&host.nqn) { AdmitError::HostId } else { AdmitError::Host });
        };
        // The credentials came after Connect had looked for them.
        let must_authenticate =
            host.authentication == Authentication::Claimed && state.logins.contains_key(&host.nqn);
        let of_host = |link: &&Arc<ControllerLink>| link.association.host.nqn == host.nqn;
        if must_authenticate
            || state.controllers.len() >= CONTROLLERS_MAX.min(self.config.controller_ids.len())
            || state.controllers.values().filter(of_host).count() >= CONTROLLERS_PER_HOST_MAX
        {
            return Err(AdmitError::Busy);
        }
        Ok(rule)
    }

    fn next_id(&self, state: &mut State) -> ControllerId {
        let (ids, mut id) = (self.config.controller_ids, state.next_controller);
        // The loop terminates, because `check` has found fewer identifiers in use than the range has.
        while state.controllers.contains_key(&id) {
            id = ids.following(id);
        }
        state.next_controller = ids.following(id);
        state.handed_out = state.handed_out.wrapping_add(1);
        id
    }

    pub(crate) fn controller(&self, id: ControllerId) -> Option<Arc<ControllerLink>> {
        self.state().controllers.get(&id).cloned()
    }

    /// Tells the controllers of `host` what happened to the reservation of a namespace.
    pub(crate) fn notify(&self, host: HostId, nsid: Nsid, notice: Notice) {
        let state = self.state();
        for link in state.controllers.values().filter(|link| link.association.host.id == host) {
            link.notify(nsid, notice);
        }
    }

    /// Adds the inbox of a queue that has connected.
    pub(crate) fn add_inbox(&self, inbox: AbortInbox) -> Arc<AbortInbox> {
        let inbox = Arc::new(inbox);
        let mut inboxes = self.inboxes.lock().unwrap_or_else(PoisonError::into_inner);
        inboxes.retain(|inbox| inbox.strong_count() > 0);
        inboxes.push(Arc::downgrade(&inbox));
        inbox
    }

    /// Inboxes of the I/O queues of `hosts`.
    pub(crate) fn inboxes(&self, hosts: &[HostId]) -> Vec<Arc<AbortInbox>> {
        if hosts.is_empty() {
            return Vec::new();
        }
        self.inboxes_that(|inbox| !inbox.is_admin() && hosts.contains(&inbox.host()))
    }

    /// Inboxes of the I/O queues of all but `hosts`.
    pub(crate) fn inboxes_except(&self, hosts: &[HostId]) -> Vec<Arc<AbortInbox>> {
        self.inboxes_that(|inbox| !inbox.is_admin() && !hosts.contains(&inbox.host()))
    }

    /// Inboxes of the I/O queues of a controller.
    pub(crate) fn inboxes_of(&self, link: &Arc<ControllerLink>) -> Vec<Arc<AbortInbox>> {
        self.inboxes_that(|inbox| !inbox.is_admin() && inbox.is_of_link(link))
    }

    /// Inboxes of the I/O queues that the host of a controller has left behind with others that are over.
    pub(crate) fn inboxes_left(&self, link: &Arc<ControllerLink>) -> Vec<Arc<AbortInbox>> {
        self.inboxes_that(|inbox| !inbox.is_admin() && inbox.is_beside(link, true))
    }

    /// Inboxes of the admin queues of the other controllers that the host of this one has.
    pub(crate) fn admin_inboxes_beside(&self, link: &Arc<ControllerLink>) -> Vec<Arc<AbortInbox>> {
        self.inboxes_that(|inbox| inbox.is_admin() && inbox.is_beside(link, false))
    }

    fn inboxes_that(&self, wanted: impl Fn(&AbortInbox) -> bool) -> Vec<Arc<AbortInbox>> {
        let inboxes = self.inboxes.lock().unwrap_or_else(PoisonError::into_inner);
        inboxes.iter().filter_map(Weak::upgrade).filter(|inbox| wanted(inbox)).collect()
    }

    /// Inbox of an I/O queue, unless that is gone.
    pub(crate) fn inbox(&self, controller: ControllerId, queue: QueueId) -> Option<Arc<AbortInbox>> {
        let inboxes = self.inboxes.lock().unwrap_or_else(PoisonError::into_inner);
        // After a reset a queue of the same number can be there while the old one still drains: the newer one
        // is meant.
        inboxes.iter().rev().filter_map(Weak::upgrade).find(|inbox| inbox.is_of(controller, queue))
    }

    pub(crate) fn dismiss(&self, id: ControllerId) {
        self.state().controllers.remove(&id);
    }
}

impl fmt::Debug for Subsystem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Subsystem").field("nqn", &self.config.nqn).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_removed_subsystem_admits_no_host() {
        let nqn = |name: &str| Nqn::new(&format!("nqn.2026-01.io.basalt:{name}")).unwrap();
        let config = SubsystemConfig::new(nqn("volume"), "", "");
        let subsystem = Subsystem::new(config, AllowedHosts::Any, 0);
        let host =
            HostIdentity { nqn: nqn("host"), id: HostId([1; 16]), authentication: Authentication::Claimed };
        let association = Association { host, epoch: None };
        let admitted = subsystem.admit(association.clone(), 1, None).unwrap();
        subsystem.end();
        assert!(admitted.is_gone());
        assert_eq!(subsystem.admit(association, 1, None).unwrap_err(), AdmitError::Ended);
    }
}
