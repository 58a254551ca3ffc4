//! The member's main loop: takes inputs, drives raft, applies commands and collects outputs.

use crate::api::{Config, Event, EventKind, Fatal, Now, Outputs, RequestError, Role, Start, Status};
use crate::entropy::Entropy;
use crate::founding::{Founder, first_state};
use crate::history::History;
use crate::keys::DataKeys;
use crate::pending::{PendingReads, Proposals};
use crate::running_time::Stopwatch;
use crate::scheduling::Scheduling;
use crate::sessions::Sessions;
use crate::slice::Slice;
use basalt_clock::{Instant, Random, SeededRandom, mark, planted};
use basalt_model::{Command, DiskId, FeatureLevel, Member as Listed, MemberId, Revision, State};
use basalt_raft::{
    Applied, Disk, Group, GroupConfig, GroupStatus, Log, LogConfig, LogError, Membership, PeerRefusal,
    Progress,
};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Most rounds of work in one call; the next call does the rest.
const ROUNDS_MAX: u32 = 64;
/// Most ticks that are caught up after a pause; further ones are skipped.
const TICKS_MAX: u32 = 3;
/// Most events that a member publishes in one turn unless it leads. It may replay or receive a whole log in
/// that turn, each event holds a whole object, and the allocator does not give the memory back.
const CATCH_UP_EVENTS_MAX: usize = 512;

/// One control-plane member. Call its inputs in any order, then [`Member::take_outputs`]: everything that
/// came in since the last call is made durable with one disk sync before anything goes out. Then call
/// [`Member::begin_snapshot`], or the log grows without bound, and [`Member::begin_install`], or a member
/// that is far behind never catches up.
#[derive(Debug)]
pub struct Member<D: Disk> {
    pub(crate) config: Config,
    pub(crate) group: Group<D>,
    pub(crate) state: State,
    /// State of the snapshot that the next round may install.
    pub(crate) offered: Option<State>,
    pub(crate) now: Now,
    pub(crate) random: Entropy,
    /// Random id of this process run, which tells its read contexts from those of an earlier run.
    pub(crate) run_id: u64,
    pub(crate) proposals: Proposals,
    pub(crate) pending_reads: PendingReads,
    pub(crate) sessions: Sessions,
    pub(crate) data_keys: DataKeys,
    pub(crate) stopwatch: Option<Stopwatch>,
    /// Set while this member is ready to lead.
    pub(crate) scheduling: Option<Scheduling>,
    pub(crate) history: History,
    pub(crate) outputs: Outputs,
    pub(crate) refused: Option<PeerRefusal>,
    /// Set while this member has an empty disk and is to create the cluster.
    pub(crate) founder: Option<Founder>,
    /// Ticks since the last raft message arrived.
    pub(crate) silent_ticks: u64,
    /// Time at which each member was heard last.
    pub(crate) heard: BTreeMap<MemberId, Instant>,
    pub(crate) opened: Instant,
    /// Members that peers have introduced while this member has not joined.
    pub(crate) introduced: BTreeMap<MemberId, Listed>,
    /// Members of unsupported releases that the log has named.
    pub(crate) too_old: BTreeSet<MemberId>,
    pub(crate) failed: Option<Fatal>,
    /// Ticks until the next announcement.
    pub(crate) announce_in: u64,
    /// Term in which this member leads and has applied all entries of earlier terms.
    ready_term: Option<u64>,
    /// Feature level of the last snapshot. A raise ends with a snapshot, so that no entry of the former level
    /// is replayed again.
    pub(crate) snapshot_level: FeatureLevel,
    last_tick: Instant,
    last_status: Option<Status>,
}

