//! Choice of a volume's target: the first one, failovers, and planned moves.
//!
//! A volume without a target gets one as soon as its in-sync replicas are available. Otherwise the first of
//! these rules that applies decides:
//!
//! 1. The target has failed: the best successor takes over.
//! 2. The epoch has ended or makes no progress: a new one is issued, with exponential back-off.
//! 3. The mirror is isolated and wants to drop its standbys: either a standby takes over, or the drop is
//!    committed.
//! 4. The target serves and the in-sync set is stable: the target moves if a host cannot reach it, if its
//!    node is drained or its replica is leaving, if it lacks an iSCSI portal, to follow its pod, or to
//!    leave the other volumes of its spread group.
//!
//! A *successor* is an available in-sync replica other than the target. The target renews a lease with each
//! of them, so their reports show whether it is alive, independently of its session with the control plane.

use super::timers::{Condition, back_off};
use super::{Review, Step};
use crate::data::{Replica, Stage, Volume};
use crate::ids::{Epoch, NodeName};
use crate::nodes::{Drain, Problem, ProblemReason};
use basalt_clock::mark;
use basalt_desired::{MirrorPhase, ReplicaRole};
use basalt_ids::ReplicaId;
use std::time::Duration;

/// Time for which a volume without a target waits for all in-sync replicas. One that comes later is dropped
/// and has to be rebuilt.
const FIRST_TARGET_WAIT: Duration = Duration::from_secs(3);
/// Time that daemons get to find a new leader before their silence counts as a failure.
const LEADER_GRACE: Duration = Duration::from_secs(2);
/// Time without a lease request to any standby after which the target counts as hung, even if its daemon is
/// responsive. A working target would have dropped those standbys by then.
const HUNG_TIMEOUT: Duration = Duration::from_secs(4);
/// Time for which an isolated target's request to drop its standbys is held back, so that the hosts'
/// connections can show which side is cut off.
const ISOLATION_WAIT: Duration = Duration::from_secs(5);
/// Time for which a target is kept that still renews its leases while its node is lost to the control plane.
const NODE_LOST_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout of a takeover. It is longer than the mirror's own wait for silent replicas.
const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(20);
/// Time for which a takeover may wait for a silent replica before another target tries to reach that replica.
const SILENT_REPLICA_TIMEOUT: Duration = Duration::from_secs(1);
/// Limit of the back-off of the timeouts for hung and stuck targets. A slow node gets it at once.
const TIMEOUT_MAX: Duration = Duration::from_secs(40);
/// Longest time for a takeover that no host waits for, while its node finishes others.
const QUEUED_MAX: Duration = Duration::from_secs(300);
/// Interval of the checks whether a slow node still renews leases.
const SLOW_RECHECK: Duration = Duration::from_millis(500);
/// Initial and longest delay of a new epoch after one that ended early.
const EPOCH_BACK_OFF: (Duration, Duration) = (Duration::from_millis(125), Duration::from_secs(8));
/// Time of service after which an epoch counts as steady, and the back-off is reset.
const STEADY_AFTER: Duration = Duration::from_secs(2);
/// Time for which a host must reach only standbys before the target moves.
const HOST_CUT_OFF_WAIT: Duration = Duration::from_secs(5);
/// The same time for a host that has already been silent at the target for its keep alive timeout. A dead
/// host goes silent at the standbys too, which this wait is to show.
const SILENT_HOST_WAIT: Duration = Duration::from_secs(1);
/// Minimum interval between two moves for a cut-off host.
const HOST_MOVE_INTERVAL: Duration = Duration::from_secs(60);

impl<'a> Review<'a> {
    /// Issues a new epoch or changes the in-sync set if that is needed, and returns true if it did.
    pub(super) fn choose_target(&mut self, volume: &Volume, retained: &[ReplicaId]) -> bool {
        if self.replication.awaits_only_lost(volume.epoch).is_some() {
            self.steps.push(Step::GiveUp);
            return true;
        }
        let choice = match self.replication.target_replica() {
            None => self.first_target(retained),
            Some(target) => {
                self.next_target(volume.epoch, target, retained).map(|(next, cause)| (next, Some(cause)))
            }
        };
        let Some((replica, cause)) = choice else { return self.steps.contains(&Step::Commit) };
        *self.batch.targets.entry(replica.node().clone()).or_default() += 1;
        self.steps.push(Step::Target { replica: replica.id, cause });
        true
    }

