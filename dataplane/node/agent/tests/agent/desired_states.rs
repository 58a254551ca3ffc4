//! Desired states: what is refused, what is kept, and retries of what fails.

use std::rc::Rc;
use std::time::Duration;

use basalt_agent::{
    AgentConfig, DesiredNode, DesiredVolume, DiskHealth, NodeReport, PoolHealth, Reason, Refused,
    VolumeHealth,
};
use basalt_lvol::id::{ClusterId, Revision};
use basalt_reactor::DiskError;

use crate::node::{Node, desired, eventually, problem_of, settled, tombstone, wanted};
use crate::support::{MIB, ram, run};

#[test]
fn older_revisions_and_other_clusters_are_refused_also_after_a_restart() {
    run(2, |handle| async move {
        let node = Node::with_disk("/disk", 64 * MIB);
        let agent = node.start(&handle).await;
        agent.apply(desired(7)).await.unwrap();
        agent.apply(desired(7)).await.unwrap();
        assert!(matches!(agent.apply(desired(6)).await, Err(Refused::Stale { .. })));
        let other = DesiredNode { cluster: ClusterId(uuid::Uuid::from_u128(2)), ..desired(8) };
        assert!(matches!(agent.apply(other).await, Err(Refused::OtherCluster { .. })));
        settled(&handle, &agent).await;
        agent.stop();
        let agent = node.start(&handle).await;
        assert!(matches!(agent.apply(desired(6)).await, Err(Refused::Stale { .. })));
        // A recovered cluster begins a new incarnation, whose indexes may be lower.
        let recovered = Revision { incarnation: 2, index: 3 };
        agent.apply(DesiredNode { revision: recovered, ..desired(0) }).await.unwrap();
        agent.stop();
        // What was kept is lost, the disk is not: its pool has noted the revision.
        *node.kept.borrow_mut() = None;
        let agent = node.start(&handle).await;
        let pool_only = DesiredNode { revision: Revision { incarnation: 1, index: 7 }, ..desired(0) };
        agent.apply(pool_only).await.unwrap();
        settled(&handle, &agent).await;
        assert!(matches!(agent.apply(desired(6)).await, Err(Refused::Stale { .. })));
    });
}

#[test]
fn what_fails_is_tried_again_and_says_why() {
    run(4, |handle| async move {
        let node = Rc::new(Node::default());
        node.address_in_use.set(true);
        let agent = node.start(&handle).await;
        agent.apply(DesiredNode { volumes: vec![wanted(1, 7 * MIB)].into(), ..desired(1) }).await.unwrap();
        let report = settled(&handle, &agent).await;
        assert_eq!(report.pools[0].health, PoolHealth::Faulted);
        assert_eq!(report.pools[0].problem.as_ref().unwrap().reason, Reason::DiskMissing);
        assert_eq!(report.pools[0].disks[0].health, DiskHealth::Offline);
        assert_eq!(problem_of(&report.volumes[0].health).reason, Reason::PoolNotReady);
        assert_eq!(report.problems[0].reason, Reason::ListenFailed);
        // The disk appears, too small for the volume.
        node.disks.borrow_mut().insert("/disk".into(), Ok(ram(8 * MIB)));
        let full = |report: &NodeReport| matches!(&report.volumes[0].health, VolumeHealth::Unavailable(p) if p.reason == Reason::PoolFull);
        let report = eventually(&handle, &agent, full).await;
        assert_eq!(report.pools[0].health, PoolHealth::Online);
        agent.apply(DesiredNode { volumes: vec![wanted(1, MIB)].into(), ..desired(2) }).await.unwrap();
        let report = settled(&handle, &agent).await;
        assert_eq!(problem_of(&report.volumes[0].health).reason, Reason::NoListener);
        node.address_in_use.set(false);
        eventually(&handle, &agent, |report| report.volumes[0].health == VolumeHealth::Online).await;
    });
}

#[test]
fn retries_back_off() {
    run(5, |handle| async move {
        let node = Rc::new(Node::default());
        let agent = node.start(&handle).await;
        agent.apply(desired(1)).await.unwrap();
        settled(&handle, &agent).await;
        let config = AgentConfig::default();
        let began = handle.now();
        let mut tries = 0;
        node.disks.borrow_mut().insert("/disk".into(), Err(DiskError::InUse));
        while handle.now() - began < Duration::from_secs(100) {
            let before = agent.report();
            handle.sleep(Duration::from_millis(50)).await;
            if agent.report() != before {
                tries += 1;
            }
        }
        assert_eq!(tries, 1, "a failure that stays the same is no news");
        assert_eq!(agent.report().pools[0].problem.as_ref().unwrap().reason, Reason::DiskInUse);
        node.disks.borrow_mut().insert("/disk".into(), Ok(ram(8 * MIB)));
        let appeared = handle.now();
        eventually(&handle, &agent, |report| report.pools[0].health == PoolHealth::Online).await;
        assert!(handle.now() - appeared <= config.retry_max + Duration::from_millis(5));
    });
}

