//! Target: all subsystems of a process, and their listeners.

use std::collections::VecDeque;
use std::fmt;
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use basalt_bdev::BlockDevice;
use basalt_nvme_wire::fabrics::DISCOVERY_NQN;
use basalt_nvme_wire::log::AnaState;
use basalt_nvmf_auth::Credentials;
use basalt_nvmf_auth::psk::{TlsKeys, TlsPsk, identity_names};
use basalt_nvmf_transport::{ControllerIdRange, Endpoint, Nqn};
use basalt_reservation::ReservationStore;

use crate::access::{AllowedHosts, Hosts};
use crate::call_handler::CallHandler;
use crate::changes::Changes;
use crate::discovery::ListenerAddress;
use crate::namespace::{Backing, Namespace, NamespaceIdentity, NamespaceParts, Nsid};
use crate::subsystem::{Subsystem, SubsystemConfig, SubsystemError};
use crate::subsystem_table::SubsystemTable;

/// Most subsystems of replicas. Each copy of a snapshot has one too. Adding a further one is refused.
const REPLICAS_MAX: usize = 65_536;

/// Settings of a target.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TargetOptions {
    /// Most subsystems for hosts. Adding a further one is refused. Replicas have their own limit.
    pub subsystems_max: usize,
    /// I/O queues that a controller may have.
    pub io_queues_max: u16,
    /// Index, in the range of a subsystem, of the first controller identifier to allocate. It is drawn at
    /// random at every start of the process. Linux refuses a new path with the identifier of a controller
    /// that it is still trying to reconnect, so identifiers from before a restart must not be reused
    /// (drivers/nvme/host/core.c, `nvme_validate_cntlid`).
    pub first_controller: u16,
    /// Firmware revision that hosts see, at most 8 characters.
    pub firmware: &'static str,
}

impl Default for TargetOptions {
    fn default() -> Self {
        Self {
            subsystems_max: 4096,
            io_queues_max: 128,
            first_controller: 0,
            firmware: env!("CARGO_PKG_VERSION"),
        }
    }
}

/// Reason why a target did not change.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TargetError {
    /// Another subsystem has the name.
    #[error("subsystem {0} already exists")]
    SubsystemExists(Nqn),
    /// No subsystem has the name.
    #[error("there is no subsystem {0}")]
    NoSubsystem(Nqn),
    /// Too many subsystems.
    #[error("the target has reached its limit of {0} subsystems; remove one first")]
    SubsystemLimit(usize),
    /// The subsystem refused.
    #[error("subsystem {nqn}: {source}")]
    Subsystem {
        /// Subsystem.
        nqn: Nqn,
        /// Cause.
        source: SubsystemError,
    },
}

/// All subsystems of a process. Shared between reactors and the control thread; every method is safe to call
/// from any.
///
/// Changes show at once to commands that begin after them; controllers are told by asynchronous events.
pub struct Target {
    options: TargetOptions,
    changes: Arc<Changes>,
    state: Mutex<State>,
    discovery: Arc<Subsystem>,
    has_credentials: AtomicBool,
    failed_authentications: AtomicU64,
    has_tls_keys: AtomicBool,
    failed_handshakes: AtomicU64,
}

/// Namespace that is to be added.
#[derive(Clone)]
pub struct NewNamespace {
    /// Namespace identifier.
    pub nsid: Nsid,
    /// Stable identifiers.
    pub identity: NamespaceIdentity,
    /// The device below.
    pub device: Arc<dyn BlockDevice>,
    /// ANA state.
    pub ana: AnaState,
}

/// Names of deleted volumes that are remembered, so that their hosts are told to give up. Of older ones
/// nothing is known, and their hosts give up by themselves.
const DELETED_MAX: usize = 1024;

/// Subsystem behind a name.
pub(crate) enum Found {
    Served(Arc<Subsystem>),
    Deleted,
    Nothing,
}

#[derive(Default)]
struct State {
    subsystems: SubsystemTable,
    /// Names of volumes that were deleted, the latest last.
    deleted: VecDeque<Nqn>,
    listeners: Vec<ListenerAddress>,
    /// Generation counter of the discovery log page.
    discovery_generation: u64,
    /// Controller identifiers that removed subsystems have handed out; wraps.
    handed_out: u16,
    /// Keeps reservations of namespaces that are added.
    reservations: Option<Arc<dyn ReservationStore>>,
}

