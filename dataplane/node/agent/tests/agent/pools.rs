//! Pools: creation, growth, closing, and full disks.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use basalt_agent::{
    AgentConfig, DesiredNode, DesiredVolume, DiskHealth, NodeReport, PoolHealth, Provision, Reason,
    VolumeHealth,
};
use basalt_bdev::{IoError, Lba};
use basalt_device_mem::{Fault, FaultyDevice, OperationKind};
use basalt_lvol::id::Generation;
use basalt_lvol::layout::DiskLayout;

use crate::node::{
    Node, desired, eventually, holders, on_disks, pool_reason, problem_of, settled, tombstone, wanted,
    with_one_volume,
};
use crate::support::{Bytes, MIB, ram, run, volume_id};

#[test]
fn a_pool_that_is_not_wanted_any_more_is_closed_and_its_disk_is_free() {
    run(41, |handle| async move {
        let (node, agent, id) = with_one_volume(&handle).await;
        let bytes = Bytes::open(&handle, &*node.device(volume_id(1)));
        bytes.write(0, &[9; 4096]).await.unwrap();
        drop(bytes);
        let renamed = |index| {
            let mut desired = on_disks(index, None, &["/disk"]);
            desired.pools[0].name = "another".into();
            desired
        };
        // Nobody has said that what is served shall not be any more.
        agent.apply(renamed(2)).await.unwrap();
        settled(&handle, &agent).await;
        assert_eq!((agent.pool_counts().len(), node.exports.borrow().len()), (1, 1));
        let bytes = Bytes::open(&handle, &*node.device(volume_id(1)));
        assert_eq!(bytes.read(0, 4096).await.unwrap(), vec![9; 4096]);
        drop(bytes);
        let known = DesiredVolume { serve: false, generation: Generation(2), ..wanted(1, MIB) };
        agent
            .apply(DesiredNode { volumes: vec![known].into(), ..on_disks(3, id, &["/disk"]) })
            .await
            .unwrap();
        settled(&handle, &agent).await;

        // Nor is a pool closed of one of whose volumes something is known, served or not.
        let aside = DesiredVolume { serve: false, generation: Generation(2), ..wanted(1, MIB) };
        agent.apply(DesiredNode { volumes: vec![aside].into(), ..renamed(4) }).await.unwrap();
        settled(&handle, &agent).await;
        assert_eq!((agent.pool_counts().len(), node.exports.borrow().len()), (1, 0));

        agent.apply(renamed(5)).await.unwrap();
        let report = settled(&handle, &agent).await;
        let problem = report.pools[0].problem.as_ref().unwrap();
        assert_eq!(problem.reason, Reason::DiskOfAnotherPool);
        let remedy = format!("basaltd pool wipe /disk --destroy-pool {}", id.unwrap());
        assert!(problem.message.contains(&remedy), "{}", problem.message);
        assert_eq!((report.pools.len(), agent.pool_counts().len()), (1, 0));
        assert_eq!(holders(&node, "/disk"), 0);

        // It is as it was.
        let known =
            DesiredVolume { provision: Provision::Expect, generation: Generation(3), ..wanted(1, MIB) };
        agent
            .apply(DesiredNode { volumes: vec![known].into(), ..on_disks(6, id, &["/disk"]) })
            .await
            .unwrap();
        let report = settled(&handle, &agent).await;
        assert_eq!((&report.volumes[0].health, pool_reason(&report)), (&VolumeHealth::Online, None));
        let bytes = Bytes::open(&handle, &*node.device(volume_id(1)));
        assert_eq!(bytes.read(0, 4096).await.unwrap(), vec![9; 4096]);
    });
}

