//! One member of the raft group: drives the raft library's `RawNode` through its ready cycle.

use crate::convert::{
    entry_from_raft, membership_from_raft, message_from_raft, message_to_raft, metadata_to_raft,
};
use crate::disk::Disk;
use crate::error::LogError;
use crate::log::{Log, PendingSnapshot, ReceivedSnapshot, Snapshot, WrittenSnapshot};
use crate::membership::MembershipChange;
use crate::message::{Membership, PeerBody, RaftMessage, SnapshotAck, SnapshotChunk};
use crate::transfer::{self, Outcome, Receiver, Sender, Source};
use basalt_clock::{Random, SeededRandom, mark, planted};
use basalt_model::MemberId;
use raft::eraftpb::{Entry, EntryType, Message, MessageType};
use raft::{Config, RawNode, ReadOnlyOption, SnapshotStatus, StateRole};
use std::collections::{BTreeMap, VecDeque};

/// Settings of a member's part in the group.
#[derive(Debug, Clone)]
pub struct GroupConfig {
    /// Id of the member.
    pub member: MemberId,
    /// Seed of the election timeouts.
    pub seed: u64,
    /// Minimum election timeout, in ticks.
    pub election_ticks: u32,
    /// Most additional ticks of an election timeout, chosen at random.
    pub election_spread_ticks: u32,
    /// Ticks between the leader's heartbeats.
    pub heartbeat_ticks: u32,
    /// Size of one chunk of a snapshot transfer.
    pub chunk_bytes: usize,
    /// Entries after which a snapshot is wanted, unless the last one is larger than `snapshot_bytes`.
    pub snapshot_entries: u64,
    /// Bytes of entries after which a snapshot is wanted; the size of the last one, if that is larger.
    pub snapshot_bytes: u64,
}

/// Bytes of entries in one message.
const MESSAGE_BYTES: u64 = 1 << 20;
/// Messages with entries under way to one member.
const MESSAGES_IN_FLIGHT: usize = 64;
/// Bytes of entries that are proposed and not committed.
const UNCOMMITTED_BYTES: u64 = 64 << 20;
/// Bytes of committed entries that one round takes from the raft library.
const COMMITTED_BYTES: u64 = 1 << 20;

/// Reason why a proposal was rejected. Nothing was done.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// Another member leads, or none.
    #[error("this member does not lead")]
    NotLeader,
    /// The leader is busy: too much is uncommitted, or the leadership is being transferred.
    #[error("the leader is busy")]
    Busy,
}

/// Committed entry to apply.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Applied {
    /// An entry with a command; empty for a new leader's first entry.
    Command {
        /// Index of the entry.
        index: u64,
        /// Term of the entry.
        term: u64,
        /// The command.
        data: Vec<u8>,
    },
    /// The membership changed (or a change of it was refused when it was proposed).
    Membership {
        /// Index of the entry.
        index: u64,
        /// The membership from now on.
        membership: Membership,
    },
}

/// Results of a round of work.
#[derive(Debug, Default)]
pub struct Progress {
    /// Messages to send, by receiver.
    pub messages: Vec<(MemberId, PeerBody)>,
    /// True if the state is to be replaced by that of [`Group::found`] or [`Group::finish_install`].
    pub is_installed: bool,
    /// Reads that may be answered once `index` is applied: context, index.
    pub reads: Vec<(Vec<u8>, u64)>,
}

/// Status of a member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GroupStatus {
    /// The term.
    pub term: u64,
    /// The leader, when one is known.
    pub leader: Option<MemberId>,
    /// True while this member leads.
    pub is_leader: bool,
    /// True while this member campaigns.
    pub is_candidate: bool,
    /// True while this member votes.
    pub is_voter: bool,
    /// True while this member is a voter or learner.
    pub is_member: bool,
    /// The last committed index.
    pub committed: u64,
    /// The last index in the log.
    pub last: u64,
    /// The first index in the log.
    pub first: u64,
    /// The index of the newest snapshot; 0 without one.
    pub snapshot: u64,
}

