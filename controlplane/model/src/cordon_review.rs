//! The leader's review of cordons: decides whether a node may stop, and says why not
//! (docs/internals/drains.md).
//!
//! A *danger* is a reason why the node cannot be spared. A *delay* is work that ends by itself once the node
//! counts as down, such as the move of a target.

use crate::command::FeatureLevel;
use crate::data::{
    DatasetRef, Lifecycle, Need, Replica, ReplicaState, ReplicaView, Snapshot, Stage, Volume, suffices,
};
use crate::ids::{MemberId, NodeName};
use crate::nodes::{
    Cordon, CordonPhase, CordonReview, CordonTransition, Drain, DrainPolicy, Node, Presence, Problem,
    ProblemReason, space,
};
use crate::state::State;
use basalt_desired::PoolHealth;

/// Most volumes of guests that an obstacle names.
const GUESTS_NAMED_MAX: usize = 8;

impl Node {
    /// Names those of `volumes` whose guests would lose them if this node's daemon stopped, for a message.
    /// Returns `None` if there are none.
    pub fn name_bound_guests<'a>(&self, volumes: impl Iterator<Item = &'a Volume>) -> Option<String> {
        let is_bound =
            |volume: &&Volume| self.liveness.is_live() && volume.bound_guests().any(|on| *on == self.name);
        let mut names = volumes.filter(is_bound).map(|volume| volume.name.as_str());
        let named = Vec::from_iter(names.by_ref().take(GUESTS_NAMED_MAX)).join(", ");
        (!named.is_empty()).then(|| named + &and_more(names.count()))
    }
}

impl State {
    /// Reviews all cordons. Returns `None` if none changes.
    pub fn review_cordons(&self, presence: Presence) -> Option<CordonReview> {
        let changed = self.cordons().iter().filter_map(|(node, cordon)| {
            let verdict = self.verdict(node, cordon, &presence, self.guests_on(node));
            let is_same = verdict.to == Some(cordon.phase)
                && verdict.obstacle == cordon.obstacle
                && verdict.warning == cordon.warning;
            (!is_same).then_some(verdict)
        });
        let verdicts: Vec<_> = changed.collect();
        (!verdicts.is_empty()).then_some(CordonReview { presence, verdicts })
    }

    /// Returns the problem of a running node with guests that would lose their disks. Only the leader's
    /// review asks: stored verdicts must keep their effect.
    fn guests_on(&self, name: &NodeName) -> Option<Problem> {
        let node = self.nodes.get(name)?;
        let named =
            node.name_bound_guests(node.observed.sockets.keys().filter_map(|id| self.volumes().get(id)))?;
        let message =
            format!("the vfio-user guests of the volumes {named} would lose their disks: stop them");
        Some(Problem::new(ProblemReason::GuestsRunning, message))
    }

    pub(crate) fn verdict(
        &self,
        node: &NodeName,
        cordon: &Cordon,
        presence: &Presence,
        guests: Option<Problem>,
    ) -> CordonTransition {
        let (survey, from) = (Survey { state: self, node, cordon, presence }, cordon.phase);
        if from == CordonPhase::Returning {
            let obstacle = survey.backlog().map(|why| Problem::new(ProblemReason::NodeReturning, why));
            let to = obstacle.is_some().then_some(from);
            return CordonTransition { node: node.clone(), from, to, obstacle, warning: None };
        }
        let (to, obstacle) = match survey.danger().or(guests) {
            danger if from == CordonPhase::Released => (from, danger.or_else(|| survey.delay())),
            Some(danger) => (CordonPhase::Waiting, Some(danger)),
            None => match survey.delay() {
                Some(delay) => (CordonPhase::Stopping, Some(delay)),
                None => (CordonPhase::Released, None),
            },
        };
        CordonTransition { node: node.clone(), from, to: Some(to), obstacle, warning: survey.warning() }
    }
}

/// Inputs of the verdict on one cordon.
struct Survey<'a> {
    state: &'a State,
    node: &'a NodeName,
    cordon: &'a Cordon,
    presence: &'a Presence,
}

impl<'a> Survey<'a> {
    fn danger(&self) -> Option<Problem> {
        let by_policy = || match self.cordon.policy {
            DrainPolicy::Standard => self.only_replica(),
            DrainPolicy::AcceptOutage => None,
            DrainPolicy::Strict => self.only_replica().or_else(|| self.single_copy()),
            DrainPolicy::Evict => self.unevicted(),
        };
        self.last_replica().or_else(by_policy).or_else(|| self.majority()).or_else(|| self.second_outage())
    }

