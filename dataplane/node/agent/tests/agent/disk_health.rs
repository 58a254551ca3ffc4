//! Disks of open pools that fail, and what is said of their volumes.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use basalt_agent::{
    Agent, DesiredNode, DesiredVolume, DiskHealth, NodeReport, PoolHealth, Reason, VolumeHealth,
};
use basalt_bdev::{BlockDevice, IoError, Lba};
use basalt_device_mem::{Fault, Faults, FaultyDevice, ImageDevice, OperationKind};
use basalt_device_uring::Backing;
use basalt_reactor::Handle;

use crate::node::{Node, desired, eventually, holders, on_disks, problem_of, settled, tombstone, wanted};
use crate::support::{Bytes, MIB, ram, run, volume_id};

/// A node with one volume of a megabyte on a disk that fails by rule.
async fn on_a_faulty_disk(handle: &Handle) -> (Rc<Node>, Agent, Arc<Faults>, Bytes) {
    let faulty = FaultyDevice::new(ram(64 * MIB));
    let faults = Arc::clone(faulty.faults());
    let node = Rc::new(Node::default());
    node.disks.borrow_mut().insert("/disk".into(), Ok(Arc::new(faulty)));
    let agent = node.start(handle).await;
    agent.apply(DesiredNode { volumes: vec![wanted(1, MIB)].into(), ..desired(1) }).await.unwrap();
    assert_eq!(settled(handle, &agent).await.volumes[0].health, VolumeHealth::Online);
    let bytes = Bytes::open(handle, &*node.device(volume_id(1)));
    (node, agent, faults, bytes)
}

#[test]
fn a_disk_that_turns_read_only_is_told_and_trusted_again_later() {
    run(14, |handle| async move {
        let (_node, agent, faults, bytes) = on_a_faulty_disk(&handle).await;
        faults.inject(Fault::always(OperationKind::Write, IoError::ReadOnly));
        bytes.write(0, &[1; 512]).await.unwrap_err();
        let failing = |report: &NodeReport| report.pools[0].disks[0].health == DiskHealth::Faulted;
        let report = eventually(&handle, &agent, failing).await;
        let pool = &report.pools[0];
        assert_eq!(pool.health, PoolHealth::ReadOnly);
        for problem in [&pool.problem, &pool.disks[0].problem] {
            let problem = problem.as_ref().unwrap();
            assert_eq!(problem.reason, Reason::DiskErrors);
            assert!(problem.message.starts_with("writes of /disk fail (the device is read-only)"));
        }
        let problem = problem_of(&report.volumes[0].health);
        assert_eq!(problem.reason, Reason::DiskErrors);
        assert!(problem.message.starts_with("pool pool: writes of /disk fail"), "{}", problem.message);
        handle.sleep(Duration::from_secs(100)).await;
        assert!(failing(&agent.report()));
        // No host has a path, so nobody asks the disk for anything: it is found to work all the same.
        faults.clear();
        handle.sleep(Duration::from_secs(60)).await;
        let report = agent.report();
        assert_eq!((report.pools[0].health, &report.pools[0].problem), (PoolHealth::Online, &None));
        assert_eq!(report.pools[0].disks[0].health, DiskHealth::Online);
        assert_eq!(report.volumes[0].health, VolumeHealth::Online);
    });
}

#[test]
fn a_disk_without_space_below_it_has_a_reason_of_its_own() {
    run(14, |handle| async move {
        let (_node, agent, faults, bytes) = on_a_faulty_disk(&handle).await;
        faults.inject(Fault::always(OperationKind::Write, IoError::CapacityExceeded));
        bytes.write(0, &[1; 512]).await.unwrap_err();
        let report =
            eventually(&handle, &agent, |report: &NodeReport| report.pools[0].disks[0].problem.is_some())
                .await;
        assert_eq!(report.pools[0].disks[0].problem.as_ref().unwrap().reason, Reason::DiskFull);

        faults.clear();
        bytes.write(0, &[1; 512]).await.unwrap();
        handle.sleep(Duration::from_secs(60)).await;
        assert_eq!(agent.report().pools[0].disks[0].problem, None);
    });
}

