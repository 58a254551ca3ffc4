//! Outages of the driver, the initiator, the machine and the target. A borrowed claim is mounted with data,
//! before and after.

use rustix::process::Signal;
use serde_json::{Value, json};
use tonic::Status;

use super::claim::MachineClaim;
use super::kubectl;

pub(super) fn a_crash_after_each_step(claim: MachineClaim) {
    let crash = |step: &str, call: &dyn Fn() -> Result<(), Status>| {
        claim.sh(&format!("echo {step} >csi/crash-at"));
        let error = call().expect_err(step);
        assert_eq!(claim.sh("cat csi/crash-at; stop KILL csi; start_driver"), "", "{error}");
    };
    let repeat = |steps: &str, call: &dyn Fn() -> Result<(), Status>| {
        steps.split(' ').for_each(|step| crash(step, call));
        call().and_then(|()| call()).unwrap();
    };
    // Kubelet unstages a half-staged volume whose pod has been deleted.
    crash("connected", &|| claim.stage());
    claim.unstage().unwrap();
    claim.sh("nothing_is_left");
    let (steps, mounts) = if claim.form == "block" {
        ("initialized", "1")
    } else {
        ("formatted initialized checked mounted", "2")
    };
    repeat(&format!("recorded announced connected {steps}"), &|| claim.stage());
    repeat("target-made bound", &|| claim.publish());
    // Without fsync: unstaging must write the data back.
    assert_eq!(claim.sh("cat pattern >$data; mounts | wc -l"), mounts);
    claim.machine.await_connections(1);
    repeat("unbound target-removed", &|| claim.unpublish());
    repeat("unmounted disconnected forgotten", &|| claim.unstage());
    claim.sh("nothing_is_left");
    claim.mount();
    claim.verify();
    claim.delete();
}

/// The next pod gets a new device, though kubelet does not stage again.
pub(super) fn the_initiator_ends(claim: &MachineClaim) {
    claim.sh("stop KILL initiator; start_initiator");
    assert!(claim.is_abnormal());
    claim.unpublish().and_then(|()| claim.publish()).unwrap();
    claim.verify();
    assert!(!claim.is_abnormal());
}

pub(super) fn a_reboot(claim: &MachineClaim) {
    claim.sh("lose_power; start_driver; start_initiator");
    claim.machine.await_connections(0);
    claim.mount();
    claim.verify();
}

/// A write that the node makes while it is cut off fails, and does not land when the node is let in again.
pub(super) fn a_cut_off(claim: &MachineClaim) {
    claim.sh("kill -STOP $(<csi.pid)");
    claim.cut_off();
    claim.sh(
        "(dd if=/dev/zero of=$data bs=4K count=1 oflag=direct conv=notrunc || touch refused) &>/dev/null &",
    );
    claim.machine.await_connections(1);
    claim.sh("kill -CONT $(<csi.pid); await rm refused");
    claim.machine.await_connections(0);
    assert!(claim.is_abnormal());
    claim.admit(false);
    claim.mount();
    claim.verify();
}

/// A new Node of the same name does not connect as the old one, which may still write. Leaves the claim
/// unmounted.
pub(super) fn the_machine_is_replaced(claim: &MachineClaim) {
    claim.unmount();
    kubectl(claim.machine.cluster, &["delete", "node", &claim.machine.name]);
    claim.machine.register();
    assert!(claim.stage().unwrap_err().message().contains("an earlier Node"));
}

pub(super) fn the_daemon_is_killed(claim: &MachineClaim) {
    let (cluster, process) = (claim.machine.cluster, format!("basaltd-{}", target_node(claim)));
    let killed = cluster.pid(&process).unwrap();
    crate::signal(cluster, &process, Signal::KILL);
    crate::restarted(cluster, &process, killed);
}

/// The target moves to another port and back under load.
pub(super) fn the_target_moves(claim: &MachineClaim) {
    let (cluster, node) = (claim.machine.cluster, target_node(claim));
    let listen = |listeners: Value, port: &Value| {
        kubectl(
            cluster,
            &[
                "patch",
                "bsn",
                &node,
                "--type=merge",
                "--patch",
                &json!({"spec": {"listeners": listeners}}).to_string(),
            ],
        );
        claim.wait("moved", |status| status["paths"][0]["port"] == *port);
        // Open connections may outlive their listener.
        the_daemon_is_killed(claim);
        claim.sh(&format!("await_load; await not grep -qsv trsvcid={port} /sys/class/nvme/*/address"));
    };
    let before = cluster.get("storagenodes", &node).unwrap().unwrap()["spec"]["listeners"].take();
    let old = crate::online(cluster, &claim.name)["status"]["paths"][0]["port"].take();
    let new = basalt_kube::free_ports(1).unwrap()[0];
    claim.sh("start_load $pod/load");
    listen(json!([{"name": "moved", "bind": format!("127.0.0.1:{new}")}]), &new.into());
    listen(before, &old);
    claim.sh("end_load $pod/load");
}

/// For nvme-tcp in a guest. The shell's own connection does not use 127.0.0.1, and stays.
pub(super) fn a_shutdown_without_network(claim: &MachineClaim) {
    let limit = "cat /sys/class/nvme/*/ctrl_loss_tmo";
    assert_eq!(claim.sh(&format!("stop TERM csi; {limit}; start_driver --pod=deleted")), "10");
    claim.stage().unwrap();
    assert_eq!(claim.sh(&format!("stop TERM csi; {limit}; start_driver")), "off");
    claim.sh("echo cached >$pod/late; ip route add unreachable 127.0.0.1; kill -TERM $(<csi.pid)");
    claim.sh("await not test -e /proc/$(<csi.pid); mounts | xargs umount");
    claim.sh("ip route del unreachable 127.0.0.1; start_driver");
    claim.mount();
    claim.verify();
}

pub(super) fn target_node(claim: &MachineClaim) -> String {
    crate::online(claim.machine.cluster, &claim.name)["status"]["targetNode"].as_str().unwrap().to_owned()
}
