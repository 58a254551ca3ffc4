//! Keys of links, and their replacement.

use std::time::Duration;

use basalt_desired::ReplicaRole::InSync;
use basalt_desired::{DesiredReplication, LinkKey, MirrorPhase};
use basalt_device_nvmf::{LinkSecret, RemoteReplica, dial};
use basalt_ids::ReplicaId;
use basalt_nvme_wire::log::AnaState;
use basalt_nvmf_transport::{Authentication, HostId};
use basalt_replica_wire::Session;

use crate::cluster::{Cluster, HOST, address, replication};
use crate::replication::survivor;

const FORMER: [u8; 16] = [1; 16];
const NEW: [u8; 16] = [2; 16];

fn with_former_key(by_rdma: bool) -> Cluster {
    let mut cluster = Cluster::new();
    cluster.listens_by_rdma = by_rdma;
    let order = DesiredReplication { key: LinkKey(FORMER), ..replication(&[InSync; 3]) };
    let mut cluster = cluster.serve_as(order);
    cluster.write(0, 1).unwrap();
    cluster
}

/// Replaces the key. One node learns of that a second after the others.
fn rekey(cluster: &mut Cluster, late: usize) {
    (cluster.order().key, cluster.order().authenticated) = (LinkKey(NEW), true);
    cluster.volumes[0].epoch.counter += 1;
    cluster.unreached.insert(late);
    cluster.send();
    cluster.pass(1);
    cluster.unreached.clear();
    cluster.send();
}

/// True if the replica on node 1 admits a link with this secret.
fn admits(cluster: &mut Cluster, secret: LinkSecret) -> bool {
    let (volume, addresses) = (cluster.volumes[0].id, vec![address(1)]);
    let remote = RemoteReplica { volume, replica: ReplicaId(2), secret, addresses, faster: Vec::new() };
    let session = Session { epoch: cluster.volumes[0].epoch, mirror: 1, number: 1 };
    let dialled = dial(&cluster.handle(HOST), remote, session);
    cluster.run(HOST, dialled).is_ok()
}

#[test]
fn a_rekey_drops_no_replica_whichever_node_hears_of_it_last() {
    for (by_rdma, late) in [(false, 0), (false, 1), (true, 0), (true, 1)] {
        let mut cluster = with_former_key(by_rdma);
        let former = cluster.links(1)[0].id;
        rekey(&mut cluster, late);
        cluster.write(1, 2).unwrap();
        cluster.pass(5);
        assert_eq!((cluster.members(), cluster.phase(0)), (vec![true; 3], Some(MirrorPhase::Serving)));
        let [link] = &cluster.links(1)[..] else { panic!("{:?}", cluster.links(1)) };
        assert!(link.id != former && link.id != HostId(NEW));
        assert_eq!(link.authentication == Authentication::DhHmacChap, by_rdma);
        assert_eq!(survivor(cluster, 1), [1, 2]);
    }
}

#[test]
fn a_target_that_hears_last_releases_its_leases_with_the_former_key() {
    let mut cluster = with_former_key(false);
    rekey(&mut cluster, 0);
    let heard = cluster.world.now();
    cluster.until(|cluster| cluster.phase(0) == Some(MirrorPhase::Serving));
    let pause = cluster.world.now().since(heard);
    assert!(pause < Duration::from_millis(300), "{pause:?}");
}

#[test]
fn the_former_key_ends_with_its_grace_period_or_a_restart() {
    for restarts in [false, true] {
        let cluster = &mut with_former_key(false);
        rekey(cluster, 0);
        assert!(admits(cluster, LinkSecret(FORMER)));
        if restarts {
            cluster.kill(1);
            cluster.start(1);
            cluster.until(|cluster| cluster.is_online(1, 1));
        } else {
            cluster.pass(3);
        }
        assert_eq!([FORMER, NEW].map(|key| admits(cluster, LinkSecret(key))), [false, true]);
    }
}

/// Checks that all replicas are healthy and in sync, and that none is served or takes a link.
fn assert_closed(cluster: &mut Cluster) {
    cluster.until(|cluster| (0..3).all(|node| cluster.is_online(node, 1)));
    cluster.pass(10);
    assert!(!admits(cluster, LinkSecret(FORMER)));
    assert_eq!(cluster.members(), [true; 3]);
    for node in 0..3 {
        assert!(cluster.is_online(node, 1));
        assert!(
            cluster.mirror(node).is_none_or(|it| it.phase != MirrorPhase::Serving && it.request.is_none())
        );
        assert!(cluster.path(node).is_none_or(|(state, _)| state != AnaState::Optimized));
    }
}

#[test]
fn a_stored_key_that_has_travelled_opens_no_link_and_its_replacement_finds_all_data() {
    let mut cluster = with_former_key(false);
    cluster.order().authenticated = false;
    cluster.volumes[0].epoch.counter += 1;
    cluster.send();
    cluster.pass(1);
    (0..3).for_each(|node| cluster.kill(node));
    (0..3).for_each(|node| cluster.start(node));
    assert_closed(&mut cluster);
    // The control plane may name a target before it replaces the key.
    cluster.volumes[0].epoch.counter += 1;
    cluster.send();
    assert_closed(&mut cluster);
    assert_eq!(cluster.phase(0), Some(MirrorPhase::Fencing));

    rekey(&mut cluster, 1);
    cluster.until(|cluster| cluster.phase(0) == Some(MirrorPhase::Serving));
    cluster.connect();
    cluster.write(1, 2).unwrap();
    cluster.pass(5);
    assert_eq!(cluster.members(), [true; 3]);
    assert_eq!(survivor(cluster, 1), [1, 2]);
}