/// Progress of another member, as the leader knows it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MemberProgress {
    /// The member.
    pub member: MemberId,
    /// The last entry that it is known to hold.
    pub matched: u64,
    /// True when the member was heard within the last election timeout.
    pub active: bool,
}

/// One member of the group.
pub struct Group<D: Disk> {
    config: GroupConfig,
    node: RawNode<Log<D>>,
    random: SeededRandom,
    /// The election timeout of a term, drawn from the seed: (term, ticks).
    timeout: (u64, usize),
    /// The last index that was handed out to be applied, and its term.
    applied: (u64, u64),
    /// Index of the newest snapshot that was begun or installed.
    last_snapshot: u64,
    /// True while a snapshot is in progress.
    is_saving: bool,
    senders: BTreeMap<u64, Sender>,
    receiver: Receiver<D::File>,
    /// First snapshot of a new group, until the next round installs it.
    first: Option<Snapshot>,
    /// Committed entries that have yet to be applied.
    unapplied: VecDeque<Entry>,
    outbox: Vec<(MemberId, PeerBody)>,
}

impl<D: Disk> Group<D> {
    /// Starts a member on its log. Its state is that of [`Log::snapshot`]; what follows comes out of
    /// [`Group::next_applied`].
    pub fn new(config: GroupConfig, log: Log<D>) -> Result<Self, LogError> {
        let applied = log.snapshot().map_or((0, 0), |snapshot| (snapshot.index, snapshot.term));
        let election = config.election_ticks as usize;
        let raft_config = Config {
            id: config.member.get(),
            election_tick: election,
            min_election_tick: election,
            max_election_tick: election + config.election_spread_ticks as usize + 1,
            heartbeat_tick: config.heartbeat_ticks as usize,
            applied: applied.0,
            max_size_per_msg: MESSAGE_BYTES,
            max_inflight_msgs: MESSAGES_IN_FLIGHT,
            check_quorum: true,
            pre_vote: true,
            read_only_option: ReadOnlyOption::Safe,
            max_uncommitted_size: UNCOMMITTED_BYTES,
            max_committed_size_per_ready: COMMITTED_BYTES,
            ..Config::default()
        };
        let node = RawNode::new(&raft_config, log, &crate::trace::logger())?;
        let random = SeededRandom::new(config.seed);
        let mut group = Self {
            config,
            node,
            random,
            timeout: (u64::MAX, election),
            applied,
            last_snapshot: applied.0,
            is_saving: false,
            senders: BTreeMap::new(),
            receiver: Receiver::Idle,
            first: None,
            unapplied: VecDeque::new(),
            outbox: Vec::new(),
        };
        group.pin_timeout();
        Ok(group)
    }

    /// The log.
    pub fn log(&self) -> &Log<D> {
        self.node.store()
    }

    /// The log, to bind it to a cluster.
    pub fn log_mut(&mut self) -> &mut Log<D> {
        self.node.mut_store()
    }

    /// Overrides the library's election timeout, which comes from the thread's generator, with one from the
    /// seed. Each term draws a new one, so that two members with equal timeouts do not split votes for ever.
    fn pin_timeout(&mut self) {
        let term = self.node.raft.term;
        if self.timeout.0 != term {
            let extra = self.random.below(u64::from(self.config.election_spread_ticks) + 1);
            let ticks = u64::from(self.config.election_ticks) + extra;
            self.timeout = (term, usize::try_from(ticks).unwrap_or(usize::MAX));
        }
        self.node.raft.set_randomized_election_timeout(self.timeout.1);
    }

    /// One tick passed.
    pub fn tick(&mut self) {
        self.pin_timeout();
        self.node.tick();
        let waiting = self.receiver.keep_alive(self.node.raft.term);
        self.outbox.extend(waiting.map(|(to, ack)| (to, PeerBody::SnapshotAck(ack))));
        let mut ended = Vec::new();
        for (&to, sender) in &mut self.senders {
            match sender.tick() {
                Some(outcome) => ended.push((to, outcome)),
                None => queue_chunks(&mut self.outbox, self.node.mut_store(), to, sender),
            }
        }
        for (to, outcome) in ended {
            self.end_transfer(to, outcome);
        }
    }