#[test]
fn a_new_state_resets_the_back_off_only_of_entries_that_it_changes() {
    run(6, |handle| async move {
        let (node, minute) = (Node::with_disk("/disk", 64 * MIB), Duration::from_secs(60));
        let config = AgentConfig { retry_min: minute, retry_max: minute, ..AgentConfig::default() };
        let agent = node.start_with(&handle, config).await;
        let apply = async |index, volumes, tombstones| {
            agent.apply(DesiredNode { volumes, tombstones, ..desired(index) }).await.unwrap();
            handle.sleep(Duration::from_secs(1)).await;
            agent.report()
        };
        let (first, second) = (wanted(1, 40 * MIB), wanted(2, 40 * MIB));
        apply(1, vec![first.clone()].into(), vec![]).await;
        apply(2, vec![first, second.clone()].into(), vec![]).await;
        apply(3, vec![second.clone()].into(), vec![tombstone(1, 1)]).await;
        let report = apply(4, vec![second].into(), vec![]).await;
        assert_eq!(problem_of(&report.volumes[0].health).reason, Reason::PoolFull);
        let report = apply(5, vec![wanted(2, 41 * MIB)].into(), vec![]).await;
        assert_eq!(report.volumes[0].health, VolumeHealth::Online);
    });
}

#[test]
fn a_state_that_cannot_be_kept_is_told_and_not_acted_upon() {
    run(13, |handle| async move {
        let node = Node::with_disk("/disk", 64 * MIB);
        node.store_full.set(true);
        let agent = node.start(&handle).await;
        let told = |report: &NodeReport| {
            report.problems.iter().any(|problem| problem.reason == Reason::StateNotKept)
        };
        // The very first one, and one that follows another.
        assert!(matches!(agent.apply(desired(1)).await, Err(Refused::NotKept(_))));
        let report = eventually(&handle, &agent, told).await;
        assert_eq!((report.revision, report.pools.len()), (Revision::default(), 0));
        node.store_full.set(false);
        agent.apply(desired(1)).await.unwrap();
        assert_eq!(settled(&handle, &agent).await.problems, []);
        node.store_full.set(true);
        let next = DesiredNode { volumes: vec![wanted(1, MIB)].into(), ..desired(2) };
        assert!(matches!(agent.apply(next.clone()).await, Err(Refused::NotKept(_))));
        let report = eventually(&handle, &agent, told).await;
        assert_eq!((report.revision.index, report.volumes.len()), (1, 0), "nothing is done for it");
        assert!(report.problems[0].message.contains("data directory"), "{:?}", report.problems);
        let reports = node.reports.borrow().len();
        assert!(matches!(agent.apply(next.clone()).await, Err(Refused::NotKept(_))));
        handle.sleep(Duration::from_secs(1)).await;
        assert_eq!(node.reports.borrow().len(), reports, "the same again is no news");
        node.store_full.set(false);
        agent.apply(next).await.unwrap();
        let report = settled(&handle, &agent).await;
        assert_eq!((report.problems, report.volumes.len()), (Vec::new(), 1));
    });
}

#[test]
fn malformed_states_are_refused() {
    run(11, |handle| async move {
        let node = Node::with_disk("/disk", 64 * MIB);
        let agent = node.start(&handle).await;
        let twice = DesiredNode { volumes: vec![wanted(1, MIB), wanted(1, MIB)].into(), ..desired(1) };
        let both = DesiredNode {
            volumes: vec![wanted(1, MIB)].into(),
            tombstones: vec![tombstone(1, 1)],
            ..desired(1)
        };
        let serial = DesiredVolume { serial: "x".repeat(21), ..wanted(1, MIB) };
        let serial = DesiredNode { volumes: vec![serial].into(), ..desired(1) };
        let mut pools = desired(1);
        pools.pools.push(pools.pools[0].clone());
        for malformed in [twice, both, serial, pools] {
            assert!(matches!(agent.apply(malformed).await, Err(Refused::Malformed(_))));
        }
        assert!(node.kept.borrow().is_none());
    });
}
