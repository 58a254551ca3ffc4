//! Replicated volumes: mirror, members and links under three agents.

use std::sync::Arc;
use std::time::Duration;

use basalt_agent::Refused;
use basalt_bdev::{BlockSize, IoError};
use basalt_desired::ReplicaRole::{InSync, OutOfSync, Rebuilding};
use basalt_desired::{
    Content, DesiredReplication, DesiredVolume, MirrorPhase, Reason, Tombstone, TrashedVolume, VolumeHealth,
};
use basalt_device_mem::{Fault, FaultyDevice, OperationKind, RamDevice};
use basalt_ids::{Generation, PurgeOrder, ReplicaId};
use basalt_lvol::VolumeStatus;
use basalt_nvme_wire::log::AnaState::{Inaccessible, Optimized};
use basalt_nvme_wire::opcode::Io;
use basalt_nvme_wire::{Sqe, Status};
use basalt_nvmf_host::{Command, Data};

use crate::cluster::{Cluster, HOST_NQN, replica, replication};
use crate::node::{problem_of, tombstone, wanted};
use crate::support::{Bytes, CLUSTER, MIB, ram, snapshot, volume, volume_id};

fn reason(cluster: &Cluster, node: usize, number: u8) -> Option<Reason> {
    let health = cluster.report(node, number)?.health;
    (!matches!(health, VolumeHealth::Online | VolumeHealth::Creating)).then(|| problem_of(&health).reason)
}

fn is_silent(cluster: &Cluster, node: usize) -> bool {
    cluster.report(node, 1).unwrap().replica.unwrap().silent_target == Some(cluster.volumes[0].epoch)
}

/// Reads the first two blocks from one node's copy: all other nodes are killed.
#[track_caller]
pub(crate) fn survivor(mut cluster: Cluster, node: usize) -> [u8; 2] {
    (0..3).filter(|other| *other != node).for_each(|other| cluster.kill(other));
    cluster.move_to(node);
    [cluster.read(0), cluster.read(1)]
}

#[test]
fn a_killed_target_is_replaced_and_rebuilt() {
    let mut cluster = Cluster::new().serve(3);
    cluster.write(0, 1).unwrap();
    cluster.pass(3);
    assert_eq!([0, 1, 2].map(|node| cluster.path(node).unwrap().0), [Optimized, Inaccessible, Inaccessible]);
    assert!(!is_silent(&cluster, 1) && cluster.members() == [true; 3]);
    assert!(cluster.report(2, 1).unwrap().replica.unwrap().hosts.contains(HOST_NQN));
    let killed = cluster.world.now();
    cluster.kill(0);
    cluster.until(|cluster| is_silent(cluster, 1));
    cluster.move_to(1);
    cluster.write(1, 2).unwrap();
    let pause = cluster.world.now().since(killed);
    assert!(pause < Duration::from_millis(2500), "{pause:?}");
    assert_eq!(cluster.members(), [false, true, true]);
    cluster.start(0);
    cluster.rebuild(0);
    assert_eq!(survivor(cluster, 0), [1, 2]);
}

#[test]
fn a_takeover_skips_the_wait_for_the_former_target_only_if_that_was_silent() {
    for was_silent in [true, false] {
        let mut cluster = Cluster::new().serve(3);
        cluster.write(0, 1).unwrap();
        let cut = cluster.world.now();
        cluster.isolate(0);
        if was_silent {
            cluster.until(|cluster| is_silent(cluster, 1));
        }
        cluster.move_to(1);
        let pause = cluster.world.now().since(cut);
        assert_eq!(pause < Duration::from_millis(2500), was_silent, "{pause:?}");
        assert_eq!(cluster.members(), [false, true, true]);
    }
}

