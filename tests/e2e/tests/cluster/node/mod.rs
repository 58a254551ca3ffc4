//! The CSI node service with real devices and mounts: by FUSE on this machine, by nvme-tcp and ublk in
//! guests.

mod claim;
mod failures;
mod file_systems;
pub(super) mod iscsi;
mod logins;
mod machine;
mod outages;
pub(super) mod rdma;
pub(super) mod shares;
mod snapshots;
mod trims;
pub(super) mod wire;

use std::fmt::Debug;
use std::time::{Duration, Instant};

use basalt_e2e::cluster::Cluster;
use basalt_e2e::guest::Kernel;
use basalt_wait::until;

use self::claim::MachineClaim;
use self::machine::Machine;

const DEADLINE: Duration = Duration::from_secs(180);

pub(super) fn crashes(cluster: &Cluster) {
    Machine::local(cluster, |machine| {
        outages::a_crash_after_each_step(MachineClaim::new(machine, "fuse", "ext4"));
        outages::a_crash_after_each_step(MachineClaim::new(machine, "fuse", "block"));
        let claim = MachineClaim::new(machine, "fuse", "xfs");
        file_systems::an_interrupted_mkfs_is_repeated(&claim);
        claim.write();
        outages::the_initiator_ends(&claim);
        outages::a_reboot(&claim);
        outages::a_cut_off(&claim);
        outages::the_machine_is_replaced(&claim);
        claim.delete();
    });
}

pub(super) fn authenticates(cluster: &Cluster) {
    Machine::local(cluster, logins::nobody_gets_in_by_name);
}

pub(super) fn file_systems(cluster: &Cluster) {
    Machine::local(cluster, |machine| {
        file_systems::used_volumes_are_never_formatted(machine);
        file_systems::options_and_read_only(machine);
        for form in ["ext4", "xfs"] {
            file_systems::a_copy_mounts_beside_its_source(MachineClaim::new(machine, "fuse", form));
        }
    });
}

pub(super) fn mounts_anew(cluster: &Cluster) {
    Machine::local(cluster, failures::a_stopped_file_system_is_mounted_anew);
}

pub(super) fn quiesces(cluster: &Cluster) {
    Machine::local(cluster, snapshots::have_what_the_pod_wrote);
}

pub(super) fn trims_on_request(cluster: &Cluster) {
    Machine::local(cluster, trims::each_request_is_answered_once);
}

pub(super) fn trims_xfs(cluster: &Cluster) {
    Machine::local(cluster, trims::xfs_gives_space_back);
}

pub(super) fn linux_6_1(cluster: &Cluster) {
    Machine::guest(cluster, Kernel::V6_1, |machine| {
        let claim = in_use(MachineClaim::new(machine, "auto", "xfs"), "/dev/nvme");
        logins::await_authentication(&claim, "Address");
        outages::a_cut_off(&claim);
        claim.delete();
        machine.await_label("nvme-tcp", true);
        machine.await_label("ublk", false);
        machine.sh("not compgen -G '/sys/class/nvme/*'");
    });
}

pub(super) fn linux_6_12(cluster: &Cluster) {
    Machine::guest(cluster, Kernel::V6_12, |machine| {
        let claim = in_use(MachineClaim::new(machine, "auto", "ext4"), "/dev/nvme");
        logins::await_authentication(&claim, "DhChap");
        assert!(logins::refusal_of_impostor(&claim).contains("authentication failed"));
        logins::keys_rotate(&claim);
        claim.delete();
        logins::another_address_is_refused(machine);
        in_use(MachineClaim::new(machine, "ublk", "ext4"), "/dev/ublk").delete();
        machine.await_label("ublk", true);
        machine.sh("not compgen -G '/sys/class/nvme/*'; not compgen -G '/dev/ublkb*'");
    });
}

/// A kernel with neither native multipath nor ublk attaches a single copy, and refuses replicas.
pub(super) fn without_multipath(cluster: &Cluster) {
    Machine::boot(
        cluster,
        Kernel::V6_1,
        |guest| guest.kernel_args("nvme_core.multipath=N"),
        &[],
        |machine| {
            machine.await_label("nvme-tcp", "single-path");
            let claim = in_use(MachineClaim::unreplicated(machine, "auto", "ext4"), "/dev/nvme");
            outages::a_cut_off(&claim);
            claim.delete();
            let replicated = MachineClaim::new(machine, "auto", "ext4");
            let refusal = replicated.stage().unwrap_err();
            assert!(refusal.message().contains("nvme_core.multipath=Y"), "{refusal}");
            replicated.delete();
            machine.sh("not compgen -G '/sys/class/nvme/*'");
        },
    );
}

/// Runs every outage with one method in a guest.
pub(super) fn all_outages(cluster: &Cluster, kernel: Kernel, method: &str) {
    Machine::guest(cluster, kernel, |machine| {
        outages::a_crash_after_each_step(MachineClaim::new(machine, method, "xfs"));
        let raw = MachineClaim::new(machine, method, "block");
        let began = Instant::now();
        raw.stage().unwrap();
        eprintln!("{}: a raw device by {method} in {:.2?}", machine.name, began.elapsed());
        raw.publish().unwrap();
        raw.grow();
        raw.delete();
        let claim = MachineClaim::unreplicated(machine, method, "ext4");
        claim.mount();
        claim.write();
        outages::the_target_moves(&claim);
        outages::a_cut_off(&claim);
        if method == "ublk" {
            outages::the_initiator_ends(&claim);
        } else {
            outages::a_shutdown_without_network(&claim);
        }
        file_systems::trimming_gives_space_back(&claim);
        claim.delete();
    });
}

/// Returns a mounted volume with data, which has grown and has outlived its daemon under load.
fn in_use<'a>(claim: MachineClaim<'a>, device: &str) -> MachineClaim<'a> {
    let (machine, form) = (claim.machine, claim.form);
    let began = Instant::now();
    claim.mount();
    eprintln!(
        "{}: {device} attached, formatted with {form} and mounted in {:.2?}",
        machine.name,
        began.elapsed()
    );
    claim.sh(&format!("grep '^{device}.* '$pod' {form} ' /proc/mounts; start_load $data"));
    claim.grow();
    outages::the_daemon_is_killed(&claim);
    claim.sh("await_load; end_load $data");
    claim
}

/// Waits until `read` returns `wanted`. A panic in it ends the test.
#[track_caller]
fn await_value<T: PartialEq<W> + Debug, W>(goal: &str, wanted: &W, mut read: impl FnMut() -> T) {
    until(goal, DEADLINE, || {
        let found = read();
        if found == *wanted { Ok(()) } else { Err(format!("found {found:?}")) }
    })
    .unwrap();
}

fn kubectl(cluster: &Cluster, arguments: &[&str]) -> String {
    let output = cluster.kubectl(arguments, "").unwrap();
    assert!(output.status.success(), "kubectl {arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}
