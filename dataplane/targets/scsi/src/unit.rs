//! A logical unit: a block device with an identity, an access state and a reservation.

use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::Duration;

use basalt_bdev::{BlockDevice, IoError};
use basalt_clock::Instant;
use basalt_reservation::{Drain, HostId, Notice, Observer, Reservations};

use crate::attention::{Attention, Attentions};
use crate::forward::Forwarder;
use crate::link::{EngineMessage, Guard, Link, SharedPath, lock};
use crate::sense::Sense;

/// Time for which initiators are told to wait for a device that is gone; afterwards they get medium errors.
const OUTAGE_TIMEOUT: Duration = Duration::from_secs(30);
/// Time without a failure after which the next one starts a new outage.
const OUTAGE_RESET_AFTER: Duration = Duration::from_secs(60);

/// Identifiers by which an initiator recognises a unit on every path (docs/reference/volume-identity.md).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Identity {
    /// UUID, big-endian: also NVMe's NGUID.
    pub uuid: [u8; 16],
    /// Serial number: ASCII, of which 20 characters count.
    pub serial: String,
    /// Product identification: ASCII, of which 16 characters count.
    pub model: String,
}

/// Asymmetric access state of a target port group (SPC-4, 5.16.2.4).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum AccessState {
    /// ANA's Optimized.
    Optimized = 0x0,
    /// ANA's Non-Optimized.
    NonOptimized = 0x1,
    /// ANA's Inaccessible: the path waits for a takeover, and its device is not used.
    Standby = 0x2,
    /// ANA's Persistent Loss.
    Unavailable = 0x3,
    /// ANA's Change.
    Transitioning = 0xf,
}

impl AccessState {
    /// Sense data of commands that need the medium, unless the state is an active one.
    #[inline]
    pub(crate) fn check(self) -> Result<(), Sense> {
        match self {
            Self::Optimized | Self::NonOptimized => Ok(()),
            Self::Standby => Err(Sense::IN_STANDBY),
            Self::Unavailable => Err(Sense::UNAVAILABLE),
            Self::Transitioning => Err(Sense::IN_TRANSITION),
        }
    }
}

/// Parts of a unit that is to be made.
#[derive(Debug, Clone)]
pub struct UnitConfig {
    /// Stable identifiers.
    pub identity: Identity,
    /// The device below. A standby only reads its properties.
    pub device: Arc<dyn BlockDevice>,
    /// Reservation of the volume: that of its NVMe namespace, if it has one.
    pub reservations: Arc<Reservations>,
    /// Identifier of this node's target port group, and of its one port; not zero.
    pub port_group: u16,
    /// First access state of that group.
    pub access: AccessState,
}

/// A SCSI disk. Shared between reactors, and between the targets that have it.
pub struct LogicalUnit {
    identity: Identity,
    device: Arc<dyn BlockDevice>,
    reservations: Arc<Reservations>,
    port_group: u16,
    pub(crate) is_proxy: bool,
    access: AtomicU8,
    is_restricted: AtomicBool,
    other_groups: Mutex<Vec<(u16, AccessState)>>,
    forwarder: Mutex<Option<Arc<dyn Forwarder>>>,
    shared_paths: Mutex<Vec<Weak<SharedPath>>>,
    /// Path that took the last RESERVE(6). A host's new nexus may take it while the old one drains.
    reserver: Mutex<Weak<SharedPath>>,
    /// First and latest failure of a device that is gone.
    outage: Mutex<Option<(Instant, Instant)>>,
}

impl LogicalUnit {
    /// A unit that no target has yet.
    #[must_use]
    pub fn new(config: UnitConfig) -> Arc<Self> {
        Self::with(config, false)
    }

    /// A unit whose device is a host of another target. It refuses reservations, which would not bind that
    /// target's other hosts. The device waits for paths itself, so its failures are final.
    #[must_use]
    pub fn proxy(config: UnitConfig) -> Arc<Self> {
        Self::with(config, true)
    }

    fn with(config: UnitConfig, is_proxy: bool) -> Arc<Self> {
        let UnitConfig { identity, device, reservations, port_group, access } = config;
        let unit = Arc::new(Self {
            identity,
            device,
            reservations,
            port_group,
            is_proxy,
            access: AtomicU8::new(access as u8),
            is_restricted: AtomicBool::new(false),
            other_groups: Mutex::default(),
            forwarder: Mutex::default(),
            shared_paths: Mutex::default(),
            reserver: Mutex::default(),
            outage: Mutex::default(),
        });
        unit.reservations.observe(&unit);
        unit
    }

