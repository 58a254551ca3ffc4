//! Replica count and placement: chooses the replicas to retain, adds missing ones, and removes the others
//! once redundancy is restored.

use super::origins::size_in;
use super::target::missing_host;
use super::timers::{Condition, back_off};
use super::{RECHECK_DELAY, Review, Step};
use crate::compose::new_id;
use crate::data::{Lifecycle, Need, Replica, ReplicaPolicy, Stage, Volume, VolumeHealth};
use crate::ids::{Bytes, Epoch, NodeName, PoolName, RunningTime};
use crate::nodes::{Demand, NoFit, Node, Placement, Problem, ProblemReason, Selector};
use crate::placement::{Request, Spread};
use basalt_clock::planted;
use basalt_desired::{IntegrityReport, ReplicaRole};
use basalt_ids::ReplicaId;
use std::collections::BTreeSet;
use std::time::Duration;

/// Time that a node has to create a new replica before the replica is replaced.
const CREATION_TIMEOUT: Duration = Duration::from_secs(30);
/// Initial and longest back-off after a search that found no pool.
const SEARCH_BACK_OFF: (Duration, Duration) = (Duration::from_millis(250), Duration::from_secs(16));
/// Most searches for a pool in one batch, since each scans all pools. Further ones wait for a later batch.
const SEARCHES_MAX: u32 = 128;

/// Desired number, size and placement of the replicas of a volume or snapshot.
pub(super) struct Goal<'a> {
    pub(super) count: usize,
    pub(super) demand: Demand,
    pub(super) selector: &'a Selector,
    pub(super) spread_label: Option<&'a str>,
    pub(super) replace_after: RunningTime,
    /// True if creating a replica copies data, so that creation has no timeout.
    pub(super) copies_data: bool,
}

