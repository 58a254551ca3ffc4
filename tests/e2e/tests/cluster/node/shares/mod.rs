//! A share with Linux's NFS client in two guests, whose server moves between two local machines.
//!
//! The guests have tap devices, so their own TCP meets each cut.

mod data_path;
mod server;
mod snapshots;

use std::time::Duration;

use basalt_csi::context::SHARE_ADDRESS;
use basalt_e2e::cluster::Cluster;
use basalt_e2e::guest::Kernel;
use basalt_e2e::packages;
use basalt_wait::pause;
use serde_json::{Value, json};

use self::server::Server;
use super::await_value;
use super::claim::MachineClaim;
use super::machine::Machine;

const OPERATOR_WAITS: Duration = Duration::from_secs(15);

pub(crate) fn clients_outlive_their_server(cluster: &Cluster) {
    with_server(cluster, "xfs", json!({"size": "320Mi"}), |server| {
        Machine::guest_on_tap(cluster, Kernel::V6_12, "tap0", |new| {
            Machine::guest_on_tap(cluster, Kernel::V6_1, "tap1", |old| {
                let claims = [join(server, new, 0), join(server, old, 1)];
                only_published_nodes_mount(server, &claims);
                it_works_as_other_claims(server, &claims);
                snapshots::flush_open_files(server, &claims);
                work_goes_on(server, &claims);
                nothing_hangs_without_a_server(server, &claims);
            });
        });
    });
}

pub(crate) fn encrypted_trimmed_limited_and_timed(cluster: &Cluster) {
    with_server(cluster, "xfs", json!({"size": "320Mi", "encrypted": true}), |server| {
        server.publish(json!({"local": {"addresses": ["10.65.0.1", "10.65.1.1"]}}));
        data_path::is_encrypted_and_trimmed(server);
        data_path::print_throughput(server);
        data_path::is_limited(server);
    });
}

pub(crate) fn answered_metadata_outlives_the_node(cluster: &Cluster) {
    with_server(cluster, "ext4", json!({"size": "320Mi"}), |server| {
        server.publish(json!({"local": {"addresses": ["10.65.0.1", "10.65.1.1"]}}));
        data_path::declines_directory_delegations(server);
        data_path::keeps_answered_metadata(server);
    });
}

/// Runs a test on the share of a new volume with this spec. XFS has an `f_fsid` that changes with its device.
fn with_server(cluster: &Cluster, file_system: &'static str, spec: Value, test: impl FnOnce(&Server)) {
    packages::ensure(&[packages::NETWORK, packages::SHARES].concat(), &mut |text| eprintln!("{text}"))
        .unwrap();
    Machine::local_named(cluster, "local-0", |first| {
        Machine::local_named(cluster, "local-1", |second| {
            for machine in [first, second] {
                machine.define(include_str!("words.sh"));
                // Ganesha locks the file with its process id, and a fenced one may outlast its term.
                machine.sh("mkdir -p /var/run/ganesha; mount -t tmpfs own /var/run/ganesha");
            }
            // A cut drops packets silently, and sends none by the default route.
            first.sh("ip route replace blackhole 10.65.0.0/16");
            let server = Server::new([first, second], file_system, spec);
            let idle_kib: u64 = server.sh("memory_kib").parse().unwrap();
            eprintln!("an idle share has {idle_kib} KiB");
            assert!(idle_kib <= 100 << 10);
            test(&server);
            server.delete();
            first.sh("nft delete table ip service; ip route delete blackhole 10.65.0.0/16");
        });
    });
}

/// Connects a guest to the pods' network, and returns its claim.
fn join<'a>(server: &Server<'a>, guest: &'a Machine<'a>, index: usize) -> MachineClaim<'a> {
    server.sh(&format!("ip address add 10.66.{index}.1/24 dev tap{index}; ip link set tap{index} up"));
    guest.define(include_str!("words.sh"));
    guest.sh(&format!(
        "seq 50000 >pattern; ip link set eth1 up; ip address add 10.66.{index}.2/24 dev eth1
         ip route add 10.96.0.1 via 10.66.{index}.1; cat >client.pl <<'END'\n{}END",
        include_str!("client.pl")
    ));
    guest.await_label("nfs", true);
    let published = [(SHARE_ADDRESS.to_owned(), "10.96.0.1".to_owned())].into();
    MachineClaim {
        machine: guest,
        pod: format!("{}/share.pod", guest.folder),
        published,
        ..server.volumes[0].clone()
    }
}

fn client(index: usize, read_only: bool) -> Value {
    json!({"addresses": [format!("10.66.{index}.2"), format!("10.67.{index}.2")], "readOnly": read_only})
}

fn only_published_nodes_mount(server: &Server, [one, two]: &[MachineClaim; 2]) {
    let (first, second) = (one.machine.name.as_str(), two.machine.name.as_str());
    server.publish(json!({first: client(0, false)}));
    one.mount();
    one.write();
    let refusal = two.stage().unwrap_err();
    assert!(refusal.message().contains("Connection refused"), "{refusal}");
    server.publish(json!({first: client(0, false), second: client(1, true)}));
    two.mount();
    two.verify();
    two.sh("touch $pod/new 2>&1 | grep Read-only");
    two.unmount();
    server.publish(json!({first: client(0, false), second: client(1, false)}));
    two.mount();
    two.mount();
}

