//! Allocation by chunk, snapshots that give way, and the space of each volume.

use std::rc::Rc;
use std::time::Duration;

use basalt_agent::{
    AccessError, Agent, Content, DesiredNode, DesiredVolume, NodeReport, Provision, Reason, VolumeHealth,
};
use basalt_lvol::VolumeStatus;
use basalt_reactor::Handle;

use crate::node::{Node, desired, eventually, health_of, problem_of, settled, tombstone, wanted};
use crate::snapshots::snapshot;
use crate::support::{Bytes, MIB, run, volume_id};

const CHUNK: u64 = MIB / 16;

fn thin(number: u8, size: u64) -> DesiredVolume {
    DesiredVolume { thin: true, ..wanted(number, size) }
}

fn base(number: u8, of: u8) -> DesiredVolume {
    DesiredVolume { expendable: true, provision: Provision::Expect, ..snapshot(number, of) }
}

async fn apply(handle: &Handle, agent: &Agent, index: u64, volumes: &[DesiredVolume]) -> NodeReport {
    let state = DesiredNode { volumes: volumes.to_vec().into(), ..desired(index) };
    agent.apply(state).await.unwrap();
    settled(handle, agent).await
}

/// Writes the first MiBs of volume 1.
async fn fill(handle: &Handle, node: &Node, mib: u64, byte: u8) {
    let bytes = Bytes::open(handle, &*node.device(volume_id(1)));
    for at in (0..mib * MIB).step_by(1 << 16) {
        bytes.write(at, &vec![byte; 1 << 16]).await.unwrap();
    }
}

/// A node whose volume 1 takes more than half of its pool, and has the snapshot 2.
async fn with_snapshot(handle: &Handle) -> (Rc<Node>, Agent, DesiredVolume) {
    let node = Node::with_disk("/disk", 32 * MIB);
    let (agent, volume) = (node.start(handle).await, thin(1, 16 * MIB));
    apply(handle, &agent, 1, std::slice::from_ref(&volume)).await;
    fill(handle, &node, 16, 1).await;
    apply(handle, &agent, 2, &[volume.clone(), snapshot(2, 1)]).await;
    (node, agent, volume)
}

fn is_marked(agent: &Agent, number: u8) -> bool {
    let status = agent.pool("pool").unwrap().volume(volume_id(number));
    matches!(status, Some(VolumeStatus::Ready(record, _)) if record.expendable.is_some())
}

#[test]
fn a_small_write_takes_a_chunk_whatever_an_old_stored_state_says() {
    run(1, |handle| async move {
        let node = Node::with_disk("/disk", 32 * MIB);
        let agent = node.start(&handle).await;
        let state =
            DesiredNode { volumes: vec![thin(1, 8 * MIB)].into(), allocate_by_chunk: false, ..desired(1) };
        agent.apply(state).await.unwrap();
        settled(&handle, &agent).await;
        Bytes::open(&handle, &*node.device(volume_id(1))).write(0, &[1; 4096]).await.unwrap();
        assert_eq!(agent.pool("pool").unwrap().usage().used, CHUNK);
    });
}

#[test]
fn pools_log_checksums_once_that_is_desired_and_never_before() {
    run(1, |handle| async move {
        let agent = Node::with_disk("/disk", 32 * MIB).start(&handle).await;
        for (revision, log_checksums) in [(1, false), (2, true)] {
            agent.apply(DesiredNode { log_checksums, ..desired(revision) }).await.unwrap();
            settled(&handle, &agent).await;
            assert_eq!(agent.pool("pool").unwrap().logs_checksums(), log_checksums);
        }
    });
}

#[test]
fn a_base_gives_way_to_a_host_and_is_never_taken_again() {
    run(2, |handle| async move {
        let (node, agent, volume) = with_snapshot(&handle).await;
        apply(&handle, &agent, 3, &[volume.clone(), base(2, 1), snapshot(3, 1)]).await;
        let next = agent.snapshot_access().open(volume_id(3)).await.unwrap();
        assert!(next.changes(Some(volume_id(2)), 0, 1).await.unwrap().changes.is_empty());
        assert!(is_marked(&agent, 2) && !is_marked(&agent, 3));
        let state = DesiredNode { tombstones: vec![tombstone(3, 1)], ..desired(4) };
        agent.apply(DesiredNode { volumes: vec![volume.clone(), base(2, 1)].into(), ..state }).await.unwrap();
        settled(&handle, &agent).await;

        fill(&handle, &node, 16, 2).await;
        let report = eventually(&handle, &agent, |it| health_of(it, 2) != VolumeHealth::Online).await;
        assert!(matches!(health_of(&report, 2), VolumeHealth::Unavailable(_)), "no data is lost");
        assert_eq!(problem_of(&health_of(&report, 2)).reason, Reason::Expended);

        apply(&handle, &agent, 5, &[volume.clone(), base(2, 1), snapshot(4, 1)]).await;
        let next = agent.snapshot_access().open(volume_id(4)).await.unwrap();
        assert!(matches!(next.changes(Some(volume_id(2)), 0, 1).await, Err(AccessError::BaseAbsent)));

        agent.stop();
        let agent = node.start(&handle).await;
        let report = settled(&handle, &agent).await;
        assert_eq!(problem_of(&health_of(&report, 2)).reason, Reason::Expended);
        assert!(agent.pool("pool").unwrap().volume(volume_id(2)).is_none());
        let state =
            DesiredNode { volumes: vec![volume].into(), tombstones: vec![tombstone(2, 1)], ..desired(6) };
        agent.apply(state).await.unwrap();
        let report = settled(&handle, &agent).await;
        assert_eq!((report.deleted.len(), report.problems), (1, Vec::new()));
    });
}