#[test]
fn a_verdict_on_a_node_that_has_returned_does_not_shorten_a_later_move() {
    let mut cluster = Cluster::new().serve(3);
    cluster.write(0, 1).unwrap();
    cluster.kill(0);
    cluster.until(|cluster| is_silent(cluster, 1) && is_silent(cluster, 2));
    cluster.move_to(1);
    cluster.start(0);
    cluster.rebuild(0);
    // Node 2 has judged node 0, and has not dialed it since.
    let cut = cluster.world.now();
    cluster.isolate(0);
    cluster.move_to(2);
    let pause = cluster.world.now().since(cut);
    assert!(pause > Duration::from_millis(2500), "{pause:?}");
}

#[test]
fn a_target_that_loses_a_member_finds_out_whether_its_host_is_gone_too() {
    for host_is_cut in [false, true] {
        let mut cluster = Cluster::new().serve(2);
        cluster.write(0, 1).unwrap();
        cluster.world.partition(cluster.machines[0], cluster.machines[1]);
        if host_is_cut {
            cluster.world.partition(cluster.machines[0], cluster.machines[3]);
        }
        // Less than half of the host's keep alive timeout.
        cluster.pass(7);
        let report = cluster.report(0, 1).unwrap().replica.unwrap();
        assert_eq!(
            (report.silent_hosts.contains(HOST_NQN), report.hosts.is_empty()),
            (host_is_cut, host_is_cut)
        );
    }
}

#[test]
fn a_target_that_restarts_asks_for_an_epoch() {
    let mut cluster = Cluster::new().serve(2);
    cluster.write(0, 1).unwrap();
    cluster.kill(0);
    cluster.start(0);
    cluster.until(|cluster| cluster.is_online(0, 1));
    assert_eq!((cluster.phase(0), cluster.path(0)), (Some(MirrorPhase::NeedsEpoch), None));
    cluster.send();
    cluster.pass(1);
    assert_eq!(
        (cluster.phase(0), cluster.path(0)),
        (Some(MirrorPhase::NeedsEpoch), Some((Inaccessible, MIB)))
    );
    cluster.move_to(0);
    assert_eq!(cluster.read(0), 1);
}

#[test]
fn planned_moves_and_stops_wait_for_no_lease() {
    let mut cluster = Cluster::new().serve(3);
    cluster.write(0, 1).unwrap();
    let began = cluster.world.now();
    cluster.move_to(1);
    cluster.write(1, 2).unwrap();
    assert_eq!(cluster.path(0).unwrap().0, Inaccessible);
    let agent = cluster.agent(1);
    cluster.run(1, async move { agent.prepare_for_shutdown().await });
    assert_eq!(
        (cluster.phase(1), reason(&cluster, 1, 1)),
        (Some(MirrorPhase::NeedsEpoch), Some(Reason::DaemonStops))
    );
    cluster.move_to(2);
    assert_eq!((cluster.read(1), cluster.members()), (2, vec![true; 3]));
    let both = cluster.world.now().since(began);
    assert!(both < Duration::from_millis(500), "{both:?}");
}

#[test]
fn a_read_only_volume_in_use_gets_a_replica_with_larger_blocks() {
    let mut cluster = Cluster::new();
    let disk = RamDevice::new("4k", uuid::Uuid::nil(), BlockSize::B4096, 32 * MIB).unwrap();
    cluster.nodes[1].disks.borrow_mut().insert("/disk".into(), Ok(Arc::new(disk)));
    cluster.send();
    cluster.connect();
    cluster.write(1, 7).unwrap();
    cluster.volumes[0].policy.read_only = true;
    cluster.send();
    cluster.pass(1);
    cluster.volumes[0].replication = Some(replication(&[InSync, OutOfSync]));
    cluster.move_to(0);
    assert_eq!((cluster.read(1), cluster.path(1)), (7, None));
    assert!(cluster.write(0, 8).is_err());
    cluster.order().block_size = cluster.report(0, 1).unwrap().replica.unwrap().block_size;
    cluster.rebuild(1);
    assert_eq!(survivor(cluster, 1), [0, 7]);
}

