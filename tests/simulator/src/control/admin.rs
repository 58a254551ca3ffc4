//! Administrator: sets nodes up and changes the members, one change after the other.

use crate::control::client::uid;
use crate::control::process::Process;
use crate::control::requests::Pending;
use crate::control::world::{Caller, Event, World};
use crate::event;
use basalt_clock::{Instant, Random, SeededRandom};
use basalt_core::{
    ClientRequest, ClusterView, Config, Limits, MemberRole, Read, ReadResult, Reply, RequestError, Start,
    Timing,
};
use basalt_model::{
    FeatureLevel, Member, MemberId, Mutation, NodeName, NodeSpec, Refusal, RequestId, VolumeId,
};
use basalt_reactor::sim::DriftingClock;
use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

/// The most voters that the administrator makes.
pub const VOTERS_MAX: usize = 5;

/// A change of members that was accepted and is being carried out.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Goal {
    /// Member that is added.
    comes: Option<MemberId>,
    /// Member that is removed.
    goes: Option<MemberId>,
}

impl Goal {
    /// True if the cluster's view shows the goal as reached.
    fn is_reached(self, view: &ClusterView) -> bool {
        let votes = |id| {
            let mut members = view.members.iter();
            members.any(|seen| {
                seen.member.id == id && matches!(seen.role, MemberRole::Leader | MemberRole::Voter)
            })
        };
        let there = |id| view.members.iter().any(|seen| seen.member.id == id);
        self.comes.is_none_or(votes) && !self.goes.is_some_and(there)
    }
}

/// The administrator.
#[derive(Debug)]
pub struct Admin {
    /// Request that has no reply yet.
    pub pending: Option<Pending>,
    /// Next changes, in order.
    pub queue: VecDeque<Mutation>,
    /// Snapshot to mark as expendable. It is set only while the administrator is idle, and goes first.
    pub mark: Option<VolumeId>,
    /// Condition for the next change.
    pub goal: Option<Goal>,
    /// The members that it believes to vote.
    pub voters: BTreeSet<MemberId>,
    /// How many member ids were used.
    pub ids: u64,
    /// True if it repeats a refused change that may succeed later.
    pub insists: bool,
    /// Changes that it has given up, with the answers. Whoever asked for them empties the list.
    pub refusals: Vec<(Mutation, String)>,
    /// Requests made.
    pub made: u64,
    /// Changes that were done.
    pub done: u64,
    /// Bounds for new members.
    pub limits: Limits,
    /// Periods for new members.
    pub timing: Timing,
}

/// The name of a node with a daemon.
///
/// # Panics
/// Never: the name is valid.
pub fn node_name(number: usize) -> NodeName {
    NodeName::new(format!("node-{number}")).expect("a valid name")
}

/// The id with this number.
///
/// # Panics
/// If it is zero.
pub fn member_id(number: u64) -> MemberId {
    MemberId::new(number).expect("ids begin at 1")
}

/// A member as others see it.
pub fn member(id: MemberId) -> Member {
    Member {
        id,
        disk: None,
        replaces: None,
        peer_address: format!("member-{id}:7000"),
        api_address: format!("member-{id}:7001"),
        supports: FeatureLevel::SUPPORTED,
        version: "simulated".to_owned(),
    }
}

impl Admin {
    /// An administrator of a cluster that begins with so many members.
    pub fn new(members: u64, limits: Limits, timing: Timing) -> Self {
        Self {
            pending: None,
            queue: VecDeque::new(),
            mark: None,
            goal: None,
            voters: (1..=members).map(member_id).collect(),
            ids: members,
            insists: true,
            refusals: Vec::new(),
            made: 0,
            done: 0,
            limits,
            timing,
        }
    }

    /// True if there is nothing to do.
    pub fn is_idle(&self) -> bool {
        self.pending.is_none() && self.queue.is_empty() && self.mark.is_none() && self.goal.is_none()
    }

