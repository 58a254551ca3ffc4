//! Trims that a user asks for by annotation.

use basalt_crds::trim::{REPORT_ANNOTATION, REQUEST_ANNOTATION};
use serde_json::Value;

use super::claim::MachineClaim;
use super::machine::Machine;
use super::{DEADLINE, kubectl};
use crate::snapshots::bytes;

pub(super) fn each_request_is_answered_once(machine: &Machine) {
    let claim = MachineClaim::new(machine, "fuse", "ext4");
    ask(&claim, "early");
    claim.mount();
    assert!(outcome(&claim, "early", "Trimmed")["bytes"].as_u64().unwrap() > 200 << 20);
    claim.write();

    claim.sh("echo trim-taken >csi/crash-at");
    ask(&claim, "crash");
    claim.sh("await not test -s csi/crash-at; stop KILL csi; start_driver");
    outcome(&claim, "crash", "Failed");
    assert_eq!(claim.sh("grep -c trim-taken csi.log"), "2");

    claim.sh("mount -t tmpfs other *.staging");
    is_skipped(&claim, "not mounted");
    claim.sh("umount *.staging; mount -o remount,ro $pod");
    is_skipped(&claim, "read-only");
    claim.verify();
    claim.unmount();
    let raw = MachineClaim { form: "block", ..claim };
    raw.mount();
    is_skipped(&raw, "raw block");
    raw.delete();
}

pub(super) fn xfs_gives_space_back(machine: &Machine) {
    let claim = MachineClaim::new(machine, "fuse", "xfs");
    claim.mount();
    claim.write();
    claim.sh("yes | head -c 128M >$pod/large; sync $pod/large");
    let full = bytes(&claim.wait("filled", |status| bytes(&status["used"]) >= 128 << 20)["used"]);
    claim.sh("rm $pod/large; sync -f $pod");
    ask(&claim, "now");
    assert!(outcome(&claim, "now", "Trimmed")["bytes"].as_u64().unwrap() >= 128 << 20);
    claim.wait("trimmed", |status| bytes(&status["used"]) < full - (32 << 20));
    claim.unmount();
    claim.mount();
    claim.verify();
    claim.delete();
}

fn ask(claim: &MachineClaim, request: &str) {
    let annotation = format!("{REQUEST_ANNOTATION}={request}");
    kubectl(claim.machine.cluster, &["annotate", "--overwrite", "bv", &claim.name, &annotation]);
}

/// Waits for the last report of a request, which must have this state.
#[track_caller]
fn outcome(claim: &MachineClaim, request: &str, state: &str) -> Value {
    let mut report = Value::Null;
    let has_ended = |volume: &Value| {
        report =
            volume["metadata"]["annotations"][REPORT_ANNOTATION].as_str().unwrap_or("{}").parse().unwrap();
        report["request"] == request && report["state"] != "Running"
    };
    claim.machine.cluster.wait("volumes", &claim.name, DEADLINE, "answered", has_ended).unwrap();
    assert!(report["state"] == state && report["node"] == claim.machine.name, "{report}");
    report
}

#[track_caller]
fn is_skipped(claim: &MachineClaim, reason: &str) {
    ask(claim, reason);
    let report = outcome(claim, reason, "Skipped");
    assert!(report["message"].as_str().unwrap().contains(reason), "{report}");
}
