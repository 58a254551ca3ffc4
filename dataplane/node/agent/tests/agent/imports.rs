//! Imports and reads of snapshots, as the mover makes them.

use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use basalt_agent::{
    AccessError, Agent, Change, Changes, Content, DesiredNode, DesiredVolume, ImportWriter, Provision,
    Reason, VolumeHealth,
};
use basalt_bdev::{BlockDevice, Channel, DeviceInfo, OpenError};
use basalt_desired::ReplicaRole::{InSync, Rebuilding};
use basalt_ids::{KeyCheck, KeyId, Provenance, WrappedKey};
use basalt_reactor::Handle;

use crate::cluster::{Cluster, replication};
use crate::node::{Node, desired, eventually, health_of, holders, problem_of, settled, tombstone, wanted};
use crate::rot::rot;
use crate::snapshots::snapshot;
use crate::support::{Bytes, MIB, ram, run, volume_id};

const CHUNK: u64 = 64 << 10;
const TIB: u64 = 1 << 40;

fn import(number: u8, size: u64, base: Option<u8>) -> DesiredVolume {
    DesiredVolume { content: Content::Imported { base: base.map(volume_id) }, size, ..snapshot(number, 0) }
}

async fn start(handle: &Handle, volumes: Vec<DesiredVolume>) -> (Rc<Node>, Agent) {
    let node = Node::with_disk("/disk", 64 * MIB);
    let agent = node.start(handle).await;
    agent.apply(DesiredNode { volumes: volumes.into(), ..desired(1) }).await.unwrap();
    settled(handle, &agent).await;
    (node, agent)
}

async fn writer_of(agent: &Agent, number: u8, over_base: bool) -> ImportWriter {
    sendable(agent.snapshot_access().import(volume_id(number), "backup", over_base)).await.unwrap().unwrap()
}

/// Fills two chunks at the start of an import with sevens, and seals it.
async fn fill(agent: &Agent, number: u8) {
    let writer = writer_of(agent, number, false).await;
    sendable(writer.write(0, vec![7; 128 << 10])).await.unwrap();
    writer.seal().await.unwrap();
}

fn sendable<T: Send>(value: T) -> T {
    value
}

fn page(changes: &[(Range<u64>, bool)], next: Option<u64>) -> Changes {
    Changes {
        changes: changes.iter().cloned().map(|(range, mapped)| Change { range, mapped }).collect(),
        next,
    }
}

#[test]
fn an_import_resumes_after_a_restart_and_is_hidden_until_its_seal() {
    run(1, |handle| async move {
        let (node, agent) = start(&handle, vec![import(1, 8 * MIB, None)]).await;
        let (first, data) =
            (writer_of(&agent, 1, false).await, [[1; 4096], [2; 4096], [3; 4096]].concat().repeat(200));
        first.write(CHUNK, data.clone()).await.unwrap();
        first.save(4 * MIB).await.unwrap();
        agent.stop();
        assert!(matches!(first.seal().await, Err(AccessError::Stopped)));

        let agent = node.start(&handle).await;
        let access = agent.snapshot_access();
        assert_eq!(health_of(&settled(&handle, &agent).await, 1), VolumeHealth::Creating);
        assert!(matches!(access.open(volume_id(1)).await, Err(AccessError::NotHere(_))));
        assert!(agent.inventory(Default::default()).await.pools["pool"].as_ref().unwrap().copies.is_empty());
        let (second, third) = (writer_of(&agent, 1, false).await, writer_of(&agent, 1, false).await);
        assert!(matches!(second.zero(0..MIB).await, Err(AccessError::Superseded)));
        assert_eq!(third.resume_at(), 4 * MIB);
        third.seal().await.unwrap();
        eventually(&handle, &agent, |report| health_of(report, 1) == VolumeHealth::Online).await;
        assert!(access.import(volume_id(1), "backup", false).await.unwrap().is_none());

        let reader = access.open(volume_id(1)).await.unwrap();
        assert_eq!((reader.size(), reader.block_size()), (8 * MIB, 512));
        assert!(sendable(reader.read(CHUNK, data.len())).await.unwrap() == (data, Vec::new()));
        for (offset, bytes) in [(512, 4096), (8 * MIB, 4096), (0, 5 << 20), (u64::MAX, 4096)] {
            assert!(matches!(reader.read(offset, bytes).await, Err(AccessError::Invalid(_))));
        }
    });
}

