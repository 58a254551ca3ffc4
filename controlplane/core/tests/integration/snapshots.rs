//! Raft snapshots that are written while the member goes on.

use crate::world::*;
use basalt_clock::fault::{record_marks, times_reached};
use basalt_core::{InstallJob, SnapshotJob};
use basalt_model::State;
use basalt_raft::disk::MemoryFile;
use basalt_raft::{CrashStyle, Disk};
use std::time::Duration;

fn add_nodes(world: &mut World, prefix: &str, count: usize) {
    for n in 0..count {
        let name = format!("{prefix}{n}");
        world.mutate(&name, put_node(&name)).unwrap();
    }
}

/// Makes a snapshot due on a member, and begins it. Returns the job with its index.
fn begin(world: &mut World, id: u64, voters: usize) -> (SnapshotJob<MemoryFile>, u64) {
    world.wait_settled(voters);
    world.slow_snapshots.insert(id);
    add_nodes(world, "before", 50);
    world.wait_settled(voters);
    let member = world.members.get_mut(&id).unwrap();
    (member.begin_snapshot().unwrap().unwrap(), member.status().applied)
}

fn restart(world: &mut World, id: u64, style: CrashStyle) {
    world.crash(id, style);
    world.start(id).unwrap();
}

#[test]
fn a_snapshot_holds_the_state_of_its_beginning() {
    let mut world = World::new(1, 1);
    let (job, index) = begin(&mut world, 1, 1);
    let view: State = world.members[&1].state().clone();
    add_nodes(&mut world, "after", 50);
    let member = world.members.get_mut(&1).unwrap();
    assert!(member.begin_snapshot().unwrap().is_none(), "one snapshot at a time");
    let written = job.run().unwrap();
    assert!(member.status().snapshot < index);
    member.finish_snapshot(written).unwrap();
    restart(&mut world, 1, CrashStyle::LoseAll);
    assert_eq!((world.members[&1].status().snapshot, world.members[&1].state()), (index, &view));
    world.run_until("the replay", |world| world.members[&1].state().nodes().len() == 100);
}

#[test]
fn a_crash_before_a_snapshot_is_finished_loses_nothing() {
    for style in [CrashStyle::LoseAll, CrashStyle::KeepAll, CrashStyle::Tear { seed: 1 }] {
        let mut world = World::new(2, 1);
        let (job, index) = begin(&mut world, 1, 1);
        add_nodes(&mut world, "after", 5);
        job.run().unwrap();
        restart(&mut world, 1, style);
        assert!(world.members[&1].status().snapshot < index);
        world.run_until("the replay", |world| world.members[&1].state().nodes().len() == 55);
    }
}

#[test]
fn a_snapshot_from_the_leader_supersedes_the_one_in_progress() {
    let mut world = World::new(3, 3);
    // This network reorders messages, and each chunk that overtakes another costs a retransmission.
    for id in 1..=3 {
        world.configs.get_mut(&id).unwrap().limits.chunk_bytes = 1 << 20;
        restart(&mut world, id, CrashStyle::KeepAll);
    }
    world.wait_settled(3);
    let id = world.leader().unwrap() % 3 + 1;
    let (job, index) = begin(&mut world, id, 3);
    world.cut_off.insert(id);
    add_nodes(&mut world, "after", 150);
    world.cut_off.clear();
    world.wait_settled(3);
    let member = world.members.get_mut(&id).unwrap();
    let installed = member.status().snapshot;
    assert!(installed > index);
    member.finish_snapshot(job.run().unwrap()).unwrap();
    assert_eq!(member.status().snapshot, installed);
    assert!(!world.disks[&id].list().unwrap().iter().any(|name| name.ends_with(".tmp")));
    restart(&mut world, id, CrashStyle::LoseAll);
    world.wait_settled(3);
    assert_eq!(world.members[&id].state().nodes().len(), 200);
}