impl<D: Disk> Member<D> {
    /// Opens the member on its disk. `seed` makes identifiers and the election timeout; a real member takes
    /// it from the operating system's randomness, a simulation chooses it.
    pub fn open(mut config: Config, disk: D, now: Now, seed: u64) -> Result<Self, Fatal> {
        let mut random = SeededRandom::new(seed);
        let mut log = open_log(&config, disk, &mut random)?;
        config.member.disk = Some(log.identity().disk);
        let (state, founder) = prepare(&config, &mut log)?;
        let group_config = GroupConfig {
            member: config.member.id,
            seed: random.next_u64(),
            election_ticks: config.timing.election_ticks,
            election_spread_ticks: config.timing.election_spread_ticks,
            heartbeat_ticks: config.timing.heartbeat_ticks,
            chunk_bytes: config.limits.chunk_bytes,
            snapshot_entries: config.limits.snapshot_entries,
            snapshot_bytes: config.limits.snapshot_bytes,
        };
        let mut group = Group::new(group_config, log)?;
        if group.membership().voters == [config.member.id.get()] {
            group.campaign();
        }
        Ok(Self {
            history: History::new(state.revision(), config.limits.history),
            snapshot_level: state.level(),
            run_id: random.next_u64(),
            config,
            group,
            state,
            offered: None,
            now,
            random: Entropy::Seeded(random),
            proposals: Proposals::default(),
            pending_reads: PendingReads::default(),
            sessions: Sessions::default(),
            data_keys: DataKeys::default(),
            stopwatch: None,
            scheduling: None,
            outputs: Outputs::default(),
            refused: None,
            founder,
            silent_ticks: 0,
            heard: BTreeMap::new(),
            opened: now.monotonic,
            introduced: BTreeMap::new(),
            too_old: BTreeSet::new(),
            failed: None,
            announce_in: 0,
            ready_term: None,
            last_tick: now.monotonic,
            last_status: None,
        })
    }

    /// Takes ids and link keys from a cryptographic generator in place of the seed. Every real member needs
    /// one.
    pub fn use_entropy(&mut self, draw: fn() -> u64) {
        self.random = Entropy::System(draw);
    }

    /// Advances the clock. Call it at least once per [`Timing::tick`](crate::Timing::tick).
    pub fn tick(&mut self, now: Now) {
        self.now = now;
        let tick = self.config.timing.tick;
        let mut ticks = 0;
        while now.monotonic.since(self.last_tick) >= tick {
            if ticks == TICKS_MAX {
                mark!("ticks-skipped");
                self.sessions.skip(self.last_tick, now.monotonic);
                self.last_tick = now.monotonic;
                break;
            }
            self.last_tick += tick;
            ticks += 1;
            self.silent_ticks = self.silent_ticks.saturating_add(1);
            if !self.is_expelled() {
                self.group.tick();
            }
            self.tick_founding();
        }
        if ticks > 0 {
            self.tick_requests();
            self.tick_sessions();
            self.tick_measurements();
            self.tick_running_time();
            self.tick_scheduling();
            self.tick_cordons();
            self.tick_socket_keys();
            self.tick_announcements();
            self.tick_floor();
            self.reconcile_membership();
        }
    }

    /// Processes all inputs, and returns what is to be sent. After an error the member must not be used.
    pub fn take_outputs(&mut self) -> Result<Outputs, Fatal> {
        self.take_outputs_within(&|| Duration::ZERO)
    }

    /// Same as [`Self::take_outputs`], with a bounded turn. Committed entries, sessions and reviews each get
    /// one [`SLICE`](crate::SLICE) of `clock`, and at least one step. See also [`Self::has_work`].
    pub fn take_outputs_within(&mut self, clock: &dyn Fn() -> Duration) -> Result<Outputs, Fatal> {
        if let Some(fatal) = self.failed.take() {
            return Err(fatal);
        }
        let turn = Slice::begin(clock);
        for _ in 0..ROUNDS_MAX {
            self.ask_read_index();
            let (applied, progress) = (self.group.applied(), self.group.drive()?);
            let has_reads = !progress.reads.is_empty();
            self.take_progress(progress, &Slice::begin(clock))?;
            let busy = has_reads || self.group.applied() != applied;
            self.follow_leadership();
            let answered = self.answer_reads();
            self.reconcile_sessions(&Slice::begin(clock));
            self.schedule(&Slice::begin(clock));
            let is_done = !busy && !answered && self.pending_reads.fresh.is_empty() && !self.group.has_work();
            if is_done || turn.is_spent() {
                break;
            }
        }
        let status = self.status();
        if self.last_status.as_ref().is_none_or(|last| differs(last, &status)) {
            self.last_status = Some(status.clone());
            self.outputs.status = Some(status);
        }
        Ok(std::mem::take(&mut self.outputs))
    }

