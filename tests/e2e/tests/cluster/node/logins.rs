//! Keys and addresses of the node's connections.

use std::collections::BTreeSet;

use basalt_nvmf_host::HostOptions;
use basalt_nvmf_tcp::host::TcpHostOptions;
use basalt_nvmf_tcp::host::blocking::Session;
use basalt_nvmf_transport::{HostId, Nqn};
use serde_json::Value;

use super::claim::MachineClaim;
use super::machine::Machine;
use super::{kubectl, outages};

/// Returns the reason why the target refuses a host that has only the node's name and identifier.
pub(super) fn refusal_of_impostor(claim: &MachineClaim) -> String {
    let object = crate::online(claim.machine.cluster, &claim.name);
    let (status, node) = (&object["status"], &object["spec"]["attachments"][0]);
    let nqn = |name: &Value| Nqn::new(name.as_str().unwrap()).unwrap();
    let id = HostId(node["hostId"].as_str().unwrap().parse::<uuid::Uuid>().unwrap().into_bytes());
    let host = HostOptions::new(nqn(&status["nqn"]), nqn(&node["hostNqn"]), id);
    let address = status["endpoint"].as_str().unwrap().parse().unwrap();
    Session::connect(&TcpHostOptions { address, host, digests: Default::default() })
        .err()
        .unwrap()
        .to_string()
}

pub(super) fn await_authentication(claim: &MachineClaim, word: &str) {
    claim.wait(word, |status| status["attachments"][0]["authentication"] == word);
}

/// Rotates a mounted claim's key under load until the first two are gone, with a crash of the driver.
pub(super) fn keys_rotate(claim: &MachineClaim) {
    claim.sh("start_load $pod/rotating; stop KILL csi; echo renewed >csi/crash-at");
    claim
        .sh("basalt-csi node --node=$NODE --endpoint=csi.sock --kubeconfig=kubeconfig --state-dir=$PWD/csi \
        --initiator-socket=initiator.sock --metrics-listen=$ADDRESS:0 --key-rotation-seconds=1 &>>csi.log || test $? = 137");
    claim.sh("await_load; start_driver --key-rotation-seconds=1");
    let mut versions = BTreeSet::new();
    while versions.len() < 3 {
        let login = |status: &Value| status["attachments"][0]["login"].as_u64();
        let is_new = |status: &Value| login(status).is_some_and(|version| !versions.contains(&version));
        let status = claim.wait("given a new key", is_new);
        versions.extend(login(&status));
    }
    claim.sh("stop KILL csi; start_driver; await_load");
    outages::the_daemon_is_killed(claim);
    claim.sh("await_load; end_load $pod/rotating; rm $pod/rotating");
}

/// A claim of the controller service is closed to the node's name from its attachment on.
pub(super) fn nobody_gets_in_by_name(machine: &Machine) {
    machine.await_label("logins", true);
    let claim = MachineClaim::of_class(machine, "fuse", "ext4", &[("attach", "fuse")]);
    await_authentication(&claim, "Pending");
    assert!(refusal_of_impostor(&claim).contains("requires authentication"));
    claim.mount();
    claim.write();
    await_authentication(&claim, "Tls");
    assert!(refusal_of_impostor(&claim).contains("TLS key"));
    assert_eq!(claim.sh("stat -c %a csi/*.json; not grep -i tls initiator/*.json"), "600");
    keys_rotate(&claim);
    claim.verify();
    claim.delete();

    let claim =
        MachineClaim::of_class(machine, "fuse", "ext4", &[("attach", "fuse"), ("authentication", "tls")]);
    let annotate = |change: &str| kubectl(machine.cluster, &["annotate", "node", &machine.name, change]);
    annotate("basalt.storage/nat-addresses=192.0.2.0/24");
    assert!(claim.stage().unwrap_err().message().contains("must be IP addresses"));
    annotate("basalt.storage/nat-addresses-");
    claim.mount();
    await_authentication(&claim, "Tls");
    claim.delete();
}

/// A guest reaches the targets through a NAT, so they refuse it until its Node names that address.
pub(super) fn another_address_is_refused(machine: &Machine) {
    let annotate = |change: &str| kubectl(machine.cluster, &["annotate", "node", &machine.name, change]);
    let claim = MachineClaim::new(machine, "ublk", "block");
    annotate("basalt.storage/nat-addresses-");
    assert!(claim.stage().unwrap_err().message().contains("an attached node from an address"));
    annotate("basalt.storage/nat-addresses=127.0.0.1");
    claim.mount();
    claim.delete();
}
