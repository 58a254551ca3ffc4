//! One stack of layers: the state of each of its builders, and the result that goes on a device.

use std::rc::Rc;
use std::sync::Arc;

use basalt_bdev::{AnyLayer, BlockDevice, LayeredDevice, LowerLayers, PassThrough};
use basalt_clock::Instant;
use basalt_desired::{DesiredVolume, Problem, Reason, VolumePolicy};
use basalt_ids::{KeyCheck, VolumeId};
use basalt_reactor::{Handle, Task};

use super::builder::{Build, LayerBuilder, LayerRequest, Place};
use crate::backoff::Backoff;
use crate::scope::Marks;

/// Device that a stack goes on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Site {
    /// Logical volume without a mirror. Its stack has the layers of both places.
    Unreplicated,
    /// Mirror device of this node's path.
    Mirror,
    /// Device that a mirror's session gets from this node's replica.
    Replica,
}

/// Layers to put on a device. Devices that were made from it follow later changes of the policy.
#[derive(Clone)]
pub(crate) struct Stack {
    /// `None` if there is no layer and never can be one.
    top: Option<Arc<dyn AnyLayer>>,
    /// `None` if no layer can be below the top one.
    lower: Option<Arc<LowerLayers>>,
}

impl Stack {
    /// Puts the layers on a device.
    pub(crate) fn on(&self, device: Arc<dyn BlockDevice>) -> Arc<dyn BlockDevice> {
        match (self.top.clone(), self.lower.clone()) {
            (None, _) => device,
            (Some(top), None) => Arc::new(LayeredDevice::new(device, top)),
            (Some(top), Some(lower)) => Arc::new(LayeredDevice::new(device, top).with_lower(lower)),
        }
    }
}

/// Means to run builders in the background and to retry them.
pub(super) struct Runner {
    pub(super) handle: Handle,
    pub(super) backoff: Backoff,
    pub(super) changed: Rc<Marks>,
}

/// State of one stack.
pub(super) struct StackState {
    volume: VolumeId,
    site: Site,
    policy: VolumePolicy,
    key: Option<KeyCheck>,
    /// One for each builder and place, from top to bottom. Once the stack is live, only those of its lower
    /// layers are left.
    slots: Vec<Slot>,
    /// Set when the stack is first handed out.
    live: Option<Stack>,
}

/// State of one builder in a stack.
struct Slot {
    builder: Rc<dyn LayerBuilder>,
    place: Place,
    /// Layer of the builder's last successful answer.
    layer: Option<Arc<dyn AnyLayer>>,
    stage: Stage,
    /// Consecutive failures under the current policy.
    failures: u32,
    /// `None` once the builder has answered for the current policy.
    problem: Option<Problem>,
}

enum Stage {
    /// The builder is to be asked at this time.
    Due(Instant),
    Waiting(Task<Result<Arc<dyn AnyLayer>, String>>),
    Built,
}

impl StackState {
    pub(super) fn new(volume: &DesiredVolume, site: Site, builders: &[Rc<dyn LayerBuilder>]) -> Self {
        let places: &[Place] = match site {
            Site::Unreplicated => &[Place::Volume, Place::Replica],
            Site::Mirror => &[Place::Volume],
            Site::Replica => &[Place::Replica],
        };
        let slots = places.iter().flat_map(|place| builders.iter().map(|builder| Slot::new(builder, *place)));
        let key = volume.key.as_ref().map(|key| key.check);
        Self {
            volume: volume.id,
            site,
            policy: volume.policy.clone(),
            key,
            slots: slots.collect(),
            live: None,
        }
    }

    /// Makes the builders due again if the policy has changed.
    pub(super) fn set_policy(&mut self, policy: &VolumePolicy) {
        if self.policy != *policy {
            self.policy.clone_from(policy);
            self.slots.iter_mut().filter(|slot| !slot.builder.is_fixed()).for_each(Slot::restart);
        }
    }

