//! Deletion: tombstones, and the trash.

use basalt_agent::{
    DesiredNode, DesiredVolume, Provision, Reason, Tombstone, TrashReport, TrashedVolume, VolumeHealth,
};
use basalt_desired::Content;
use basalt_ids::ReplicaId;
use basalt_lvol::id::{ClusterId, Epoch, Generation, PurgeOrder};

use crate::cluster::Cluster;
use crate::node::{
    Node, desired, eventually, on_disks, problem_of, settled, tombstone, wanted, with_one_volume,
};
use crate::support::{Bytes, MIB, run, volume_id};

#[test]
pub(crate) fn only_a_matching_tombstone_deletes() {
    run(3, |handle| async move {
        let node = Node::with_disk("/disk", 64 * MIB);
        let agent = node.start(&handle).await;
        let volumes = vec![DesiredVolume { generation: Generation(5), ..wanted(1, MIB) }];
        agent.apply(DesiredNode { volumes: volumes.clone().into(), ..desired(1) }).await.unwrap();
        settled(&handle, &agent).await;
        // Absence deletes nothing.
        agent.apply(desired(2)).await.unwrap();
        let report = settled(&handle, &agent).await;
        assert_eq!((report.pools[0].used, report.volumes.len()), (MIB, 0));
        // Nor does the order of another cluster, nor one that is older than what the volume has seen.
        let foreign = Tombstone { cluster: ClusterId(uuid::Uuid::from_u128(2)), ..tombstone(1, 5) };
        for (index, tombstones) in [(3, vec![foreign]), (4, vec![tombstone(1, 4)])] {
            agent.apply(DesiredNode { tombstones, ..desired(index) }).await.unwrap();
            let report = settled(&handle, &agent).await;
            assert_eq!(report.pools[0].used, MIB);
            assert_eq!(report.deleted, []);
            assert_eq!(report.problems[0].reason, Reason::TombstoneRefused);
            assert!(node.given_up.borrow().is_empty(), "no host is told of what was not deleted");
        }
        agent.apply(DesiredNode { tombstones: vec![tombstone(1, 5)], ..desired(5) }).await.unwrap();
        let report = settled(&handle, &agent).await;
        assert_eq!(report.pools[0].used, 0);
        assert_eq!((report.deleted[0].id, report.deleted[0].generation), (volume_id(1), Generation(5)));
        assert_eq!(report.problems, []);
        assert!(node.exports.borrow().is_empty() && node.given_up.borrow().contains(&volume_id(1)));
        // Carried out again after a restart, it is confirmed again.
        agent.stop();
        let agent = node.start(&handle).await;
        assert_eq!(settled(&handle, &agent).await.deleted.len(), 1);
    });
}

fn trashed(number: u8, generation: u64) -> TrashedVolume {
    let Tombstone { cluster, volume, generation, pool, .. } = tombstone(number, generation);
    TrashedVolume { cluster, volume, generation, pool, order: PurgeOrder(7) }
}

/// A volume that was there once, at a later generation and epoch.
fn returning(number: u8, generation: u64, size: u64) -> DesiredVolume {
    DesiredVolume {
        generation: Generation(generation),
        epoch: Epoch { incarnation: 1, counter: generation },
        provision: Provision::Expect,
        ..wanted(number, size)
    }
}