    /// The configuration of a process.
    pub fn config(&self, id: MemberId, start: Start, peers: Vec<MemberId>) -> Config {
        Config {
            member: member(id),
            start,
            initial_level: FeatureLevel::SUPPORTED,
            peers,
            timing: self.timing.clone(),
            limits: self.limits.clone(),
        }
    }
}

impl World {
    /// Queues the creation of the nodes.
    pub fn put_nodes(&mut self, specs: Vec<NodeSpec>) {
        for (number, spec) in specs.into_iter().enumerate() {
            self.admin.queue.push_back(Mutation::PutNode {
                name: node_name(number),
                uid: Some(uid(1)),
                spec,
            });
        }
        self.scheduler.after(Duration::from_millis(1), Event::Wake(Caller::Admin, 0));
    }

    /// Sends the administrator's next request.
    pub(crate) fn admin_begins(&mut self) {
        if self.admin.goal.is_some() {
            let pending = self.ask(Caller::Admin, ClientRequest::Read(Read::Cluster));
            self.admin.pending = Some(pending);
            return;
        }
        let id = RequestId::new(format!("admin-{}", self.admin.made + 1)).expect("a valid id");
        if let Some(snapshot) = self.admin.mark {
            self.admin.made += 1;
            self.admin.pending =
                Some(self.ask(Caller::Admin, ClientRequest::MarkExpendable { id, snapshot }));
            return;
        }
        let Some(mutation) = self.admin.queue.front().cloned() else { return };
        self.admin.made += 1;
        if matches!(mutation, Mutation::PurgeTrash { .. }) {
            self.oracle.retained.purge_asked = Some(Instant::from_nanos(u64::MAX));
        }
        event!("the administrator asks {mutation:?}");
        self.tally.operations += 1;
        let pending = self.ask(Caller::Admin, ClientRequest::Mutate { id, mutation });
        self.admin.pending = Some(pending);
    }

    /// Handles the reply to the administrator's request.
    pub(crate) fn admin_answered(&mut self, reply: &Reply) {
        let pause = Duration::from_millis(100 + self.random.below(400));
        self.scheduler.after(pause, Event::Wake(Caller::Admin, 0));
        if let (Some(goal), Reply::Read { result: ReadResult::Cluster(view), .. }) = (self.admin.goal, reply)
        {
            if goal.is_reached(view) {
                self.reached(goal);
            } else {
                let roles = view.members.iter().map(|seen| (seen.member.id.get(), seen.role, seen.lag));
                tracing::debug!(?goal, members = ?roles.collect::<Vec<_>>(), "not reached yet");
            }
            return;
        }
        event!("the administrator is told {reply:?}");
        if self.admin.mark.take().is_some() {
            return;
        }
        let done = matches!(reply, Reply::Done { .. });
        let Some(mutation) = self.admin.queue.pop_front() else { return };
        if matches!(mutation, Mutation::PurgeTrash { .. }) {
            self.oracle.retained.purge_asked = Some(self.scheduler.now());
        }
        let (comes, goes) = match mutation {
            Mutation::AddMember { id, .. } => (Some(id), None),
            Mutation::RemoveMember { id } => (None, Some(id)),
            Mutation::ReplaceMember { old, new, .. } => (Some(new), Some(old)),
            // Nodes come into service after a while: a volume that finds no room yet is asked for again.
            again if !done => {
                if self.admin.insists && worth_another_try(&again, reply) {
                    self.admin.queue.push_front(again);
                } else {
                    self.admin.refusals.push((again, format!("{reply:?}")));
                }
                return;
            }
            _ => return,
        };
        match (done, comes) {
            (true, _) => self.admin.goal = Some(Goal { comes, goes }),
            (false, Some(refused)) => self.bury(refused),
            (false, None) => {}
        }
    }

    fn reached(&mut self, goal: Goal) {
        event!("the administrator sees {goal:?}");
        self.admin.goal = None;
        self.admin.done += 1;
        self.admin.voters.extend(goal.comes);
        if let Some(gone) = goal.goes {
            self.admin.voters.remove(&gone);
            let lingers = Duration::from_millis(self.random.below(4_000));
            self.scheduler.after(lingers, Event::Bury(gone));
        }
    }

