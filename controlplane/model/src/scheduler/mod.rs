//! The raft leader's scheduler: chooses each volume's target, places and removes replicas, and admits
//! rebuilds. `docs/internals/control-plane-replication.md` has the rules and their timeouts as tables.
//!
//! # When it runs
//!
//! The scheduler is a reconcile loop that reads the replicated state and never changes it. A volume or
//! snapshot is queued for a *review* when it or one of its nodes changes, when such a node's daemon goes
//! silent or comes back, and when one of its timers expires. Failovers are reviewed first (`reviews.rs`). A
//! review yields a list of steps, called a [`Decision`]. The leader proposes a batch of decisions as one raft
//! command, and asks for the next batch only when that command is applied or lost.
//!
//! # The review of a volume
//!
//! 1. Replicas that a node reports and the state does not list are adopted. A default count is raised if
//!    storage nodes have come. A volume without a mirror gets one if it needs one. After a recovery of the
//!    control plane, the in-sync set is first verified against the disks. Each of these ends the review.
//! 2. The replicas are ranked, and the best, up to the wanted count, are *retained* (`repair.rs`). A
//!    replica that is away for too long is left out, unless many nodes are lost at once (`outage.rs`).
//! 3. The target is checked (`target.rs`). A failover, a planned move or a change of the in-sync set ends the
//!    review, since the remaining steps depend on its result.
//! 4. Out-of-sync replicas are queued for a rebuild (`rebuilds.rs`). The queue is shared by all volumes, and
//!    is admitted at the end of the batch, within the limits of each node.
//! 5. Replicas that are not retained are removed once the retained ones give full redundancy. One goes
//!    before that if only its own node can take its successor (`own_node.rs`).
//! 6. One replica is added if one is missing, if two share a zone, or if a pool is nearly full (`relief.rs`).
//!    The mirror learns whether a replica in a full pool has a replacement (`shortage.rs`).
//!    An only replica also moves away from the other volumes of its spread group (`groups.rs`).
//!
//! Steps 5 and 6 need a serving target, except for a new volume that has never had one. A replica is never
//! moved as such: a new one is added and rebuilt, and the old one drops out of the retained replicas.
//! Snapshots have no target; their copies follow the replicas of their volume (`snapshots.rs`) and of their
//! clones (`origins.rs`).
//!
//! Work that concerns whole pools or the cluster is begun by a periodic *survey* (`survey.rs`): evacuations,
//! replacements of disks, and the moves of a rebalance. Link keys that have travelled in clear text are
//! replaced at a limited pace (`rekey.rs`).
//!
//! # Why it is safe
//!
//! - A decision carries the epoch, generation and set version that it was based on, and is dropped if one of
//!   them has changed when it is applied. Each step is checked against the state again (`apply/schedule.rs`).
//! - Only an in-sync replica becomes the target, always under a new epoch. The new target fences the old one,
//!   or waits out its lease, before it serves, so a wrong guess about a failure costs a pause and never a
//!   write.
//! - While a volume has a target, its mirror asks for changes of the in-sync set. The scheduler itself drops
//!   only in-sync replicas that are reported or declared lost.
//! - Queues and timers live in the leader's memory. A new leader reviews everything and restarts every timer,
//!   so a wait can become longer but never shorter. Only the day that an outage may last goes on.

mod decision;
mod evacuation;
mod groups;
mod locality;
mod node_watch;
mod origins;
mod outage;
mod own_node;
mod rebuilds;
mod rekey;
mod relief;
mod repair;
mod replacement;
mod reviews;
pub(crate) mod rules;
mod shortage;
mod snapshots;
mod survey;
mod target;
mod timers;

pub use decision::Decision;
pub(crate) use decision::{Basis, Step};

pub(crate) use survey::Action;
pub use survey::Actions;
pub(crate) use target::missing_host;