#[test]
fn a_set_change_waits_for_neither_the_targets_pool_nor_its_data_directory() {
    let cluster = Cluster::new();
    let disk = Arc::new(FaultyDevice::new(ram(32 * MIB)));
    cluster.nodes[0].disks.borrow_mut().insert("/disk".into(), Ok(Arc::clone(&disk) as _));
    let mut cluster = cluster.serve(3);
    disk.faults().inject(Fault::always(OperationKind::Write, IoError::Medium));
    cluster.nodes[0].store_full.set(true);
    cluster.write(0, 1).unwrap();
    assert_eq!(cluster.members(), [false, true, true]);
    assert_eq!(survivor(cluster, 2), [1, 0]);
}

#[test]
fn a_change_of_replication_adds_no_checkpoint_to_those_of_other_volumes() {
    let mut cluster = Cluster::new().serve(2);
    let order = replication(&[InSync; 2]);
    cluster.volumes.push(DesiredVolume { thin: true, replication: Some(order), ..wanted(2, MIB) });
    cluster.send();
    cluster.until(|cluster| cluster.is_online(0, 2) && cluster.is_online(1, 2));
    let served = cluster.order().clone();
    cluster.volumes[1].replication = Some(served);
    cluster.volumes[1].epoch.counter += 1;
    cluster.send();
    cluster.pass(10);
    let pool = cluster.agent(0).pool(&cluster.desired(0).pools[0].name).unwrap();
    let [alone, both] = [None, Some(MIB)].map(|bandwidth| {
        let before = pool.last_checkpoint();
        cluster.volumes[0].generation.0 += 1;
        cluster.volumes[1].replication.as_mut().unwrap().rebuild_bandwidth = bandwidth;
        cluster.send();
        cluster.pass(1);
        pool.last_checkpoint() - before
    });
    assert!(alone > 0 && both <= alone, "{alone} and {both} checkpoints");
}

#[test]
fn a_member_with_a_full_data_directory_follows_a_new_epoch() {
    let mut cluster = Cluster::new().serve(3);
    cluster.nodes[2].store_full.set(true);
    cluster.move_to(1);
    cluster.write(0, 1).unwrap();
    assert_eq!(cluster.members(), [true; 3]);
}

/// Cluster whose last member is on node 0, where no write succeeds any more. Block 0 holds ones.
fn read_only_last_member() -> (Cluster, Arc<FaultyDevice>) {
    let cluster = Cluster::new();
    let disk = Arc::new(FaultyDevice::new(ram(32 * MIB)));
    cluster.nodes[0].disks.borrow_mut().insert("/disk".into(), Ok(Arc::clone(&disk) as _));
    let mut cluster = cluster.serve(2);
    cluster.kill(1);
    cluster.write(0, 1).unwrap();
    disk.faults().inject(Fault::always(OperationKind::Write, IoError::ReadOnly));
    cluster.move_to(0);
    cluster.pass(6);
    assert_eq!((cluster.read(0), cluster.is_online(0, 1)), (1, true));
    assert!(cluster.report(0, 1).unwrap().shortfall.is_some());
    (cluster, disk)
}

#[test]
fn a_last_member_on_a_read_only_pool_is_read_and_copied_while_writes_wait() {
    let (mut cluster, _) = read_only_last_member();
    cluster.order().replicas[1].role = Rebuilding;
    cluster.start(1);
    cluster.send();
    cluster.write(1, 2).unwrap();
    assert_eq!(cluster.members(), [false, true]);
    assert_eq!(survivor(cluster, 1), [1, 2]);
}

#[test]
fn a_last_member_takes_writes_again_when_its_pool_does() {
    let (mut cluster, disk) = read_only_last_member();
    disk.faults().clear();
    cluster.until(|cluster| cluster.phase(0) == Some(MirrorPhase::NeedsEpoch));
    cluster.move_to(0);
    cluster.write(1, 2).unwrap();
}

