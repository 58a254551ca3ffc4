//! Checksums of data, and their scrubs.

use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use basalt_agent::{
    Agent, AgentConfig, Content, DesiredNode, DesiredVolume, DiskHealth, Reason, VolumeHealth,
};
use basalt_bdev::MeteredDevice;
use basalt_desired::{IntegrityReport, ReplicaRole};
use basalt_device_mem::{DelayDevice, Delays};
use basalt_dma::Buffer;
use basalt_lvol::VolumeStatus;
use basalt_nvme_wire::Status;
use basalt_nvmf_host::{Data, IoCommand};
use basalt_reactor::Handle;
use basalt_reactor::sim::WorldOptions;
use tracing::{Event, Level, Metadata, Subscriber, span};

use crate::cluster::{Cluster, HOST, one_block, replication};
use crate::node::{Node, desired, eventually, holders, settled, tombstone, wanted};
use crate::rot::rot;
use crate::snapshots::snapshot;
use crate::support::{Bytes, MIB, ram, run, volume_id};

fn checked(mut volume: DesiredVolume, request: Option<u64>) -> DesiredVolume {
    (volume.policy.checksums, volume.policy.scrub_request) = (true, request);
    volume
}

/// Settings with which a scrub checks 1 MiB and saves its progress each second.
fn slow() -> AgentConfig {
    let mut config = AgentConfig::default();
    (config.data_scrub.rate, config.data_scrub.poll) = (Some(MIB), Duration::from_secs(1));
    config
}

async fn apply(agent: &Agent, index: u64, volume: DesiredVolume) {
    agent.apply(DesiredNode { volumes: vec![volume].into(), ..desired(index) }).await.unwrap();
}

/// Starts a node with one volume, and writes its first `mib` MiB.
async fn filled(handle: &Handle, volume: DesiredVolume, mib: u64) -> (Rc<Node>, Agent) {
    let node = Node::with_disk("/disk", 64 * MIB);
    let agent = node.start_with(handle, slow()).await;
    apply(&agent, 1, volume).await;
    settled(handle, &agent).await;
    let bytes = Bytes::open(handle, &*node.device(volume_id(1)));
    for offset in (0..mib * MIB).step_by(1 << 16) {
        bytes.write(offset, &vec![7; 1 << 16]).await.unwrap();
    }
    (node, agent)
}

async fn integrity(
    handle: &Handle,
    agent: &Agent,
    holds: impl Fn(&IntegrityReport) -> bool,
) -> IntegrityReport {
    let report = eventually(handle, agent, |report| {
        report.volumes.first().and_then(|volume| volume.integrity.as_ref()).is_some_and(&holds)
    });
    report.await.volumes[0].integrity.clone().unwrap()
}

async fn rot_block(handle: &Handle, node: &Node, agent: &Agent, number: u8, offset: u64) {
    let (_, at) = agent.pool("pool").unwrap().locate_data(volume_id(number), offset).unwrap();
    rot(handle, node, "/disk", at).await;
}

#[test]
fn a_scrub_names_bad_blocks_and_only_many_make_the_disk_suspected() {
    run(1, |handle| async move {
        let volume = |request| checked(DesiredVolume { thin: true, ..wanted(1, 1 << 36) }, request);
        let (node, agent) = filled(&handle, volume(None), 1).await;
        rot_block(&handle, &node, &agent, 1, 8192).await;
        apply(&agent, 2, volume(Some(2))).await;
        let seen = integrity(&handle, &agent, |seen| seen.scrubbed_request == 2).await;
        assert_eq!((seen.found, seen.bad, seen.bad_offsets), (1, 1, vec![8192]));
        assert_eq!(agent.report().pools[0].disks[0].health, DiskHealth::Online);
        Bytes::open(&handle, &*node.device(volume_id(1))).write(8192, &[1; 4096]).await.unwrap();
        integrity(&handle, &agent, |seen| seen.bad == 0).await;

        for block in 100..164 {
            rot_block(&handle, &node, &agent, 1, block * 4096).await;
        }
        apply(&agent, 3, volume(Some(3))).await;
        let report =
            eventually(&handle, &agent, |report| report.pools[0].disks[0].health == DiskHealth::Suspected)
                .await;
        assert_eq!(report.pools[0].disks[0].problem.as_ref().unwrap().reason, Reason::DiskCorrupts);
        assert_eq!(report.volumes[0].health, VolumeHealth::Online);
    });
}