#[test]
fn another_pool_of_the_same_name_takes_the_place_of_one_that_was_taken_out() {
    run(42, |handle| async move {
        let node = Node::with_disk("/disk", 64 * MIB);
        node.disks.borrow_mut().insert("/other".into(), Ok(ram(32 * MIB)));
        let agent = node.start(&handle).await;
        agent.apply(DesiredNode { volumes: vec![wanted(1, MIB)].into(), ..desired(1) }).await.unwrap();
        let id = settled(&handle, &agent).await.pools[0].id;
        agent
            .apply(DesiredNode { tombstones: vec![tombstone(1, 1)], ..on_disks(2, id, &["/disk"]) })
            .await
            .unwrap();
        settled(&handle, &agent).await;
        // The order without the pool was never seen.
        agent.apply(on_disks(3, None, &["/other"])).await.unwrap();
        let report = settled(&handle, &agent).await;
        assert_eq!((report.pools[0].health, pool_reason(&report)), (PoolHealth::Online, None));
        assert_ne!(report.pools[0].id, id);
        assert_eq!((holders(&node, "/disk"), report.pools[0].disks.len()), (0, 1));
        // And without any the last one is closed too.
        agent.apply(DesiredNode { pools: Vec::new(), ..desired(4) }).await.unwrap();
        settled(&handle, &agent).await;
        assert_eq!(holders(&node, "/other"), 0);
    });
}

#[test]
fn a_pool_grows_by_a_disk_that_is_named_later() {
    run(30, |handle| async move {
        let node = Node::with_disk("/disk", 64 * MIB);
        let agent = node.start(&handle).await;
        agent.apply(desired(1)).await.unwrap();
        let before = settled(&handle, &agent).await.pools[0].clone();
        // Not there yet: the pool goes on, and takes it when it comes.
        agent.apply(on_disks(2, before.id, &["/disk", "/second"])).await.unwrap();
        let report = settled(&handle, &agent).await;
        assert_eq!((report.pools[0].health, report.pools[0].capacity), (PoolHealth::Online, before.capacity));
        assert_eq!(pool_reason(&report), Some(Reason::DiskNotAdded));
        let problem = report.pools[0].disks[1].problem.as_ref().unwrap();
        assert_eq!(problem.reason, Reason::DiskNotInUse, "none of the pool's disks is missing");
        // Nothing is left of it when it is taken out again.
        agent.apply(on_disks(3, before.id, &["/disk"])).await.unwrap();
        assert_eq!(settled(&handle, &agent).await.pools[0].problem, None);
        agent.apply(on_disks(4, before.id, &["/disk", "/second"])).await.unwrap();
        assert_eq!(pool_reason(&settled(&handle, &agent).await), Some(Reason::DiskNotAdded));
        node.disks.borrow_mut().insert("/second".into(), Ok(ram(32 * MIB)));
        let grown = |report: &NodeReport| report.pools[0].capacity > before.capacity + 24 * MIB;
        let report = eventually(&handle, &agent, grown).await;
        assert_eq!((&report.pools[0].problem, &report.pools[0].disks[1].problem), (&None, &None));
        agent.stop();
        // A third one is named while the daemon is away.
        node.disks.borrow_mut().insert("/third".into(), Ok(ram(32 * MIB)));
        *node.kept.borrow_mut() = Some(on_disks(5, before.id, &["/disk", "/second", "/third"]));
        let agent = node.start(&handle).await;
        let grown = |report: &NodeReport| report.pools[0].capacity > before.capacity + 48 * MIB;
        let report = eventually(&handle, &agent, grown).await;
        assert!(report.pools[0].disks.iter().all(|disk| disk.health == DiskHealth::Online));
    });
}

#[test]
fn a_pool_that_is_named_anew_with_a_blank_disk_beside_its_own_grows_by_that() {
    run(43, |handle| async move {
        let node = Node::with_disk("/disk", 64 * MIB);
        node.disks.borrow_mut().insert("/blank".into(), Ok(ram(32 * MIB)));
        let agent = node.start(&handle).await;
        agent.apply(desired(1)).await.unwrap();
        let before = settled(&handle, &agent).await.pools[0].clone();
        agent.apply(DesiredNode { pools: Vec::new(), ..desired(2) }).await.unwrap();
        settled(&handle, &agent).await;
        agent.apply(on_disks(3, None, &["/blank", "/disk"])).await.unwrap();
        let report = settled(&handle, &agent).await;
        assert_eq!((report.pools[0].id, pool_reason(&report)), (before.id, None));
        assert!(report.pools[0].capacity > before.capacity + 24 * MIB);
    });
}