    /// Asks the builders that are due, and applies all new answers. Returns the time of the next retry.
    pub(super) fn advance(&mut self, runner: &Runner) -> Instant {
        let (mut next, mut has_new_answer) = (Instant::FAR_FUTURE, false);
        for slot in self.slots.iter_mut().filter(|slot| !matches!(slot.stage, Stage::Built)) {
            let current = slot.layer.clone();
            let request = LayerRequest {
                volume: self.volume,
                place: slot.place,
                is_replicated: self.site != Site::Unreplicated,
                policy: &self.policy,
                key: self.key,
                current: current.as_ref(),
            };
            slot.advance(&request, runner);
            match slot.stage {
                Stage::Due(at) => next = next.min(at),
                Stage::Waiting(_) => {}
                Stage::Built => has_new_answer = true,
            }
        }
        if has_new_answer {
            self.publish();
        }
        next
    }

    /// Gives the devices of a live stack the builders' current layers.
    fn publish(&self) {
        if let Some(Stack { lower: Some(lower), .. }) = &self.live {
            lower.set(self.slots.iter().filter_map(|slot| slot.layer.clone()).collect());
        }
    }

    /// True once the stack has been handed out.
    pub(super) fn is_live(&self) -> bool {
        self.live.is_some()
    }

    /// Problem of the first builder that waits or has failed.
    pub(super) fn problem(&self) -> Option<Problem> {
        self.slots.iter().find_map(|slot| slot.problem.clone())
    }

    /// Hands the stack out after [`Self::advance`], or returns the reason why it is not complete. Only this
    /// makes it live, so its first device has the layers of the current policy and not those of an earlier
    /// one.
    pub(super) fn stack(&mut self) -> Result<Stack, Problem> {
        if let Some(stack) = &self.live {
            return Ok(stack.clone());
        }
        self.problem().map_or(Ok(()), Err)?;
        let stack = self.assemble();
        self.live = Some(stack.clone());
        self.publish();
        Ok(stack)
    }

    /// Chooses the top layer, which a device has for life: the first layer if it is fixed, or else one that
    /// does nothing.
    fn assemble(&mut self) -> Stack {
        self.slots.retain(|slot| slot.layer.is_some() || !slot.builder.is_fixed());
        let top = match self.slots.first() {
            None => None,
            Some(first) if first.builder.is_fixed() => self.slots.remove(0).layer.take(),
            Some(_) => Some(Arc::new(PassThrough) as _),
        };
        Stack { top, lower: (!self.slots.is_empty()).then(Arc::default) }
    }
}

impl Slot {
    fn new(builder: &Rc<dyn LayerBuilder>, place: Place) -> Self {
        let (builder, stage) = (Rc::clone(builder), Stage::Due(Instant::ORIGIN));
        Self { builder, place, layer: None, stage, failures: 0, problem: None }
    }

    /// Cancels a wait, and makes the builder due at once.
    fn restart(&mut self) {
        if let Stage::Waiting(task) = std::mem::replace(&mut self.stage, Stage::Due(Instant::ORIGIN)) {
            task.abort();
        }
        self.failures = 0;
    }

    fn advance(&mut self, request: &LayerRequest<'_>, runner: &Runner) {
        let answer = match &mut self.stage {
            Stage::Due(at) if *at <= runner.handle.now() => self.builder.build(request),
            Stage::Waiting(task) => match task.take_output() {
                Some(result) => result.map_or_else(Build::Failed, Build::Ready),
                None => return,
            },
            Stage::Due(_) | Stage::Built => return,
        };
        let name = self.builder.name();
        match answer {
            Build::Unused => (self.layer, self.stage, self.problem) = (None, Stage::Built, None),
            Build::Ready(layer) => (self.layer, self.stage, self.problem) = (Some(layer), Stage::Built, None),
            Build::Waiting { cause, layer } => {
                self.stage = Stage::Waiting(runner.changed.spawn(&runner.handle, request.volume, layer));
                // A failure stays in the report during its retries: each change of a report is a raft
                // command.
                if self.failures == 0 {
                    let message = format!("the {name} layer is waiting for {cause}");
                    self.problem = Some(Problem::new(self.builder.waiting_reason(), message));
                }
            }
            Build::Failed(cause) => {
                self.failures = self.failures.saturating_add(1);
                self.stage = Stage::Due(runner.backoff.retry_at(self.failures));
                let message = format!("the {name} layer failed: {cause}; the daemon keeps retrying");
                self.problem = Some(Problem::new(Reason::LayerFailed, message));
                // The reconciler learns of the retry's time in its next pass.
                runner.changed.ring();
            }
        }
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        self.restart();
    }
}