#[test]
fn a_node_with_many_volumes_reports_a_bad_block_promptly_during_io() {
    run(7, |handle| async move {
        let node = Rc::<Node>::default();
        let disk = MeteredDevice::new(ram(64 * MIB), Arc::default());
        node.disks.borrow_mut().insert("/disk".into(), Ok(Arc::new(disk)));
        let config = AgentConfig { sweep_step: 0, ..AgentConfig::default() };
        let agent = node.start_with(&handle, config).await;
        apply(&agent, 1, checked(DesiredVolume { thin: true, ..wanted(1, MIB) }, None)).await;
        integrity(&handle, &agent, |seen| seen.unverified == Some(0)).await;
        let bytes = Bytes::open(&handle, &*node.device(volume_id(1)));
        bytes.write(0, &vec![7; 1 << 16]).await.unwrap();
        handle.sleep(Duration::from_secs(20)).await;
        rot_block(&handle, &node, &agent, 1, 8192).await;
        bytes.read(8192, 4096).await.unwrap_err();
        // One poll asks for a census, and the next one shows it.
        for index in 2..32 {
            // Other passes must not use up the visit that shows the census.
            let state = DesiredNode::clone(&agent.desired().unwrap());
            agent.apply(DesiredNode { revision: desired(index).revision, ..state }).await.unwrap();
            bytes.read(0, 4096).await.unwrap();
            handle.sleep(Duration::from_millis(100)).await;
        }
        assert!(agent.report().volumes.remove(0).integrity.unwrap().found > 0);
    });
}

#[test]
fn an_existing_volume_gains_checksums_once_there_is_room_and_is_scrubbed_on_schedule() {
    run(2, |handle| async move {
        let (_node, agent) = filled(&handle, wanted(1, MIB), 1).await;
        let filler = wanted(2, agent.pool("pool").unwrap().free());
        agent
            .apply(DesiredNode { volumes: vec![wanted(1, MIB), filler].into(), ..desired(2) })
            .await
            .unwrap();
        assert_eq!(settled(&handle, &agent).await.volumes[1].health, VolumeHealth::Online);
        let mut volume = checked(wanted(1, MIB), None);
        volume.policy.scrub_interval = Some(60);
        apply(&agent, 3, volume.clone()).await;
        let seen = eventually(&handle, &agent, |report| report.volumes[0].shortfall.is_some())
            .await
            .volumes
            .remove(0);
        assert_eq!((seen.health, seen.integrity), (VolumeHealth::Online, None));
        assert_eq!(seen.shortfall.unwrap().reason, Reason::PoolFull);

        agent
            .apply(DesiredNode {
                volumes: vec![volume].into(),
                tombstones: vec![tombstone(2, 1)],
                ..desired(4)
            })
            .await
            .unwrap();
        let seen = integrity(&handle, &agent, |seen| seen.unverified == Some(0)).await;
        assert_eq!((seen.adopted, seen.found, seen.scrubbed_at), (256, 0, None));
        handle.sleep(Duration::from_secs(70)).await;
        let mut report = agent.report();
        assert_eq!((report.pools[0].used, &report.volumes[0].shortfall), (MIB, &None));
        assert!(report.volumes.remove(0).integrity.unwrap().scrubbed_at.is_some());
    });
}

#[test]
fn a_scrub_resumes_after_a_stop_that_leaves_no_write_unverified() {
    run(3, |handle| async move {
        let (node, agent) = filled(&handle, checked(wanted(1, 12 * MIB), None), 12).await;
        let bytes = Bytes::open(&handle, &*node.device(volume_id(1)));
        apply(&agent, 2, checked(wanted(1, 12 * MIB), Some(2))).await;
        integrity(&handle, &agent, |seen| seen.scrub_percent > Some(0)).await;
        agent.prepare_for_shutdown().await;
        bytes.write(11 * MIB, &[1; 4096]).await.unwrap();
        agent.finish_shutdown().await;
        assert!(node.exports.borrow().is_empty());
        for offset in [0, 11 * MIB] {
            rot_block(&handle, &node, &agent, 1, offset).await;
        }
        drop((bytes, agent));

        let agent = node.start_with(&handle, slow()).await;
        let seen = integrity(&handle, &agent, |seen| seen.scrubbed_request == 2).await;
        assert_eq!((seen.adopted, seen.bad_offsets), (0, vec![11 * MIB]));
    });
}