/// Disk that counts how often a channel is opened.
#[derive(Debug)]
struct Counted(Arc<dyn BlockDevice>, AtomicUsize);

impl BlockDevice for Counted {
    fn info(&self) -> &DeviceInfo {
        self.0.info()
    }

    fn open(&self, handle: &Handle) -> Result<Box<dyn Channel>, OpenError> {
        self.1.fetch_add(1, Ordering::Relaxed);
        self.0.open(handle)
    }
}

#[test]
fn successive_calls_share_a_channel() {
    run(1, |handle| async move {
        let node = Node::with_disk("/disk", 64 * MIB);
        let disk = Arc::new(Counted(ram(64 * MIB), AtomicUsize::new(0)));
        node.disks.borrow_mut().insert("/disk".into(), Ok(Arc::clone(&disk) as Arc<dyn BlockDevice>));
        let agent = node.start(&handle).await;
        agent.apply(DesiredNode { volumes: vec![import(1, MIB, None)].into(), ..desired(1) }).await.unwrap();
        settled(&handle, &agent).await;
        let writer = writer_of(&agent, 1, false).await;
        writer.write(0, vec![7; 4096]).await.unwrap();
        disk.1.store(0, Ordering::Relaxed);
        for _ in 0..50 {
            assert!(writer.read(0, 4096).await.unwrap() == (vec![7; 4096], Vec::new()));
        }
        let opened = disk.1.load(Ordering::Relaxed);
        assert!(opened < 10, "{opened} channels");
    });
}

#[test]
fn an_import_keeps_the_data_of_another_source_and_says_so() {
    run(1, |handle| async move {
        let (node, mut agent) = start(&handle, vec![import(1, 8 * MIB, None)]).await;
        for (source, expected) in
            [("a", (false, 0)), ("a", (false, MIB)), ("b", (true, 0)), ("b", (true, MIB)), ("a", (true, 0))]
        {
            let writer = agent.snapshot_access().import(volume_id(1), source, false).await.unwrap().unwrap();
            assert_eq!((writer.is_mixed(), writer.resume_at()), expected);
            if !writer.is_mixed() {
                writer.write(0, vec![7; 4096]).await.unwrap();
            }
            assert!(writer.read(0, 4096).await.unwrap() == (vec![7; 4096], Vec::new()));
            writer.save(MIB).await.unwrap();
            agent.stop();
            agent = node.start(&handle).await;
            settled(&handle, &agent).await;
        }
    });
}

#[test]
fn changes_of_huge_snapshots_are_exact_and_paged() {
    run(2, |handle| async move {
        let imports = vec![import(1, MIB, None), import(2, TIB, Some(1)), import(3, TIB, Some(2))];
        let (_node, agent) = start(&handle, imports).await;
        let access = agent.snapshot_access();
        assert!(matches!(access.import(volume_id(2), "backup", true).await, Err(AccessError::BaseAbsent)));
        fill(&agent, 1).await;
        let writer = writer_of(&agent, 2, true).await;
        writer.zero(CHUNK..4 << 30).await.unwrap();
        writer.write(TIB - 4096, vec![1; 4096]).await.unwrap();
        writer.seal().await.unwrap();

        let reader = access.open(volume_id(2)).await.unwrap();
        let since = |base: u8, from, count| reader.changes(Some(volume_id(base)), from, count);
        let last = TIB - CHUNK;
        assert_eq!(since(1, 0, 1).await.unwrap(), page(&[(CHUNK..2 * CHUNK, false)], Some(last)));
        assert_eq!(since(1, last, 1).await.unwrap(), page(&[(last..TIB, true)], None));
        assert_eq!(since(1, u64::MAX, 1).await.unwrap(), page(&[], None));
        assert_eq!(
            reader.changes(None, 0, 9).await.unwrap(),
            page(&[(0..CHUNK, true), (last..TIB, true)], None)
        );
        assert!(matches!(since(3, 0, 9).await, Err(AccessError::BaseAbsent)));
        writer_of(&agent, 3, true).await.seal().await.unwrap();
        assert_eq!(since(3, 0, 9).await.unwrap(), page(&[], None));
    });
}

