//! Users of each key, in service, in the trash and on the nodes' disks (docs/internals/encryption.md).

use crate::data::{DatasetRef, Snapshot, VolumeObserved};
use crate::ids::Incarnation;
use crate::keys::{KeyRefusal, KeyStage, KeyUser, KeyView};
use crate::nodes::{Node, ProblemReason};
use crate::state::State;
use crate::trash::Trashed;
use basalt_desired::PoolHealth;
use basalt_ids::{KeyId, WrappedKey};
use std::collections::BTreeMap;
use std::ops::RangeBounds;

impl State {
    /// Returns these keys with their families. The fields that only the leader knows have their defaults.
    pub fn key_views(&self, ids: impl Iterator<Item = KeyId>) -> impl Iterator<Item = KeyView> {
        let mut deleted = None;
        ids.filter_map(move |id| {
            let key = self.keys().get(&id)?.clone();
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
        for node in self.nodes().values().filter(|node| !node.abandoned) {
            if is_restored && node.observed.unlisted_keys.iter().any(is_needed) {
                return Err(KeyRefusal::Unlisted { key, node: node.name.clone() });
            }
            // Until its recovery, only the refusal of the daemons shows that a state is a copy.
            let is_refused =
                node.observed.problems.iter().any(|it| it.reason == ProblemReason::DaemonRefused);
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

    /// Volumes and snapshots with this key that are in use or released.
    pub(crate) fn users(&self, id: KeyId) -> impl Iterator<Item = KeyUser> {
        let datasets = self.data.family_ids(id).filter_map(|id| self.data.dataset(id));
        datasets.filter(|dataset| !dataset.is_going()).map(|dataset| user(dataset, dataset.generation))
    }

    /// Encrypted data that can come back from the trash, by key.
    pub(crate) fn deleted_users(&self) -> BTreeMap<KeyId, Vec<KeyUser>> {
        let kept = self.trash.entries().values().filter(|entry| entry.purge.is_none());
        let saved = self.dropped.saved().filter_map(|snapshot| self.saved_user(snapshot));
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
        user.has_newest_wrap &= entry.deleted > self.keys().get(&id)?.wrapped_at;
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