#[test]
fn a_large_snapshot_is_due_when_the_log_has_grown_by_its_size() {
    let snapshots_taken = |snapshot_bytes: u64| {
        let mut world = World::new(4, 1);
        world.configs.get_mut(&1).unwrap().limits.snapshot_bytes = snapshot_bytes;
        restart(&mut world, 1, CrashStyle::KeepAll);
        let mut indexes = std::collections::BTreeSet::new();
        for n in 0..400 {
            add_nodes(&mut world, &format!("n{n}-"), 1);
            indexes.extend((n >= 100).then(|| world.members[&1].status().snapshot));
        }
        indexes.len() - 1
    };
    // A small state has a snapshot every 40 entries. With a bound of one byte, every state counts as large.
    let (small, large) = (snapshots_taken(1 << 30), snapshots_taken(1));
    assert!(small >= 7 && (1..=4).contains(&large), "{small} and {large} snapshots");
}

/// Returns a cluster of three with a follower that is so far behind that it needs the leader's snapshot.
fn with_straggler(seed: u64) -> (World, u64) {
    let mut world = World::new(seed, 3);
    for id in 1..=3 {
        world.configs.get_mut(&id).unwrap().limits.chunk_bytes = 16 << 10;
        restart(&mut world, id, CrashStyle::KeepAll);
    }
    world.wait_settled(3);
    let id = world.leader().unwrap() % 3 + 1;
    world.cut_off.insert(id);
    add_nodes(&mut world, "n", 150);
    world.cut_off.clear();
    (world, id)
}

fn await_install(world: &mut World, id: u64) -> InstallJob<MemoryFile> {
    world.slow_installs.insert(id);
    let steps = (0..5_000).map(|_| {
        world.step();
        world.members.get_mut(&id).unwrap().begin_install()
    });
    steps.flatten().next().expect("a snapshot arrives")
}

#[test]
fn the_leaders_snapshot_is_decoded_outside_the_turns_and_is_not_sent_again_meanwhile() {
    let (mut world, id) = with_straggler(5);
    let job = await_install(&mut world, id);
    record_marks();
    world.run(Duration::from_secs(30));
    assert!(world.members[&id].state().nodes().is_empty());
    world.members.get_mut(&id).unwrap().finish_install(job.run().unwrap());
    world.wait_settled(3);
    assert_eq!((world.members[&id].state().nodes().len(), times_reached("snapshot-sent")), (150, 0));
    restart(&mut world, id, CrashStyle::LoseAll);
    assert!(world.members[&id].state().nodes().len() > 100);
}

#[test]
fn a_crash_while_the_leaders_snapshot_is_decoded_loses_nothing() {
    let (mut world, id) = with_straggler(6);
    await_install(&mut world, id).run().unwrap();
    restart(&mut world, id, CrashStyle::KeepAll);
    world.slow_installs.clear();
    world.wait_settled(3);
    assert_eq!(world.members[&id].state().nodes().len(), 150);
}

#[test]
fn a_follower_catches_up_from_entries_that_are_only_on_the_leaders_disk() {
    let mut world = World::new(7, 3);
    world.wait_settled(3);
    let id = world.leader().unwrap() % 3 + 1;
    world.slow_snapshots.extend(1..=3);
    world.cut_off.insert(id);
    add_nodes(&mut world, "n", 200);
    world.cut_off.clear();
    record_marks();
    world.wait_settled(3);
    assert!(times_reached("log-entry-read") > 0 && times_reached("snapshot-sent") == 0);
    assert_eq!(world.members[&id].state().nodes().len(), 200);
}

#[test]
fn turns_that_end_after_one_entry_apply_a_backlog() {
    let mut world = World::new(8, 3);
    world.has_short_turns = true;
    world.wait_settled(3);
    world.slow_snapshots.extend(1..=3);
    add_nodes(&mut world, "n", 50);
    let id = world.leader().unwrap() % 3 + 1;
    restart(&mut world, id, CrashStyle::KeepAll);
    let before = world.members[&id].status().applied;
    world.step();
    assert!(world.members[&id].status().applied == before + 1 && world.members[&id].has_work());
    world.wait_settled(3);
    assert_eq!(world.members[&id].state().nodes().len(), 50);
}
