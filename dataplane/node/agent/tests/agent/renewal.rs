//! The node's part in the replacement of a disk.

use std::rc::Rc;
use std::sync::Arc;

use basalt_agent::{Agent, DesiredNode, NodeReport, PoolHealth, Reason, VolumeHealth};
use basalt_bdev::{BlockDevice, BlockSize};
use basalt_clock::SeededRandom;
use basalt_desired::{Problem, Renewal, TrashedVolume};
use basalt_device_mem::{Crashes, RecordingDevice};
use basalt_ids::{Generation, PoolId, PurgeOrder};
use basalt_lvol::{inspect, remove_labels};
use basalt_reactor::Handle;

use crate::node::{
    Node, desired, eventually, health_of, on_disks, pool_reason, settled, tombstone, wanted, with_volume,
};
use crate::support::{Bytes, CLUSTER, MIB, create, in_life, named, ram, run, volume, volume_id};

fn renewed(mut state: DesiredNode, renewal: Renewal) -> DesiredNode {
    state.pools[0].renewal = Some(renewal);
    state
}

fn is_blank(report: &NodeReport, path: &str) -> bool {
    let disk = report.pools[0].disks.iter().find(|disk| disk.path == path);
    disk.and_then(|disk| disk.problem.as_ref()).is_some_and(|problem| problem.reason == Reason::DiskBlank)
}

#[test]
fn a_pool_is_created_anew_on_a_blank_disk_and_its_surviving_one() {
    // The dead disk is the first or the second, and is missed at a start or is still open.
    for (dead, restarts) in [("/a", true), ("/b", true), ("/a", false), ("/b", false)] {
        run(31, move |handle| async move {
            let node = Node::with_disk("/a", 64 * MIB);
            node.disks.borrow_mut().extend(["/b", "/new"].map(|path| (path.into(), Ok(ram(64 * MIB)))));
            let mut agent = node.start(&handle).await;
            let first =
                DesiredNode { volumes: vec![wanted(1, MIB)].into(), ..on_disks(1, None, &["/a", "/b"]) };
            agent.apply(first).await.unwrap();
            let id = settled(&handle, &agent).await.pools[0].id;
            if restarts {
                agent.apply(with_volume(2, id, &["/a", "/b"])).await.unwrap();
                agent.stop();
                node.disks.borrow_mut().remove(dead);
                agent = node.start(&handle).await;
            }
            let paths = ["/a", "/b"].map(|path| if path == dead { "/new" } else { path });
            agent.apply(renewed(with_volume(3, id, &paths), Renewal::Proposed)).await.unwrap();
            let report = eventually(&handle, &agent, |report| is_blank(report, "/new")).await;
            assert!(!is_blank(&report, "/a") && !is_blank(&report, "/b"));
            assert_eq!(report.pools[0].id, id, "a proposal changes nothing");

            let emptied = DesiredNode { tombstones: vec![tombstone(1, 2)], ..on_disks(4, None, &paths) };
            agent.apply(renewed(emptied, Renewal::Replaces(id.unwrap()))).await.unwrap();
            let is_new = |report: &NodeReport| {
                report.pools[0].health == PoolHealth::Online
                    && report.pools[0].id != id
                    && report.deleted.len() == 1
            };
            let report = eventually(&handle, &agent, is_new).await;
            assert!(report.pools[0].capacity > 64 * MIB && report.pools[0].problem.is_none(), "{report:?}");
            assert!(node.exports.borrow().is_empty());
        });
    }
}

#[test]
fn the_old_disk_under_a_new_path_is_not_blank_and_another_pool_is_not_wiped() {
    run(32, |handle| async move {
        let node = Node::with_disk("/disk", 64 * MIB);
        let agent = node.start(&handle).await;
        agent.apply(DesiredNode { volumes: vec![wanted(1, MIB)].into(), ..desired(1) }).await.unwrap();
        let id = settled(&handle, &agent).await.pools[0].id;
        agent.stop();
        let disk = node.disks.borrow_mut().remove("/disk").unwrap();
        node.disks.borrow_mut().insert("/moved".into(), disk);
        let other = Renewal::Replaces(PoolId::from_random(7));
        for (index, known, renewal) in [(2, id, Renewal::Proposed), (3, None, other)] {
            let agent = node.start(&handle).await;
            agent.apply(renewed(with_volume(index, known, &["/moved"]), renewal)).await.unwrap();
            let report =
                eventually(&handle, &agent, |report| report.settled && report.revision.index == index).await;
            assert_eq!((report.pools[0].id, pool_reason(&report)), (id, None));
            assert_eq!(health_of(&report, 1), VolumeHealth::Online);
            agent.stop();
            // The next start finds the pool by its new desired state alone.
            *node.kept.borrow_mut() = None;
        }
    });
}