    /// Returns true if the last turn has left work that needs no further input.
    pub fn has_work(&self) -> bool {
        self.group.has_work()
            || !self.pending_reads.fresh.is_empty()
            || (self.ready_to_lead() && self.sessions.has_dirty())
            || self.has_reviews()
    }

    /// Applies what is committed, until the slice is spent.
    fn take_progress(
        &mut self,
        Progress { messages, is_installed, reads }: Progress,
        slice: &Slice<'_>,
    ) -> Result<(), Fatal> {
        match self.offered.take() {
            Some(state) if is_installed => self.install(state),
            refused => {
                assert!(!is_installed, "a snapshot was installed without its state");
                self.outputs.unused_states.extend(refused);
            }
        }
        while let Some(applied) = self.group.next_applied()? {
            match applied {
                Applied::Command { index, term, data } => self.apply(index, term, &data)?,
                Applied::Membership { index, .. } => {
                    self.state.advance(Revision(index));
                    self.publish(vec![Event { revision: Revision(index), kind: EventKind::Cluster }]);
                }
            }
            if slice.is_spent() {
                break;
            }
        }
        for (context, index) in reads {
            self.read_index_known(&context, index);
        }
        // Send after applying, so that messages are addressed to the disks in the updated member list.
        for (to, body) in messages {
            self.send_to(to, None, body);
        }
        Ok(())
    }

    /// Replaces the state by that of a snapshot.
    fn install(&mut self, state: State) {
        self.outputs.unused_states.push(std::mem::replace(&mut self.state, state));
        self.snapshot_level = self.state.level();
        self.fail_proposals(&RequestError::Uncertain);
        let revision = self.state.revision();
        self.history.restart(revision);
        self.publish(vec![Event { revision, kind: EventKind::Resync }]);
        if self.group.membership().voters == [self.config.member.id.get()] {
            // The sole voter of a new cluster need not wait for an election timeout.
            self.group.campaign();
        }
    }

    fn apply(&mut self, index: u64, term: u64, data: &[u8]) -> Result<(), Fatal> {
        let revision = Revision(index);
        if self.group.status().is_leader && term == self.group.status().term {
            self.ready_term = Some(term);
        }
        if data.is_empty() {
            self.state.advance(revision);
            return Ok(());
        }
        let command = Command::decode(data).map_err(|source| Fatal::Decode { index, source })?;
        let outcome = self.state.apply(revision, &command);
        if let Err(refusal) = &outcome.result {
            tracing::debug!(index, %refusal, "a command was refused");
        }
        let events = self.history.record(&self.state, revision, &outcome.changes);
        self.publish(events);
        self.note_changes(&outcome.changes);
        if let Some(scheduling) = &mut self.scheduling {
            scheduling.scheduler.note_changes(&self.state, &outcome.changes);
        }
        self.answer_applied(index, term, &outcome);
        Ok(())
    }

    fn publish(&mut self, events: Vec<Event>) {
        if planted!("watch-event-lost") && self.state.revision().0.is_multiple_of(7) {
            return;
        }
        self.outputs.events.extend(events);
        if self.outputs.events.len() > CATCH_UP_EVENTS_MAX && !self.ready_to_lead() {
            let gathered = &mut self.outputs.events;
            // The gap has the revision of the newest lost event, so every watcher that misses one sees it.
            let gap = gathered.len() - CATCH_UP_EVENTS_MAX / 2;
            gathered[gap].kind = EventKind::Resync;
            gathered.drain(..gap);
        }
    }

