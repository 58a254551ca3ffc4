//! Volumes by iSCSI in a guest with open-iscsi and multipathd: through the node service, and for a host that
//! a person connects.

use std::time::Instant;

use basalt_e2e::cluster::Cluster;
use basalt_e2e::guest::Kernel;
use rustix::process::Signal;
use serde_json::{Value, json};

use super::claim::MachineClaim;
use super::machine::Machine;
use super::{DEADLINE, await_value, kubectl, outages};

const NODES: [&str; 3] = ["node-1", "node-2", "node-3"];
pub(super) const START_DAEMONS: &str =
    "modprobe -a sd_mod iscsi_tcp scsi_dh_alua dm-multipath dm-service-time
    echo InitiatorName=iqn.2026-01.example:guest >/etc/iscsi/initiatorname.iscsi
    /lib/systemd/systemd-udevd --daemon &>udevd.log
    iscsid --foreground &>iscsid.log &
    multipathd -d &>multipathd.log &
    await multipathd show maps";
/// Both paths list both port groups, and take reservation commands.
const EVERY_PATH_KNOWS_THE_VOLUME: &str = "for path in /sys/block/dm-0/slaves/*; do
        await sg_rtpg /dev/${path##*/} >/dev/null
        test \"$(sg_rtpg /dev/${path##*/} | awk '/asymmetric access state/ { print $NF }' | sort | xargs)\" = '0x00 0x02'
        sg_persist -n --out --register --param-sark=7 /dev/${path##*/}
        sg_persist -n --out --reserve --param-rk=7 --prout-type=5 /dev/${path##*/}
    done";
const THE_RESERVATION_IS_KEPT: &str =
    "is_reserved() { sg_persist -n --read-reservation $1 | grep -q Key=0x7; }
    for path in /sys/block/dm-0/slaves/*; do await is_reserved /dev/${path##*/}; done
    sg_persist -n --out --clear --param-rk=7 /dev/${path##*/}";
/// Holds the map open and reads it for a moment after the unmount, as a slow probe of udev does.
const START_PROBE: &str = "(
        exec 3</dev/dm-0
        await not mountpoint *.staging
        for _ in 1 2 3; do
            pause 0.5 'a slow probe'
            dd if=/dev/dm-0 of=/dev/null bs=4K count=1 iflag=direct || true
        done
    ) &>probe.log &";
const NOTHING_IS_LEFT: &str =
    "not compgen -G '/sys/class/iscsi_session/*'; not compgen -G '/sys/block/dm-*'; not iscsiadm --mode=node";

/// A replicated volume is staged as from the driver's pod, grows, and outlives its target. NVMe then reads
/// what iSCSI has written.
pub(crate) fn a_claim_fails_over(cluster: &Cluster) {
    with_portals(cluster, Kernel::V6_12, |machine| {
        let claim = MachineClaim::replicated(machine, "iscsi", "ext4");
        let refusal = claim.stage().unwrap_err();
        assert!(refusal.message().contains("systemctl enable --now multipathd"), "{refusal}");
        machine.sh(&format!("{START_DAEMONS}; mkdir -p /host/proc; mount --bind /proc /host/proc"));
        claim.mount();
        claim.write();
        assert_eq!(claim.sh("ls /sys/block/dm-0/slaves | wc -l; start_load $pod/load"), "2");
        let wwid = claim.sh("cat /sys/block/dm-0/dm/uuid");
        claim.grow();
        machine.sh(EVERY_PATH_KNOWS_THE_VOLUME);
        the_target_hangs(&claim);
        machine.sh(THE_RESERVATION_IS_KEPT);
        claim.sh("end_load $pod/load");
        machine.sh(START_PROBE);
        claim.unmount();
        machine.sh(NOTHING_IS_LEFT);

        let mut by_nvme = MachineClaim { method: "nvme-tcp", ..claim };
        by_nvme.context.insert("attach".to_owned(), by_nvme.method.to_owned());
        by_nvme.mount();
        by_nvme.verify();
        assert_eq!(wwid, format!("mpath-2{}", machine.sh("tr -d - </sys/block/nvme0n1/nguid")));
        by_nvme.delete();
    });
}

pub(crate) fn all_outages(cluster: &Cluster, kernel: Kernel) {
    with_portals(cluster, kernel, |machine| {
        machine.sh(START_DAEMONS);
        let claim = MachineClaim::unreplicated(machine, "iscsi", "ext4");
        claim.mount();
        claim.write();
        claim.sh("start_load $pod/load");
        outages::the_daemon_is_killed(&claim);
        claim.sh("await_load");
        the_target_moves_to_a_new_replica(&claim);
        claim.sh("end_load $pod/load");
        a_cut_off(&claim);
        claim.delete();
        machine.sh(NOTHING_IS_LEFT);
        machine.await_label("iscsi", true);
    });
}

pub(crate) fn crashes(cluster: &Cluster) {
    with_portals(cluster, Kernel::V6_1, |machine| {
        machine.sh(START_DAEMONS);
        outages::a_crash_after_each_step(MachineClaim::new(machine, "iscsi", "block"));
        machine.sh(NOTHING_IS_LEFT);
    });
}

/// One host has a volume by both protocols at once, under its own names.
pub(crate) fn both_protocols_share_data_and_reservations(cluster: &Cluster) {
    with_portals(cluster, Kernel::V6_12, |machine| {
        let hosts = ["iqn.2026-01.example:guest".to_owned(), machine.sh("cat /etc/nvme/hostnqn")];
        let spec = json!({"size": "64Mi", "replicas": 1, "transport": "iscsi", "allowedHosts": hosts});
        cluster.apply_spec("Volume", "both", &spec).unwrap();
        let has_portal = |object: &Value| object["status"]["portals"][0].is_object();
        let status =
            cluster.wait("volumes", "both", DEADLINE, "served", has_portal).unwrap()["status"].take();
        let (iqn, nqn) = (&status["iqn"], &status["nqn"]);
        assert!(cluster.basalt(&["volume", "show", "both"]).unwrap().contains(iqn.as_str().unwrap()));
        machine.sh(&format!(
            "{START_DAEMONS}
            iscsiadm --mode=discovery --type=sendtargets --portal=127.0.0.1:{} | grep {iqn}
            iscsiadm --mode=node --targetname={iqn} --login
            nvme connect --transport=tcp --traddr=127.0.0.1 --trsvcid={} --nqn={nqn}
            await test -b /dev/sda -a -b /dev/nvme0n1
            put() {{ dd if=pattern of=/dev/$1 bs=256K seek=$2 oflag=direct status=none; }}
            has() {{ dd if=/dev/$1 bs=256K skip=$2 count=1 iflag=direct status=none | cmp - pattern; }}
            put sda 1; has nvme0n1 1; put nvme0n1 2; has sda 2
            sg_persist --out --register --param-sark=7 /dev/sda
            sg_persist --out --reserve --param-rk=7 --prout-type=1 /dev/sda
            not put nvme0n1 3; put sda 3
            sg_persist --out --clear --param-rk=7 /dev/sda
            put nvme0n1 3",
            status["portals"][0]["port"], status["paths"][0]["port"]
        ));
        patch(cluster, "bv", "both", &json!({"readOnly": true}));
        machine.sh("await not dd if=pattern of=/dev/sda bs=256K oflag=direct; iscsiadm --mode=node --logout; nvme disconnect-all");
        crate::delete(cluster, "both");
    });
}

/// Runs a test in a guest while each node has a portal.
pub(super) fn with_portals(cluster: &Cluster, kernel: Kernel, test: impl FnOnce(&Machine)) {
    let before =
        NODES.map(|node| cluster.get("storagenodes", node).unwrap().unwrap()["spec"]["listeners"][0].take());
    for ((node, tcp), port) in NODES.iter().zip(&before).zip(basalt_kube::free_ports(NODES.len()).unwrap()) {
        let portal = json!({"name": "iscsi", "transport": "iscsi", "bind": format!("127.0.0.1:{port}")});
        patch(cluster, "bsn", node, &json!({"listeners": [tcp, portal]}));
    }
    Machine::guest(cluster, kernel, test);
    for (node, tcp) in NODES.iter().zip(&before) {
        patch(cluster, "bsn", node, &json!({"listeners": [tcp]}));
    }
}

/// The load goes on through the standby while the target is stopped, and still once that has woken up.
fn the_target_hangs(claim: &MachineClaim) {
    let cluster = claim.machine.cluster;
    let (daemon, began) = (format!("basaltd-{}", outages::target_node(claim)), Instant::now());
    crate::signal(cluster, &daemon, Signal::STOP);
    let resumed = claim.machine.try_sh("await_load");
    crate::signal(cluster, &daemon, Signal::CONT);
    resumed.unwrap();
    eprintln!("writes went on {:.1?} after the target had stopped", began.elapsed());
    claim.sh("await_load");
}

fn the_target_moves_to_a_new_replica(claim: &MachineClaim) {
    let (cluster, before) = (claim.machine.cluster, outages::target_node(claim));
    patch(cluster, "bv", &claim.name, &json!({"replicas": 2}));
    claim.wait("replicated", |status| status["inSync"] == "2/2");
    await_value("there is a second path", &"2", || claim.sh("ls /sys/block/dm-0/slaves | wc -l"));
    let began = Instant::now();
    cluster.basalt(&["volume", "move", &claim.name]).unwrap();
    claim.sh("await_load");
    eprintln!("writes went on {:.1?} after the order to move", began.elapsed());
    assert_ne!(outages::target_node(claim), before);
}

/// A write of a node that is cut off fails. The node announces its connection until the pod has left the old
/// device.
fn a_cut_off(claim: &MachineClaim) {
    claim.cut_off();
    claim.sh("not dd if=/dev/zero of=$data bs=4K count=1 oflag=direct conv=notrunc; await not mountpoint *.staging");
    assert!(claim.is_abnormal());
    claim.machine.await_connections(1);
    claim.unpublish().unwrap();
    claim.machine.await_connections(0);
    claim.admit(false);
    claim.mount();
    claim.verify();
}

fn patch(cluster: &Cluster, kind: &str, name: &str, spec: &Value) {
    kubectl(cluster, &["patch", kind, name, "--type=merge", "--patch", &json!({"spec": spec}).to_string()]);
}