#[test]
fn the_tombstone_of_a_replica_leaves_the_volume_alone() {
    let mut cluster = Cluster::new().serve(3);
    cluster.kill(2);
    cluster.write(0, 1).unwrap();
    cluster.start(2);
    cluster.order().replicas.pop();
    cluster.tombstones.insert(2, Tombstone { replica: Some(ReplicaId(3)), ..tombstone(1, 1) });
    cluster.send();
    cluster.until(|cluster| !cluster.agent(2).report().deleted.is_empty());
    assert!(cluster.nodes[2].given_up.borrow().is_empty() && cluster.path(2).is_none());
    cluster.tombstones.clear();
    cluster.order().replicas.push(replica(4, 2, OutOfSync));
    cluster.rebuild(2);
    assert_eq!(survivor(cluster, 2), [1, 0]);
}

#[test]
fn hosts_are_not_told_of_an_outdated_deletion() {
    let mut cluster = Cluster::new().serve(2);
    cluster.order().replicas.pop();
    cluster.tombstones.insert(1, tombstone(1, 0));
    cluster.send();
    cluster.until(|cluster| !cluster.agent(1).report().problems.is_empty());
    assert_eq!(cluster.agent(1).report().problems[0].reason, Reason::TombstoneRefused);
    assert!(cluster.nodes[1].given_up.borrow().is_empty());
}

#[test]
fn a_lost_member_is_not_made_anew_and_a_replica_is_never_served_alone() {
    let mut cluster = Cluster::new().serve(2);
    [0, 1].into_iter().for_each(|node| cluster.kill(node));
    cluster.nodes[1].disks.borrow_mut().insert("/disk".into(), Ok(ram(32 * MIB)));
    cluster.start(1);
    cluster.until(|cluster| reason(cluster, 1, 1) == Some(Reason::VolumeMissing));
    cluster.nodes[0].kept.take();
    cluster.start(0);
    cluster.volumes[0].replication = None;
    cluster.send();
    cluster.until(|cluster| reason(cluster, 0, 1) == Some(Reason::VolumeConflict));
    assert_eq!(cluster.path(0), None);
}

#[test]
fn an_order_for_another_replica_leaves_the_copy_and_its_record_alone() {
    let mut cluster = Cluster::new().serve(2);
    cluster.write(0, 7).unwrap();
    let record = |cluster: &Cluster| {
        let (name, id) = (&cluster.volumes[0].pool, cluster.volumes[0].id);
        cluster.agent(1).pool(name).unwrap().member_record(id).unwrap().record.map(|record| record.members)
    };
    let before = record(&cluster);
    cluster.order().target = None;
    cluster.order().replicas[1].id = ReplicaId(9);
    cluster.send();
    cluster.until(|cluster| reason(cluster, 1, 1) == Some(Reason::VolumeConflict));
    assert_eq!(cluster.report(1, 1).unwrap().replica.unwrap().stored, None);
    assert_eq!(cluster.agent(1).report().unlisted[&cluster.volumes[0].id].id, ReplicaId(2));
    assert!(before.is_some() && record(&cluster) == before);
}

#[test]
fn a_volume_comes_back_from_release_and_trash() {
    let mut cluster = Cluster::new().serve(2);
    cluster.write(0, 1).unwrap();
    (cluster.volumes[0].serve, cluster.order().target) = (false, None);
    cluster.send();
    cluster.until(|cluster| (0..2).all(|node| reason(cluster, node, 1) == Some(Reason::NotServed)));
    assert_eq!([cluster.path(0), cluster.path(1)], [None; 2]);
    cluster.volumes[0].serve = true;
    cluster.move_to(1);
    cluster.write(1, 2).unwrap();
    let (volume, generation) = (volume_id(1), Generation(2));
    cluster.trash.push(TrashedVolume {
        cluster: CLUSTER,
        volume,
        generation,
        pool: "pool".into(),
        order: PurgeOrder(1),
    });
    cluster.send();
    cluster.until(|cluster| (0..2).all(|node| !cluster.agent(node).report().trash.is_empty()));
    assert!(
        cluster.nodes[0].given_up.borrow().contains(&volume) && cluster.agent(1).mirror_counts().is_empty()
    );
    cluster.trash.clear();
    (cluster.volumes[0].generation, cluster.order().target) = (Generation(3), None);
    cluster.volumes[0].epoch.counter += 1;
    cluster.send();
    cluster.until(|cluster| cluster.is_online(0, 1));
    let stored = cluster.report(0, 1).unwrap().replica.unwrap().stored.unwrap();
    assert_eq!((stored.epoch, stored.members.len()), (cluster.volumes[0].epoch, 2));
    cluster.connect();
    assert_eq!(survivor(cluster, 0), [1, 2]);
}