    /// Takes a raft message of another member.
    pub fn step(&mut self, from: MemberId, message: RaftMessage) {
        let message = message_to_raft(from, self.config.member, message);
        self.step_library(message);
    }

    fn step_library(&mut self, message: Message) {
        if let Err(error) = self.node.step(message) {
            tracing::debug!(%error, "the raft library ignored a message");
        }
    }

    /// Handles a chunk of a snapshot.
    pub fn snapshot_chunk(&mut self, from: MemberId, chunk: SnapshotChunk) -> Result<(), LogError> {
        let term = self.node.raft.term;
        if chunk.term < term || !transfer::names(&chunk.membership, self.config.member.get()) {
            return Ok(());
        }
        let ack = match chunk.index <= self.node.raft.raft_log.committed {
            true => Some(Source::of(from, &chunk).final_ack(term)),
            false => self.receiver.receive(self.node.mut_store(), from, term, chunk)?,
        };
        self.outbox.extend(ack.map(|ack| (from, PeerBody::SnapshotAck(ack))));
        Ok(())
    }

    /// Hands out a snapshot that has arrived whole. The caller loads it, and calls [`Group::finish_install`].
    pub fn begin_install(&mut self) -> Option<ReceivedSnapshot<D::File>> {
        self.receiver.take_complete()
    }

    /// Offers the loaded snapshot to the raft library. The next [`Group::drive`] says whether it was
    /// installed: the log may have caught up meanwhile, or another member may lead.
    pub fn finish_install(&mut self, written: WrittenSnapshot) {
        let Receiver::Loading(source) = self.receiver else { panic!("no snapshot is being loaded") };
        self.outbox.push((source.from, PeerBody::SnapshotAck(source.final_ack(self.node.raft.term))));
        let mut message = Message::default();
        message.set_msg_type(MessageType::MsgSnapshot);
        (message.from, message.to, message.term) = (source.from.get(), self.config.member.get(), source.term);
        message.set_snapshot(metadata_to_raft(written.0.index, written.0.term, &written.0.membership));
        self.receiver = Receiver::Offered(written);
        self.step_library(message);
    }

    /// Handles the acknowledgement of a chunk.
    pub fn snapshot_ack(&mut self, from: MemberId, ack: SnapshotAck) {
        let Some(sender) = self.senders.get_mut(&from.get()) else { return };
        match sender.acknowledge(ack) {
            Some(outcome) => self.end_transfer(from.get(), outcome),
            None => queue_chunks(&mut self.outbox, self.node.mut_store(), from.get(), sender),
        }
    }

    fn end_transfer(&mut self, to: u64, outcome: Outcome) {
        self.senders.remove(&to);
        let status = match outcome {
            Outcome::Finished => SnapshotStatus::Finish,
            Outcome::Failed => SnapshotStatus::Failure,
        };
        self.node.report_snapshot(to, status);
    }

    /// Proposes a command; returns the index that it has if it is committed in the present term.
    pub fn propose(&mut self, data: Vec<u8>) -> Result<u64, ProposeError> {
        self.check_leader()?;
        self.node.propose(Vec::new(), data).map_err(|_| ProposeError::Busy)?;
        Ok(self.node.raft.raft_log.last_index())
    }

    /// Proposes a change of membership; ignored while another one is under way.
    pub fn propose_membership(&mut self, change: &MembershipChange) -> Result<(), ProposeError> {
        self.check_leader()?;
        if self.node.raft.has_pending_conf() {
            return Err(ProposeError::Busy);
        }
        let context = serde_json::to_vec(change).map_err(|_| ProposeError::Busy)?;
        self.node.propose_conf_change(context, change.to_raft()).map_err(|_| ProposeError::Busy)
    }