#[test]
fn a_block_that_snapshots_share_is_scrubbed_once_by_request_and_by_schedule() {
    for (request, interval) in [(Some(9), None), (None, Some(600))] {
        run(8, move |handle| async move {
            let volume = DesiredVolume { thin: true, ..wanted(1, 8 * MIB) };
            let (node, agent) = filled(&handle, checked(volume.clone(), None), 8).await;
            let (bytes, mut all) = (Bytes::open(&handle, &*node.device(volume_id(1))), vec![volume]);
            let send = async |index, all: &[DesiredVolume], request| {
                let mut volumes = Vec::from_iter(all.iter().map(|it| checked(it.clone(), request)));
                volumes.iter_mut().for_each(|it| it.policy.scrub_interval = interval);
                agent.apply(DesiredNode { volumes: volumes.into(), ..desired(index) }).await.unwrap();
            };
            for number in 2..5 {
                handle.sleep(Duration::from_secs(20)).await;
                all.push(DesiredVolume { size: 8 * MIB, ..snapshot(number, 1) });
                send(number.into(), &all, None).await;
                settled(&handle, &agent).await;
                bytes.write(u64::from(number) * MIB, &vec![number; 1 << 16]).await.unwrap();
            }
            // Each of these blocks is in the older snapshots too, and in no newer copy.
            for number in 2..5 {
                rot_block(&handle, &node, &agent, number, u64::from(number) * MIB).await;
            }
            send(5, &all, request).await;
            // One pass over all data takes 8 seconds.
            handle.sleep(Duration::from_secs(interval.unwrap_or(10) + 5)).await;
            let seen = Vec::from_iter(agent.report().volumes.into_iter().filter_map(|it| it.integrity));
            assert!(seen.iter().all(|it| it.scrubbed_at.is_some()), "{seen:?}");
            assert_eq!(Vec::from_iter(seen.iter().map(|it| it.bad)), [0, 3, 2, 1]);
        });
    }
}

#[test]
fn the_scrub_of_a_released_volume_does_not_keep_its_pool_open() {
    run(4, |handle| async move {
        let (node, agent) = filled(&handle, checked(wanted(1, 8 * MIB), None), 8).await;
        apply(&agent, 2, checked(DesiredVolume { serve: false, ..wanted(1, 8 * MIB) }, Some(2))).await;
        integrity(&handle, &agent, |seen| seen.scrub_percent.is_some()).await;
        agent.apply(DesiredNode { pools: Vec::new(), ..desired(3) }).await.unwrap();
        settled(&handle, &agent).await;
        handle.sleep(Duration::from_secs(1)).await;
        assert_eq!(holders(&node, "/disk"), 0);
    });
}

