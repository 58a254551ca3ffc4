//! Volumes: creation, size, names, access and service.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use basalt_agent::{
    AllowedHosts, DesiredNode, DesiredVolume, DiskHealth, NodeReport, PoolHealth, Reason, VolumeHealth,
};
use basalt_bdev::IoError;
use basalt_desired::Content;
use basalt_lvol::id::{Epoch, Generation, Revision};

use crate::node::{
    BusyExporter, FullExporter, Node, address, desired, eventually, health_of, problem_of, settled,
    tombstone, wanted,
};
use crate::snapshots::snapshot;
use crate::support::{Bytes, MIB, run, volume_id};

#[test]
fn a_volume_comes_to_be_and_comes_back_without_a_control_plane() {
    run(1, |handle| async move {
        let node = Node::with_disk("/disk", 64 * MIB);
        let agent = node.start(&handle).await;
        agent.apply(DesiredNode { volumes: vec![wanted(1, 4 * MIB)].into(), ..desired(7) }).await.unwrap();
        let report = settled(&handle, &agent).await;
        assert_eq!(report.revision, Revision { incarnation: 1, index: 7 });
        assert_eq!(report.pools[0].health, PoolHealth::Online);
        assert_eq!((report.pools[0].used, report.pools[0].allocation_unit), (4 * MIB, MIB));
        assert!(report.pools[0].id.is_some());
        assert_eq!(report.pools[0].disks[0].health, DiskHealth::Online);
        let volume = &report.volumes[0];
        assert_eq!((&volume.health, volume.size), (&VolumeHealth::Online, 4 * MIB));
        assert_eq!((volume.generation, &volume.paths), (Generation(1), &vec![address()]));
        assert_eq!(report.problems, []);
        let bytes = Bytes::open(&handle, &*node.device(volume_id(1)));
        bytes.write(8192, &[9; 512]).await.unwrap();
        drop(bytes);
        agent.stop();
        drop(agent);

        let agent = node.start(&handle).await;
        let again = settled(&handle, &agent).await;
        assert_eq!(again, report);
        let bytes = Bytes::open(&handle, &*node.device(volume_id(1)));
        assert_eq!(bytes.read(8192, 512).await.unwrap(), vec![9; 512]);
    });
}

#[test]
fn a_thin_volume_takes_what_is_written_and_says_how_much() {
    run(15, |handle| async move {
        let node = Node::with_disk("/disk", 64 * MIB);
        let agent = node.start(&handle).await;
        let thin = DesiredVolume { thin: true, ..wanted(1, 1024 * MIB) };
        agent
            .apply(DesiredNode { volumes: vec![thin, wanted(2, 4 * MIB)].into(), ..desired(1) })
            .await
            .unwrap();
        let report = settled(&handle, &agent).await;
        assert_eq!((report.pools[0].used, report.volumes[0].allocated), (4 * MIB, 0));
        assert_eq!((report.volumes[0].size, report.volumes[1].allocated), (1024 * MIB, 4 * MIB));
        let bytes = Bytes::open(&handle, &*node.device(volume_id(1)));
        bytes.write(500 * MIB, &[9; 64 << 10]).await.unwrap();
        let seen = |report: &NodeReport| (report.pools[0].used, report.volumes[0].allocated);
        let before = node.reports.borrow().len();
        assert_eq!(seen(&agent.report()), (4 * MIB, 0), "every write would be news");
        let report = eventually(&handle, &agent, |report| report.pools[0].used > 4 * MIB).await;
        assert_eq!(seen(&report), (4 * MIB + MIB / 16, MIB / 16));
        assert_eq!(node.reports.borrow().len(), before + 1);
        bytes.unmap(500 * MIB, MIB).await.unwrap();
        bytes.flush().await.unwrap();
        eventually(&handle, &agent, |report| seen(report) == (4 * MIB, 0)).await;
    });
}