    fn check_leader(&self) -> Result<(), ProposeError> {
        if self.node.raft.state == StateRole::Leader { Ok(()) } else { Err(ProposeError::NotLeader) }
    }

    /// Asks for a read index. `context` must never be used twice; the answer may never come.
    pub fn read_index(&mut self, context: Vec<u8>) {
        self.node.read_index(context);
    }

    /// Asks this leader to hand over to another voter.
    pub fn transfer_leader(&mut self, to: MemberId) {
        self.node.transfer_leader(to.get());
    }

    /// Starts an election at once. For a sole voter, which need not wait for a timeout.
    pub fn campaign(&mut self) {
        if let Err(error) = self.node.campaign() {
            tracing::debug!(%error, "cannot campaign");
        }
    }

    /// Makes this member, which has an empty log, the first voter of a new group whose state is `data`. Takes
    /// effect with the next [`Group::drive`], as a snapshot that arrived would: index and term 1 stand for
    /// the bootstrap.
    pub fn found(&mut self, data: Vec<u8>) {
        assert!(self.log().is_blank(), "a group is founded on an empty log");
        let membership = Membership { voters: vec![self.config.member.get()], ..Membership::default() };
        let snapshot = Snapshot { index: 1, term: 1, membership, data: data.into() };
        let metadata = metadata_to_raft(snapshot.index, snapshot.term, &snapshot.membership);
        self.first = Some(snapshot);
        let term = self.node.raft.term.max(1);
        self.node.raft.become_follower(term, raft::INVALID_ID);
        let restored = self.node.raft.restore(metadata);
        assert!(restored, "an empty log takes the first snapshot");
    }

    /// Runs the ready cycle: persists entries, and returns what is to be sent. All inputs since the last call
    /// share one disk sync. The caller then takes committed entries from [`Group::next_applied`], as many as
    /// it has time for.
    pub fn drive(&mut self) -> Result<Progress, LogError> {
        let mut progress = Progress::default();
        // While entries wait, the library hands out as few further ones as it can.
        let bytes = if self.unapplied.is_empty() { COMMITTED_BYTES } else { 0 };
        self.node.raft.set_max_committed_size_per_ready(bytes);
        while self.node.has_ready() {
            self.drive_ready(&mut progress)?;
            if !self.unapplied.is_empty() {
                break;
            }
        }
        let committed = self.node.raft.raft_log.committed;
        if self.node.raft.has_pending_conf() && committed > self.applied.0 {
            // These messages may tell of a change of membership before it is applied and synced here.
            self.node.mut_store().sync_commit(committed)?;
        }
        if matches!(self.receiver, Receiver::Offered(_))
            || matches!(self.receiver, Receiver::Receiving(source, _) if source.index <= committed)
        {
            self.receiver = Receiver::Idle;
            self.node.mut_store().discard_received()?;
        }
        progress.messages.append(&mut self.outbox);
        Ok(progress)
    }

    /// Returns true when [`Group::drive`] or [`Group::next_applied`] has something to do.
    pub fn has_work(&self) -> bool {
        self.node.has_ready() || !self.outbox.is_empty() || !self.unapplied.is_empty()
    }

    fn drive_ready(&mut self, progress: &mut Progress) -> Result<(), LogError> {
        let mut ready = self.node.ready();
        for message in ready.take_messages() {
            self.send(message);
        }
        for state in ready.take_read_states() {
            progress.reads.push((state.request_ctx, state.index));
        }
        if !ready.snapshot().is_empty() {
            let metadata = ready.snapshot().get_metadata();
            self.install((metadata.index, metadata.term))?;
            progress.is_installed = true;
        }
        self.unapplied.extend(ready.take_committed_entries());
        let entries = ready.take_entries();
        let must_sync = ready.must_sync();
        let hard = ready.hs().cloned();
        self.node.mut_store().persist(entries, hard.as_ref(), must_sync)?;
        for message in ready.take_persisted_messages() {
            self.send(message);
        }
        let mut light = self.node.advance_append(ready);
        if let Some(commit) = light.commit_index() {
            self.node.mut_store().note_commit(commit);
        }
        for message in light.take_messages() {
            self.send(message);
        }
        self.unapplied.extend(light.take_committed_entries());
        self.node.advance_apply_to(self.applied.0);
        Ok(())
    }