#[test]
fn a_pool_is_made_with_the_layout_that_is_asked_for() {
    run(33, |handle| async move {
        let node = Node::with_disk("/disk", 64 * MIB);
        node.disks.borrow_mut().insert("/second".into(), Ok(ram(32 * MIB)));
        let agent = node.start(&handle).await;
        let mut wanted = on_disks(1, None, &["/disk", "/second"]);
        wanted.pools[0].layout = DiskLayout::Striped;
        agent.apply(wanted).await.unwrap();
        assert_eq!(settled(&handle, &agent).await.pools[0].health, PoolHealth::Online);
        let disks = ["/disk", "/second"].map(|path| {
            let device = node.disks.borrow()[path].clone().unwrap();
            basalt_lvol::PoolDisk { name: path.into(), device }
        });
        let found = basalt_lvol::inspect(&handle, disks.to_vec()).await.unwrap();
        assert_eq!(found.layout, DiskLayout::Striped);
        // It keeps that, and says so, when it is taken out and named anew otherwise.
        agent.apply(DesiredNode { pools: Vec::new(), ..desired(2) }).await.unwrap();
        settled(&handle, &agent).await;
        agent.apply(on_disks(3, None, &["/disk", "/second"])).await.unwrap();
        let report = settled(&handle, &agent).await;
        assert_eq!(
            (report.pools[0].health, pool_reason(&report)),
            (PoolHealth::Online, Some(Reason::PoolLayoutDiffers))
        );
        let problem = report.pools[0].problem.as_ref().unwrap();
        assert!(
            problem.message.starts_with("the pool was created Striped, which cannot change"),
            "{}",
            problem.message
        );

        agent.apply(DesiredNode { pools: Vec::new(), ..desired(4) }).await.unwrap();
        settled(&handle, &agent).await;
        let mut as_created = on_disks(5, None, &["/disk", "/second"]);
        as_created.pools[0].layout = DiskLayout::Striped;
        agent.apply(as_created).await.unwrap();
        assert_eq!(pool_reason(&settled(&handle, &agent).await), None);
    });
}

#[test]
fn a_pool_is_made_with_the_extents_that_are_asked_for() {
    run(38, |handle| async move {
        let node = Node::with_disk("/disk", 64 * MIB);
        let agent = node.start(&handle).await;
        let mut wanted = on_disks(1, None, &["/disk"]);
        wanted.pools[0].extent_bytes = 96 << 10;
        agent.apply(wanted.clone()).await.unwrap();
        let report = settled(&handle, &agent).await;
        assert_eq!(
            (report.pools[0].health, pool_reason(&report)),
            (PoolHealth::Faulted, Some(Reason::DiskFailed))
        );
        wanted.pools[0].extent_bytes = 64 << 10;
        wanted.revision.index += 1;
        wanted.volumes = vec![DesiredVolume { thin: true, ..self::wanted(1, 8 * MIB) }].into();
        agent.apply(wanted).await.unwrap();
        let report = settled(&handle, &agent).await;
        assert_eq!((report.pools[0].health, pool_reason(&report)), (PoolHealth::Online, None));
        assert_eq!((report.pools[0].allocation_unit, report.pools[0].used), (64 << 10, 0));
        // A write takes a sixteenth of that.
        let bytes = Bytes::open(&handle, &*node.device(volume_id(1)));
        bytes.write(MIB, &[9; 4096]).await.unwrap();
        drop(bytes);
        eventually(&handle, &agent, |report| report.pools[0].used == 4096).await;
        // It keeps that, and says so, when it is taken out and named anew otherwise.
        agent.apply(DesiredNode { pools: Vec::new(), ..desired(3) }).await.unwrap();
        settled(&handle, &agent).await;
        agent.apply(on_disks(4, None, &["/disk"])).await.unwrap();
        let report = settled(&handle, &agent).await;
        assert_eq!(
            (report.pools[0].health, pool_reason(&report)),
            (PoolHealth::Online, Some(Reason::PoolUnitDiffers))
        );
        assert_eq!(report.pools[0].allocation_unit, 64 << 10);
        let problem = report.pools[0].problem.as_ref().unwrap();
        assert!(
            problem.message.starts_with("the pool was created with units of 64 KiB, which cannot change"),
            "{}",
            problem.message
        );

        agent.apply(DesiredNode { pools: Vec::new(), ..desired(5) }).await.unwrap();
        settled(&handle, &agent).await;
        let mut as_created = on_disks(6, None, &["/disk"]);
        as_created.pools[0].extent_bytes = 64 << 10;
        agent.apply(as_created).await.unwrap();
        assert_eq!(pool_reason(&settled(&handle, &agent).await), None);
    });
}