#[test]
fn a_volume_grows_while_it_is_served_and_is_served_while_it_cannot() {
    run(16, |handle| async move {
        let node = Node::with_disk("/disk", 64 * MIB);
        let agent = node.start(&handle).await;
        let sized =
            |generation, size| DesiredVolume { generation: Generation(generation), ..wanted(1, size) };
        agent.apply(DesiredNode { volumes: vec![sized(1, 4 * MIB)].into(), ..desired(1) }).await.unwrap();
        settled(&handle, &agent).await;
        let device = node.device(volume_id(1));
        let bytes = Bytes::open(&handle, &*device);
        bytes.write(0, &[7; 4096]).await.unwrap();
        agent.apply(DesiredNode { volumes: vec![sized(2, 8 * MIB)].into(), ..desired(2) }).await.unwrap();
        let report = settled(&handle, &agent).await;
        let volume = &report.volumes[0];
        assert_eq!((volume.size, volume.generation, &volume.shortfall), (8 * MIB, Generation(2), &None));
        // Whoever had opened it sees it at once.
        assert_eq!(device.info().bytes(), 8 * MIB);
        bytes.write(8 * MIB - 4096, &[8; 4096]).await.unwrap();

        agent.apply(DesiredNode { volumes: vec![sized(3, 100 * MIB)].into(), ..desired(3) }).await.unwrap();
        let report = settled(&handle, &agent).await;
        let volume = &report.volumes[0];
        assert_eq!(
            (&volume.health, volume.size, volume.generation),
            (&VolumeHealth::Online, 8 * MIB, Generation(2))
        );
        assert_eq!(volume.shortfall.as_ref().unwrap().reason, Reason::PoolFull);
        assert_eq!(bytes.read(0, 4096).await.unwrap(), vec![7; 4096]);
        // Also after a restart: it is served as it is, and grows once there is room.
        agent.stop();
        let agent = node.start(&handle).await;
        let report = settled(&handle, &agent).await;
        assert_eq!((&report.volumes[0].health, report.volumes[0].size), (&VolumeHealth::Online, 8 * MIB));
        agent.apply(DesiredNode { volumes: vec![sized(4, 40 * MIB)].into(), ..desired(4) }).await.unwrap();
        let report = settled(&handle, &agent).await;
        assert_eq!((report.volumes[0].size, &report.volumes[0].shortfall), (40 * MIB, &None));
        agent.apply(DesiredNode { volumes: vec![sized(5, MIB)].into(), ..desired(5) }).await.unwrap();
        let report = settled(&handle, &agent).await;
        let volume = &report.volumes[0];
        assert_eq!((&volume.health, volume.size), (&VolumeHealth::Online, 40 * MIB));
        assert_eq!(volume.shortfall.as_ref().unwrap().reason, Reason::VolumeConflict);
    });
}

#[test]
fn hosts_write_to_a_volume_only_while_they_may() {
    run(45, |handle| async move {
        let node = Node::with_disk("/disk", 64 * MIB);
        let agent = node.start(&handle).await;
        let orders = |generation, read_only| {
            let volume = DesiredVolume {
                generation: Generation(generation),
                policy: basalt_desired::VolumePolicy { read_only, ..Default::default() },
                ..wanted(1, 4 * MIB)
            };
            DesiredNode { volumes: vec![volume].into(), ..desired(generation) }
        };
        agent.apply(orders(1, true)).await.unwrap();
        settled(&handle, &agent).await;
        let bytes = Bytes::open(&handle, &*node.device(volume_id(1)));
        assert_eq!(bytes.write(0, &[1; 4096]).await, Err(IoError::ReadOnly));
        agent.apply(orders(2, false)).await.unwrap();
        settled(&handle, &agent).await;
        bytes.write(0, &[2; 4096]).await.unwrap();
        // Whoever has it open is kept from writing at once, and reads what was written.
        agent.apply(orders(3, true)).await.unwrap();
        let report = settled(&handle, &agent).await;
        assert_eq!(
            (&report.volumes[0].health, report.volumes[0].generation),
            (&VolumeHealth::Online, Generation(3))
        );
        assert_eq!(bytes.write(0, &[3; 4096]).await, Err(IoError::ReadOnly));
        assert_eq!(bytes.unmap(0, 4096).await, Err(IoError::ReadOnly));
        assert_eq!(bytes.read(0, 4096).await.unwrap(), [2; 4096]);
        // It grows all the same, and stays so after a restart.
        let mut larger = orders(4, true);
        larger.volumes[0].size = 8 * MIB;
        agent.apply(larger).await.unwrap();
        assert_eq!(settled(&handle, &agent).await.volumes[0].size, 8 * MIB);
        agent.stop();
        let agent = node.start(&handle).await;
        settled(&handle, &agent).await;
        let device = node.device(volume_id(1));
        assert!(device.info().read_only());
        assert_eq!(Bytes::open(&handle, &*device).write(0, &[3; 4096]).await, Err(IoError::ReadOnly));
        // Whoever is fenced changes nothing.
        let mut fenced = orders(5, false);
        fenced.volumes[0].size = 8 * MIB;
        fenced.volumes[0].epoch = Epoch { incarnation: 0, counter: 1 };
        agent.apply(fenced).await.unwrap();
        let report = settled(&handle, &agent).await;
        assert_eq!(problem_of(&report.volumes[0].health).reason, Reason::Fenced);
        assert!(device.info().read_only());
    });
}

