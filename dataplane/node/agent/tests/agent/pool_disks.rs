//! Disks of pools: missing, moved, exchanged, copied, and other people's.

use std::sync::Arc;

use basalt_agent::{
    DesiredDisk, DesiredNode, DesiredVolume, DiskHealth, NodeReport, PoolHealth, Provision, Reason,
    VolumeHealth,
};
use basalt_bdev::BlockDevice;
use basalt_lvol::id::ClusterId;
use basalt_reactor::Handle;

use crate::node::{
    Node, desired, eventually, health_of, on_disks, pool_reason, settled, wanted, with_one_volume,
    with_volume,
};
use crate::support::{Bytes, MIB, ram, run, volume_id};

#[test]
pub(crate) fn lost_data_is_reported_and_never_replaced_by_nothing() {
    run(6, |handle| async move {
        let (node, agent, id) = with_one_volume(&handle).await;
        agent.stop();
        // The disk is replaced by a blank one.
        node.disks.borrow_mut().insert("/disk".into(), Ok(ram(64 * MIB)));
        *node.kept.borrow_mut() = None;
        let agent = node.start(&handle).await;
        let known = DesiredVolume { provision: Provision::Expect, ..wanted(1, MIB) };
        let mut state = DesiredNode { volumes: vec![known].into(), ..desired(2) };
        state.pools[0].id = id;
        agent.apply(state.clone()).await.unwrap();
        let report = settled(&handle, &agent).await;
        let problem = report.pools[0].problem.as_ref().unwrap();
        assert_eq!(problem.reason, Reason::PoolMissing);
        assert!(problem.message.contains(&format!("abandon-pool {} pool --disks-are-lost", state.node)));
        assert!(
            matches!(&report.volumes[0].health, VolumeHealth::Faulted(p) if p.reason == Reason::PoolMissing)
        );
        assert!(node.exports.borrow().is_empty());
        // A new pool may be made; the volume that was there once may not.
        state.pools[0].id = None;
        state.revision.index = 3;
        agent.apply(state).await.unwrap();
        let report = settled(&handle, &agent).await;
        assert_eq!(report.pools[0].health, PoolHealth::Online);
        assert!(
            matches!(&report.volumes[0].health, VolumeHealth::Faulted(p) if p.reason == Reason::VolumeMissing)
        );
    });
}

#[test]
fn a_missing_disk_is_not_lost_data() {
    run(7, |handle| async move {
        let (node, agent, id) = with_one_volume(&handle).await;
        agent.stop();
        let disk = node.disks.borrow_mut().remove("/disk").unwrap();
        let agent = node.start(&handle).await;
        let known = DesiredVolume { provision: Provision::Expect, ..wanted(1, MIB) };
        let mut state = DesiredNode { volumes: vec![known].into(), ..desired(2) };
        state.pools[0].id = id;
        agent.apply(state).await.unwrap();
        let report = settled(&handle, &agent).await;
        let VolumeHealth::Unavailable(problem) = &report.volumes[0].health else { panic!("{report:?}") };
        assert_eq!(problem.reason, Reason::PoolNotReady);
        node.disks.borrow_mut().insert("/disk".into(), disk);
        eventually(&handle, &agent, |report| report.volumes[0].health == VolumeHealth::Online).await;
    });
}

