//! Desired state of a volume or snapshot.

use std::collections::{BTreeMap, BTreeSet};

use basalt_ids::{Epoch, Generation, Provenance, VolumeId, WrappedKey};
use serde::{Deserialize, Serialize};

use crate::policy::VolumePolicy;
use crate::replication::DesiredReplication;
use crate::secrets::{HostSecret, Login};
use crate::vhost::SOCKET_NQN_PREFIX;

/// Volume or snapshot that a node should hold.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DesiredVolume {
    /// Permanent id.
    pub id: VolumeId,
    /// Counter of changes to this entry.
    pub generation: Generation,
    /// Epoch of the volume's target.
    pub epoch: Epoch,
    /// Name for people, also in the records on the disks; at most 253 bytes.
    pub name: String,
    /// Present or last claim of a volume as `NAMESPACE/NAME`. Only the log uses it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub claim: Option<String>,
    /// Name of the pool that holds the data.
    pub pool: String,
    /// Size in bytes, a multiple of 4096.
    pub size: u64,
    /// Thin provisioning of a new volume: it takes space when it is first written.
    #[serde(default)]
    pub thin: bool,
    /// Key of an encrypted volume or snapshot. Only its wrap ever changes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<WrappedKey>,
    /// Settings of the volume; a snapshot has only those of checksums. Stored as fields of this object.
    #[serde(flatten)]
    pub policy: VolumePolicy,
    /// First content of a new volume.
    #[serde(default)]
    pub content: Content,
    /// Permission to create the volume if it is not found.
    pub provision: Provision,
    /// True for a complete snapshot that its pool may delete when it lacks space.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub expendable: bool,
    /// True for the snapshot of an unfinished backup. Its pool deletes it only before a write would fail.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub in_backup: bool,
    /// Facts to store with the data. A volume whose stored ones are ahead of these is not served.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub provenance: Option<Provenance>,
    /// NQN of the subsystem; at most 223 bytes.
    pub nqn: String,
    /// Namespace id.
    pub nsid: u32,
    /// Namespace UUID.
    pub uuid: [u8; 16],
    /// Namespace globally unique identifier.
    pub nguid: [u8; 16],
    /// Serial number: at most 20 ASCII characters.
    pub serial: String,
    /// Export to hosts; false for a volume that is released, and for snapshots.
    pub serve: bool,
    /// Hosts that may connect.
    pub allowed_hosts: AllowedHosts,
    /// Attached hosts, which may connect too.
    #[serde(default)]
    pub attached: AttachedHosts,
    /// Replicas; `None` for a volume that never had more than one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replication: Option<DesiredReplication>,
}

impl DesiredVolume {
    /// True for a snapshot that its pool may delete for its space.
    #[must_use]
    pub fn gives_way(&self) -> bool {
        self.expendable || self.in_backup
    }

    /// True if this node is to run the volume's mirror.
    #[must_use]
    pub fn is_target(&self) -> bool {
        self.replication.as_ref().is_some_and(|order| order.target == Some(order.local))
    }
}

/// Hosts that are attached to a volume (docs/internals/attachments.md), and the secrets of its hosts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AttachedHosts {
    /// Raft index of the last change of the list; `None` if there was none. The report repeats it once all
    /// other hosts are cut off.
    pub revision: Option<u64>,
    /// The hosts; NQNs are unique.
    pub hosts: Vec<AttachedHost>,
    /// Logins by NQN. An attached host without one connects by its name alone.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub logins: BTreeMap<String, Login>,
    /// Secrets by name. Each admits a host that is not attached.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub secrets: BTreeMap<String, HostSecret>,
}

impl AttachedHosts {
    /// Takes a list that a recovered control plane has forgotten. A socket that both lists have keeps the key
    /// of this one, because its node gets that from the control plane.
    pub fn take_newer(&mut self, newer: &Self) {
        let mut known = std::mem::replace(self, newer.clone());
        for socket in known.hosts.iter().filter(|host| host.nqn.starts_with(SOCKET_NQN_PREFIX)) {
            self.logins.remove(&socket.nqn);
            self.logins.extend(known.logins.remove_entry(&socket.nqn));
        }
    }

