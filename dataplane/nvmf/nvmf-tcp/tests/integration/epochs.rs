//! Mirrors that connect to a volume of a pool at an epoch.

use std::sync::Arc;

use basalt_bdev::{IoStats, MeteredDevice};
use basalt_dma::{Buffer, Payload};
use basalt_lvol::id::{ClusterId, Epoch, Generation, Revision, VolumeId};
use basalt_lvol::layout::{DiskLayout, EXTENT_BYTES, VolumeIdentity};
use basalt_lvol::{NewPool, NewPoolDisk, NewVolume, Pool, PoolDisk, VolumeAtEpoch};
use basalt_nvme_wire::log::AnaState;
use basalt_nvme_wire::pdu::Digests;
use basalt_nvme_wire::{ConnectField, ReadWrite, Status};
use basalt_nvmf_host::{BringupError, Data, IoCommand};
use basalt_nvmf_target::Nsid;
use basalt_nvmf_tcp::host::{Controller, IoQueue, connect};
use basalt_reactor::Handle;

use crate::support::*;

const VOLUME: VolumeId = VolumeId(uuid::Uuid::from_u128(7));

fn epoch(counter: u64) -> Epoch {
    Epoch { incarnation: 1, counter }
}

/// A pool with a volume that was raised to epoch 1.
async fn pool_with_volume(handle: Handle) -> (Pool, VolumeAtEpoch) {
    let disk = PoolDisk { name: "disk".into(), device: ram(64 << 20) };
    let new = NewPool {
        cluster: ClusterId(uuid::Uuid::from_u128(1)),
        name: "pool".into(),
        revision: Revision { incarnation: 1, index: 1 },
        extent_bytes: EXTENT_BYTES,
        layout: DiskLayout::Concatenated,
        disks: vec![NewPoolDisk { disk, overwrite_foreign_data: false }],
    };
    let pool = Pool::create(&handle, new).await.unwrap();
    let identity = VolumeIdentity {
        nqn: SUBSYSTEM.to_owned(),
        nsid: 1,
        uuid: [1; 16],
        nguid: [1; 16],
        serial: *b"BSLT0000000000000000",
    };
    let (generation, name, size) = (Generation(1), "volume".to_owned(), BYTES);
    let volume = NewVolume {
        id: VOLUME,
        generation,
        epoch: epoch(1),
        name,
        identity,
        size,
        thin: true,
        hidden: false,
        checksums: false,
        key: None,
    };
    pool.create_volume(volume).await.unwrap();
    let served = pool.raise_epoch(VOLUME, epoch(1)).await.unwrap();
    (pool, served)
}

/// A target whose only namespace is a volume at epoch 1, behind the layer that counts.
fn world() -> (World, Pool) {
    let mut world = World::new(Digests::default());
    let (pool, volume) = world.run(pool_with_volume(world.reactor.handle()));
    let metered = Arc::new(MeteredDevice::new(Arc::new(volume), Arc::<IoStats>::default()));
    world.target.remove_namespace(&nqn(SUBSYSTEM), Nsid(1)).unwrap();
    world.target.add_namespace(&nqn(SUBSYSTEM), Nsid(1), identity(1), metered, AnaState::Optimized).unwrap();
    (world, pool)
}

fn connect_at(world: &mut World, epoch: Option<Epoch>) -> Result<(Controller, IoQueue), BringupError> {
    let (handle, mut options) = (world.reactor.handle(), world.options.clone());
    options.host.epoch = epoch;
    let (controller, mut queues) = world.run(async move { connect(&handle, &options).await })?;
    Ok((controller, queues.remove(0)))
}

fn write(world: &mut World, queue: IoQueue, byte: u8) -> (IoQueue, Status) {
    let mut buffer = Buffer::zeroed(4096);
    buffer.fill(byte);
    let data = Data::ToController(Payload::Buffer(buffer));
    let command = IoCommand::Write(ReadWrite::new(0, 8)).with(1, data);
    let (queue, outcomes) = world.run(exchange(world.reactor.handle(), queue, vec![command]));
    (queue, status(&outcomes[0]))
}