#[test]
fn a_pool_whose_disk_was_full_goes_on_by_itself() {
    run(12, |handle| async move {
        let faulty = FaultyDevice::new(ram(64 * MIB));
        let faults = Arc::clone(faulty.faults());
        let node = Rc::new(Node::default());
        node.disks.borrow_mut().insert("/disk".into(), Ok(Arc::new(faulty)));
        let agent = node.start(&handle).await;
        agent.apply(DesiredNode { volumes: vec![wanted(1, MIB)].into(), ..desired(1) }).await.unwrap();
        settled(&handle, &agent).await;
        faults.inject(Fault {
            range: Lba(0)..Lba(5 * MIB / 512),
            ..Fault::always(OperationKind::Write, IoError::CapacityExceeded)
        });
        let both = vec![wanted(1, MIB), wanted(2, MIB)];
        agent.apply(DesiredNode { volumes: both.into(), ..desired(2) }).await.unwrap();
        let report = settled(&handle, &agent).await;
        assert_eq!(report.pools[0].health, PoolHealth::ReadOnly);
        assert_eq!(report.volumes[0].health, VolumeHealth::Online);
        let shortfall = report.volumes[0].shortfall.as_ref().map(|problem| problem.reason);
        assert_eq!(shortfall, Some(Reason::PoolReadOnly), "what hosts write may be refused");
        assert_eq!(problem_of(&report.volumes[1].health).reason, Reason::IoError);
        faults.clear();
        let online =
            |report: &NodeReport| report.volumes.iter().all(|volume| volume.health == VolumeHealth::Online);
        let report = eventually(&handle, &agent, online).await;
        assert_eq!(report.pools[0].health, PoolHealth::Online);
    });
}

#[test]
fn a_pool_on_a_full_file_system_says_so_until_there_is_room() {
    run(54, |handle| async move {
        let node = Node::with_disk("/disk", 64 * MIB);
        node.disks_full.set(true);
        let agent = node.start(&handle).await;
        agent.apply(DesiredNode { volumes: vec![wanted(1, 8 * MIB)].into(), ..desired(1) }).await.unwrap();
        let report = settled(&handle, &agent).await;
        let problem = report.pools[0].problem.clone().unwrap();
        assert_eq!((report.pools[0].health, problem.reason), (PoolHealth::Online, Reason::FileSystemFull));
        assert!(
            problem.message.contains("holds /disk has no room for the pool's 5 MiB"),
            "{}",
            problem.message
        );
        assert_eq!(report.volumes[0].health, VolumeHealth::Online);
        handle.sleep(Duration::from_secs(60)).await;
        assert_eq!(agent.report().pools[0].problem, Some(problem), "it is tried again");
        node.disks_full.set(false);
        let sound = |report: &NodeReport| report.pools[0].problem.is_none();
        eventually(&handle, &agent, sound).await;
        assert_eq!(node.allocated.get(), 5 * MIB);
    });
}