    /// Stable identifiers.
    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    /// The device below. An initiator learns of a new size with its next command.
    #[inline]
    pub fn device(&self) -> &Arc<dyn BlockDevice> {
        &self.device
    }

    /// Access state of this node's port group.
    #[inline]
    pub fn access(&self) -> AccessState {
        match self.access.load(Ordering::Acquire) {
            0x0 => AccessState::Optimized,
            0x1 => AccessState::NonOptimized,
            0x2 => AccessState::Standby,
            0x3 => AccessState::Unavailable,
            _ => AccessState::Transitioning,
        }
    }

    /// Sets the access state of this node's port group, and tells initiators of a change.
    pub fn set_access(&self, state: AccessState) {
        if self.access.swap(state as u8, Ordering::AcqRel) != state as u8 {
            self.tell_all(Attention::AccessState);
        }
    }

    /// Sets the port groups of other nodes, for REPORT TARGET PORT GROUPS.
    pub fn set_other_groups(&self, groups: Vec<(u16, AccessState)>) {
        let mut known = lock(&self.other_groups);
        if std::mem::replace(&mut *known, groups) != *known {
            self.tell_all(Attention::AccessState);
        }
    }

    /// Sets the way to the node that serves, once for each such node. Commands that the network has held back
    /// do not take it: each nexus gets a challenge first.
    pub fn set_forwarder(&self, forwarder: Option<Arc<dyn Forwarder>>) {
        let mut current = lock(&self.forwarder);
        if forwarder.is_some() {
            self.shared_paths().iter().for_each(|shared_path| shared_path.link.challenge());
        }
        *current = forwarder;
    }

    pub(crate) fn forwarder(&self) -> Option<Arc<dyn Forwarder>> {
        lock(&self.forwarder).clone()
    }

    /// Makes this node's path optimized, once for each mirror that begins to serve. Writes that the network
    /// has held back stay out: each nexus gets a challenge. The caller has reloaded the reservation.
    pub fn take_over(&self) {
        for shared_path in self.shared_paths() {
            // A RESERVE(6) has ended with the former target. Its holder learns that as from a reset.
            shared_path.attentions.raise(Attention::UnitReset);
            shared_path.link.challenge();
        }
        self.set_access(AccessState::Optimized);
    }

    /// True while a nexus can reach the unit, or has commands with its device.
    pub fn is_in_use(&self) -> bool {
        lock(&self.shared_paths).iter().any(|shared_path| shared_path.strong_count() > 0)
    }

    #[inline]
    pub(crate) fn reservations(&self) -> &Arc<Reservations> {
        &self.reservations
    }