    /// Installs the snapshot that the library has taken, whose index and term are `at`.
    fn install(&mut self, at: (u64, u64)) -> Result<(), LogError> {
        mark!("snapshot-installed");
        let log = self.node.mut_store();
        match (self.first.take(), std::mem::take(&mut self.receiver)) {
            (Some(first), _) if (first.index, first.term) == at => log.install_snapshot(first)?,
            (_, Receiver::Offered(it)) if (it.0.index, it.0.term) == at => log.install_received(it)?,
            _ => {
                let (file, problem) =
                    ("the snapshot that arrived", "it is not the one that is to be installed");
                return Err(LogError::Damaged { file: file.to_owned(), offset: 0, problem });
            }
        }
        self.unapplied.clear();
        (self.applied, self.last_snapshot) = (at, at.0);
        Ok(())
    }

    /// Hands out the next committed entry, which the caller must apply at once. No input may come between
    /// [`Group::drive`] and this call.
    pub fn next_applied(&mut self) -> Result<Option<Applied>, LogError> {
        let Some(entry) = self.unapplied.pop_front() else { return Ok(None) };
        let (index, term) = (entry.index, entry.term);
        assert_eq!(index, self.applied.0 + 1, "committed entries come without holes");
        let applied = match entry.get_entry_type() {
            EntryType::EntryNormal => Applied::Command { index, term, data: entry.data.to_vec() },
            EntryType::EntryConfChange | EntryType::EntryConfChangeV2 => {
                Applied::Membership { index, membership: self.change_membership(&entry)? }
            }
        };
        self.applied = (index, term);
        self.step_down_if_removed();
        self.node.advance_apply_to(index);
        self.node.mut_store().note_applied(index);
        Ok(Some(applied))
    }

    fn change_membership(&mut self, entry: &Entry) -> Result<Membership, LogError> {
        let entry = entry_from_raft(entry);
        let change = if entry.context.is_empty() {
            mark!("joint-consensus-left");
            MembershipChange::default()
        } else {
            serde_json::from_slice(&entry.context)
                .map_err(|source| LogError::Document { file: format!("log entry {}", entry.index), source })?
        };
        let state = self.node.apply_conf_change(&change.to_raft())?;
        let membership = membership_from_raft(&state);
        let gone: Vec<u64> =
            self.senders.keys().copied().filter(|id| !transfer::names(&membership, *id)).collect();
        for id in gone {
            self.senders.remove(&id);
        }
        self.node.mut_store().set_membership(state);
        // Persist the commit index before anybody learns of the change. A member that forgot it in a crash
        // would need the vote of a removed member.
        self.node.mut_store().sync_commit(entry.index)?;
        Ok(membership)
    }

    /// Steps down if this leader was removed. The library would let it keep leading while it accepts no
    /// proposals. Call this only between two rounds: `RawNode::advance_append` of raft 0.7 panics on the
    /// messages of a leader that has become a follower since `ready`.
    fn step_down_if_removed(&mut self) {
        if self.node.raft.state == StateRole::Leader && !self.node.raft.promotable() {
            tracing::info!("stepping down: this member was removed from the group");
            let term = self.node.raft.term;
            self.node.raft.become_follower(term, raft::INVALID_ID);
        }
    }

    fn send(&mut self, message: Message) {
        let Some(to) = MemberId::new(message.to) else { return };
        if message.get_msg_type() == MessageType::MsgSnapshot {
            let Some(snapshot) = self.node.store().snapshot().cloned() else { return };
            mark!("snapshot-sent");
            let mut sender = Sender::new(snapshot, message.term, self.config.chunk_bytes);
            queue_chunks(&mut self.outbox, self.node.mut_store(), message.to, &mut sender);
            self.senders.insert(message.to, sender);
            return;
        }
        if let Some(message) = message_from_raft(&message) {
            self.outbox.push((to, PeerBody::Raft(message)));
        }
    }

