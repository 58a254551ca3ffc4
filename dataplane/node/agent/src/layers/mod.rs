//! Layer stacks of volumes (docs/internals/layers.md).
//!
//! The process provides a list of [`LayerBuilder`]s. For each volume and [`Place`], the agent asks every
//! builder whether the volume's policy needs its layer. A builder answers at once, fails, or returns a
//! future, which runs in a task of its own. A failed builder is asked again with back-off.
//!
//! A new stack is handed out only when all its builders have answered, so no request ever bypasses a layer
//! that is still waiting. When the policy changes, the builders are asked again, and each answer takes effect
//! as it arrives. Until then the volume is served with that builder's previous layer.

mod builder;
mod keyring;
mod metering;
mod stack;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use basalt_clock::Instant;
use basalt_desired::{DesiredVolume, Problem};
use basalt_ids::VolumeId;
use basalt_reactor::Handle;

pub use self::builder::{Build, LayerBuilder, LayerRequest, Place};
pub(crate) use self::keyring::Keyring;
pub use self::metering::Metering;
use self::stack::{Runner, StackState};
pub(crate) use self::stack::{Site, Stack};
use crate::backoff::Backoff;
use crate::scope::{Marks, Scope};

/// Layer stacks of all volumes of the node.
pub(crate) struct Layers {
    builders: Vec<Rc<dyn LayerBuilder>>,
    runner: Runner,
    stacks: RefCell<BTreeMap<(VolumeId, Site), StackState>>,
    /// Stacks that may not be live, or may have a builder that has not answered.
    unfinished: RefCell<BTreeSet<(VolumeId, Site)>>,
    /// Volumes with an incomplete stack whose state has changed in the background.
    progressed: RefCell<BTreeSet<VolumeId>>,
}

impl Layers {
    pub(crate) fn new(
        handle: &Handle,
        builders: Vec<Rc<dyn LayerBuilder>>,
        backoff: Backoff,
        changed: Rc<Marks>,
    ) -> Self {
        let runner = Runner { handle: handle.clone(), backoff, changed };
        let (stacks, unfinished, progressed) = Default::default();
        Self { builders, runner, stacks, unfinished, progressed }
    }

    /// Applies a volume's policy to its stack, without waiting. Returns the stack, which is the same one
    /// until it is released, or the reason why it has never been complete.
    pub(crate) fn stack(&self, volume: &DesiredVolume, site: Site) -> Result<Stack, Problem> {
        let mut stacks = self.stacks.borrow_mut();
        let state =
            stacks.entry((volume.id, site)).or_insert_with(|| StackState::new(volume, site, &self.builders));
        state.set_policy(&volume.policy);
        state.advance(&self.runner);
        self.unfinished.borrow_mut().insert((volume.id, site));
        state.stack()
    }

    /// Drops a stack that no new device will need. Devices that still drain hold on to their layers.
    pub(crate) fn release(&self, id: VolumeId, site: Site) {
        self.stacks.borrow_mut().remove(&(id, site));
    }

    /// Collects the results of builders that waited, and retries those that failed. Returns the time of the
    /// next retry.
    pub(crate) fn reconcile(&self, scope: &Scope) -> Instant {
        let (mut stacks, mut next) = (self.stacks.borrow_mut(), Instant::FAR_FUTURE);
        self.unfinished.borrow_mut().retain(|key @ (id, site)| {
            let Some(state) = stacks.get_mut(key) else { return false };
            // A live stack may be in use, and a volume is served on when it is no longer listed. A path stays
            // in force then too, and releases its stack itself.
            if !state.is_live() && *site != Site::Mirror && scope.find(*id).is_none() {
                stacks.remove(key);
                return false;
            }
            let before = (!state.is_live()).then(|| state.problem());
            next = next.min(state.advance(&self.runner));
            if before.is_some_and(|before| before != state.problem()) {
                self.progressed.borrow_mut().insert(*id);
            }
            !state.is_live() || state.problem().is_some()
        });
        next
    }

    /// Removes and returns the volumes, among those that `is_idle` selects, whose incomplete stack has become
    /// complete or has a new problem.
    pub(crate) fn take_progressed(&self, is_idle: impl Fn(VolumeId) -> bool) -> Vec<VolumeId> {
        self.progressed.borrow_mut().extract_if(.., |id| is_idle(*id)).collect()
    }

    /// Reason why a change of the policy has not reached a stack that is in use.
    pub(crate) fn unapplied_change(&self, id: VolumeId) -> Option<Problem> {
        let stacks = self.stacks.borrow();
        let own = stacks.range((id, Site::Unreplicated)..=(id, Site::Replica));
        own.filter(|(_, state)| state.is_live()).find_map(|(_, state)| state.problem())
    }
}