use crate::compose::{new_id, new_key};
use crate::data::{Links, Replication};
use crate::ids::{Bytes, Epoch, NodeName, PoolName, Timestamp, VolumeId};
use crate::nodes::{CommittedSpace, Placement, PoolSpec};
use crate::placement::{Arrivals, GroupPlan, PoolIndex, Service};
use crate::state::{Change, State};
use basalt_clock::Random;
use origins::PlannedCopies;
use outage::OutageWatch;
use rebuilds::Rebuild;
use reviews::{Priority, ReviewQueues, SHARES};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use timers::Timers;

/// Most reviews in one call of [`Scheduler::decide`]. The rest stay queued for the next call.
const REVIEWS_MAX: usize = 2_048;
/// Most expired timers that one call of [`Scheduler::decide`] takes. The rest wait for the next call.
const WAKEUPS_MAX: usize = 8_192;
/// Most decisions in one raft command. Further volumes stay queued.
const DECISIONS_MAX: usize = 512;
/// Delay until a volume is reviewed again after a decision, which may have been dropped as stale or lost.
/// Also the polling interval for short waits.
const RECHECK_DELAY: Duration = Duration::from_millis(250);

/// Work queues and timers of the scheduler. They last for one term of one leader.
#[derive(Debug, Default)]
pub struct Scheduler {
    /// Nodes whose daemons have a session and have sent a message recently.
    responsive: BTreeSet<NodeName>,
    reviews: ReviewQueues,
    outages: OutageWatch,
    nodes: node_watch::NodeWatch,
    /// State carried between reviews, for the volumes and snapshots that wait for something.
    notes: BTreeMap<VolumeId, Notes>,
    /// Timer queue: the time of the next review of each waiting volume or snapshot.
    wakeups: BTreeSet<(Duration, VolumeId)>,
    /// Nodes that report a replica which their desired state does not list, by volume.
    unlisted: BTreeMap<VolumeId, BTreeSet<NodeName>>,
    /// Rebuilds that wait for admission, the most urgent first.
    queue: BTreeSet<Rebuild>,
    /// Last seen pools that count for the default replica count, by node.
    lasting_pools: BTreeMap<NodeName, Vec<(PoolName, PoolSpec)>>,
    survey: survey::Survey,
    rekeys: rekey::Rekeys,
    turns: own_node::Turns,
    pools: PoolIndex,
    groups: groups::GroupWatch,
}

/// State of one volume or snapshot that is carried from one review to the next.
#[derive(Debug, Default)]
struct Notes {
    timers: Timers,
    /// Consecutive epochs that did not reach steady service; drives the back-off of new epochs.
    retries: u32,
    /// Epoch of the last late takeover, and the most volumes that its node has served meanwhile.
    most_served: (Epoch, usize),
    /// Consecutive searches that found no pool; drives the back-off of searches.
    failed_searches: u32,
    /// Entries of this volume in the rebuild queue.
    queued: Vec<Rebuild>,
}

/// Effects of the decisions made so far in this batch. The state does not show them yet, so later reviews of
/// the batch must add them in.
#[derive(Default)]
struct Batch {
    reserved: BTreeMap<Placement, CommittedSpace>,
    /// Data that is still to be copied into each pool. Computed at the batch's first search.
    arrivals: Option<Arrivals>,
    planned_copies: PlannedCopies,
    /// Data that is being moved out of each nearly full pool.
    departures: BTreeMap<Placement, Bytes>,
    /// Number of targets that this batch assigns to each node.
    targets: BTreeMap<NodeName, u32>,
    /// Nodes that this batch chooses for members of spread groups.
    groups: GroupPlan,
    /// Cache of the number of leases that each node still renews.
    renewing: BTreeMap<NodeName, usize>,
    /// Cache of the number of zones, by label.
    zones: BTreeMap<String, usize>,
    /// Number of searches for a pool in this batch.
    searches: u32,
}

/// One review of a replicated volume or snapshot: its inputs, and the steps decided so far.
struct Review<'a> {
    state: &'a State,
    responsive: &'a BTreeSet<NodeName>,
    outages: &'a OutageWatch,
    id: VolumeId,
    replication: &'a Replication,
    service: Service,
    batch: &'a mut Batch,
    notes: &'a mut Notes,
    turns: &'a mut own_node::Turns,
    random: &'a mut dyn Random,
    steps: Vec<Step>,
}

