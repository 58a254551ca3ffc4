//! Keys of encrypted volumes (docs/internals/encryption.md).
//!
//! A volume, its snapshots and their clones are a *family*, and share one data key. The state has only its
//! wrap. The operator's key service does all work with the key store, and reports each step by a
//! [`KeyChange`]. A key outlives its family until it is destroyed on explicit order.

use crate::dataset::DatasetRef;
use crate::ids::{Incarnation, NodeName, Revision, Timestamp, VolumeId};
use crate::node::{Node, Problem};
use crate::refusal::RefusalKind;
use crate::snapshot::Snapshot;
use crate::state::State;
use crate::trash::Trashed;
use crate::volume::{Lifecycle, Volume, VolumeObserved};
use basalt_clock::planted;
use basalt_desired::PoolHealth;
use basalt_ids::{KeyCheck, KeyId, WrappedKey};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::ops::{Bound, RangeBounds};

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
    pub const COUNT_MAX: usize = 2 * State::MAX_VOLUMES;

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

impl State {
    /// The keys by id.
    pub fn keys(&self) -> &BTreeMap<KeyId, Key> {
        &self.keys
    }

    /// Newest wrap of a key.
    pub fn wrapped_key(&self, id: Option<KeyId>) -> Option<&WrappedKey> {
        self.keys.get(&id?)?.wrapped.as_ref()
    }

    /// Returns true for an encrypted volume whose key is not made yet.
    pub(crate) fn awaits_key(&self, volume: &Volume) -> bool {
        volume.key.is_some() && self.wrapped_key(volume.key).is_none()
    }

    /// Returns true if a volume with this key is served.
    pub fn is_key_served(&self, id: KeyId) -> bool {
        let mut volumes = self.family_ids(id).filter_map(|id| self.volumes.get(&id));
        volumes.any(|volume| volume.lifecycle == Lifecycle::Active)
    }

    /// The keys from the one after `after` on, by id.
    pub fn keys_after(&self, after: Option<KeyId>) -> impl Iterator<Item = (&KeyId, &Key)> {
        self.keys.range((after.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded))
    }

    /// Returns these keys with their families. The fields that only the leader knows have their defaults.
    pub fn key_views(&self, ids: impl Iterator<Item = KeyId>) -> impl Iterator<Item = KeyView> {
        let mut deleted = None;
        ids.filter_map(move |id| {
            let key = self.keys.get(&id)?.clone();
            let deleted = deleted.get_or_insert_with(|| self.deleted_users()).remove(&id);
            let family = self.users(id).chain(deleted.into_iter().flatten()).collect();
            let older = (key.stage == KeyStage::Retiring).then(|| self.check_unlisted(id, ..key.version()));
            let held_back = older.and_then(Result::err).map(|refusal| refusal.to_string());
            Some(KeyView { id, key, family, held_back, is_missing: false, problem: None })
        })
    }

    /// Checks that no data which a restored state has forgotten can need these versions of a wrapping key.
    /// Without a restore, unlisted data was deleted or abandoned on purpose.
    pub(crate) fn check_unlisted(
        &self,
        key: KeyId,
        versions: impl RangeBounds<u32>,
    ) -> Result<(), KeyRefusal> {
        let is_restored = self.incarnation > Incarnation(1);
        let is_needed = |stored: &WrappedKey| stored.id == key && versions.contains(&stored.version);
        for node in self.nodes.values().filter(|node| !node.abandoned) {
            if is_restored && node.observed.unlisted_keys.iter().any(is_needed) {
                return Err(KeyRefusal::Unlisted { key, node: node.name.clone() });
            }
            // Until its recovery, only the refusal of the daemons shows that a state is a copy.
            let is_refused = node.observed.problems.iter().any(|it| it.reason == Problem::DAEMON_REFUSED);
            if is_refused || (is_restored && !self.has_reported_all(node)) {
                return Err(KeyRefusal::Unreported(node.name.clone()));
            }
        }
        Ok(())
    }

    /// Returns true if a node's last report compares all of its pools with this incarnation's desired state.
    fn has_reported_all(&self, node: &Node) -> bool {
        let is_open = |health| matches!(health, PoolHealth::Online | PoolHealth::ReadOnly);
        let mut pools = node.spec.pools.keys().filter(|pool| !node.abandoned_pools.contains(*pool));
        node.observed.incarnation == Some(self.incarnation)
            && pools.all(|pool| node.pool(pool).is_some_and(|pool| is_open(pool.health)))
    }

    /// Ids of the volumes and snapshots with this key that are not in the trash.
    pub(crate) fn family_ids(&self, id: KeyId) -> impl Iterator<Item = VolumeId> {
        self.index.by_key.get(&id).into_iter().flatten().copied()
    }

    /// Volumes and snapshots with this key that are in use or released.
    pub(crate) fn users(&self, id: KeyId) -> impl Iterator<Item = KeyUser> {
        let datasets = self.family_ids(id).filter_map(|id| self.dataset(id));
        datasets.filter(|dataset| !dataset.is_going()).map(|dataset| user(dataset, dataset.generation))
    }

    /// Encrypted data that can come back from the trash, by key.
    pub(crate) fn deleted_users(&self) -> BTreeMap<KeyId, Vec<KeyUser>> {
        let kept = self.trash.entries().values().filter(|entry| entry.purge.is_none());
        let saved = self.dropped.values().flatten().filter_map(|(_, copy)| copy.saved_as.as_deref());
        let saved = saved.filter_map(|snapshot| self.saved_user(snapshot));
        let mut users = BTreeMap::<_, Vec<_>>::new();
        for (key, user) in kept.filter_map(|entry| self.trashed_user(entry)).chain(saved) {
            users.entry(key).or_default().push(KeyUser { is_deleted: true, ..user });
        }
        users
    }

    /// A replica on its way to the trash confirms no wrap. One on lost disks may never arrive, so it holds no
    /// rotation back; if its node returns, the desired state has the newest wrap for it.
    fn saved_user(&self, snapshot: &Snapshot) -> Option<(KeyId, KeyUser)> {
        let at = &snapshot.placement;
        let has_newest_wrap = self.nodes.get(&at.node).is_none_or(|node| node.is_lost(&at.pool));
        Some((snapshot.key?, KeyUser { has_newest_wrap, ..user(snapshot.dataset(), 0) }))
    }

    /// Nodes give data in the trash no new wrap. It has the newest one if its last generation in service had
    /// that, and was confirmed.
    fn trashed_user(&self, entry: &Trashed) -> Option<(KeyId, KeyUser)> {
        let dataset = entry.data.get();
        let (id, mut user) = (dataset.key?, user(dataset, dataset.generation.saturating_sub(1)));
        user.has_newest_wrap &= entry.deleted > self.keys.get(&id)?.wrapped_at;
        Some((id, user))
    }
}

/// A user has the newest wrap if every replica exists and has this generation in effect, because a new wrap
/// raises the generation.
fn user(dataset: DatasetRef<'_>, generation: u64) -> KeyUser {
    let confirms =
        |seen: &VolumeObserved| seen.generation >= generation && seen.size.0 > 0 && !seen.is_returning();
    let has_newest_wrap = dataset.replicas.all().all(|replica| replica.observed.is_some_and(confirms));
    let (id, name) = (dataset.id, dataset.name.to_owned());
    KeyUser { id, name, is_snapshot: dataset.is_snapshot(), is_deleted: false, has_newest_wrap }
}
