//! Commands about the keys of encrypted volumes.

use super::Applier;
use crate::command::{CreateVolume, Receipt};
use crate::keys::{Key, KeyChange, KeyRefusal, KeyStage};
use crate::refusal::Refusal;
use crate::state::Change;
use basalt_clock::{mark, planted};
use basalt_ids::{KeyCheck, KeyId, WrappedKey};

impl Applier<'_> {
    /// Key of a new volume: that of its snapshot, or a new one.
    pub(super) fn key_for(&self, create: &CreateVolume) -> Result<Option<KeyId>, Refusal> {
        match create.restored_from.and_then(|id| self.state.snapshots().get(&id)).map(|snapshot| snapshot.key)
        {
            Some(key) if key.is_some() == create.spec.encrypted => Ok(key),
            Some(key) => Err(KeyRefusal::AsItsSource(key.is_some()).into()),
            None if !create.spec.encrypted => Ok(None),
            None if self.state.keys().len() >= Key::COUNT_MAX => Err(KeyRefusal::Limit.into()),
            None => Ok(Some(KeyId(create.id.0))),
        }
    }

    /// Lists the key of a new volume or import, unless its family exists.
    pub(super) fn add_key(&mut self, id: KeyId, imported: Option<KeyCheck>) {
        self.changes.push(Change::Key(id));
        self.state.keys.create(id, imported, self.command.issued_at, self.revision);
    }

    /// Takes a key to its next stage. A step of the key service must follow from the present stage and
    /// version, so one that was made for an older state is refused.
    pub(super) fn change_key(&mut self, id: KeyId, change: &KeyChange) -> Result<Receipt, Refusal> {
        let mut key = self.state.keys().get(&id).ok_or(KeyRefusal::Missing(id))?.clone();
        key.stage = match (change, key.stage) {
            (KeyChange::Rotate, KeyStage::Ready | KeyStage::Rotating | KeyStage::Retiring) => {
                KeyStage::Rotating
            }
            (KeyChange::Destroy, _) => {
                self.erase_family(id)?;
                KeyStage::Destroying
            }
            (KeyChange::Wrapped(wrapped), KeyStage::Creating | KeyStage::Rotating)
                if follows(id, &key, wrapped) =>
            {
                self.send_wrap(&mut key, wrapped);
                if key.stage == KeyStage::Creating { KeyStage::Ready } else { KeyStage::Retiring }
            }
            (KeyChange::Retired(version), KeyStage::Retiring) if *version == key.version() => KeyStage::Ready,
            (KeyChange::Destroyed, KeyStage::Destroying) => {
                self.changes.push(Change::Key(id));
                self.state.keys.remove(id);
                return Ok(Receipt::Done);
            }
            (_, stage) => return Err(KeyRefusal::Stage(id, stage).into()),
        };
        self.changes.push(Change::Key(id));
        self.state.keys.insert(id, key);
        Ok(Receipt::Done)
    }

    /// Takes a node's wrap if it is newer. The state was then restored from before a rotation, and the
    /// wrapping key of its own wrap may be deleted.
    pub(super) fn adopt_wrap(&mut self, stored: &WrappedKey) {
        let is_older = |key: &&Key| {
            key.version() < stored.version && key.may_have(stored) && !planted!("key-newer-wrap-ignored")
        };
        let Some(mut key) = self.state.keys().get(&stored.id).filter(is_older).cloned() else { return };
        mark!("key-newer-wrap-adopted");
        self.send_wrap(&mut key, stored);
        if key.stage != KeyStage::Destroying {
            key.stage = KeyStage::Retiring;
        }
        self.changes.push(Change::Key(stored.id));
        self.state.keys.insert(stored.id, key);
    }

    /// Gives a key a new wrap, and its family new generations.
    fn send_wrap(&mut self, key: &mut Key, wrapped: &WrappedKey) {
        (key.wrapped, key.wrapped_at) = (Some(wrapped.clone()), self.revision);
        for user in self.state.users(wrapped.id).collect::<Vec<_>>() {
            self.raise_generation(user.id, 1);
            self.mark_desired_changed(user.id);
        }
    }

    /// Purges the deleted data of a family, unless other data is left.
    fn erase_family(&mut self, key: KeyId) -> Result<(), Refusal> {
        let deleted = self.state.deleted_users().remove(&key).unwrap_or_default();
        // A saved replica cannot be purged before its node has put it into the trash.
        let on_its_way = deleted.iter().find(|user| !self.state.trash.entries().contains_key(&user.id));
        if let Some(user) = self.state.users(key).next().as_ref().or(on_its_way) {
            return Err(KeyRefusal::InUse { key, user: user.to_string() }.into());
        }
        self.state.check_unlisted(key, ..)?;
        deleted.iter().for_each(|user| self.purge(user.id));
        Ok(())
    }
}

/// Returns true if this is the next wrap of the same data key.
fn follows(id: KeyId, key: &Key, next: &WrappedKey) -> bool {
    next.is_valid() && next.id == id && next.version - 1 == key.version() && key.may_have(next)
}