#[test]
fn what_people_call_a_volume_stands_on_the_disks() {
    run(44, |handle| async move {
        let node = Node::with_disk("/disk", 64 * MIB);
        let agent = node.start(&handle).await;
        let volumes = vec![DesiredVolume { thin: true, ..wanted(1, 4 * MIB) }, snapshot(2, 1)];
        agent.apply(DesiredNode { volumes: volumes[..1].to_vec().into(), ..desired(1) }).await.unwrap();
        settled(&handle, &agent).await;
        agent.apply(DesiredNode { volumes: volumes.clone().into(), ..desired(2) }).await.unwrap();
        settled(&handle, &agent).await;
        let names = async || {
            let device = node.disks.borrow()["/disk"].clone().unwrap();
            let disk = basalt_lvol::PoolDisk { name: "/disk".into(), device };
            let found = basalt_lvol::inspect(&handle, vec![disk]).await.unwrap().volumes;
            found.into_iter().map(|volume| volume.detail.unwrap().name).collect::<Vec<_>>()
        };
        assert_eq!(names().await, ["volume-1", "volume-2"]);
        // Adopted by another object each has that one's name.
        let renamed = |(mut volume, name): (DesiredVolume, &str)| {
            volume.generation.0 += 1;
            volume.name = name.into();
            volume
        };
        let volumes: Vec<_> = volumes.into_iter().zip(["postgres", "monday"]).map(renamed).collect();
        agent.apply(DesiredNode { volumes: volumes.clone().into(), ..desired(3) }).await.unwrap();
        let report = settled(&handle, &agent).await;
        assert!(report.volumes.iter().all(|volume| volume.health == VolumeHealth::Online), "{report:?}");
        assert_eq!(names().await, ["postgres", "monday"]);
        // One that no record can hold is told of, and the volume served on.
        let long = renamed((volumes[0].clone(), &"n".repeat(254)));
        agent
            .apply(DesiredNode { volumes: vec![long, volumes[1].clone()].into(), ..desired(4) })
            .await
            .unwrap();
        let report = settled(&handle, &agent).await;
        assert_eq!(health_of(&report, 1), VolumeHealth::Online);
        assert_eq!(report.volumes[0].shortfall.as_ref().unwrap().reason, Reason::VolumeConflict);
        assert_eq!(names().await, ["postgres", "monday"]);
        agent.apply(DesiredNode { volumes: volumes.into(), ..desired(5) }).await.unwrap();
        settled(&handle, &agent).await;
    });
}

