//! The room of keys, for encrypted volumes (docs/internals/encryption.md).
//!
//! A volume, its snapshots and their clones are a *family*, and share one data key. The state has only its
//! wrap. The operator's key service does all work with the key store, and reports each step by a
//! [`KeyChange`]. A key outlives its family until it is destroyed on explicit order.

use crate::data::{Data, Volume};
use crate::ids::{NodeName, Revision, Timestamp, VolumeId};
use crate::refusal_kind::RefusalKind;
use basalt_clock::planted;
use basalt_ids::{KeyCheck, KeyId, WrappedKey};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::ops::Bound;

/// Key of one family.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Key {
    /// Newest wrap; `None` until the key service has made the key.
    pub wrapped: Option<WrappedKey>,
    /// Work that is under way.
    pub stage: KeyStage,
    /// Time at which the family began.
    pub created_at: Timestamp,
    /// Revision that stored the newest wrap.
    pub wrapped_at: Revision,
    /// Check value of a data key that comes from a backup. The restore supplies the first wrap.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub imported: Option<KeyCheck>,
}

/// Stage in the life of a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum KeyStage {
    /// The key service has yet to make the key. Nodes do not learn of the volume before.
    Creating,
    /// Nothing is under way.
    Ready,
    /// The key service is to wrap the data key with a new version of the wrapping key.
    Rotating,
    /// The older versions of the wrapping key are kept until all copies have the new wrap.
    Retiring,
    /// The key service is to delete the wrapping key.
    Destroying,
}

/// Order of an administrator, or step of the key service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum KeyChange {
    /// Order to replace the wrapping key.
    Rotate,
    /// Order to delete the wrapping key, which erases the family.
    Destroy,
    /// First or next wrap.
    Wrapped(WrappedKey),
    /// Report that the versions of the wrapping key below this one are deleted.
    Retired(u32),
    /// Report that the wrapping key is deleted.
    Destroyed,
}

/// Key with its family.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyView {
    /// Id of the key.
    pub id: KeyId,
    /// Record of the key.
    pub key: Key,
    /// Volumes and snapshots, those in the trash included.
    pub family: Vec<KeyUser>,
    /// Reason why data outside the family may need the older versions of the wrapping key.
    pub held_back: Option<String>,
    /// True if a volume is served and the leader lacks the data key.
    pub is_missing: bool,
    /// Last failure of the key service.
    pub problem: Option<String>,
}

/// Volume or snapshot that is encrypted with a key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyUser {
    /// Permanent id.
    pub id: VolumeId,
    /// Present or last name.
    pub name: String,
    /// True for a snapshot.
    pub is_snapshot: bool,
    /// True if it is in the trash, or about to go there.
    pub is_deleted: bool,
    /// True if all of its replicas have stored the newest wrap.
    pub has_newest_wrap: bool,
}

/// Reason why a command about a key is refused.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "snake_case")]
pub enum KeyRefusal {
    /// Unknown key.
    #[error("there is no key {0}: `kubectl basalt keys list` shows all")]
    Missing(KeyId),
    /// Change that does not follow from the key's stage.
    #[error("key {0} is {1}, and cannot take this change now")]
    Stage(KeyId, KeyStage),
    /// Key of data that is not deleted.
    #[error(
        "key {key} is in use by {user}: delete every volume and snapshot of its family first, also retained ones"
    )]
    InUse {
        /// The key.
        key: KeyId,
        /// Kind and name of one user.
        user: String,
    },
    /// Key of data that only a node knows.
    #[error(
        "key {key} is in use by data on node {node} that the control plane does not know since it was restored: see \"After a restore of the control plane\" in docs/guide/encryption.md"
    )]
    Unlisted {
        /// The key.
        key: KeyId,
        /// The node.
        node: NodeName,
    },
    /// Node that has not reported all of its data to a restored control plane.
    #[error(
        "the control plane may have been restored from a backup, and does not know what node {0} holds: bring the node and its pools online, or abandon what is lost"
    )]
    Unreported(NodeName),
    /// Clone with another encryption than its snapshot.
    #[error(
        "spec.encrypted must be {0}, as for the volume of the snapshot: a restored volume shares its data and its key"
    )]
    AsItsSource(bool),
    /// More than [`Key::COUNT_MAX`].
    #[error(
        "the cluster has {} keys, which is its limit: run `kubectl basalt keys destroy --unused`",
        Key::COUNT_MAX
    )]
    Limit,
}

