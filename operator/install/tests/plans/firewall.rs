//! The settings of the nodes' firewalls, and the condition about them.

use basalt_crds::firewall::{ANNOTATION, EXEMPT, LISTENERS, RECEIPT};
use serde_json::{Value, json};

use crate::world::{World, parse};

impl World {
    fn listen(&mut self, spec: &Value) {
        self.observed.storage_nodes = vec![parse(json!({"metadata": {"name": "a"}, "spec": spec}))];
    }

    fn report_firewall(&mut self, node: &str, state: &str) {
        let annotate = |node: &mut Value| node["metadata"]["annotations"] = json!({ANNOTATION: state});
        self.node_with(node, json!({}), "True", annotate);
    }

    /// Makes a pass, and returns the reason and the message of the condition.
    fn isolation(&mut self) -> String {
        let condition = self.tick(usize::MAX).status.conditions.remove(1);
        format!("{}: {}", condition.reason, condition.message)
    }
}

#[test]
fn every_tcp_listener_is_protected_and_the_machines_are_exempt() {
    let mut world = World::installed();
    world.spec().firewall.exempt = ["10.9.0.7/24", "10.9.0.8", "fd00::1"].map(str::to_owned).into();
    world.listen(&json!({"address": "10.1.0.1", "listeners": [
        {"name": "default"},
        {"name": "any", "bind": "0.0.0.0:4421", "advertise": "192.0.2.1:4430"},
        {"name": "portal", "transport": "iscsi", "bind": "[fd01::1]"},
        {"name": "rdma", "transport": "rdma", "bind": "10.2.0.1:4420"},
    ]}));
    let settings = world.tick(0).firewall;
    assert_eq!(
        settings[LISTENERS],
        "10.0.0.97:4421\n10.1.0.1:4420\n10.1.0.1:4421\n192.0.2.1:4430\n[fd01::1]:3260\n"
    );
    assert_eq!(settings[EXEMPT], "10.0.0.97/32\n10.0.0.98/31\n10.9.0.0/24\nfd00::1/128\n");
    world.spec().firewall.enabled = Some(false);
    assert!(world.tick(0).firewall.is_empty());
    assert!(world.isolation().starts_with("Disabled"));
}

#[test]
fn the_condition_names_what_is_left_open() {
    let mut world = World::installed();
    let receipt = world.tick(0).firewall[RECEIPT].clone();
    world.report_firewall("a", &receipt);
    world.report_firewall("b", "nft has failed");
    let gaps = "node/b: nft has failed; node/c: it has not set the present rules yet";
    assert_eq!(world.isolation(), format!("Incomplete: some pods might reach listeners: {gaps}"));
    world.report_firewall("b", &receipt);
    world.report_firewall("c", &receipt);
    let whole = world.isolation();
    assert!(whole.starts_with("Firewalled") && whole.contains("the host's network"), "{whole}");
    world.listen(&json!({"address": "10.1.0.1", "listeners": [{"name": "any", "bind": "[::]:4420", "advertise": "10.1.0.1:4420"}]}));
    assert!(world.isolation().contains("node/a: it has not set the present rules yet"));
    let receipt = world.tick(0).firewall[RECEIPT].clone();
    ["a", "b", "c"].iter().for_each(|node| world.report_firewall(node, &receipt));
    assert!(world.isolation().contains("storagenode/a: a listener binds all addresses"));
    assert!(world.history.is_empty(), "nothing is restarted");
}