#[test]
fn a_disk_that_a_pool_runs_on_is_told_also_when_another_one_is_named() {
    run(21, |handle| async move {
        let node = Node::with_disk("/disk", 64 * MIB);
        node.disks.borrow_mut().insert("/other".into(), Ok(ram(64 * MIB)));
        let agent = node.start(&handle).await;
        agent.apply(DesiredNode { volumes: vec![wanted(1, MIB)].into(), ..desired(1) }).await.unwrap();
        let id = settled(&handle, &agent).await.pools[0].id;
        agent.apply(with_volume(2, id, &["/other"])).await.unwrap();
        let report = settled(&handle, &agent).await;
        let seen: Vec<_> =
            report.pools[0].disks.iter().map(|disk| (disk.path.as_str(), disk.health)).collect();
        assert_eq!(seen, [("/other", DiskHealth::Offline), ("/disk", DiskHealth::Online)]);
        let reasons: Vec<_> =
            report.pools[0].disks.iter().map(|disk| disk.problem.as_ref().unwrap().reason).collect();
        assert_eq!(reasons, [Reason::DiskNotInUse, Reason::DiskNotNamed]);
        assert_eq!(report.pools[0].disks[1].capacity, 64 * MIB);
        let problem = report.pools[0].problem.as_ref().unwrap();
        assert_eq!(problem.reason, Reason::DiskNotNamed);
        assert!(problem.message.starts_with("/disk is a disk of the pool but is no longer listed"));
        assert_eq!(report.volumes[0].health, VolumeHealth::Online, "what runs goes on");

        // After a restart the pool is not found on the blank disk, and that is no loss.
        agent.stop();
        let agent = node.start(&handle).await;
        agent.apply(with_volume(3, id, &["/other"])).await.unwrap();
        let report = settled(&handle, &agent).await;
        assert_eq!(pool_reason(&report), Some(Reason::PoolMissing));
        let VolumeHealth::Unavailable(problem) = &report.volumes[0].health else { panic!("{report:?}") };
        assert!(
            problem.message.contains("it was on /disk, which is no longer listed"),
            "{}",
            problem.message
        );
        agent.apply(with_volume(4, id, &["/disk"])).await.unwrap();
        let report = settled(&handle, &agent).await;
        assert_eq!((&report.volumes[0].health, pool_reason(&report)), (&VolumeHealth::Online, None));
    });
}

#[test]
fn a_disk_that_moved_is_found_and_where_it_was_is_forgotten() {
    run(40, |handle| async move {
        let (node, agent, id) = with_one_volume(&handle).await;
        agent.stop();
        let disk = node.disks.borrow_mut().remove("/disk").unwrap();
        node.disks.borrow_mut().insert("/moved".into(), disk);
        let agent = node.start(&handle).await;
        settled(&handle, &agent).await;
        agent.apply(with_volume(2, id, &["/moved"])).await.unwrap();
        let report = settled(&handle, &agent).await;
        assert_eq!((&report.volumes[0].health, pool_reason(&report)), (&VolumeHealth::Online, None));
        agent.apply(with_volume(3, id, &["/moved"])).await.unwrap();
        agent.stop();
        // What is blank now is what the pool was on.
        node.disks.borrow_mut().insert("/moved".into(), Ok(ram(64 * MIB)));
        let agent = node.start(&handle).await;
        let health = settled(&handle, &agent).await.volumes[0].health.clone();
        assert!(matches!(&health, VolumeHealth::Faulted(p) if p.reason == Reason::PoolMissing), "{health:?}");
    });
}

/// A disk with the same content.
async fn copied(handle: &Handle, node: &Node, path: &str) -> Arc<dyn BlockDevice> {
    let disk = node.disks.borrow()[path].clone().unwrap();
    let copy = ram(disk.info().bytes());
    let (from, to) = (Bytes::open(handle, &*disk), Bytes::open(handle, &*copy));
    for at in (0..disk.info().bytes()).step_by(64 << 10) {
        to.write(at, &from.read(at, 64 << 10).await.unwrap()).await.unwrap();
    }
    copy
}