fn refusal(world: &mut World, epoch: Epoch) -> (Status, Option<ConnectField>) {
    match connect_at(world, Some(epoch)) {
        Err(BringupError::Connect(refusal)) => (refusal.status, refusal.field),
        other => panic!("{:?}", other.map(|_| "connected")),
    }
}

#[test]
fn a_higher_epoch_cuts_older_associations_off_and_keeps_them_out() {
    let (mut world, pool) = world();
    let (_old, old) = connect_at(&mut world, Some(epoch(1))).unwrap();
    let (old, written) = write(&mut world, old, 1);
    assert_eq!(written, Status::SUCCESS);
    let raised = pool.clone();
    world.run(async move { raised.raise_epoch(VOLUME, epoch(2)).await.map(drop) }).unwrap();
    // A channel of the new epoch is open on the same reactor while the old one writes.
    let (_new, new) = connect_at(&mut world, Some(epoch(2))).unwrap();
    let (new, written) = write(&mut world, new, 2);
    assert_eq!(written, Status::SUCCESS);
    let (_, late) = write(&mut world, old, 3);
    assert_eq!(late, Status::ANA_PERSISTENT_LOSS);
    let field = Some(ConnectField::Epoch);
    assert_eq!(refusal(&mut world, epoch(1)), (Status::CONNECT_INVALID_PARAMETERS.dnr(), field));
    let (new, written) = write(&mut world, new, 4);
    assert_eq!(written, Status::SUCCESS, "the new association is not concerned");
    let read = IoCommand::Read(ReadWrite::new(0, 8)).with(1, Data::ToHost(Buffer::zeroed(4096)));
    let (_, outcomes) = world.run(exchange(world.reactor.handle(), new, vec![read]));
    assert_eq!(outcomes[0].payload.to_vec(), [4; 4096]);
}

#[test]
fn an_epoch_is_raised_before_anybody_connects_at_it() {
    let (mut world, pool) = world();
    let field = Some(ConnectField::Epoch);
    assert_eq!(refusal(&mut world, epoch(2)), (Status::CONNECT_INVALID_PARAMETERS, field));
    let raised = pool.clone();
    world.run(async move { raised.raise_epoch(VOLUME, epoch(2)).await.map(drop) }).unwrap();
    assert!(connect_at(&mut world, Some(epoch(2))).is_ok());
}

#[test]
fn a_fence_of_hosts_without_an_epoch_leaves_the_namespace_to_mirrors() {
    let (mut world, pool) = world();
    let (_host, host) = connect_at(&mut world, None).unwrap();
    let (host, written) = write(&mut world, host, 1);
    assert_eq!(written, Status::SUCCESS);
    world.run(async move { pool.raise_epoch(VOLUME, epoch(2)).await.map(drop) }).unwrap();
    let (_mirror, mut mirror) = connect_at(&mut world, Some(epoch(2))).unwrap();
    let (_again, again) = connect_at(&mut world, None).unwrap();
    for fenced in [host, again] {
        assert_eq!(write(&mut world, fenced, 2).1, Status::ANA_INACCESSIBLE);
        let written;
        (mirror, written) = write(&mut world, mirror, 3);
        assert_eq!(written, Status::SUCCESS);
    }
    let (_later, later) = connect_at(&mut world, Some(epoch(2))).unwrap();
    assert_eq!(write(&mut world, later, 4).1, Status::SUCCESS);
}

#[test]
fn a_device_without_epochs_lets_no_mirror_in() {
    let mut world = World::new(Digests::default());
    let field = Some(ConnectField::Epoch);
    assert_eq!(refusal(&mut world, epoch(1)), (Status::CONNECT_INVALID_PARAMETERS, field));
    assert!(connect_at(&mut world, None).is_ok());
}