#[test]
fn a_disk_of_several_takes_only_the_volumes_with_it_that_have_data_there() {
    run(35, |handle| async move {
        let node = Node::with_disk("/disk", 16 * MIB);
        let cached = ImageDevice::new(Arc::new(vec![0; 16 << 20]), basalt_bdev::BlockSize::B512, true);
        let faulty = FaultyDevice::new(Arc::new(cached));
        let faults = Arc::clone(faulty.faults());
        node.disks.borrow_mut().insert("/second".into(), Ok(Arc::new(faulty)));
        let agent = node.start(&handle).await;
        // The first one has room for eleven extents, and has more of them left for the thin volume.
        let thin = DesiredVolume { thin: true, ..wanted(3, 4 * MIB) };
        let volumes = vec![wanted(1, 4 * MIB), wanted(2, 10 * MIB), thin];
        let desired = DesiredNode { volumes: volumes.into(), ..on_disks(1, None, &["/disk", "/second"]) };
        agent.apply(desired.clone()).await.unwrap();
        // Only a pool with a known id is reopened.
        let known = on_disks(2, settled(&handle, &agent).await.pools[0].id, &["/disk", "/second"]);
        agent.apply(DesiredNode { volumes: desired.volumes, ..known }).await.unwrap();
        settled(&handle, &agent).await;
        let [own, other, thin] =
            [1, 2, 3].map(|number| Bytes::open(&handle, &*node.device(volume_id(number))));
        thin.write(0, &[1; 512]).await.unwrap();
        thin.flush().await.unwrap();
        faults.inject(Fault::always(OperationKind::Any, IoError::DeviceGone));
        other.write(0, &[1; 512]).await.unwrap_err();
        let failing = |report: &NodeReport| report.pools[0].disks[1].health == DiskHealth::Faulted;
        let report = eventually(&handle, &agent, failing).await;
        assert_eq!(report.pools[0].health, PoolHealth::ReadOnly);
        let healths = |report: &NodeReport| {
            report.volumes.iter().map(|volume| volume.health.clone()).collect::<Vec<_>>()
        };
        let [first, second, third] = healths(&report).try_into().unwrap();
        assert_eq!([first, third], [VolumeHealth::Online, VolumeHealth::Online]);
        let problem = problem_of(&second);
        assert!(problem.message.starts_with("pool pool: writes of /second fail"), "{}", problem.message);
        // And so it is: what lies on the other disk is served and kept.
        for bytes in [&own, &thin] {
            bytes.write(0, &[7; 512]).await.unwrap();
            bytes.flush().await.unwrap();
            assert_eq!(bytes.read(0, 512).await.unwrap(), [7; 512]);
        }
        // A cached first write flushes all disks, so the pool suspends the dead one.
        thin.write(MIB, &[1; 512]).await.unwrap();
        thin.flush().await.unwrap();
        handle.sleep(Duration::from_secs(5)).await;
        let [first, _, third] = healths(&agent.report()).try_into().unwrap();
        assert_eq!([first, third], [VolumeHealth::Online, VolumeHealth::Online]);
        faults.clear();
        handle.sleep(Duration::from_secs(60)).await;
        let report = agent.report();
        assert_eq!(healths(&report), [const { VolumeHealth::Online }; 3]);
        assert_eq!((report.pools[0].health, &report.pools[0].problem), (PoolHealth::Online, &None));
    });
}

/// A node with a volume on a disk whose properties a test changes.
async fn on_a_disk(handle: &Handle) -> (Rc<Node>, Agent, Arc<dyn BlockDevice>) {
    let disk = ram(64 * MIB);
    let node = Node::with_disk("/disk", MIB);
    node.disks.borrow_mut().insert("/disk".into(), Ok(Arc::clone(&disk)));
    let agent = node.start(handle).await;
    agent.apply(DesiredNode { volumes: vec![wanted(1, 8 * MIB)].into(), ..desired(1) }).await.unwrap();
    settled(handle, &agent).await;
    (node, agent, disk)
}