#[test]
fn a_copy_of_a_disk_is_told_from_it_or_a_person_asked() {
    run(46, |handle| async move {
        let node = Node::with_disk("/disk", 64 * MIB);
        node.disks.borrow_mut().insert("/member".into(), Ok(ram(32 * MIB)));
        let agent = node.start(&handle).await;
        let mut first = with_volume(1, None, &["/disk", "/member"]);
        first.volumes[0].provision = Provision::Create;
        agent.apply(first).await.unwrap();
        let id = settled(&handle, &agent).await.pools[0].id;
        // One of the pool's only lead, which nothing tells from it: either can be taken out again.
        agent.stop();
        let copy = copied(&handle, &node, "/disk").await;
        node.disks.borrow_mut().insert("/copy".into(), Ok(copy));
        let agent = node.start(&handle).await;
        agent.apply(with_volume(2, id, &["/disk", "/member", "/copy"])).await.unwrap();
        let reasons = |report: &NodeReport| {
            let disks = report.pools[0].disks.iter();
            disks.map(|disk| disk.problem.as_ref().map(|problem| problem.reason)).collect::<Vec<_>>()
        };
        agent.stop();
        let agent = node.start(&handle).await;
        let report = settled(&handle, &agent).await;
        assert_eq!(reasons(&report), [Some(Reason::DiskTwice), None, Some(Reason::DiskTwice)]);
        assert!(matches!(report.volumes[0].health, VolumeHealth::Unavailable(_)), "{report:?}");
        agent.apply(with_volume(3, id, &["/disk", "/member"])).await.unwrap();
        let report = settled(&handle, &agent).await;
        assert_eq!((&report.volumes[0].health, reasons(&report)), (&VolumeHealth::Online, vec![None, None]));
        // One of a member from before the pool was opened anew, in the member's place.
        agent.stop();
        let copy = copied(&handle, &node, "/member").await;
        let agent = node.start(&handle).await;
        settled(&handle, &agent).await;
        agent.stop();
        let member = node.disks.borrow_mut().insert("/member".into(), Ok(copy)).unwrap();
        let agent = node.start(&handle).await;
        let report = settled(&handle, &agent).await;
        assert_eq!(reasons(&report), [None, Some(Reason::DiskOutdated)]);
        assert_eq!(pool_reason(&report), Some(Reason::DiskMissing));
        assert_eq!(report.volumes[0].health, VolumeHealth::Online, "it has nothing there");
        agent.stop();
        node.disks.borrow_mut().insert("/member".into(), member);
        let agent = node.start(&handle).await;
        let report = settled(&handle, &agent).await;
        assert_eq!((&report.volumes[0].health, reasons(&report)), (&VolumeHealth::Online, vec![None, None]));
    });
}

#[test]
fn an_old_copy_of_a_pools_only_disk_is_refused() {
    run(47, |handle| async move {
        let (node, agent, id) = with_one_volume(&handle).await;
        agent.apply(with_volume(1, id, &["/disk"])).await.unwrap();
        settled(&handle, &agent).await;
        let bytes = Bytes::open(&handle, &*node.device(volume_id(1)));
        bytes.write_durably(0, &[1; 4096]).await.unwrap();
        agent.prepare_for_shutdown().await;
        let copy = copied(&handle, &node, "/disk").await;
        let agent = node.start(&handle).await;
        settled(&handle, &agent).await;
        let bytes = Bytes::open(&handle, &*node.device(volume_id(1)));
        bytes.write_durably(0, &[2; 4096]).await.unwrap();
        // Nothing but data has changed since, and the process is killed.
        agent.stop();
        let original = node.disks.borrow_mut().insert("/disk".into(), Ok(Arc::clone(&copy))).unwrap();
        let agent = node.start(&handle).await;
        assert_eq!(pool_reason(&settled(&handle, &agent).await), Some(Reason::DiskOutdated));
        agent.stop();
        node.disks.borrow_mut().insert("/disk".into(), original);
        let agent = node.start(&handle).await;
        settled(&handle, &agent).await;
        let mut orders = with_volume(2, id, &["/disk"]);
        orders.volumes.push(DesiredVolume { thin: true, ..wanted(2, 4 * MIB) });
        agent.apply(orders.clone()).await.unwrap();
        assert_eq!(health_of(&settled(&handle, &agent).await, 2), VolumeHealth::Online);
        let bytes = Bytes::open(&handle, &*node.device(volume_id(1)));
        bytes.write_durably(0, &[2; 4096]).await.unwrap();
        agent.prepare_for_shutdown().await;
        let disk = node.disks.borrow_mut().insert("/disk".into(), Ok(copy)).unwrap();
        let agent = node.start(&handle).await;
        let report = settled(&handle, &agent).await;
        assert_eq!(pool_reason(&report), Some(Reason::DiskOutdated));
        assert_eq!(report.pools[0].disks[0].problem.as_ref().unwrap().reason, Reason::DiskOutdated);
        for number in [1, 2] {
            let health = health_of(&report, number);
            assert!(matches!(health, VolumeHealth::Unavailable(_)), "nothing is lost: {health:?}");
        }
        // Beside the disk it does no harm.
        let copy = node.disks.borrow_mut().insert("/disk".into(), disk.clone()).unwrap();
        node.disks.borrow_mut().insert("/copy".into(), copy.clone());
        agent.stop();
        let agent = node.start(&handle).await;
        let mut beside = orders.clone();
        beside.revision.index += 1;
        beside.pools[0].disks.insert(0, DesiredDisk { path: "/copy".into(), overwrite_foreign_data: false });
        agent.apply(beside).await.unwrap();
        agent.stop();
        let agent = node.start(&handle).await;
        let report = settled(&handle, &agent).await;
        assert_eq!(health_of(&report, 1), VolumeHealth::Online, "{report:?}");
        assert_eq!(report.pools[0].disks[0].problem.as_ref().unwrap().reason, Reason::DiskNotInUse);
        agent.stop();
        node.disks.borrow_mut().insert("/disk".into(), copy);
        let agent = node.start(&handle).await;
        orders.revision.index += 2;
        agent.apply(orders.clone()).await.unwrap();
        assert_eq!(pool_reason(&settled(&handle, &agent).await), Some(Reason::DiskOutdated));
        // Also when it is ordered once more, or something else is.
        orders.revision.index += 1;
        agent.apply(orders.clone()).await.unwrap();
        assert_eq!(pool_reason(&settled(&handle, &agent).await), Some(Reason::DiskOutdated));
        agent.stop();
        node.disks.borrow_mut().insert("/disk".into(), disk);
        let agent = node.start(&handle).await;
        let report = settled(&handle, &agent).await;
        assert_eq!((pool_reason(&report), health_of(&report, 1)), (None, VolumeHealth::Online));
        let bytes = Bytes::open(&handle, &*node.device(volume_id(1)));
        assert_eq!(bytes.read(0, 4096).await.unwrap(), [2; 4096]);
    });
}