#[test]
fn the_snapshot_of_a_backup_gives_way_under_its_reader_which_never_gets_other_data() {
    run(6, |handle| async move {
        let (node, agent, volume) = with_snapshot(&handle).await;
        let sent = DesiredVolume { expendable: false, in_backup: true, ..base(2, 1) };
        apply(&handle, &agent, 3, &[volume, sent]).await;
        let reader = agent.snapshot_access().open(volume_id(2)).await.unwrap();
        let read = async {
            loop {
                match reader.read(15 * MIB, 4096).await {
                    Ok((data, lost)) => assert!(data == [1; 4096] && lost.is_empty()),
                    Err(error) => return error,
                }
                handle.sleep(Duration::from_micros(200)).await;
            }
        };
        let (error, ()) = futures::join!(read, fill(&handle, &node, 16, 2));
        assert!(matches!(error, AccessError::NotHere(_)), "{error}");
        assert!(matches!(reader.changes(None, 0, 1).await, Err(AccessError::NotHere(_))));
        let report = eventually(&handle, &agent, |it| health_of(it, 2) != VolumeHealth::Online).await;
        assert_eq!(problem_of(&health_of(&report, 2)).reason, Reason::Expended);
    });
}

#[test]
fn the_charge_of_a_deleted_volume_passes_to_its_snapshot_at_once() {
    run(7, |handle| async move {
        let node = Node::with_disk("/disk", 32 * MIB);
        let (agent, volume) = (node.start(&handle).await, thin(1, 8192 * MIB));
        apply(&handle, &agent, 1, std::slice::from_ref(&volume)).await;
        let bytes = Bytes::open(&handle, &*node.device(volume_id(1)));
        // So many leaves are counted in the background.
        for leaf in 0..16 {
            bytes.write(leaf * 512 * MIB + CHUNK, &[1; 4096]).await.unwrap();
        }
        apply(&handle, &agent, 2, &[volume, snapshot(2, 1)]).await;
        eventually(&handle, &agent, |report| report.space.len() == 2).await;
        let state = DesiredNode { tombstones: vec![tombstone(1, 1)], ..desired(3) };
        agent.apply(DesiredNode { volumes: vec![snapshot(2, 1)].into(), ..state }).await.unwrap();
        assert_eq!(settled(&handle, &agent).await.space[&volume_id(2)].charged, MIB);
        handle.sleep(Duration::from_secs(3)).await;
        assert_eq!(agent.pool_counts()[0].space[0].space.exclusive, MIB);
    });
}

#[test]
fn a_restore_clears_the_mark_of_its_source_first() {
    run(3, |handle| async move {
        let (_node, agent, volume) = with_snapshot(&handle).await;
        apply(&handle, &agent, 3, &[volume.clone(), base(2, 1)]).await;
        // The copy does not fit, and the pool looks for snapshots to delete.
        let copy = DesiredVolume { content: Content::RestoredFrom(volume_id(2)), ..wanted(3, 16 * MIB) };
        let source = DesiredVolume { expendable: false, ..base(2, 1) };
        let report = apply(&handle, &agent, 4, &[volume, copy, source]).await;
        assert_eq!(problem_of(&health_of(&report, 3)).reason, Reason::PoolFull);
        assert!(health_of(&report, 2) == VolumeHealth::Online && !is_marked(&agent, 2));
    });
}

#[test]
fn the_charges_add_up_to_the_use_of_the_pool() {
    run(4, |handle| async move {
        let (node, agent, _) = with_snapshot(&handle).await;
        fill(&handle, &node, 3, 2).await;
        let exclusive = |report: &NodeReport| report.space.get(&volume_id(2)).map(|space| space.exclusive);
        let report = eventually(&handle, &agent, |report| exclusive(report) == Some(3 * MIB)).await;
        assert_eq!(report.space.values().map(|space| space.charged).sum::<u64>(), 19 * MIB);
        assert_eq!(report.pools[0].used, 19 * MIB);
        let counts = agent.pool_counts().remove(0).space;
        assert_eq!(Vec::from_iter(counts.iter().map(|it| it.snapshot_of)), [None, Some(volume_id(1))]);
    });
}

#[test]
fn a_snapshot_whose_reservation_does_not_fit_waits_for_room() {
    run(5, |handle| async move {
        let agent = Node::with_disk("/disk", 32 * MIB).start(&handle).await;
        let (volume, neighbour) = (wanted(1, 10 * MIB), wanted(3, 10 * MIB));
        apply(&handle, &agent, 1, &[volume.clone(), neighbour.clone()]).await;
        let report = apply(&handle, &agent, 2, &[volume.clone(), neighbour, snapshot(2, 1)]).await;
        assert_eq!(problem_of(&health_of(&report, 2)).reason, Reason::PoolFull);
        assert_eq!(health_of(&report, 1), VolumeHealth::Online);
        let state = DesiredNode { tombstones: vec![tombstone(3, 1)], ..desired(3) };
        agent.apply(DesiredNode { volumes: vec![volume, snapshot(2, 1)].into(), ..state }).await.unwrap();
        let reserved = |report: &NodeReport| report.space.get(&volume_id(1)).map(|space| space.reserved);
        let report = eventually(&handle, &agent, |report| reserved(report) >= Some(10 * MIB)).await;
        assert_eq!((health_of(&report, 2), &report.pools[0].problem), (VolumeHealth::Online, &None));
    });
}