#[test]
fn a_disk_whose_file_was_cut_is_faulted_for_good() {
    run(52, |handle| async move {
        let (_node, agent, disk) = on_a_disk(&handle).await;
        disk.info().set_condition(Backing::Shortened { was: 64 * MIB, is: 20 * MIB }.into());
        let failing = |report: &NodeReport| report.pools[0].disks[0].health == DiskHealth::Faulted;
        eventually(&handle, &agent, failing).await;
        handle.sleep(Duration::from_secs(60)).await;
        let report = agent.report();
        let problem = report.pools[0].disks[0].problem.clone().unwrap();
        assert_eq!((problem.reason, report.pools[0].health), (Reason::DiskTooSmall, PoolHealth::ReadOnly));
        assert!(
            problem.message.starts_with(
                "/disk: the file was truncated from 67108864 to 20971520 bytes; the data beyond that is lost"
            ),
            "{}",
            problem.message
        );
        assert_eq!(problem_of(&report.volumes[0].health).reason, Reason::DiskTooSmall);
    });
}

#[test]
fn a_disk_whose_flush_has_failed_is_faulted_until_it_is_opened_anew() {
    run(55, |handle| async move {
        let (_node, agent, disk) = on_a_disk(&handle).await;
        disk.info().set_condition(Backing::WritesLost.into());
        let failing = |report: &NodeReport| report.pools[0].disks[0].health == DiskHealth::Faulted;
        eventually(&handle, &agent, failing).await;
        // Reads and writes succeed all the while, which proves nothing.
        handle.sleep(Duration::from_secs(60)).await;
        let report = agent.report();
        let problem = report.pools[0].disks[0].problem.clone().unwrap();
        assert_eq!((problem.reason, report.pools[0].health), (Reason::DiskErrors, PoolHealth::ReadOnly));
        assert!(problem.message.starts_with("/disk: a flush of the disk failed"), "{}", problem.message);
        assert_eq!(problem_of(&report.volumes[0].health).reason, Reason::DiskErrors);
    });
}

#[test]
fn a_disk_that_was_deleted_or_moved_is_told_and_serves_until_it_is_back() {
    run(53, |handle| async move {
        let (node, agent, disk) = on_a_disk(&handle).await;
        for (backing, said) in [(Backing::Deleted, "the file was deleted"), (Backing::Elsewhere, "this path")]
        {
            disk.info().set_condition(backing.into());
            let said = format!("/disk: {said}");
            let told = |report: &NodeReport| {
                let problem = report.pools[0].disks[0].problem.as_ref();
                problem.is_some_and(|problem| problem.message.starts_with(&said))
            };
            let report = eventually(&handle, &agent, told).await;
            let disk = &report.pools[0].disks[0];
            let problem = disk.problem.clone().unwrap();
            assert_eq!((disk.health, problem.reason), (DiskHealth::Suspected, Reason::DiskMissing));
            assert_eq!(
                (report.pools[0].health, &report.pools[0].problem),
                (PoolHealth::Online, &Some(problem)),
                "with this reason nothing new is placed there"
            );
            assert_eq!(report.volumes[0].health, VolumeHealth::Online);
            assert_eq!(node.exports.borrow().len(), 1);
        }
        disk.info().set_condition(Backing::Sound.into());
        let sound = |report: &NodeReport| report.pools[0].disks[0].problem.is_none();
        let report = eventually(&handle, &agent, sound).await;
        assert_eq!((report.pools[0].health, &report.pools[0].problem), (PoolHealth::Online, &None));
    });
}

