//! Terms on which a listed host may connect, and its cut-off.

use std::sync::Arc;

use crate::support::{
    HOST, LIMITS, NOW, SUBSYSTEM, admin, command, complete, connect, give, identify_page, io, nqn, target,
};
use basalt_bdev::Operation;
use basalt_nvme_wire::Status;
use basalt_nvme_wire::fabrics::CONTROLLER_ANY;
use basalt_nvme_wire::identify::{self, IdentifyNamespace};
use basalt_nvme_wire::opcode::Io;
use basalt_nvmf_target::{Activity, AllowedHosts, HostRule, Hosts, Queue, Step, SubsystemListener};
use basalt_nvmf_transport::HostId;

/// Every byte of the identifier with which the host connects.
const OWN_ID: u8 = 3;

fn only(id: u8, read_only: bool) -> AllowedHosts {
    AllowedHosts::Only([(nqn(HOST), HostRule { id: Some(HostId([id; 16])), read_only })].into())
}

#[test]
fn a_name_is_refused_with_another_identifier() {
    let target = target();
    target.set_allowed_hosts(&nqn(SUBSYSTEM), only(4, false)).unwrap();
    let mut queue = Queue::new(Arc::clone(&target), LIMITS);
    assert_eq!(
        connect(&mut queue, 0, CONTROLLER_ANY, SUBSYSTEM, HOST, 0).status,
        Status::CONNECT_INVALID_HOST
    );
}

#[test]
fn a_read_only_host_changes_neither_data_nor_reservations() {
    let target = target();
    target.set_allowed_hosts(&nqn(SUBSYSTEM), only(OWN_ID, true)).unwrap();
    let (mut admin, mut io) = (admin(&target), io(&target));
    let page = give(identify_page(&mut admin, 0, 1));
    assert_eq!(identify::parse::<IdentifyNamespace>(&page).unwrap().nsattr, 1);
    assert!(!matches!(io.command(NOW, &command(Io::Read.code(), 1, 512)), Step::Complete(_)));
    for (opcode, length) in [
        (Io::Write, 512),
        (Io::WriteZeroes, 0),
        (Io::DatasetManagement, 16),
        (Io::ReservationRegister, 16),
        (Io::ReservationAcquire, 16),
        (Io::ReservationRelease, 8),
    ] {
        let reply = complete(io.command(NOW, &command(opcode.code(), 1, length)));
        assert_eq!(reply.status, Status::NAMESPACE_WRITE_PROTECTED, "{opcode:?}");
    }
}

#[test]
fn write_through_forces_each_write_and_changes_under_a_connected_host() {
    let target = target();
    let (_admin, mut io) = (admin(&target), io(&target));
    for fua in [true, false, true] {
        target.set_hosts(&nqn(SUBSYSTEM), Hosts { write_through: fua, ..AllowedHosts::Any.into() }).unwrap();
        assert_eq!(io.refresh(), Activity::Unchanged);
        for (opcode, length, operation) in [
            (Io::Write, 512, Operation::Write { fua }),
            (Io::WriteZeroes, 0, Operation::WriteZeroes { unmap: false, fua }),
        ] {
            let step = io.command(NOW, &command(opcode.code(), 1, length));
            assert!(matches!(step, Step::Block(block) if block.operation == operation), "{step:?}");
        }
    }
}

#[test]
fn a_host_that_is_cut_off_drains_until_its_last_io_queue_is_gone() {
    for after in [AllowedHosts::default(), only(4, false), only(OWN_ID, true)] {
        let target = target();
        let subsystem = target.subsystem(SUBSYSTEM).unwrap();
        target.set_allowed_hosts(&nqn(SUBSYSTEM), only(OWN_ID, false)).unwrap();
        let (admin, mut io) = (admin(&target), io(&target));
        target.set_allowed_hosts(&nqn(SUBSYSTEM), only(OWN_ID, false)).unwrap();
        assert_eq!((io.refresh(), subsystem.is_draining()), (Activity::Unchanged, false));
        target.set_allowed_hosts(&nqn(SUBSYSTEM), after).unwrap();
        assert!(!complete(io.command(NOW, &command(Io::Write.code(), 1, 512))).status.is_success());
        drop(admin);
        assert!(subsystem.is_draining());
        drop(io);
        assert!(!subsystem.is_draining());
    }
}

#[test]
fn a_subsystem_is_served_only_at_its_listeners() {
    let target = target();
    let all =
        [("10.0.0.1:1", false), ("0.0.0.0:2", false), ("10.0.0.1:3", true), ("rdma://10.0.0.1:4", false)]
            .map(|(text, needs_tls)| SubsystemListener { endpoint: text.parse().unwrap(), needs_tls });
    target.set_listeners(&nqn(SUBSYSTEM), all.to_vec()).unwrap();
    let [mut first, mut second, ..] = [
        ("10.0.0.1:1", Status::SUCCESS),
        ("10.0.0.9:2", Status::SUCCESS),
        ("10.0.0.9:1", Status::CONNECT_INVALID_HOST),
        ("10.0.0.1:3", Status::AUTHENTICATION_REQUIRED),
        ("10.0.0.1:4", Status::CONNECT_INVALID_HOST),
    ]
    .map(|(address, status)| {
        let mut queue = Queue::new(Arc::clone(&target), LIMITS).reached_at(address.parse().ok());
        assert_eq!(connect(&mut queue, 0, CONTROLLER_ANY, SUBSYSTEM, HOST, 0).status, status, "{address}");
        queue
    });
    target.set_listeners(&nqn(SUBSYSTEM), all[1..].to_vec()).unwrap();
    assert_eq!((first.refresh(), second.refresh()), (Activity::Over, Activity::Unchanged));
}