#[test]
fn a_released_single_copy_is_moved_without_a_path_for_hosts() {
    let mut cluster = Cluster::new();
    cluster.send();
    cluster.connect();
    cluster.write(0, 1).unwrap();
    cluster.volumes[0].serve = false;
    cluster.send();
    cluster.until(|cluster| reason(cluster, 0, 1) == Some(Reason::NotServed));
    cluster.volumes[0].replication = Some(replication(&[InSync, OutOfSync]));
    cluster.move_to(0);
    cluster.order().block_size = Some(512);
    cluster.rebuild(1);
    cluster.move_to(1);
    assert_eq!([cluster.path(0), cluster.path(1)], [None; 2]);
    cluster.volumes[0].serve = true;
    assert_eq!(survivor(cluster, 1), [1, 0]);
}

#[test]
fn only_a_serving_target_confirms_attachments() {
    let mut cluster = Cluster::new().serve(3);
    let confirmed = |cluster: &Cluster| [0, 1].map(|node| cluster.report(node, 1).unwrap().attached_revision);
    cluster.volumes[0].attached.revision = Some(5);
    cluster.send();
    cluster.until(|cluster| confirmed(cluster) == [Some(5), None]);
    cluster.world.partition(cluster.machines[0], cluster.machines[1]);
    cluster.volumes[0].attached.revision = Some(6);
    cluster.volumes[0].epoch.counter += 1;
    cluster.order().target = Some(ReplicaId(2));
    cluster.send();
    cluster.until(|cluster| cluster.phase(1) == Some(MirrorPhase::Fencing));
    assert_eq!((confirmed(&cluster), cluster.path(1).unwrap().0), ([None; 2], Inaccessible));
    cluster.until(|cluster| confirmed(cluster) == [None, Some(6)]);
    assert_eq!(cluster.phase(1), Some(MirrorPhase::Serving));
}

/// Registration without PTPL.
fn register(key: u64) -> Command {
    let mut sqe = Sqe::new(Io::ReservationRegister.code(), 0);
    sqe.nsid = 1.into();
    Command { sqe, data: Data::Bytes([[0; 8], key.to_le_bytes()].concat()) }
}

#[test]
fn a_registration_outlives_the_raise_from_one_replica() {
    let mut cluster = Cluster::new();
    cluster.send();
    cluster.connect();
    cluster.command(register(7)).unwrap();
    cluster.volumes[0].replication = Some(replication(&[InSync, OutOfSync]));
    cluster.move_to(0);
    assert_eq!(cluster.command(register(8)), Err(Status::RESERVATION_CONFLICT));
    assert!(cluster.report(0, 1).unwrap().replica.unwrap().write_through, "memory has no write cache");
    cluster.order().block_size = Some(512);
    cluster.rebuild(1);
    cluster.move_to(1);
    assert_eq!(cluster.command(register(8)), Err(Status::RESERVATION_CONFLICT));
}

#[test]
fn a_registration_moves_with_the_target() {
    let mut cluster = Cluster::new().serve(3);
    cluster.command(register(7)).unwrap();
    cluster.move_to(1);
    assert_eq!(cluster.command(register(8)), Err(Status::RESERVATION_CONFLICT));
    assert_eq!(cluster.reservations[&volume_id(1)].number, 1, "no standby has taken it back");
}