#[test]
fn serving_follows_what_is_wanted() {
    run(9, |handle| async move {
        let node = Node::with_disk("/disk", 64 * MIB);
        let agent = node.start(&handle).await;
        agent.apply(DesiredNode { volumes: vec![wanted(1, MIB)].into(), ..desired(1) }).await.unwrap();
        settled(&handle, &agent).await;
        let aside = DesiredVolume { serve: false, generation: Generation(2), ..wanted(1, MIB) };
        agent.apply(DesiredNode { volumes: vec![aside].into(), ..desired(2) }).await.unwrap();
        let report = settled(&handle, &agent).await;
        assert_eq!(problem_of(&report.volumes[0].health).reason, Reason::NotServed);
        assert_eq!(report.volumes[0].generation, Generation(2));
        assert!(node.exports.borrow().is_empty());
        let hosts = AllowedHosts::Listed(BTreeSet::from(["nqn.host".to_owned()]));
        let back =
            DesiredVolume { allowed_hosts: hosts.clone(), generation: Generation(3), ..wanted(1, MIB) };
        agent.apply(DesiredNode { volumes: vec![back].into(), ..desired(3) }).await.unwrap();
        let report = settled(&handle, &agent).await;
        assert_eq!(report.volumes[0].health, VolumeHealth::Online);
        assert_eq!(node.exports.borrow()[&volume_id(1)].allowed_hosts, hosts);
        assert_eq!(&node.exports.borrow()[&volume_id(1)].identity.serial, b"BSLT1               ");
        // A lower epoch than the volume has seen is not served, whatever the revision.
        let higher = Epoch { incarnation: 1, counter: 2 };
        let raised = DesiredVolume { epoch: higher, generation: Generation(4), ..wanted(1, MIB) };
        agent.apply(DesiredNode { volumes: vec![raised].into(), ..desired(4) }).await.unwrap();
        settled(&handle, &agent).await;
        let lower = DesiredVolume { generation: Generation(5), ..wanted(1, MIB) };
        agent.apply(DesiredNode { volumes: vec![lower].into(), ..desired(5) }).await.unwrap();
        let report = settled(&handle, &agent).await;
        assert_eq!(problem_of(&report.volumes[0].health).reason, Reason::Fenced);
        assert!(node.exports.borrow().is_empty());
    });
}

#[test]
fn a_volume_that_one_exporter_refuses_is_served_by_the_others() {
    run(72, |handle| async move {
        let node = Node::with_disk("/disk", 64 * MIB);
        node.more_exporters.borrow_mut().push(Rc::new(FullExporter));
        let agent = node.start(&handle).await;
        agent.apply(DesiredNode { volumes: vec![wanted(1, MIB)].into(), ..desired(1) }).await.unwrap();
        let report = settled(&handle, &agent).await;
        assert_eq!(node.exports.borrow().len(), 1);
        let volume = &report.volumes[0];
        assert_eq!((&volume.health, volume.size), (&VolumeHealth::Online, MIB));
        let shortfall = volume.shortfall.as_ref().unwrap();
        assert_eq!((shortfall.reason, shortfall.message.as_str()), (Reason::ExportFailed, "no room"));

        // The exporter of a new process has room.
        agent.stop();
        node.more_exporters.take();
        let agent = node.start(&handle).await;
        let volume = settled(&handle, &agent).await.volumes.remove(0);
        assert_eq!((volume.health, volume.shortfall), (VolumeHealth::Online, None));
    });
}

#[test]
fn a_volume_is_withdrawn_from_all_exporters_at_once() {
    for fails in [false, true] {
        run(73, move |handle| async move {
            let node = Node::with_disk("/disk", 64 * MIB);
            let idle = Rc::new(Cell::new(true));
            let busy = BusyExporter { fails, idle: Rc::clone(&idle), handle: handle.clone() };
            node.more_exporters.borrow_mut().push(Rc::new(busy));
            let agent = node.start(&handle).await;
            agent.apply(DesiredNode { volumes: vec![wanted(1, MIB)].into(), ..desired(1) }).await.unwrap();
            settled(&handle, &agent).await;
            assert_eq!(node.exports.borrow().len(), 1);
            idle.set(false);
            let aside = DesiredVolume { serve: false, ..wanted(1, MIB) };
            agent.apply(DesiredNode { volumes: vec![aside].into(), ..desired(2) }).await.unwrap();
            handle.sleep(Duration::from_secs(1)).await;
            assert!(node.exports.borrow().is_empty(), "the other exporter does not wait");
            assert!(!agent.report().settled);
            idle.set(true);
            let volume = settled(&handle, &agent).await.volumes.remove(0);
            if fails {
                assert_eq!(volume.shortfall.unwrap().reason, Reason::ExportFailed);
            } else {
                assert_eq!(problem_of(&volume.health).reason, Reason::NotServed);
            }
        });
    }
}

