//! RDMA listeners, and the choice of a transport by links and sockets.

use basalt_desired::Reason;
use basalt_nvmf_rdma::RdmaError;

use crate::cluster::{Cluster, address};
use crate::guest::{read, write};
use crate::replication::survivor;

fn with_rdma() -> Cluster {
    let mut cluster = Cluster::new();
    cluster.listens_by_rdma = true;
    cluster
}

/// For each node, true if it has accepted RDMA connections.
fn accepted(cluster: &mut Cluster) -> [bool; 3] {
    cluster.pass(1);
    [0, 1, 2].map(|node| cluster.rdma[&node].1.stats().connections > 0)
}

#[test]
fn a_listener_says_what_is_missing_while_tcp_serves() {
    let mut cluster = with_rdma();
    cluster.connect();
    let no_gid = RdmaError::NoGid(address(0).ip());
    for (missing, reason) in [
        (RdmaError::NoDevice, Reason::RdmaDeviceMissing),
        (no_gid, Reason::RdmaGidMissing),
        (RdmaError::NoLibrary("libibverbs"), Reason::RdmaLibraryMissing),
        (RdmaError::LockedMemory { limit_bytes: 0 }, Reason::RdmaMemoryLimit),
        (RdmaError::AddressInUse(address(0)), Reason::RdmaListenFailed),
    ] {
        cluster.rdma[&0].0.set_missing(Some(missing));
        cluster.send();
        cluster.until(|cluster| {
            cluster.agent(0).report().problems.iter().any(|problem| problem.reason == reason)
        });
        cluster.write(0, 1).unwrap();
        assert_eq!(cluster.agent(0).report().rdma_endpoints, []);
        cluster.rdma[&0].0.set_missing(None);
        cluster.until(|cluster| cluster.agent(0).report().rdma_endpoints == [address(0)]);
        assert_eq!(cluster.agent(0).report().problems, []);
    }
    cluster.listens_by_rdma = false;
    cluster.send();
    cluster.until(|cluster| cluster.agent(0).report().rdma_endpoints.is_empty());
    assert_eq!(cluster.agent(0).report().endpoints, [address(0)]);
}

#[test]
fn links_take_rdma_where_both_ends_have_it() {
    for (lacking, expected) in [(2, [false, true, false]), (0, [false; 3])] {
        let cluster = with_rdma();
        cluster.rdma[&lacking].0.set_missing(Some(RdmaError::NoDevice));
        let mut cluster = cluster.serve(3);
        cluster.write(0, 1).unwrap();
        assert_eq!((accepted(&mut cluster), cluster.members()), (expected, vec![true; 3]));
        assert_eq!(survivor(cluster, 1), [1, 0]);
    }
}

#[test]
fn failover_and_rebuild_run_over_rdma() {
    let mut cluster = with_rdma().serve(2);
    let last = cluster.guest(2).under_load(&mut cluster, |cluster| {
        cluster.await_transport(2, "rdma");
        cluster.kill(0);
        cluster.move_to(1);
        cluster.await_transport(2, "rdma");
        cluster.start(0);
        cluster.rebuild(0);
    });
    cluster.kill(2);
    assert_eq!(accepted(&mut cluster)[..2], [true, false]);
    assert_eq!(survivor(cluster, 0), last);
}

#[test]
fn a_socket_falls_back_to_tcp_and_returns_after_the_hold_down() {
    let cluster = &mut with_rdma();
    let guest = cluster.guest(1);
    cluster.await_transport(1, "rdma");
    cluster.world.partition(cluster.machines[0], cluster.machines[1]);
    let mut cut = guest.begin(write(0, 9));
    cluster.pass(12);
    cluster.world.heal_all();
    cluster.pass(10);
    assert_eq!(cut.take_output(), Some(Ok(9)));
    assert!(accepted(cluster)[0]);
    cluster.await_transport(1, "tcp");
    cluster.await_transport(1, "rdma");
    assert_eq!(guest.run(cluster, read(0)), Ok(9));
}

#[test]
fn a_busy_socket_changes_to_rdma_and_back() {
    let cluster = &mut Cluster::new();
    cluster.guest(1).under_load(cluster, |cluster| {
        for (listens, transport) in [(true, "rdma"), (false, "tcp")] {
            cluster.listens_by_rdma = listens;
            cluster.send();
            cluster.await_transport(1, transport);
        }
    });
}