impl Scheduler {
    /// Creates a scheduler with every volume and snapshot queued, and no node responsive yet.
    pub fn new(state: &State) -> Self {
        let mut scheduler = Self::default();
        scheduler.note_changes(state, &[Change::Cluster]);
        scheduler.reviews.find_failovers(state);
        scheduler.groups = groups::GroupWatch::new(state);
        for node in state.nodes().keys() {
            scheduler.queue_unlisted(state, node);
            scheduler.outages.note(state, node);
            scheduler.nodes.note(state, node);
            scheduler.pools.note(state.pools(), node);
        }
        scheduler
    }

    /// Lets the waits of an outage go on from the term before. `wall` is the time at which this term begins.
    #[must_use]
    pub fn resuming(mut self, state: &State, wall: Timestamp) -> Self {
        self.outages.resume(state, wall);
        self
    }

    /// Returns the index of the pools, for [`State::compose_indexed`].
    pub fn pools(&self) -> &PoolIndex {
        &self.pools
    }

    /// Queues the volumes and snapshots that an applied command has affected.
    pub fn note_changes(&mut self, state: &State, changes: &[Change]) {
        for change in changes {
            match change {
                Change::Cluster => self.reviews.push_all(state),
                Change::Node(node) => {
                    if self.nodes.note(state, node) {
                        self.reviews.push_node(state, node, Priority::Routine);
                    }
                    self.pools.note(state.pools(), node);
                    self.queue_unlisted(state, node);
                    self.note_pools(state, node);
                    self.outages.note(state, node);
                }
                Change::Volume(id) | Change::VolumeRemoved(id, _) => {
                    self.reviews.push_urgent(state, [*id]);
                    self.reviews.push_routine(state.data.snapshot_ids_of(*id));
                    self.reviews.push_routine(self.groups.note(state, *id));
                }
                Change::Snapshot(id) | Change::SnapshotRemoved(id, _) => {
                    self.reviews.push_routine([*id]);
                    self.reviews.push_routine(state.clones_of(*id).map(|clone| clone.id));
                }
                Change::NodeRemoved(node) => {
                    self.responsive.remove(node);
                    self.lasting_pools.remove(node);
                    self.pools.note(state.pools(), node);
                    self.nodes.note(state, node);
                    self.outages.note(state, node);
                }
                Change::Desired(node) | Change::Cordon(node) => self.pools.note(state.pools(), node),
                Change::Member(_)
                | Change::MemberRemoved(_)
                | Change::Trash(_)
                | Change::Key(_)
                | Change::Balance => {}
            }
        }
    }

    /// Records whether a node's daemon is responsive. A change queues the volumes and snapshots on that node.
    pub fn set_responsive(&mut self, state: &State, node: &NodeName, responsive: bool) {
        if responsive && !self.responsive.contains(node) {
            self.responsive.insert(node.clone());
            self.reviews.push_node(state, node, Priority::Routine);
        } else if !responsive && self.responsive.remove(node) {
            self.reviews.push_node(state, node, Priority::Urgent);
        }
    }

    /// Returns the nodes whose daemons are not responsive.
    pub fn silent_nodes(&self, state: &State) -> BTreeSet<NodeName> {
        state.nodes().keys().filter(|node| !self.responsive.contains(*node)).cloned().collect()
    }

    /// Returns true if a review is due. `now` is the running time of this leader.
    pub fn has_work(&self, now: Duration) -> bool {
        !self.reviews.is_empty()
            || self.wakeups.first().is_some_and(|(due, _)| *due <= now)
            || self.rekeys.is_due(now)
    }

    /// Runs the reviews that are due, and returns their decisions for
    /// [`Body::Schedule`](crate::Body::Schedule). Call it only when the previous batch is applied or lost.
    /// `reserved` is the pool space claimed by commands that are proposed and not applied yet.
    pub fn decide(
        &mut self,
        state: &State,
        now: Duration,
        reserved: BTreeMap<Placement, CommittedSpace>,
        random: &mut dyn Random,
    ) -> Vec<Decision> {
        self.decide_within(state, now, reserved, random, &|| 0)
    }

