//! News that must not wait for the sweep.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use basalt_agent::AgentConfig;
use basalt_bdev::MeteredDevice;
use basalt_reactor::sim::WorldOptions;

use crate::cluster::{Cluster, HOST};
use crate::node::Node;
use crate::support::{MIB, ram};

/// Idle cluster whose sweep never comes to its one volume.
fn idle_cluster() -> Cluster {
    let nodes: Vec<Rc<Node>> = (0..HOST).map(|_| Rc::default()).collect();
    for node in &nodes {
        // The disks of a daemon count their requests too.
        let disk = MeteredDevice::new(ram(32 * MIB), Arc::default());
        node.disks.borrow_mut().insert("/disk".into(), Ok(Arc::new(disk)));
    }
    let config = AgentConfig { sweep_step: 0, ..AgentConfig::default() };
    let mut cluster = Cluster::of(nodes, WorldOptions::default(), config, 32 << 20).serve(3);
    cluster.pass(10);
    cluster
}

#[test]
fn lost_hosts_and_silent_targets_are_reported_without_the_sweep() {
    let mut cluster = idle_cluster();
    let replica = |cluster: &Cluster| cluster.report(1, 1).unwrap().replica.unwrap();
    let mut delay = |event: fn(&mut Cluster), is_seen: &dyn Fn(&Cluster) -> bool| {
        cluster.pass(20);
        cluster.send();
        cluster.pass(2);
        assert!(!is_seen(&cluster));
        let began = cluster.world.now();
        event(&mut cluster);
        cluster.until(is_seen);
        cluster.world.now() - began
    };
    let second = Duration::from_millis(1010);
    assert!(delay(|it| it.kill(HOST), &|it| replica(it).hosts.is_empty()) <= second);
    let lease = Duration::from_millis(1530);
    assert!(delay(|it| it.isolate(0), &|it| replica(it).silent_target.is_some()) <= lease);
}