impl Review<'_> {
    pub(super) fn volume(&mut self, volume: &Volume) {
        let replication = self.replication;
        if self.state.keys.awaits_key(volume) {
            return;
        }
        self.report_doubt(volume);
        if replication.internal.stage == Stage::Verifying {
            return self.steps.extend(volume.verified_set().map(|_| Step::Verify));
        }
        let policy = &volume.spec.replica_policy;
        let goal = Goal {
            count: volume.spec.replicas.into(),
            demand: volume.demand(),
            selector: &volume.spec.selector,
            spread_label: policy.spread_label.as_deref(),
            replace_after: policy.replace_after.unwrap_or(self.state.repair_policy().replace_after),
            copies_data: (volume.restored_from.is_some() && !volume.provisioned)
                || self.state.origin_of(volume.id).is_some()
                || self.state.data.snapshots_of(volume.id).next().is_some(),
        };
        if replication.is_keyless() {
            return self.prepare_first_key();
        }
        let retained = self.retained(&goal);
        if volume.lifecycle != Lifecycle::Active && replication.target.is_none() {
            // A released volume gets a target only while its replicas need repair.
            if replication.can_serve() {
                self.remove(Replica::is_lost);
            }
            let stays = |replica: &Replica| replica.role.is_member() && retained.contains(&replica.id);
            if !self.steps.is_empty()
                || (retained.len() == goal.count && replication.replicas.iter().all(stays))
            {
                return;
            }
        }
        if self.choose_target(volume, &retained) {
            return;
        }
        if replication.internal.stage == Stage::Forming {
            if !retained.is_empty() {
                self.remove(|replica| !retained.contains(&replica.id));
            }
            if !goal.copies_data {
                self.place(&goal, &retained, None);
            }
            return;
        }
        let has_source = replication.serves(volume.epoch)
            && replication.block_size.is_some()
            && replication.target_replica().is_some_and(Replica::is_online);
        self.queue_rebuilds(volume, &goal, &retained, has_source);
        self.announce_replacement(&goal, &retained);
        // A volume that has just become replicated gets no new replica until its snapshots are replicated
        // too.
        if has_source && self.state.data.has_unmirrored_snapshot(volume.id) {
            self.notes.timers.wake_in(RECHECK_DELAY);
        } else if has_source {
            self.retire(volume.epoch, &goal, &retained);
            self.place(&goal, &retained, self.host_without_path(&retained));
        }
    }

    /// Reports for as long as a released volume waits for a person, because its state does not show that.
    fn report_doubt(&mut self, volume: &Volume) {
        let misplaced = self.replication.misplaced.as_ref();
        if volume.awaits_adoption() {
            let message = "its in-sync set is in doubt: adopt it and choose a replica, or delete it";
            self.report_misplaced(Some(Problem::new(ProblemReason::SetUnverified, message)));
        } else if misplaced.is_some_and(|it| it.reason == ProblemReason::SetUnverified) {
            self.report_misplaced(None);
        }
    }

    /// Returns the replicas to retain, at most `goal.count`. Lost, drained and overdue replicas are left out.
    /// So is a replica that would be the only one, on a write-back pool without consent to that.
    ///
    /// The best replica of each zone comes first. The ranking prefers, in this order: a healthy replica, one
    /// that no rebalance moves away, a pool with room, the node of the volume's pod, for an only replica a
    /// node with few volumes of its spread group, an in-sync replica, one that is not leaving, a node with
    /// the needed listeners, and the target.
    pub(super) fn retained(&mut self, goal: &Goal<'_>) -> Vec<ReplicaId> {
        let (state, replication) = (self.state, self.replication);
        let stays = |replica: &&Replica| {
            let is_pinned = replica.role.is_member() && state.is_pinned(self.id, &replica.placement);
            (is_pinned || !(self.is_overdue(replica, goal) || state.nodes.is_drained(&replica.placement)))
                && !replica.is_lost()
                && (goal.count > 1 || !state.nodes.bars_single_replicas(&replica.placement))
        };
        let mut ranked: Vec<&Replica> = replication.replicas.iter().filter(stays).collect();
        // A move outlasts an absence of its destination, until that is overdue. The old replica stays in sync
        // meanwhile, because the retained ones do not give full redundancy. A destination that is online
        // would give it, and so must be healthy.
        let moving = (state.moving_replicas(self.id))
            .filter(|(_, new)| new.role != ReplicaRole::Leaving && !state.nodes.distrusts(&new.placement));
        let (old, new) = moving.map(|(old, new)| (old.id, new.id)).unzip();
        ranked.sort_by_key(|replica| {
            let is_unhealthy = matches!(replica.health, VolumeHealth::Unavailable { .. })
                || state.counts_as_down(replica.node())
                || (goal.count == 1 && state.nodes.refuses_single_replicas(&replica.placement))
                || !self.has_writable_pool(replica);
            let standby = Some(replica.id) != replication.target;
            (
                is_unhealthy && (Some(replica.id) != new || replica.is_online()),
                Some(replica.id) == old,
                goal.count > 1 && replica.is_full(),
                (goal.count > 1 && state.pools().is_under_pressure(&replica.placement))
                    .then(|| state.room(&replica.placement).is_some_and(|room| room.near_full)),
                !self.is_local(replica),
                (goal.count == 1).then(|| self.crowd().on(replica.node())),
                !replica.role.is_member(),
                replica.role == ReplicaRole::Leaving,
                !self.has_listeners(replica),
                standby,
            )
        });
        let mut zones = BTreeSet::new();
        let (first, others): (Vec<&Replica>, Vec<_>) = ranked
            .into_iter()
            .partition(|replica| zones.insert(state.nodes.zone(&replica.placement, goal.spread_label)));
        first.into_iter().chain(others).take(goal.count).map(|replica| replica.id).collect()
    }

    /// Returns true if a replica has been unusable for so long that it is to be replaced.
    fn is_overdue(&mut self, replica: &Replica, goal: &Goal<'_>) -> bool {
        let timeout = Duration::from_millis(goal.replace_after.0);
        let usable = match replica.role.is_member() {
            true => self.has_writable_pool(replica) && replica.size() >= goal.demand.size,
            false => self.has_room(replica, goal.demand) && replica.size() >= self.replication.served_size,
        };
        let (unusable, failing) = (Condition::Unusable(replica.id), Condition::Failing(replica.id));
        let timers = &mut self.notes.timers;
        match replica.health {
            VolumeHealth::Online if !replica.role.is_member() && replica.is_full() => true,
            // A new replica would lack the key too.
            _ if usable && replica.health.is_locked() => false,
            VolumeHealth::Creating => {
                !goal.copies_data && timers.lasted(unusable, timeout.max(CREATION_TIMEOUT))
            }
            VolumeHealth::Online if usable => {
                // A failure from before the replica came back counts only once a rebuild has been tried
                // again.
                let tried = replica.role == ReplicaRole::Rebuilding || timers.held(&failing);
                replica.failure.is_some() && tried && timers.lasted(failing, timeout)
            }
            _ if replica.internal.provisioned => {
                timers.lasted(unusable, timeout) && !self.outage_delays(replica, goal)
            }
            _ => timers.lasted(unusable, timeout.min(CREATION_TIMEOUT)),
        }
    }

    /// Removes the replicas that are not retained, once the retained ones are in sync and have persisted that
    /// set. An in-sync replica is first marked as leaving, so that the mirror drops it. A lost replica does
    /// not wait for redundancy, which frees its node for a new one.
    fn retire(&mut self, epoch: Epoch, goal: &Goal<'_>, retained: &[ReplicaId]) {
        let replication = self.replication;
        let is_early = match self.state.policies.running_move(self.id) {
            Some(_) if planted!("failover-move-drops-source-early") => true,
            _ => planted!("failover-copy-deleted-early"),
        };
        let is_redundant = self.is_fully_redundant(goal, retained) || is_early;
        let making_way =
            replication.replicas.iter().find(|replica| self.makes_way(replica, goal.count)).map(|one| one.id);
        let making_way = making_way.or_else(|| self.blocking_replica(goal, retained));
        let is_surplus = |replica: &Replica| {
            (is_redundant && !retained.contains(&replica.id)) || making_way == Some(replica.id)
        };
        for member in replication.members() {
            let leaves = is_surplus(member) && Some(member.id) != replication.target;
            self.set_role(member, if leaves { ReplicaRole::Leaving } else { ReplicaRole::InSync });
        }
        if replication.is_set_stable(epoch) {
            // At the limit of replicas per volume, the stalest one is removed to free a slot. One that is
            // being rebuilt stays: it may be about to restore redundancy.
            let at_limit =
                replication.replicas.len() >= ReplicaId::PER_VOLUME_MAX && retained.len() < goal.count;
            let stale = |replica: &&Replica| {
                at_limit && replica.role == ReplicaRole::OutOfSync && !retained.contains(&replica.id)
            };
            let oldest =
                replication.replicas.iter().filter(stale).min_by_key(|replica| replica.in_sync_until);
            self.remove(|replica| {
                is_surplus(replica) || replica.is_lost() || oldest.is_some_and(|old| old.id == replica.id)
            });
        }
    }

    /// Returns a problem if the target cannot leave a replica that is not retained, because a host has no
    /// path to any successor.
    fn host_without_path(&self, retained: &[ReplicaId]) -> Option<Problem> {
        let target = self.replication.target_replica().filter(|target| !retained.contains(&target.id))?;
        let stays = self.successors().filter(|member| retained.contains(&member.id));
        let (host, to) = stays.map(|member| Some((missing_host(target, member)?, member.node()))).min()??;
        let message =
            format!("the target stays on node {} until host {host} connects to node {to} too", target.node());
        Some(Problem::new(ProblemReason::HostLacksPath, message))
    }

    /// Adds a replica if one is missing, two share a zone, or a pool is nearly full. Reports why none can be
    /// added, or else reports `other`, or a replacement that an outage delays.
    pub(super) fn place(&mut self, goal: &Goal<'_>, retained: &[ReplicaId], other: Option<Problem>) {
        let (state, replication) = (self.state, self.replication);
        let other = other.or_else(|| self.delayed_replacement(goal));
        let mut kept = replication.replicas.iter().filter(|replica| retained.contains(&replica.id));
        let spread =
            Spread::of(&state.nodes, goal.spread_label, kept.clone().map(|replica| &replica.placement));
        // The default zone label applies only if all retained pools have it.
        let zoned = goal.spread_label.is_some()
            || kept.all(|replica| state.nodes.zone(&replica.placement, None).is_some());
        let label = goal.spread_label.unwrap_or(ReplicaPolicy::ZONE_LABEL);
        let missing = retained.len() < goal.count;
        let shared = zoned && spread.zones() < retained.len();
        let is_steady = !missing && other.is_none() && replication.replicas.len() == retained.len();
        // Writes may be waiting for this replacement, so nothing delays it.
        if let Some(starved) = self.unreplaced_replica(goal, retained).filter(|_| is_steady) {
            return self.add_successor(goal, starved);
        }
        if let Some(to_move) = self.replica_to_move(goal, retained).filter(|_| is_steady) {
            return self.relieve(goal, retained, to_move);
        }
        if is_steady && (self.add_local_replica(goal, retained) || self.separate_replica(goal, retained)) {
            return;
        }
        if !missing && !shared {
            self.notes.failed_searches = 0;
            return self.report_misplaced(other);
        }
        if !missing && self.zones(label) <= spread.zones() {
            // Skip the search: in a cluster with too few zones it would fail for every volume, permanently.
            self.notes.timers.wake_in(SEARCH_BACK_OFF.1);
            return self.report_misplaced(other.or_else(|| Some(zone_shared(label))));
        }
        if replication.replicas.len() >= ReplicaId::PER_VOLUME_MAX || !self.may_search() {
            return;
        }
        let (service, found) = (self.service, self.search(goal, &spread, |_, _| true));
        // A replica in a new zone is no improvement if its node lacks the listeners that the hosts need.
        let is_improvement =
            |to: &Placement| spread.is_new(&state.nodes, to) && service.is_offered_by(&state.nodes, &to.node);
        let problem = match found {
            Ok(placement) if missing || is_improvement(&placement) => {
                return self.add_with_data(placement, goal);
            }
            Err(_) if missing && self.awaits_own_node(goal) => {
                self.search_failed();
                return self.report_misplaced(other);
            }
            Err(no_fit) if missing => {
                let remedy = self.blocked_node_advice().unwrap_or_default();
                Problem::new(
                    ProblemReason::NoPoolFits,
                    format!("a replica is needed on another node, and {no_fit}{remedy}"),
                )
            }
            _ => zone_shared(label),
        };
        self.search_failed();
        self.report_misplaced(Some(problem));
    }

    /// Searches for a pool for a new replica, among those that `open` accepts on nodes without a replica of
    /// the volume.
    pub(super) fn search(
        &mut self,
        goal: &Goal<'_>,
        spread: &Spread<'_>,
        open: impl Fn(&NodeName, &PoolName) -> bool,
    ) -> Result<Placement, NoFit> {
        let (state, id) = (self.state, self.id);
        let is_open = |node: &NodeName, pool: &PoolName| !state.has_copy(node, id) && open(node, pool);
        self.search_on(state.nodes().values(), goal, spread, is_open)
    }

    /// Searches among the pools of these nodes that `open` accepts.
    pub(super) fn search_on<'n>(
        &mut self,
        nodes: impl IntoIterator<Item = &'n Node>,
        goal: &Goal<'_>,
        spread: &Spread<'_>,
        open: impl Fn(&NodeName, &PoolName) -> bool,
    ) -> Result<Placement, NoFit> {
        let (state, id) = (self.state, self.id);
        let (size, origin, planned_copies) =
            (state.pools().copy_size(id), self.origin(), &self.batch.planned_copies);
        let request = Request {
            selector: &Selector { node: None, ..goal.selector.clone() },
            demand: self.demand_with_snapshots(goal),
            claimed: &|pool| state.data.claimed_by_snapshots(id, pool),
            reserved: &self.batch.reserved,
            arrivals: self.batch.arrivals.get_or_insert_with(|| state.pools().arrivals()),
            spread: &spread.clone().avoiding(state.data.crowd_of(id, &self.batch.groups)),
            service: self.service,
            size: &|pool| size_in(size, origin, planned_copies, pool),
            displaces_bases: false,
            replicas: 1 + state.data.snapshot_ids_of(id).count(),
        };
        request.place_on(state.pools(), nodes, open)
    }

    /// Returns the space demand of a new replica together with the snapshots that follow it.
    pub(super) fn demand_with_snapshots(&self, goal: &Goal<'_>) -> Demand {
        let footprints = self.state.data.snapshots_of(self.id).map(|snapshot| snapshot.footprint.0);
        Demand { size: Bytes(footprints.fold(goal.demand.size.0, u64::saturating_add)), ..goal.demand }
    }

    /// Adds a replica in the pool that a search has found. Its data counts in the later searches of this
    /// batch.
    pub(super) fn add_with_data(&mut self, placement: Placement, goal: &Goal<'_>) {
        let size = size_in(
            self.state.pools().copy_size(self.id),
            self.origin(),
            &self.batch.planned_copies,
            &placement,
        );
        let (data, origin) = (size.least, self.copy_origin_to(&placement, size));
        self.batch
            .planned_copies
            .extend(self.state.data.snapshots_of(self.id).map(|snapshot| (snapshot.id, placement.clone())));
        if let Some(arrivals) = &mut self.batch.arrivals {
            let arriving = arrivals.entry(placement.clone()).or_default();
            arriving.0 = arriving.0.saturating_add(data.0);
        }
        let claimed = self.state.data.claimed_by_snapshots(self.id, &placement);
        self.add(placement, self.demand_with_snapshots(goal).without(claimed));
        self.steps.extend(origin);
    }

    /// Returns advice if a live node cannot take a replica because the tombstone of its previous one is stuck
    /// on an abandoned pool.
    pub(super) fn blocked_node_advice(&self) -> Option<String> {
        self.state.dropped.of(self.id).find_map(|(name, dropped)| {
            let pool = &dropped.tombstone.pool;
            let is_blocked = self.state.nodes.is_live(name) && self.state.nodes.get(name)?.is_lost(pool);
            is_blocked.then(|| format!("; take the abandoned pool {pool} out of spec.pools of node {name}"))
        })
    }

    /// Returns the number of zones in the cluster.
    fn zones(&mut self, label: &str) -> usize {
        let pools = self.state.nodes().values().flat_map(|node| node.spec.pools.values());
        let count = || pools.map(|pool| pool.labels.get(label)).collect::<BTreeSet<_>>().len();
        *self.batch.zones.entry(label.to_owned()).or_insert_with(count)
    }

    /// Returns true if the back-off has expired and the batch is within its limit of searches.
    pub(super) fn may_search(&mut self) -> bool {
        if self.notes.failed_searches > 0 && !self.back_off_expired() {
            return false;
        }
        self.batch.searches += 1;
        if self.batch.searches > SEARCHES_MAX {
            self.notes.timers.wake_in(RECHECK_DELAY);
        }
        self.batch.searches <= SEARCHES_MAX
    }

    pub(super) fn search_failed(&mut self) {
        self.notes.failed_searches = self.notes.failed_searches.saturating_add(1);
        self.back_off_expired();
    }

    fn back_off_expired(&mut self) -> bool {
        let failures = self.notes.failed_searches;
        self.notes
            .timers
            .lasted(Condition::Search(failures), back_off(SEARCH_BACK_OFF.0, failures - 1, SEARCH_BACK_OFF.1))
    }

    pub(super) fn add(&mut self, placement: Placement, demand: Demand) {
        self.notes.failed_searches = 0;
        self.batch
            .reserved
            .entry(placement.clone())
            .or_default()
            .add(self.state.pools().claim_of(&placement, demand));
        self.steps.push(Step::Add { placement });
    }

    /// Removes the replicas that `is_surplus` selects, except those whose removal is not safe yet. For a
    /// snapshot, [`Self::remove_copies`] first decides which holders stay for a repair.
    ///
    /// A volume's replica that may have the only good copy of a block goes to the trash. So does each intact
    /// one while the volume has bad blocks: a disk may yet give a block that was not copied.
    pub(super) fn remove(&mut self, is_surplus: impl Fn(&Replica) -> bool) {
        let (state, id, replicas) = (self.state, self.id, &self.replication.replicas);
        let is_volume = state.volumes().contains_key(&id);
        let is_bad = |replica: &Replica| replica.view(None).integrity().is_some_and(|it| it.bad > 0);
        let saves = is_volume && replicas.iter().any(is_bad) && !planted!("mixed-damaged-source-deleted");
        for replica in replicas.iter().filter(|it| is_surplus(it) && state.may_remove(id, it.id)) {
            let is_needed = self.may_have_only_good_block(replica, &is_surplus);
            let is_useful = replica.is_intact() || (is_needed && replica.in_sync_until.is_some());
            let trash_id = (saves && is_useful).then(|| new_id(self.random));
            self.steps.push(Step::Remove { replica: replica.id, trash_id });
            // Its node can take a replica again, so the next search need not back off for long.
            self.notes.failed_searches = self.notes.failed_searches.min(1);
        }
    }

    /// Returns true if a member has bad blocks, and none that stays is known to have all good ones of `copy`.
    pub(super) fn may_have_only_good_block(
        &self,
        copy: &Replica,
        is_surplus: impl Fn(&Replica) -> bool,
    ) -> bool {
        let staying = self.replication.members().filter(|it| !is_surplus(it) && self.is_available(it));
        !copy.is_lost()
            && !planted!("rot-only-good-copy-deleted")
            && self.replication.members().filter_map(counted).any(|report| report.bad > 0)
            && !staying.filter_map(counted).any(|report| covers(report, copy))
    }

    pub(super) fn set_role(&mut self, replica: &Replica, role: ReplicaRole) {
        if replica.role != role {
            self.steps.push(Step::Role { replica: replica.id, role });
        }
    }

    pub(super) fn report_misplaced(&mut self, problem: Option<Problem>) {
        if problem != self.replication.misplaced {
            self.steps.push(Step::Misplaced(problem));
        }
    }

    /// Returns true if the retained replicas alone give full redundancy.
    pub(super) fn is_fully_redundant(&self, goal: &Goal<'_>, retained: &[ReplicaId]) -> bool {
        self.replication.suffices(Need::Redundancy(goal.count), |member| {
            retained.contains(&member.id)
                && self.is_available(member)
                && member.failure.is_none()
                && !self.state.counts_as_down(member.node())
        })
    }

    /// Returns true if a replica is online and its daemon is responsive.
    pub(super) fn is_available(&self, replica: &Replica) -> bool {
        replica.is_online() && self.responsive.contains(replica.node())
    }

    /// Returns true if a replica's pool is online and writable.
    pub(super) fn has_writable_pool(&self, replica: &Replica) -> bool {
        self.state.nodes.get(replica.node()).is_some_and(|node| node.has_online(&replica.placement.pool))
    }
}

/// Returns the last report of a replica's bad blocks. A new replica shows none until it has counted them.
fn counted(copy: &Replica) -> Option<&IntegrityReport> {
    copy.view(None).integrity().filter(|report| report.unverified.is_some() || report.bad > 0)
}

/// Returns true if each bad block of a report is bad in `copy` too. Beyond the listed offsets, counts decide.
fn covers(report: &IntegrityReport, copy: &Replica) -> bool {
    let Some(own) = counted(copy) else { return report.bad == 0 };
    let listed_until = own.bad_offsets.last().filter(|_| own.bad > own.bad_offsets.len() as u64);
    let is_bad = |at: &u64| own.bad_offsets.contains(at) || listed_until.is_some_and(|last| at > last);
    report.bad <= own.bad && report.bad_offsets.iter().all(is_bad)
}

fn zone_shared(label: &str) -> Problem {
    let message = format!("replicas share a zone: no pool with another value of label {label} can take one");
    Problem::new(ProblemReason::ZoneShared, message)
}