#[test]
fn a_small_write_of_a_host_is_one_changed_chunk() {
    for thin in [true, false] {
        run(3, |handle| async move {
            let mut volumes = vec![DesiredVolume { thin, ..wanted(1, MIB) }];
            let (node, agent) = start(&handle, volumes.clone()).await;
            let (bytes, access) =
                (Bytes::open(&handle, &*node.device(volume_id(1))), agent.snapshot_access());
            for number in [2, 3] {
                bytes.write(CHUNK + u64::from(number) * 4096, &[number; 512]).await.unwrap();
                volumes.push(snapshot(number, 1));
                agent
                    .apply(DesiredNode { volumes: volumes.clone().into(), ..desired(number.into()) })
                    .await
                    .unwrap();
                settled(&handle, &agent).await;
            }
            let changes = access.open(volume_id(3)).await.unwrap().changes(Some(volume_id(2)), 0, 9).await;
            assert_eq!(changes.unwrap(), page(&[(CHUNK..2 * CHUNK, true)], None));
            assert!(access.open(volume_id(1)).await.is_err(), "a volume is no snapshot");
        });
    }
}

#[test]
fn an_import_has_its_key_and_checksums() {
    run(4, |handle| async move {
        let key = WrappedKey {
            id: KeyId::from_random(1),
            check: KeyCheck([7; 16]),
            version: 1,
            wrap: "secret:1".into(),
        };
        let encrypted = checked(DesiredVolume { key: Some(key.clone()), ..import(1, MIB, None) });
        let (node, agent) = start(&handle, vec![encrypted, import(2, MIB, Some(1))]).await;
        fill(&agent, 1).await;
        let (pool, access) = (agent.pool("pool").unwrap(), agent.snapshot_access());
        assert_eq!(pool.keys()[0].2, key);
        let without_key = access.import(volume_id(2), "backup", true).await;
        assert!(matches!(without_key, Err(AccessError::BaseAbsent)));
        rot(&handle, &node, "/disk", pool.locate_data(volume_id(1), 8192).unwrap().1).await;
        let (data, lost) = access.open(volume_id(1)).await.unwrap().read(0, 1 << 20).await.unwrap();
        assert_eq!((&data[8191..8193], &data[12287..12289], lost), (&[7, 0][..], &[0, 7][..], vec![8192]));
    });
}

fn checked(mut import: DesiredVolume) -> DesiredVolume {
    import.policy.checksums = true;
    import
}

#[test]
fn an_import_names_the_damage_of_its_base_and_has_the_holes_of_its_backup() {
    run(7, |handle| async move {
        let imports =
            vec![checked(import(1, MIB, None)), checked(import(2, MIB, Some(1))), import(3, MIB, None)];
        let (node, agent) = start(&handle, imports).await;
        fill(&agent, 1).await;
        let (pool, access) = (agent.pool("pool").unwrap(), agent.snapshot_access());
        let lost =
            async |number| access.open(volume_id(number)).await.unwrap().read(0, 1 << 20).await.unwrap().1;
        rot(&handle, &node, "/disk", pool.locate_data(volume_id(1), 8192).unwrap().1).await;
        let writer = writer_of(&agent, 2, true).await;
        assert!(writer.damage().await.unwrap().is_empty(), "nothing has read the block yet");
        let mut next = Some(0);
        while let Some(from) = next {
            next = sendable(writer.verify_base(from)).await.unwrap();
        }
        assert_eq!(sendable(writer.damage()).await.unwrap().pop(), Some(8192..12288));
        writer.write(0, vec![7; 64 << 10]).await.unwrap();
        writer.poison(CHUNK..CHUNK + 4096).await.unwrap();
        writer.poison(9 * CHUNK..9 * CHUNK + 4096).await.unwrap();
        writer.seal().await.unwrap();
        assert_eq!(lost(1).await, [8192]);
        assert_eq!(lost(2).await, [CHUNK, 9 * CHUNK]);
        let unchecked = writer_of(&agent, 3, false).await.poison(0..4096).await;
        assert!(matches!(unchecked, Err(AccessError::Invalid(_))));
    });
}

