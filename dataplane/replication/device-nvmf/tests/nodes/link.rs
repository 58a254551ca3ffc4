//! Links to a member that the test plays.

use std::rc::Rc;
use std::sync::{Arc, Mutex};

use basalt_bdev::{AsyncChannel, BlockCount, BlockDevice, IoError, Lba, OpenError, Request, conformance};
use basalt_device_mem::{DelayDevice, Delays, Fault, FaultyDevice, OperationKind};
use basalt_device_nvmf::{LinkSecret, RemoteReplica, dial, replica_nqn};
use basalt_dma::{Buffer, Payload};
use basalt_ids::{Epoch, ReplicaId, VolumeId};
use basalt_nvme_wire::Status;
use basalt_nvmf_host::BringupError;
use basalt_nvmf_target::{Answer, Answered, CallHandler};
use basalt_nvmf_tcp::host::{Multipath, TcpHostOptions, connect_admin, discover, pattern};
use basalt_reactor::Handle;
use basalt_reactor::sim::{Chance, LinkFaults};
use basalt_replica_wire::{Call, CallError, Link, Reply, Session, decode_call, encode_answer};

use crate::keys::export_member;
use crate::scene::{CONNECTIONS_MAX, SECOND, Scene, address, host_options, play, ram, write};

const SESSION: Session = Session { epoch: Epoch { incarnation: 1, counter: 2 }, mirror: 3, number: 4 };
const KEY: [u8; 16] = [9; 16];
const CHANGES: Call = Call::Changes { since: None, range: 0..1 };

/// Member that leaves questions for changes to the test.
struct Member {
    device: Mutex<Arc<dyn BlockDevice>>,
    held: Mutex<Vec<Answered>>,
}

impl CallHandler for Member {
    fn call(&self, epoch: Epoch, call: Vec<u8>, answered: Answered) {
        let (session, call) = decode_call(&call).unwrap();
        assert_eq!((epoch, session), (SESSION.epoch, SESSION));
        if call == CHANGES {
            return self.held.lock().unwrap().push(answered);
        }
        let device = (call == Call::RaiseEpoch).then(|| self.device.lock().unwrap().clone());
        answered(Answer { bytes: encode_answer(&Ok(Reply::Done)), device });
    }
}

fn replica() -> RemoteReplica {
    RemoteReplica {
        faster: Vec::new(),
        volume: VolumeId::from_bytes([7; 16]),
        replica: ReplicaId(2),
        secret: LinkSecret(KEY),
        addresses: vec![address(0)],
    }
}

fn export(scene: &Scene, device: Arc<dyn BlockDevice>) -> Arc<Member> {
    let member = Arc::new(Member { device: Mutex::new(device), held: Mutex::default() });
    export_member(&scene.targets[0], &replica(), member.clone());
    member
}

async fn begin(scene: &Scene) -> (Rc<dyn Link>, Arc<dyn BlockDevice>, AsyncChannel) {
    let link = dial(&scene.handle, replica(), SESSION).await.unwrap();
    link.call(Call::RaiseEpoch).await.unwrap();
    let device = link.device().await.unwrap();
    let channel = open(&scene.handle, &*device);
    channel.flush().await.unwrap();
    (link, device, channel)
}

fn open(handle: &Handle, device: &dyn BlockDevice) -> AsyncChannel {
    AsyncChannel::new(handle, device.open(handle).unwrap())
}

async fn put(channel: &AsyncChannel, lba: u64, data: &[u8]) -> Result<(), IoError> {
    let blocks = BlockCount(data.len() as u64 / 512);
    let done = channel.run(Request::write(0, Lba(lba), blocks, Buffer::copy_of(data))).await;
    assert!(done.payload.into_buffer().is_some_and(|back| *back == *data), "the memory comes back");
    done.result
}

async fn get(channel: &AsyncChannel, lba: u64, blocks: u64) -> Result<Vec<u8>, IoError> {
    let done = channel.run(Request::read(0, Lba(lba), BlockCount(blocks), Payload::None)).await;
    done.result.map(|()| done.payload.to_vec())
}