#[test]
fn replicas_grow_before_hosts_see_it() {
    let mut cluster = Cluster::new().serve(3);
    cluster.write(0, 1).unwrap();
    cluster.volumes[0].size = 9 * MIB;
    cluster.send();
    cluster.until(|cluster| (0..3).all(|node| cluster.report(node, 1).unwrap().size == 9 * MIB));
    assert_eq!(cluster.write(17_000, 5), Err(Status::LBA_OUT_OF_RANGE));
    cluster.order().served_size = 9 * MIB;
    cluster.send();
    cluster.until(|cluster| (0..3).all(|node| cluster.path(node).unwrap().1 == 9 * MIB));
    cluster.write(17_000, 5).unwrap();
    cluster.move_to(2);
    assert_eq!((cluster.read(17_000), cluster.members()), (5, vec![true; 3]));
}

/// Has the mirror on node 0 take snapshot 2 on two members, and commits it.
fn take_snapshot(cluster: &mut Cluster) {
    let (id, content) = (volume_id(2), Content::SnapshotOf(volume_id(1)));
    let copies = Some(replication(&[OutOfSync; 2]));
    let generation = snapshot(2).generation;
    cluster.volumes.push(DesiredVolume {
        content,
        generation,
        serve: false,
        replication: copies,
        ..wanted(2, MIB)
    });
    cluster.send();
    cluster.pass(1);
    assert_eq!(cluster.stored(0, 2), None, "the agent takes none itself");
    cluster.order().snapshots_to_take.push(id);
    cluster.send();
    cluster.until(|cluster| cluster.mirror(0).unwrap().snapshots.contains_key(&id));
    assert_eq!(cluster.report(1, 2).unwrap().health, VolumeHealth::Creating, "it is not committed");
    cluster.order().snapshots = cluster.mirror(0).unwrap().snapshots.into_iter().collect();
    cluster.order().snapshots_to_take.clear();
    cluster.volumes[1].replication = Some(replication(&[InSync; 2]));
    cluster.send();
    cluster.until(|cluster| cluster.is_online(0, 2) && cluster.is_online(1, 2));
}

#[test]
fn a_new_replica_begins_as_the_snapshot_that_it_has_copied() {
    let mut cluster = Cluster::new().serve(2);
    cluster.write(0, 1).unwrap();
    take_snapshot(&mut cluster);
    cluster.write(0, 2).unwrap();
    cluster.order().replicas.push(replica(3, 2, OutOfSync));
    cluster.volumes[1].replication = Some(replication(&[InSync, InSync, Rebuilding]));
    cluster.send();
    cluster.until(|cluster| cluster.is_online(2, 1) && cluster.is_online(2, 2));
    assert_eq!([cluster.stored(2, 2), cluster.stored(2, 1)], [Some(1); 2]);
    cluster.order().snapshots[0].1.insert(ReplicaId(3));
    cluster.rebuild(2);
    assert_eq!(survivor(cluster, 2), [2, 0]);
}

