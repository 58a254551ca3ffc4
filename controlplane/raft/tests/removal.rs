//! A group's member against a peer that the test plays.
#![allow(clippy::unwrap_used, reason = "a failure here is a failed test")]

use basalt_model::{DiskId, MemberId};
use basalt_raft::{
    CrashStyle, EntryKind, Group, GroupConfig, Log, LogConfig, LogEntry, Membership, MembershipChange,
    MemoryDisk, MessageKind, PeerBody, RaftMessage, RoleChange,
};

fn id(id: u64) -> MemberId {
    MemberId::new(id).unwrap()
}

/// Member 1 of the voters 1 and 2.
fn first_of_two(disk: &MemoryDisk) -> Group<MemoryDisk> {
    let mut log = open(disk);
    let membership = Membership { voters: vec![1, 2], ..Membership::default() };
    log.restart_from(1, membership, Vec::new()).unwrap();
    start(log)
}

fn open(disk: &MemoryDisk) -> Log<MemoryDisk> {
    let config = LogConfig { member: id(1), new_disk: DiskId::from_random(1), segment_bytes: 1 << 20 };
    Log::open(disk.clone(), config).unwrap()
}

fn start(log: Log<MemoryDisk>) -> Group<MemoryDisk> {
    let config = GroupConfig {
        member: id(1),
        seed: 1,
        election_ticks: 10,
        election_spread_ticks: 10,
        heartbeat_ticks: 2,
        chunk_bytes: 1024,
        snapshot_entries: 1000,
        snapshot_bytes: 1 << 20,
    };
    Group::new(config, log).unwrap()
}

fn message(kind: MessageKind, term: u64, index: u64) -> RaftMessage {
    RaftMessage {
        kind,
        term,
        log_term: 0,
        index,
        entries: Vec::new(),
        commit: 0,
        commit_term: 0,
        request_snapshot: 0,
        reject: false,
        reject_hint: 0,
        context: Vec::new(),
        priority: 0,
    }
}

fn change(index: u64, member: u64, role: RoleChange) -> LogEntry {
    let change = MembershipChange { steps: vec![(id(member), role)] };
    let context = serde_json::to_vec(&change).unwrap();
    LogEntry { kind: EntryKind::Membership, term: 2, index, data: Vec::new(), context }
}

/// Answer of member 2 when it agrees with everything.
fn agreement(said: &RaftMessage) -> Option<RaftMessage> {
    let kind = match said.kind {
        MessageKind::RequestPreVote => MessageKind::RequestPreVoteResponse,
        MessageKind::RequestVote => MessageKind::RequestVoteResponse,
        MessageKind::Append => MessageKind::AppendResponse,
        _ => return None,
    };
    let last = said.entries.last().map_or(said.index, |entry| entry.index);
    Some(message(kind, said.term, last))
}

/// Runs the ready cycle and applies what is committed, until nothing is left. Returns the messages.
fn drive(group: &mut Group<MemoryDisk>) -> Vec<(MemberId, PeerBody)> {
    let mut messages = Vec::new();
    while group.has_work() {
        messages.extend(group.drive().unwrap().messages);
        while group.next_applied().unwrap().is_some() {}
    }
    messages
}

/// One round of member 1, with the answers of member 2.
fn step(group: &mut Group<MemoryDisk>) {
    for (to, body) in drive(group) {
        if let PeerBody::Raft(said) = body
            && to == id(2)
            && let Some(answer) = agreement(&said)
        {
            group.step(to, answer);
        }
    }
    group.tick();
}

#[test]
fn a_removal_is_known_after_a_power_failure() {
    let disk = MemoryDisk::new();
    let mut group = first_of_two(&disk);
    while !group.status().is_leader {
        step(&mut group);
    }
    group.propose_membership(&MembershipChange { steps: vec![(id(2), RoleChange::Remove)] }).unwrap();
    while group.membership().voters != [1] {
        step(&mut group);
    }
    // Member 2 learns that it is removed, and ends; then the power fails.
    drop(group);
    disk.crash(CrashStyle::LoseAll);
    let mut group = start(open(&disk));
    drive(&mut group);
    assert_eq!(group.membership().voters, [1], "it would wait for the vote of member 2 for ever");
}

#[test]
fn a_removal_that_waits_to_be_applied_is_known_after_a_power_failure() {
    let disk = MemoryDisk::new();
    let mut group = first_of_two(&disk);
    while group.applied() < 2 {
        step(&mut group);
    }
    group.propose_membership(&MembershipChange { steps: vec![(id(2), RoleChange::Remove)] }).unwrap();
    step(&mut group);
    let told = group.drive().unwrap().messages;
    assert!(told.iter().any(|(_, body)| matches!(body, PeerBody::Raft(said) if said.commit == 3)));
    drop(group);
    disk.crash(CrashStyle::LoseAll);
    let mut group = start(open(&disk));
    drive(&mut group);
    assert_eq!(group.membership().voters, [1]);
}

/// A log whose end was written by a leader that is gone: it lets a learner in and then removes member 1,
/// which learns that both are committed when it leads itself.
#[test]
fn a_leader_that_applies_its_own_removal_behind_another_change_steps_down() {
    let mut group = first_of_two(&MemoryDisk::new());
    let entries = vec![change(2, 3, RoleChange::Learner), change(3, 1, RoleChange::Remove)];
    let append = RaftMessage { log_term: 1, entries, commit: 1, ..message(MessageKind::Append, 2, 1) };
    group.step(id(2), append);
    let mut has_led = false;
    for _ in 0..100 {
        step(&mut group);
        has_led |= group.status().is_leader;
    }
    let status = group.status();
    assert!(has_led, "it was elected");
    assert!(!status.is_leader && !status.is_voter, "{status:?}");
    assert_eq!(
        group.membership(),
        Membership { voters: vec![2], learners: vec![3], ..Membership::default() }
    );
}
