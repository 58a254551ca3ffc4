//! Episodes: short sequences of faults and actions, each aimed at a role and at a moment of the protocol.

use super::faults::Fault;
use super::hosts::Workload;
use super::scripts::{SCRIPTS, Script, UPGRADES};
use super::users::Action;
use super::world::{World, is_hit, pick};
use crate::catalogue::{self, Group};
use crate::data::volume::Ask;
use crate::event;
use crate::run::Violation;
use basalt_clock::{Random, fault};
use basalt_desired::ReplicaRole;
use std::time::Duration;

/// Time after which an episode goes on without its cue.
const CUE_MAX: Duration = Duration::from_secs(7);

/// Step of an episode. Times are in milliseconds.
#[derive(Debug, Clone, Copy)]
pub(super) enum Step {
    /// Fault for a time.
    Strike(Fault, Victim, u64),
    /// One of some faults for a time.
    OneOf(&'static [Fault], Victim, u64),
    Act(Action, Victim),
    /// Action that takes time.
    Do(fn(&mut World) -> Result<(), Violation>),
    /// Burst of requests. The next step meets them in flight.
    Load,
    /// Request for the end of the volume. The next step follows its answer.
    Ask(Ask),
    /// Reads of all hot spots on all connections, and then an audit of the members.
    Inspect,
    /// End of the requests that hosts make by themselves: they would overwrite what a fault has left.
    Quiet,
    Sleep(u64),
    Await(Cue),
    /// Rule that a write is acknowledged within a time.
    Served(&'static str, u64),
}

/// Node at which a step aims.
#[derive(Debug, Clone, Copy)]
pub(super) enum Victim {
    Target,
    /// Member other than the target.
    Standby,
    /// Standby other than the node of the step before, if there is one.
    Other,
    /// Any member.
    Member,
    /// Replica that is out of sync.
    Outsider,
    /// Node of the step before.
    Same,
}

/// Moment of the protocol.
#[derive(Debug, Clone, Copy)]
pub(super) enum Cue {
    /// Commit of a new epoch.
    Epoch,
    /// Service at the committed epoch.
    Serving,
    /// Mirror's request for another set.
    Request,
    /// Commit of another set.
    Set,
    /// Start of the copying of a rebuild.
    Copy,
    /// End of all orders and repairs.
    Whole,
    /// Mark of replication whose name contains this.
    Mark(&'static str),
}

impl World {
    /// Runs the script `theme`, another one, or a random episode. The cluster must be whole.
    pub(super) fn run_episode(&mut self, theme: &Script) -> Result<(), Violation> {
        if self.volumes.len() > 1 && self.random.chance(2, 3) {
            self.delete_volume();
        }
        let workload = Workload::random(&mut self.random);
        self.volumes.iter().for_each(|volume| volume.hosts.workload.set(workload));
        let (name, steps) = self.choose_episode(theme);
        self.spot = self.random.below(1 << 16);
        event!("episode: {name}, {workload:?}");
        self.next_requests = Some(self.now());
        self.pass(Duration::from_millis(10))?;
        let mut victim = self.subject().roles.target;
        steps.into_iter().try_for_each(|step| self.take_step(step, &mut victim))
    }

    fn choose_episode(&mut self, theme: &Script) -> (&'static str, Vec<Step>) {
        if self.is_to_upgrade() && self.random.chance(1, 3) {
            let Script { name, steps, .. } = pick(&mut self.random, UPGRADES);
            return (name, steps.to_vec());
        }
        // Scripts destroy copies and expect failovers.
        let redundant = self.volumes.iter().all(|volume| volume.roles.members().len() > 1)
            && self.state.snapshots().values().all(|snapshot| snapshot.placements().count() > 1);
        if redundant && self.key_service.is_some() && self.random.chance(1, 3) {
            let Script { name, steps, .. } = pick(&mut self.random, super::encryption::SCRIPTS);
            return (name, steps.to_vec());
        }
        let Script { name, steps: script, .. } =
            if self.random.chance(2, 3) { theme.clone() } else { pick(&mut self.random, SCRIPTS) };
        let loses = script.iter().any(|step| matches!(step, Step::Strike(Fault::Loss, ..)));
        let spare = self.has_spare_node() && self.faults.lost.is_none();
        // A target with a deadline below a lease drops its standbys before they miss it.
        let isolates = script.iter().any(|step| matches!(step, Step::Strike(Fault::StorageCut, ..)));
        let patient = self
            .volumes
            .iter()
            .all(|volume| self.nodes[volume.roles.target].config.mirror.deadline.as_secs() >= 2);
        if redundant && (spare || !loses) && (patient || !isolates) && self.random.chance(2, 3) {
            return (name, script.to_vec());
        }
        let mut steps = vec![Step::Load];
        if self.subject().roles.members().len() == 1 && self.random.chance(3, 4) {
            steps.extend(self.random.chance(1, 2).then_some(Step::Act(Action::Snapshot, Victim::Target)));
            steps.extend([Step::Act(Action::Count, Victim::Target), self.random_cue()]);
        }
        for _ in 0..pick(&mut self.random, &[2, 3, 4, 6, 10, 16]) {
            let random = &mut self.random;
            let victim = pick(
                random,
                &[Victim::Target, Victim::Target, Victim::Standby, Victim::Outsider, Victim::Same],
            );
            steps.push(match random.chance(1, 3) {
                true => Step::Act(pick(random, Action::RANDOM), victim),
                false => {
                    let most = pick(random, &[100, 2_000, 6_000, 12_000]);
                    Step::Strike(pick(random, &self.faults.enabled), victim, random.within(5..most))
                }
            });
            steps.push(self.random_cue());
        }
        steps.pop();
        ("random", steps)
    }

    /// Moves the subject's target to that of the first volume. The scheduler spreads them.
    #[expect(clippy::unnecessary_wraps, reason = "it is a step of a script")]
    pub(super) fn gather_targets(&mut self) -> Result<(), Violation> {
        let node = self.volumes[0].roles.target;
        if self.subject().roles.target != node {
            self.act(Action::Move, node);
        }
        Ok(())
    }

    /// Tells the checkers that the target will return with its cache, so that dropping it excuses no loss.
    /// No takeover waits for a volume that writes through, whose caches hold only unflushed discards.
    #[expect(clippy::unnecessary_wraps, reason = "it is a step of a script")]
    pub(super) fn rely_on_target(&mut self) -> Result<(), Violation> {
        let volume = self.volumes.last_mut().expect("episodes begin once a volume is in use");
        let caches =
            self.state.volumes().get(&volume.id).is_some_and(|it| it.spec.policy().unsafe_write_cache);
        volume.awaited = caches.then_some(volume.roles.target);
        Ok(())
    }

    /// Has the direct host connect and write the last block. Unlike the multipath host, it does not repeat a
    /// write that stays half done. The step ends before the region can become idle and be flushed.
    pub(super) fn write_once(&mut self) -> Result<(), Violation> {
        self.subject().hosts.connect();
        self.wake_hosts();
        self.pass(Duration::from_millis(5))?;
        self.subject().hosts.ask_at(Some(self.subject().roles.target), Ask::Write { fua: false });
        self.wake_hosts();
        self.pass(Duration::from_millis(5))
    }

    /// Waits for one round of the target's periodic flush. The last write's region is still dirty then.
    pub(super) fn await_flush(&mut self) -> Result<(), Violation> {
        let idle = self.nodes[self.subject().roles.target].config.mirror.idle;
        self.pass(idle + Duration::from_millis(5))
    }

    fn random_cue(&mut self) -> Step {
        let marks: Vec<_> = catalogue::required(Group::Replication).map(|(mark, _)| mark).collect();
        let mark = Cue::Mark(pick(&mut self.random, &marks));
        match self.random.below(6) {
            0..3 => Step::Load,
            3 => Step::Sleep(1 << self.random.below(12)),
            _ => Step::Await(pick(
                &mut self.random,
                &[Cue::Epoch, Cue::Request, Cue::Set, Cue::Copy, Cue::Mark(""), mark],
            )),
        }
    }

    fn take_step(&mut self, step: Step, node: &mut usize) -> Result<(), Violation> {
        if let Step::Strike(_, victim, _) | Step::OneOf(_, victim, _) | Step::Act(_, victim) = step {
            *node = self.choose_victim(victim, *node);
        }
        match step {
            Step::Strike(fault, _, millis) => self.strike(fault, *node, Duration::from_millis(millis)),
            Step::OneOf(faults, _, millis) => {
                let fault = pick(&mut self.random, faults);
                self.strike(fault, *node, Duration::from_millis(millis));
            }
            Step::Act(action, _) => self.act(action, *node),
            Step::Do(action) => action(self)?,
            Step::Load => {
                self.burst(self.volumes.len() - 1);
                let micros = self.random.within(100..4_000);
                self.pass(Duration::from_micros(micros))?;
            }
            Step::Ask(ask) => {
                self.subject().hosts.ask(ask);
                self.wake_hosts();
                self.wait(CUE_MAX, |world| world.subject().hosts.multipath_waits().is_none())?;
            }
            Step::Inspect => {
                for node in (0..self.nodes.len()).map(Some).chain([None]) {
                    self.subject().hosts.sweep(node, Ask::Read);
                }
                self.wake_hosts();
                self.pass(Duration::from_millis(8))?;
                self.audit_members();
            }
            Step::Quiet => self.next_requests = None,
            Step::Sleep(millis) => self.pass(Duration::from_millis(millis))?,
            Step::Await(cue) => self.await_cue(cue)?,
            Step::Served(rule, millis) => self.expect_service(Duration::from_millis(millis), rule)?,
        }
        Ok(())
    }

    /// Chooses a node in this role; any node if there is none.
    fn choose_victim(&mut self, victim: Victim, before: usize) -> usize {
        let (roles, living) = (&self.subject().roles, self.living());
        let members = roles.members();
        let fits = |node: &usize| match victim {
            Victim::Target => *node == roles.target,
            Victim::Standby => *node != roles.target && members.contains(node),
            Victim::Other => {
                *node != roles.target && members.contains(node) && (*node != before || members.len() < 3)
            }
            Victim::Member => members.contains(node),
            Victim::Outsider => roles.replicas.contains_key(node) && !members.contains(node),
            Victim::Same => *node == before,
        };
        let fitting: Vec<usize> = living.iter().copied().filter(fits).collect();
        pick(&mut self.random, if fitting.is_empty() { &living } else { &fitting })
    }

    fn await_cue(&mut self, cue: Cue) -> Result<(), Violation> {
        if let Cue::Mark(part) = cue {
            let marks = catalogue::required(Group::Replication).filter(|(mark, _)| mark.contains(part));
            self.breakpoints = marks.map(|(mark, _)| (mark, fault::times_reached(mark))).collect();
            assert!(!self.breakpoints.is_empty(), "no mark is named {part}");
        }
        let before = self.subject().roles.clone();
        let came = self.wait(CUE_MAX, |world| {
            let volume = world.subject();
            match cue {
                Cue::Epoch => volume.roles.epoch > before.epoch,
                Cue::Serving => volume.served == volume.roles.epoch,
                Cue::Request => volume.mirror.as_ref().is_some_and(|mirror| {
                    mirror.request.as_ref().is_some_and(|request| Some(request.from) == volume.roles.version)
                }),
                Cue::Set => volume.roles.version > before.version,
                Cue::Copy => {
                    volume.roles.replicas.values().any(|role| *role == ReplicaRole::Rebuilding)
                        && volume.mirror.as_ref().is_some_and(|mirror| !mirror.rebuilds.is_empty())
                }
                Cue::Whole => world.unrepaired().is_none(),
                Cue::Mark(_) => is_hit(&world.breakpoints),
            }
        })?;
        self.breakpoints.clear();
        event!("cue {cue:?} {}", if came { "has come" } else { "has not come" });
        Ok(())
    }
}