    /// Starts a process with an empty disk that announces itself.
    fn new_process(&mut self) -> MemberId {
        self.admin.ids += 1;
        let id = member_id(self.admin.ids);
        let peers = self.admin.voters.iter().copied().collect();
        let config = self.admin.config(id, Start::Join { cluster: None }, peers);
        let clock = DriftingClock::random(&mut self.random);
        self.processes.insert(id, Process::new(config, clock));
        self.restart(id);
        id
    }

    /// Queues a change of the members, unless one is under way.
    pub(crate) fn change_members(&mut self) {
        if !self.admin.is_idle() {
            return;
        }
        let voters: Vec<MemberId> = self.admin.voters.iter().copied().collect();
        let some = voters[usize::try_from(self.random.below(voters.len() as u64)).unwrap_or(0)];
        let change = match voters.len() {
            1 => 0,
            VOTERS_MAX.. => 1 + self.random.below(2),
            3 => [0, 2][usize::try_from(self.random.below(2)).unwrap_or(0)],
            _ => self.random.below(3),
        };
        let mutation = match change {
            0 => self.add_member(),
            1 => Mutation::RemoveMember { id: some },
            _ => return self.replace_member(some),
        };
        self.begin_change(mutation);
    }

    /// Queues the replacement of a member by a new one.
    pub(crate) fn replace_member(&mut self, old: MemberId) {
        let new = self.new_process();
        let Member { peer_address, api_address, .. } = member(new);
        self.begin_change(Mutation::ReplaceMember { old, new, peer_address, api_address });
    }

    fn begin_change(&mut self, mutation: Mutation) {
        self.tally.fault("change of members", 1);
        self.admin.queue.push_back(mutation);
        self.scheduler.after(Duration::from_millis(1), Event::Wake(Caller::Admin, 0));
    }

    /// Starts a new process, and returns the mutation that adds it as a member.
    pub(crate) fn add_member(&mut self) -> Mutation {
        let id = self.new_process();
        let Member { peer_address, api_address, .. } = member(id);
        Mutation::AddMember { id, peer_address, api_address }
    }
}

/// True if a refused change may succeed later: nodes come into service, and dependencies come and go.
fn worth_another_try(mutation: &Mutation, reply: &Reply) -> bool {
    let Reply::Failed(RequestError::Refused(refusal)) = reply else { return true };
    match refusal {
        Refusal::VolumeNotReady { .. }
        | Refusal::SnapshotNotReady { .. }
        | Refusal::BeingSnapshotted { .. }
        | Refusal::BeingRestored { .. } => true,
        // A restore is bound to its snapshot's pool, which may never have room.
        _ => matches!(mutation, Mutation::CreateVolume { spec, .. } if spec.source.is_none()),
    }
}

/// Returns small limits, so that rare paths run often.
pub fn small_limits(random: &mut SeededRandom) -> Limits {
    let size = |random: &mut SeededRandom, from: u64, to: u64| {
        usize::try_from(random.within(from..to)).unwrap_or(usize::MAX)
    };
    Limits {
        requests: 64,
        history: size(random, 4, 400),
        sessions: 16,
        first_entries: 64,
        snapshot_entries: random.within(16..256),
        snapshot_bytes: 1 << 20,
        segment_bytes: random.within(4_096..65_536),
        chunk_bytes: size(random, 2_048, 16_384),
        page: size(random, 1, 8),
    }
}

/// Periods that make a failover short.
pub fn short_timing(random: &mut SeededRandom) -> Timing {
    Timing {
        tick: Duration::from_millis(random.within(20..50)),
        heartbeat_ticks: 2,
        election_ticks: 10,
        election_spread_ticks: 10,
        node_heartbeat: Duration::from_millis(400),
        node_timeout: Duration::from_secs(2),
        running_time: Duration::from_millis(random.within(200..4_000)),
        request_timeout: Duration::from_secs(2),
    }
}