#[test]
fn a_new_replica_of_a_clone_shares_its_origin_and_gets_only_the_changes() {
    let mut cluster = Cluster::new();
    let (origin, own) = (volume_id(2), volume_id(4));
    let size = 8 * MIB;
    let held = |content, number, roles: &[_]| DesiredVolume {
        content: Content::SnapshotOf(content),
        generation: snapshot(number).generation,
        serve: false,
        replication: Some(DesiredReplication { rebuild_bandwidth: Some(MIB), ..replication(roles) }),
        ..wanted(number, size)
    };
    // Volume 3 with data in each extent, its snapshot 2, the clone 1, and the clone's snapshot 4.
    cluster.volumes = vec![DesiredVolume { thin: true, ..wanted(3, size) }];
    cluster.send();
    cluster.connect();
    (0..8).for_each(|extent| cluster.write(extent * 2048, 1).unwrap());
    cluster.volumes.push(DesiredVolume { replication: None, ..held(volume_id(3), 2, &[]) });
    cluster.send();
    cluster.until(|cluster| cluster.is_online(0, 2));
    cluster
        .volumes
        .insert(0, DesiredVolume { thin: true, content: Content::RestoredFrom(origin), ..wanted(1, size) });
    cluster.send();
    cluster.connect();
    cluster.write(0, 2).unwrap();
    cluster.volumes.push(DesiredVolume { replication: None, ..held(volume_id(1), 4, &[]) });
    cluster.send();
    cluster.until(|cluster| cluster.is_online(0, 4));
    cluster.write(2048, 3).unwrap();

    let order = |holders: &[u32]| {
        [origin, own].map(|id| (id, holders.iter().copied().map(ReplicaId).collect())).into()
    };
    let clone = replication(&[InSync, OutOfSync]);
    cluster.volumes[0].replication = Some(DesiredReplication {
        block_size: Some(512),
        served_size: size,
        snapshots: order(&[1]),
        ..clone
    });
    cluster.volumes[2] = held(volume_id(3), 2, &[InSync, Rebuilding]);
    cluster.volumes[3] = held(volume_id(1), 4, &[InSync, Rebuilding]);
    cluster.move_to(0);
    cluster.until(|cluster| cluster.is_online(1, 1));
    cluster.order().snapshots = order(&[1, 2]);
    cluster.rebuild(1);
    let pool = cluster.agent(1).pool("pool").unwrap();
    assert_eq!(
        pool.capacity() - pool.free(),
        (8 + 2) * MIB / 16,
        "the chunks of the origin, and two that were changed"
    );
    cluster.move_to(1);
    assert_eq!([0, 2048, 4096].map(|block| cluster.read(block)), [2, 3, 1]);
}

#[test]
fn the_copy_of_a_snapshot_reports_its_progress() {
    let mut cluster = Cluster::new().serve(2);
    (0..16).for_each(|piece| cluster.write(piece * 128, 1).unwrap());
    take_snapshot(&mut cluster);
    let copies = replication(&[InSync, InSync, Rebuilding]);
    cluster.volumes[1].replication =
        Some(DesiredReplication { rebuild_bandwidth: Some(128 << 10), ..copies });
    cluster.send();
    let percent = |cluster: &Cluster| cluster.report(2, 2)?.replica?.copied_percent;
    cluster.until(|cluster| matches!(percent(cluster), Some(1..100)));
    cluster.until(|cluster| cluster.is_online(2, 2) && percent(cluster).is_none());
}

#[test]
fn a_new_replica_waits_for_no_snapshot_that_its_node_is_not_to_copy() {
    let mut cluster = Cluster::new().serve(2);
    cluster.write(0, 1).unwrap();
    take_snapshot(&mut cluster);
    cluster.order().replicas.push(replica(3, 2, OutOfSync));
    cluster.rebuild(2);
    assert_eq!(survivor(cluster, 2), [1, 0]);
}

#[test]
fn a_restore_waits_for_a_copy_and_never_uses_a_leftover() {
    let mut cluster = Cluster::new().serve(2);
    cluster.write(0, 1).unwrap();
    take_snapshot(&mut cluster);
    let pool = cluster.agent(2).pool("pool").unwrap();
    cluster.run(2, async move {
        pool.create_volume(volume(9, MIB)).await.unwrap();
        pool.snapshot(volume_id(9), snapshot(2)).await.unwrap();
    });
    cluster.volumes[1].replication = Some(replication(&[InSync, InSync, Rebuilding]));
    let content = Content::RestoredFrom(volume_id(2));
    cluster.volumes.push(DesiredVolume {
        content,
        replication: Some(replication(&[InSync; 3])),
        ..wanted(3, MIB)
    });
    cluster.kill(0);
    cluster.send();
    cluster.until(|cluster| reason(cluster, 2, 2) == Some(Reason::CopyFailed));
    assert_eq!(cluster.report(2, 3).unwrap().health, VolumeHealth::Creating);
    let access = cluster.agent(2).snapshot_access();
    assert!(cluster.run(2, async move { access.open(volume_id(2)).await.is_err() }), "the leftover is read");
    cluster.until(|cluster| cluster.is_online(2, 3));
    assert_eq!([cluster.stored(1, 3), cluster.stored(2, 3)], [Some(1); 2]);
}

