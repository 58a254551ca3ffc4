//! Attachments: access of Kubernetes nodes to a volume, which ends only once its target confirms it.
//! docs/internals/attachments.md has the states.

use super::{VolumeHealth, VolumeObserved};
use crate::ids::{HostId, HostNqn, NodeName, Revision, VolumeName};
use crate::refusal_kind::RefusalKind;
use basalt_desired::{HostSecret, Login, Proof};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// Access of one Kubernetes node to a volume.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Attachment {
    /// Name of the Kubernetes node, which need not be a storage node.
    pub node: NodeName,
    /// NQN with which it connects.
    pub host_nqn: HostNqn,
    /// Host identifier with which it connects.
    pub host_id: HostId,
    /// Write protection for this node alone.
    pub read_only: bool,
    /// True if the host is the node's daemon, which offers a virtual machine's socket.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub vhost: bool,
}

impl Attachment {
    /// Host NQN of a daemon's sockets, without the node's name. A recovery from the disks recognises sockets
    /// by it.
    pub const SOCKET_NQN_PREFIX: &'static str = basalt_desired::SOCKET_NQN_PREFIX;
}

/// Attachments of a volume, by state. The three sets are disjoint.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attachments {
    /// Version that the last change gave them; 0 before the first.
    pub version: u64,
    /// Revision of the last change. Unlike a generation, it is never issued again after a recovery.
    pub revision: Option<Revision>,
    /// Hosts that the target has not confirmed yet.
    pub attaching: BTreeSet<Attachment>,
    /// Hosts that the target admits.
    pub attached: BTreeSet<Attachment>,
    /// Hosts that are to be cut off, and may still write.
    pub detaching: BTreeSet<Attachment>,
    /// Secrets of hosts that are not attached, by name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub secrets: BTreeMap<String, HostSecret>,
    /// Logins of wanted attachments, by NQN (docs/internals/logins.md).
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub logins: BTreeMap<String, Login>,
}

impl Attachments {
    /// Maximum number of attachments of a volume, in all states; a change that needs more is refused.
    pub const MAX: usize = 256;

    /// Returns true if nothing was ever attached.
    pub fn is_unused(&self) -> bool {
        *self == Self::default()
    }

    /// Attachments whose hosts should have access.
    pub fn wanted(&self) -> BTreeSet<Attachment> {
        &self.attaching | &self.attached
    }

    /// Wanted attachments that are sockets.
    pub fn sockets(&self) -> impl Iterator<Item = &Attachment> {
        self.attaching.iter().chain(&self.attached).filter(|attachment| attachment.vhost)
    }

    /// Attachments in all states.
    pub fn all(&self) -> impl Iterator<Item = &Attachment> {
        self.detaching.iter().chain(&self.attaching).chain(&self.attached)
    }

    /// Returns the login of an attachment; `None` if its name alone admits it.
    pub fn login(&self, attachment: &Attachment) -> Option<&Login> {
        self.logins.get(attachment.host_nqn.as_str())
    }

    /// Attachments whose hosts get in without a key.
    pub fn unauthenticated(&self) -> impl Iterator<Item = &Attachment> {
        let is_safe = |login: &Login| login.proof != Proof::None || *login == Login::closed();
        self.attached.iter().filter(move |attachment| !self.login(attachment).is_some_and(is_safe))
    }

    /// Attachments after a change at `revision`. An equal list gets a new revision too: after a recovery the
    /// target may have another.
    pub(crate) fn after(&self, change: &AttachmentChange, revision: Revision) -> Self {
        let (before, wanted) = (self.wanted(), &change.attachments);
        let (mut secrets, mut logins) = (self.secrets.clone(), self.logins.clone());
        secrets.retain(|name, _| !change.removed_secrets.contains(name));
        secrets.extend(change.secrets.clone());
        logins.extend(change.logins.clone());
        logins.retain(|host, _| wanted.iter().any(|attachment| attachment.host_nqn.as_str() == host));
        Self {
            secrets,
            logins,
            version: change.version,
            revision: Some(revision),
            attaching: wanted - &self.attached,
            attached: wanted & &self.attached,
            detaching: &(&before | &self.detaching) - wanted,
        }
    }