    fn first_target(&mut self, retained: &[ReplicaId]) -> Option<(&'a Replica, Option<Problem>)> {
        let replication = self.replication;
        replication.block_size?;
        let forming = replication.internal.stage == Stage::Forming;
        if forming && !replication.members().all(|member| member.internal.provisioned) {
            return None;
        }
        // Ties go to the lowest id, because the first replica is on the preferred node.
        let rank = |member: &&Replica| {
            let is_down = self.state.counts_as_down(member.node());
            let crowd = (!forming).then(|| self.crowd().on(member.node()));
            (!self.has_listeners(member), is_down, !self.can_keep_target(member, retained), crowd, member.id)
        };
        let chosen = self.successors().min_by_key(rank)?;
        let all_available = replication.members().all(|member| self.is_available(member));
        let cause = (!forming).then(|| Problem::new(ProblemReason::Resumed, "the volume is served again"));
        (all_available || self.notes.timers.lasted(Condition::NoTarget, FIRST_TARGET_WAIT))
            .then_some((chosen, cause))
    }

    fn next_target(
        &mut self,
        epoch: Epoch,
        target: &'a Replica,
        retained: &[ReplicaId],
    ) -> Option<(&'a Replica, Problem)> {
        let serves = self.replication.serves(epoch);
        let retry = self.retry_stalled_epoch(epoch, target);
        let best = self.best_successor(self.successors(), retained);
        if let Some(failover) = best.zip(self.failover_cause(epoch, target)) {
            mark!("failover-target-replaced");
            return Some(failover);
        }
        let retry = retry.or_else(|| self.decide_held_request(epoch, target, retained));
        if retry.is_some() {
            self.notes.retries += 1;
            return retry;
        }
        if !serves {
            return None;
        }
        if self.notes.retries > 0 && self.notes.timers.lasted(Condition::Serving(epoch), STEADY_AFTER) {
            self.notes.retries = 0;
        }
        let for_host = self.follow_hosts(epoch, target, retained);
        for_host
            .or_else(|| self.planned_move(target, retained))
            .or_else(|| self.move_to_portal(target, retained))
            .or_else(|| self.move_to_pod(target, retained))
            .or_else(|| self.separate_target(target, retained))
            .filter(|_| self.replication.is_set_stable(epoch))
    }

    /// Returns the cause if the target has failed, so that any successor is better.
    fn failover_cause(&mut self, epoch: Epoch, target: &Replica) -> Option<Problem> {
        let node = target.node();
        let missed = self.successors().any(|member| member.misses_target(epoch));
        if missed && !self.responsive.contains(node) && self.notes.timers.reached(LEADER_GRACE) {
            return Some(Problem::new(
                ProblemReason::TargetDown,
                format!("node {node} was not heard and asked for no lease"),
            ));
        }
        if !self.state.nodes.is_live(node) && !target.is_lost() {
            let lost = self.notes.timers.lasted(Condition::Lost(epoch), NODE_LOST_TIMEOUT);
            return lost.then(|| {
                Problem::new(
                    ProblemReason::NodeLost,
                    format!("node {node} was not connected to the control plane"),
                )
            });
        }
        let failed = !target.role.is_member() || !target.is_online();
        failed.then(|| {
            Problem::new(
                ProblemReason::ReplicaFailed,
                format!("the replica on node {node} was out of sync or out of service"),
            )
        })
    }