#[test]
fn a_hundred_volumes_at_once() {
    run(10, |handle| async move {
        let node = Node::with_disk("/disk", 256 * MIB);
        let agent = node.start(&handle).await;
        let volumes = (0..100).map(|number| wanted(number, 2 * MIB)).collect();
        agent.apply(DesiredNode { volumes, ..desired(1) }).await.unwrap();
        let report = settled(&handle, &agent).await;
        assert!(report.volumes.iter().all(|volume| volume.health == VolumeHealth::Online));
        assert_eq!(node.exports.borrow().len(), 100);
        let tombstones = (0..100).map(|number| tombstone(number, 1)).collect();
        agent.apply(DesiredNode { tombstones, ..desired(2) }).await.unwrap();
        let report = settled(&handle, &agent).await;
        assert_eq!((report.deleted.len(), report.pools[0].used), (100, 0));
    });
}

#[test]
fn hosts_that_share_an_identifier_are_reported_and_served() {
    run(71, |handle| async move {
        let node = Node::with_disk("/disk", 64 * MIB);
        let agent = node.start(&handle).await;
        agent
            .apply(DesiredNode { volumes: vec![wanted(1, MIB), wanted(2, MIB)].into(), ..desired(1) })
            .await
            .unwrap();
        settled(&handle, &agent).await;
        node.clones.borrow_mut().insert(volume_id(2), "hosts a and b".to_owned());
        let report = eventually(&handle, &agent, |report| report.volumes[1].shortfall.is_some()).await;
        let problem = report.volumes[1].shortfall.as_ref().unwrap();
        assert_eq!(
            (problem.reason, problem.message.as_str()),
            (Reason::HostsShareIdentifier, "hosts a and b")
        );
        assert_eq!((&report.volumes[1].health, &report.volumes[0].shortfall), (&VolumeHealth::Online, &None));

        node.clones.take();
        handle.sleep(Duration::from_secs(60)).await;
        eventually(&handle, &agent, |report| report.volumes[1].shortfall.is_none()).await;
    });
}

#[test]
fn a_full_pool_is_reported_for_the_volumes_whose_writes_it_refuses() {
    run(1, |handle| async move {
        let node = Node::with_disk("/disk", 32 * MIB);
        let agent = node.start(&handle).await;
        let snapshot =
            DesiredVolume { content: Content::SnapshotOf(volume_id(3)), serve: false, ..wanted(4, MIB) };
        let mut volumes =
            vec![DesiredVolume { thin: true, ..wanted(1, 8 * MIB) }, wanted(2, MIB), wanted(3, MIB)];
        agent.apply(DesiredNode { volumes: volumes.clone().into(), ..desired(1) }).await.unwrap();
        settled(&handle, &agent).await;
        volumes.push(snapshot);
        agent.apply(DesiredNode { volumes: volumes.clone().into(), ..desired(2) }).await.unwrap();
        let reasons = async || {
            let volumes = settled(&handle, &agent).await.volumes.into_iter();
            volumes.map(|volume| Some(volume.shortfall?.reason)).collect::<Vec<_>>()
        };
        assert_eq!(reasons().await, [None; 4]);
        let pool = agent.pool("pool").unwrap();
        volumes.push(wanted(5, (pool.free() - pool.reserved()) / MIB * MIB));
        agent.apply(DesiredNode { volumes: volumes.clone().into(), ..desired(3) }).await.unwrap();
        assert_eq!(reasons().await, [Some(Reason::OutOfSpace), None, None, None, None]);
        let thick = crate::support::Bytes::open(&handle, &*node.device(volume_id(3)));
        thick.write(0, &[1; 4096]).await.expect("the pool has reserved the space");

        volumes.pop();
        agent
            .apply(DesiredNode { volumes: volumes.into(), tombstones: vec![tombstone(5, 1)], ..desired(4) })
            .await
            .unwrap();
        eventually(&handle, &agent, |report| report.volumes[0].shortfall.is_none()).await;
    });
}