    /// Applies a report of the target. A report about an earlier list confirms nothing.
    pub(crate) fn confirm(&mut self, observed: &VolumeObserved) {
        if observed.attached_revision != self.revision
            && !basalt_clock::planted!("attachment-old-report-confirms")
        {
            return;
        }
        self.detaching.clear();
        if observed.health == VolumeHealth::Online {
            self.attached.append(&mut self.attaching);
        }
    }
}

/// Compare-and-swap of a volume's attachments. The comparison voids a delayed request, which would let a
/// detached host in again.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AttachmentChange {
    /// Version that the attachments must have.
    pub replaces: u64,
    /// Version that they have afterwards.
    pub version: u64,
    /// All attachments that are wanted; others are detached.
    pub attachments: BTreeSet<Attachment>,
    /// Mark of a volume that a node has formatted or used: it is not blank any more.
    pub initialized: bool,
    /// Secrets to add or replace, by name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub secrets: BTreeMap<String, HostSecret>,
    /// Names of the Secrets to remove.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub removed_secrets: BTreeSet<String>,
    /// Logins to add or replace, by NQN. A login stays for as long as its attachment is wanted.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub logins: BTreeMap<String, Login>,
}

impl AttachmentChange {
    /// Returns a change that makes `attachments` the wanted ones, and gives them the next version.
    pub fn next(replaces: u64, attachments: BTreeSet<Attachment>) -> Self {
        Self { replaces, version: replaces + 1, attachments, ..Self::default() }
    }

    /// Returns true if the change concerns a Secret or a login.
    pub fn is_about_proofs(&self) -> bool {
        !self.secrets.is_empty() || !self.removed_secrets.is_empty() || !self.logins.is_empty()
    }

    /// Returns true if a login is proved by CHAP.
    pub(crate) fn has_chap(&self) -> bool {
        self.logins.values().any(|login| login.proof == Proof::Chap)
    }

    /// Returns the change without files and keys. The versions still tell changes apart.
    #[must_use]
    pub fn redacted(&self) -> Self {
        let mut change = self.clone();
        change.secrets.values_mut().for_each(|secret| secret.files.clear());
        change.logins.values_mut().for_each(|login| login.keys.clear());
        change
    }

    pub(crate) fn has_sockets(&self) -> bool {
        self.attachments.iter().any(|attachment| attachment.vhost)
    }
}

/// Reason why a command is refused because of attachments.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "snake_case")]
pub enum AttachmentRefusal {
    /// Change that is based on an outdated version.
    #[error("the attachments have changed since they were read: read them again")]
    Overtaken,
    /// Host that would be both attached and allowed.
    #[error(
        "spec.allowedHosts would let node {node} in, so that it could not be cut off: leave \"*\" and {host} out of spec.allowedHosts \
         while the node is attached"
    )]
    AllowedAnyway {
        /// The node.
        node: NodeName,
        /// NQN of the node.
        host: HostNqn,
    },
    /// Attachment that does not name one host of its own.
    #[error(
        "spec.attachments: node {node} needs one entry, with a host NQN such as nqn.2014-08.org.example:a and a host identifier that no other node has"
    )]
    Ambiguous {
        /// The node.
        node: NodeName,
    },
    /// More than [`Attachments::MAX`].
    #[error("a volume has at most {} attachments, with those that are being detached", Attachments::MAX)]
    TooMany,
    /// Secrets or logins that cannot be stored.
    #[error(
        "a volume has at most {} Secrets of up to {} bytes, each for another host; a login has at most {} addresses, and one or two \
         keys if it has a proof",
        HostSecret::PER_VOLUME_MAX,
        HostSecret::BYTES_MAX,
        Login::ADDRESSES_MAX
    )]
    InvalidProofs,
    /// Deletion or release of a volume that is attached.
    #[error("volume {volume} is attached to {}: detach it first", .nodes.join(", "))]
    Attached {
        /// The volume.
        volume: VolumeName,
        /// Names of the nodes.
        nodes: Vec<String>,
    },
}

impl AttachmentRefusal {
    pub(crate) fn kind(&self) -> RefusalKind {
        match self {
            Self::Overtaken => RefusalKind::Conflict,
            Self::AllowedAnyway { .. } | Self::Ambiguous { .. } | Self::InvalidProofs => RefusalKind::Invalid,
            Self::TooMany => RefusalKind::Exhausted,
            Self::Attached { .. } => RefusalKind::Precondition,
        }
    }
}