    /// Returns the next target after an epoch that has ended or makes no progress. The in-sync replicas are
    /// tried round-robin, with back-off.
    fn retry_stalled_epoch(&mut self, epoch: Epoch, target: &'a Replica) -> Option<(&'a Replica, Problem)> {
        let (node, retries) = (target.node(), self.notes.retries);
        let next = self.successors().min_by_key(|member| (member.id < target.id, member.id));
        let phase = self.replication.mirror(epoch).map(|mirror| mirror.phase);
        if phase == Some(MirrorPhase::NeedsEpoch) {
            let same = Some(target).filter(|target| target.role.is_member() && self.is_available(target));
            let (chosen, delay) = match retries {
                0 => (same.or(next), Duration::ZERO),
                _ => (next.or(same), back_off(EPOCH_BACK_OFF.0, retries - 1, EPOCH_BACK_OFF.1)),
            };
            let cause =
                Problem::new(ProblemReason::TargetRestarted, format!("node {node} asked for a new epoch"));
            return self.notes.timers.lasted(Condition::Ended(epoch), delay).then_some((chosen?, cause));
        }
        if self.replication.awaited(epoch).next().is_some() {
            return self.target_for_awaited(epoch, target, next?);
        }
        let asks =
            self.replication.mirror(epoch).is_some_and(|mirror| self.replication.asked_by(mirror).is_some());
        let silent = !asks && next.is_some() && self.successors().all(|member| member.misses_target(epoch));
        let mut lasted =
            |condition, time| self.notes.timers.lasted(condition, back_off(time, retries, TIMEOUT_MAX));
        let hung = silent && lasted(Condition::Silent(epoch), HUNG_TIMEOUT);
        let stuck =
            phase != Some(MirrorPhase::Serving) && lasted(Condition::Fencing(epoch), TAKEOVER_TIMEOUT);
        // A new epoch would be more work for a node that is only slow, and for its peers. But hosts that a
        // mirror has stopped serving must not wait for it.
        let stalls_hosts = phase == Some(MirrorPhase::Serving) && target.hosts().next().is_some();
        if (hung || stuck) && !stalls_hosts && self.renewed_leases(node) > 0 {
            let condition = if hung { Condition::Silent(epoch) } else { Condition::Fencing(epoch) };
            let is_queued = stuck && self.is_queued(epoch, node);
            if !self.notes.timers.lasted(condition, if is_queued { QUEUED_MAX } else { TIMEOUT_MAX }) {
                self.notes.timers.wake_in(SLOW_RECHECK);
                return None;
            }
        }
        match () {
            () if hung => Some((
                next?,
                Problem::new(ProblemReason::TargetHung, format!("node {node} asked for no lease")),
            )),
            () if stuck => Some((
                next?,
                Problem::new(
                    ProblemReason::TakeoverStuck,
                    format!("node {node} did not finish its takeover"),
                ),
            )),
            () => None,
        }
    }

    /// Returns true if no host waits for a takeover, and its node has lately finished others. A starved node
    /// opens the links of many new volumes in turn.
    fn is_queued(&mut self, epoch: Epoch, node: &NodeName) -> bool {
        let served = self.renewed_leases(node);
        // A count that falls, or comes back to where it was, is no progress.
        let (seen, most) = self.notes.most_served;
        self.notes.most_served = (epoch, if seen == epoch { most.max(served) } else { served });
        let stagnant = Condition::Stagnant(epoch, self.notes.most_served.1);
        let has_hosts = self.replication.replicas.iter().any(|replica| replica.hosts().next().is_some());
        !has_hosts && !self.notes.timers.lasted(stagnant, TAKEOVER_TIMEOUT)
    }

    /// Returns the number of volumes that a node serves, and of which a responsive standby is still asked for
    /// leases.
    fn renewed_leases(&mut self, node: &NodeName) -> usize {
        let (state, responsive) = (self.state, self.responsive);
        let renews = |volume: &&Volume| {
            let Some(set) = volume.replication.as_ref().filter(|set| set.serves(volume.epoch)) else {
                return false;
            };
            let hears = |member: &Replica| {
                member.node() != node
                    && responsive.contains(member.node())
                    && !member.misses_target(volume.epoch)
            };
            set.target_replica().map(Replica::node) == Some(node) && set.online_members().any(hears)
        };
        *self
            .batch
            .renewing
            .entry(node.clone())
            .or_insert_with(|| state.volumes_on(node).filter(renews).count())
    }

    /// Returns the next target for a takeover that waits for a silent replica: that replica itself, if it is
    /// available. Otherwise each successor gets one attempt to reach it.
    fn target_for_awaited(
        &mut self,
        epoch: Epoch,
        target: &Replica,
        next: &'a Replica,
    ) -> Option<(&'a Replica, Problem)> {
        let (replication, retries) = (self.replication, self.notes.retries);
        let has_turn = self.successors().count() > retries as usize;
        let chosen = replication
            .awaited(epoch)
            .find(|member| self.is_available(member))
            .or(has_turn.then_some(next))?;
        let cause = Problem::new(
            ProblemReason::TakeoverStuck,
            format!("node {} reached no replica with all writes", target.node()),
        );
        self.notes
            .timers
            .lasted(Condition::Awaiting(epoch), back_off(SILENT_REPLICA_TIMEOUT, retries, TIMEOUT_MAX))
            .then_some((chosen, cause))
    }

