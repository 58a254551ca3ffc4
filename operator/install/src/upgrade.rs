//! State machine of a rolling upgrade. Its whole state is [`UpgradeStatus`], which is stored before a step is
//! taken.
//!
//! An upgrade records the problems that exist at its start. It pulls the new images, and then restarts the
//! pods in the order of [`Component`]: one at a time, or a [`batch`] of daemons or node services of one zone.
//! Before each restart it waits until no new problem is left. A member stops only if a majority remains, and
//! a daemon only after its targets have moved away and its vfio-user guests have stopped. The feature level
//! is raised last.

pub(crate) mod batch;

use basalt_crds::StorageClusterStatus;
use basalt_crds::storage_cluster::{UpgradePolicy, UpgradeStatus};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::{SignedDuration, Timestamp};

use crate::workloads::Component;
use crate::{ControlView, Problems, ReplicatedVolume, handover, members};

/// Grace period after a step, in which problems are expected. After it the upgrade is shown as paused; it
/// waits either way.
const GRACE_PERIOD: SignedDuration = SignedDuration::from_secs(60);
/// Time for which health must last after a daemon's restart: its first report reaches the control plane after
/// it is ready.
const SOAK: SignedDuration = SignedDuration::from_secs(3);
/// Most pre-existing problems that are recorded. Further ones count as new, and pause the upgrade.
const KNOWN_PROBLEMS_MAX: usize = 2048;
/// Most problems that a message names.
const NAMED_MAX: usize = 3;
/// Separator of the subjects in [`UpgradeStatus::step`].
const STEP_SEPARATOR: &str = ", ";
/// Subject of the problem that the control plane does not answer.
pub(crate) const CONTROL_PLANE: &str = "control-plane";

/// Pod that is restarted in one step.
#[derive(Clone, Debug)]
pub(crate) struct Unit {
    /// Name in messages and among the problems.
    pub(crate) subject: String,
    pub(crate) component: Component,
    /// Name of the node, for a daemon.
    pub(crate) storage_node: Option<String>,
    /// Zone of the node, for a daemon or a node service.
    pub(crate) zone: Option<String>,
    /// True for a daemon or node service whose Node is cordoned, or drained by an autoscaler.
    pub(crate) is_drained: bool,
    pub(crate) health: Health,
    /// True for a member that is out of the group and listens at an address that its node does not have.
    pub(crate) is_stranded: bool,
    /// State of the new image; `None` if the pod is as the spec says.
    pub(crate) outdated: Option<Pull>,
}

/// Health of a pod, as its kubelet sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Health {
    Ready,
    /// Running and not ready. Such a daemon may still serve its volumes.
    Unready,
    Stopped,
    /// On a node that is not ready.
    Unreachable,
}

/// State of an image on a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Pull {
    Pending,
    Failed(String),
    Done,
}

/// Input of the state machine.
pub(crate) struct Situation<'a> {
    /// Digest of the settings to roll out. A different digest starts a new upgrade, which is also how a
    /// rollback works.
    pub(crate) target: &'a str,
    pub(crate) policy: &'a UpgradePolicy,
    pub(crate) units: &'a [Unit],
    /// All problems, those of the units included.
    pub(crate) problems: &'a Problems,
    pub(crate) control: Option<&'a ControlView>,
    /// Feature level to end with.
    pub(crate) level: u32,
    pub(crate) now: Timestamp,
}

/// Output of the state machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    Done,
    Wait(String),
    Pause(String),
    /// Restart of the units with these indexes.
    Restart(Vec<usize>),
    /// Cordons for these nodes of a batch.
    Cordon(Vec<String>),
    /// Moves of the targets of these volumes, away from a node.
    MoveTargets {
        from: String,
        volumes: Vec<String>,
    },
    RaiseLevel(u32),
}

/// Advances the state, and returns the next step.
pub(crate) fn next(situation: &Situation<'_>, state: &mut Option<UpgradeStatus>) -> Step {
    let is_current = situation.units.iter().all(|unit| unit.outdated.is_none());
    if state.is_none() && is_current && situation.higher_level().is_none() {
        return Step::Done;
    }
    let mut progress = match state.take() {
        Some(progress) if progress.target == situation.target => progress,
        earlier => situation.begin(earlier),
    };
    // A control plane that does not answer reports no problems, which does not mean that they are fixed.
    if situation.control.is_some() {
        progress.known_problems.retain(|subject| situation.problems.contains_key(subject));
    }
    let step = situation.step(&mut progress);
    if let Step::Restart(indexes) = &step {
        progress.step = Some(subjects(situation.units, indexes));
        progress.since = Time(situation.now);
        progress.healthy_since = None;
    }
    *state = (step != Step::Done).then_some(progress);
    step
}

/// Returns the subjects of the units with these indexes, as a list.
pub(crate) fn subjects(units: &[Unit], indexes: &[usize]) -> String {
    Vec::from_iter(indexes.iter().map(|index| units[*index].subject.as_str())).join(STEP_SEPARATOR)
}