/// Node whose pool on `/a` and `/b` serves volumes 1 and 2, with the blank disk `/new`.
async fn with_two_volumes(handle: &Handle) -> (Rc<Node>, Agent, PoolId) {
    let node = Node::with_disk("/a", 16 * MIB);
    node.disks.borrow_mut().extend(["/b", "/new"].map(|path| (path.into(), Ok(ram(16 * MIB)))));
    let agent = node.start(handle).await;
    let volumes = vec![wanted(1, MIB), wanted(2, MIB)];
    agent.apply(DesiredNode { volumes: volumes.into(), ..on_disks(1, None, &["/a", "/b"]) }).await.unwrap();
    let id = settled(handle, &agent).await.pools[0].id.unwrap();
    (node, agent, id)
}

fn names_volume_2(problem: Option<&Problem>) -> bool {
    problem.is_some_and(|problem| {
        problem.reason.as_str() == "UnknownVolumes" && problem.message.contains(&volume_id(2).to_string())
    })
}

#[test]
fn no_disk_is_offered_as_blank_while_the_pool_holds_an_unknown_volume() {
    run(33, |handle| async move {
        let (_node, agent, id) = with_two_volumes(&handle).await;
        let proposed = |index| renewed(with_volume(index, Some(id), &["/a", "/new"]), Renewal::Proposed);
        agent.apply(proposed(2)).await.unwrap();
        let report = settled(&handle, &agent).await;
        assert!(names_volume_2(report.pools[0].disks[1].problem.as_ref()), "{report:?}");
        assert_eq!(pool_reason(&report), Some(Reason::DiskNotNamed));

        agent.apply(DesiredNode { tombstones: vec![tombstone(2, 2)], ..proposed(3) }).await.unwrap();
        eventually(&handle, &agent, |report| is_blank(report, "/new")).await;
    });
}

#[test]
fn a_pool_with_a_volume_that_was_not_deleted_is_neither_closed_nor_wiped() {
    // The control plane does not know volume 2, or has only a tombstone from before its last use.
    for (restarts, outdated) in [(false, false), (true, false), (false, true), (true, true)] {
        run(34, move |handle| async move {
            let (node, mut agent, id) = with_two_volumes(&handle).await;
            if restarts {
                agent.stop();
                *node.kept.borrow_mut() = None;
                agent = node.start(&handle).await;
            }
            let replacing = |index| DesiredNode {
                tombstones: [tombstone(1, 2)].into_iter().chain(outdated.then(|| tombstone(2, 0))).collect(),
                ..renewed(on_disks(index, None, &["/a", "/new"]), Renewal::Replaces(id))
            };
            agent.apply(replacing(2)).await.unwrap();
            let report = settled(&handle, &agent).await;
            assert!(names_volume_2(report.pools[0].problem.as_ref()), "{report:?}");
            assert!(restarts || outdated || node.exports.borrow().contains_key(&volume_id(2)));
            let lead = named("/a", node.disks.borrow()["/a"].as_ref().unwrap());
            let found = inspect(&handle, vec![lead]).await.unwrap();
            assert!(found.pool == id && found.volumes.iter().any(|volume| volume.id == volume_id(2)));

            let (volume, generation, order) = (volume_id(2), Generation(2), PurgeOrder(1));
            let trash =
                vec![TrashedVolume { cluster: CLUSTER, volume, generation, pool: "pool".into(), order }];
            agent
                .apply(DesiredNode { trash, tombstones: vec![tombstone(1, 2)], ..replacing(3) })
                .await
                .unwrap();
            eventually(&handle, &agent, |report| report.pools[0].id.is_some_and(|new| new != id)).await;
        });
    }
}