#[test]
fn a_pool_takes_no_other_disk_in_the_place_of_one_that_is_missing() {
    run(31, |handle| async move {
        let node = Node::with_disk("/disk", 64 * MIB);
        node.disks.borrow_mut().insert("/second".into(), Ok(ram(32 * MIB)));
        let agent = node.start(&handle).await;
        agent.apply(on_disks(1, None, &["/disk", "/second"])).await.unwrap();
        let before = settled(&handle, &agent).await.pools[0].clone();
        agent.stop();
        let second = node.disks.borrow_mut().insert("/second".into(), Ok(ram(32 * MIB))).unwrap();
        *node.kept.borrow_mut() = Some(on_disks(2, before.id, &["/disk", "/second"]));
        let agent = node.start(&handle).await;
        let told = |report: &NodeReport| {
            let problem = report.pools.first().and_then(|pool| pool.problem.as_ref());
            problem.is_some_and(|problem| problem.message.contains("is missing: bring that back first"))
        };
        let report = eventually(&handle, &agent, told).await;
        let seen = report.pools[0].disks[1].problem.as_ref().unwrap().reason;
        assert_eq!((pool_reason(&report), seen), (Some(Reason::DiskMissing), Reason::DiskNotAdded));
        // The pool misses it also when nobody names it.
        agent.apply(on_disks(3, before.id, &["/disk"])).await.unwrap();
        let report = settled(&handle, &agent).await;
        assert_eq!((report.pools[0].disks.len(), pool_reason(&report)), (1, Some(Reason::DiskMissing)));
        let problem = report.pools[0].problem.as_ref().unwrap();
        assert!(problem.message.contains("list its path"), "{}", problem.message);
        // Nothing was written on the blank one, and the right one is taken back when it comes.
        node.disks.borrow_mut().insert("/second".into(), second);
        agent.apply(on_disks(4, before.id, &["/disk", "/second"])).await.unwrap();
        let whole = |report: &NodeReport| report.pools[0] == before;
        eventually(&handle, &agent, whole).await;
    });
}