    /// Lets routine reviews wait, or go on. While a new leader admits its daemons, each admission would
    /// repeat the reviews of the node's volumes and snapshots.
    pub fn hold_routine(&mut self, holds: bool) {
        self.reviews.holds_routine = holds;
    }

    /// Same as [`Self::decide`], within the caller's time. `percent_spent` tells how much of it has passed.
    /// The first review is always run.
    pub fn decide_within(
        &mut self,
        state: &State,
        now: Duration,
        reserved: BTreeMap<Placement, CommittedSpace>,
        random: &mut dyn Random,
        percent_spent: &dyn Fn() -> usize,
    ) -> Vec<Decision> {
        for _ in 0..WAKEUPS_MAX {
            let Some((_, id)) = self.wakeups.first().filter(|(due, _)| *due <= now) else { break };
            self.reviews.push_urgent(state, [*id]);
            self.wakeups.pop_first();
        }
        self.outages
            .update(state, now)
            .for_each(|node| self.reviews.push_node(state, node, Priority::Routine));
        self.reviews.begin_round(state);
        let mut batch = Batch { reserved, ..Batch::default() };
        let mut decisions = Vec::new();
        for reviewed in 0..REVIEWS_MAX {
            let spent = (reviewed * SHARES / REVIEWS_MAX).max(decisions.len() * SHARES / DECISIONS_MAX);
            let timed = if reviewed == 0 { 0 } else { percent_spent().saturating_mul(SHARES) / 100 };
            let next = (timed < SHARES).then(|| self.reviews.pop(spent.max(timed)));
            let Some(id) = next.flatten() else { break };
            basalt_clock::mark!("dataset-reviewed");
            self.rekeys.note(state, id);
            let mut steps = self.review(state, id, now, &mut batch, random);
            groups::finish_review(state, id, &mut steps, &mut batch.groups);
            decisions.extend(Decision::new(state, id, steps));
            if decisions.len() == DECISIONS_MAX {
                break;
            }
        }
        let admitted = rebuilds::admit(state, &self.queue).take(DECISIONS_MAX - decisions.len());
        decisions.extend(admitted);
        let room = DECISIONS_MAX - decisions.len();
        decisions.extend(self.rekeys.admit(state, &self.responsive, now, room, random));
        self.wakeups.extend(decisions.iter().map(|decision| (now + RECHECK_DELAY, decision.id)));
        decisions
    }

    /// Queues the volumes that await more nodes, if this node's pools have changed. Most changes of a node
    /// are reports, which must not scan all volumes.
    fn note_pools(&mut self, state: &State, name: &NodeName) {
        let pools = || state.nodes.get(name).into_iter().flat_map(|node| node.lasting_pools());
        let known = self.lasting_pools.entry(name.clone()).or_default();
        if !pools().eq(known.iter().map(|(pool, spec)| (pool, spec))) {
            *known = pools().map(|(pool, spec)| (pool.clone(), spec.clone())).collect();
            self.reviews
                .push_routine(state.volumes().values().filter(|it| it.awaits_nodes()).map(|it| it.id));
        }
    }

    fn queue_unlisted(&mut self, state: &State, node: &NodeName) {
        for id in state.nodes.get(node).into_iter().flat_map(|node| node.observed.unlisted.keys()) {
            self.unlisted.entry(*id).or_default().insert(node.clone());
            self.reviews.push_urgent(state, [*id]);
        }
    }

    /// Returns the steps that adopt the replicas of a volume which only their nodes know. They precede all
    /// other steps, because the in-sync set cannot be verified without these replicas.
    fn adopt_unlisted(&mut self, state: &State, id: VolumeId, random: &mut dyn Random) -> Vec<Step> {
        let mut nodes = self.unlisted.remove(&id).unwrap_or_default();
        nodes.retain(|node| {
            state.nodes.get(node).is_some_and(|node| node.observed.unlisted.contains_key(&id))
        });
        let step = |node: &NodeName| Step::Unlisted {
            node: node.clone(),
            key: new_key(random),
            trash_id: new_id(random),
        };
        let steps = nodes.iter().filter(|node| state.unlisted(id, node).is_some()).map(step).collect();
        self.unlisted.extend((!nodes.is_empty()).then_some((id, nodes)));
        steps
    }