#[test]
fn a_pool_whose_disk_is_dead_is_closed_and_a_new_one_takes_its_place() {
    run(43, |handle| async move {
        let (node, agent, faults, bytes) = on_a_faulty_disk(&handle).await;
        for kind in [OperationKind::Write, OperationKind::Read, OperationKind::Flush] {
            faults.inject(Fault::always(kind, IoError::DeviceGone));
        }
        bytes.write(0, &[1; 512]).await.unwrap_err();
        drop(bytes);
        let id = agent.report().pools[0].id;
        let going = DesiredNode { tombstones: vec![tombstone(1, 1)], ..on_disks(2, id, &["/disk"]) };
        agent.apply(going).await.unwrap();
        let report = settled(&handle, &agent).await;
        assert_eq!((report.pools[0].health, report.deleted.len()), (PoolHealth::ReadOnly, 0));
        assert!(node.exports.borrow().is_empty(), "what is to be deleted is not served");
        // Somebody has said that the disks are lost, and taken the pool out; then there is another disk at
        // its path.
        agent.apply(DesiredNode { pools: Vec::new(), ..desired(3) }).await.unwrap();
        settled(&handle, &agent).await;
        assert_eq!(holders(&node, "/disk"), 0);
        node.disks.borrow_mut().insert("/disk".into(), Ok(ram(64 * MIB)));
        let again = DesiredVolume { pool: "pool".into(), ..wanted(2, MIB) };
        agent.apply(DesiredNode { volumes: vec![again].into(), ..desired(4) }).await.unwrap();
        let report = settled(&handle, &agent).await;
        assert_eq!(
            (report.pools[0].health, &report.volumes[0].health),
            (PoolHealth::Online, &VolumeHealth::Online)
        );
        assert_ne!(report.pools[0].id, id);
    });
}

#[test]
fn a_disk_with_a_bad_sector_is_suspected_and_serves_on() {
    run(15, |handle| async move {
        let (_node, agent, faults, bytes) = on_a_faulty_disk(&handle).await;
        faults.inject(Fault { count: 1, ..Fault::always(OperationKind::Read, IoError::Medium) });
        bytes.read(0, 512).await.unwrap_err();
        let suspected = |report: &NodeReport| report.pools[0].disks[0].health == DiskHealth::Suspected;
        let report = eventually(&handle, &agent, suspected).await;
        let problem = report.pools[0].disks[0].problem.as_ref().unwrap();
        assert!(problem.message.starts_with("reads of /disk have failed (the medium"), "{}", problem.message);
        assert_eq!(report.pools[0].health, PoolHealth::Online);
        assert_eq!(report.volumes[0].health, VolumeHealth::Online);
        bytes.read(0, 512).await.unwrap();
        handle.sleep(Duration::from_secs(40)).await;
        assert_eq!(agent.report().pools[0].disks[0].health, DiskHealth::Online);
    });
}

#[test]
fn writes_that_fail_again_and_again_make_a_disk_faulted() {
    run(16, |handle| async move {
        let (_node, agent, faults, bytes) = on_a_faulty_disk(&handle).await;
        faults.inject(Fault::always(OperationKind::Flush, IoError::Medium));
        faults.inject(Fault::always(OperationKind::Write, IoError::Medium));
        let mut seen = Vec::new();
        for _ in 0..10 {
            bytes.write(0, &[1; 512]).await.unwrap_err();
            handle.sleep(Duration::from_secs(1)).await;
            seen.push(agent.report().pools[0].disks[0].health);
        }
        seen.dedup();
        assert!(seen.ends_with(&[DiskHealth::Suspected, DiskHealth::Faulted]), "{seen:?}");
    });
}

#[test]
fn an_idle_disk_that_dies_is_faulted_but_not_for_a_bad_sector() {
    for (end, health) in [(u64::MAX, DiskHealth::Faulted), (2048, DiskHealth::Suspected)] {
        run(14, |handle| async move {
            let (_node, agent, faults, _) = on_a_faulty_disk(&handle).await;
            handle.sleep(Duration::from_secs(100)).await;
            faults.inject(Fault {
                range: Lba(0)..Lba(end),
                ..Fault::always(OperationKind::Any, IoError::Medium)
            });
            for _ in 0..3 {
                handle.sleep(Duration::from_secs(20)).await;
                assert_eq!(agent.report().pools[0].disks[0].health, health);
            }
            faults.clear();
            handle.sleep(Duration::from_secs(60)).await;
            assert_eq!(agent.report().pools[0].disks[0].health, DiskHealth::Online);
        });
    }
}