impl Target {
    /// A target without subsystems.
    pub fn new(options: TargetOptions) -> Arc<Self> {
        let config = SubsystemConfig {
            nqn: match Nqn::new(DISCOVERY_NQN) {
                Ok(nqn) => nqn,
                Err(error) => unreachable!("the discovery NQN is an NQN: {error}"),
            },
            serial: "discovery".to_owned(),
            model: "Basalt discovery".to_owned(),
            controller_ids: ControllerIdRange::ALL,
        };
        Arc::new(Self {
            options,
            changes: Arc::default(),
            state: Mutex::default(),
            discovery: Arc::new(Subsystem::new(config, AllowedHosts::Any, 0)),
            has_credentials: AtomicBool::new(false),
            failed_authentications: AtomicU64::new(0),
            has_tls_keys: AtomicBool::new(false),
            failed_handshakes: AtomicU64::new(0),
        })
    }

    /// The settings.
    pub fn options(&self) -> TargetOptions {
        self.options
    }

    /// A number that grows with every change: a transport that sees it grow calls
    /// [`Queue::refresh`](crate::Queue::refresh).
    pub fn version(&self) -> u64 {
        self.changes.version()
    }

    /// Persists in `store` the reservations of namespaces that are added from now on. Without a store they
    /// end with the process.
    pub fn keep_reservations(&self, store: Arc<dyn ReservationStore>) {
        self.state().reservations = Some(store);
    }