    /// Decides on a held-back request to change the in-sync set: returns a better target, or commits the
    /// request, or waits. The choice must come first, because a dropped replica cannot take over.
    fn decide_held_request(
        &mut self,
        epoch: Epoch,
        target: &Replica,
        retained: &[ReplicaId],
    ) -> Option<(&'a Replica, Problem)> {
        let replication = self.replication;
        let mirror = replication.mirror(epoch).filter(|_| self.responsive.contains(target.node()))?;
        replication.asked_by(mirror)?;
        let is_isolated = replication.is_isolated(mirror);
        let candidates: Vec<_> = self
            .successors()
            .filter(|member| is_isolated && missing_host(target, member).is_none())
            .collect();
        // Two standbys may still reach each other, which would keep more redundancy. That is tried once.
        let outnumbered = self.successors().count() > 1 && self.notes.retries == 0;
        let better = candidates
            .iter()
            .copied()
            .filter(|candidate| outnumbered || missing_host(candidate, target).is_some());
        if let Some(better) = self.best_successor(better, retained) {
            return Some((
                better,
                Problem::new(
                    ProblemReason::TargetIsolated,
                    format!("node {} reached no other replica", target.node()),
                ),
            ));
        }
        // A takeover waits for no host to connect, because its hosts have waited for the failover already.
        let awaits_host = is_isolated
            && mirror.phase == MirrorPhase::Serving
            && self.successors().any(|member| may_get_hosts(target, member));
        let undecided = awaits_host || (!candidates.is_empty() && target.hosts().next().is_some());
        if !undecided || self.notes.timers.lasted(Condition::Isolated(epoch), ISOLATION_WAIT) {
            self.steps.push(Step::Commit);
        }
        None
    }