#[test]
fn a_local_scrub_yields_to_a_host_but_not_to_the_scrub_of_a_peer() {
    run(5, |handle| async move {
        let delays = Delays { read: Duration::from_millis(50), ..Delays::default() };
        let disk = MeteredDevice::new(Arc::new(DelayDevice::new(ram(64 * MIB), delays)), Arc::default());
        let node = Rc::<Node>::default();
        node.disks.borrow_mut().insert("/disk".into(), Ok(Arc::new(disk)));
        let agent = node.start_with(&handle, AgentConfig::default()).await;
        apply(&agent, 1, checked(wanted(1, 16 * MIB), None)).await;
        settled(&handle, &agent).await;
        let bytes = Bytes::open(&handle, &*node.device(volume_id(1)));
        for offset in (0..16 * MIB).step_by(1 << 16) {
            bytes.write(offset, &vec![7; 1 << 16]).await.unwrap();
        }
        let scrub = async |request: u64| {
            let began = handle.now();
            apply(&agent, request, checked(wanted(1, 16 * MIB), Some(request))).await;
            integrity(&handle, &agent, |seen| seen.scrubbed_request == request).await;
            handle.now().since(began)
        };
        let alone = scrub(2).await;

        let Some(VolumeStatus::Ready(_, device)) = agent.pool("pool").unwrap().volume(volume_id(1)) else {
            panic!("the volume is not in service");
        };
        let verifier = device.verifier(&handle);
        let peer = handle.spawn(async move { while verifier.digest(0..4096).await.is_ok() {} });
        let with_peer = scrub(3).await;
        let host = handle.spawn(async move { while bytes.read(MIB, 4096).await.is_ok() {} });
        let other_host = Bytes::open(&handle, &*node.device(volume_id(1)));
        let other_host = handle.spawn(async move { while other_host.read(MIB, 4096).await.is_ok() {} });
        let with_hosts = scrub(4).await;
        for task in [peer, host, other_host] {
            assert!(!task.is_done(), "a read has failed");
            task.abort();
        }
        // Reports lag by up to 2 seconds, and the long pauses add more than 5.
        let bound = alone + Duration::from_secs(3);
        assert!(with_peer < bound && bound < with_hosts, "{alone:?}, {with_peer:?}, {with_hosts:?}");
    });
}

/// Cluster whose first nodes hold volume 1, which begins with twos, and its snapshot 2 with ones.
fn with_snapshot(nodes: usize) -> Cluster {
    let mut cluster = with_ones(nodes);
    take_snapshot(&mut cluster, nodes);
    cluster.write(0, 2).unwrap();
    cluster
}

/// Cluster whose first nodes hold volume 1, which begins with ones.
fn with_ones(nodes: usize) -> Cluster {
    let mut cluster = Cluster::new();
    cluster.volumes[0].policy.checksums = true;
    let mut cluster = cluster.serve(nodes);
    cluster.write(0, 1).unwrap();
    cluster
}

fn take_snapshot(cluster: &mut Cluster, nodes: usize) {
    let held = |role| {
        checked(DesiredVolume { replication: Some(replication(&vec![role; nodes])), ..snapshot(2, 1) }, None)
    };
    cluster.volumes.push(held(ReplicaRole::OutOfSync));
    cluster.order().snapshots_to_take = vec![volume_id(2)];
    cluster.send();
    cluster.until(|cluster| cluster.mirror(0).is_some_and(|mirror| !mirror.snapshots.is_empty()));
    cluster.order().snapshots_to_take.clear();
    cluster.volumes[1] = held(ReplicaRole::InSync);
    cluster.send();
    cluster.until(|cluster| (0..nodes).all(|node| cluster.is_online(node, 2)));
}

#[test]
fn idle_snapshots_have_no_tasks_until_a_scrub_is_due() {
    let polls = |snapshots: u8| {
        let nodes = (0..HOST).map(|_| Node::with_disk("/disk", 64 * MIB)).collect();
        let mut cluster = Cluster::of(nodes, WorldOptions::default(), slow(), 32 << 20);
        cluster.volumes[0].policy.checksums = true;
        cluster.send();
        cluster.until(|cluster| cluster.is_online(0, 1));
        cluster.volumes.extend((2..2 + snapshots).map(|number| checked(snapshot(number, 1), None)));
        cluster.send();
        cluster.pass(30);
        cluster.polls = 0;
        cluster.pass(30);
        let polls = cluster.polls;
        cluster.volumes[1].policy.scrub_request = Some(9);
        cluster.send();
        cluster.until(|cluster| {
            cluster.report(0, 2).and_then(|it| it.integrity).is_some_and(|it| it.scrubbed_request == 9)
        });
        polls
    };
    // A task for each snapshot would be polled each second.
    let (few, many) = (polls(1), polls(21));
    assert!(many < few + 100, "{few} and {many}");
}

