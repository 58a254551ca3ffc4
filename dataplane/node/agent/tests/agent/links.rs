//! Keys of links, and their replacement.

use std::time::Duration;

use basalt_desired::ReplicaRole::InSync;
use basalt_desired::{DesiredReplication, LinkKey, MirrorPhase};
use basalt_device_nvmf::{LinkSecret, RemoteReplica, dial};
use basalt_ids::ReplicaId;
use basalt_nvmf_transport::{Authentication, HostId};
use basalt_replica_wire::Session;

use crate::cluster::{Cluster, HOST, address, replication};
use crate::replication::survivor;

const FORMER: [u8; 16] = [1; 16];
const NEW: [u8; 16] = [2; 16];

fn in_clear_text(by_rdma: bool) -> Cluster {
    let mut cluster = Cluster::new();
    cluster.listens_by_rdma = by_rdma;
    let order =
        DesiredReplication { key: LinkKey(FORMER), authenticated: false, ..replication(&[InSync; 3]) };
    let mut cluster = cluster.serve_as(order);
    cluster.write(0, 1).unwrap();
    assert_eq!(cluster.links(1)[0].id, HostId(FORMER));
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
        let mut cluster = in_clear_text(by_rdma);
        rekey(&mut cluster, late);
        cluster.write(1, 2).unwrap();
        cluster.pass(5);
        assert_eq!((cluster.members(), cluster.phase(0)), (vec![true; 3], Some(MirrorPhase::Serving)));
        let [link] = &cluster.links(1)[..] else { panic!("{:?}", cluster.links(1)) };
        assert!(link.id != HostId(FORMER) && link.id != HostId(NEW));
        assert_eq!(link.authentication == Authentication::DhHmacChap, by_rdma);
        assert_eq!(survivor(cluster, 1), [1, 2]);
    }
}

#[test]
fn a_target_that_hears_last_releases_its_leases_with_the_former_key() {
    let mut cluster = in_clear_text(false);
    rekey(&mut cluster, 0);
    let heard = cluster.world.now();
    cluster.until(|cluster| cluster.phase(0) == Some(MirrorPhase::Serving));
    let pause = cluster.world.now().since(heard);
    assert!(pause < Duration::from_millis(300), "{pause:?}");
}

#[test]
fn the_former_key_ends_with_its_grace_period_or_a_restart_and_the_new_one_is_never_taken_in_clear_text() {
    for restarts in [false, true] {
        let cluster = &mut in_clear_text(false);
        rekey(cluster, 0);
        assert!(admits(cluster, LinkSecret::ClearText(FORMER)));
        if restarts {
            cluster.kill(1);
            cluster.start(1);
            cluster.until(|cluster| cluster.is_online(1, 1));
        } else {
            cluster.pass(3);
        }
        let wrong =
            [LinkSecret::ClearText(FORMER), LinkSecret::Authenticated(FORMER), LinkSecret::ClearText(NEW)];
        assert_eq!(wrong.map(|secret| admits(cluster, secret)), [false; 3]);
        assert!(admits(cluster, LinkSecret::Authenticated(NEW)));
    }
}
