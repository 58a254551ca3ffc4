//! Nexuses: their beginning, their tables of paths, and their end.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::Engine;
use super::path::Path;
use super::task::{AbortOutcome, State, Task};
use crate::attention::Attention;
use crate::link::{EngineMessage, Guard, Link};
use crate::lun::Lun;
use crate::message::{EventKind, NexusId};
use crate::sense::{Failure, Sense, Status};
use crate::target::{Initiator, Target};

/// An I_T nexus. A closed one stays until its last task has ended.
pub(super) struct Nexus {
    pub(super) link: Arc<Link>,
    target: Arc<Target>,
    pub(super) token: u64,
    /// Version of the target's table that `paths` has; `None` before the first.
    version: Option<u64>,
    /// Paths, ascending by LUN.
    pub(super) paths: Vec<(Lun, usize)>,
    /// Number of its paths, retired ones included.
    pub(super) path_count: usize,
    pub(super) tasks: usize,
    /// Last challenge that the initiator has answered.
    pub(super) confirmed: u64,
    pub(super) is_closed: bool,
}

impl Nexus {
    #[inline]
    pub(super) fn path(&self, lun: Lun) -> Option<usize> {
        self.paths.binary_search_by_key(&lun, |(lun, _)| *lun).ok().map(|index| self.paths[index].1)
    }
}

impl Engine {
    /// Opens a nexus, whose events carry `token`. An earlier one of the same initiator port ends.
    ///
    /// No write of an ended nexus lands after a later request of the same host, on any reactor: requests wait
    /// until it has drained.
    pub fn open(&mut self, target: &Arc<Target>, initiator: Initiator, token: u64) -> NexusId {
        self.serial += 1;
        let id = NexusId { slot: self.nexuses.vacant_key(), serial: self.serial };
        self.nexuses.insert(Nexus {
            link: target.admit(id, initiator, &self.inbox),
            target: Arc::clone(target),
            token,
            version: None,
            paths: Vec::new(),
            path_count: 0,
            tasks: 0,
            confirmed: 0,
            is_closed: false,
        });
        self.refresh(id.slot);
        id
    }

    /// Closes a nexus and aborts its commands. No event follows. Closing it again does nothing.
    pub fn close(&mut self, id: NexusId) {
        self.events.retain(|event| event.nexus != id);
        if self.is_open(id) {
            self.end(id.slot, &self.nexuses[id.slot].link.host.hold());
        }
    }

    #[inline]
    pub(super) fn is_open(&self, id: NexusId) -> bool {
        self.nexuses.get(id.slot).is_some_and(|nexus| nexus.link.id == id && !nexus.is_closed)
    }

    fn end(&mut self, slot: usize, guard: &Guard) {
        let nexus = &mut self.nexuses[slot];
        nexus.link.is_ended.store(true, Ordering::Release);
        nexus.is_closed = true;
        let (id, paths) = (nexus.link.id, std::mem::take(&mut nexus.paths));
        self.managing.retain(|function| function.nexus != id);
        self.abort(|_, path| path.nexus == slot, AbortOutcome::Silent, Some(guard));
        paths.into_iter().for_each(|(_, path)| self.retire(path));
        self.sweep_nexus(slot);
    }

    /// Handles a message from another thread or nexus.
    pub(super) fn handle_message(&mut self, id: NexusId, message: EngineMessage) {
        match message {
            // A closed nexus may still have commands with a device.
            EngineMessage::Abort(shared_path, guard) => {
                let abort_outcome = AbortOutcome::Answered(Failure::Plain(Status::TaskAborted));
                self.abort(
                    |_, path| Arc::ptr_eq(&path.shared_path, &shared_path),
                    abort_outcome,
                    Some(&guard),
                );
                let paths = if self.is_open(id) { &self.nexuses[id.slot].paths[..] } else { &[] };
                if let Some(&(lun, _)) =
                    paths.iter().find(|(_, path)| Arc::ptr_eq(&self.paths[*path].shared_path, &shared_path))
                {
                    self.tell(id.slot, EventKind::Cleared(lun));
                }
            }
            // Writes that still wait are checked against the reservation before they run.
            EngineMessage::AbortWrites(shared_path, guard) => {
                let concerns = |task: &Task, path: &Path| {
                    task.kind.modifies()
                        && matches!(task.state, State::Running(_))
                        && Arc::ptr_eq(&path.shared_path, &shared_path)
                };
                self.abort(
                    concerns,
                    AbortOutcome::Answered(Failure::Plain(Status::TaskAborted)),
                    Some(&guard),
                );
            }
            _ if !self.is_open(id) => {}
            EngineMessage::Refresh => self.refresh(id.slot),
            EngineMessage::Challenge => {
                let challenge = self.nexuses[id.slot].link.challenges.load(Ordering::Acquire);
                self.tell(id.slot, EventKind::Challenge(challenge));
            }
            EngineMessage::End(guard) => {
                self.tell(id.slot, EventKind::Ended);
                self.end(id.slot, &guard);
            }
        }
    }

    /// Applies a change of the target's table.
    #[inline]
    pub(super) fn refresh(&mut self, slot: usize) {
        let nexus = &self.nexuses[slot];
        if nexus.version != Some(nexus.target.version()) {
            self.rebuild(slot);
        }
    }

    #[cold]
    fn rebuild(&mut self, slot: usize) {
        let (nexus, paths) = (&mut self.nexuses[slot], &mut self.paths);
        let (target, is_change) = (Arc::clone(&nexus.target), nexus.version.is_some());
        // Paths are attached under the table's lock, so that a removed unit gets no new one.
        let table: Vec<_> = target.with_units(|units| {
            nexus.version = Some(target.version());
            let table = units.iter().map(|(lun, unit)| {
                let kept = nexus.path(*lun).filter(|path| paths[*path].unit == *unit);
                let path = kept.unwrap_or_else(|| {
                    nexus.path_count += 1;
                    paths.insert(Path::new(slot, &nexus.link, unit))
                });
                if is_change && kept.is_some() {
                    paths[path].shared_path.attentions.raise(Attention::Inventory);
                }
                (*lun, path)
            });
            table.collect()
        });
        for (lun, path) in std::mem::replace(&mut nexus.paths, table) {
            if self.nexuses[slot].path(lun) != Some(path) {
                self.abort(|task, _| task.path == path, AbortOutcome::Answered(Sense::NO_UNIT.into()), None);
                self.retire(path);
            }
        }
    }

    fn retire(&mut self, slot: usize) {
        self.paths[slot].is_retired = true;
        self.sweep_path(slot);
    }

    /// Frees a path that is retired and has no task. Its RESERVE(6) lasts that long, so that no other host
    /// comes before its last write.
    #[inline]
    pub(super) fn sweep_path(&mut self, slot: usize) {
        if self.paths[slot].is_retired && self.paths[slot].tasks == 0 {
            let path = self.paths.remove(slot);
            path.end_exclusive();
            path.channel.into_iter().for_each(|channel| self.channels.release(channel));
            self.nexuses[path.nexus].path_count -= 1;
            self.sweep_nexus(path.nexus);
        }
    }

    fn sweep_nexus(&mut self, slot: usize) {
        if self.nexuses.get(slot).is_some_and(|nexus| nexus.is_closed && nexus.path_count == 0) {
            self.nexuses.remove(slot);
        }
    }
}
