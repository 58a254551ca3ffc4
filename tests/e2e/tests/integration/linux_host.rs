//! Tests of Linux's own NVMe/TCP host, in a guest, against the product's target on this machine.

use std::cell::RefCell;
use std::fs::File;
use std::time::Duration;

use basalt_e2e::guest::{Guest, Image, Kernel};
use basalt_e2e::packages;
use basalt_e2e::programs::Serve;
use rstest::rstest;

use crate::other_host;

/// Size of the volume; mkfs.xfs wants at least 300 MiB.
const SIZE: u64 = 512 << 20;
const NQN: &str = "nqn.2026-01.storage.basalt:linux-host-test";

/// All checks in one boot. The workload of nvme-tcp.sh is the first of them.
const SCRIPT: &str = concat!(
    include_str!("../guest/volume.sh"),
    "check_a_file_system_survives_sigkill() {\nnvme disconnect-all\n",
    include_str!("../guest/nvme-tcp.sh"),
    "}\n",
    include_str!("../guest/checks.sh"),
);

#[rstest]
#[case::linux_6_12(Kernel::V6_12)]
#[case::nightly_linux_6_1(Kernel::V6_1)]
#[ignore = "boots a guest and needs built programs; cargo xtask test runs it"]
fn a_volume_passes_every_check(#[case] kernel: Kernel) {
    let image = Image::ensure(&mut |text| eprintln!("{text}")).unwrap();
    let dir = tempfile::tempdir().unwrap();
    let disk = dir.path().join("disk.img");
    File::create(&disk).unwrap().set_len(SIZE).unwrap();
    let port = basalt_kube::free_ports(1).unwrap()[0];
    let arguments = [
        "--cores=1".to_owned(),
        format!("--listen=127.0.0.1:{port}"),
        format!("--nqn={NQN}"),
        format!("--device=file,path={}", disk.display()),
        format!("--state={}", dir.path().join("state").display()),
    ];
    let target = RefCell::new(Serve::start(&arguments, &dir.path().join("basaltd.log")).unwrap());
    let outcome = Guest::new(&image)
        .kernel(kernel)
        .env("KERNEL", kernel.series())
        .env("ADDRESS", "10.0.2.2")
        .env("PORT", &port.to_string())
        .env("NQN", NQN)
        .env("RESERVATIONS", "1")
        .env("SIZE", &SIZE.to_string())
        .hook("kill", |_| {
            target.borrow_mut().kill();
            0
        })
        .hook("start", |_| i32::from(target.borrow_mut().restart().is_err()))
        .hook("other", |words| other_host::act(port, NQN, words))
        .deadline(Duration::from_secs(2 * 420))
        .run(SCRIPT)
        .unwrap();
    println!("{}", outcome.output);
    assert_eq!(outcome.status, 0, "{}\nbasaltd said:\n{}", outcome.output, target.borrow().said().unwrap());
}

#[test]
#[ignore = "boots a guest and needs built programs; cargo xtask test --full runs it"]
fn nightly_a_daemon_asks_a_kernels_ssd_for_its_completions() {
    let image = Image::ensure(&mut |text| eprintln!("{text}")).unwrap();
    let outcome = Guest::new(&image)
        .program("basaltd")
        .unwrap()
        .nvme(64)
        .deadline(Duration::from_secs(300))
        .run(include_str!("../guest/polled-ssd.sh"))
        .unwrap();
    println!("{}", outcome.output);
    assert_eq!(outcome.status, 0, "{}", outcome.output);
}

#[test]
#[ignore = "boots a guest and needs built programs; cargo xtask test --full runs it"]
fn nightly_a_daemon_serves_its_own_machines_writeback_when_memory_is_short() {
    let image = Image::ensure(&mut |text| eprintln!("{text}")).unwrap();
    let outcome = Guest::new(&image)
        .program("basaltd")
        .unwrap()
        .nvme(256)
        .deadline(Duration::from_secs(900))
        .run(include_str!("../guest/own-writeback.sh"))
        .unwrap();
    println!("{}", outcome.output);
    assert_eq!(outcome.status, 0, "{}", outcome.output);
}

#[test]
#[ignore = "boots a guest and needs built programs; cargo xtask test --full runs it"]
fn nightly_linux_and_basalt_authenticate_each_other() {
    let image = Image::ensure(&mut |text| eprintln!("{text}")).unwrap();
    let guest = Guest::new(&image).kernel(Kernel::V6_12).env("ADDRESS", "10.9.0.1").env("PORT", "4420");
    let outcome = (guest.program("basaltd").unwrap().program("kubectl-basalt").unwrap())
        .deadline(Duration::from_secs(1500))
        .run(concat!(include_str!("../guest/volume.sh"), include_str!("../guest/authentication.sh")))
        .unwrap();
    println!("{}", outcome.output);
    assert_eq!(outcome.status, 0, "{}", outcome.output);
}

#[test]
#[ignore = "boots a guest and needs built programs; cargo xtask test --full runs it"]
fn nightly_linux_and_basalt_speak_tls_to_each_other() {
    let say = &mut |text: &str| eprintln!("{text}");
    let (image, archive) = (Image::ensure(say).unwrap(), packages::tls_archive(say).unwrap());
    let guest = Guest::new(&image).memory_mib(2048).env("ADDRESS", "127.0.0.1").env("PORT", "4420");
    let outcome = (guest.program("basaltd").unwrap().program("kubectl-basalt").unwrap())
        .file("tools.tar", archive.path())
        .deadline(Duration::from_secs(1500))
        .run(concat!(include_str!("../guest/volume.sh"), include_str!("../guest/tls.sh")))
        .unwrap();
    println!("{}", outcome.output);
    assert_eq!(outcome.status, 0, "{}", outcome.output);
}