#[test]
fn a_rebuild_waits_while_its_pool_is_nearly_full() {
    let mut cluster = Cluster::new().serve(2);
    cluster.write(0, 1).unwrap();
    cluster.order().replicas.push(replica(3, 2, OutOfSync));
    cluster.send();
    cluster.until(|cluster| cluster.is_online(2, 1));
    let pool = cluster.agent(2).pool("pool").unwrap();
    cluster.run(2, async move { pool.create_volume(volume(9, pool.free() - 2 * MIB)).await.unwrap() });
    cluster.until(|cluster| reason(cluster, 2, 1) == Some(Reason::PoolFull));
    cluster.order().replicas[2].role = Rebuilding;
    cluster.send();
    cluster.pass(3);
    assert_eq!(cluster.members(), [true, true, false]);
    cluster.tombstones.insert(2, tombstone(9, 10));
    cluster.rebuild(2);
}

#[test]
fn a_damaged_replica_is_reported_as_lost_though_its_pool_is_nearly_full() {
    let mut cluster = Cluster::new().serve(3);
    let pool = cluster.agent(2).pool("pool").unwrap();
    cluster.run(2, async move { pool.create_volume(volume(9, pool.free() - MIB)).await.unwrap() });
    cluster.kill(2);
    cluster.write(0, 1).unwrap();
    assert_eq!(cluster.members(), [true, true, false]);
    let disk = cluster.nodes[2].disks.borrow()["/disk"].clone().unwrap();
    let bytes = Bytes::open(&cluster.handle(0), &*disk);
    cluster.run(0, async move {
        // Pages of volumes are of kind 3 (docs/internals/disk-format.md).
        for offset in (0..8 * MIB).step_by(4096) {
            let mut page = bytes.read(offset, 4096).await.unwrap();
            if page.starts_with(b"BSLTPAGE\x03") {
                page[70] ^= 1;
                bytes.write(offset, &page).await.unwrap();
            }
        }
    });
    cluster.start(2);
    cluster.send();
    cluster.pass(3);
    let pool = cluster.agent(2).pool("pool").unwrap();
    assert!(pool.usage().stops_rebuilds());
    assert!(matches!(pool.volume(volume_id(1)), Some(VolumeStatus::Isolated(..))));
    let health = cluster.report(2, 1).unwrap().health;
    assert!(matches!(health, VolumeHealth::Faulted(_)), "{health:?}");
    assert_eq!(problem_of(&health).reason, Reason::VolumeDamaged);
}

#[test]
fn orders_that_contradict_themselves_are_refused() {
    let faults: [fn(&mut DesiredReplication); 8] = [
        |order| order.local = ReplicaId(9),
        |order| order.target = Some(ReplicaId(9)),
        |order| order.replicas.reverse(),
        |order| order.replicas[1].slot = 0,
        |order| order.replicas[1].slot = 16,
        |order| order.replicas.iter_mut().for_each(|replica| replica.role = OutOfSync),
        |order| order.block_size = Some(520),
        |order| order.served_size *= 2,
    ];
    let mut cluster = Cluster::new().serve(2);
    for fault in faults {
        let (agent, mut state) = (cluster.agent(0), cluster.desired(0));
        fault(state.volumes[0].replication.as_mut().unwrap());
        let applied = cluster.run(0, async move { agent.apply(state).await });
        assert!(matches!(applied, Err(Refused::Malformed(_))), "{applied:?}");
    }
}