#[test]
fn a_deleted_volume_can_come_back_until_its_space_is_needed() {
    run(31, |handle| async move {
        let (node, agent, id) = with_one_volume(&handle).await;
        let wanted_pool = |index| on_disks(index, id, &["/disk"]);
        Bytes::open(&handle, &*node.device(volume_id(1))).write(8192, &[9; 512]).await.unwrap();
        let foreign = TrashedVolume { cluster: ClusterId(uuid::Uuid::from_u128(2)), ..trashed(1, 2) };
        agent.apply(DesiredNode { trash: vec![foreign], ..wanted_pool(2) }).await.unwrap();
        let report = settled(&handle, &agent).await;
        assert_eq!((report.problems[0].reason, report.trash.len()), (Reason::TombstoneRefused, 0));
        agent.apply(DesiredNode { trash: vec![trashed(1, 2)], ..wanted_pool(3) }).await.unwrap();
        let there =
            TrashReport { id: volume_id(1), generation: Generation(2), purged: false, reclaimable: MIB };
        let report = settled(&handle, &agent).await;
        assert_eq!((report.trash.as_slice(), report.problems.len()), (&[there][..], 0));
        assert_eq!((report.pools[0].used, report.pools[0].reclaimable), (0, MIB));
        assert!(node.exports.borrow().is_empty());
        agent.stop();
        let agent = node.start(&handle).await;
        assert_eq!(settled(&handle, &agent).await.trash, [there]);
        // An order that is no later than the deletion changes nothing.
        agent
            .apply(DesiredNode { volumes: vec![returning(1, 2, MIB)].into(), ..wanted_pool(4) })
            .await
            .unwrap();
        let report = settled(&handle, &agent).await;
        assert_eq!(problem_of(&report.volumes[0].health).reason, Reason::VolumeConflict);
        agent
            .apply(DesiredNode { volumes: vec![returning(1, 3, MIB)].into(), ..wanted_pool(5) })
            .await
            .unwrap();
        let report = settled(&handle, &agent).await;
        assert_eq!((&report.volumes[0].health, report.pools[0].used), (&VolumeHealth::Online, MIB));
        let bytes = Bytes::open(&handle, &*node.device(volume_id(1)));
        assert_eq!(bytes.read(8192, 512).await.unwrap(), [9; 512]);
        // Another volume needs all that there is.
        let all = wanted(2, report.pools[0].capacity);
        let wanted_all =
            DesiredNode { volumes: vec![all].into(), trash: vec![trashed(1, 4)], ..wanted_pool(6) };
        agent.apply(wanted_all).await.unwrap();
        let report =
            eventually(&handle, &agent, |report| report.trash.iter().any(|trash| trash.purged)).await;
        assert_eq!((report.trash[0].id, report.trash[0].reclaimable), (volume_id(1), 0));
        let report = settled(&handle, &agent).await;
        assert_eq!((&report.volumes[0].health, report.pools[0].reclaimable), (&VolumeHealth::Online, 0));
        agent
            .apply(DesiredNode { volumes: vec![returning(1, 5, MIB)].into(), ..wanted_pool(7) })
            .await
            .unwrap();
        let report = settled(&handle, &agent).await;
        assert!(
            matches!(&report.volumes[0].health, VolumeHealth::Faulted(problem) if problem.reason == Reason::VolumeMissing)
        );
    });
}

#[test]
fn the_trash_keeps_no_pool_open() {
    run(32, |handle| async move {
        let (node, agent, id) = with_one_volume(&handle).await;
        let trash = vec![trashed(1, 2)];
        agent.apply(DesiredNode { trash: trash.clone(), ..on_disks(2, id, &["/disk"]) }).await.unwrap();
        assert_eq!(settled(&handle, &agent).await.trash.len(), 1);
        agent.apply(DesiredNode { pools: Vec::new(), trash: trash.clone(), ..desired(3) }).await.unwrap();
        let report = settled(&handle, &agent).await;
        assert_eq!((report.trash, agent.pool_counts().len()), (vec![], 0), "nothing is known of it");
        // Whoever names the pool again finds what was in it.
        agent.apply(DesiredNode { trash, ..on_disks(4, id, &["/disk"]) }).await.unwrap();
        let report = eventually(&handle, &agent, |report| !report.trash.is_empty()).await;
        assert!(!report.trash[0].purged);
        assert!(node.exports.borrow().is_empty());
    });
}

#[test]
fn a_replica_in_the_trash_is_unlisted_once_its_deletion_is_forgotten() {
    let mut cluster = Cluster::new().serve(2);
    cluster.trash.push(trashed(1, 2));
    cluster.send();
    cluster.until(|cluster| (0..2).all(|node| !cluster.agent(node).report().trash.is_empty()));
    assert!(cluster.agent(1).report().unlisted.is_empty());
    cluster.trash.clear();
    cluster.volumes.clear();
    cluster.send();
    cluster.until(|cluster| cluster.agent(1).report().unlisted.contains_key(&volume_id(1)));
}

#[test]
fn a_discarded_replica_is_saved_even_from_the_trash() {
    let mut cluster = Cluster::new().serve(2);
    cluster.write(0, 7).unwrap();
    cluster.trash.push(trashed(1, 2));
    cluster.send();
    cluster.until(|cluster| !cluster.agent(0).report().trash.is_empty());
    // A restored control plane gives these orders for a replica that turns up after the verification.
    cluster.trash.clear();
    let content = Content::SnapshotOf(volume_id(1));
    cluster.volumes = vec![DesiredVolume { content, thin: true, ..wanted(2, MIB) }];
    cluster.tombstones.insert(0, Tombstone { replica: Some(ReplicaId(1)), ..tombstone(1, 9) });
    cluster.send();
    cluster.until(|cluster| !cluster.agent(0).report().deleted.is_empty());
    assert_eq!(cluster.stored(0, 2), Some(7));
}