#[test]
fn many_new_snapshots_share_the_checkpoints_of_their_scrub_records() {
    run(8, |handle| async move {
        let node = Node::with_disk("/disk", 256 * MIB);
        let agent = node.start(&handle).await;
        let mut volumes = vec![checked(DesiredVolume { thin: true, ..wanted(1, MIB) }, None)];
        agent.apply(DesiredNode { volumes: volumes.clone().into(), ..desired(1) }).await.unwrap();
        settled(&handle, &agent).await;
        let pool = agent.pool("pool").unwrap();
        let before = pool.last_checkpoint();
        volumes.extend((2..122).map(|number| checked(snapshot(number, 1), None)));
        agent.apply(DesiredNode { volumes: volumes.into(), ..desired(2) }).await.unwrap();
        handle.sleep(Duration::from_secs(10)).await;
        for number in 2..122 {
            let Some(VolumeStatus::Ready(record, _)) = pool.volume(volume_id(number)) else {
                panic!("snapshot {number} is missing")
            };
            assert_ne!(record.scrub.since, 0);
        }
        let checkpoints = pool.last_checkpoint() - before;
        assert!(checkpoints < 30, "{checkpoints} checkpoints");
    });
}

#[test]
fn a_thick_restore_asks_all_holders_for_a_bad_block() {
    for absent in [&[][..], &[1], &[1, 2]] {
        let mut cluster = with_snapshot(3);
        let (handle, node, agent) = (cluster.handle(0), Rc::clone(&cluster.nodes[0]), cluster.agent(0));
        cluster.run(0, async move { rot_block(&handle, &node, &agent, 2, 0).await });
        absent.iter().for_each(|node| cluster.kill(*node));
        let content = Content::RestoredFrom(volume_id(2));
        cluster.volumes.push(checked(DesiredVolume { content, thin: false, ..wanted(3, MIB) }, None));
        cluster.send();
        if absent.len() == 2 {
            cluster.until(|cluster| {
                let health = cluster.report(0, 3).map(|report| report.health);
                matches!(health, Some(VolumeHealth::Unavailable(problem)) if problem.reason == Reason::CopyFailed)
            });
            cluster.start(2);
            cluster.send();
        }
        cluster.until(|cluster| cluster.is_online(0, 3));
        assert_eq!(cluster.stored(0, 3), Some(1), "{absent:?}");
    }
}

#[test]
fn a_tie_after_a_crash_is_reported_and_is_lost_in_a_backup() {
    let mut cluster = with_ones(2);
    cluster.pass(40);
    // The pool's region opens again, and the dirty mark goes before it closes.
    cluster.write(64, 2).unwrap();
    cluster.until(|cluster| is_clean(cluster, 0) && is_clean(cluster, 1));
    for node in 0..2 {
        let (_, at) = cluster.agent(node).pool("pool").unwrap().locate_data(volume_id(1), 0).unwrap();
        cluster.kill(node);
        let (handle, disks) = (cluster.handle(HOST), Rc::clone(&cluster.nodes[node]));
        cluster.run(HOST, async move { rot(&handle, &disks, "/disk", at + node as u64).await });
        cluster.start(node);
    }
    cluster.move_to(0);
    let seen = |cluster: &Cluster| cluster.report(0, 1)?.integrity;
    cluster.until(|cluster| seen(cluster).is_some_and(|seen| seen.conflicts == 1));
    let read = IoCommand::Read(one_block(0)).with(1, Data::ToHost(Buffer::zeroed(512)));
    assert_eq!(cluster.command(read), Err(Status::UNRECOVERED_READ));

    take_snapshot(&mut cluster, 2);
    cluster.pass(2);
    let access = cluster.agent(0).snapshot_access();
    let read = cluster.run(0, async move { access.open(volume_id(2)).await?.read(0, 8192).await });
    assert_eq!(read.unwrap(), (vec![0; 8192], vec![0]));
}

/// True if a node's replica has no dirty mark.
fn is_clean(cluster: &Cluster, node: usize) -> bool {
    let stored = cluster.agent(node).pool("pool").unwrap().member_record(volume_id(1));
    stored.and_then(|stored| stored.record).is_some_and(|record| record.dirty.is_empty())
}

