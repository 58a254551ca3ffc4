//! Reverts, as a user makes them: close the volume, edit `spec.revert`, and open it again.

use super::WAIT_MAX;
use crate::data::volume::Ask;
use crate::replication::users::Action;
use crate::replication::world::World;
use crate::run::Violation;
use basalt_clock::Random;
use basalt_model::{RevertAction, VolumeName};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

impl World {
    /// Reverts the newest volume to a new snapshot. If it keeps its former content, brings that back or
    /// discards it.
    pub(super) fn revert_somehow(&mut self) -> Result<(), Violation> {
        let name = self.subject().name.clone();
        let kept = self.state.volumes()[&self.subject().id].kept();
        if let Some(kept) = kept.and_then(|id| self.state.volumes().get(&id)) {
            if self.random.chance(1, 2) {
                self.control.oracle.deletion_asked(&kept.name);
                self.users.kept.remove(&name);
                return self.ask_revert(&name, RevertAction::Discard);
            }
            self.users.returning = self.users.kept.remove(&name);
            return self.exchange(RevertAction::Undo, None);
        }
        let before = self.users.snapshots.last().map(|known| known.name.clone());
        self.act(Action::Snapshot, 0);
        self.recover()?;
        let taken = self.users.snapshots.last().filter(|known| Some(&known.name) != before.as_ref()).cloned();
        let Some(snapshot) = taken else { return Ok(()) };
        self.work()?;
        self.users.names += 1;
        self.exchange(RevertAction::To(snapshot.name), Some(snapshot.holding))
    }

    /// Replaces the content of the newest volume. Its hosts flush and leave, and others come.
    fn exchange(
        &mut self,
        action: RevertAction,
        base: Option<crate::holding::Shared>,
    ) -> Result<(), Violation> {
        self.recover()?;
        self.subject().hosts.ask(Ask::Flush);
        self.expect(WAIT_MAX, "volumes are served again", |world| world.subject().hosts.waits())?;
        let outgoing = self.volumes.pop().expect("episodes have a volume");
        outgoing.hosts.set_paths(&BTreeMap::new());
        self.control.tally.operations += outgoing.hosts.volume.made.take();
        self.users.kept.insert(outgoing.name.clone(), Rc::clone(&outgoing.hosts.volume));

        let mut allowed = Vec::new();
        self.edit_volume(&outgoing.name, |spec| allowed = std::mem::take(&mut spec.allowed_hosts));
        self.ask_revert(&outgoing.name, action)?;
        self.edit_volume(&outgoing.name, |spec| spec.allowed_hosts = allowed);
        self.recover()?;
        // Standbys admit the hosts a moment later than the target.
        self.pass(Duration::from_secs(1))?;
        self.use_volume(outgoing.name, base);
        // An audit may come before the first host has connected.
        self.subject().hosts.block_bytes.set(outgoing.hosts.block_bytes.get());
        self.recover()
    }

    fn ask_revert(&mut self, name: &VolumeName, action: RevertAction) -> Result<(), Violation> {
        let request = self.state.volume_named(name).expect("the volume exists").next_revert(action);
        self.edit_volume(name, |spec| spec.revert = Some(basalt_plan::revert_resource(&request)));
        self.expect(WAIT_MAX, "a revert takes effect", |world| {
            let last = world.state.volume_named(name).and_then(|volume| Some(&volume.reverts.as_ref()?.last));
            (last != Some(&request)).then(|| format!("{request:?} has not: {:?}", world.unrepaired()))
        })
    }
}