    /// Drops the leader-only state (scheduler, proposals and sessions) when leadership is lost.
    fn follow_leadership(&mut self) {
        let status = self.group.status();
        if !status.is_leader {
            self.ready_term = None;
        }
        if self.ready_term.is_some_and(|term| term != status.term) {
            self.ready_term = None;
        }
        if !self.ready_to_lead() {
            self.scheduling = None;
            self.data_keys = DataKeys::default();
        }
        if !status.is_leader || self.is_expelled() {
            if self.proposals.len() > 0 {
                self.fail_proposals(&RequestError::Uncertain);
            }
            if self.sessions.len() > 0 {
                self.end_sessions();
            }
        }
    }

    /// Returns true if this member leads a cluster that has reached the floor.
    pub(crate) fn ready_to_lead(&self) -> bool {
        self.leads() && self.has_reached_floor()
    }

    /// Returns true if this member leads and has applied all entries of earlier terms.
    pub(crate) fn leads(&self) -> bool {
        let status = self.group.status();
        status.is_leader && self.ready_term == Some(status.term) && !self.is_expelled()
    }

    /// Returns true if peers have permanently refused this member. It then serves nobody, whatever its raft
    /// role.
    pub(crate) fn is_expelled(&self) -> bool {
        self.refused.is_some_and(PeerRefusal::is_final)
    }

    /// Present status of the member.
    pub fn status(&self) -> Status {
        let GroupStatus {
            term,
            leader,
            is_leader,
            is_candidate,
            is_voter,
            is_member,
            committed,
            last,
            snapshot,
            ..
        } = self.group.status();
        let identity = self.group.log().identity();
        let role = match () {
            () if is_leader => Role::Leader,
            () if is_candidate => Role::Candidate,
            () if is_voter => Role::Follower,
            () if is_member => Role::Learner,
            () => Role::Waiting,
        };
        let (voters, silent) = if leader.is_none() { self.voters() } else { Default::default() };
        Status {
            id: identity.member,
            disk: identity.disk,
            cluster: identity.cluster,
            role,
            term,
            leader,
            committed,
            applied: self.group.applied(),
            last,
            snapshot,
            sessions: self.sessions.len(),
            refused: self.refused,
            founding: self.founding(),
            voters,
            silent,
        }
    }

    /// The state as far as this member has applied it; may be behind the leader's.
    pub fn state(&self) -> &State {
        &self.state
    }

    /// Members of the group, as far as this member has applied the log.
    pub fn membership(&self) -> Membership {
        self.group.membership()
    }
}

/// Returns true if the status has changed in more than its counters.
fn differs(old: &Status, new: &Status) -> bool {
    let key = |status: &Status| (status.role, status.term, status.leader, status.cluster, status.refused);
    key(old) != key(new) || old.founding != new.founding || old.silent != new.silent
}

/// Opens a member's log. An empty disk gets a random id.
pub(crate) fn open_log<D: Disk>(
    config: &Config,
    disk: D,
    random: &mut SeededRandom,
) -> Result<Log<D>, LogError> {
    let bits = (u128::from(random.next_u64()) << 64) | u128::from(random.next_u64());
    let log_config = LogConfig {
        member: config.member.id,
        new_disk: DiskId::from_random(bits),
        segment_bytes: config.limits.segment_bytes,
    };
    Log::open(disk, log_config)
}

/// Refuses a disk of another cluster, and bootstraps an empty disk at once if there are no peers. Returns the
/// state of the newest snapshot, and the founder if peers must be asked first.
fn prepare<D: Disk>(config: &Config, log: &mut Log<D>) -> Result<(State, Option<Founder>), Fatal> {
    let bound = log.identity().cluster;
    if let Start::Join { cluster: Some(expected) } = config.start
        && let Some(found) = bound
        && found != expected
    {
        return Err(Fatal::Log(LogError::OtherCluster { found, expected }));
    }
    if let Some((_, state)) = crate::snapshots::stored_state(log)? {
        return Ok((state, None));
    }
    let Some(founder) = Founder::new(config, bound) else { return Ok((State::new(), None)) };
    match founder.cluster_to_create_alone() {
        None => Ok((State::new(), Some(founder))),
        Some(cluster) => {
            log.bind_cluster(cluster)?;
            let state = first_state(cluster, config.initial_level);
            log.bootstrap(state.encode()?)?;
            mark!("bootstrapped-alone");
            Ok((state, None))
        }
    }
}