#[test]
fn a_copy_of_a_disk_that_the_pool_runs_on_is_told_from_one_that_came_back() {
    run(43, |handle| async move {
        let node = Node::with_disk("/disk", 64 * MIB);
        let agent = node.start(&handle).await;
        agent.apply(DesiredNode { volumes: vec![wanted(1, MIB)].into(), ..desired(1) }).await.unwrap();
        let before = settled(&handle, &agent).await;
        let copy = ram(64 * MIB);
        let disk = node.disks.borrow()["/disk"].clone().unwrap();
        let (from, to) = (Bytes::open(&handle, &*disk), Bytes::open(&handle, &*copy));
        for at in (0..64).map(|mib| mib * MIB) {
            to.write(at, &from.read(at, 1 << 20).await.unwrap()).await.unwrap();
        }
        node.disks.borrow_mut().insert("/copy".into(), Ok(copy));
        let id = before.pools[0].id;
        agent.apply(with_volume(2, id, &["/disk", "/copy"])).await.unwrap();
        let report = settled(&handle, &agent).await;
        let problem = report.pools[0].disks[1].problem.as_ref().unwrap();
        assert_eq!(problem.reason, Reason::DiskNotInUse, "it may be taken out again");
        let words = &problem.message;
        assert!(words.starts_with("/copy is a copy of /disk") && !words.contains("restart"), "{words}");
        assert!(words.contains("remove /copy from spec.pools[].disks"), "{words}");
        assert_eq!(pool_reason(&report), Some(Reason::DiskNotAdded));
        assert_eq!(report.volumes[0].health, VolumeHealth::Online, "what runs goes on");
        agent.apply(with_volume(3, id, &["/disk"])).await.unwrap();
        let report = settled(&handle, &agent).await;
        assert_eq!((&report.pools[0].problem, report.pools[0].disks.len()), (&None, 1));
    });
}

#[test]
fn disks_of_others_are_left_alone() {
    run(8, |handle| async move {
        let node = Node::with_disk("/disk", 64 * MIB);
        let agent = node.start(&handle).await;
        agent.apply(desired(1)).await.unwrap();
        settled(&handle, &agent).await;
        agent.stop();
        *node.kept.borrow_mut() = None;
        let agent = node.start(&handle).await;
        let cluster = ClusterId(uuid::Uuid::from_u128(2));
        let other = DesiredNode { cluster, ..desired(1) };
        agent.apply(other).await.unwrap();
        let report = settled(&handle, &agent).await;
        let problem = report.pools[0].problem.as_ref().unwrap();
        assert_eq!(problem.reason, Reason::DiskOfAnotherCluster);
        assert_eq!(report.pools[0].disks[0].health, DiskHealth::Faulted);
        node.disks.borrow_mut().insert("/spare".into(), Ok(ram(32 * MIB)));
        agent.apply(DesiredNode { cluster, ..on_disks(2, None, &["/spare"]) }).await.unwrap();
        assert_eq!(pool_reason(&settled(&handle, &agent).await), None, "another disk is named");
        agent.stop();
        *node.kept.borrow_mut() = None;
        let agent = node.start(&handle).await;
        let mut renamed = desired(1);
        renamed.pools[0].name = "another".into();
        agent.apply(renamed).await.unwrap();
        let report = settled(&handle, &agent).await;
        assert_eq!(report.pools[0].problem.as_ref().unwrap().reason, Reason::DiskOfAnotherPool);

        node.disks.borrow_mut().insert("/blank".into(), Ok(ram(32 * MIB)));
        let mut elsewhere = on_disks(2, None, &["/blank"]);
        elsewhere.pools[0].name = "another".into();
        agent.apply(elsewhere).await.unwrap();
        assert_eq!(pool_reason(&settled(&handle, &agent).await), None, "another disk is named");
    });
}

#[test]
fn a_mistyped_new_disk_is_not_asked_back() {
    run(1, |handle| async move {
        let (node, agent, id) = with_one_volume(&handle).await;
        agent.apply(with_volume(2, id, &["/disk", "/typo"])).await.unwrap();
        let running = settled(&handle, &agent).await;
        agent.stop();
        for report in [running, settled(&handle, &node.start(&handle).await).await] {
            let advice = &report.pools[0].disks[1].problem.as_ref().unwrap().message;
            assert_eq!(advice, "/typo: there is no such file or device: check the path");
        }
    });
}
