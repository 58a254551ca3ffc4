//! Entries that the reconciler visits for an operation, beside few and beside many others.

use std::time::Duration;

use basalt_agent::{AgentConfig, AttachedHost, DesiredNode, DesiredVolume, VolumeHealth};
use basalt_desired::ReplicaRole;
use basalt_ids::VolumeId;

use crate::cluster::replication;
use crate::node::{Node, desired, settled, tombstone, wanted};
use crate::snapshots::snapshot;
use crate::support::{MIB, run, volume_id};

fn thin(number: u8) -> DesiredVolume {
    DesiredVolume { thin: true, ..wanted(number, MIB) }
}

/// Volume with a number above those of [`thin`].
fn other(number: u16) -> DesiredVolume {
    let uuid = (u128::MAX - u128::from(number)).to_be_bytes();
    let nqn = format!("nqn.2026-01.storage.basalt:other:{number}");
    DesiredVolume { id: VolumeId::from_bytes(uuid), uuid, nguid: uuid, nqn, ..thin(0) }
}

/// Settings with which a node of two volumes sweeps as a large one does.
fn large() -> AgentConfig {
    AgentConfig { sweep_step: 1, ..AgentConfig::default() }
}

/// Visits for a create, an attach, a snapshot and a delete.
fn visits_beside(others: u16) -> Vec<u32> {
    run(1, move |handle| async move {
        let node = Node::with_disk("/disk", 4096 * MIB);
        let agent = node.start_with(&handle, large()).await;
        let mut state = DesiredNode { volumes: (0..others).map(other).collect(), ..desired(1) };
        agent.apply(state.clone()).await.unwrap();
        settled(&handle, &agent).await;
        let operations: [fn(&mut DesiredNode); 4] = [
            |state| state.volumes.insert(0, thin(1)),
            |state| {
                let nqn = "nqn.2026-01.example:host".to_owned();
                state.volumes[0].attached.hosts.push(AttachedHost { nqn, id: [1; 16], read_only: false });
                state.volumes[0].attached.revision = Some(1);
            },
            |state| state.volumes.push(snapshot(2, 1)),
            |state| {
                state.volumes.pop();
                state.tombstones.push(tombstone(2, 2));
            },
        ];
        let mut visits = Vec::new();
        for operation in operations {
            // The operation begins right after a step of the sweep, so none is counted.
            handle.sleep(Duration::from_secs(3)).await;
            node.visits.set(0);
            while node.visits.get() == 0 {
                handle.sleep(Duration::from_millis(10)).await;
            }
            node.visits.set(0);
            operation(&mut state);
            state.revision.index += 1;
            agent.apply(state.clone()).await.unwrap();
            let report = settled(&handle, &agent).await;
            visits.push(node.visits.get());
            assert_eq!(report.volumes.len(), state.volumes.len());
            assert!(report.volumes.iter().all(|it| it.health == VolumeHealth::Online), "{report:?}");
            assert_eq!(report.deleted.len(), state.tombstones.len());
        }
        visits
    })
}

#[test]
fn an_operation_visits_only_its_own_entry() {
    let (few, many) = (visits_beside(10), visits_beside(2000));
    assert_eq!(few, many);
    assert!(few.iter().all(|visits| *visits < 10), "{few:?}");
}

#[test]
fn a_new_desired_state_starts_no_job_for_a_snapshot_that_awaits_its_commit() {
    run(4, |handle| async move {
        let node = Node::with_disk("/disk", 64 * MIB);
        let agent = node.start_with(&handle, large()).await;
        let replication = Some(replication(&[ReplicaRole::OutOfSync; 3]));
        let uncommitted = DesiredVolume { replication, ..snapshot(2, 1) };
        let state = |index| DesiredNode { volumes: vec![uncommitted.clone()].into(), ..desired(index) };
        for index in 1..=3 {
            node.reports.take();
            agent.apply(state(index)).await.unwrap();
            settled(&handle, &agent).await;
        }
        let reports = node.reports.take();
        assert!(!reports.is_empty() && reports.iter().all(|report| report.settled), "{reports:?}");
    });
}

#[test]
fn a_stream_of_changes_does_not_put_off_the_sweep() {
    run(2, |handle| async move {
        let node = Node::with_disk("/disk", 64 * MIB);
        let agent = node.start_with(&handle, large()).await;
        let state = |index| DesiredNode { volumes: vec![thin(1), thin(2)].into(), ..desired(index) };
        agent.apply(state(1)).await.unwrap();
        settled(&handle, &agent).await;
        handle.sleep(Duration::from_secs(10)).await;
        node.refused.borrow_mut().insert(volume_id(1), "stranger".to_owned());
        for index in 2..24 {
            agent.apply(state(index)).await.unwrap();
            handle.sleep(Duration::from_millis(100)).await;
        }
        assert_eq!(agent.report().volumes[0].refused_host.as_deref(), Some("stranger"));
    });
}

#[test]
fn the_sweep_visits_a_fixed_number_of_entries_and_snapshots_do_not_delay_its_volumes() {
    run(3, |handle| async move {
        let node = Node::with_disk("/disk", 256 * MIB);
        let agent = node.start_with(&handle, large()).await;
        let mut state = DesiredNode { volumes: vec![thin(1)].into(), ..desired(1) };
        agent.apply(state.clone()).await.unwrap();
        settled(&handle, &agent).await;
        state.volumes.extend((2..22).map(|number| snapshot(number, 1)));
        state.revision.index += 1;
        agent.apply(state).await.unwrap();
        settled(&handle, &agent).await;
        handle.sleep(Duration::from_secs(120)).await;
        node.visits.set(0);
        handle.sleep(Duration::from_secs(60)).await;
        // Each second has one step, which visits the volume and one of the 20 snapshots.
        assert!((118..=122).contains(&node.visits.get()), "{} visits", node.visits.get());
        node.refused.borrow_mut().insert(volume_id(1), "stranger".to_owned());
        handle.sleep(Duration::from_millis(1100)).await;
        assert_eq!(agent.report().volumes[0].refused_host.as_deref(), Some("stranger"));
    });
}
