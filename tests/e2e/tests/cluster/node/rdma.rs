//! The node service over soft-RoCE. The storage node runs in the same guest, under a control plane of its
//! own.

use basalt_e2e::control_plane::ControlPlane;
use basalt_e2e::guest::Kernel;
use serde_json::json;

use super::claim::MachineClaim;
use super::machine::Machine;

const START: &str = "modprobe -a crc32_generic dummy rdma_rxe rdma_ucm nvme-rdma
    for net in 8 9; do
        ip link add net$net mtu 4200 up type dummy
        ip address add 10.$net.0.1/24 dev net$net
    done
    rdma link add rxe0 type rxe netdev net9
    truncate -s 1G disk
    basaltd node --node=storage --cores=0 --no-pin --data-dir=/run/node --metrics-listen=10.8.0.1:9100 --insecure-plaintext";
/// Number of RDMA queues of the initiator.
const QUEUES: &str = "rdma resource show cm_id | grep 'state CONNECT' | grep -vc -e basaltd -e nvme_rdma";

pub(crate) fn both_hosts_take_rdma_and_fall_back() {
    let state = tempfile::tempdir().unwrap();
    let plane = ControlPlane::up(state.path()).unwrap();
    let listeners = json!([{"name": "tcp", "bind": "10.8.0.1:4420"}, {"name": "rdma", "transport": "rdma", "bind": "10.9.0.1:4420"}]);
    let node = json!({"address": "10.8.0.1", "listeners": listeners, "pools": [{"name": "pool", "disks": ["/run/job/disk"]}]});
    Machine::guest_with(&plane.cluster, Kernel::V6_12, &["basaltd"], |machine| {
        machine.sh(&format!(
            "{START} --cluster-name={} --control=127.0.0.1:{} &>basaltd.log &",
            ControlPlane::NAME,
            plane.port
        ));
        plane.cluster.apply_spec("StorageNode", "storage", &node).unwrap();
        let claims = ["nvme-tcp", "ublk"].map(|method| MachineClaim::new(machine, method, "block"));
        for claim in &claims {
            claim.wait("served by RDMA", |status| status["rdmaPaths"][0]["address"] == "10.9.0.1");
            claim.mount();
        }
        assert_eq!(machine.sh("cat /sys/class/nvme/*/transport"), "rdma");
        machine.sh(&format!(
            "rdma resource show cm_id; connected() {{ [ $({QUEUES}) -ge 2 ]; }}; await connected"
        ));
        let sent = || {
            machine.sh("cat /sys/class/infiniband/rxe0/ports/1/hw_counters/sent_pkts").parse::<u64>().unwrap()
        };
        for claim in &claims {
            let before = sent();
            claim.write();
            assert!(sent() - before >= 64, "{}: 256 KiB take 64 packets", claim.method);
        }
        machine.sh("ip address flush dev net9");
        for claim in &claims {
            claim.sh("timeout 150 dd if=$data bs=256K count=1 iflag=direct | cmp - pattern");
        }
        machine.sh("only_tcp() { [ \"$(cat /sys/class/nvme/*/transport)\" = tcp ]; }; await only_tcp");
        claims.into_iter().for_each(MachineClaim::delete);
    });
}