    pub(crate) fn reserver(&self) -> MutexGuard<'_, Weak<SharedPath>> {
        lock(&self.reserver)
    }

    /// True if rights are to be checked.
    #[inline]
    pub(crate) fn is_restricted(&self) -> bool {
        self.is_restricted.load(Ordering::Acquire)
    }

    pub(crate) fn port_group(&self) -> u16 {
        self.port_group
    }

    /// All port groups, ascending.
    pub(crate) fn port_groups(&self) -> Vec<(u16, AccessState)> {
        let mut groups = lock(&self.other_groups).clone();
        groups.retain(|(id, _)| *id != self.port_group);
        groups.push((self.port_group, self.access()));
        groups.sort_by_key(|(id, _)| *id);
        groups
    }

    pub(crate) fn shared_path(&self, link: &Arc<Link>) -> Arc<SharedPath> {
        let shared_path = Arc::new(SharedPath { link: Arc::clone(link), attentions: Attentions::default() });
        let mut shared_paths = lock(&self.shared_paths);
        shared_paths.retain(|shared_path| shared_path.strong_count() > 0);
        shared_paths.push(Arc::downgrade(&shared_path));
        shared_path
    }

    fn shared_paths(&self) -> Vec<Arc<SharedPath>> {
        lock(&self.shared_paths).iter().filter_map(Weak::upgrade).collect()
    }

    pub(crate) fn tell_all(&self, attention: Attention) {
        self.shared_paths().iter().for_each(|shared_path| shared_path.attentions.raise(attention));
    }

    /// Asks the nexuses for which `concerns` is true to abort their commands at this unit.
    pub(crate) fn request_abort(&self, concerns: impl Fn(&Link) -> bool, guard: &Guard) {
        for shared_path in self.shared_paths().into_iter().filter(|shared_path| concerns(&shared_path.link)) {
            shared_path.link.give(EngineMessage::Abort(Arc::clone(&shared_path), Arc::clone(guard)));
        }
    }

    /// Sense data for a request that the device has failed.
    #[cold]
    pub(crate) fn sense_of(&self, error: IoError, writes: bool, now: Instant) -> Sense {
        match error {
            // A path error: the initiator asks for the access states, and takes another path.
            IoError::Fenced | IoError::DeviceGone | IoError::TimedOut
                if self.reservations.is_replicated() =>
            {
                Sense::IN_STANDBY
            }
            IoError::Fenced => Sense::IN_TRANSITION,
            IoError::DeviceGone if !self.is_proxy && self.is_awaited(now) => Sense::BECOMING_READY,
            IoError::TimedOut | IoError::NoMemory | IoError::Aborted => Sense::ABORTED,
            IoError::Medium | IoError::Shortened | IoError::DeviceGone if writes => Sense::WRITE_ERROR,
            IoError::Medium | IoError::Shortened | IoError::DeviceGone => Sense::READ_ERROR,
            IoError::OutOfRange => Sense::OUT_OF_RANGE,
            IoError::CapacityExceeded => Sense::NO_SPACE,
            IoError::ReadOnly => Sense::WRITE_PROTECTED,
            IoError::Miscompare => Sense::MISCOMPARE,
            IoError::Unsupported => Sense::INVALID_OPCODE,
            IoError::Malformed | IoError::TooLarge => Sense::INTERNAL_FAILURE,
        }
    }

    /// Notes that the device is gone; true while it is waited for.
    fn is_awaited(&self, now: Instant) -> bool {
        let mut outage = lock(&self.outage);
        let since =
            outage.filter(|(_, last)| now.since(*last) < OUTAGE_RESET_AFTER).map_or(now, |(since, _)| since);
        *outage = Some((since, now));
        now.since(since) < OUTAGE_TIMEOUT
    }
}

impl Observer for LogicalUnit {
    fn is_standby(&self) -> bool {
        self.access().check().is_err()
    }

    fn set_restricted(&self, restricted: bool) {
        self.is_restricted.store(restricted, Ordering::Release);
    }

    fn notify(&self, host: HostId, notice: Notice) {
        let attention = match notice {
            Notice::RegistrationPreempted => Attention::RegistrationPreempted,
            Notice::ReservationReleased => Attention::ReservationReleased,
            Notice::ReservationPreempted => Attention::ReservationPreempted,
        };
        for shared_path in
            self.shared_paths().iter().filter(|shared_path| shared_path.link.registrant == host)
        {
            shared_path.attentions.raise(attention);
        }
    }

    fn abort(&self, hosts: &[HostId], drain: &Arc<Drain>) {
        self.request_abort(|link| hosts.contains(&link.registrant), &(Arc::clone(drain) as Guard));
    }

    /// Linux's target aborts only the commands of preempted keys (`target_check_cdb_and_preempt` in
    /// drivers/target/target_core_tmr.c). A write from before the reservation could land after the fence.
    fn abort_unregistered(&self, known: &[HostId], drain: &Arc<Drain>) {
        for path in self.shared_paths().iter().filter(|path| !known.contains(&path.link.registrant)) {
            path.link.give(EngineMessage::AbortWrites(Arc::clone(path), Arc::clone(drain) as Guard));
        }
    }

    fn wake(&self) {
        self.shared_paths().iter().for_each(|shared_path| shared_path.link.wake());
    }
}

/// A unit equals itself alone.
impl PartialEq for LogicalUnit {
    fn eq(&self, other: &Self) -> bool {
        std::ptr::eq(self, other)
    }
}

impl fmt::Debug for LogicalUnit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LogicalUnit")
            .field("serial", &self.identity.serial)
            .field("access", &self.access())
            .finish_non_exhaustive()
    }
}