    fn warning(&self) -> Option<String> {
        let copies = self
            .single_copies()
            .map(|copies| format!("it has the only copy of {copies}, whose I/O waits while it is down"));
        let member = self.is_lone_member().then(|| {
            "it runs the only member of the control plane: while it is down, nothing can be changed, and the I/O of \
             replicated volumes may wait"
                .to_owned()
        });
        let parts: Vec<_> = copies.into_iter().chain(member).collect();
        (self.cordon.policy.only_warns() && !parts.is_empty()).then(|| parts.join("; "))
    }

    /// Returns the volumes with a replica on the node that may hold data.
    fn volumes(&self) -> impl Iterator<Item = &'a Volume> {
        let has_data = |volume: &&Volume| volume.provisioned && !volume.is_going();
        self.state.volumes_on(self.node).filter(has_data)
    }

    /// Returns true if a replica on another node keeps the data in service.
    fn stands_in(&self, replica: ReplicaView<'_>) -> bool {
        let name = &replica.placement.node;
        let is_fit = self.state.nodes.get(name).is_some_and(|node| {
            node.has_online(&replica.placement.pool) && !node.drains.contains(&Drain::Targets)
        });
        is_fit
            && name != self.node
            && replica.state == ReplicaState::Online
            && replica.message.is_none()
            && !self.presence.silent_nodes.contains(name)
            && !self.state.counts_as_down(name)
    }

    /// Returns the replicas of a volume that stand in, and that its mirror does not ask to drop.
    fn stand_ins(&self, volume: &'a Volume) -> impl Iterator<Item = ReplicaView<'a>> {
        let asked = volume.replication.as_ref().and_then(|set| set.asked_by(set.mirror(volume.epoch)?));
        let stays = move |id| asked.is_none_or(|ids| ids.contains(&id));
        volume.replica_views().filter(move |replica| stays(replica.id) && self.stands_in(*replica))
    }

    /// Returns true if a volume needs its replica on this node.
    fn is_needed_by(&self, volume: &'a Volume) -> bool {
        let Some(set) = &volume.replication else {
            return !volume.replicas().is_lost(self.state.nodes.get(self.node));
        };
        let Some(own) = set.on(self.node).filter(|own| !own.is_lost()) else { return false };
        set.internal.stage == Stage::Verifying
            || set.awaited(volume.epoch).any(|awaited| awaited.id == own.id)
            || (own.role.is_member() && !suffices(Need::Serve, self.stand_ins(volume)))
    }

    fn last_replica(&self) -> Option<Problem> {
        let mut needing =
            self.volumes().filter(|volume| volume.spec.replicas > 1 && self.is_needed_by(volume));
        let first = needing.next()?;
        let (name, more, remedy) = (&first.name, and_more(needing.count()), self.remedy(first));
        Some(Problem::new(
            ProblemReason::LastReplica,
            format!("it has the last usable in-sync replica of volume {name}{more}: {remedy}"),
        ))
    }

    /// Returns the problem of a volume that has one replica for lack of nodes, and not by request.
    fn only_replica(&self) -> Option<Problem> {
        let is_alone = |volume: &&Volume| volume.spec.replicas == 1 && volume.spec.replicas_rise;
        let mut needing = self.volumes().filter(is_alone).filter(|volume| self.is_needed_by(volume));
        let (name, more) = (&needing.next()?.name, and_more(needing.count()));
        let message = format!(
            "it has the only replica of volume {name}{more}: add a storage node, or accept the outage by \
             setting the volume's spec.replicas to 1"
        );
        Some(Problem::new(ProblemReason::OnlyReplica, message))
    }

    fn single_copy(&self) -> Option<Problem> {
        let (copies, node) = (self.single_copies()?, self.node);
        let message = format!(
            "it has the only copy of {copies}: add a replica, move the data with `kubectl basalt drain {node}`, \
             or set drainPolicy to Standard"
        );
        Some(Problem::new(ProblemReason::SingleCopy, message))
    }

    /// Returns the problem of a volume that would have two replicas out of service. Every member checks a
    /// release again, so the rule waits until all know it.
    fn second_outage(&self) -> Option<Problem> {
        if self.state.level < FeatureLevel::DEFAULT_REPLICAS {
            return None;
        }
        let mut short = self.volumes().filter(|volume| {
            let own = volume.replication.as_ref().and_then(|set| set.on(self.node));
            own.is_some_and(|own| own.role.is_member() && own.is_online())
                && volume.spec.replicas > 1
                && !suffices(Need::Spare(volume.spec.replicas.into()), self.stand_ins(volume))
        });
        let first = short.next()?;
        let (name, more, remedy) = (&first.name, and_more(short.count()), self.remedy(first));
        let message =
            format!("without it, volume {name}{more} has one of three replicas in service: {remedy}");
        Some(Problem::new(ProblemReason::TooFewReplicas, message))
    }

    /// Returns the way to another in-sync replica of a volume.
    fn remedy(&self, volume: &'a Volume) -> String {
        if !self.state.nodes.is_live(self.node) {
            let node = self.node;
            return format!(
                "bring the node back, or give its disks up with `kubectl basalt abandon-node {node}`"
            );
        }
        let Some(set) = &volume.replication else { return "wait for its second replica".to_owned() };
        if set.internal.stage == Stage::Verifying && volume.lifecycle == Lifecycle::Released {
            return "its in-sync set is in doubt: adopt it and choose a replica, or delete it".to_owned();
        }
        if set.internal.stage == Stage::Verifying || set.awaited(volume.epoch).next().is_some() {
            return format!("`kubectl basalt volume show {}` says what the volume waits for", volume.name);
        }
        let others = set.replicas.iter().filter(|replica| replica.node() != self.node && !replica.is_lost());
        let others = others.filter(|replica| self.stand_ins(volume).all(|other| other.id != replica.id));
        let Some(other) =
            others.min_by_key(|replica| (replica.trouble().is_some(), !replica.role.is_member()))
        else {
            let why = set.obstacle().unwrap_or_else(|| "a new replica is being placed".to_owned());
            let count = self.stand_ins(volume).count() + 1;
            return format!("{why}; wait for it, add a node, or set the volume's spec.replicas to {count}");
        };
        let name = other.node();
        let sheds = self.state.nodes.get(name).is_some_and(|node| node.drains.contains(&Drain::Targets));
        self.awaited_return(name).unwrap_or_else(|| match other.trouble() {
            Some(trouble) => {
                format!("repair the replica on node {name} ({trouble}), or wait for its replacement")
            }
            None if sheds => {
                format!("end the drain of node {name} with `kubectl basalt drain {name} --cancel`")
            }
            None if other.role.is_member() => format!("wait until the replica on node {name} is in service"),
            None => format!("wait for the rebuild on node {name}"),
        })
    }

    /// Returns the remedy for another node that counts as down.
    fn awaited_return(&self, other: &NodeName) -> Option<String> {
        match self.state.cordons().get(other)?.phase {
            CordonPhase::Waiting => None,
            CordonPhase::Stopping | CordonPhase::Released => {
                Some(format!("finish the maintenance of node {other}, and uncordon it"))
            }
            CordonPhase::Returning => Some(format!("wait until node {other} is back and has caught up")),
        }
    }

    /// Names the unreplicated volumes, and the snapshots, that have no other copy in service.
    fn single_copies(&self) -> Option<String> {
        let is_alone = |snapshot: &&Snapshot| {
            let set = snapshot.replicas();
            snapshot.taken_at.is_some()
                && !snapshot.is_going()
                && set.on(self.node).is_some_and(|own| set.is_held_in(own.placement))
                && !suffices(Need::Serve, set.all().filter(|copy| self.stands_in(*copy)))
        };
        let volumes = self.volumes().filter(|volume| volume.spec.replicas == 1 && self.is_needed_by(volume));
        let snapshots = self.state.snapshots_on(self.node).filter(is_alone);
        let mut alone = volumes.map(Volume::dataset).chain(snapshots.map(Snapshot::dataset));
        Some(alone.next()?.title() + &and_more(alone.count()))
    }

    /// Returns the problem of a node that still has replicas. One that cannot move is named first.
    fn unevicted(&self) -> Option<Problem> {
        let node = self.state.nodes.get(self.node).filter(|node| !node.abandoned)?;
        let has_left = |it: &DatasetRef<'_>| it.is_going() || it.replicas.is_abandoned(node);
        let remaining = || self.state.data.datasets_on(self.node).filter(|it| !has_left(it));
        let first = remaining().next()?.title();
        let stuck = remaining().find_map(|it| {
            it.replicas.obstacle(node).map(|why| format!("{} cannot move: {why}", it.title()))
        });
        Some(match stuck {
            Some(why) => {
                Problem::new(ProblemReason::EvictionBlocked, format!("{why}; repair that, or add a node"))
            }
            None => Problem::new(
                ProblemReason::Evicting,
                format!("{first}{} must move to other nodes first: wait", and_more(remaining().count() - 1)),
            ),
        })
    }

    fn is_lone_member(&self) -> bool {
        self.presence.voters.len() == 1 && self.presence.voters.is_subset(&self.cordon.members)
    }

    fn majority(&self) -> Option<Problem> {
        let Presence { voters, absent_voters, .. } = self.presence;
        let is_accepted = self.is_lone_member() && self.cordon.policy.only_warns();
        if is_accepted || voters.is_disjoint(&self.cordon.members) {
            return None;
        }
        let remedy = |id: &MemberId| {
            let host =
                self.state.cordons().iter().find(|(_, it)| it.counts_as_down() && it.members.contains(id));
            host.and_then(|(node, _)| self.awaited_return(node)).or_else(|| {
                absent_voters.contains(id).then(|| format!("bring member {id} back, or replace it"))
            })
        };
        let others = voters.difference(&self.cordon.members);
        let left = others.clone().filter(|id| remedy(id).is_none()).count();
        (left <= voters.len() / 2).then(|| {
            let remedy =
                others.filter_map(remedy).next().unwrap_or_else(|| "add members on other nodes".to_owned());
            let all = voters.len();
            Problem::new(
                ProblemReason::MajorityNeeded,
                format!(
                    "without it the control plane has {left} of {all} members, which is no majority: {remedy}"
                ),
            )
        })
    }

    /// Returns the problem of a target that has yet to leave, or of a takeover that may still need this
    /// node. A takeover that begins after the release does not count.
    fn delay(&self) -> Option<Problem> {
        let is_released = self.cordon.phase == CordonPhase::Released;
        let mut moving = self.volumes().filter_map(|volume| {
            let set = volume.replication.as_ref().filter(|_| !self.is_needed_by(volume))?;
            let (own, target) = (set.on(self.node).filter(|own| !own.is_lost())?, set.target_replica()?);
            let takes_over = !is_released && own.role.is_member() && !set.serves(volume.epoch);
            ((target.id == own.id && own.role.is_member()) || takes_over).then_some((volume, set, target))
        });
        let (volume, set, target) = moving.next()?;
        let (name, more) = (&volume.name, and_more(moving.count()));
        let missing = |to: &'a Replica| {
            Some((target.hosts().find(|host| to.hosts().all(|other| other != *host))?, to.node()))
        };
        let successors = set.replicas.iter().filter(|replica| self.stands_in(replica.view(None)));
        Some(match successors.map(missing).min().flatten().filter(|_| target.node() == self.node) {
            Some((host, to)) => Problem::new(
                ProblemReason::HostLacksPath,
                format!(
                    "the target of volume {name} stays until host {host} connects to node {to} too: connect it, or run \
                     `kubectl basalt volume move {name}`"
                ),
            ),
            None => Problem::new(
                ProblemReason::MovingTargets,
                format!("the target of volume {name}{more} is moving: wait"),
            ),
        })
    }

    /// Returns the reason why an uncordoned node is not in sync yet.
    fn backlog(&self) -> Option<String> {
        if let Some(id) = self.cordon.members.intersection(&self.presence.absent_voters).next() {
            return Some(format!("member {id} does not answer, or has not caught up"));
        }
        let node = self.state.nodes.get(self.node).filter(|node| !node.abandoned)?;
        if !node.liveness.is_live() || self.presence.silent_nodes.contains(self.node) {
            return Some("its daemon is not connected".to_owned());
        }
        let mut behind = self.volumes().filter(|volume| {
            let Some(own) = volume.replication.as_ref().and_then(|set| set.on(self.node)) else {
                return false;
            };
            // A pool that needs repair must not keep the node's other pools out of service.
            let can_catch_up = node.pool(&own.placement.pool).is_some_and(|pool| {
                matches!(pool.health, PoolHealth::Online | PoolHealth::Pending)
                    && !(volume.spec.thin && space::stops_rebuilds(pool))
            });
            can_catch_up && !own.is_lost() && !(own.role.is_member() && own.is_online())
        });
        let name = &behind.next()?.name;
        Some(format!("its replica of volume {name}{} is not in sync yet", and_more(behind.count())))
    }
}

fn and_more(count: usize) -> String {
    if count == 0 { String::new() } else { format!(" (and {count} more)") }
}