#[test]
fn the_device_conforms_and_splits_long_requests() {
    play(async |scene| {
        let disk = ram();
        export(&scene, disk.clone());
        let (_link, device, channel) = begin(&scene).await;
        conformance::run(scene.handle.clone(), &*device, 1).await;
        let mut data = vec![0; 1 << 20];
        pattern(1, 0, &mut data);
        put(&channel, 65_003, &data).await.unwrap();
        channel.write_zeroes(Lba(3), BlockCount(66_000)).await.unwrap();
        data[..1000 * 512].fill(0);
        assert!(get(&open(&scene.handle, &*disk), 65_003, 2048).await.unwrap() == data);
        assert!(get(&channel, 65_003, 2048).await.unwrap() == data);
        assert_eq!(channel.unmap(Lba(1 << 20), BlockCount(1 << 60)).await, Err(IoError::OutOfRange));
    });
}

#[test]
fn leases_pass_slow_calls_and_answers_find_their_calls() {
    play(async |scene| {
        let member = export(&scene, ram());
        let (link, ..) = begin(&scene).await;
        let mut slow: Vec<_> = (0..16).map(|_| link.call(CHANGES)).collect();
        assert_eq!(link.call(CHANGES).await, Err(CallError::NotReady));
        scene.handle.sleep(40 * SECOND).await;
        assert_eq!(scene.within(5, link.call(Call::Lease)).await, Ok(Reply::Done));
        for count in [240, 1, 0] {
            let reply = Ok(Reply::Changes((0..count).map(|at| 2 * at..2 * at + 1).collect()));
            member.held.lock().unwrap().pop().unwrap()(Answer { bytes: encode_answer(&reply), device: None });
            assert_eq!(scene.within(5, slow.pop().unwrap()).await, reply);
        }
        member.held.lock().unwrap().clear();
        assert!(matches!(slow.remove(0).await, Err(CallError::Unreachable(_))));
    });
}

#[test]
fn only_the_key_finds_a_member_and_a_silent_address_is_passed_over() {
    play(async |scene| {
        let reach = |replica| dial(&scene.handle, replica, SESSION);
        assert_eq!(reach(replica()).await.err(), Some(CallError::NotReady));
        export(&scene, ram());
        let wrong_key = RemoteReplica { secret: LinkSecret([8; 16]), ..replica() };
        assert_eq!(reach(wrong_key).await.err(), Some(CallError::NotReady));
        let nowhere = RemoteReplica { addresses: Vec::new(), ..replica() };
        assert!(matches!(reach(nowhere).await, Err(CallError::Unreachable(_))));
        let mut options = host_options(9).at(&address(0).into());
        let [link_host, _] = LinkSecret(KEY).hosts(&replica_nqn(replica().volume, replica().replica));
        options.host.host = link_host.host;
        assert_eq!(discover(&scene.handle, &options).await.unwrap(), []);
        scene.world.partition(scene.client, scene.nodes[1]);
        let link = scene
            .within(300, reach(RemoteReplica { addresses: vec![address(1), address(0)], ..replica() }))
            .await
            .unwrap();
        assert_eq!(link.device().await.err(), Some(CallError::NoSession));
    });
}

#[test]
fn errors_keep_their_meaning_and_stay_with_their_session() {
    play(async |scene| {
        let disk = Arc::new(FaultyDevice::new(ram()));
        let member = export(&scene, disk.clone());
        let (link, _, earlier) = begin(&scene).await;
        *member.device.lock().unwrap() = ram();
        let (_link, _, later) = begin(&scene).await;
        for error in [
            IoError::CapacityExceeded,
            IoError::Medium,
            IoError::ReadOnly,
            IoError::Fenced,
            IoError::DeviceGone,
        ] {
            disk.faults().inject(Fault::always(OperationKind::Write, error));
            assert_eq!(put(&earlier, 0, &[1; 512]).await, Err(error));
            assert_eq!(put(&later, 0, &[2; 512]).await, Ok(()));
            disk.faults().clear();
        }
        assert_eq!(earlier.flush().await, Err(IoError::DeviceGone));
        assert_eq!(link.call(Call::Release).await, Ok(Reply::Done));
    });
}