    fn review(
        &mut self,
        state: &State,
        id: VolumeId,
        now: Duration,
        batch: &mut Batch,
        random: &mut dyn Random,
    ) -> Vec<Step> {
        let mut notes = self.notes.remove(&id).unwrap_or_default();
        if let Some(due) = notes.timers.wakeup() {
            self.wakeups.remove(&(due, id));
        }
        for rebuild in notes.queued.drain(..) {
            self.queue.remove(&rebuild);
        }
        notes.timers.begin(now);
        let unlisted = self.adopt_unlisted(state, id, random);
        let steps = match state.data.replication(id) {
            _ if !unlisted.is_empty() => unlisted,
            _ if let Some(count) = state.volumes().get(&id).and_then(|it| state.raised_replicas(it)) => {
                vec![Step::Raise { count }]
            }
            None => start_replication(state, id, &mut notes.timers, random).into_iter().collect(),
            Some(replication) => {
                let (responsive, notes) = (&self.responsive, &mut notes);
                let iscsi = state.volumes().get(&id).is_some_and(|volume| volume.spec.iscsi);
                let size = state.volumes().get(&id).map_or(replication.served_size, |volume| volume.size);
                let count =
                    state.volumes().get(&id).map_or(replication.internal.copies, |it| it.spec.replicas);
                let service =
                    Service { block_size: replication.block_size, size, iscsi, is_single: count <= 1 };
                let mut review = Review {
                    state,
                    responsive,
                    outages: &self.outages,
                    id,
                    replication,
                    service,
                    batch,
                    notes,
                    turns: &mut self.turns,
                    random,
                    steps: Vec::new(),
                };
                match (state.volumes().get(&id), state.snapshots().get(&id)) {
                    (Some(volume), _) => review.volume(volume),
                    (None, Some(snapshot)) => review.snapshot(snapshot),
                    (None, None) => {}
                }
                review.steps
            }
        };
        self.wakeups.extend(notes.timers.wakeup().map(|due| (due, id)));
        self.queue.extend(notes.queued.iter().cloned());
        if !(notes.timers.is_idle() && notes.queued.is_empty() && steps.is_empty()) {
            self.notes.insert(id, notes);
        }
        steps
    }
}

/// Returns the step that turns an unreplicated volume or snapshot into a replicated one, with its data as the
/// first replica. A volume needs that when its replica count is raised or its pool is drained. A snapshot
/// follows its volume, or, if that is deleted, needs it for a drain.
fn start_replication(
    state: &State,
    id: VolumeId,
    timers: &mut Timers,
    random: &mut dyn Random,
) -> Option<Step> {
    if let Some(volume) = state.volumes().get(&id) {
        if state.needs_mirror(volume) && state.data.snapshots_to_take(volume).next().is_some() {
            timers.wake_in(RECHECK_DELAY);
        }
        let is_due = state.needs_mirror(volume) || groups::is_due_to_move(state, volume, timers);
        return (is_due && state.may_replicate(volume))
            .then(|| Step::Replicate(Links::fresh(new_key(random))));
    }
    let snapshot =
        state.snapshots().get(&id).filter(|snapshot| snapshot.taken_at.is_some() && !snapshot.is_going())?;
    if !state.volumes().contains_key(&snapshot.source) {
        let moves = state.nodes.is_drained(&snapshot.placement)
            && state.nodes.block_size(&snapshot.placement).is_some();
        return moves.then(|| Step::Replicate(Links::fresh(new_key(random))));
    }
    let source = state.data.replication(snapshot.source).filter(|source| source.block_size.is_some())?;
    Some(Step::Replicate(source.internal.links))
}