/// Returns the member or the daemons that an upgrade has restarted within the grace period. The control plane
/// may not have missed them yet.
#[must_use]
pub fn recent_restart(status: &StorageClusterStatus, now: Timestamp) -> Option<&str> {
    let recent = status.upgrade.as_ref().filter(|it| now.duration_since(it.since.0).abs() < GRACE_PERIOD)?;
    recent.step.as_deref().filter(|step| matches!(step.split_once('/'), Some(("member" | "daemon", _))))
}

/// Returns the first problems in words; `None` if there are none.
pub(crate) fn summary<'a>(mut problems: impl Iterator<Item = (&'a String, &'a String)>) -> Option<String> {
    let mut parts: Vec<_> =
        problems.by_ref().take(NAMED_MAX).map(|(subject, message)| format!("{subject}: {message}")).collect();
    if let more @ 1.. = problems.count() {
        parts.push(format!("and {more} more"));
    }
    (!parts.is_empty()).then(|| parts.join("; "))
}

fn is_in_last_step(unit: &Unit, progress: &UpgradeStatus) -> bool {
    progress.step.as_ref().is_some_and(|step| step.split(STEP_SEPARATOR).any(|it| it == unit.subject))
}

impl Situation<'_> {
    fn begin(&self, earlier: Option<UpgradeStatus>) -> UpgradeStatus {
        UpgradeStatus {
            target: self.target.to_owned(),
            known_problems: self.problems.keys().take(KNOWN_PROBLEMS_MAX).cloned().collect(),
            batch: Vec::new(),
            step: earlier.and_then(|earlier| earlier.step),
            since: Time(self.now),
            healthy_since: None,
        }
    }

    fn step(&self, progress: &mut UpgradeStatus) -> Step {
        if self.policy.paused {
            return Step::Pause("spec.upgrade.paused is set".to_owned());
        }
        if let Some(index) = self.units.iter().position(|unit| self.is_repair(unit, progress)) {
            return Step::Restart(vec![index]);
        }
        if let Some(step) = self.await_images().or_else(|| self.await_health(progress)) {
            return step;
        }
        let leader = self.control.and_then(|control| control.leader).map(members::subject);
        let first = self.due().min_by_key(|(_, unit)| {
            (
                unit.component,
                self.await_guests(unit).is_some(),
                !self.problems.contains_key(&unit.subject),
                leader.as_ref() == Some(&unit.subject),
                unit.zone.clone(),
            )
        });
        let are_daemons_next = first.is_some_and(|(_, unit)| unit.component == Component::Daemon);
        if let Some(step) = self.trim_batch(progress, are_daemons_next) {
            return step;
        }
        let first = self.batch(progress).first().copied().or(first);
        if let Some((_, unit)) = first {
            let wait = self.await_released(unit, progress).or_else(|| self.await_guests(unit));
            if let Some(step) = wait.or_else(|| self.advance_batch(unit, progress)) {
                return step;
            }
        }
        match first {
            Some((_, unit)) if unit.component == Component::Control && !self.can_spare(unit) => {
                Step::Pause(format!("{} cannot stop: too few of the other members are healthy", unit.subject))
            }
            Some((index, unit)) if unit.component == Component::CsiNode => {
                Step::Restart(self.node_services(index))
            }
            Some((index, unit)) => {
                let (node, in_grace_period) = (unit.storage_node.as_ref(), self.is_in_grace_period(progress));
                node.and_then(|node| {
                    handover::before_stop(node, self.replicated(), &self.policy.tolerate, in_grace_period)
                })
                .unwrap_or_else(|| Step::Restart(vec![index]))
            }
            None => match self.units.iter().find(|unit| unit.outdated.is_some()) {
                Some(unit) => Step::Pause(format!("{} is not upgraded: its node is not ready", unit.subject)),
                None => self.higher_level().map_or(Step::Done, Step::RaiseLevel),
            },
        }
    }

    /// Returns a pause if a member or daemon is due while a node is released for a drain. That node may stop
    /// at any moment, and its release relies on the others. Returns a wait while a node catches up after its
    /// cordon, unless its daemon is broken: the upgrade may be the fix.
    fn await_released(&self, unit: &Unit, progress: &UpgradeStatus) -> Option<Step> {
        let control = self.control.filter(|_| unit.component <= Component::Daemon)?;
        let backlog = |node: &str| control.cordons.get(node).filter(|it| it.is_returning)?.obstacle.clone();
        let counts = |node: &&String| {
            !self.policy.tolerate.contains(&format!("cordon/{node}"))
                && !batch::cordoned(progress).contains(*node)
                && (backlog(node).is_none() || !self.problems.contains_key(&format!("daemon/{node}")))
        };
        let node = control.released.iter().filter(counts).min_by_key(|node| backlog(node).is_some())?;
        let subject = &unit.subject;
        let Some(why) = backlog(node) else {
            return Some(Step::Pause(format!(
                "{subject} waits for node {node}, which is released for a drain: uncordon it, or add cordon/{node} to spec.upgrade.tolerate"
            )));
        };
        let stuck = self.replicated().iter().find_map(|it| Some((&it.name, it.stuck.as_ref()?)));
        Some(match stuck.filter(|_| !self.is_in_grace_period(progress)) {
            Some((name, reason)) => Step::Pause(format!(
                "{subject} waits for node {node} to catch up, and for a stuck rebuild of volume/{name}: {reason}; fix that, or add cordon/{node} to spec.upgrade.tolerate"
            )),
            None => Step::Wait(format!(
                "{subject} waits for node {node}: {why}; if that lasts, add cordon/{node} to spec.upgrade.tolerate"
            )),
        })
    }

    /// Returns a pause if the restart of a daemon would take the disks of guests away.
    fn await_guests(&self, unit: &Unit) -> Option<Step> {
        let node = unit
            .storage_node
            .as_ref()
            .filter(|it| !self.policy.tolerate.contains(&format!("guests/{it}")))?;
        let volumes = self.control?.guests.get(node)?;
        Some(Step::Pause(format!(
            "{} waits for the vfio-user guests of the volumes {volumes}, which would lose their disks: stop them, or add guests/{node} to spec.upgrade.tolerate",
            unit.subject
        )))
    }

    /// Returns the outdated units that can be restarted, with their indexes.
    fn due(&self) -> impl Iterator<Item = (usize, &Unit)> {
        self.units
            .iter()
            .enumerate()
            .filter(|(_, unit)| unit.outdated.is_some() && unit.health != Health::Unreachable)
    }

    /// Returns true for a pod that was already broken, for example by the last upgrade. It is restarted out
    /// of order, since waiting for its health would block its fix.
    fn is_repair(&self, unit: &Unit, progress: &UpgradeStatus) -> bool {
        let is_broken = match unit.health {
            Health::Stopped => true,
            Health::Unready if unit.component == Component::Control => {
                self.can_spare(unit) || self.control.is_none()
            }
            Health::Unready => {
                is_in_last_step(unit, progress)
                    && !self.may_hold_last_replica(unit)
                    && self.await_guests(unit).is_none()
            }
            Health::Ready | Health::Unreachable => false,
        };
        unit.outdated == Some(Pull::Done)
            && (unit.is_stranded || (is_broken && progress.known_problems.contains(&unit.subject)))
    }

    fn replicated(&self) -> &[ReplicatedVolume] {
        self.control.map_or(&[], |control| &control.replicated)
    }

    /// Returns true if a daemon may hold the last in-sync replica of a volume. That is true of every daemon
    /// while the control plane does not answer.
    fn may_hold_last_replica(&self, unit: &Unit) -> bool {
        unit.storage_node.as_ref().is_some_and(|node| {
            self.control.is_none() || self.replicated().iter().any(|volume| volume.needed.contains(node))
        })
    }

    fn await_images(&self) -> Option<Step> {
        let mut step = None;
        for (_, Unit { subject, outdated, .. }) in self.due() {
            match outdated {
                Some(Pull::Failed(why)) => return Some(Step::Pause(format!("{subject}: {why}"))),
                Some(Pull::Pending) => step = Some(Step::Wait(format!("pulling the image of {subject}"))),
                Some(Pull::Done) | None => (),
            }
        }
        step
    }

    fn await_health(&self, progress: &mut UpgradeStatus) -> Option<Step> {
        let last = Vec::from_iter(self.units.iter().filter(|unit| is_in_last_step(unit, progress)));
        let counts = |subject: &String| {
            let was_restarted = last.iter().any(|unit| unit.subject == *subject && unit.outdated.is_none());
            let is_new = was_restarted || !progress.known_problems.contains(subject);
            subject == CONTROL_PLANE || (is_new && !self.policy.tolerate.contains(subject))
        };
        if let Some(worse) = summary(self.problems.iter().filter(|(subject, _)| counts(subject))) {
            progress.healthy_since = None;
            return Some(if self.is_in_grace_period(progress) {
                Step::Wait(format!("waiting for {worse}"))
            } else {
                Step::Pause(format!("worse than before the upgrade: {worse}"))
            });
        }
        let healthy = self.now.duration_since(progress.healthy_since.get_or_insert(Time(self.now)).0);
        let is_soaking = healthy.abs() < SOAK && last.iter().any(|unit| unit.component == Component::Daemon);
        let step = progress.step.as_ref().filter(|_| is_soaking)?;
        Some(Step::Wait(format!("watching {step} after the restart")))
    }

    fn is_in_grace_period(&self, progress: &UpgradeStatus) -> bool {
        self.now.duration_since(progress.since.0) < GRACE_PERIOD
    }

    /// Returns true if a majority is left without this member. A group of one or two has none to spare, and
    /// needs all others.
    fn can_spare(&self, unit: &Unit) -> bool {
        let Some(control) = self.control else { return false };
        let subjects = control.members.keys().map(|id| members::subject(*id));
        let others =
            subjects.filter(|other| *other != unit.subject && !self.problems.contains_key(other)).count();
        others > control.members.len() / 2 || others + 1 == control.members.len()
    }

    fn higher_level(&self) -> Option<u32> {
        let control = self.control?;
        Some(self.level.min(control.supported_level)).filter(|level| *level > control.level)
    }
}