#[test]
fn a_claimed_disk_is_checked_before_its_pool_is_created_and_never_again() {
    run(42, |handle| async move {
        let node = Node::with_disk("/disk", 64 * MIB);
        let claimed = |index, id| {
            let mut desired = on_disks(index, id, &["/disk"]);
            desired.pools[0].name = basalt_desired::claimed_pool_name("0123456789abcdef");
            desired
        };
        node.shared.set(true);
        let agent = node.start(&handle).await;
        agent.apply(claimed(1, None)).await.unwrap();
        let report = settled(&handle, &agent).await;
        assert_eq!((pool_reason(&report), report.pools[0].id), (Some(Reason::DiskInUse), None));
        assert_eq!(holders(&node, "/disk"), 0);

        node.shared.set(false);
        agent.apply(claimed(2, None)).await.unwrap();
        let report = eventually(&handle, &agent, |report| report.pools[0].id.is_some()).await;
        agent.apply(claimed(3, report.pools[0].id)).await.unwrap();
        settled(&handle, &agent).await;
        drop(agent);

        node.shared.set(true);
        let agent = node.start(&handle).await;
        assert_eq!(settled(&handle, &agent).await.pools[0].health, PoolHealth::Online);
    });
}

#[test]
fn only_an_unused_pool_shares_its_checksum_memory_with_a_later_one() {
    for (volumes, expected) in [(Vec::new(), [16_000, 16_000]), (vec![wanted(1, MIB)], [32_000, 1000])] {
        run(41, move |handle| async move {
            let node = Node::with_disk("/disk", 64 * MIB);
            node.disks.borrow_mut().insert("/second".into(), Ok(ram(64 * MIB)));
            let config =
                AgentConfig { checksum_memory: 1000, checksum_budget: 32_000, ..AgentConfig::default() };
            let agent = node.start_with(&handle, config).await;
            agent.apply(DesiredNode { volumes: volumes.clone().into(), ..desired(1) }).await.unwrap();
            let id = settled(&handle, &agent).await.pools[0].id;

            let mut both = DesiredNode { volumes: volumes.into(), ..on_disks(2, id, &["/disk"]) };
            both.pools.extend(on_disks(2, None, &["/second"]).pools);
            both.pools[1].name = "second".into();
            agent.apply(both).await.unwrap();
            settled(&handle, &agent).await;
            let shares: Vec<_> = agent.pool_counts().iter().map(|pool| pool.checksum_memory).collect();
            assert_eq!(shares, expected);
        });
    }
}

#[test]
fn a_node_runs_64_pools_and_a_missing_disk_costs_only_its_own() {
    run(43, |handle| async move {
        let node = Node::with_disk("/0", 8 * MIB);
        let mut all = DesiredNode { pools: Vec::new(), ..desired(1) };
        for number in 0..64 {
            let path = format!("/{number}");
            node.disks.borrow_mut().insert(path.clone(), Ok(ram(8 * MIB)));
            all.pools.extend(on_disks(1, None, &[&path]).pools);
            all.pools[number].name = format!("disk-{number}");
        }
        node.disks.borrow_mut().remove("/40");
        let agent = node.start(&handle).await;
        agent.apply(all).await.unwrap();
        let report = settled(&handle, &agent).await;
        let down = report.pools.iter().filter(|pool| pool.health != PoolHealth::Online);
        assert_eq!(Vec::from_iter(down.map(|pool| pool.name.as_str())), ["disk-40"]);
        assert_eq!(agent.pool_counts().len(), 63);
    });
}

#[test]
fn an_unused_pool_gets_checksum_memory_for_an_added_disk() {
    run(42, |handle| async move {
        let node = Node::with_disk("/disk", 64 * MIB);
        node.disks.borrow_mut().insert("/second".into(), Ok(ram(64 * MIB)));
        let config =
            AgentConfig { checksum_memory: 1000, checksum_budget: 200_000, ..AgentConfig::default() };
        let agent = node.start_with(&handle, config).await;
        agent.apply(desired(1)).await.unwrap();
        let id = settled(&handle, &agent).await.pools[0].id;
        let before = agent.pool_counts()[0].checksum_memory;

        agent.apply(on_disks(2, id, &["/disk", "/second"])).await.unwrap();
        settled(&handle, &agent).await;
        assert!(agent.pool_counts()[0].checksum_memory > before);
    });
}