#[test]
fn an_import_leaves_room_for_hosts_and_its_writer_blocks_nothing() {
    run(5, |handle| async move {
        let (node, agent) = start(&handle, vec![import(1, TIB, None)]).await;
        let usage = || agent.pool("pool").unwrap().usage();
        let (writer, mut offset) = (writer_of(&agent, 1, false).await, 0);
        let error = loop {
            match writer.write(offset, vec![1; 4096]).await {
                Ok(_) => offset += MIB,
                Err(error) => break error,
            }
        };
        assert!(matches!(error, AccessError::PoolFull { .. }) && !usage().is_full(), "{error}");
        assert!(matches!(writer.seal().await, Err(AccessError::Superseded)));

        let writer = writer_of(&agent, 1, false).await;
        agent.apply(DesiredNode { tombstones: vec![tombstone(1, 2)], ..desired(2) }).await.unwrap();
        eventually(&handle, &agent, |report| report.deleted.len() == 1 && usage().used == 0).await;
        agent.apply(DesiredNode { pools: Vec::new(), ..desired(3) }).await.unwrap();
        eventually(&handle, &agent, |_| holders(&node, "/disk") == 0).await;
        assert!(matches!(writer.seal().await, Err(AccessError::NotHere(_))));
    });
}

#[test]
fn a_lost_import_is_reported_and_never_refilled() {
    run(6, |handle| async move {
        let lost = DesiredVolume { provision: Provision::Expect, ..import(1, MIB, None) };
        let (_node, agent) = start(&handle, Vec::new()).await;
        agent.apply(DesiredNode { volumes: vec![lost].into(), ..desired(2) }).await.unwrap();
        assert_eq!(problem_of(&health_of(&settled(&handle, &agent).await, 1)).reason, Reason::VolumeMissing);
        assert!(agent.snapshot_access().import(volume_id(1), "backup", false).await.is_err());
    });
}

#[test]
fn thin_and_thick_volumes_with_one_or_three_replicas_are_restored() {
    let mut cluster = Cluster::new();
    cluster.volumes.push(import(2, MIB, None));
    cluster.send();
    cluster.until(|cluster| cluster.is_online(0, 1));
    let agent = cluster.agent(0);
    cluster.run(0, async move { fill(&agent, 2).await });
    cluster.until(|cluster| cluster.is_online(0, 2));
    for (number, thin, replicas) in [(3, true, 1), (4, false, 1), (5, true, 3), (6, false, 3)] {
        let on = |roles: [_; 3]| (replicas > 1).then(|| replication(&roles));
        cluster.volumes[1].replication = on([InSync, Rebuilding, Rebuilding]);
        let content = Content::RestoredFrom(volume_id(2));
        cluster.volumes.push(DesiredVolume {
            content,
            thin,
            replication: on([InSync; 3]),
            ..wanted(number, MIB)
        });
        cluster.send();
        for node in 0..replicas {
            cluster.until(|cluster| cluster.is_online(node, number));
            assert_eq!(cluster.stored(node, number), Some(7));
        }
    }
}