#[test]
fn closing_fails_requests_on_every_reactor_at_once() {
    play(async |scene| {
        export(&scene, ram());
        let (link, device, _) = begin(&scene).await;
        let connected = open(&scene.second, &*device);
        connected.flush().await.unwrap();
        scene.world.partition(scene.client, scene.nodes[0]);
        let writes = [connected, open(&scene.second, &*device)]
            .map(|channel| scene.second.spawn(async move { put(&channel, 0, &[1; 512]).await }));
        let lease = link.call(Call::Lease);
        scene.handle.sleep(SECOND).await;
        link.close();
        for write in writes {
            assert_eq!(scene.within(1, write).await, Err(IoError::DeviceGone));
        }
        assert!(matches!(scene.within(1, lease).await, Err(CallError::Unreachable(_))));
        assert_eq!(device.open(&scene.handle).err(), Some(OpenError::DeviceGone));
    });
}

#[test]
fn growth_is_usable_at_once_and_told_each_time() {
    play(async |scene| {
        let disk = ram();
        disk.info().set_blocks(BlockCount(8));
        export(&scene, disk.clone());
        let (_link, device, channel) = begin(&scene).await;
        for blocks in [16, 24] {
            disk.info().set_blocks(BlockCount(blocks));
            put(&channel, blocks - 1, &[1; 512]).await.unwrap();
            scene.handle.sleep(SECOND).await;
            assert_eq!(device.info().blocks(), BlockCount(blocks));
        }
    });
}

#[test]
fn damaged_data_is_never_stored_or_returned() {
    play(async |scene| {
        let disk = ram();
        export(&scene, disk.clone());
        let (_writer, _, writes) = begin(&scene).await;
        let (_reader, _, reads) = begin(&scene).await;
        for (from, to) in [(scene.client, scene.nodes[0]), (scene.nodes[0], scene.client)] {
            let faults =
                LinkFaults { late: Chance::NEVER, delay: SECOND..2 * SECOND, damaged: Chance::ALWAYS };
            scene.world.set_link_faults(from, to, Some(faults));
        }
        assert_eq!(put(&writes, 0, &[1; 8192]).await, Err(IoError::DeviceGone));
        assert_eq!(get(&reads, 0, 16).await, Err(IoError::DeviceGone));
        assert_eq!(get(&open(&scene.handle, &*disk), 0, 16).await.unwrap(), [0; 8192]);
    });
}

#[test]
fn links_share_neither_memory_nor_connections_with_hosts() {
    play(async |scene| {
        export(&scene, ram());
        scene.stand_by(
            0,
            Arc::new(DelayDevice::new(ram(), Delays { write: 20 * SECOND, ..Delays::default() })),
        );
        scene.take_over(0);
        let mut links = Vec::new();
        for _ in 0..CONNECTIONS_MAX {
            links.push(begin(&scene).await);
        }
        let mut options = host_options(1);
        (options.host.io_queues, options.host.io_queue_entries) = (16, 3);
        let host = Multipath::new(&scene.handle, options).into_async();
        scene.within(1000, host.ready()).await;
        for host in std::iter::repeat_n(host, 32) {
            scene.handle.spawn(async move { host.run(write(1, 256)).await });
        }
        scene.handle.sleep(SECOND).await;
        scene.within(1000, put(&links[0].2, 0, &vec![2; 1 << 20])).await.unwrap();
    });
}

#[test]
fn hosts_at_their_limit_keep_no_link_out() {
    play(async |scene| {
        export(&scene, ram());
        scene.stand_by(0, ram());
        let options =
            TcpHostOptions { address: address(0), host: host_options(1).host, digests: Default::default() };
        let mut hosts = Vec::new();
        for _ in 0..CONNECTIONS_MAX {
            hosts.push(connect_admin(&scene.handle, &options).await.unwrap());
        }
        // Each kind comes more often than there is room for candidates.
        let mut links = Vec::new();
        for _ in 0..=CONNECTIONS_MAX {
            let refused = connect_admin(&scene.handle, &options).await.unwrap_err();
            assert!(
                matches!(&refused, BringupError::Connect(refusal) if refusal.status == Status::CONNECT_CONTROLLER_BUSY),
                "{refused}"
            );
            links.push(begin(&scene).await);
        }
        put(&links[0].2, 0, &[2; 512]).await.unwrap();
        hosts.pop();
        scene.handle.sleep(SECOND).await;
        connect_admin(&scene.handle, &options).await.unwrap();
    });
}