#[test]
fn a_snapshot_is_scrubbed_and_repaired_although_one_holder_does_not_answer() {
    let mut cluster = with_snapshot(3);
    let (handle, node, agent) = (cluster.handle(1), Rc::clone(&cluster.nodes[1]), cluster.agent(1));
    cluster.run(1, async move { rot_block(&handle, &node, &agent, 2, 0).await });
    cluster.isolate(2);
    cluster.volumes[1].policy.scrub_request = Some(9);
    cluster.send();
    let seen = |cluster: &Cluster, node| cluster.report(node, 2).unwrap().integrity.unwrap_or_default();
    cluster.until(|cluster| (0..2).all(|node| seen(cluster, node).scrubbed_request == 9));
    let IntegrityReport { found, bad, .. } = seen(&cluster, 1);
    assert_eq!((found, bad, cluster.stored(1, 2)), (1, 0, Some(1)));
}

#[test]
fn scrubs_repair_a_replica_and_a_snapshot_from_another_node() {
    let mut cluster = with_snapshot(2);

    for number in [1, 2] {
        let (handle, node, agent) = (cluster.handle(1), Rc::clone(&cluster.nodes[1]), cluster.agent(1));
        cluster.run(1, async move { rot_block(&handle, &node, &agent, number, 0).await });
        cluster.volumes[usize::from(number) - 1].policy.scrub_request = Some(9);
        cluster.send();
        let seen = |cluster: &Cluster| cluster.report(1, number).unwrap().integrity.unwrap();
        cluster.until(|cluster| seen(cluster).scrubbed_request == 9);
        let IntegrityReport { found, repaired, bad, .. } = seen(&cluster);
        assert_eq!((found, repaired, bad), (1, 1, 0), "volume {number}");
    }
    assert_eq!(cluster.stored(1, 2), Some(1));
}

#[test]
fn a_conflict_is_reported_without_a_scrub_and_stays_unverified() {
    let mut cluster = Cluster::new().serve(2);
    cluster.write(0, 1).unwrap();
    let (handle, node, agent) = (cluster.handle(1), Rc::clone(&cluster.nodes[1]), cluster.agent(1));
    cluster.run(1, async move { rot_block(&handle, &node, &agent, 1, 0).await });
    cluster.volumes[0].policy.checksums = true;
    cluster.send();
    for node in 0..2 {
        let seen = |cluster: &Cluster| cluster.report(node, 1).unwrap().integrity.unwrap_or_default();
        cluster.until(|cluster| seen(cluster).conflicts == 1);
        assert!(seen(&cluster).unverified > Some(0) && seen(&cluster).scrubbed_at.is_none());
    }
}

#[test]
fn only_a_lone_replica_warns_that_it_adopts_blocks() {
    let warnings = Arc::new(AtomicUsize::new(0));
    let _guard = tracing::subscriber::set_default(AdoptionWarnings(Arc::clone(&warnings)));
    let mut cluster = Cluster::new().serve(2);
    cluster.write(0, 1).unwrap();
    cluster.volumes[0].policy.checksums = true;
    cluster.send();
    let seen = |cluster: &Cluster, node| cluster.report(node, 1).unwrap().integrity.unwrap_or_default();
    cluster.until(|cluster| (0..2).all(|node| seen(cluster, node).unverified == Some(0)));
    assert!(seen(&cluster, 0).adopted > 0);
    assert_eq!(warnings.load(Ordering::Relaxed), 0);
    drop(cluster);

    run(6, |handle| async move {
        let (_node, agent) = filled(&handle, wanted(1, 4 * MIB), 4).await;
        apply(&agent, 2, checked(wanted(1, 4 * MIB), None)).await;
        integrity(&handle, &agent, |seen| seen.unverified == Some(0)).await;
    });
    assert_eq!(warnings.load(Ordering::Relaxed), 1);
}

/// Subscriber that counts the warnings of adopted blocks.
struct AdoptionWarnings(Arc<AtomicUsize>);

impl Subscriber for AdoptionWarnings {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        *metadata.level() == Level::WARN && metadata.fields().field("blocks_so_far").is_some()
    }

    fn event(&self, _: &Event<'_>) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }

    fn new_span(&self, _: &span::Attributes<'_>) -> span::Id {
        span::Id::from_u64(1)
    }

    fn record(&self, _: &span::Id, _: &span::Record<'_>) {}

    fn record_follows_from(&self, _: &span::Id, _: &span::Id) {}

    fn enter(&self, _: &span::Id) {}

    fn exit(&self, _: &span::Id) {}
}