    /// Returns a move away from a drained node, or from a replica that is not retained. The move waits until
    /// every host has a path to the successor, unless the node is about to stop.
    fn planned_move(&self, target: &Replica, retained: &[ReplicaId]) -> Option<(&'a Replica, Problem)> {
        if self.can_keep_target(target, retained) {
            return None;
        }
        let node = target.node();
        let is_to_stop =
            |node| self.state.nodes.get(node).is_some_and(|node| node.drains.contains(&Drain::Targets));
        let stops = is_to_stop(node);
        // A node that is to be released also hands over to one that waits for its own release.
        let relieves = |member: &'a Replica| {
            self.state.counts_as_down(node)
                && !self.state.counts_as_down(member.node())
                && member.role == ReplicaRole::InSync
                && self.has_writable_pool(member)
                && !is_to_stop(member.node())
        };
        let fits = |member: &&'a Replica| {
            (self.can_keep_target(member, retained) || relieves(member))
                && (stops || missing_host(target, member).is_none())
        };
        let cause = match self.state.nodes.sheds_targets(&target.placement) {
            true if self.state.cordons().contains_key(node) => {
                Problem::new(ProblemReason::Drained, format!("node {node} was cordoned"))
            }
            true => Problem::new(ProblemReason::Drained, format!("node {node} was drained")),
            false => {
                Problem::new(ProblemReason::ReplicaLeaving, format!("the replica on node {node} was to go"))
            }
        };
        Some((self.best_successor(self.successors().filter(fits), retained)?, cause))
    }

    /// Returns a move away from a node without the iSCSI portal that the volume needs, unless a host would
    /// lose its path.
    fn move_to_portal(&self, target: &Replica, retained: &[ReplicaId]) -> Option<(&'a Replica, Problem)> {
        if self.has_listeners(target) {
            return None;
        }
        let fits = |member: &&Replica| {
            self.has_listeners(member)
                && self.can_keep_target(member, retained)
                && missing_host(target, member).is_none()
        };
        let best = self.best_successor(self.successors().filter(fits), retained)?;
        Some((
            best,
            Problem::new(ProblemReason::NoPortal, format!("node {} had no iSCSI portal", target.node())),
        ))
    }

    /// Returns a move to a successor that all hosts reach, if some host cannot reach the target. Also reports
    /// that host in the volume's status.
    fn follow_hosts(
        &mut self,
        epoch: Epoch,
        target: &Replica,
        retained: &[ReplicaId],
    ) -> Option<(&'a Replica, Problem)> {
        let replication = self.replication;
        let moved =
            replication.last_move.as_ref().is_some_and(|cause| cause.reason == ProblemReason::HostCutOff);
        let may_move = !moved || self.notes.timers.lasted(Condition::MovedForHost(epoch), HOST_MOVE_INTERVAL);
        if !self.is_available(target) {
            return None;
        }
        let online = || replication.replicas.iter().filter(|replica| replica.is_online());
        let witness = |standby: &'a Replica| Some((missing_host(standby, target)?, standby.node()));
        let cut = online().filter_map(witness).min().and_then(|(host, standby)| {
            let message = format!("host {host} reaches node {standby}, but not node {}", target.node());
            let problem = Problem::new(ProblemReason::HostCutOff, message);
            let known = replication.cut_link.as_ref() == Some(&problem);
            let is_silent = target.report().is_some_and(|report| report.silent_hosts.contains(host));
            let wait = if is_silent { SILENT_HOST_WAIT } else { HOST_CUT_OFF_WAIT };
            (self.notes.timers.lasted(Condition::HostCutOff(epoch, host.clone()), wait) || known)
                .then_some(problem)
        });
        if cut != replication.cut_link {
            self.steps.push(Step::CutLink(cut.clone()));
        }
        let cause = cut.filter(|_| may_move)?;
        let fits = |member: &&Replica| {
            self.can_keep_target(member, retained)
                && online().all(|other| missing_host(other, member).is_none())
        };
        Some((self.best_successor(self.successors().filter(fits), retained)?, cause))
    }

    /// Returns the in-sync replicas other than the target that can take over now.
    pub(super) fn successors(&self) -> impl Iterator<Item = &'a Replica> {
        let replication = self.replication;
        replication
            .members()
            .filter(move |member| Some(member.id) != replication.target && self.is_available(member))
    }

    /// Returns the best candidate for the target. The ranking prefers, in this order: a writable pool, the
    /// needed listeners, paths from all of the target's hosts, a node that is not released, a replica that
    /// can keep the target, the fewest volumes of the spread group, and the node with the fewest targets.
    pub(super) fn best_successor(
        &self,
        candidates: impl Iterator<Item = &'a Replica>,
        retained: &[ReplicaId],
    ) -> Option<&'a Replica> {
        let target = self.replication.target_replica();
        candidates.min_by_key(|member| {
            let gained = self.batch.targets.get(member.node()).copied().unwrap_or_default();
            (
                !self.has_writable_pool(member),
                !self.has_listeners(member),
                target.and_then(|target| missing_host(target, member)).is_some(),
                self.state.counts_as_down(member.node()),
                !self.can_keep_target(member, retained),
                self.crowd().on(member.node()),
                self.state.data.targets_on(member.node()) + gained,
            )
        })
    }

    /// Returns true if a replica's node has the listeners that the volume's hosts need.
    pub(super) fn has_listeners(&self, replica: &Replica) -> bool {
        self.service.is_offered_by(&self.state.nodes, replica.node())
    }

    /// Returns true if the target could stay on this replica: it is retained, and is not being drained.
    pub(super) fn can_keep_target(&self, replica: &Replica, retained: &[ReplicaId]) -> bool {
        retained.contains(&replica.id) && !self.state.nodes.sheds_targets(&replica.placement)
    }
}

/// Returns a host that is connected to the node of `from` and not to the node of `to`.
pub(crate) fn missing_host<'a>(from: &'a Replica, to: &Replica) -> Option<&'a String> {
    from.hosts().find(|host| to.report().is_none_or(|report| !report.hosts.contains(*host)))
}

/// Returns true if the target has a host that may yet reach `standby`, and none that reaches the target and
/// is silent at `standby`. A missing connection is no sign of a cut: a host that gives up a path with writes
/// in flight connects anew on all its paths.
fn may_get_hosts(target: &Replica, standby: &Replica) -> bool {
    let (Some(target), Some(standby)) = (target.report(), standby.report()) else { return false };
    target.hosts.is_disjoint(&standby.silent_hosts)
        && target.hosts.union(&target.silent_hosts).any(|host| !standby.silent_hosts.contains(host))
}
