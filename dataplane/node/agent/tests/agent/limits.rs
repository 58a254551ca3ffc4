//! I/O limits, from the desired state to hosts and sockets.

use basalt_desired::IoLimits;

use crate::cluster::Cluster;
use crate::guest::read;
use crate::support::volume_id;

fn limit(cluster: &mut Cluster, iops: u64) {
    cluster.volumes[0].policy.limits = IoLimits { iops, ..IoLimits::default() };
    cluster.volumes[0].generation.0 += 1;
    cluster.send();
    cluster.pass(1);
}

/// Milliseconds for 26 requests. At 100 IOPS, six run at once and the others take 200 ms.
fn time(cluster: &mut Cluster, request: &dyn Fn(&mut Cluster)) -> u128 {
    request(cluster);
    cluster.pass(1);
    let began = cluster.world.now();
    (0..26).for_each(|_| request(cluster));
    cluster.world.now().since(began).as_millis()
}

#[test]
fn limits_change_live_and_hold_after_a_failover() {
    let cluster = &mut Cluster::new().serve(3);
    let write = |cluster: &mut Cluster| cluster.write(0, 1).unwrap();
    assert!(time(cluster, &write) < 150 && cluster.agent(0).limit_counts().is_empty());
    limit(cluster, 100);
    assert!((200..220).contains(&time(cluster, &write)));
    let throttled = [0, 1].map(|node| cluster.agent(node).limit_counts()[&volume_id(1)].throttled[1]);
    assert!(throttled[0] > 0 && throttled[1] == 0, "links are not throttled: {throttled:?}");
    cluster.kill(0);
    cluster.move_to(1);
    assert!((200..220).contains(&time(cluster, &write)));
    limit(cluster, 0);
    assert!(time(cluster, &write) < 150);
}

#[test]
fn a_socket_is_limited_by_its_target_and_has_the_limits_itself() {
    for node in [0, 2] {
        let cluster = &mut Cluster::new();
        cluster.volumes[0].policy.limits.iops = 100;
        let guest = cluster.guest(node);
        assert!(
            (200..220).contains(&time(cluster, &|cluster| assert_eq!(guest.run(cluster, read(0)), Ok(0))))
        );
        assert_eq!(guest.device.limiter().unwrap().counts().rates.iops, [100, 0, 0]);
    }
}

#[test]
fn only_the_target_holds_writes_and_only_at_its_epoch() {
    let cluster = &mut Cluster::new().serve(3);
    cluster.write(0, 1).unwrap();
    let volumes = [(volume_id(1), cluster.agent(0).desired().unwrap().volumes[0].epoch)];
    assert_eq!(cluster.agent(1).hold_writes("a", &volumes), None);
    let nonce = cluster.agent(0).hold_writes("a", &volumes).unwrap();
    assert_eq!(cluster.agent(0).resume_writes("a"), Some(nonce));

    let began = cluster.world.now();
    cluster.agent(0).hold_writes("b", &volumes).unwrap();
    cluster.pass(9);
    cluster.write(0, 2).unwrap();
    assert!(cluster.world.now().since(began).as_millis() > 9900);
    assert_eq!(cluster.agent(0).resume_writes("b"), None);

    cluster.kill(0);
    cluster.move_to(1);
    assert_eq!(cluster.agent(1).hold_writes("c", &volumes), None);
}