    /// Keeps each login of `before` that is newer than the one here: its host has no other keys any more.
    /// A socket gets its key from the control plane, and so goes back with it.
    pub fn keep_newer_logins(&mut self, before: &Self) {
        let others = self.logins.iter_mut().filter(|(host, _)| !host.starts_with(SOCKET_NQN_PREFIX));
        for (host, login) in others.filter(|(_, login)| login.version > 0) {
            if let Some(newer) = before.logins.get(host).filter(|known| known.version > login.version) {
                login.clone_from(newer);
            }
        }
    }
}

/// Host that is attached to a volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AttachedHost {
    /// Host NQN.
    pub nqn: String,
    /// Host identifier. The NQN is refused with any other.
    #[serde(with = "hex")]
    pub id: [u8; 16],
    /// Write protection for this host alone.
    pub read_only: bool,
}

/// Permission to create a volume that is not found.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Provision {
    /// The volume may be created: its data was never reported.
    Create,
    /// The volume was there once. If it is not found, its data is lost or elsewhere, and that is reported.
    Expect,
}

/// First content of a volume.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Content {
    /// Zeroes.
    #[default]
    Blank,
    /// Snapshot of this volume: never written, never served, and as large as the volume was when it was
    /// taken.
    SnapshotOf(VolumeId),
    /// Copy of this snapshot.
    RestoredFrom(VolumeId),
    /// Snapshot without a volume, which the mover fills (docs/internals/imports.md). It exists once it is
    /// sealed.
    Imported {
        /// Snapshot in the same pool that it may begin as: not larger, and with the same key.
        base: Option<VolumeId>,
    },
}

impl Content {
    /// True for a snapshot, whether taken or imported.
    #[must_use]
    pub fn is_snapshot(self) -> bool {
        matches!(self, Self::SnapshotOf(_) | Self::Imported { .. })
    }
}

/// Hosts that may connect to a volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AllowedHosts {
    /// Any host.
    Any,
    /// Hosts with these NQNs or iSCSI names; none if empty.
    Listed(BTreeSet<String>),
}

/// Persistent reservation of one volume, as the control plane keeps it for the volume's target. The default
/// one is that of a volume whose hosts keep nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reservation {
    /// Adoption that the reservation belongs to: the generation at which the volume was last adopted, or 0.
    /// No registration survives a later adoption.
    pub life: u64,
    /// Sequence number of the change since that adoption, counted by the target. A change whose number is not
    /// higher than the last one's is ignored.
    pub number: u64,
    /// State machine's bytes, which only targets read (`docs/reference/reservations.md`). Empty when hosts
    /// keep nothing.
    #[serde(with = "hex")]
    pub state: Vec<u8>,
}

impl Reservation {
    /// True if it was made later than `other`.
    #[must_use]
    pub fn is_newer_than(&self, other: &Self) -> bool {
        (self.life, self.number) > (other.life, other.number)
    }

    /// Maximum size of a state in bytes: 128 registrants. A target refuses more before it asks.
    pub const STATE_BYTES_MAX: usize = 64 + 128 * 32;
}

/// Rights of hosts to a volume that must not go back in time with a recovered control plane.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostAccess {
    /// Persistent reservation.
    pub reservation: Reservation,
    /// Attached hosts.
    pub attached: AttachedHosts,
}

impl HostAccess {
    /// Takes each part of `other` that is newer.
    pub fn merge(&mut self, other: &Self) {
        if other.reservation.is_newer_than(&self.reservation) {
            self.reservation.clone_from(&other.reservation);
        }
        if other.attached.revision > self.attached.revision {
            self.attached.clone_from(&other.attached);
        }
    }
}
