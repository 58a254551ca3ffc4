//! Formatting, checking, mount options, copies and trimming.

use tonic::{Code, Status};

use super::claim::MachineClaim;
use super::machine::Machine;
use crate::snapshots::bytes;

pub(super) fn used_volumes_are_never_formatted(machine: &Machine) {
    let ext4 = MachineClaim::new(machine, "fuse", "ext4");
    let (raw, xfs) =
        (MachineClaim { form: "block", ..ext4.clone() }, MachineClaim { form: "xfs", ..ext4.clone() });
    let on_device = |commands| {
        raw.unmount();
        raw.mount();
        raw.sh(commands);
        raw.unmount();
    };
    on_device("echo mine >$pod");
    refused(ext4.stage(), Code::FailedPrecondition, "never formatted");
    on_device(
        "test $(head -c 4 $pod) = mine; mkfs.ext4 -q -E nodiscard $pod; debugfs -w -R 'ssv state 2' $pod",
    );
    refused(xfs.stage(), Code::FailedPrecondition, "holds ext4, not xfs");
    ext4.mount();
    // The check has cleared the error mark. It leaves a lost root directory to a person.
    on_device(
        "dumpe2fs -h $pod | grep 'state: *clean$'; printf 'clri <2>\\nssv state 2\\n' | debugfs -w $pod",
    );
    refused(ext4.stage(), Code::Internal, "take a snapshot, then run `e2fsck /dev/");
    ext4.delete();
}

/// Leaves the claim, a new one with XFS, mounted.
pub(super) fn an_interrupted_mkfs_is_repeated(claim: &MachineClaim) {
    claim.sh("echo formatted >csi/crash-at");
    claim.stage().unwrap_err();
    claim.sh("xfs_db -x -c 'sb 0' -c 'write -d inprogress 1' $(loop_devices); stop KILL csi; start_driver");
    claim.mount();
    assert_eq!(claim.sh(&format!("grep -c '{}.*formatted' csi.log", claim.name)), "2");
}

pub(super) fn options_and_read_only(machine: &Machine) {
    let writer = MachineClaim { options: "noexec,commit=7", ..MachineClaim::new(machine, "fuse", "ext4") };
    let reader =
        MachineClaim { read_only: true, pod: format!("{}/a reader.pod", machine.folder), ..writer.clone() };
    refused(
        MachineClaim { options: "fast", ..writer.clone() }.stage(),
        Code::Internal,
        "mountOptions \"fast\"",
    );
    writer.mount();
    reader.publish().and_then(|()| reader.publish()).unwrap();
    writer.write();
    machine.sh("cmp pattern a*.pod/data; not touch a*.pod/data; grep 'reader.pod ext4 ro,noexec.*commit=7' /proc/mounts");
    refused(MachineClaim { read_only: false, ..reader.clone() }.publish(), Code::AlreadyExists, "read-only");
    refused(writer.unstage(), Code::FailedPrecondition, "unpublish it first");
    reader.unpublish().unwrap();
    writer.unmount();
    writer.cut_off();
    refused(writer.stage(), Code::FailedPrecondition, "not published to node");
    writer.admit(true);
    writer.mount();
    writer.verify();
    writer.sh("not touch $data");
    writer.delete();
}

/// The copy is larger, and is taken while its source is mounted.
pub(super) fn a_copy_mounts_beside_its_source(source: MachineClaim) {
    source.mount();
    source.write();
    let copy = source.copy();
    refused(copy.stage(), Code::Internal, "journal must be replayed");
    MachineClaim { options: "norecovery", ..copy.clone() }.stage().and_then(|()| copy.unstage()).unwrap();
    copy.cut_off();
    copy.admit(false);
    copy.mount();
    copy.verify();
    assert!(copy.is_grown());
    copy.delete();
    source.delete();
}

pub(super) fn trimming_gives_space_back(claim: &MachineClaim) {
    claim.sh("yes | head -c 96M >$pod/large; sync $pod/large");
    let full = bytes(&claim.wait("filled", |status| bytes(&status["used"]) >= 96 << 20)["used"]);
    claim.sh("rm $pod/large; sync -f $pod; stop KILL csi; start_driver --trim-interval-seconds=2");
    claim.wait("trimmed", |status| bytes(&status["used"]) < full - (32 << 20));
    claim.verify();
}

#[track_caller]
fn refused(result: Result<(), Status>, code: Code, words: &str) {
    let refusal = result.unwrap_err();
    assert!(refusal.code() == code && refusal.message().contains(words), "{refusal}");
}
