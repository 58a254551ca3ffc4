//! Sockets for virtual machines, on the target's node and elsewhere.

use std::sync::Arc;
use std::time::Duration;

use basalt_bdev::{BlockCount, IoError, Lba, Request};
use basalt_desired::{LoginKey, Reason};
use basalt_device_mem::{DelayDevice, Delays};
use basalt_dma::{Buffer, Payload};
use basalt_ids::Generation;
use basalt_nvme_wire::Sqe;
use basalt_nvme_wire::opcode::Io;
use basalt_nvmf_host::{Command, Data};

use crate::cluster::Cluster;
use crate::guest::{Guest, read, write};
use crate::replication::survivor;
use crate::support::{MIB, ram};

/// Nodes of a socket whose volume is served from node 0, with their transports.
const PLACES: [(usize, &str); 2] = [(0, "local"), (2, "tcp")];

#[test]
fn a_socket_follows_size_and_write_protection_and_ends_with_its_order() {
    for (node, transport) in PLACES {
        let cluster = &mut Cluster::new();
        let guest = cluster.guest(node);
        cluster.await_transport(node, transport);
        let large = BlockCount(256);
        guest.run(cluster, Request::write(0, Lba(0), large, Buffer::copy_of(&vec![7; 128 << 10]))).unwrap();
        assert_eq!(guest.run(cluster, Request::read(0, Lba(0), large, Payload::None)), Ok(7));
        for request in [
            Request::write_zeroes(0, Lba(8), BlockCount(8)),
            Request::unmap(0, Lba(16), large),
            Request::flush(0),
        ] {
            guest.run(cluster, request).unwrap();
        }
        assert_eq!([7, 8].map(|block| guest.run(cluster, read(block))), [Ok(7), Ok(0)]);
        assert_eq!(guest.run(cluster, write(2048, 1)), Err(IoError::OutOfRange));
        (cluster.volumes[0].size, cluster.volumes[0].generation) = (2 * MIB, Generation(2));
        cluster.send();
        cluster.until(|_| guest.device.info().bytes() == 2 * MIB);
        guest.run(cluster, write(2048, 1)).unwrap();

        (cluster.volumes[0].policy.read_only, cluster.volumes[0].generation) = (true, Generation(3));
        cluster.send();
        cluster.pass(1);
        assert_eq!(guest.run(cluster, write(0, 1)), Err(IoError::ReadOnly), "the target refuses by itself");
        cluster.order_socket(node);
        cluster.until(|_| guest.device.info().read_only());

        cluster.sockets.clear();
        cluster.send();
        cluster.until(|cluster| cluster.listening[&node].device().is_none());
        assert_eq!(guest.run(cluster, read(0)), Err(IoError::DeviceGone));
        assert_eq!(cluster.guest(node).run(cluster, read(0)), Ok(7));
    }
}

#[test]
fn a_guest_sees_no_error_when_its_target_moves_or_dies() {
    let mut cluster = Cluster::new().serve(3);
    let last = cluster.guest(1).under_load(&mut cluster, |cluster| {
        for (target, transport) in [(1, "local"), (2, "tcp"), (1, "local"), (0, "tcp")] {
            cluster.move_to(target);
            cluster.await_transport(1, transport);
        }
        cluster.kill(0);
        cluster.move_to(1);
        cluster.await_transport(1, "local");
    });
    assert_eq!(survivor(cluster, 2), last);
}

#[test]
fn a_deposed_target_gives_its_guest_no_stale_data() {
    let cluster = &mut Cluster::new().serve(3);
    let guest = cluster.guest(0);
    guest.run(cluster, write(0, 1)).unwrap();
    cluster.isolate(0);
    cluster.move_to(1);
    cluster.write(0, 2).unwrap();
    let waiting = [guest.begin(read(0)), guest.begin(write(1, 3))];
    cluster.pass(3);
    assert!(!waiting.iter().any(|request| request.is_done()));
    cluster.world.heal_all();
    cluster.until(|_| waiting.iter().all(|request| request.is_done()));
    assert_eq!(waiting.map(|mut request| request.take_output().unwrap()), [Ok(2), Ok(3)]);
    assert_eq!(cluster.read(1), 3);
}

#[test]
fn a_socket_returns_after_a_restart_without_a_control_plane() {
    for (node, _) in PLACES {
        let cluster = &mut Cluster::new();
        cluster.guest(node).run(cluster, write(0, 5)).unwrap();
        cluster.kill(node);
        cluster.start(node);
        assert_eq!(Guest::connect(cluster, node).run(cluster, read(0)), Ok(5));
    }
}

/// Node 2 plays the next daemon of node 1, because the network holds packets back by machine.
#[test]
fn a_late_write_of_the_daemon_before_does_not_land() {
    let cluster = &mut Cluster::new();
    let before = cluster.guest(1);
    before.run(cluster, write(0, 1)).unwrap();
    cluster.isolate(1);
    drop(before.begin(write(0, 2)));
    cluster.pass(1);
    let _frozen = cluster.freeze(1);
    let guest = cluster.guest(2);
    guest.run(cluster, write(0, 3)).unwrap();
    cluster.world.heal_all();
    cluster.pass(2);
    assert_eq!(guest.run(cluster, read(0)), Ok(3));
}