#[test]
fn a_thick_volume_takes_the_place_of_its_import_if_the_pool_cannot_hold_both() {
    run(1, |handle| async move {
        let (node, mut agent) = start(&handle, vec![checked(import(1, 40 * MIB, None))]).await;
        let writer = writer_of(&agent, 1, false).await;
        for at in 0..30 {
            writer.write(at * MIB, vec![7; 1 << 20]).await.unwrap();
        }
        writer.seal().await.unwrap();
        let owned = |uid: &str, volume: &str| DesiredVolume {
            provision: Provision::Expect,
            provenance: Some(Provenance::new(0, 0, format!(r#"{{"uid":"{uid}","volume":"{volume}"}}"#))),
            ..checked(import(1, 40 * MIB, None))
        };
        let sealed = owned("basalt-backups", "volume-2");
        let thick = |mib| {
            checked(DesiredVolume { content: Content::RestoredFrom(volume_id(1)), ..wanted(2, mib * MIB) })
        };
        let state = |revision, volumes| DesiredNode { volumes, ..desired(revision) };
        // The import stays if the volume does not fit even once, or if it serves somebody else.
        for kept in [
            state(2, vec![sealed.clone(), thick(70)].into()),
            state(3, vec![sealed.clone(), thick(40), import(3, 40 * MIB, Some(1))].into()),
            state(4, vec![owned("client", "volume-2"), thick(40)].into()),
            state(5, vec![owned("basalt-backups", "other"), thick(40)].into()),
        ] {
            agent.apply(kept).await.unwrap();
            assert_ne!(health_of(&settled(&handle, &agent).await, 2), VolumeHealth::Online);
            assert!(agent.pool("pool").unwrap().volume(volume_id(1)).is_some());
        }
        agent.apply(state(6, vec![sealed, thick(40)].into())).await.unwrap();
        for _ in 0..2 {
            eventually(&handle, &agent, |report| health_of(report, 2) == VolumeHealth::Online).await;
            let pool = agent.pool("pool").unwrap();
            assert!(pool.volume(volume_id(1)).is_none());
            assert!((10 * MIB..11 * MIB).contains(&pool.reserved()), "{}", pool.reserved());
            drop(pool);
            agent.stop();
            agent = node.start(&handle).await;
        }
        agent
            .apply(DesiredNode { tombstones: vec![tombstone(1, 9)], ..state(7, vec![thick(40)].into()) })
            .await
            .unwrap();
        assert_eq!(settled(&handle, &agent).await.problems, []);
        let pool = agent.pool("pool").unwrap();
        let Some(basalt_lvol::VolumeStatus::Ready(_, device)) = pool.volume(volume_id(2)) else {
            panic!("it is gone")
        };
        let volume = Bytes::open(&handle, &*device);
        assert!(volume.read(30 * MIB - 512, 1024).await.unwrap() == [[7; 512], [0; 512]].concat());
        for at in 0..40 {
            volume.write(at * MIB, &vec![8; 1 << 20]).await.unwrap();
        }
        assert_eq!(pool.reserved(), 0);
    });
}

#[test]
fn a_bad_block_is_not_lost_while_another_holder_may_have_it() {
    let mut cluster = Cluster::new();
    cluster.volumes.push(checked(import(2, MIB, None)));
    cluster.send();
    cluster.until(|cluster| cluster.is_online(0, 1));
    let agent = cluster.agent(0);
    cluster.run(0, async move { fill(&agent, 2).await });
    cluster.until(|cluster| cluster.is_online(0, 2));
    for second in [Rebuilding, InSync] {
        cluster.volumes[1].replication = Some(replication(&[InSync, second]));
        cluster.send();
        cluster.until(|cluster| cluster.is_online(1, 2));
    }
    cluster.pass(2);
    let read_rotten = |cluster: &mut Cluster| {
        let (agent, node, handle) = (cluster.agent(0), Rc::clone(&cluster.nodes[0]), cluster.handle(0));
        cluster.run(0, async move {
            let (_, at) = agent.pool("pool").unwrap().locate_data(volume_id(2), 8192).unwrap();
            rot(&handle, &node, "/disk", at).await;
            agent.snapshot_access().open(volume_id(2)).await?.read(0, 64 << 10).await
        })
    };
    assert!(read_rotten(&mut cluster).unwrap() == (vec![7; 64 << 10], Vec::new()));
    cluster.kill(1);
    assert!(matches!(read_rotten(&mut cluster), Err(AccessError::BadBlock { offset: 8192, .. })));
}