#[test]
fn a_refused_renewal_wipes_nothing_after_a_restart_without_the_lead() {
    // The renewal is refused while the pool is open, or at its opening.
    for was_open in [true, false] {
        run(36, move |handle| async move {
            let (node, mut agent, id) = with_two_volumes(&handle).await;
            if !was_open {
                agent.stop();
                *node.kept.borrow_mut() = None;
                agent = node.start(&handle).await;
            }
            let replacing = |index, paths| DesiredNode {
                tombstones: vec![tombstone(1, 2)],
                ..renewed(on_disks(index, None, paths), Renewal::Replaces(id))
            };
            agent.apply(replacing(2, &["/a", "/b", "/new"])).await.unwrap();
            assert!(names_volume_2(settled(&handle, &agent).await.pools[0].problem.as_ref()));
            agent.stop();
            node.disks.borrow_mut().insert("/a".into(), Ok(ram(16 * MIB)));
            let agent = node.start(&handle).await;
            agent.apply(replacing(3, &["/a", "/b", "/new"])).await.unwrap();
            assert_eq!(pool_reason(&settled(&handle, &agent).await), Some(Reason::UnknownVolumes));
            let member = named("/b", node.disks.borrow()["/b"].as_ref().unwrap());
            let content = basalt_lvol::examine(&handle, &member).await.unwrap();
            assert!(matches!(content, basalt_lvol::DiskContent::Pool(found) if found.pool == id));
        });
    }
}

/// Returns a pool's UUID, and the images of its lead and its member. Both end in data.
async fn used_disks(handle: &Handle) -> (PoolId, [Vec<u8>; 2]) {
    let images = [(); 2].map(|()| in_life(vec![0; 8 << 20], 1));
    let devices = images.clone().map(|image| image as Arc<dyn BlockDevice>);
    let pool = create(handle, &devices).await.unwrap();
    pool.create_volume(volume(1, MIB)).await.unwrap();
    pool.export().await.unwrap();
    for device in &devices {
        Bytes::open(handle, &**device).write(8 * MIB - 4096, &[7; 4096]).await.unwrap();
    }
    (pool.id(), images.map(|image| image.to_vec()))
}

#[test]
fn an_interrupted_wipe_leaves_no_half_pool_and_is_finished_at_the_next_start() {
    for (survivor, power_fails) in [(0, true), (1, true), (0, false), (1, false)] {
        run(35, move |handle| async move {
            let (id, images) = used_disks(&handle).await;
            let image = images[survivor].clone();
            let recorded = Arc::new(RecordingDevice::new(in_life(image.clone(), 1)));
            remove_labels(&handle, &named("/old", &(Arc::clone(&recorded) as Arc<dyn BlockDevice>)))
                .await
                .unwrap();
            let crashes = Crashes::new(recorded.recording(), image, BlockSize::B512, true);
            let mut crashes = if power_fails { crashes } else { crashes.of_process_ends() };
            let (mut random, mut seen) = (SeededRandom::new(1), std::collections::BTreeSet::new());
            for point in (0..=recorded.recording().len()).flat_map(|point| [point; 2]) {
                crashes.advance(point);
                let state = crashes.state(&mut random);
                if !seen.insert(state.fingerprint) {
                    continue;
                }
                let old: Arc<dyn BlockDevice> = Arc::new(state.device);
                if inspect(&handle, vec![named("/old", &old)]).await.is_ok() {
                    let end = Bytes::open(&handle, &*old).read(8 * MIB - 4096, 4096).await.unwrap();
                    assert_eq!(end, [7; 4096], "the pool opens without its data at point {point}");
                }
                let node = Node::with_disk("/new", 8 * MIB);
                node.disks.borrow_mut().insert("/old".into(), Ok(old));
                let agent = node.start(&handle).await;
                let paths = [["/old", "/new"], ["/new", "/old"]][survivor];
                let emptied = DesiredNode { tombstones: vec![tombstone(1, 10)], ..on_disks(9, None, &paths) };
                agent.apply(renewed(emptied, Renewal::Replaces(id))).await.unwrap();
                let pool = settled(&handle, &agent).await.pools.remove(0);
                let is_new = pool.health == PoolHealth::Online && pool.id != Some(id);
                assert!(is_new && pool.problem.is_none(), "disk {survivor}, point {point}: {pool:?}");
                agent.stop();
            }
            assert!(seen.len() > 2);
        });
    }
}
