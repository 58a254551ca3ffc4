//! Mounts that fail while their volume is well.

use basalt_crds::mounts::annotation;
use serde_json::{Value, json};
use tonic::Code;

use super::DEADLINE;
use super::claim::MachineClaim;
use super::machine::Machine;

const POD: &str = "00000000-0000-4000-8000-000000000001";

/// Failed mounts are reported. The next pod gets a new mount, though kubelet does not stage again.
pub(super) fn a_stopped_file_system_is_mounted_anew(machine: &Machine) {
    let [ext4, xfs, raw] = ["ext4", "xfs", "block"].map(|form| {
        machine.sh(&format!("mkdir -p {POD}"));
        let pod = format!("{}/{POD}/{form}", machine.folder);
        let claim = MachineClaim { pod, ..MachineClaim::new(machine, "fuse", form) };
        claim.mount();
        claim.write();
        assert!(!claim.is_abnormal());
        claim
    });
    // A container with the node's root keeps a copy of each mount, and with it the old file system.
    machine.sh("unshare --mount tail -f /dev/null &>/dev/null & echo $! >holder.pid
        await not test /proc/$(<holder.pid)/ns/mnt -ef /proc/self/ns/mnt");
    ext4.sh(
        "echo test >/sys/fs/ext4/$(basename $(findmnt -no SOURCE $pod))/trigger_fs_error; not touch $data",
    );
    xfs.sh("xfs_io -x -c shutdown $pod; not touch $data");
    // A cut-off removes the volume's record too.
    raw.cut_off();
    machine.await_connections(2);
    raw.admit(false);
    for (claim, cause) in [(&ext4, "FileSystemStopped"), (&xfs, "FileSystemStopped"), (&raw, "DeviceLost")] {
        assert!(claim.is_abnormal());
        let report =
            await_condition(claim, true)["metadata"]["annotations"][annotation(&machine.name)].take();
        let report: Value = report.as_str().unwrap().parse().unwrap();
        assert_eq!(report, json!({"cause": cause, "pods": [POD]}));
    }
    raw.unpublish().unwrap();
    for claim in [&ext4, &xfs] {
        let next = MachineClaim { pod: format!("{}/next.pod", machine.folder), ..claim.clone() };
        let refusal = next.publish().unwrap_err();
        assert!(refusal.code() == Code::FailedPrecondition && refusal.message().contains(POD), "{refusal}");
        claim.unpublish().and_then(|()| next.publish()).unwrap();
        next.verify();
        next.write();
        assert!(!next.is_abnormal());
        next.unpublish().unwrap();
    }
    machine.sh("stop KILL holder");
    for claim in [ext4, xfs, raw] {
        await_condition(&claim, false);
        claim.delete();
    }
}

/// Waits until the Volume has the condition of a failed mount, or lacks it. Returns the Volume.
fn await_condition(claim: &MachineClaim, has_failed: bool) -> Value {
    let holds =
        |volume: &Value| volume["status"]["conditions"].to_string().contains("MountFailed") == has_failed;
    claim.machine.cluster.wait("volumes", &claim.name, DEADLINE, "told of its mounts", holds).unwrap()
}