    /// Returns true when the state should be saved with [`Group::begin_snapshot`].
    pub fn wants_snapshot(&self) -> bool {
        let log = self.node.store();
        if self.applied.0 <= self.last_snapshot {
            return log.is_snapshot_unreadable();
        }
        let size = log.snapshot().map_or(0, |snapshot| snapshot.length);
        let is_small = size <= self.config.snapshot_bytes;
        log.snapshot_wanted()
            || log.is_snapshot_unreadable()
            || (is_small && self.applied.0 - self.last_snapshot >= self.config.snapshot_entries)
            || log.bytes_since_snapshot() >= self.config.snapshot_bytes.max(size)
    }

    /// Begins a snapshot of the applied state; returns `None` while another one is in progress.
    pub fn begin_snapshot(&mut self) -> Result<Option<PendingSnapshot<D::File>>, LogError> {
        if std::mem::replace(&mut self.is_saving, true) {
            return Ok(None);
        }
        let (mut index, term) = self.applied;
        if planted!("snapshot-index-too-high") {
            index += 1;
        }
        self.last_snapshot = index;
        self.node.mut_store().begin_snapshot(index, term).map(Some)
    }

    /// Adopts the snapshot in progress and compacts the log, unless a newer snapshot was installed meanwhile.
    pub fn finish_snapshot(&mut self, written: WrittenSnapshot) -> Result<(), LogError> {
        mark!("snapshot-taken");
        self.is_saving = false;
        self.node.mut_store().finish_snapshot(written)
    }

    /// Status of the member.
    pub fn status(&self) -> GroupStatus {
        let raft = &self.node.raft;
        let member = self.config.member.get();
        GroupStatus {
            term: raft.term,
            leader: MemberId::new(raft.leader_id),
            is_leader: raft.state == StateRole::Leader,
            is_candidate: matches!(raft.state, StateRole::Candidate | StateRole::PreCandidate),
            is_voter: raft.promotable(),
            is_member: raft.prs().get(member).is_some(),
            committed: raft.raft_log.committed,
            last: raft.raft_log.last_index(),
            first: raft.raft_log.first_index(),
            snapshot: self.node.store().snapshot().map_or(0, |snapshot| snapshot.index),
        }
    }

    /// Members of the group, as far as this member has applied the log.
    pub fn membership(&self) -> Membership {
        membership_from_raft(&self.node.raft.prs().conf().to_conf_state())
    }

    /// Returns true while a change of membership is proposed and not applied.
    pub fn membership_changing(&self) -> bool {
        self.node.raft.has_pending_conf()
    }

    /// Progress of the members, by id; meaningful on the leader.
    pub fn members(&self) -> Vec<MemberProgress> {
        let mut members: Vec<MemberProgress> = self
            .node
            .raft
            .prs()
            .iter()
            .filter_map(|(&id, progress)| {
                let active = progress.recent_active || id == self.config.member.get();
                Some(MemberProgress { member: MemberId::new(id)?, matched: progress.matched, active })
            })
            .collect();
        members.sort_by_key(|progress| progress.member);
        members
    }

    /// Returns the index of the last entry that was handed out to be applied.
    pub fn applied(&self) -> u64 {
        self.applied.0
    }
}

impl<D: Disk> std::fmt::Debug for Group<D> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Group").field("status", &self.status()).finish_non_exhaustive()
    }
}

fn queue_chunks<D: Disk>(
    outbox: &mut Vec<(MemberId, PeerBody)>,
    log: &mut Log<D>,
    to: u64,
    sender: &mut Sender,
) {
    let Some(to) = MemberId::new(to) else { return };
    outbox.extend(sender.next_chunks(log).into_iter().map(|chunk| (to, PeerBody::SnapshotChunk(chunk))));
}