#[test]
fn a_late_write_of_a_dead_source_of_a_migration_does_not_land() {
    // Without the start it does land, which shows that the network holds it.
    for (starts, stored) in [(false, 2), (true, 3)] {
        let cluster = &mut Cluster::new();
        let source = cluster.guest(1);
        let destination = cluster.second_guest(1, 2);
        source.run(cluster, write(0, 1)).unwrap();
        cluster.isolate(1);
        drop(source.begin(write(0, 2)));
        cluster.pass(1);
        let _frozen = cluster.freeze(1);
        if starts {
            destination.start();
        }
        destination.run(cluster, write(0, 3)).unwrap();
        cluster.world.heal_all();
        cluster.pass(2);
        assert_eq!(destination.run(cluster, read(0)), Ok(stored));
    }
}

#[test]
fn a_guest_sees_no_error_when_another_starts_beside_it() {
    let cluster = &mut Cluster::new().serve(2);
    let first = cluster.guest(1);
    let second = cluster.second_guest(1, 2);
    first.start();
    first.under_load(cluster, |cluster| {
        for byte in 1..4 {
            second.start();
            second.run(cluster, write(9, byte)).unwrap();
            cluster.pass(1);
        }
    });
}

#[test]
fn a_socket_waits_for_access_and_a_revocation_waits_for_its_writes() {
    for (node, _) in PLACES {
        let cluster = &mut Cluster::new();
        let slow = Duration::from_millis(100);
        cluster.nodes[0].disks.borrow_mut().insert(
            "/disk".into(),
            Ok(Arc::new(DelayDevice::new(ram(32 * MIB), Delays { write: slow, ..Delays::default() }))),
        );
        cluster.admit(false);
        cluster.order_socket(node);
        cluster.pass(15);
        let report = cluster.agent(node).report().sockets.remove(0);
        assert_eq!((report.path, report.problem.unwrap().reason), (None, Reason::VolumeUnreachable));
        let guest = cluster.guest(node);
        guest.run(cluster, write(0, 1)).unwrap();

        let (began, late) = (cluster.world.now(), guest.begin(write(0, 2)));
        cluster.run(node, cluster.handle(node).sleep(slow / 4));
        cluster.admit(false);
        cluster.until(|cluster| {
            cluster.report(0, 1).unwrap().attached_revision == cluster.volumes[0].attached.revision
        });
        assert!(cluster.world.now().since(began) >= slow, "the write was still with the disk");
        cluster.until(|_| late.is_done());
        assert_eq!(guest.run(cluster, write(0, 3)), Err(IoError::DeviceGone));
        cluster.connect();
        cluster.write(0, 4).unwrap();
        cluster.admit(true);
        cluster.pass(3);
        assert_eq!(guest.run(cluster, read(0)), Ok(4));
    }
}

#[test]
fn a_guest_waits_while_its_node_and_the_target_have_different_keys() {
    for (node, _) in PLACES {
        let cluster = &mut Cluster::new();
        let guest = cluster.guest(node);
        cluster.volumes[0].attached.logins.values_mut().for_each(|login| login.keys[0].0[0] ^= 1);
        cluster.send();
        cluster.pass(1);
        let mut waiting = guest.begin(write(0, 1));
        cluster.pass(5);
        assert!(!waiting.is_done());
        cluster.order_socket(node);
        cluster.until(|_| waiting.is_done());
        assert_eq!((waiting.take_output(), guest.run(cluster, read(0))), (Some(Ok(1)), Ok(1)));
    }
}

#[test]
fn the_reservation_of_another_host_keeps_a_guest_from_writing() {
    let command = |opcode: Io, cdw10: u32| Command {
        sqe: Sqe { nsid: 1.into(), cdw10: cdw10.into(), ..Sqe::new(opcode.code(), 0) },
        data: Data::Bytes(vec![1; if opcode == Io::ReservationRelease { 8 } else { 16 }]),
    };
    let write_exclusive = 1 << 8;
    for (node, _) in PLACES {
        let cluster = &mut Cluster::new().serve(2);
        let guest = cluster.guest(node);
        cluster.command(command(Io::ReservationRegister, 0)).unwrap();
        cluster.command(command(Io::ReservationAcquire, write_exclusive)).unwrap();
        assert!(guest.run(cluster, write(0, 1)).is_err());
        assert_eq!(guest.run(cluster, read(0)), Ok(0));
        cluster.command(command(Io::ReservationRelease, write_exclusive)).unwrap();
        guest.run(cluster, write(0, 1)).unwrap();
    }
}

#[test]
fn a_guest_sees_no_error_while_its_key_rotates() {
    for (node, _) in PLACES {
        let cluster = &mut Cluster::new();
        cluster.guest(node).under_load(cluster, |cluster| {
            for (step, keys) in [[5, 6], [6, 5], [6, 7], [7, 6], [7, 8]].into_iter().enumerate() {
                let attached = &mut cluster.volumes[0].attached;
                let login = attached.logins.values_mut().next().unwrap();
                (login.version, login.keys) = (step as u64 + 2, keys.map(|key| LoginKey([key; 16])).into());
                attached.revision = attached.revision.map(|revision| revision + 1);
                cluster.order_socket(node);
                cluster.pass(1);
            }
        });
    }
}