    /// Has `wake` called after every change, to wake a reactor that sleeps.
    pub fn on_change(&self, wake: impl Fn() + Send + Sync + 'static) {
        self.changes.on_change(Box::new(wake));
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn changes(&self) -> &Arc<Changes> {
        &self.changes
    }

    fn changed(&self) {
        self.changes.note();
    }

    pub(crate) fn changed_discovery(&self) {
        self.state().discovery_generation += 1;
        self.changed();
    }

    /// Adds a subsystem without namespaces.
    ///
    /// # Errors
    /// [`TargetError::SubsystemExists`], [`TargetError::SubsystemLimit`].
    pub fn add_subsystem(
        &self,
        config: SubsystemConfig,
        allowed: AllowedHosts,
    ) -> Result<Arc<Subsystem>, TargetError> {
        let subsystem = Arc::new(Subsystem::new(config, allowed, self.first_controller()));
        self.insert(&subsystem)?;
        Ok(subsystem)
    }

    /// Adds a subsystem with its first namespace, so that no host ever finds it without: one that comes back
    /// would drop its device.
    ///
    /// # Errors
    /// [`TargetError::SubsystemExists`], [`TargetError::SubsystemLimit`], [`TargetError::Subsystem`].
    pub fn add_subsystem_with(
        &self,
        config: SubsystemConfig,
        hosts: impl Into<Hosts>,
        namespace: NewNamespace,
    ) -> Result<Arc<Subsystem>, TargetError> {
        self.add_backed(config, hosts.into(), namespace, Backing::Local)
    }

    /// Adds one node's path to a replicated volume. Hosts get path errors while its mirror does not serve,
    /// and every reservation is saved.
    ///
    /// # Errors
    /// As [`Target::add_subsystem_with`].
    pub fn add_replicated_subsystem(
        &self,
        config: SubsystemConfig,
        hosts: impl Into<Hosts>,
        namespace: NewNamespace,
    ) -> Result<Arc<Subsystem>, TargetError> {
        self.add_backed(config, hosts.into(), namespace, Backing::Mirror)
    }

    /// Adds the subsystem of a replica. It accepts calls, has only the namespaces that their answers attach,
    /// and is left out of discovery.
    ///
    /// # Errors
    /// As [`Target::add_subsystem`].
    pub fn add_member_subsystem(
        &self,
        config: SubsystemConfig,
        allowed: AllowedHosts,
        handler: Arc<dyn CallHandler>,
    ) -> Result<Arc<Subsystem>, TargetError> {
        let subsystem =
            Arc::new(Subsystem::new(config, allowed, self.first_controller()).with_handler(handler));
        self.insert(&subsystem)?;
        Ok(subsystem)
    }

    fn add_backed(
        &self,
        config: SubsystemConfig,
        hosts: Hosts,
        namespace: NewNamespace,
        backing: Backing,
    ) -> Result<Arc<Subsystem>, TargetError> {
        let subsystem = Arc::new(Subsystem::new(config, AllowedHosts::default(), self.first_controller()));
        self.give_hosts(&subsystem, hosts);
        self.add_to(&subsystem, namespace, backing)?;
        self.insert(&subsystem)?;
        Ok(subsystem)
    }

    /// Index of a new subsystem's first controller identifier. It follows those of removed subsystems,
    /// because hosts of a volume that is served again may still be reconnecting its earlier controllers.
    fn first_controller(&self) -> u16 {
        self.options.first_controller.wrapping_add(self.state().handed_out)
    }

    fn note_removed(&self, subsystem: &Subsystem) {
        let mut state = self.state();
        state.handed_out = state.handed_out.wrapping_add(subsystem.handed_out());
    }

    fn insert(&self, subsystem: &Arc<Subsystem>) -> Result<(), TargetError> {
        let nqn = subsystem.config().nqn.clone();
        let mut state = self.state();
        if state.subsystems.get(nqn.as_str()).is_some() || nqn.as_str() == DISCOVERY_NQN {
            return Err(TargetError::SubsystemExists(nqn));
        }
        let (alike, max) = match subsystem.handler() {
            Some(_) => (&mut state.subsystems.of_replicas, REPLICAS_MAX),
            None => (&mut state.subsystems.of_hosts, self.options.subsystems_max),
        };
        if alike.len() >= max {
            return Err(TargetError::SubsystemLimit(max));
        }
        alike.insert(nqn.clone(), Arc::clone(subsystem));
        // A deleted volume may be restored.
        state.deleted.retain(|deleted| *deleted != nqn);
        drop(state);
        self.changed_discovery();
        Ok(())
    }

    /// Removes a subsystem: its controllers end and their connections close. I/O that runs is drained by the
    /// transports; it has ended when [`Arc::strong_count`] of each returned namespace is 1.
    ///
    /// # Errors
    /// [`TargetError::NoSubsystem`].
    pub fn remove_subsystem(&self, nqn: &Nqn) -> Result<Vec<Arc<Namespace>>, TargetError> {
        let subsystem = self.state().subsystems.remove(nqn).ok_or(TargetError::NoSubsystem(nqn.clone()))?;
        subsystem.end();
        self.note_removed(&subsystem);
        let namespaces = subsystem.namespaces().to_vec();
        self.changed_discovery();
        Ok(namespaces)
    }

    /// Removes a subsystem because the deletion of its volume is committed, or remembers that of a volume
    /// which has none. Hosts are told first that the namespaces are gone; their connections close once they
    /// have rescanned. From now on Connect is refused with Do Not Retry, until a subsystem of this name is
    /// added again. I/O that runs is drained as after [`Target::remove_subsystem`].
    pub fn delete_subsystem(&self, nqn: &Nqn) -> Vec<Arc<Namespace>> {
        let mut state = self.state();
        let removed = state.subsystems.remove(nqn);
        if !state.deleted.contains(nqn) {
            if state.deleted.len() >= DELETED_MAX {
                state.deleted.pop_front();
            }
            state.deleted.push_back(nqn.clone());
        }
        drop(state);
        let Some(subsystem) = removed else { return Vec::new() };
        let namespaces = subsystem.delete();
        self.note_removed(&subsystem);
        self.changed_discovery();
        namespaces
    }

    pub(crate) fn find(&self, nqn: &str) -> Found {
        let state = self.state();
        match state.subsystems.get(nqn) {
            Some(subsystem) => Found::Served(Arc::clone(subsystem)),
            None if state.deleted.iter().any(|deleted| deleted.as_str() == nqn) => Found::Deleted,
            None => Found::Nothing,
        }
    }

    /// A subsystem.
    pub fn subsystem(&self, nqn: &str) -> Option<Arc<Subsystem>> {
        self.state().subsystems.get(nqn).cloned()
    }

    /// Subsystems that serve hosts, ascending by name.
    pub fn subsystems(&self) -> Vec<Arc<Subsystem>> {
        self.state().subsystems.of_hosts.values().cloned().collect()
    }

    /// Number of all subsystems, with those of replicas.
    pub fn subsystem_count(&self) -> usize {
        self.state().subsystems.len()
    }

    /// Sets who may connect to a subsystem; controllers of hosts that no longer may end.
    ///
    /// # Errors
    /// [`TargetError::NoSubsystem`].
    pub fn set_allowed_hosts(&self, nqn: &Nqn, allowed: AllowedHosts) -> Result<(), TargetError> {
        self.existing(nqn)?.set_allowed(allowed);
        self.changed_discovery();
        Ok(())
    }

    /// Replaces the hosts of a subsystem with their secrets. Controllers end if their host may no longer
    /// connect, or has not proved a secret that is still valid.
    ///
    /// # Errors
    /// [`TargetError::NoSubsystem`].
    pub fn set_hosts(&self, nqn: &Nqn, hosts: Hosts) -> Result<(), TargetError> {
        self.give_hosts(&*self.existing(nqn)?, hosts);
        self.changed_discovery();
        Ok(())
    }

    fn give_hosts(&self, subsystem: &Subsystem, hosts: Hosts) {
        let has_tls_keys = !hosts.tls_keys.is_empty();
        self.has_tls_keys.fetch_or(has_tls_keys, Ordering::Relaxed);
        self.has_credentials.fetch_or(has_tls_keys || !hosts.credentials.is_empty(), Ordering::Relaxed);
        subsystem.set_hosts(hosts);
    }

    /// Makes `host` authenticate at a subsystem, or replaces its
    /// credentials. Its controllers end unless they have proved a secret that is still valid. The host must
    /// also be allowed; set the credentials first.
    ///
    /// # Errors
    /// [`TargetError::NoSubsystem`].
    pub fn set_credentials(
        &self,
        nqn: &Nqn,
        host: &Nqn,
        credentials: Credentials,
    ) -> Result<(), TargetError> {
        self.existing(nqn)?.set_credentials(host, credentials);
        self.has_credentials.store(true, Ordering::Relaxed);
        self.changed();
        Ok(())
    }

    /// True once any host has had to authenticate.
    pub(crate) fn has_credentials(&self) -> bool {
        self.has_credentials.load(Ordering::Relaxed)
    }

    /// Number of queues that have failed to authenticate, over all transports.
    pub fn failed_authentications(&self) -> u64 {
        self.failed_authentications.load(Ordering::Relaxed)
    }

    pub(crate) fn count_failed_authentication(&self) {
        self.failed_authentications.fetch_add(1, Ordering::Relaxed);
    }

    /// Makes `host` use TLS at a subsystem, or replaces its keys. Its
    /// controllers in clear text or on another key end in their reactors' next turn. The host must also be
    /// allowed; set the keys first.
    ///
    /// # Errors
    /// [`TargetError::NoSubsystem`].
    pub fn set_tls_keys(&self, nqn: &Nqn, host: &Nqn, keys: TlsKeys) -> Result<(), TargetError> {
        let subsystem = self.existing(nqn)?;
        self.has_tls_keys.store(true, Ordering::Relaxed);
        // Linux makes the handshakes of all I/O queues before their Connects, as it does for authentication.
        self.has_credentials.store(true, Ordering::Relaxed);
        if subsystem.set_tls_keys(host, keys) {
            self.changed_discovery();
        }
        Ok(())
    }

    /// True once any host has had to use TLS.
    pub fn has_tls_keys(&self) -> bool {
        self.has_tls_keys.load(Ordering::Relaxed)
    }

    /// Keys that a handshake may prove under an identity.
    pub fn tls_psks(&self, identity: &[u8]) -> Vec<TlsPsk> {
        let keys =
            identity_names(identity).and_then(|(host, nqn)| self.subsystem(nqn.as_str())?.tls_keys(&host));
        keys.map_or_else(Vec::new, |keys| keys.accepted(identity))
    }

    /// Number of TLS handshakes that have failed.
    pub fn failed_handshakes(&self) -> u64 {
        self.failed_handshakes.load(Ordering::Relaxed)
    }

    /// Counts a TLS handshake that has failed. `names` are the host and the subsystem that it claimed.
    /// Returns `None` unless they have keys, and true if the cause is new since the host's last success.
    pub fn note_failed_handshake(&self, names: Option<&(Nqn, Nqn)>, cause: &'static str) -> Option<bool> {
        self.failed_handshakes.fetch_add(1, Ordering::Relaxed);
        let (host, nqn) = names?;
        self.subsystem(nqn.as_str())?.note_failed_handshake(host, cause)
    }

    /// Adds a namespace.
    ///
    /// # Errors
    /// [`TargetError::NoSubsystem`], [`TargetError::Subsystem`].
    pub fn add_namespace(
        &self,
        nqn: &Nqn,
        nsid: Nsid,
        identity: NamespaceIdentity,
        device: Arc<dyn BlockDevice>,
        ana: AnaState,
    ) -> Result<Arc<Namespace>, TargetError> {
        let added =
            self.add_to(&self.existing(nqn)?, NewNamespace { nsid, identity, device, ana }, Backing::Local)?;
        self.changed();
        Ok(added)
    }

    fn add_to(
        &self,
        subsystem: &Arc<Subsystem>,
        namespace: NewNamespace,
        backing: Backing,
    ) -> Result<Arc<Namespace>, TargetError> {
        let NewNamespace { nsid, identity, device, ana } = namespace;
        let store = self.state().reservations.clone();
        let parts = NamespaceParts {
            nsid,
            identity,
            device,
            backing,
            ana,
            changes: Arc::clone(&self.changes),
            store,
        };
        let nqn = || subsystem.config().nqn.clone();
        subsystem.add_namespace(parts).map_err(|source| TargetError::Subsystem { nqn: nqn(), source })
    }

    /// Removes a namespace. I/O that runs is drained by the transports; it has ended when
    /// [`Arc::strong_count`] of the answer is 1.
    ///
    /// # Errors
    /// [`TargetError::NoSubsystem`], [`TargetError::Subsystem`].
    pub fn remove_namespace(&self, nqn: &Nqn, nsid: Nsid) -> Result<Arc<Namespace>, TargetError> {
        let removed = self.existing(nqn)?.remove_namespace(nsid);
        let removed = removed.map_err(|source| TargetError::Subsystem { nqn: nqn.clone(), source })?;
        self.changed();
        Ok(removed)
    }

    /// Sets a namespace's access state on this node's paths.
    ///
    /// # Errors
    /// [`TargetError::NoSubsystem`], [`TargetError::Subsystem`].
    pub fn set_ana(&self, nqn: &Nqn, nsid: Nsid, ana: AnaState) -> Result<(), TargetError> {
        let set = self.existing(nqn)?.set_ana(nsid, ana);
        set.map_err(|source| TargetError::Subsystem { nqn: nqn.clone(), source })?;
        self.changed();
        Ok(())
    }

    /// Makes this node's path optimized, once for each mirror that begins to serve. The reservation is read
    /// from the store again. Writes that the network has held back since an earlier mirror stay out.
    ///
    /// # Errors
    /// [`TargetError::NoSubsystem`], [`TargetError::Subsystem`]; the path stays as it was.
    pub fn take_over(&self, nqn: &Nqn, nsid: Nsid) -> Result<(), TargetError> {
        let taken = self.existing(nqn)?.take_over(nsid);
        taken.map_err(|source| TargetError::Subsystem { nqn: nqn.clone(), source })?;
        self.changed();
        Ok(())
    }

    /// Sets the addresses at which other nodes serve a subsystem, for discovery.
    ///
    /// # Errors
    /// [`TargetError::NoSubsystem`].
    pub fn set_referrals(&self, nqn: &Nqn, referrals: Vec<impl Into<Endpoint>>) -> Result<(), TargetError> {
        if self.existing(nqn)?.set_referrals(referrals.into_iter().map(Into::into).collect()) {
            self.changed_discovery();
        }
        Ok(())
    }

    /// Tells queues to refresh their namespaces, because a device was resized.
    pub fn note_resize(&self) {
        self.changed();
    }

    /// Adds a listener to the discovery log. Idempotent.
    pub fn add_listener(&self, address: ListenerAddress) {
        let mut state = self.state();
        if !state.listeners.contains(&address) {
            state.listeners.push(address);
        }
        drop(state);
        self.changed_discovery();
    }

    /// Removes a listener from the discovery log.
    pub fn remove_listener(&self, address: &ListenerAddress) {
        self.state().listeners.retain(|listener| listener != address);
        self.changed_discovery();
    }

    /// The listeners in the discovery log.
    pub fn listeners(&self) -> Vec<ListenerAddress> {
        self.state().listeners.clone()
    }

    pub(crate) fn existing(&self, nqn: &Nqn) -> Result<Arc<Subsystem>, TargetError> {
        self.subsystem(nqn.as_str()).ok_or_else(|| TargetError::NoSubsystem(nqn.clone()))
    }

    pub(crate) fn discovery(&self) -> &Arc<Subsystem> {
        &self.discovery
    }

    pub(crate) fn discovery_generation(&self) -> u64 {
        self.state().discovery_generation
    }

    /// The discovery log page that `host` sees, which has reached `here`.
    pub(crate) fn discovery_page(&self, host: &Nqn, peer: Option<IpAddr>, here: Option<IpAddr>) -> Vec<u8> {
        let state = self.state();
        let visible = state.subsystems.of_hosts.values().filter(|one| one.allows(host));
        let visible: Vec<_> = visible
            .filter(|one| one.allows_address(host, peer))
            .map(|one| (one.config().nqn.clone(), one.referrals(), one.tls_keys(host).is_some()))
            .collect();
        let terms = |nqn: &Nqn, at| state.subsystems.of_hosts.get(nqn)?.check_listener(Some(at)).ok();
        crate::discovery::page(state.discovery_generation, &visible, &state.listeners, here, terms)
    }
}

impl fmt::Debug for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Target").field("subsystems", &self.subsystem_count()).finish_non_exhaustive()
    }
}