impl Key {
    /// Beginning of a wrapping key's name in its store. The id follows.
    pub const NAME_PREFIX: &str = "basalt-key-";
    /// Maximum number of keys.
    pub const COUNT_MAX: usize = 2 * Data::VOLUMES_MAX;

    /// Version of the newest wrap; 0 without one.
    pub fn version(&self) -> u32 {
        self.wrapped.as_ref().map_or(0, |wrapped| wrapped.version)
    }

    /// Returns true unless this is the wrap of another data key.
    pub(crate) fn may_have(&self, other: &WrappedKey) -> bool {
        self.wrapped.as_ref().is_none_or(|own| own.check == other.check)
            && self.imported.is_none_or(|check| check == other.check)
    }
}

impl KeyView {
    /// Returns true if the older versions of the wrapping key can be deleted now.
    pub fn may_retire(&self) -> bool {
        let is_confirmed = self.family.iter().all(|user| user.has_newest_wrap);
        self.key.stage == KeyStage::Retiring
            && (is_confirmed || planted!("key-retired-early"))
            && (self.held_back.is_none() || planted!("key-unlisted-data-ignored"))
    }

    /// Returns true if the key service has something to do.
    pub fn has_work(&self) -> bool {
        if self.key.stage == KeyStage::Creating && self.key.imported.is_some() {
            return false;
        }

        self.is_missing
            || self.may_retire()
            || !matches!(self.key.stage, KeyStage::Ready | KeyStage::Retiring)
    }
}

impl std::fmt::Display for KeyStage {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        std::fmt::Debug::fmt(self, f)
    }
}

impl std::fmt::Display for KeyUser {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let deleted = if self.is_deleted { "deleted " } else { "" };
        write!(f, "{deleted}{} {}", if self.is_snapshot { "snapshot" } else { "volume" }, self.name)
    }
}

impl KeyRefusal {
    pub(crate) fn kind(&self) -> RefusalKind {
        match self {
            Self::Missing(_) => RefusalKind::NotFound,
            Self::Stage(..) | Self::InUse { .. } | Self::Unlisted { .. } | Self::Unreported(_) => {
                RefusalKind::Precondition
            }
            Self::AsItsSource(_) => RefusalKind::Invalid,
            Self::Limit => RefusalKind::Exhausted,
        }
    }
}

/// Table of keys.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct Keys(BTreeMap<KeyId, Key>);

impl Keys {
    pub(crate) fn all(&self) -> &BTreeMap<KeyId, Key> {
        &self.0
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Newest wrap of a key.
    pub(crate) fn wrapped_key(&self, id: Option<KeyId>) -> Option<&WrappedKey> {
        self.0.get(&id?)?.wrapped.as_ref()
    }

    /// Returns true for an encrypted volume whose key is not made yet.
    pub(crate) fn awaits_key(&self, volume: &Volume) -> bool {
        volume.key.is_some() && self.wrapped_key(volume.key).is_none()
    }

    /// The keys from the one after `after` on, by id.
    pub(crate) fn keys_after(&self, after: Option<KeyId>) -> impl Iterator<Item = (&KeyId, &Key)> {
        self.0.range((after.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded))
    }

    pub(crate) fn insert(&mut self, id: KeyId, key: Key) {
        self.0.insert(id, key);
    }

    /// Adds a key that has no wrap yet, unless the key exists.
    pub(crate) fn create(
        &mut self,
        id: KeyId,
        imported: Option<KeyCheck>,
        created_at: Timestamp,
        wrapped_at: Revision,
    ) {
        self.0.entry(id).or_insert(Key {
            wrapped: None,
            imported,
            stage: KeyStage::Creating,
            created_at,
            wrapped_at,
        });
    }

    pub(crate) fn remove(&mut self, id: KeyId) {
        self.0.remove(&id);
    }
}