fn it_works_as_other_claims(server: &Server, [one, two]: &[MachineClaim; 2]) {
    // The steps of kubelet for fsGroup and subPath.
    one.sh("mkdir $pod/sub; chgrp 2000 $pod/sub; chmod 2770 $pod/sub");
    two.sh("mkdir /part; mount --bind $pod/sub /part; user='setpriv --reuid=1000 --regid=1000'
        not $user --clear-groups touch /part/file; $user --groups=2000 touch /part/file; umount /part");
    assert_eq!(one.sh("stat -c %u:%g $pod/sub/file"), "1000:2000");

    let reader =
        MachineClaim { read_only: true, pod: format!("{}/reader.pod", one.machine.folder), ..one.clone() };
    reader.publish().unwrap();
    reader.verify();
    reader.sh("not touch $data");
    reader.unpublish().unwrap();

    assert!(!one.is_grown() && !one.is_abnormal());
    one.patch(&json!({"size": "512Mi"}));
    server.await_report(|report| report.size_bytes == 512 << 20);
    assert!(one.is_grown());
}

fn work_goes_on(server: &Server, claims: &[MachineClaim; 2]) {
    let [one, two] = claims;
    one.sh("touch $pod/held $pod/list; work hold perl client.pl hold $pod/held");
    two.sh("work contend perl client.pl contend $pod/held");
    for claim in claims {
        claim.sh("work append perl client.pl append $pod/list $NODE; work fio verify_rounds $pod/$NODE");
    }
    faults(server, |fault| {
        eprintln!(
            "seconds of pause after {fault}: {:?}",
            claims.each_ref().map(|claim| claim.sh("await_work"))
        );
        server.note("each workload has made a whole round");
        server.print_profile();
        server.note("the fault begins");
    });
    for claim in [two, one] {
        claim.sh("end_work; no_lock_was_lost");
    }
    // A new server has no cache, so it shows what the volume holds.
    server.sh("end_pod KILL");
    server.replace();
    for (writer, reader) in [(one, two), (two, one)] {
        let (name, count) = (&writer.machine.name, writer.sh("cat append.count"));
        reader.sh(&format!(
            "cmp <(grep -a '^{name} ' $pod/list) <(seq -f '{name} %.0f' {count})
             fio --thread --bs=64k --rw=read --verify=crc32c \
                $(for file in $pod/{name}.*; do echo --name=old --stonewall --filename=$file; done)"
        ));
    }
    one.sh("test $(stat -c %s $pod/held) = $(<hold.count)");
}

fn faults(server: &Server, survived: impl Fn(&str)) {
    survived("no fault");
    server.sh("kill -KILL $(ganesha)");
    survived("a crash");

    server.sh(
        "for _ in 1 2 3; do await ganesha; kill -KILL $(ganesha); pause 2 'a part of the grace period'; done",
    );
    survived("three crashes, 2 s apart");

    server.sh("kill -STOP $(ganesha)");
    survived("a hang");

    server.sh("end_pod TERM; remove_endpoint; nothing_is_left");
    server.note("the pod has unstaged its volumes and ended");
    server.replace();
    survived("a planned move");

    server.sh("ip link set $link down; pause 50 'a cut that outlasts the NFS leases'; ip link set $link up");
    survived("a cut of 50 s");
    server.sh("grace_is_checked_often");

    let lost = server.machine();
    server.sh("ip link set $link down; end_pod KILL; ip link delete $link || true");
    pause("the operator waits for the Lease", OPERATOR_WAITS);
    server.replace();
    survived("the loss of the node");
    lost.sh("await not mounts");

    let (fenced, process) = (server.machine(), server.sh("ganesha"));
    server.sh("cut_api; kill -STOP $(<csi.pid)");
    pause("the operator waits for the Lease", OPERATOR_WAITS);
    survived("an outage of the API server");
    assert_eq!(server.sh("ganesha"), process);
    server.volumes[1].cut_off();
    pause("the operator lets the server notice the loss of its companion", Duration::from_secs(1));
    server.replace();
    survived("the fencing of a server that its clients still reach");
    fenced.sh("kill -CONT $(<csi.pid); end_pod KILL; await not mounts");
}

fn nothing_hangs_without_a_server(server: &Server, [one, two]: &[MachineClaim; 2]) {
    two.unmount();
    server.sh("ip link set $link down");
    one.sh("stop KILL csi; start_driver");
    assert!(one.is_abnormal());
    one.unpublish().unwrap();
    assert!(one.publish().unwrap_err().message().contains("waits for the volume's NFS server"));
    // Kubelet stats the staged mount, and unstages only when that has returned.
    one.sh(&format!("(stat --cached=never {} || true; touch stat.returned) &>stat.log &", one.staging()));
    await_value("the node service unmounts", &"yes", || one.sh("test ! -e stat.returned || echo yes"));
    one.sh("grep 'not synced are lost' csi.log");
    one.unstage().unwrap();
}
