//! The data path of a share. Its client runs in user space, since an emulated guest would set the pace.

use basalt_crds::trim::REQUEST_ANNOTATION;
use basalt_wait::until;
use serde_json::json;

use super::server::Server;
use crate::node::DEADLINE;
use crate::node::claim::MachineClaim;
use crate::snapshots::bytes;

const CLIENT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/pods/nfs_client.py");
/// Fastest rate in MB/s that counts as a limit of 10M.
const LIMITED_MAX: f64 = 11.0;

pub(super) fn is_encrypted_and_trimmed(server: &Server) {
    let volume = &server.volumes[0];
    rates(server, 128);
    // The companion is not encrypted, and proves that the search works.
    server.sh(&format!(
        "on_disks() {{ grep -RqF \"$1\" {}; }}; on_disks v4recov; not on_disks 'text of a share'",
        volume.machine.cluster.state().join("disks").display()
    ));
    let full = bytes(&volume.wait("filled", |status| bytes(&status["used"]) >= 128 << 20)["used"]);
    server.sh(&format!("python3 {CLIENT} $address remove large; sync -f shares/*/*/{}", volume.name));
    server.annotate(REQUEST_ANNOTATION, &json!(1));
    volume.wait("trimmed", |status| bytes(&status["used"]) < full - (32 << 20));
}

/// Each change gets a failover of its own, since a later sync would save it too. The shutdown drops all that
/// the file system has not committed, as a power failure does.
pub(super) fn keeps_answered_metadata(server: &Server) {
    let (client, export) =
        (format!("python3 {CLIENT} $address"), format!("shares/*/*/{}", server.volumes[0].name));
    for (change, format, expected) in [
        ("mode", "%a", "400"),
        ("size", "%s", "1"),
        ("owner", "%u", "7"),
        ("time", "%Y", "1000"),
        ("open", "%s", "0"),
    ] {
        let lost = server.machine();
        server.sh(&format!(
            "await {client} put {change} hello; {client} change {change} {change}
             xfs_io -x -c shutdown {export}; end_pod KILL"
        ));
        server.replace();
        assert_eq!(server.sh(&format!("stat -c {format} {export}/{change}")), expected, "{change}");
        lost.sh("await not mounts");
    }
}

/// Linux 6.19 goes on without a delegation only after `NFS4ERR_NOTSUPP`, which is 10004.
pub(super) fn declines_directory_delegations(server: &Server) {
    let client = format!("python3 {CLIENT} $address");
    let said = server.sh(&format!("await {client} put note ready; {client} delegate 2>&1 || true"));
    assert_eq!(said, "operation 46 has failed with 10004");
}

/// Alternates between the share and a Ganesha with default settings on a plain mount of its volume.
pub(super) fn print_throughput(server: &Server) {
    let (mut shared, mut plain) = (Vec::<[f64; 2]>::new(), Vec::<[f64; 2]>::new());
    for _ in 0..2 {
        shared.extend([64; 5].map(|mib| rates(server, mib)));
        server.sh("end_pod TERM");
        let machine = server.machine();
        let claim = MachineClaim {
            machine,
            pod: format!("{}/plain.pod", machine.folder),
            ..server.volumes[0].clone()
        };
        claim.mount();
        server.sh(&format!("start_plain_pod $index {}", claim.pod));
        plain.extend([64; 5].map(|mib| rates(server, mib)));
        server.sh("end_pod KILL");
        claim.unmount();
        server.replace();
    }
    for (index, work) in ["writes", "reads"].into_iter().enumerate() {
        let [shared, plain] = [&mut shared, &mut plain].map(|all| {
            all.sort_by(|left, right| left[index].total_cmp(&right[index]));
            all[all.len() / 2][index]
        });
        eprintln!("{work}: share {shared} MB/s, plain mount {plain} MB/s, ratio {:.2}", shared / plain);
    }
}

pub(super) fn is_limited(server: &Server) {
    let await_writes = |goal, is_slow: bool| {
        until(goal, DEADLINE, || {
            let [rate, _] = rates(server, 32);
            ((rate <= LIMITED_MAX) == is_slow).then_some(()).ok_or(rate)
        })
        .unwrap();
    };
    await_writes("writes are faster than the limit", false);
    server.volumes[0].patch(&json!({"limits": {"writeBandwidth": "10M"}}));
    await_writes("writes keep the limit", true);
}

/// Writes, syncs and reads the file `large`. Returns both rates in MB/s.
fn rates(server: &Server, mib: u32) -> [f64; 2] {
    let client = format!("python3 {CLIENT} $address");
    let said = server.sh(&format!("await {client} put note ready; {client} stream large {mib}"));
    serde_json::from_str(&said).unwrap()
}
